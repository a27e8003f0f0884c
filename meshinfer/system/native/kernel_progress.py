"""The progress of MLX's CPU kernels, for every process that waits for them. An installer may be the one that compiles."""

from __future__ import annotations

import time
from contextlib import suppress

from meshinfer.system.files import cache_directory

_FILE = "kernels/progress"


def note_progress(text: str) -> None:
    """Publish the state of the build. The caller holds the lock of the kernels' directory."""
    with suppress(OSError):
        (cache_directory() / _FILE).write_text(text, encoding="utf-8")


def build_progress() -> str:
    """The state of the build that runs now; empty if none does."""
    import filelock  # noqa: PLC0415 - takes 50 ms, and every command imports this module

    file = cache_directory() / _FILE
    with suppress(OSError):
        if text := file.read_text(encoding="utf-8"):
            try:
                with filelock.FileLock(file.with_name("lock"), timeout=0):
                    file.unlink()  # the build has ended, or was killed
            except filelock.Timeout:
                return text
    return ""


class StartLimit:
    """A time limit that begins again while the kernels compile. The compiler has a limit of its own for each file."""

    def __init__(self, seconds: float) -> None:
        self._seconds, self._began = seconds, time.monotonic()

    def is_over(self) -> bool:
        if build_progress():
            self._began = time.monotonic()
        return time.monotonic() > self._began + self._seconds
