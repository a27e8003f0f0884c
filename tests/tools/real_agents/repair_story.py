"""Analyses a repair from the agents' logs: how long each phase took, and whether a fault was made in time to disturb it."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from itertools import pairwise

from meshinfer.extras.simulator.guarantees import ObservedAnswer
from tests.tools.chaos import Fault

PHASES = {
    "noticed": "was interrupted after",
    "placed": "is placed on",
    "no spare": "no spare runner is at hand",
    "process": "is to be its runner",
    "loaded": "its layers are loaded",
    "linked": "its channels are open",
    "opened": "its session is reopened in epoch",
}
"""For each phase, a text in the agents' log lines that marks it. Keep these in step with the log calls."""


def came_too_late(
    told: Sequence[tuple[float, str]], answer: ObservedAnswer, faulted_at: float, struck: Sequence[tuple[Fault, float]]
) -> str:
    """Whether a fault was made too late to have an effect: which one and why; empty if none.

    Args:
        told: the origin's log lines, with the seconds since the first fault.
        answer: the answer of the first client.
        faulted_at: wall-clock time of the first fault.
        struck: each fault, with the wall-clock time when it was made.
    """
    if faulted_at - time.time() + time.monotonic() > answer.ended_at:
        return "the answer was there before the fault: more tokens are needed"
    opened = next((at for at, line in told if PHASES["opened"] in line), math.inf)
    for fault, at in struck:
        if fault.deed == "hang runner" and math.isinf(opened) and answer.succeeded:
            return f"{fault.deed} {fault.part}: the answer went on without a repair"
        if fault.moment == "repair" and at - faulted_at > opened:
            return f"{fault.deed} {fault.part}: the session was open again {at - faulted_at - opened:.2f} s before"
    return ""


def phases_of(
    story: Sequence[tuple[float, str]], answer: ObservedAnswer, faulted_at: float
) -> tuple[tuple[str, float], ...]:
    """The phases of the longest wait in `answer`, with the seconds since the fault, according to the agents' logs.

    If a phase occurred several times, the last time counts. Empty if the wait ended before the fault, or without a fault.
    """
    times = [answer.asked_at, *answer.times]
    if len(times) < 2 or not faulted_at:
        return ()
    _, ended_at = max(pairwise(times), key=lambda wait: wait[1] - wait[0])
    ended = ended_at + time.time() - time.monotonic() - faulted_at
    if ended < 0:
        return ()
    found: list[tuple[str, float]] = []
    for phase, words in PHASES.items():
        moments = [at for at, line in story if words in line and at <= ended]
        if moments:
            found.append((phase, moments[0] if phase == "noticed" else moments[-1]))
    return (*sorted(found, key=lambda moment: moment[1]), ("token", ended))
