"""llama.cpp's states for a rollback take only a GPU's spare memory, and are counted."""

from __future__ import annotations

from dataclasses import replace

from meshinfer.base.units import GIB
from meshinfer.models.catalogue_cards import catalogue_card
from meshinfer.planning.capacity.extra_slots import extra_slot_bytes
from meshinfer.planning.capacity.memory import seat_memory, with_usable
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS, with_snapshots
from meshinfer.planning.planner import plan_for
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from tests.tools.machine_cards import gaming_pc, windows_laptop

HYBRID = catalogue_card("unsloth/Qwen3.5-4B-GGUF__Q4_K_M")
PC = gaming_pc()
GPU = PC.devices_of("llama")[1].pool


def placed(node: NodeCard) -> Placement:
    mesh = Topology.of([replace(node, models=(HeldModel(HYBRID.model_id, HYBRID.digest, 0),))], ())
    return plan_for(PlanQuery(mesh, HYBRID, Workload(), Constraints())).plans[0].placement


def test_a_gpu_with_room_keeps_three_more_states_for_each_sequence():
    placement = placed(PC)
    kept, plain = (
        seat_memory(HYBRID, each, 0, PC, 512) for each in (placement, replace(placement, rollback_states=False))
    )
    assert placement.rollback_tokens == 3
    assert 3 * plain.state_bytes < kept.needs[GPU] - plain.needs[GPU] < 3.2 * plain.state_bytes < GIB
    assert not kept.shortfall_bytes
    assert "rollback_states" not in placement.to_json()
    assert replace(placement, rollback_states=False).placement_id == placement.placement_id

    full = with_usable(PC, lambda pool, usable: kept.needs[GPU] if pool == GPU else usable)
    assert not with_snapshots(HYBRID, placement, [full], 512).rollback_tokens


def test_the_states_give_way_to_other_parts_and_to_extra_slots():
    placement = placed(PC)
    assert not replace(placement, snapshots=USUAL_SNAPSHOTS).rollback_tokens
    assert replace(placement, snapshots=USUAL_SNAPSHOTS + 1).rollback_tokens
    assert not extra_slot_bytes(HYBRID, replace(placement, extra_slots=4), 0, PC, 512)[GPU]


def test_a_cpu_gets_none():
    assert not placed(windows_laptop()).rollback_tokens
