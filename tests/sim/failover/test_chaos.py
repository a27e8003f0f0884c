"""Answers survive every kind of fault that they should survive: one scenario of each kind, with one seed.

`./scripts/chaos` runs all scenarios with many seeds. A failure prints the command that reproduces it.
"""

from __future__ import annotations

import math
import random
from dataclasses import replace
from itertools import pairwise, product
from typing import Any, Literal

import pytest
import trio
import trio.testing

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.extras.simulator import exact_engine
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.guarantees import ObservedAnswer, Reading, answer_violations, rest_violations
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED, read_node
from meshinfer.failover.repairs import REPAIR_SECONDS
from meshinfer.topology.placement import Placement, Seat
from tests import slow_except
from tests.tools.chaos import (
    IN_OTHER_FORMS,
    MIXED_ENGINES,
    OTHER_FORMS,
    Fault,
    Form,
    Outcome,
    Part,
    Scenario,
    cache_scenarios,
    change_scenarios,
    disk_scenarios,
    dormant_scenarios,
    faults_not_made,
    gap_scenarios,
    holder_now,
    memory_scenarios,
    scenarios,
    sleep_scenarios,
)
from tests.tools.chaos_simulation import play

pytestmark = pytest.mark.ci

SEEDS = 1
SCENARIOS = scenarios()
COMMON_SECONDS = 10.0
"""The preferred duration of temporary faults: long enough to be noticed."""
PAUSE_SECONDS = 3.0
"""The longest pause of an answer after a silent stall, if other nodes have the files. Virtual time."""
UNKNOWN_PAUSE_SECONDS = 8.0
"""The same before the usual time of a step is known, or while layers are loaded."""


def kinds(scenario: Scenario) -> set[object]:
    """The kinds of fault that a scenario covers. A scenario with several faults is a kind of its own."""
    fault, *others = scenario.faults
    if others:
        return {scenario}
    passes = math.isfinite(fault.seconds)
    skewed = scenario.skew_seconds != 0
    stage = (
        fault.deed,
        passes,
        scenario.nodes,
        scenario.outlasts,
        scenario.ends,
        skewed,
        scenario.fresh,
        scenario.clients,
    )
    shown = {"part": fault.part, "moment": fault.moment, "seconds": fault.seconds, "skew": scenario.skew_seconds}
    return {(*stage, *pair) for pair in shown.items()}


def one_of_each_kind(found: tuple[Scenario, ...]) -> list[Scenario]:
    """A small subset of `found` that covers all its kinds.

    Greedy: each scenario adds the most new kinds. Ties go to faults that last COMMON_SECONDS.
    """
    waiting = sorted(found, key=lambda scenario: scenario.faults[-1].seconds != COMMON_SECONDS)
    chosen: list[Scenario] = []
    seen: set[object] = set()
    while waiting:
        best = max(waiting, key=lambda scenario: len(kinds(scenario) - seen))
        if kinds(best) <= seen:
            break
        waiting.remove(best)
        chosen.append(best)
        seen |= kinds(best)
    return [scenario for scenario in found if scenario in chosen]


QUICK_FORMS = ("kill first at token k", "hang runner of last")

WITH_MEMORY = (
    "growing pool: kill planner at placing",
    "two models take turns: stop first at placing",
    "two models with growing pools: kill first at prefill",
)

UNKNOWN = [
    scenario
    for scenario in SCENARIOS
    if scenario.fresh or scenario.name.endswith("runner of replacement during the repair")
]
"""Stalls before the usual time of a step is known. They have a test of their own."""
CHOSEN = [
    *(each for each in one_of_each_kind(SCENARIOS) if each not in UNKNOWN),
    *(each for each in memory_scenarios() if each.name in WITH_MEMORY),
]


BY_NAME = {scenario.name: scenario for scenario in CHOSEN}
USUAL = (
    "kill first at prefill",
    "kill planner at prefill",
    "kill middle, and planner during the repair",
    "kill runner of middle at first token",
    "hang runner of first",
    "deafen first for 10 s",
    "cut between middle and last for 10 s",
    "stall channels of last for 10 s",
    "step clocks of planner, and kill last",
    "kill middle, and the model fits nowhere",
)
"""These run without `-m slow`: the main faults, on different victims and at different moments.

The test of speculation adds a frozen runner and a suspended node, and `test_clocks.py` a restart. `test_product.py` kills
any node during a response, splits the network, and has two models take turns.
"""


@pytest.mark.parametrize("scenario", slow_except(CHOSEN, [BY_NAME[name] for name in USUAL]), ids=list(BY_NAME))
def test_every_promise_holds(scenario: Scenario) -> None:
    """A run in which a fault could not be made counts as failed."""
    for seed in range(SEEDS):
        outcome = play(scenario, seed)
        assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


SPECULATING = [*product(("kill last at token k", "freeze runner of last", "stop first for 10 s"), ("model", "head"))]


@pytest.mark.parametrize("case", slow_except(SPECULATING, [SPECULATING[at] for at in (1, 3, 4)]), ids=", ".join)
@pytest.mark.parametrize("clients", slow_except([1, 3], [3]))
def test_speculation_keeps_the_promises(
    case: tuple[str, Literal["model", "head"]], clients: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Faults hit steps with draft tokens, of which every fourth is wrong."""
    name, drafter = case
    propose, drafts = exact_engine._Drafter.propose, list[list[int]]()

    def often_wrong(*terms: Any) -> list[int]:
        drafts.append([token if token % 4 else token ^ 1 for token in propose(*terms)])
        return drafts[-1]

    monkeypatch.setattr(exact_engine._Drafter, "propose", often_wrong)
    outcome = play(replace(BY_NAME[name], clients=clients), 0, form=Form("a pipeline that speculates", drafter=drafter))
    assert outcome.violations == (), "\n".join(outcome.violations)
    assert any(drafts) or clients > 1


GAPS = {scenario.name: scenario for scenario in gap_scenarios()}


@pytest.mark.parametrize("name", slow_except(list(GAPS), ["no spare memory: stop first, and kill last"]))
def test_gaps_without_spare_memory_keep_the_promises(name: str) -> None:
    outcome = play(GAPS[name], 0)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


ON_DISK = {scenario.name.removeprefix("experts on disk: "): scenario for scenario in disk_scenarios()}
USUAL_ON_DISK = ["kill last, and all disks are full"]


@pytest.mark.parametrize("name", slow_except(list(ON_DISK), USUAL_ON_DISK))
def test_failovers_to_the_disk_keep_the_promises(name: str) -> None:
    outcome = play(ON_DISK[name], 0)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


ASLEEP = {scenario.name: scenario for scenario in sleep_scenarios()}


@pytest.mark.slow
@pytest.mark.parametrize("name", list(ASLEEP))
def test_brief_wakes_keep_the_promises(name: str) -> None:
    outcome = play(ASLEEP[name], 0)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


DORMANT = {scenario.name.removeprefix("dormant: "): scenario for scenario in dormant_scenarios()}


@pytest.mark.parametrize("name", slow_except(list(DORMANT), ["freeze runner first at token k"]))
def test_faults_in_a_dormant_mesh_keep_the_promises(name: str) -> None:
    outcome = play(DORMANT[name], 0)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


WITH_BLOCKS = {scenario.name: scenario for scenario in cache_scenarios()}


@pytest.mark.parametrize("name", slow_except(list(WITH_BLOCKS), ["dense blocks: damaged replicas, and kill middle"]))
def test_faults_of_the_prefix_cache_keep_the_promises(name: str) -> None:
    outcome = play(WITH_BLOCKS[name], 0)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


@pytest.mark.slow
@pytest.mark.parametrize("form", OTHER_FORMS, ids=[form.title for form in OTHER_FORMS])
def test_images_keep_the_promises_in_tensor_groups_and_rings(form: Form) -> None:
    outcome = play(WITH_BLOCKS["dense images: kill first"], 0, form=form)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


@pytest.mark.parametrize("form", OTHER_FORMS, ids=[form.title for form in OTHER_FORMS])
@pytest.mark.parametrize("name", slow_except(IN_OTHER_FORMS, QUICK_FORMS))
def test_tensor_groups_and_rings_keep_the_promises(name: str, form: Form) -> None:
    """After a loss they go on without the ring."""
    scenario = next(scenario for scenario in SCENARIOS if scenario.name == name)
    outcome = play(scenario, 0, form=form)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


@pytest.mark.parametrize("name", slow_except((*IN_OTHER_FORMS, *WITH_MEMORY), QUICK_FORMS[:1]))
def test_mixed_engines_and_devices_keep_the_promises(name: str) -> None:
    scenario = next(scenario for scenario in (*SCENARIOS, *memory_scenarios()) if scenario.name == name)
    outcome = play(scenario, 0, form=MIXED_ENGINES)
    assert outcome.violations == (), f"{outcome.replay}\n" + "\n".join(outcome.violations)


@pytest.mark.parametrize(("deed", "seed"), [("kill", 11), pytest.param("stop", 0, marks=pytest.mark.slow)])
def test_planner_lost_during_a_repair_does_not_prolong_the_pause(deed: str, seed: int) -> None:
    """Its leases end with it."""
    name = f"kill middle, and {deed} planner between lease and commit"
    scenario = next(scenario for scenario in SCENARIOS if scenario.name == name)
    outcome = play(scenario, seed)
    assert outcome.violations == (), outcome.replay
    assert outcome.answers[0].pause_seconds <= PAUSE_SECONDS


def test_origin_asks_for_a_repair_when_its_view_shows_the_instance_as_broken() -> None:
    """Its own channel does not break, and without a request the next repair would come ten seconds after the last."""
    name = "kill runner of last at prefill, then cut between first and middle for 10 s"
    scenario = next(scenario for scenario in SCENARIOS if scenario.name == name)
    assert play(scenario, 0).answers[0].pause_seconds <= REPAIR_SECONDS / 2


@pytest.mark.parametrize("scenario", slow_except(UNKNOWN, UNKNOWN[:1]), ids=[scenario.name for scenario in UNKNOWN])
def test_stall_before_step_times_are_known_costs_seconds(scenario: Scenario) -> None:
    for seed in range(2):
        outcome = play(scenario, seed)
        assert outcome.violations == (), outcome.replay
        assert outcome.answers[0].pause_seconds < UNKNOWN_PAUSE_SECONDS


@pytest.mark.parametrize("part", ["replacement", "bystander"])
def test_run_whose_fault_has_no_target_fails(part: Part) -> None:
    """No seat was lost, so there is no replacement; all nodes have a seat, so there is no bystander."""
    scenario = Scenario("no target", (Fault("kill", part),), nodes=3)
    assert play(scenario, 0).violations == (f"fault not made: kill {part} (token k)",)


def test_cutting_a_node_without_a_seat_from_the_next_stage_fails() -> None:
    scenario = Scenario("no seat", (Fault("cut from next", "bystander", seconds=10.0),))
    assert play(scenario, 0).violations == ("fault not made: cut from next bystander (token k)",)


def test_repeated_faults_must_all_be_made() -> None:
    kill, again = Fault("kill", "middle"), Fault("kill", "middle", "repair")
    assert faults_not_made((kill, again), (again, kill)) == []
    assert faults_not_made((kill, again, kill), (kill, again)) == ["fault not made: kill middle (token k)"]


@pytest.mark.parametrize(
    ("ends", "now"), [((30,), "n0"), ((5, 30), "n1"), ((10, 20, 30), "n1"), ((4, 8, 12, 30), "n2")], ids=str
)
def test_replacement_of_a_seat_is_the_node_with_its_first_layer(ends: tuple[int, ...], now: str) -> None:
    seats = tuple(Seat(NodeId(f"n{index}"), start, end) for index, (start, end) in enumerate(pairwise((0, *ends))))
    repaired = Placement(ModelId("a-model"), "digest", 30, "pipeline", "libp2p", 512, 3, seats)
    assert holder_now(Seat(NodeId("lost"), 10, 20), repaired) == now


def test_same_seed_gives_the_same_run() -> None:
    def summary(outcome: Outcome) -> object:
        return outcome.recomputed_tokens, [answer.times for answer in outcome.answers]

    scenario = next(scenario for scenario in SCENARIOS if scenario.name == "kill middle at token k")
    assert summary(play(scenario, 5)) == summary(play(scenario, 5))


# --- the checks of the harness detect violations -------------------------------------------------


def answer(got: str, *, error: str = "", ended_at: float = 2.0, ids: tuple[str, ...] = ("a",)) -> ObservedAnswer:
    return ObservedAnswer("first", "hello", 10.0, 0.0, got=list(got), ids=set(ids), error=error, ended_at=ended_at)


def test_correct_answer_is_no_violation() -> None:
    assert answer_violations(answer("hello"), "success") == []
    assert answer_violations(answer("hel", error="no_room"), "error") == []
    assert answer_violations(answer("hel", error="connection"), "success") != []
    lost = answer("hel", error="connection")
    lost.origin_was_lost = True
    assert answer_violations(lost, "success") == []


@pytest.mark.parametrize(
    ("bad", "promise"),
    [
        (answer("hel", ended_at=float("nan")), "1:"),
        (answer("hello", ended_at=12.0), "1:"),
        (answer("hel", error="internal"), "1:"),
        (answer("hello!"), "2:"),
        (answer("helo"), "2:"),
        (answer("hell"), "2:"),
        (answer("hello", ids=("a", "b")), "2:"),
        (answer("jello", error="peer_lost"), "2:"),
        (answer("hel", error="peer_lost"), "3:"),
    ],
)
def test_every_broken_promise_to_a_client_is_detected(bad: ObservedAnswer, promise: str) -> None:
    assert any(violation.startswith(promise) for violation in answer_violations(bad, "success"))


def reading(node: str, **more: object) -> Reading:
    fields: dict[str, object] = {
        "members": frozenset("ab"),
        "instances": (("i", 1, "p", "ready"),),
        "requests": 0,
        "sessions": 0,
        "runners": 1,
        "seats": 1,
        "runner_files": (20,),
    }
    return Reading(node=node, **{**fields, **more})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "wrong",
    [
        {"requests": 1},
        {"sessions": 1},
        {"runners": 2},
        {"tasks": 1},
        {"files": 50},
        {"files": 50, "children": 2},
        {"runner_files": (50,)},
        {"cache_bytes": 1},
        {"members": frozenset("abc")},
        {"instances": (("i", 2, "p", "ready"),)},
    ],
)
def test_every_leftover_on_a_node_is_detected(wrong: dict[str, object]) -> None:
    before = [reading("a"), reading("b")]
    assert rest_violations(before, before) == []
    assert rest_violations(before, [reading("a"), reading("b", **wrong)]) != []


def test_the_files_of_a_new_standby_are_no_leak() -> None:
    before = [reading("a"), reading("b", files=51, children=2)]
    assert rest_violations(before, [reading("a"), reading("b", files=64, children=3)]) == []
    assert rest_violations(before, [reading("a"), reading("b", files=64, children=2)]) != []


def test_caches_of_running_and_interrupted_answers_are_measured() -> None:
    async def main() -> None:
        cluster = Cluster(random.Random(1), memory_bytes=NODE_BYTES, speed=SPEED)
        holders: list[int] = []

        def holding(what: str) -> int:
            return sum(getattr(read_node(cluster, node), what) > 0 for node in cluster.live())

        async with cluster.running(4):
            origin = cluster.nodes[0]
            await cluster.ask(origin, cluster.request((1, 2), 5), lambda _: holders.append(holding("cache_bytes")))
            assert holders[0] == 3
            await cluster.until(lambda: not holding("cache_bytes"))
            (instance,) = origin.instances()
            lost = next(one for one in instance.placement.node_ids if one != origin.node_id)
            with trio.CancelScope() as client:

                def on_token(index: int) -> None:
                    if index == 2:
                        cluster.kill(next(node for node in cluster.live() if node.node_id == lost))
                        client.cancel()

                await cluster.ask(origin, cluster.request((1, 2), 50), on_token)
            await cluster.until(lambda: holding("kept_bytes") > 0 and not holding("cache_bytes"))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    "scenario",
    slow_except(change_scenarios(), change_scenarios()[8:9]),
    ids=lambda each: each.name,
)
def test_answers_survive_changing_paths_and_filling_disks(scenario: Scenario) -> None:
    outcome = play(scenario, 1)
    assert outcome.violations == (), outcome.replay
