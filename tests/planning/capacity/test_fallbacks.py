"""The order in which a model gives things up when memory is short."""

from dataclasses import replace
from itertools import groupby, product

import pytest

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.capacity.fallbacks import (
    last_resort_permits,
    pool_steps,
    search_with_fallbacks,
    with_last_resorts,
)
from meshinfer.planning.devices.engines import DEFAULT_ALONE
from meshinfer.planning.model_card import MtpCard, TensorBytes, VisionCard
from meshinfer.planning.plan import Plan, Preview
from meshinfer.planning.planner import plan_for, validate_placement
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports.preview_texts import refused
from meshinfer.planning.workload import Constraints, Workload
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import BOTH, gguf_model, macbook

PLAIN = model_card((20 * MIB,) * 2, kv_elements_per_token=1024)
RECURRENT = replace(PLAIN.layers[0], kv_elements_per_token=0, state_elements=MIB // 2, recurrence="delta")
MODEL = replace(
    PLAIN,
    layers=(RECURRENT, PLAIN.layers[0]),
    mtp=MtpCard(TensorBytes(10 * MIB), 64),
    vision=VisionCard("mlx", TensorBytes(30 * MIB), MIB, 10**9, 100),
)


def query_with(free_mib: int) -> PlanQuery:
    node = node_card("ada", free_mib * MIB, uses_mtp=True)
    return PlanQuery(mesh(node), MODEL, Workload(1024, 1), Constraints())


def variants_of(query: PlanQuery) -> list[PlanQuery]:
    """All that are searched if none fits."""
    tried: list[PlanQuery] = []

    def search(variant: PlanQuery) -> Preview:
        tried.append(variant)
        return refused("memory", "It does not fit.")

    assert not search_with_fallbacks(query, search).plans
    return tried


def test_snapshots_go_first_then_the_head_then_the_encoder_then_16_bits():
    kept = [
        (each.constraints.kv_cache != "q8", bool(each.card.vision), bool(each.card.mtp), bool(each.snapshots))
        for each in variants_of(query_with(1).constrained(kv_cache="auto"))
    ]
    assert kept == list(product([True, False], repeat=4))


def test_another_engine_comes_before_the_disk_and_the_permitted_disk_before_8_bits():
    experts = gguf_model(4, 2048, 768, experts=8, used=2)
    query = PlanQuery(mesh(macbook()), experts, Workload(), with_last_resorts(Constraints(disk_experts="last")))
    tried = [(each.constraints.kv_cache, each.constraints.disk_experts, each.engines) for each in variants_of(query)]
    assert [*dict.fromkeys(tried)] == [*product(["", "q8"], ["last", "now"], [DEFAULT_ALONE, BOTH])]


@pytest.mark.parametrize("constraints", [Constraints(), with_last_resorts(Constraints(kv_cache="f16"))])
def test_what_a_user_needs_or_has_not_permitted_is_never_given_up(constraints: Constraints):
    query = replace(query_with(1), workload=Workload(images=True), constraints=constraints)
    assert {(each.constraints, each.card.vision) for each in variants_of(query)} == {(constraints, MODEL.vision)}


def test_a_placement_on_given_seats_loses_its_parts_as_a_new_plan_does():
    whole = plan_for(query_with(200)).plans[0].placement
    kept: list[tuple[bool, bool]] = []
    for query in map(query_with, range(120, 54, -5)):
        verdict = validate_placement(whole, query.topology, MODEL)
        assert isinstance(verdict, Plan)
        assert verdict.placement.vision == plan_for(query).plans[0].placement.vision
        kept.append((verdict.placement.vision, verdict.placement.mtp))
    assert [each for each, _ in groupby(kept)] == list(product([True, False], repeat=2))


def test_a_pool_falls_below_one_context_only_after_evictions():
    pools = [8192, 4096, 2048, 1024]
    assert pool_steps(pools, 2, evicts=False) == [[8192, 4096]]
    assert pool_steps(pools, 2, evicts=True) == [[8192, 4096], [8192, 4096, 2048], pools]


def test_8_bits_are_permitted_before_the_disk():
    permitted = [permit(Constraints(disk_experts="last")) for permit in last_resort_permits()]
    assert [(each.kv_cache, each.disk_experts) for each in permitted] == [("auto", "last"), ("", "now")]
