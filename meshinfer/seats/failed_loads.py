"""Remembers this node's failed loads, so that they are not retried.

A seat whose load would fail again gets the cached error, and starts no runner. This applies whatever triggered the
load: a request, a repair or a standby. The record is kept locally, because only this
node sees all of its failures and can detect changes to its files.

    the load ended with                            it is tried again
    ─────────────────────────────────────────────  ───────────────────────────────────────────────────────────
    the engine's refusal of the model              when the files, the engine's build or the devices change
    the same crash or internal error twice         on such a change, or after `CRASH_SECONDS`
    a lack of memory, a kill, a time limit         always
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel, EngineFault, MeshinferError
from meshinfer.models.engine_crashes import is_interruption, is_start_crash
from meshinfer.models.formats.extras import installed_build
from meshinfer.models.formats.filenames import FORMATS_USED
from meshinfer.topology.placement import Placement, Seat

CRASH_SECONDS = 600.0
"""How long a load that crashed twice is not retried.

Raising it keeps a model unavailable after an external cause is gone.
"""
MOST_REMEMBERED = 64
_REFUSALS = (CorruptModel.code, BadInput.code)
_CRASHES = (EngineFault.code, MeshinferError.code)
_SYSTEM_ERROR = re.compile(r"Errno|WinError|read error|Input/output|failed to open|mmap")
"""Matches I/O errors, which may be transient.

Engines report an unresponsive disk with the same error code as a damaged file.
"""


@dataclass(frozen=True, slots=True)
class LoadAttempt:
    """The inputs of a seat's load, which are compared to recognise a repeat of a failed load."""

    placement: Placement
    seat: Seat
    machine: Hashable
    """A fingerprint of the model's files, the engine's build and the accelerator at the time of the load."""

    @property
    def setup(self) -> Hashable:
        run, seat = self.placement.as_run, self.seat
        devices = run.engine_of(seat), [gpu.device_id for gpu in seat.offload.gpus], seat.rank, seat.ranks
        return str(
            (run.model_digest, run.kv_format, run.channel, run.draft, run.mtp, run.vision, devices)
        ), self.machine

    def repeats(self, failed: LoadAttempt, code: str) -> bool:
        """Whether this load is certain to repeat the error `code` of the `failed` attempt.

        For a corrupt model, that is true of any seat that includes all layers of the failed seat.
        """
        if self.setup != failed.setup:
            return False
        if code == CorruptModel.code:
            return self.seat.start <= failed.seat.start and failed.seat.end <= self.seat.end
        return self.seat == failed.seat and self.placement.pool_tokens >= failed.placement.pool_tokens


@dataclass(frozen=True, slots=True)
class FailedLoad:
    """The record of a seat's load that failed: its inputs, its error, and how long it blocks a retry."""

    attempt: LoadAttempt
    code: str
    error: str
    expires_at: float
    is_certain: bool


class FailedLoads:
    """Remembers the loads that failed since this agent started, so that hopeless ones are not retried. Pure."""

    def __init__(self) -> None:
        self._failures = deque[FailedLoad](maxlen=MOST_REMEMBERED)

    def record(self, attempt: LoadAttempt, code: str, error: str, now: float) -> None:
        """Record the error of a runner that failed before its seat was ready, if a retry could fail in the same way."""
        if code in _REFUSALS and not _SYSTEM_ERROR.search(error):
            self._failures.append(FailedLoad(attempt, code, error, math.inf, is_certain=True))
        elif code in (*_REFUSALS, *_CRASHES) and not (is_interruption(error) or is_start_crash(error)):
            crash = FailedLoad(attempt, code, error, now + CRASH_SECONDS, is_certain=False)
            is_second = any(each.error == error for each in self._like(attempt, now))
            self._failures.append(replace(crash, is_certain=is_second))

    def known_failure(self, attempt: LoadAttempt, now: float) -> FailedLoad | None:
        """Return the recorded failure that this load is certain to repeat, or None if the load may be tried."""
        return next((each for each in self._like(attempt, now) if each.is_certain), None)

    def _like(self, attempt: LoadAttempt, now: float) -> list[FailedLoad]:
        return [each for each in self._failures if now < each.expires_at and attempt.repeats(each.attempt, each.code)]


def files_state(directories: Iterable[Path], extra: str) -> Hashable:
    """Fingerprint the files in these directories and the build of the engine's `extra`. This call blocks."""
    found: set[tuple[Path, int, int, int]] = set()
    for directory in directories:
        with suppress(OSError):
            for path in directory.iterdir():
                if path.name != FORMATS_USED and path.is_file():
                    status = path.stat()
                    found.add((path, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return hash((frozenset(found), installed_build(extra)))
