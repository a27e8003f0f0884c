"""Helpers for threads: exit the process when one runs out of memory, and sleep under libfaketime.

A thread that runs out of memory ends and may be unable to report it. Python prints the exception and continues, and the
other threads wait forever for its results. A hook therefore exits the whole process, which the agent notices at once.
Other errors are passed to the code that waits for the thread (see `pipeline.connections.channel`), because malformed
data from another node must not terminate a process.
"""

from __future__ import annotations

import os
import threading

EXIT_CODE = 71
"""EX_OSERR of sysexits(3): the system refused memory or a new thread."""


def pause(seconds: float) -> None:
    """Block the calling thread for `seconds`.

    This avoids `time.sleep`, which fails with EINVAL under libfaketime. The clock skew tests use that library.
    """
    threading.Event().wait(seconds)


def exit_on_thread_resource_error() -> None:
    """Install a hook that exits the process when a thread ends because it got no memory or could not start a thread."""
    previous_hook = threading.excepthook

    def exit_if_exhausted(error: threading.ExceptHookArgs) -> None:
        is_exhausted = issubclass(error.exc_type, MemoryError) or "can't start new thread" in str(error.exc_value)
        try:
            previous_hook(error)
        finally:
            if is_exhausted:
                os._exit(EXIT_CODE)

    threading.excepthook = exit_if_exhausted
