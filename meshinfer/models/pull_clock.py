"""The hybrid logical clock that orders the pulls and deletions of a model among nodes (`versions`)."""

from __future__ import annotations

import time
from contextlib import suppress

from meshinfer.base.errors import Refused
from meshinfer.models.disk import ModelsDirectory
from meshinfer.system.files import write_atomically


class PullClock:
    """A clock that returns Unix time, but always later than every timestamp observed from other nodes.

    All processes that use the same model store share its state.
    """

    def __init__(self, directory: ModelsDirectory) -> None:
        self._directory = directory
        self._note = directory.root / ".latest-pull"

    def now_ms(self) -> int:
        return max(_wall_clock_ms(), self._latest_observed_ms() + 1)

    def observe(self, pulled_at_ms: int) -> None:
        if pulled_at_ms > _wall_clock_ms() and pulled_at_ms > self._latest_observed_ms():
            with suppress(OSError, Refused):
                self._directory.create()
                write_atomically(self._note, str(min(pulled_at_ms, 2**52)).encode())

    def _latest_observed_ms(self) -> int:
        try:
            return int(self._note.read_bytes())
        except OSError, ValueError:
            return 0


def _wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000
