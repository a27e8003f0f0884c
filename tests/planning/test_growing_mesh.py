"""A further laptop or link, however poor, never turns a plan into a refusal or into a clearly slower plan."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import permutations
from random import Random

import pytest

from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import card_with, model_card, node_card, with_experts
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.costs.cost import HYSTERESIS
from meshinfer.planning.files.downloads import fetches
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import best_plan, plan_for, validate_placement
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.improvements import Improvements
from meshinfer.planning.search.stage_hosts import REQUESTS_PER_MOVE
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from tests import slow_except
from tests.planning.planning_cases import LARGE, SMALL, mesh, placement_of
from tests.tools.machine_cards import KIND, as_gguf, cpu, speeds, with_llama

FLAWS: dict[str, Callable[[NodeCard], NodeCard]] = {
    "none": lambda node: node,
    "full disk": lambda node: replace(node, models=(), disk_free_bytes=MIB),
    "small disk": lambda node: replace(node, models=(), disk_free_bytes=GIB),
    "no files": lambda node: replace(node, models=()),
    "no engine": lambda node: replace(node, engines=()).with_devices("llama", ()),
    "no memory": lambda node: replace(node, memory_usable_bytes=0),
    "not measured": lambda node: card_with(node, speeds=()),
    "busy CPU": lambda node: card_with(node, computes_float32=True, keeps_weights=True, load=1.0),
    "no kernels": lambda node: card_with(node, computes_float32=True, speeds=()),
    "paused": lambda node: replace(node, draining=True),
}
SEEDS = slow_except(range(30), [*range(6), 22])


def laptop(name: str, rng: Random) -> NodeCard:
    memory, pace = int(rng.uniform(1, 6) * GIB), rng.choice([0.1, 1, 1, 4])
    node = node_card(name, memory, addresses=(f"{name}:1",), speeds=speeds(50 * pace, 1000 * pace))
    return with_llama(node, cpu(memory, speeds(rng.choice([10, 90]), 500))) if rng.random() < 0.4 else node


def link(source: NodeCard, target: NodeCard, rng: Random) -> Link:
    rtt_seconds, rate = rng.choice([(5e-5, 2e9), (4e-4, 1e8), (4e-3, 3e7), (0.5, 1e4)])
    return Link(source.node_id, target.node_id, rtt_seconds, bandwidth_bytes_per_second=rate)


def household(rng: Random) -> PlanQuery:
    card = model_card(
        (rng.choice([150, 400]) * MIB,) * 8,
        kv_elements_per_token=1024,
        attention_heads=16,
        tensor_degrees=(2,),
        weight_kind=KIND,
        head_kind=KIND,
    )
    card = with_experts(card) if rng.random() < 0.3 else card
    card = as_gguf(card) if rng.random() < 0.4 else card
    others = (rng.choice([*FLAWS.values()])(laptop(name, rng)) for name in ("cam", "dot")[: rng.randrange(3)])
    nodes = [laptop("bea", rng), *others]
    topology = Topology.of(nodes, [link(*pair, rng) for pair in permutations(nodes, 2)])
    workload = Workload(rng.choice([4096, 65_536]), 1, prompt_tokens=rng.choice([256, 256, 256, 2000]))
    constraints = Constraints(kv_cache=rng.choice(["", "auto"]), disk_experts=rng.choice(["", "now"]))
    return PlanQuery(topology, card, workload, constraints, may_fetch=True)


def chosen(query: PlanQuery) -> Plan | None:
    """The first plan. All plans must be possible, and the quick search must agree."""
    plans, quick = plan_for(query).plans, best_plan(query)
    assert (quick and quick.placement) == (plans[0].placement if plans else None)
    for plan in plans:
        assert isinstance(validate_placement(plan.placement, query.topology, query.card, may_fetch=True), Plan)
        for fetch in fetches(query.card, plan.placement, query.topology):
            assert fetch.file_bytes <= (query.topology.by_id[fetch.node_id].disk_free_bytes or fetch.file_bytes)
    return quick


def assert_no_worse(before: Plan | None, query: PlanQuery, grown: Topology, change: str) -> None:
    after = chosen(replace(query, topology=grown))
    if before:
        assert after, change
        fetching = sum(each.seconds for each in fetches(query.card, before.placement, query.topology))
        seconds = before.objective_seconds + fetching / REQUESTS_PER_MOVE
        assert after.objective_seconds * (1 - HYSTERESIS) <= seconds, change


@pytest.mark.ci
@pytest.mark.parametrize("seed", SEEDS)
def test_a_further_laptop_does_no_harm(seed: int) -> None:
    query = household(rng := Random(seed))
    before, nodes = chosen(query), query.topology.nodes
    for flaw, spoil in FLAWS.items():
        new = spoil(laptop(rng.choice(["ada", "eve"]), rng))
        # A last resort is only weighed against measured links.
        linked = [node for node in nodes if rng.random() < 0.8 or query.constraints != Constraints()]
        links = [link(*pair, rng) for node in linked for pair in permutations((node, new))]
        assert_no_worse(before, query, Topology.of((*nodes, new), (*query.topology.links, *links)), flaw)
        assert longest_context(query.card, (*nodes, new), 512) >= longest_context(query.card, nodes, 512), flaw


@pytest.mark.ci
@pytest.mark.parametrize("seed", SEEDS)
def test_a_further_link_does_no_harm(seed: int) -> None:
    """The planner sees only the better of two paths between two laptops."""
    query = household(rng := Random(seed))
    before, known = chosen(query), query.topology
    for pair in permutations(known.nodes, 2):
        new = link(*pair, rng)
        old = known.link_between[new.source, new.target]
        links = [new if each is old and new.rtt_seconds < old.rtt_seconds else each for each in known.links]
        assert_no_worse(before, query, Topology.of(known.nodes, links), f"{new.source} to {new.target}")


def test_noise_and_laptops_on_battery_are_no_improvement() -> None:
    ada, bea, cam = map(node_card, ("ada", "bea", "cam"))
    before, placement = mesh(ada, bea, rtt_seconds=0.004), placement_of(LARGE, SMALL, [ada.node_id], (0, 20))
    assert not Improvements.between(before, mesh(ada, bea, replace(cam, on_battery=True), rtt_seconds=0.003), placement)
    assert Improvements.between(before, mesh(ada, bea, cam, rtt_seconds=0.004), placement).nodes == {"cam"}
    assert Improvements.between(before, mesh(ada, bea, rtt_seconds=0.0004), placement).links == {("ada", "bea")}
