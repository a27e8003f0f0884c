"""Ctrl-C and requests to terminate. Handlers can be installed only in the main thread."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any

from meshinfer.system.processes import Child, kill_child

_ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
INTERRUPTED_EXIT_CODE = 128 + signal.SIGINT
"""What shells report for a program that Ctrl-C has ended."""
REPEAT_SECONDS = 0.05
"""Sent at once, the signal would interrupt the hook, whose errors are discarded too."""


def repeat_lost_interrupts() -> None:
    """Repeat a Ctrl-C that Python would discard because it came during a finalizer. Every import runs some."""
    usual, main_thread = sys.unraisablehook, threading.get_ident()

    def hook(lost: sys.UnraisableHookArgs) -> None:
        if issubclass(lost.exc_type, KeyboardInterrupt):
            again = threading.Timer(REPEAT_SECONDS, signal.pthread_kill, (main_thread, signal.SIGINT))
            again.daemon = True
            again.start()
        else:
            usual(lost)

    sys.unraisablehook = hook


@contextmanager
def terminate_as_interrupt() -> Generator[None]:
    """Handle SIGTERM like Ctrl-C, so that cleanup code runs."""
    if threading.current_thread() is not threading.main_thread():  # of another program, which has handlers of its own
        yield
        return
    before = signal.signal(signal.SIGTERM, lambda _number, _frame: signal.raise_signal(signal.SIGINT))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def on_terminate(callback: Callable[[], object]) -> None:
    """Call `callback` from a signal handler at each SIGTERM."""
    signal.signal(signal.SIGTERM, lambda _number, _frame: callback())


@contextmanager
def guaranteed_cleanup(clean_up: Callable[[], None]) -> Generator[None]:
    """Run `clean_up` at the end, also after Ctrl-C, SIGTERM or SIGHUP. Further signals cannot interrupt it."""
    handlers = {number: signal.getsignal(number) for number in _ENDING if signal.getsignal(number) != signal.SIG_IGN}
    try:
        for number in handlers:
            signal.signal(number, signal.default_int_handler)
        yield
    finally:
        for number in handlers:
            signal.signal(number, signal.SIG_IGN)
        clean_up()
        for number, handler in handlers.items():
            signal.signal(number, handler)


async def handle_ending_signals(callback: Callable[[], None]) -> None:
    """Call `callback` at each Ctrl-C, SIGTERM or SIGHUP until cancelled. After that, Ctrl-C ends the process at once."""
    import trio  # noqa: PLC0415 - most commands start without it

    # SIGHUP stays ignored under `nohup`.
    ending = [number for number in _ENDING if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN]
    try:
        with trio.open_signal_receiver(*ending) as signals:
            async for _ in signals:
                callback()
    finally:
        # Repeated SIGTERM (a second `meshinfer leave`) and SIGHUP (a closed terminal) have no further effect.
        for number in ending:
            signal.signal(number, lambda _number, _frame: None)
        # Not an exception, because a library in which it is raised might catch it.
        signal.signal(signal.SIGINT, lambda _number, _frame: os._exit(INTERRUPTED_EXIT_CODE))


def kill_trees(*processes: Child[Any]) -> None:
    """Kill children and their descendants, and wait for the children as `kill_child` does."""
    import psutil  # noqa: PLC0415 - most commands start without it

    alive = [process for process in processes if process.poll() is None]
    for process in alive:
        process.send_signal(signal.SIGSTOP)  # or it could start another process, or log the end of the others
    for process in alive:
        with suppress(psutil.Error):
            for descendant in psutil.Process(process.pid).children(recursive=True):
                with suppress(psutil.Error):
                    descendant.kill()
        process.kill()
    for process in alive:
        kill_child(process)


def killed_by(exit_code: int) -> str:
    """The signal that ended a child with this exit code, in words; empty if the child exited by itself."""
    if exit_code >= 0:
        return ""
    name = signal.Signals(-exit_code).name
    return f"{name} (out of memory, or by hand)" if exit_code == -signal.SIGKILL else name
