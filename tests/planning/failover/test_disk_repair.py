"""Experts on the disk, for models and machines of full size: the plans, the repair, and what is copied for it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.planning.capacity.memory import NodeCapacity, RangeNeeds, seat_memory
from meshinfer.planning.failover.disk_repair import FITS_MEMORY, DiskOutcome
from meshinfer.planning.failover.failovers import repair_from_disk
from meshinfer.planning.failover.losses import PlacedModel
from meshinfer.planning.failover.replicas import can_repair, spare_layers
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.planning.plan import Plan, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldPart, NodeCard, RequestSizes
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Offload, Placement, Seat
from meshinfer.wire.codec import decode, encode
from tests.tools.households import HOUSEHOLDS

QWEN, GPT_OSS = "Qwen3.6-35B-A3B", "gpt-oss-120b"
AGENT = Workload(28_000, 4)
FAST_DISK = {"disk_read_bytes_per_second": 3e9, "disk_bytes_per_second": 2e9}


def household(name: str) -> tuple[list[NodeCard], ModelCard, Placement]:
    """Its nodes, its model, and the split for a coding agent."""
    machines, card = HOUSEHOLDS[name]
    more: dict[str, Any] = {"fails_over_to_disk": True, "stores_cache": True, "prefill_chunk_tokens": 512, **FAST_DISK}
    cards = (node_card(f"n{index}", backups=(), **more) for index in range(len(machines)))
    nodes = [each.equip(own, has_llama=bool(card.engines)) for each, own in zip(machines, cards, strict=True)]
    return nodes, card, plan(Topology.of(nodes, ()), card, AGENT, Constraints()).plans[0].placement


def without_n1(nodes: list[NodeCard], card: ModelCard, split: Placement, tokens: int) -> DiskOutcome:
    return repair_from_disk(PlacedModel(card, split), Topology.of(nodes, ()), [nodes[1].node_id], tokens, 512)


@pytest.mark.parametrize("name", [QWEN, GPT_OSS, "DeepSeek-V4-Flash"])
def test_100_000_tokens_go_on_with_usable_blocks_in_the_offered_memory(name: str) -> None:
    nodes, card, split = household(name)
    found = without_n1(nodes, card, split, 100_000).plan
    assert found
    new, (memory,) = found.placement, found.memory
    assert (new.engines, new.kv_format, new.stands_in_for) == (split.engines, split.kv_format, split)
    assert (new.pool_tokens >= 100_000, new.allows_disk_experts, new.shuns_drafts) == (True, False, True)
    assert 0.85 * memory.free_bytes < memory.need_bytes <= memory.free_bytes
    assert decode(Plan, encode(found)).placement.stands_in_for == split


def test_a_conversation_whose_kv_cache_does_not_fit_waits() -> None:
    nodes, card, split = household(QWEN)
    nodes[0] = replace(nodes[0], memory_usable_bytes=5 * GIB)
    assert without_n1(nodes, card, split, 10_000).plan
    assert without_n1(nodes, card, split, 200_000).reason == "no_room"


def test_8_bits_in_memory_go_first_unless_the_conversation_takes_minutes_to_compute() -> None:
    nodes, card, split = household(QWEN)

    def with_room_for_8_bits(tokens: int) -> list[NodeCard]:
        needs = RangeNeeds.of(with_kv_format(card, "q8"), tokens, 1, nodes[0].main_device.arithmetic, 512)
        need_bytes = NodeCapacity(needs, nodes[0].runner_overhead_bytes, 0).need(0, card.layer_count)
        return [replace(nodes[0], memory_usable_bytes=need_bytes), nodes[1]]

    assert without_n1(with_room_for_8_bits(30_000), card, split, 30_000) is FITS_MEMORY
    assert without_n1(with_room_for_8_bits(200_000), card, split, 200_000).plan


def test_the_load_of_other_programs_does_not_cause_a_wait() -> None:
    nodes, card, split = household(QWEN)
    nodes[0] = card_with(nodes[0], computes_float32=True, keeps_weights=True, cpu_cores=128, load=1.0)
    found = without_n1(nodes, card, split, 1000).plan
    assert found
    assert found.prediction.tokens_per_second_alone < 1


def test_a_user_who_allows_the_disk_accepts_any_speed() -> None:
    nodes, card, split = household(QWEN)
    nodes[0] = replace(nodes[0], disk_read_bytes_per_second=1e8)
    assert without_n1(nodes, card, split, 1000).reason == "too_slow"
    assert without_n1(nodes, card, replace(split, allows_disk_experts=True), 1000).plan


@pytest.mark.parametrize(
    ("changes", "copies"),
    [
        ({}, True),
        ({"request_sizes": ()}, False),
        ({"disk_free_bytes": 55 * GIB}, False),
        ({"disk_read_bytes_per_second": 1e8}, False),
        ({"fails_over_to_disk": False}, False),
        ({"is_share": True}, False),
    ],
    ids=["origin", "lender", "full disk", "slow disk", "off", "spread"],
)
def test_only_an_origin_that_could_go_on_copies_layers(changes: dict[str, Any], *, copies: bool) -> None:
    nodes, card, split = household(QWEN)
    own, other = sorted(split.seats, key=lambda seat: seat.node_id)
    changes = {"request_sizes": (RequestSizes(card.model_id, 1, 1, 1),), "disk_free_bytes": 100 * GIB} | changes
    part = HeldPart(
        card.model_id, card.digest, ((own.start, own.end),), 1, 20 * GIB, is_share=changes.pop("is_share", False)
    )
    nodes[0] = replace(nodes[0], models=(), parts=(part,), disk_total_bytes=500 * GIB, **changes)
    assert spare_layers(split, own.node_id, card, nodes, (), 512) == ((other.start, other.end),) * copies
    assert can_repair(split, other, card, nodes, (), 512) == copies
    assert without_n1(nodes, card, split, 1000) is not FITS_MEMORY


def test_the_flag_uses_the_memory_of_all_nodes() -> None:
    nodes, card, _ = household(QWEN)
    small = Topology.of((replace(each, memory_usable_bytes=7 * GIB) for each in nodes), ())
    assert "--experts-on-disk" in plan(small, card, Workload(), Constraints()).refusals[0].explanation
    found = plan(small, card, Workload(), Constraints(disk_experts="now")).plans[0]
    assert len(found.memory) == 2
    assert all(0.85 * each.free_bytes < each.need_bytes <= each.free_bytes for each in found.memory)
    assert "stay on the disk" in found.on_disk


def test_the_searches_count_slots_as_a_lease_does() -> None:
    (node, _), card, split = household(QWEN)
    seat = Seat(node.node_id, 0, 12, offload=Offload(disk_expert_layers=12, expert_slots=40))
    placement = replace(split, seats=(seat,), snapshots=0, chunk_tokens=0)
    needs = RangeNeeds.of(
        with_kv_format(card, split.kv_format), 28_000, 4, node.main_device.arithmetic, 512, expert_slots=40
    )
    assert seat_memory(card, placement, 0, node, 512).need_bytes == needs.need(0, 12) + node.runner_overhead_bytes


def test_too_few_slots_are_refused() -> None:
    (node, other), card, split = household(QWEN)
    seat = Seat(node.node_id, 0, 40, offload=Offload(disk_expert_layers=40, expert_slots=4))
    topology = Topology.of([node, other], ())
    verdict = validate_placement(replace(split, seats=(seat,)), topology, card)
    assert isinstance(verdict, Refusal)
    assert "needs 8 expert slots" in verdict.explanation


def test_a_placement_without_slots_has_the_json_of_earlier_releases() -> None:
    _, _, split = household(GPT_OSS)
    assert split.engines == (LLAMA_ENGINE,)
    assert b"expert_slots" not in msgspec.json.encode(split.to_json())
