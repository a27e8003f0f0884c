"""When transfers of model files leave the network to answers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.ids import ModelId, NodeId, instance_id_for
from meshinfer.extras.simulator.cards import node_card
from meshinfer.models.transfer.throttling import LINGER_SECONDS, TRICKLE_SHARE, RightOfWay
from meshinfer.topology.card import NodeCard, SeatReport, SeatState, TransferReport
from meshinfer.topology.placement import Placement, Seat

SERVED, OTHER, DRAFT = ModelId("served"), ModelId("other"), ModelId("draft")
PLACED = Placement(SERVED, "d" * 64, 6, "pipeline", "libp2p", 512, 1, (Seat(NodeId("a"), 0, 6),), draft=DRAFT)


def card(state: SeatState, sessions: int = 0, progress: float = 1.0) -> NodeCard:
    report = SeatReport(instance_id_for(SERVED), 1, PLACED.placement_id, 0, state, progress, sessions=sessions)
    return node_card("a", seats=(report,), placements=(PLACED,))


IDLE, ANSWERING, LOADING = card("ready"), card("ready", sessions=1), card("loading", progress=0.5)


def gives_way(model_id: ModelId, own_card: NodeCard, senders: list[NodeCard]) -> bool:
    return RightOfWay().gives_way(model_id, own_card, senders, now=0.0)


@pytest.mark.parametrize("model_id", [SERVED, OTHER])
def test_a_transfer_gives_way_to_answers_at_both_ends(model_id: ModelId) -> None:
    assert not gives_way(model_id, IDLE, [IDLE, IDLE])
    assert gives_way(model_id, ANSWERING, [IDLE])
    assert gives_way(model_id, IDLE, [IDLE, ANSWERING])


@pytest.mark.parametrize("own", [LOADING, card("cut", progress=0.5)])
def test_layers_for_which_a_seat_waits_do_not_give_way(own: NodeCard) -> None:
    both = replace(own, seats=own.seats + ANSWERING.seats)
    assert not gives_way(SERVED, both, [ANSWERING])
    assert not gives_way(DRAFT, both, [ANSWERING])
    assert gives_way(OTHER, both, [IDLE])


def test_a_transfer_stays_slow_between_two_answers() -> None:
    right, own = RightOfWay(), node_card("own")
    assert right.gives_way(OTHER, own, [ANSWERING], now=0.0)
    assert right.gives_way(OTHER, own, [IDLE], now=LINGER_SECONDS - 1)
    assert not right.gives_way(OTHER, own, [node_card("other")], now=LINGER_SECONDS - 1)
    assert not right.gives_way(OTHER, own, [IDLE], now=LINGER_SECONDS)


def test_a_session_counts_before_the_card_shows_it() -> None:
    right = RightOfWay()
    right.note_session(IDLE.node_id, now=0.0)
    assert right.gives_way(OTHER, IDLE, [], now=0.0)


def test_spare_copies_share_one_budget_and_trickle_during_answers() -> None:
    copying = node_card("copying", transfers=(TransferReport(SERVED, "fetching", 0, 9, 1),))
    assert [RightOfWay().spare_share(SERVED, [copying] * count, 0.0) for count in (1, 2)] == [0.25, 0.125]
    assert RightOfWay().spare_share(SERVED, [copying, ANSWERING], 0.0) == TRICKLE_SHARE
