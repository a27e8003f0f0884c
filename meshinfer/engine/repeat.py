"""Repeats a measurement until it is steady or its time is up.

The result is the median, because single runs may be disturbed. The spread of the middle half tells how reliable it is,
and ends the repetition early on a quiet machine. Pure except for the two clocks, which are arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

Clock = Callable[[], float]
"""Seconds since an arbitrary moment."""

STEADY_SPREAD = 0.02
LEAST_RUNS = 4
"""With fewer runs the spread means nothing."""
MOST_RUNS = 25


@dataclass(frozen=True, slots=True)
class Times:
    """Statistics over several runs, in seconds."""

    median: float
    spread: float
    """Half the width of the middle half, as a share of the median; 1 if there were too few runs."""
    count: int

    @classmethod
    def of(cls, seconds: list[float]) -> Times:
        ordered = sorted(seconds)
        middle = median(ordered)
        if len(ordered) < LEAST_RUNS or not middle:
            return cls(middle, 1.0, len(ordered))
        quarter = len(ordered) // 4
        width = ordered[-1 - quarter] - ordered[quarter]
        return cls(middle, width / 2 / middle, len(ordered))


def repeat(
    run: Callable[[], object], allowed_seconds: float, *, now: Clock, timer: Clock, least_seconds: float = 0.0
) -> Times:
    """Time `run` until it is steady, at least once. No run starts that would probably end too late.

    Args:
        run: the code to measure. The first run is a warm-up and does not count, unless there is no time for a second
            one.
        allowed_seconds: limit for all runs together, on `now`.
        now: wall-clock time.
        timer: the clock that measures. It can be CPU time, which does not depend on other processes.
        least_seconds: it goes on for this long, however steady and however many the runs are.
    """
    begin = now()
    seconds = [_timed(run, timer)]
    longest = now() - begin
    warmed_up = False
    while now() - begin + longest <= allowed_seconds:
        before = now()
        seconds.append(_timed(run, timer))
        longest = max(longest if warmed_up else 0.0, now() - before)
        if not warmed_up:
            del seconds[0]
            warmed_up = True
        if before - begin >= least_seconds and (len(seconds) >= MOST_RUNS or Times.of(seconds).spread <= STEADY_SPREAD):
            break
    return Times.of(seconds)


def _timed(run: Callable[[], object], timer: Clock) -> float:
    before = timer()
    run()
    return timer() - before
