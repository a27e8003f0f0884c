"""Memory for recurrent states and snapshots: it is counted and shown, and snapshots never keep a model from loading."""

from dataclasses import replace

import pytest

from meshinfer.api.admin.placements import placement_to_json
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, RangeNeeds, seat_memory, snapshot_bytes
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.arithmetic import Arithmetic
from tests.planning.planning_cases import mesh

PLAIN = replace(model_card((20 * MIB,) * 8, kv_elements_per_token=1024), max_context_tokens=2**18)
FULL = PLAIN.layers[0]
RECURRENT = replace(FULL, kv_elements_per_token=0, state_elements=MIB // 4, recurrence="delta")
HYBRID = replace(PLAIN, layers=(RECURRENT, RECURRENT, RECURRENT, FULL) * 2)
WINDOWED = replace(PLAIN, layers=(replace(FULL, kv_tokens_limit=512), FULL) * 4)
SNAPSHOT = 6 * MIB
WORKLOAD = Workload(context_tokens=8192, concurrency=4)


def plans(card: ModelCard, *free_bytes: int) -> tuple[Plan, ...]:
    nodes = mesh(*(node_card(f"node{index}", free) for index, free in enumerate(free_bytes)))
    return plan(nodes, card, WORKLOAD, Constraints()).plans


def best(card: ModelCard, *free_bytes: int) -> Plan:
    return plans(card, *free_bytes)[0]


def least_bytes(card: ModelCard) -> int:
    (memory,) = best(card, 2**34).memory
    return memory.need_bytes - memory.snapshot_bytes


def test_states_and_snapshots_are_parts_of_the_cache():
    found = best(HYBRID, 2**34)
    (memory,) = found.memory
    assert found.placement.snapshots == 10
    assert (memory.state_bytes, memory.snapshot_bytes) == ((4 + 1) * SNAPSHOT, 10 * SNAPSHOT)
    assert memory.cache_bytes - memory.state_bytes - memory.snapshot_bytes == 2 * 4 * (8192 + 128) * 1024 * 2
    assert best(PLAIN, 2**34).placement.snapshots == 0
    assert "snapshots" not in placement_to_json(found.placement)


def test_a_snapshot_has_the_windows_and_float32_states():
    assert snapshot_bytes(HYBRID, 0, 8, 4096, Arithmetic.AS_STORED) == SNAPSHOT
    assert snapshot_bytes(WINDOWED, 0, 8, 4096, Arithmetic.AS_STORED) == 4 * 512 * 1024 * 2


@pytest.mark.parametrize(("spare", "snapshots"), [(0, 0), (2, 2), (5, USUAL_SNAPSHOTS), (12, 6)])
def test_snapshots_shrink_before_the_model_is_refused(spare: int, snapshots: int):
    assert best(HYBRID, least_bytes(HYBRID) + spare * SNAPSHOT).placement.snapshots == snapshots
    assert not plans(HYBRID, least_bytes(HYBRID) - 1)


@pytest.mark.parametrize("card", [HYBRID, WINDOWED])
def test_a_split_leaves_room_for_snapshots_on_every_node(card: ModelCard):
    free = least_bytes(card) * 4 // 5
    found = best(card, free, free)
    assert found.placement.snapshots >= USUAL_SNAPSHOTS
    node = node_card("node0", free)
    needs = RangeNeeds.of(
        card, 8192, 4, node.main_device.arithmetic, PREFILL_CHUNK_TOKENS, snapshots=found.placement.snapshots
    )
    for index, seat in enumerate(found.placement.seats):
        memory = seat_memory(card, found.placement, index, node, PREFILL_CHUNK_TOKENS)
        assert needs.need(seat.start, seat.end) + memory.overhead_bytes == memory.need_bytes <= free


def test_a_placement_that_is_checked_again_gives_up_snapshots_and_keeps_its_id():
    roomy = best(HYBRID, 2**34).placement
    verdict = validate_placement(roomy, mesh(node_card("node0", least_bytes(HYBRID) + SNAPSHOT)), HYBRID)
    assert isinstance(verdict, Plan)
    assert (verdict.placement.snapshots, verdict.placement.placement_id) == (1, roomy.placement_id)


def test_a_hybrid_is_offered_the_context_that_its_few_attention_layers_allow():
    nodes = [node_card("node0", 500 * MIB)]
    plain, hybrid = (longest_context(card, nodes, PREFILL_CHUNK_TOKENS) for card in (PLAIN, HYBRID))
    assert hybrid > 2.5 * plain > 0
