"""A step's time is divided among the stages and hops, although their clocks differ."""

from __future__ import annotations

import pytest
from rich.console import Console

from meshinfer.api.admin.step_timeline import timeline_of
from meshinfer.cli.bench.steps import timelines_shown
from meshinfer.wire.records import StageReport


def test_the_parts_are_recovered_and_the_largest_is_named() -> None:
    reports, now = [], 0.0
    for step in range(12):
        slow = 0.04 * (step % 2)  # only on the way to the second stage
        first = StageReport(now, now + 0.011, 0.010, 0.0)
        second = StageReport(900 + now + 0.014 + slow, 900 + now + 0.026 + slow, 0.008, 0.002)
        reports.append((3 * step, (first, second)))
        now += 0.029 + slow
    timeline = timeline_of(reports)
    assert timeline
    assert (timeline["steps"], timeline["tokens_per_step"]) == (10, 3)
    parts = [seconds for stage in timeline["stages"] for seconds in stage.values()]
    assert parts == pytest.approx([0.010, 0.001, 0, 0.023, 0.008, 0.002, 0.002, 0.003])
    with (console := Console(width=100)).capture() as shown:
        console.print(*timelines_shown({"code": dict(timeline)}, ["anna", "ben"]))
    assert ["anna", "→", "ben", "23.00"] in map(str.split, shown.get().splitlines())
    assert "The links take the largest share" in shown.get()
