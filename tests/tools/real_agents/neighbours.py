"""Measures how much an answer is disturbed by a failure on other nodes, with real agents and two separate instances.

    with agent_group(OneMachine, two_models(store), AGENTS) as group:
        pairs = [neighbours.play(group, fails=fails) for _ in range(5) for fails in (False, True)]

Each round streams an answer of one model from two agents and, at the same time, an answer of another model from two other
agents. In every second round an agent of the other pair is killed during the answer, and a fifth agent takes over its seat.
Rounds with and without a failure alternate, so that other load on the machine affects both equally.

The failure causes no messages to the first pair, but all agents share this machine's cores: a runner that loads layers takes
CPU time from the others, which would not happen on separate machines. So each round also reports the CPU load.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Self

import psutil

from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.guarantees import ObservedAnswer, percentile
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.tools.real_agents.agent_group import AgentGroup, AgentGroupError
from tests.tools.real_agents.machines import OneMachine
from tests.tools.real_agents.stream_client import Question, ask

AGENTS = 5
HERE, THERE = ModelId("local/here"), ModelId("local/there")
FAULT_AT = 16
"""Token of the first pair's answer at which the other pair is hit. Gaps are measured from there on."""
TOKENS = 112
"""An answer of several seconds: longer than a repair on an otherwise idle machine."""
DEADLINE_SECONDS = 120.0
LOOK_SECONDS = 0.1
BUSY_PERCENT = 95.0
STORY = Question("Write a long story about a laptop, with many chapters.", TOKENS)


@dataclass(frozen=True, slots=True)
class DisturbanceRound:
    """The timing of the first pair's answer."""

    fails: bool
    gaps: tuple[float, ...]
    """Seconds between its tokens after the moment of the fault."""
    cpu_percent: float
    """Mean load of all cores during the answer."""
    busy_share: float
    """Share of the time in which all cores were fully loaded."""
    pause_seconds: float
    """The longest pause in the other pair's answer."""


@dataclass(frozen=True, slots=True)
class DisturbanceSummary:
    """Medians over all rounds with a failure, or over all without."""

    p50: float
    p99: float
    longest: float
    cpu_percent: float
    busy_share: float
    pause_seconds: float


def two_models(small: Path, store: Path) -> Path:
    """Store the model in directory `small` twice, with different ids, so that it is placed as two models."""
    for model_id in (HERE, THERE):
        pull(str(small), ModelStore(store), lambda _: None, model_id)
    return store


def play(group: AgentGroup[OneMachine], *, fails: bool) -> DisturbanceRound:
    """Run one round, and restart the killed agent afterwards.

    Raises:
        RoomError: an answer did not finish, so there is nothing to compare.
    """
    names = list(group.agents)
    ids = [group.agents[name].node_id for name in names]
    group.free()
    group.add(ids[:2], HERE)
    group.add(ids[2:4], THERE)
    for name, model in ((names[0], HERE), (names[2], THERE)):
        ask(
            group.agents[name].url,
            Question("Hello.", 2).body(model),
            ObservedAnswer("warm-up", "", DEADLINE_SECONDS, 0.0),
        )
    here = ObservedAnswer("here", "", DEADLINE_SECONDS, 0.0)
    there = ObservedAnswer("there", "", DEADLINE_SECONDS, 0.0)
    beside = threading.Thread(target=ask, args=(group.agents[names[2]].url, STORY.body(THERE), there), daemon=True)

    def hit(tokens: int) -> None:
        if tokens == FAULT_AT and fails:
            group.kill(names[3])

    beside.start()
    try:
        with _Cores() as cores:
            ask(group.agents[names[0]].url, STORY.body(HERE), here, hit)
        beside.join(DEADLINE_SECONDS)
    finally:
        for name in sorted(group.killed):
            group.start(name)
        group.wait_settled()
    for answer in (here, there):
        if not answer.succeeded:
            raise AgentGroupError(f"the answer {answer.client} ended with {answer.error}: {answer.said}")
    gaps = tuple(after - before for before, after in pairwise(here.times[FAULT_AT - 1 :]))
    return DisturbanceRound(fails, gaps, cores.percent, cores.busy_share, there.pause_seconds)


def summary(rounds: Sequence[DisturbanceRound]) -> DisturbanceSummary:
    def gap(share: float) -> float:
        return median(percentile(one.gaps, share) for one in rounds)

    return DisturbanceSummary(
        gap(0.5),
        gap(0.99),
        gap(1.0),
        median(one.cpu_percent for one in rounds),
        median(one.busy_share for one in rounds),
        median(one.pause_seconds for one in rounds),
    )


@dataclass
class _Cores:
    """Measures the CPU load inside its context."""

    looks: list[float] = field(default_factory=list[float])
    _over: threading.Event = field(default_factory=threading.Event)

    def __enter__(self) -> Self:
        psutil.cpu_percent()  # the next call returns the load since this one
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    @property
    def percent(self) -> float:
        return sum(self.looks) / max(1, len(self.looks))

    @property
    def busy_share(self) -> float:
        return sum(look >= BUSY_PERCENT for look in self.looks) / max(1, len(self.looks))

    def _watch(self) -> None:
        while not self._over.wait(LOOK_SECONDS):
            self.looks.append(psutil.cpu_percent())
