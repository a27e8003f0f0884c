"""Repeats a Ctrl-C that Python would discard because it came during a finalizer. Every import runs some."""

from __future__ import annotations

import signal
import sys
import threading

REPEAT_SECONDS = 0.05
"""Sent at once, the signal would interrupt the hook, whose errors are discarded too."""


def repeat_lost_interrupts() -> None:
    """Call this in the main thread."""
    usual, main_thread = sys.unraisablehook, threading.get_ident()

    def hook(lost: sys.UnraisableHookArgs) -> None:
        if issubclass(lost.exc_type, KeyboardInterrupt):
            again = threading.Timer(REPEAT_SECONDS, signal.pthread_kill, (main_thread, signal.SIGINT))
            again.daemon = True
            again.start()
        else:
            usual(lost)

    sys.unraisablehook = hook
