"""Runs fault scenarios on real agents: processes on this machine, with real runners and a small model.

    with agent_group(OneMachine, store, 5) as group:
        outcome = AgentChaos(group).play(scenario, seed)

The scenarios and checks are the same as in the simulation (`tests.tools.chaos`). The state of the agents comes from their API
and the kernel (`agent_witness`), faults are made by `agent_faults`, and the agents' logs are analysed by
`repair_story`.

Each client's answer is compared, character by character, with the answer to the same question before any fault. One client
uses greedy decoding, one samples with a seed, and one does not stream.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

import httpx

from meshinfer.api.admin.placements import placement_from_json
from meshinfer.extras.simulator.guarantees import (
    ObservedAnswer,
    Reading,
    answer_violations,
    rest_violations,
    trace_violations,
)
from meshinfer.system.agent_process import RunningAgent
from meshinfer.topology.placement import Placement
from tests.tools.chaos import HOUR_SECONDS, Deed, Fault, Outcome, Part, Scenario, faults_not_made
from tests.tools.real_agents.agent_faults import AgentFaults, deeds_on
from tests.tools.real_agents.agent_group import MODEL, AgentGroup, AgentGroupError, instances
from tests.tools.real_agents.agent_witness import AgentWitness, read_agent
from tests.tools.real_agents.machines import OneMachine, SkewedClocks
from tests.tools.real_agents.repair_story import came_too_late, phases_of
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.roles import Roles

log = logging.getLogger(__name__)

TOKENS = 24
"""An answer of about 4 s on two cores. The tokens before a fault have to be computed again after it."""
DEADLINE_SECONDS = 120.0
HOLDERS = 2
"""Minimum number of agents that can hold the model, with little memory."""
REST_SECONDS = 5.0
REPORT_SECONDS = 2.0
"""Added to the time limits of the guarantees, because cards report counters periodically."""
TRIES = 5
"""Attempts for a run whose fault comes too late, because choosing the target took longer than the rest of the answer, or the
repair was already over."""
REPAIR_SECONDS, PLACED_SECONDS = 0.5, 0.2
"""Maximum delay of a second fault after the origin has noticed the first, and after the new placement. On two cores the
session is open again 0.7 to 4 s and 0.4 to 2 s after these moments."""
LOOK_SECONDS = 0.1
REPAIR_LOOK_SECONDS = 0.02

QUESTIONS = {
    "first": Question("Write a story about a laptop.", TOKENS),
    "second": Question("What is a bicycle?", TOKENS, temperature=0.8, seed=11),
    "third": Question("What is the capital of France?", 8, streams=False),
}
WARM_UP = Question("What is the capital of France?", 1)
_TAKES_AWAY: frozenset[Deed] = frozenset(("kill", "leave", "stop", "cut off", "deafen", "mute"))
"""Faults during which an agent cannot hold a seat."""


def can_play(scenario: Scenario, machines: type[OneMachine], agents: int) -> bool:
    """Whether this scenario can run in this environment with this number of agents.

    During the faults enough agents must remain for the model, or too few if the answer must end with an error.
    """
    deeds = {fault.deed for fault in scenario.faults} - deeds_on(machines)
    if scenario.clients > len(QUESTIONS):
        return False
    if scenario.outlasts:  # a run would take a minute, and the simulation covers these scenarios
        return False
    if scenario.skew_seconds and not issubclass(machines, SkewedClocks):
        return False
    away = sum(fault.deed in _TAKES_AWAY for fault in scenario.faults)
    is_split = any(fault.deed == "split" for fault in scenario.faults)
    if any(fault.moment == "placing" for fault in scenario.faults):
        return False  # placing takes milliseconds, which is too short for a fault from outside
    if any((fault.deed, fault.moment) == ("hang runner", "repair") for fault in scenario.faults):
        return False  # the computing thread can only be identified while it computes
    if scenario.ends == "error":
        return agents == scenario.nodes and away > agents - HOLDERS and not deeds
    fits = away <= agents - HOLDERS and not (is_split and agents <= scenario.stages)
    return fits and not deeds


class AgentChaos:
    """Runs scenarios on the same agents. The expected answers and the agents' idle state are determined only once."""

    def __init__(self, group: AgentGroup[OneMachine]) -> None:
        self._group = group
        self._expected: dict[str, str] = {}
        self._first: dict[int, Reading] = {}

    def play(self, scenario: Scenario, seed: int) -> Outcome:
        """Run a scenario, and begin to restore all agents afterwards.

        If a fault came too late, the run is repeated, unless it has found a violation.
        """
        late: list[str] = []
        while True:
            run = _Run(self._group, scenario, seed, self._expected, self._first, len(late))
            try:
                outcome = run.play()
            finally:
                run.restore()
            if outcome.violations or not run.late:
                return outcome
            log.info("%r, seed %d, is repeated: %s", scenario.name, seed, run.late)
            late.append(run.late)
            if len(late) == TRIES:
                return replace(outcome, violations=(f"fault not made, {TRIES} times: {'; '.join(late)}",))


@dataclass
class _Run:
    group: AgentGroup[OneMachine]
    scenario: Scenario
    seed: int
    expected: dict[str, str]
    first: dict[int, Reading]
    """The state of each agent's process (by pid) before its first run, so that leaks of several runs add up."""
    tries_before: int
    faulted_at: float = 0.0
    """Wall-clock time of the first fault."""
    struck: list[tuple[Fault, float]] = field(default_factory=list[tuple[Fault, float]])
    """The faults that were made, with their wall-clock times. The same fault may occur twice."""
    late: str = ""
    """Which fault came too late, and why."""
    noticed: threading.Event = field(default_factory=threading.Event)
    """Set when the first client has been told of a repair."""
    went_on: threading.Event = field(default_factory=threading.Event)
    """Set when its answer has continued after that, or has ended."""
    workers: list[threading.Thread] = field(default_factory=list[threading.Thread])
    to_undo: list[Callable[[], object]] = field(default_factory=list[Callable[[], object]])
    """Functions that undo the current faults."""
    failures: list[str] = field(default_factory=list[str])
    """Errors while making or undoing faults."""

    def play(self) -> Outcome:
        group = self.group
        self.rng = random.Random(f"{self.scenario.name} {self.seed}")
        self.faults = AgentFaults(group, self.rng)
        if len(group.settled()) < self.scenario.stages:
            group.wait_settled()
        everyone = [agent.node_id for agent in group.settled().values()]
        self.seats = self.rng.sample(everyone, min(self.scenario.stages, len(everyone)))
        group.place(self.seats)
        group.wait_settled()
        group.wait_for_spares()
        self._learn_what_to_expect()
        warm_files: tuple[int, ...] = ()
        if self.scenario.fresh:  # its runners open the prefix cache and the origins' channels only during the run
            self._warm_up([*group.live()][:2])
            warm_files = tuple(files for one in group.live().values() for files in read_agent(one).runner_files)
            group.place(self.seats)
            group.wait_settled()
            group.wait_for_spares()
        (instance,) = instances(next(iter(group.live().values())))
        self.cast = Roles(
            self.scenario,
            placement_from_json(instance["placement"]),
            instance["epoch"],
            live=lambda: [agent.node_id for agent in group.live().values()],
            placements=self._placements,
            runs=lambda node: bool(self.faults.runners(group.name_of(node))),
        )
        self.k = self.rng.randrange(2, TOKENS // 2)  # the rest of the answer must take longer than making the fault
        self._choose_origins()
        self._set_clocks()
        if not self.scenario.fresh:
            self._warm_up({self.origin, self.other})
        before = [self._before(one, warm_files) for one in group.live().values()]
        answers = [ObservedAnswer(client, self.expected[client], DEADLINE_SECONDS, 0.0) for client in QUESTIONS]
        with AgentWitness(group) as witness:
            clients = [threading.Thread(target=self._client, args=(answer,), daemon=True) for answer in answers]
            for client in clients:
                client.start()
            self._later(self._prelude)
            for client in clients:
                client.join(DEADLINE_SECONDS + 10)
            while self.workers:
                self.workers.pop().join(DEADLINE_SECONDS)
        settled, rest = self._come_to_rest(before)
        story = group.story(self.faulted_at)
        phases = phases_of(story, answers[0], self.faulted_at)
        told = [
            (at, line.removeprefix(f"{self.origin}: ")) for at, line in story if line.startswith(f"{self.origin}: ")
        ]
        self.late = came_too_late(told, answers[0], self.faulted_at, self.struck) or self.late
        log.info("%s\n%s", phases, "\n".join(f"{at:8.3f}  {line}" for at, line in story))
        violations = [v for answer in answers for v in answer_violations(answer, self.cast.ends(answer.client))] + rest
        violations += self._serves_again() if self.scenario.ends == "error" else []
        violations += [f"a fault could not be made or undone: {why}" for why in self.failures]
        violations += [] if self.late else faults_not_made(self.scenario.faults, [fault for fault, _ in self.struck])
        violations += [
            f"agent {name} ended by itself ({group.agents[name].process.poll()})"
            for name in group.ended_by_themselves()
        ]
        return Outcome(
            self.scenario.name,
            self.seed,
            tuple(answers),
            (*violations, *sorted(witness.violations)),
            recomputed_tokens=witness.recomputed_tokens,
            # From the moment when the last session was open again before that token, because all clients share the stages.
            recompute_seconds=dict(phases)["token"] - dict(phases).get("opened", math.nan) if phases else math.nan,
            settled_seconds=settled,
            phases=phases,
        )

    def restore(self) -> None:
        for name in list(self.group.stopped):
            self.group.wake(name)
        while self.to_undo:
            self.to_undo.pop()()
        self.group.restart()

    def _learn_what_to_expect(self) -> None:
        through = next(iter(self.group.live().values()))
        for client, question in QUESTIONS.items():
            if client not in self.expected:
                answer = ObservedAnswer(client, "", DEADLINE_SECONDS, 0.0)
                ask(through.url, question.body(MODEL), answer)
                if answer.error:
                    raise AgentGroupError(f"without any fault: {answer.error}: {answer.said}")
                self.expected[client] = "".join(str(piece) for piece in answer.got)

    def _warm_up(self, origins: Iterable[str]) -> None:
        """The links and caches that a request leaves are part of the normal state."""
        for name in origins:
            ask(self.group.agents[name].url, WARM_UP.body(MODEL), ObservedAnswer("warm-up", "", DEADLINE_SECONDS, 0.0))

    def _before(self, agent: RunningAgent, runner_files: tuple[int, ...]) -> Reading:
        """The agent's current state, but with the open files of its first run. Runners are new in each run."""
        now = read_agent(agent)
        first = self.first.setdefault(agent.process.pid, now)
        return replace(now, files=first.files, children=first.children, runner_files=runner_files or now.runner_files)

    # --- roles ----------------------------------------------------------------------------------

    def _choose_origins(self) -> None:
        """Choose the clients' origins: if possible agents that no fault hits."""
        agents = self.group.live()
        harmless: set[Deed] = {"fill disk"}
        hit = self.cast.hit_by(fault for fault in self.scenario.faults if fault.deed not in harmless)
        free = [name for name, agent in agents.items() if agent.node_id not in hit]
        self.origin = self.rng.choice(free or list(agents))
        self.other = self.rng.choice([name for name in free if name != self.origin] or [self.origin])
        if any(fault.part == "origin" and fault.deed not in harmless for fault in self.scenario.faults):
            self.other = self.rng.choice([name for name in agents if name != self.origin])
        self.cast.origin = agents[self.origin].node_id

    def _set_clocks(self) -> None:
        """With `SkewedClocks`, set the wall clock of one agent wrong. The seed determines the agent's role."""
        machines = self.group.machines
        if isinstance(machines, SkewedClocks):
            parts: tuple[Part, ...] = ("origin", "first", "planner", self.scenario.faults[0].part)
            part = parts[self.seed % len(parts)]
            name = self.group.name_of(self.rng.choice(self.cast.players(part)))
            ahead = self.scenario.skew_seconds or HOUR_SECONDS
            log.info("the wall clock of %s (%s) is %+.0f s off", name, part, ahead)
            machines.set_wall_clock(name, ahead)
            self.to_undo.append(lambda: machines.set_wall_clock(name, 0.0))

    def _placements(self) -> list[tuple[int, Placement]]:
        origin = self.group.agents[self.origin]
        return [(one["epoch"], placement_from_json(one["placement"])) for one in instances(origin)]

    def _targets(self, fault: Fault) -> list[str]:
        return [self.group.name_of(node) for node in self.cast.targets(fault)]

    # --- clients and faults ---------------------------------------------------------------------

    def _client(self, answer: ObservedAnswer) -> None:
        origin = self.origin if answer.client == "first" else self.other
        if answer.client != "first":
            time.sleep(random.Random(f"{self.seed} {answer.client}").uniform(0, 0.5))
        url, body = self.group.agents[origin].url, QUESTIONS[answer.client].body(MODEL)
        if answer.client == "first":
            ask(url, body, answer, self._reached, self._told)
            self.went_on.set()
        else:
            ask(url, body, answer)
        answer.origin_was_lost = origin in self.group.killed

    def _told(self, sign: str) -> None:
        if sign.startswith("repairing"):
            self.noticed.set()

    def _reached(self, chunks: int) -> None:
        if self.noticed.is_set():
            self.went_on.set()
        for fault in self.scenario.faults:
            if (fault.moment, chunks) in {("first token", 1), ("token k", self.k)}:
                self._later(lambda fault=fault: self._do(fault))

    def _prelude(self) -> None:
        for fault in self.scenario.faults:
            if fault.moment == "prefill":
                time.sleep(self.rng.uniform(0.02, 0.2))
                self._do(fault)
            elif fault.moment == "repair":
                self._wait_for_repair(fault)
                if self.went_on.is_set():
                    self.late = f"{fault.deed} {fault.part}: the repair was over"
                else:
                    self._do(fault)

    def _wait_for_repair(self, fault: Fault) -> None:
        """Wait until the origin has noticed a fault and there is a target, then for a random part of the repair."""
        while not (self.noticed.is_set() and self._targets(fault)):
            if self.went_on.wait(REPAIR_LOOK_SECONDS):
                return
        seconds = PLACED_SECONDS if fault.part == "replacement" else REPAIR_SECONDS
        time.sleep(self.rng.uniform(0, seconds / (1 + self.tries_before)))

    def _do(self, fault: Fault) -> None:
        """Make the fault, and undo it when its time is over."""
        targets = self._targets(fault)
        if not targets:
            return
        name = self.rng.choice(targets)
        log.info("%s %s (%s)", fault.deed, fault.part, name)
        began = time.time()
        self.faulted_at = self.faulted_at or began
        node = self.group.agents[name].node_id
        self.cast.strike(node)
        undo = self.faults.make(fault.deed, name, self.cast)
        self.struck.append((fault, began))
        if math.isinf(fault.seconds):
            if undo is not None and name not in self.group.killed:  # `restore` restarts all killed agents at once
                self.to_undo.append(undo)
            return
        time.sleep(fault.seconds)
        if undo is not None:
            undo()

    def _later(self, work: Callable[[], None]) -> None:
        def noted() -> None:
            try:
                work()
            except Exception as error:  # noqa: BLE001 - any error means that the fault was not made, so the run must fail
                self.failures.append(repr(error))

        thread = threading.Thread(target=noted, daemon=True)
        self.workers.append(thread)
        thread.start()

    def _come_to_rest(self, before: list[Reading]) -> tuple[float, list[str]]:
        """Wait until the agents have returned to their previous state. Returns the seconds and the remaining violations."""
        began = time.monotonic()
        found = self._until_none(lambda after: trace_violations(before, after), REST_SECONDS + REPORT_SECONDS)
        with contextlib.suppress(AgentGroupError):
            self.group.wait_settled()
        found += self._until_none(lambda after: rest_violations(before, after), REST_SECONDS + REPORT_SECONDS)
        return time.monotonic() - began, list(dict.fromkeys(found))

    def _serves_again(self) -> list[str]:
        """Restore all agents, ask the origin that had refused its client again, and return the violations."""
        self.restore()
        self.group.wait_settled()
        answer = ObservedAnswer("again", self.expected["first"], DEADLINE_SECONDS, 0.0)
        ask(self.group.agents[self.origin].url, QUESTIONS["first"].body(MODEL), answer)
        return answer_violations(answer, "success")

    def _until_none(self, violations: Callable[[Sequence[Reading]], list[str]], seconds: float) -> list[str]:
        """The violations that remain after `seconds`."""
        until = time.monotonic() + seconds
        while True:
            try:
                found = violations([read_agent(agent) for agent in self.group.live().values()])
            except httpx.HTTPError as error:
                found = [f"4: an agent does not answer: {error!r}"]
            if not found or time.monotonic() > until:
                return found
            time.sleep(LOOK_SECONDS)
