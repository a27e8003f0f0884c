"""Repeats a measurement until it is steady or its time is up.

The result is the median of the runs that no other program has disturbed. The interquartile spread shows how reliable it
is, and ends the repetition early on a quiet machine. Pure except for the clocks, which are arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from statistics import median

Clock = Callable[[], float]
"""A function that returns the time in seconds since an arbitrary starting point."""

STEADY_SPREAD = 0.02
LEAST_RUNS = 4
"""Minimum number of runs for a meaningful spread."""
MOST_RUNS = 25
MOST_TRIES = 4 * MOST_RUNS
"""Maximum total number of runs, including those discarded because another program disturbed them."""
DISTURBED_SHARE = 0.05
"""A run is disturbed if its threads have waited for a core for more than this share of its time."""


@dataclass(frozen=True, slots=True)
class Times:
    """Statistics over several runs, in seconds."""

    median: float
    spread: float
    """Half the interquartile range, as a share of the median; 1 if there were too few runs."""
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
    run: Callable[[], object],
    allowed_seconds: float,
    *,
    now: Clock,
    timer: Clock,
    least_seconds: float = 0.0,
    waited: Clock = lambda: 0.0,
) -> Times:
    """Time `run` at least once, and repeat until the times are steady or another run would exceed the budget.

    Args:
        run: the code to measure. The first run is a warm-up and does not count, unless there is no time for a second
            one.
        allowed_seconds: wall-clock budget for all runs together.
        now: wall-clock time.
        timer: the clock that measures. It can be CPU time, which does not depend on other processes.
        least_seconds: keep repeating for this long, regardless of the spread and the number of runs.
        waited: returns the cumulative time spent waiting for a core, averaged over threads. Runs with long waits are
            discarded. If that leaves none, all runs are used and the spread is reported as 1.
    """
    begin = now()
    warm_up = timed(run, timer)
    longest = now() - begin
    seconds: list[float] = []
    undisturbed: list[tuple[float, float]] = []  # (end time, duration) of each run

    def result() -> Times:
        if undisturbed:
            return Times.of([duration for _, duration in undisturbed])
        return replace(Times.of(seconds or [warm_up]), spread=1.0)

    while (before := now()) - begin + longest <= allowed_seconds:
        waited_before = waited()
        seconds.append(timed(run, timer))
        end, wait = now(), waited() - waited_before
        longest = max(longest if len(seconds) > 1 else 0.0, end - before)
        if wait > DISTURBED_SHARE * seconds[-1]:
            # A wait for a core is reported only when it ends, so it may have begun during earlier runs. Discard those
            # runs too.
            undisturbed = [each for each in undisturbed if each[0] <= end - wait]
        else:
            undisturbed.append((end, seconds[-1]))
        if before - begin >= least_seconds and (
            len(undisturbed) >= MOST_RUNS or len(seconds) >= MOST_TRIES or result().spread <= STEADY_SPREAD
        ):
            break
    return result()


def less_overheads(seconds: float, overheads: float, *, products_dominate: bool) -> float:
    """Subtract overheads from the time of a step whose matrix products are to be measured.

    The overheads come from other runs, which a busy machine may have slowed many times over. The bound keeps that from
    inflating a rate. On a CPU, the products take most of such a step; on a fast GPU, they may take a tenth.
    """
    return max(seconds - overheads, (0.5 if products_dominate else 0.1) * seconds, 1e-9)


def timed(run: Callable[[], object], timer: Clock) -> float:
    before = timer()
    run()
    return timer() - before
