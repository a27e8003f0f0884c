"""Joins the steps of a seat's load into one rising fraction, and estimates the time left. Pure.

Each step reports its progress in bytes. It covers a fixed share of the fraction that remains after the earlier steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

LoadStep = Literal["prepare", "fetch", "read"]
"""The steps of loading a seat.

`prepare` runs before the runner starts, and usually verifies files. `fetch` copies layers from other nodes, and `read`
loads them into memory. These two can overlap.
"""

_SHARES: dict[LoadStep, float] = {
    "prepare": 0.5,  # half, because the runner then reads the same bytes again
    "fetch": 0.95,  # nearly all, because reading from disk is about 20 times as fast as Wi-Fi
    "read": 1.0,
}
_ALMOST = 0.99
"""Upper limit of a seat's load progress, as a fraction. Only a fully loaded seat reports 1."""
_LEAST_SECONDS = 2.0
"""Minimum measuring time before estimating the time left. A shorter measurement mostly shows TCP's slow start."""
_WINDOW_SECONDS = 20.0
"""Window length for the loading rate, which is averaged over the last one to two windows.

Raising it steadies the estimate, but shows a change of the network later.
"""


@dataclass(frozen=True, slots=True)
class LoadMeter:
    done: float = 0.0
    seconds_left: float = 0.0
    """Estimated time until the seat's layers are loaded; 0 if unknown."""
    step: tuple[LoadStep, int] | None = None
    """The current step of the load (preparing, fetching or reading), with that step's total bytes."""
    done_before: float = 0.0
    """The completed fraction of the whole load when its current step began."""
    is_fetching: bool = False
    marks: tuple[tuple[float, float], ...] = ()
    """The (time, completed fraction) at the start of the last two windows over which the load rate is measured."""

    def counted(self, step: LoadStep, done_bytes: int, total_bytes: int, now: float) -> LoadMeter:
        # During a fetch, ignore the other steps' progress, because the network is the bottleneck.
        if not total_bytes or (self.is_fetching and step != "fetch"):
            return self
        before, marks = (self.done_before, self.marks) if self.step == (step, total_bytes) else (self.done, ())
        done = max(self.done, min(_ALMOST, before + (1 - before) * _SHARES[step] * done_bytes / total_bytes))
        if not marks or marks[0][1] == done == before:  # restart the rate window until the step makes progress
            marks = ((now, done),)
        elif now >= marks[-1][0] + _WINDOW_SECONDS:
            marks = (marks[-1], (now, done))
        seconds, gain, left = now - marks[0][0], done - marks[0][1], self.seconds_left
        if seconds >= _LEAST_SECONDS:
            left = (1 - done) * seconds / gain if gain else 0.0
        return LoadMeter(done, left, (step, total_bytes), before, step == "fetch" and done_bytes < total_bytes, marks)
