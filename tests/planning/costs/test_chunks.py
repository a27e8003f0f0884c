"""The largest prefill chunk belongs to the placement, and never makes one impossible."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.ids import InstanceId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.shared_prefill import PrefillQuery, plan_prefill
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import BackupReport, NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import Seat
from tests.tools.households import HOUSEHOLDS
from tests.tools.machine_cards import gaming_pc, gguf_model, macbook

EXPERTS, DENSE = gguf_model(48, 2048, 768, experts=128, used=8), gguf_model(64, 5120, 27_648)
PC = replace(gaming_pc(), prefill_chunk_tokens=512)
LONG = Workload(prompt_tokens=12_000, has_chosen_sizes=True)


def planned(node: NodeCard, workload: Workload = LONG) -> Plan:
    return plan(Topology.of([node], ()), EXPERTS, workload, Constraints()).plans[0]


def test_experts_in_ram_get_large_chunks_and_their_memory() -> None:
    large, usual = planned(PC), planned(replace(PC, prefill_chunk_tokens=511))
    assert large.placement.seats[0].offload.cpu_expert_layers
    assert (large.placement.chunk_tokens >= 2048, usual.placement.chunk_tokens) == (True, 511)
    assert large.memory[0].activation_bytes > usual.memory[0].activation_bytes
    assert large.objective_seconds < usual.objective_seconds
    assert planned(PC, Workload()).placement.chunk_tokens == large.placement.chunk_tokens


def test_chunks_shrink_before_a_placement_is_refused() -> None:
    placement = planned(replace(PC, prefill_chunk_tokens=511)).placement
    found = validate_placement(replace(placement, chunk_tokens=4096), Topology.of([PC], ()), EXPERTS)
    assert isinstance(found, Plan)
    assert found.placement.chunk_tokens < 4096


def test_a_prompt_is_not_shared_in_small_chunks_if_large_ones_are_faster() -> None:
    own, *others = (
        replace(gaming_pc(name), prefill_chunk_tokens=512, helps=(), stores_cache=True, addresses=()) for name in "abc"
    )
    links = [Link(own.node_id, each.node_id, 1e-3, bandwidth_bytes_per_second=1e9) for each in others]
    large = planned(own).placement
    query = PrefillQuery(large, EXPERTS, Topology.of([own, *others], links), own.node_id, range(12_000))
    assert plan_prefill(query, may_load=True) is None
    assert plan_prefill(replace(query, placement=replace(large, chunk_tokens=0)), may_load=True)


@pytest.mark.parametrize(
    ("decoder_tokens", "loaded_tokens", "expected"),
    [(2048, None, 1024), (2048, 1024, 1024), (2048, 0, 512), (0, None, 512)],
    ids=["loading", "loaded", "loaded with less", "small decoder"],
)
def test_shared_chunks_are_as_large_as_pays_and_as_the_runners_allow(
    decoder_tokens: int, loaded_tokens: int | None, expected: int
) -> None:
    (mac, _), card = HOUSEHOLDS["Qwen3.6-35B-A3B"]
    blank = (node_card(name, prefill_chunk_tokens=512, helps=(), stores_cache=True, addresses=()) for name in "ab")
    own, other = (replace(mac, ram_gib=48).equip(each, has_llama=False) for each in blank)
    whole = plan(Topology.of([own], ()), card, Workload(16_384), Constraints()).plans[0].placement
    if loaded_tokens is not None:
        seats = whole.seats[0], Seat(other.node_id, 0, 20)
        report = BackupReport(InstanceId("a"), card.model_id, *seats, is_loaded=True, chunk_tokens=loaded_tokens)
        other = replace(other, helps=(report,))
    mesh = Topology.of([own, other], [Link(own.node_id, other.node_id, 1e-3, bandwidth_bytes_per_second=1e9)])
    query = PrefillQuery(replace(whole, chunk_tokens=decoder_tokens), card, mesh, own.node_id, range(16_000))

    found = plan_prefill(query, may_load=loaded_tokens is None)

    assert found
    assert found.chunk_tokens == (found.placement.chunk_tokens or 512) == expected
    assert found.alone_seconds > 1.4 * found.seconds


@pytest.mark.parametrize(
    ("settings", "expected"), [((512, 512), 0), ((128, 16), 16), ((1024, 512), 1024), ((512, 64), 64), ((1024, 0), 0)]
)
def test_nodes_with_different_settings_agree(settings: tuple[int, int], expected: int) -> None:
    nodes = [replace(macbook(f"mac{index}"), prefill_chunk_tokens=each) for index, each in enumerate(settings)]
    (best, *_) = plan(Topology.of(nodes, ()), DENSE, Workload(), Constraints()).plans
    assert (len(best.placement.seats), best.placement.chunk_tokens) == (2, expected)
