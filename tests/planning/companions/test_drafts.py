"""Placements with a draft model: the memory of the first stage, refusals, and nodes that do not know the field."""

from dataclasses import replace

import msgspec
import pytest

from meshinfer.api.admin.placements import placement_from_json, placement_to_json
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.capacity.memory import (
    DRAFT_CHUNK_TOKENS,
    PREFILL_CHUNK_TOKENS,
    RangeNeeds,
    draft_bytes,
    seat_memory,
)
from meshinfer.planning.model_card import draft_of, with_draft
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import Placement

SMALL = model_card((2 * MIB,) * 2, kv_elements_per_token=64, model_id=ModelId("phantom/small"), digest="5a11")
LARGE = model_card((20 * MIB,) * 8)
WORKLOAD = Workload(context_tokens=256, concurrency=1)


def mesh(*free_mib: int) -> Topology:
    cards = [node_card(f"node{index}", free * MIB) for index, free in enumerate(free_mib)]
    return Topology.of(cards, [Link(a.node_id, b.node_id, 0.001) for a in cards for b in cards if a is not b])


def test_first_stage_is_counted_with_the_draft_model():
    card, nodes = with_draft(LARGE, SMALL), mesh(120, 120)
    (with_it, *_), (without, *_) = (plan(nodes, each, WORKLOAD, Constraints()).plans for each in (card, LARGE))
    assert (with_it.placement.draft, without.placement.draft) == ("phantom/small", "")
    first, second = with_it.placement.seats
    own = 4 * MIB + 2 * 256 * 64 * 2  # its weights, and the keys and values of one session
    for index, seat in enumerate((first, second)):
        node = nodes.by_id[seat.node_id]
        needs = [
            seat_memory(each, with_it.placement, index, node, PREFILL_CHUNK_TOKENS).need_bytes for each in (card, LARGE)
        ]
        assert needs[0] - needs[1] == (0 if index else own)
        counted = RangeNeeds.of(card, 256, 1, node.main_device.arithmetic, PREFILL_CHUNK_TOKENS)
        assert counted.need(seat.start, seat.end) == needs[0]


def test_a_hybrid_draft_model_is_counted_with_a_copy_of_its_state_and_window():
    state = replace(SMALL.layers[0], kv_elements_per_token=0, state_elements=1000)
    hybrid = replace(SMALL, layers=(state, replace(SMALL.layers[1], kv_tokens_limit=128)), max_context_tokens=4096)
    _, cache = draft_bytes(with_draft(replace(LARGE, layers=hybrid.layers), hybrid), 4096, False)
    assert cache == 2 * 1000 * 4 + (2 * 128 + DRAFT_CHUNK_TOKENS) * 64 * 2


def test_a_node_may_have_no_room_for_the_draft_model():
    nodes = mesh(162)
    assert plan(nodes, LARGE, WORKLOAD, Constraints()).plans
    assert not plan(nodes, with_draft(LARGE, SMALL), WORKLOAD, Constraints()).plans


def test_a_card_from_before_the_rollback_of_its_model_takes_a_draft():
    assert with_draft(replace(LARGE, can_speculate=False, model_type="glm5_next", extra="vlm"), SMALL).draft


def test_models_that_cannot_drop_guesses_have_no_draft():
    for pair in ((replace(LARGE, can_speculate=False), SMALL), (LARGE, replace(SMALL, can_speculate=False))):
        with pytest.raises(BadInput, match="cannot drop rejected draft tokens"):
            with_draft(*pair)
    with pytest.raises(BadInput, match="its own draft"):
        with_draft(LARGE, LARGE)
    assert (draft_of(LARGE), draft_of(with_draft(LARGE, SMALL))) == ("", "phantom/small")


def test_a_draft_model_changes_no_placement_id():
    placement = plan(mesh(200), with_draft(LARGE, SMALL), WORKLOAD, Constraints()).plans[0].placement
    plain = replace(placement, draft="")
    assert placement.placement_id == plain.placement_id
    assert placement_from_json(placement_to_json(placement)) == placement
    assert "draft" not in placement_to_json(plain)
    old = {key: value for key, value in msgspec.to_builtins(placement).items() if key != "draft"}
    assert msgspec.convert(old, Placement) == plain
