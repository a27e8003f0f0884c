"""A large model's first cut leaves room for a long context, and later plans keep it."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import card_with
from meshinfer.planning.capacity.room import AGENT_TOKENS, AMPLE_TOKENS, checked, room_tokens
from meshinfer.planning.files.downloads import fetches
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.planner import plan_for
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.settling import Settling, settled
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldPart, NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import Placement
from tests.tools.machine_cards import gaming_pc, gguf_model, macbook, speeds, unmeasured, without_llama

_DENSE = gguf_model(40, 6144, 24_576)
MODEL = replace(_DENSE, layers=(replace(_DENSE.layers[0], kv_elements_per_token=512),) * 40)
"""12.2 GiB of weights, and 2.5 GiB of KV cache for a coding agent."""
FIRST = Settling(leaves_room=True)


def laptop(name: str, gib: float, speed: float = 1.0) -> NodeCard:
    measured = speeds(90 * speed, 3000 * speed, "q4g32")
    return card_with(without_llama(macbook(name)), memory_usable_bytes=int(gib * GIB), speeds=measured)


def query_on(*nodes: NodeCard, tokens: int = 16_384, model: ModelCard = MODEL) -> PlanQuery:
    links = (Link(a.node_id, b.node_id, 0.005, bandwidth_bytes_per_second=37e6) for a, b in permutations(nodes, 2))
    return PlanQuery(Topology.of(nodes, links), model, Workload(tokens // 4, 4), Constraints(), may_fetch=True)


def placed(query: PlanQuery, settling: Settling = FIRST) -> Placement:
    return settled(query, plan_for(query), settling).plans[0].placement


def room(query: PlanQuery, placement: Placement) -> int:
    return room_tokens(query, placement, AMPLE_TOKENS)


@pytest.mark.parametrize("engine", ["mlx", "llama"])
def test_the_first_cut_leaves_room_and_reserves_none(engine: str) -> None:
    a, b = (replace(macbook(name), memory_usable_bytes=11 * GIB) for name in "ab")
    query = query_on(a, replace(b, models=())).constrained(engine=engine)
    assert room(query, placed(query, Settling())) < AGENT_TOKENS
    assert room(query, placed(query)) == AMPLE_TOKENS
    assert placed(query).pool_tokens == 16_384


def test_a_small_mesh_leaves_nearly_all_the_room_that_it_has() -> None:
    nodes = laptop("a", 9, 1.3), laptop("b", 6)
    tokens = room(query_on(*nodes), placed(query_on(*nodes)))
    assert 16_384 < tokens < AGENT_TOKENS
    assert not plan_for(query_on(*nodes, tokens=tokens + 3072)).plans


def test_room_is_not_worth_much_speed_unless_that_is_only_assumed() -> None:
    slow = query_on(laptop("a", 12), laptop("b", 12, 0.05))
    assert room(slow, placed(slow)) < AGENT_TOKENS
    new = query_on(laptop("a", 12), unmeasured(laptop("b", 12)))
    assert room(new, placed(new)) >= AGENT_TOKENS


def test_a_whole_model_is_split_only_for_a_context_that_it_has_needed() -> None:
    nodes = laptop("a", 14), laptop("b", 8)
    assert len(placed(query_on(*nodes)).seats) == 1
    split = placed(query_on(*nodes, tokens=60_000))
    assert len(placed(query_on(*nodes), replace(FIRST, previous=split)).seats) == 1
    again = placed(query_on(*nodes), replace(FIRST, previous=replace(split, needed_tokens=60_000), restores_pool=True))
    assert again.seats == split.seats
    assert again.pool_tokens >= 60_000


def test_a_gpu_leaves_room_by_moving_some_experts_to_the_ram() -> None:
    moe = gguf_model(40, 2048, 768, experts=128, used=8, engines=("llama",))
    query = query_on(gaming_pc(), model=replace(moe, layers=(replace(moe.layers[0], kv_elements_per_token=128),) * 40))
    assert room(query, placed(query, Settling())) < AGENT_TOKENS <= room(query, placed(query))


def test_a_cut_outlasts_other_measurements_but_not_a_much_faster_node() -> None:
    first = placed(query_on(laptop("a", 11, 1.3), laptop("b", 11)))
    nodes, again = (laptop("a", 11), laptop("b", 11, 1.3)), replace(FIRST, previous=first)
    assert placed(query_on(*nodes)).seats != first.seats
    assert placed(query_on(*nodes), again).seats == first.seats
    assert placed(query_on(*nodes).constrained(engine="mlx"), again).seats == first.seats
    assert placed(query_on(*nodes, laptop("c", 11, 1.4)), again).seats == first.seats
    assert "c" in placed(query_on(*nodes, laptop("c", 11, 5)), again).node_ids


def test_a_cut_that_must_move_moves_least() -> None:
    first = placed(query_on(laptop("a", 10), laptop("b", 10, 2)), Settling())
    query = query_on(laptop("a", 10, 2), laptop("b", 10), tokens=60_000)
    moved = placed(query, Settling(first, keeps_order=True))
    assert moved.node_ids == first.node_ids == ("a", "b")
    a, b = moved.seats
    assert a.end > first.seats[0].end
    assert checked(query, replace(moved, seats=(replace(a, end=a.end - 1), replace(b, start=b.start - 1)))) is None


def test_a_further_node_takes_only_what_the_others_cannot_hold() -> None:
    nodes = laptop("a", 7.5), laptop("b", 7.5)
    first = placed(query_on(*nodes))
    moved = placed(query_on(*nodes, laptop("c", 12), tokens=80_000), Settling(first, keeps_order=True))
    assert moved.node_ids == (first.node_ids[0], "c", first.node_ids[1])
    assert moved.seats[1].layers <= 6


def test_a_cut_from_a_repair_regains_its_room_in_one_move() -> None:
    a, b, c = laptop("a", 10, 2), laptop("b", 6), laptop("c", 4, 0.5)
    repaired = placed(query_on(a, c), Settling(placed(query_on(a, b, c))))
    assert room(query_on(a, c), repaired) < 20_000
    for query, keeps_order in ((query_on(a, b, c), False), (query_on(a, b, c, tokens=24_000), True)):
        assert room(query, placed(query, replace(FIRST, previous=repaired, keeps_order=keeps_order))) >= AGENT_TOKENS


def test_one_long_prompt_does_not_keep_a_model_on_a_very_slow_node() -> None:
    nodes = laptop("a", 14, 3), laptop("b", 8, 0.1)
    split = replace(placed(query_on(*nodes, tokens=100_000)), needed_tokens=100_000)
    assert placed(query_on(*nodes), replace(FIRST, previous=split)).node_ids == ("a",)


def test_constraints_come_before_the_previous_cut() -> None:
    query = query_on(*(laptop(name, 11) for name in "abc"))
    first = placed(query)
    without = query.constrained(exclude=first.node_ids[:1])
    assert first.node_ids[0] not in placed(without, replace(FIRST, previous=first)).node_ids


@pytest.mark.parametrize("stored", [(0, 18), (22, 40)])
def test_the_search_pays_for_each_layer_that_a_node_lacks(stored: tuple[int, int]) -> None:
    b = replace(laptop("b", 11), models=(), parts=(HeldPart(MODEL.model_id, MODEL.digest, (stored,), 1, 1),))
    query = query_on(laptop("a", 11), b)
    assert fetches(MODEL, plan_for(query).plans[0].placement, query.topology) == ()
