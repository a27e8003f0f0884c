"""What `meshinfer up` tells its user while it runs."""

from dataclasses import replace

import pytest

from meshinfer.api.admin.notices import LOST_SECONDS, News
from meshinfer.base.ids import ModelId, NodeId, instance_id_for
from meshinfer.extras.simulator.cards import node_card
from meshinfer.node.logs.wording import milestone_of
from meshinfer.topology.card import NodeCard, SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.interruptions import AbsentNode, Interruption

ANNA, BEN = NodeId("anna"), NodeId("ben")
PLACED = Placement(
    ModelId("tiny"), "d" * 64, 6, "pipeline", "libp2p", 512, 1, (Seat(ANNA, 0, 4), Seat(BEN, 4, 6))
)  # fmt: skip


def card(name: str, state: str = "", **more: object) -> NodeCard:
    if not state:
        return node_card(name, **more)
    index = [seat.node_id for seat in PLACED.seats].index(NodeId(name))
    report = SeatReport(instance_id_for(PLACED.model_id), 1, PLACED.placement_id, index, state)  # type: ignore[arg-type]
    return node_card(name, seats=(replace(report, **more),), placements=(PLACED,))


@pytest.fixture
def tell():
    news = News()
    news.own = ANNA

    def update(*cards: NodeCard, now: float = 0.0, left: tuple[NodeId, ...] = ()) -> list[str]:
        return news.update(Topology.of(cards, []), left, now)

    assert update(node_card("anna")) == []
    return update


def test_nodes_that_join_and_leave_are_told(tell):
    assert tell(card("anna"), card("ben")) == ["ben joined."]
    assert tell(card("anna"), card("ben")) == []
    assert tell(card("anna"), left=(BEN,)) == ["ben left."]


def test_short_silence_is_no_news(tell):
    tell(card("anna"), card("ben"))

    assert tell(card("anna"), now=1) == []
    assert tell(card("anna"), card("ben"), now=2) == []
    assert tell(card("anna"), now=3) == []
    (lost,) = tell(card("anna"), now=3 + LOST_SECONDS)
    assert lost.startswith("ben was lost.")
    assert "asleep" not in lost, "its link may yet turn out to stall"
    assert tell(card("anna"), card("ben"), now=20) == ["ben is back."]
    assert milestone_of(lost) == "loss", "reports keep it"


def test_model_is_told_with_its_nodes(tell):
    tell(card("anna"), card("ben"))

    assert tell(card("anna", "loading"), card("ben", "leased")) == ["tiny is loading on anna and ben."]
    assert tell(card("anna", "ready"), card("ben", "loading")) == []
    assert tell(card("anna", "ready"), card("ben", "ready")) == ["tiny is ready on anna and ben."]
    assert tell(card("anna"), card("ben")) == ["tiny is unloaded."]


def test_problem_is_told_with_what_follows(tell):
    tell(card("anna", "ready"), card("ben", "ready"))

    (failed,) = tell(card("anna", "ready"), card("ben", "failed", error="out of memory"))
    assert failed == "tiny stopped: out of memory. It is loaded again for running responses and new requests."


def test_problem_names_the_node(tell):
    tell(card("anna", "ready"), card("ben", "ready"))

    (failed,) = tell(card("anna", "failed", error="lost contact with seat 1."), card("ben", "ready"))
    assert failed == "tiny stopped: lost contact with ben. It is loaded again for running responses and new requests."


def test_a_cut_seat_does_not_count_as_a_stop(tell):
    tell(card("anna", "ready"), card("ben", "ready"))

    assert tell(card("anna", "ready"), card("ben", "cut", error="lost contact with seat 0")) == []


def test_model_stops_with_its_node_but_not_in_a_short_silence(tell):
    tell(card("anna", "ready"), card("ben", "ready"))

    assert tell(card("anna", "ready"), now=1) == []
    assert tell(card("anna", "ready"), card("ben", "ready"), now=2) == []
    assert tell(card("anna"), now=3) == []
    lost, stopped = tell(card("anna"), now=3 + LOST_SECONDS)
    assert lost.startswith("ben was lost")
    assert stopped == "tiny stopped, because ben is gone. Running or new requests load it again."


def test_nodes_with_the_same_name_are_told_apart(tell):
    others = [replace(card("ben"), node_id=NodeId(f"{count}-anna-{count}"), name="anna") for count in (1, 2)]

    assert tell(card("anna"), *others) == ["anna (…1-anna-1) joined.", "anna (…2-anna-2) joined."]


def test_a_larger_pool_is_not_told_as_loading(tell):
    larger = replace(PLACED, context_tokens=2048)

    def grown(state: str) -> list[NodeCard]:
        cards = [card(name, state, epoch=2, placement_id=larger.placement_id) for name in ("anna", "ben")]
        return [replace(each, placements=(larger,)) for each in cards]

    tell(card("anna", "ready"), card("ben", "ready"))

    assert tell(*grown("loading")) == []
    assert tell(*grown("ready")) == ["The KV cache of tiny grew to 2048 tokens."]


def test_a_loss_is_reported_once_it_is_certain_and_not_again_after_a_wake():
    news, both = News(), Topology.of([node_card("anna"), node_card("ben")], [])
    alone = both.without({BEN})
    report = Interruption(PLACED.model_id, (AbsentNode(BEN, "ben", "lost", "12:00:00"),), "on_disk")
    told = []
    for now, topology in ((0, both), (2, alone), (8, alone), (20, both), (23, alone), (30, alone)):
        news.update(topology, (), now)
        told += [(now, text) for text in news.of_interruptions([report] if topology is alone else [], now)]
    assert told == [(8, report.text)]


@pytest.mark.parametrize("state", ["failed", "cut"])
def test_a_failed_load_ends_with_its_reason(tell, state: str):
    tell(card("anna", "loading"), card("ben", "loading"))
    tell(card("anna", "loading"), card("ben", state, error="the channel to seat 0 broke"))

    assert tell(card("anna"), card("ben")) == ["tiny could not be loaded: the channel to anna broke."]
