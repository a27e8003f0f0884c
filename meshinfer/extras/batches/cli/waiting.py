"""Follows batches until they have ended, and shows their progress and the time left."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Sequence

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.units import format_wait
from meshinfer.cli.output.terminal import Steps, err, printable
from meshinfer.extras.batches.cli.submission import BatchApi, BatchFacts, has_ended

_POLL_SECONDS = (0.05, 2.0)
"""The first and the longest interval. A small batch ends at once, and a night's batch should not load the agent."""
_LINE_SECONDS = 30.0
"""The least time between two lines of progress in a log."""
_UNREACHABLE_SECONDS = 600.0
"""How long the agent may be unreachable, as during a restart, before the command ends."""
_RATE_SECONDS = 600.0
"""The period whose speed predicts the time left. A longer one follows a change of laptops more slowly."""


class _RowClock:
    """Predicts the time left from the moments at which the count of finished rows rose. Pure."""

    def __init__(self) -> None:
        self._done: int | None = None
        self._rises: deque[tuple[float, int]] = deque()

    def seconds_left(self, done: int, total: int, now: float) -> float | None:
        # Time starts at the first rise, so that loading the model does not count.
        if self._done is not None and done > self._done:
            self._rises.append((now, done))
        self._done = done
        while len(self._rises) > 2 and self._rises[1][0] < now - _RATE_SECONDS:
            self._rises.popleft()
        if len(self._rises) < 2 or done <= self._rises[0][1] or done >= total:
            return None
        since, before = self._rises[0]
        return (total - done) * (now - since) / (done - before)


def counts_of(batches: Sequence[BatchFacts]) -> tuple[int, int, int]:
    """The numbers of finished, of failed and of all requests. The failed ones are among the finished."""
    completed, failed, total = (
        sum(batch["request_counts"][key] for batch in batches) for key in ("completed", "failed", "total")
    )
    return completed + failed, failed, total


def _progress_text(batches: Sequence[BatchFacts], seconds_left: float | None) -> str:
    """A text such as `120 of 800 rows (15%), 2 failed, 1 h 50 min left`."""
    done, failed, total = counts_of(batches)
    if not total:
        return "checking the requests …"
    parts = [f"{done:,} of {total:,} rows ({100 * done // total}%)", *([f"{failed:,} failed"] if failed else [])]
    if reason := next((batch["waiting_for"] for batch in batches if batch.get("waiting_for")), ""):
        return f"{', '.join(parts)} · {printable(reason)}"
    return ", ".join([*parts, f"{format_wait(seconds_left)} left"] if seconds_left else parts)


def wait_for(batch_ids: Sequence[str], current_api: Callable[[], BatchApi]) -> list[BatchFacts]:
    """Return the batches when all have ended. `current_api` finds the agent, whose port a restart can change."""
    batches = [current_api().get(each) for each in batch_ids]
    clock, interval, reached_at, shown_at = _RowClock(), _POLL_SECONDS[0], time.monotonic(), -math.inf
    with Steps() as steps:
        while not all(map(has_ended, batches)):
            time.sleep(interval)
            interval = min(1.5 * interval, _POLL_SECONDS[1])
            try:
                batches = [each if has_ended(each) else current_api().get(each["id"]) for each in batches]
            except MeshinferError as error:
                if isinstance(error, BadInput) or time.monotonic() - reached_at > _UNREACHABLE_SECONDS:
                    raise
                steps.tell("waiting for the agent, which does not respond …")
                continue
            reached_at = time.monotonic()
            done, _, total = counts_of(batches)
            text = _progress_text(batches, clock.seconds_left(done, total, reached_at))
            if err.can_redraw or (total and reached_at - shown_at >= _LINE_SECONDS):
                steps.tell(text)
                shown_at = reached_at
    return batches
