"""A measurement is repeated at least once, within its time limit, and only until it is steady."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.engine.repeat import LEAST_RUNS, MOST_RUNS, MOST_TRIES, STEADY_SPREAD, Times, repeat

durations = st.lists(st.integers(1, 10_000).map(float), min_size=1, max_size=40)
"""Whole seconds, so that their sums are exact."""


class Machine:
    """A machine with a virtual clock, on which each run takes a given time."""

    def __init__(self, durations: list[float]) -> None:
        self.durations = durations
        self.time = 0.0
        self.runs = 0

    def run(self) -> None:
        self.time += self.durations[self.runs % len(self.durations)]
        self.runs += 1

    def now(self) -> float:
        return self.time


def repeated(machine: Machine, allowed: float) -> Times:
    return repeat(machine.run, allowed, now=machine.now, timer=machine.now)


@given(durations, st.integers(0, 20_000))
def test_the_time_limit_is_exceeded_by_one_run_at_most(durations: list[float], allowed: float) -> None:
    machine = Machine(durations)
    times = repeated(machine, allowed)
    assert machine.runs >= 1
    assert machine.time <= max(allowed, 0) + max(durations)
    assert min(durations) <= times.median <= max(durations)
    assert times.count <= MOST_RUNS
    assert 0 <= times.spread <= 1 or times.count >= LEAST_RUNS


@given(st.integers(1, 10_000), st.integers(0, 20_000))
def test_equal_runs_never_exceed_the_time_limit(duration: float, allowed: float) -> None:
    machine = Machine([duration])
    repeated(machine, allowed)
    assert machine.runs == 1 or machine.time <= allowed


def test_a_steady_machine_is_measured_a_few_times() -> None:
    machine = Machine([5.0, *[1.0] * 30])
    times = repeated(machine, 1000)
    assert times == Times(1.0, 0.0, LEAST_RUNS)
    assert machine.runs == LEAST_RUNS + 1, "the first run warms up and does not count"


def test_an_unsteady_machine_is_measured_often_and_its_spread_reported() -> None:
    machine = Machine([1.0, 3.0])
    times = repeated(machine, 1000)
    assert times.count == MOST_RUNS
    assert times.spread > STEADY_SPREAD


def test_too_few_runs_give_the_greatest_spread() -> None:
    assert repeated(Machine([1.0]), 0.5) == Times(1.0, 1.0, 1)
    assert repeated(Machine([1.0]), 2.5).spread == 1.0


@given(st.lists(st.floats(1e-6, 100), min_size=LEAST_RUNS, max_size=30), st.randoms())
def test_the_order_of_runs_does_not_matter(seconds: list[float], random) -> None:
    shuffled = list(seconds)
    random.shuffle(shuffled)
    assert Times.of(shuffled) == Times.of(seconds)


def test_a_least_duration_outlasts_a_steady_but_slow_beginning() -> None:
    machine = Machine([2.0] * 10 + [1.0] * 90)
    assert repeat(machine.run, 100, now=machine.now, timer=machine.now, least_seconds=60).median == 1.0


def shared(durations: list[float], waits: list[float]) -> Times:
    """The times of runs during which threads wait for a core, as reported at the end of each."""
    machine = Machine(durations)

    def waited() -> float:
        return sum(waits[run % len(waits)] for run in range(machine.runs))

    return repeat(machine.run, 100, now=machine.now, timer=machine.now, waited=waited)


def test_runs_that_other_programs_disturb_are_left_out() -> None:
    assert shared([2.0, 2.0, 1.0], waits=[1.0, 1.0, 0.0]) == Times(1.0, 0.0, LEAST_RUNS)


def test_a_long_wait_counts_for_all_runs_that_it_lasted_through() -> None:
    assert shared([2.0], waits=[0.0, 0.0, 6.0]).spread == 1.0


def test_a_machine_that_is_always_busy_gives_the_greatest_spread() -> None:
    times = shared([2.0], waits=[1.0])
    assert (times.median, times.spread) == (2.0, 1.0)


def test_disturbed_runs_end_long_before_the_time_limit() -> None:
    assert shared([0.001], waits=[1.0]).count == MOST_TRIES
