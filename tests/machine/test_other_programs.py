"""Other programs' CPU load is the total load less that of this agent and its runners."""

import os
import sys
from dataclasses import replace

import psutil
import pytest

from meshinfer.extras.simulator.cards import node_card
from meshinfer.machine.other_programs import (
    CpuSeconds,
    OthersLoad,
    is_news,
    others_share,
    probe_loads,
    read_cpu_seconds,
    wait_for_calm,
    with_first_load,
)

START = CpuSeconds(all=100.0, own=10.0, possible=1000.0)


@pytest.mark.parametrize(
    ("now", "share"),
    [
        (CpuSeconds(100.0, 10.0, 1020.0), 0.0),
        (CpuSeconds(110.0, 10.0, 1020.0), 0.5),
        (CpuSeconds(120.0, 20.0, 1020.0), 0.5),  # this node's own runners do not count
        (CpuSeconds(110.0, 20.5, 1020.0), 0.0),  # never negative, though the counters are read one after the other
        (CpuSeconds(110.0, 15.0, 1020.0, frozenset({7, 8})), 0.25),  # a runner has started
    ],
)
def test_the_share_of_others(now: CpuSeconds, share: float):
    assert others_share(START, now) == pytest.approx(share)


def test_the_share_is_unknown_when_a_runner_has_ended_or_no_time_has_passed():
    """Some systems drop the CPU time of processes that have ended."""
    assert (
        others_share(replace(START, children=frozenset({7, 8})), CpuSeconds(130.0, 5.0, 1020.0, frozenset({8}))) is None
    )
    assert others_share(START, START) is None


def test_this_system_reports_cpu_time():
    before = read_cpu_seconds()
    sum(range(10**6))
    now = read_cpu_seconds()
    assert 0 <= before.own <= now.own
    assert before.own < before.all < before.possible
    assert 0 <= OthersLoad().look() <= 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits a process to some cores")
@pytest.mark.parametrize(("allowed", "share"), [({0}, 0.0), ({1}, 1.0), ({0, 1}, 0.5), ({0, 2}, 0.5)])
def test_only_cores_that_the_node_may_use_count(monkeypatch: pytest.MonkeyPatch, allowed: set[int], share: float):
    zero = psutil.cpu_times()._make(0.0 for _ in psutil.cpu_times())
    monkeypatch.setattr(psutil, "cpu_times", lambda **_: [zero._replace(idle=10.0), zero._replace(user=10.0)])
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: allowed)
    seconds = read_cpu_seconds()
    assert seconds.all / seconds.possible == share


@pytest.mark.parametrize(
    ("announced", "load", "expected"),
    [(0.0, 0.3, True), (0.1, 0.14, False), (0.11, 0.2, True), (0.14, 0.05, True), (0.08, 0.0, False)],
)
def test_a_load_is_announced_if_it_differs_much_or_changes_predictions(announced: float, load: float, expected: bool):
    card = node_card("ada", computes_float32=True, keeps_weights=True, cpu_cores=2, load=announced)
    assert is_news(card, load) == expected


@pytest.mark.parametrize(("busy_seconds", "waited"), [(0.0, 0.25), (1.0, 1.25), (60.0, 5.0)])
def test_a_probe_waits_a_limited_time_for_other_programs(busy_seconds: float, waited: float):
    slept: list[float] = []
    wait_for_calm(5.0, lambda: CpuSeconds(min(sum(slept), busy_seconds), 0.0, sum(slept)), slept.append)
    assert sum(slept) == waited


@pytest.mark.parametrize(
    ("shares", "loads"),
    [([], (0, 0)), ([0.1, 0.2], (0, 0)), ([0, 0, 0.5, 0, 0], (0.5, 0)), ([0.5, 0.9, 0.5, 0], (0.9, 0.5))],
)
def test_a_burst_during_a_probe_counts_as_its_peak_load(shares: list[float], loads: tuple[float, float]):
    assert probe_loads(shares, cores=2) == loads


def test_a_node_that_has_just_started_on_a_busy_machine_does_not_look_idle():
    def readings(*moments: tuple[float, float]):
        return iter([CpuSeconds(busy, 0.0, possible) for busy, possible in moments]).__next__

    card = node_card("ada", cpu_cores=8)
    assert with_first_load(card, readings((0, 0), (0.6, 0.8)), lambda _: None).load == 0.75
    others = OthersLoad(readings((0, 0), (12, 16), (72, 96), (72, 176)))
    assert [others.look() for _ in range(3)] == [0.75, 0.75, 0.38]
