"""Where the time of a response's decode steps goes, from the times that each stage has reported. Pure.

    first stage ── hop ──▶ … ── hop ──▶ last stage ── hop back ──▶ first stage

Each stage has its own clock, so only the sum of a step's hops is known exactly. It is divided as NTP does: the fastest
passage of each hop counts as equally long, and what a hop takes beyond that is its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean
from typing import TypedDict

from meshinfer.wire.records import StageReports


class StageShare(TypedDict):
    """One stage's mean times in a decode step."""

    device_seconds: float
    host_seconds: float
    draft_seconds: float
    hop_seconds: float
    """From this stage to the next one, or from the last stage back to the first."""


class StepTimeline(TypedDict):
    """The mean decode step of a response."""

    steps: int
    tokens_per_step: float
    stages: list[StageShare]


def timeline_of(reports: Sequence[tuple[int, StageReports]]) -> StepTimeline | None:
    """`reports` has each step's times, with the number of tokens up to its end. None for fewer than three steps."""
    reports = reports[1:]  # the first step waits behind the prompt's last chunk
    pairs = list(pairwise(times for _, times in reports))
    if not pairs or len({len(times) for _, times in reports}) > 1:
        return None
    count = len(pairs[0][0])
    hops = [[(*step, after[0])[at + 1].arrived_at - step[at].sent_at for step, after in pairs] for at in range(count)]
    fastest = fmean(map(min, hops))
    stages: list[StageShare] = []
    for at, hop in enumerate(hops):
        own = [step[at] for _, step in pairs]
        device, draft = fmean(each.device_seconds for each in own), fmean(each.draft_seconds for each in own)
        host = fmean(each.sent_at - each.arrived_at for each in own) - device - draft
        stages.append(
            StageShare(
                device_seconds=device,
                host_seconds=max(0.0, host),
                draft_seconds=draft,
                hop_seconds=max(0.0, fmean(hop) - min(hop) + fastest) if count > 1 else 0.0,
            )
        )
    return StepTimeline(steps=len(pairs), tokens_per_step=(reports[-1][0] - reports[0][0]) / len(pairs), stages=stages)
