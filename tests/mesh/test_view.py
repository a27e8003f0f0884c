"""The view: merging announcements, their lifetimes, liveness, and validation of what other nodes send."""

from __future__ import annotations

import hashlib
import zlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import InstanceId, NodeId, PlacementId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.announcement import Heard, check, sign
from meshinfer.mesh.gossip import MAX_ANNOUNCED_LINKS, MAX_ANNOUNCED_SUSPECTS
from meshinfer.mesh.neighbours import FULL_MESH_NODES
from meshinfer.mesh.own_card import MAX_CARD_BYTES
from meshinfer.mesh.view import Bounds, View, slice_of
from meshinfer.topology.card import SeatReport
from meshinfer.topology.link import Link
from meshinfer.transport.base import MAX_GOSSIP_BYTES
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import Announcement, SignedAnnouncement
from scripts.bench.growth import card_with_models


def seal(payload: bytes) -> bytes:
    return hashlib.sha256(payload).digest()


def announce(name: str, incarnation: int = 1, version: int = 1, to: tuple[str, ...] = (), **more: object) -> Heard:
    links = tuple(Link(NodeId(name), NodeId(target), 0.001) for target in to)
    return sign(node_card(name, incarnation=incarnation, version=version, **more), links, seal)


def view_of(*heard: Heard, now: float = 0.0, bounds: Bounds | None = None) -> View:
    view = View(announce("me"), bounds)
    for one in heard:
        view.merge(one, now)
    return view


announcements = st.builds(
    lambda name, incarnation, version, label: announce(name, incarnation, version, api_url=label),
    st.sampled_from(["a", "b", "c"]),
    st.integers(0, 2),
    st.integers(0, 3),
    st.sampled_from(["x", "y"]),
)


@given(st.lists(announcements, max_size=12), st.randoms(use_true_random=False))
def test_merging_is_commutative_and_idempotent(heard: list[Heard], rng) -> None:
    shuffled = [*heard, *heard]
    rng.shuffle(shuffled)
    one, other = view_of(*heard), view_of(*shuffled)
    assert {node: one.get(node) for node in one.nodes()} == {node: other.get(node) for node in other.nodes()}
    assert one.statistics() == other.statistics()


@given(st.lists(announcements, max_size=12))
def test_the_latest_announcement_of_each_node_is_held(heard: list[Heard]) -> None:
    view = view_of(*heard)
    for one in heard:
        held = view.get(one.author)
        assert held is not None
        assert held.card.order >= one.card.order


@given(st.lists(announcements, max_size=12), st.lists(announcements, max_size=12))
def test_one_pull_makes_views_equal(ours: list[Heard], theirs: list[Heard]) -> None:
    one, other = view_of(*ours), view_of(*theirs)
    for heard in other.newer_than(one.known()):
        one.merge(heard, 1.0)
    for heard in other.newer_than(()):
        held = one.get(heard.author)
        assert held is not None
        assert held.card.order >= heard.card.order
    assert [heard.author for heard in other.newer_than(one.known()) if heard.author != "me"] == []


@given(st.lists(announcements, max_size=12), st.lists(announcements, max_size=12))
def test_missing_announcements_are_in_slices_whose_digests_differ(ours: list[Heard], theirs: list[Heard]) -> None:
    one, other = view_of(*ours), view_of(*theirs)
    differ = {i for i, (here, there) in enumerate(zip(one.digests(), other.digests(), strict=True)) if here != there}
    whole = [heard.author for heard in other.newer_than(one.known())]
    assert {slice_of(author) for author in whole} <= differ
    if differ:
        assert [heard.author for heard in other.newer_than(one.known(differ), differ)] == whole


def test_announcements_live_longer_in_a_large_mesh() -> None:
    bounds = Bounds()
    small, large = view_of(), view_of()
    small.merge(announce("a"), 0)
    for index in range(2 * FULL_MESH_NODES - 1):
        large.merge(announce(f"n{index}"), 0)
    assert small.expire(1.9 * bounds.lifetime_seconds) == ("a",)
    assert large.expire(1.9 * bounds.lifetime_seconds) == ()
    assert len(large.expire(2 * bounds.lifetime_seconds)) == 2 * FULL_MESH_NODES - 1


def test_merge_returns_what_changed() -> None:
    view = view_of()
    assert view.merge(announce("a"), 0) == "new"
    assert view.merge(announce("a"), 0) == "stale"
    assert view.merge(announce("a", version=2, load=3.0), 0) == "refreshed", "load does not affect plans"
    assert view.merge(announce("a", version=3, memory_promised_bytes=1), 0) == "changed"
    assert view.merge(announce("a", version=4, memory_promised_bytes=1, to=("b",)), 0) == "changed"
    serving = SeatReport(InstanceId("1"), 1, PlacementId("p"), 0, "ready")
    assert view.merge(announce("a", version=5, seats=(serving,)), 0) == "changed"
    assert (
        view.merge(announce("a", version=6, seats=(replace(serving, sessions=3, step_seconds=0.1),)), 0) == "refreshed"
    )
    assert view.merge(announce("a", version=7, seats=(replace(serving, state="failed"),)), 0) == "changed"
    assert view.merge(announce("a", version=1), 0) == "stale"


def test_received_cards_never_replace_our_own() -> None:
    view = view_of()
    assert view.merge(announce("me", incarnation=9, api_url="impostor"), 0) == "outbid"
    assert view.own.card.api_url == ""
    assert view.merge(announce("me", incarnation=0), 0) == "stale"


def test_an_expired_announcement_is_not_accepted_again() -> None:
    bounds = Bounds()
    view = view_of(announce("a", version=5), now=0.0)
    assert view.live([NodeId("a")], {}, bounds.lifetime_seconds) == {"me"}, "it expires even before `expire` removes it"
    assert view.expire(bounds.lifetime_seconds) == ("a",)
    assert view.merge(announce("a", version=5), 20.0) == "stale", "a neighbour may still hold it"
    assert view.name(NodeId("a")) == "a", "lost nodes are shown by name"
    assert ("a", 1, 5) in view.known(), "so that the neighbour does not send it"
    assert view.merge(announce("a", version=6), 20.0) == "new"
    view.expire(1e6)
    view.expire(2e6)
    assert view.statistics().expired == 0


def test_liveness_follows_the_links() -> None:
    # me → a → b → c   d (not reached by any node)
    view = view_of(announce("a", to=("b",)), announce("b", to=("c", "a")), announce("c"), announce("d", to=("me",)))
    assert view.live([NodeId("a")], {}, 1.0) == {"me", "a", "b", "c"}
    assert view.live([], {}, 1.0) == {"me"}
    view.merge(announce("a", version=2), 1.0)  # a no longer reaches b
    assert view.live([NodeId("a")], {}, 1.0) == {"me", "a"}


def test_only_links_announced_well_after_its_death_revive_a_neighbour() -> None:
    view = view_of(announce("a", to=("b",)), announce("b"), now=10.0)
    verdict = {NodeId("b"): 10.0}
    assert view.live([NodeId("a")], verdict, 10.5) == {"me", "a"}
    view.merge(announce("a", version=2, to=("b",)), 11.0)
    assert view.live([NodeId("a")], verdict, 11.0) == {"me", "a"}, "a may not have noticed yet"
    view.merge(announce("a", version=3, to=("b",)), 15.0)
    assert view.live([NodeId("a")], verdict, 15.0) == {"me", "a"}, "a grants b more time if b answered slowly"
    view.merge(announce("a", version=4, to=("b",)), 17.5)
    assert view.live([NodeId("a")], verdict, 17.5) == {"me", "a", "b"}, "a reaches it, this node does not"


def test_a_leaving_node_is_not_live() -> None:
    view = view_of(announce("a", leaving=True), announce("b"))
    assert view.live([NodeId("a"), NodeId("b")], {}, 0) == {"me", "b"}


def test_the_topology_has_our_current_card_and_links_between_live_nodes() -> None:
    view = view_of(announce("a", to=("me", "z")), announce("b"))
    now = replace(view.own.card, memory_promised_bytes=7)
    topology = view.topology(view.live([NodeId("a")], {}, 0), now)
    assert [card.node_id for card in topology.nodes] == ["a", "me"]
    assert topology.by_id[NodeId("me")].memory_promised_bytes == 7
    assert [(link.source, link.target) for link in topology.links] == [("a", "me")]


def test_a_full_view_keeps_its_live_nodes() -> None:
    bounds = Bounds(max_nodes=10)
    view = view_of(*(announce(f"n{index}") for index in range(9)), bounds=bounds)
    assert view.merge(announce("stranger"), 1.0) == "full"
    assert view.merge(announce("n3", version=2, api_url="news"), 1.0) == "changed"
    assert view.merge(announce("stranger"), bounds.lifetime_seconds + 0.5) == "new", "expired announcements make room"
    assert len(view.nodes()) <= 10
    small = view_of(announce("a"), bounds=Bounds(max_bytes=1000))
    assert small.merge(announce("b", api_url="x" * 100), 0) == "full" or small.statistics().size_bytes <= 1000
    assert len(view.known()) <= 10


def test_an_entry_that_expires_to_make_room_for_its_successor_is_subtracted_once() -> None:
    first, longer = (announce("a"), announce("b")), announce("a", version=2, api_url="news")
    bounds = Bounds(max_bytes=sum(each.size_bytes for each in first))
    view = view_of(*first, bounds=bounds)
    view.merge(longer, bounds.lifetime_seconds + 1)
    assert view.statistics().size_bytes == view_of(longer).statistics().size_bytes


def verify(author: NodeId, payload: bytes, signature: bytes) -> bool:
    return signature == seal(payload)


def test_only_signed_announcements_about_the_author_itself_pass() -> None:
    good = announce("a", to=("b",))
    assert check(good.signed, verify) == good
    payload = encode(Announcement(node_card("b")))
    speaks_for_another = SignedAnnouncement(NodeId("a"), payload, seal(payload))
    with pytest.raises(ProtocolError, match="its own"):
        check(speaks_for_another, verify)
    with pytest.raises(ProtocolError, match="did not sign"):
        check(replace(good.signed, payload=payload), verify)
    stolen_link = sign(node_card("a"), (Link(NodeId("b"), NodeId("a"), 0.001),), seal)
    with pytest.raises(ProtocolError, match="links"):
        check(stolen_link.signed, verify)
    with pytest.raises(ProtocolError, match="load"):
        check(announce("a", load=float("inf")).signed, verify)
    with pytest.raises(ProtocolError, match="author"):
        check(replace(good.signed, author=NodeId("../a\n")), verify)


@given(st.binary(min_size=1, max_size=300))
def test_signed_garbage_is_a_protocol_error(payload: bytes) -> None:
    with pytest.raises(ProtocolError):
        check(SignedAnnouncement(NodeId("a"), payload, seal(payload)), verify)


def test_the_largest_announcement_fits_into_a_gossip_message() -> None:
    nodes = [NodeId(f"12D3KooW{index:044}") for index in range(MAX_ANNOUNCED_LINKS + 1)]
    own, *others = nodes
    third = 1 / 3  # as many digits as any measurement has
    links = tuple(
        Link(own, other, third, third, 1e8 * third, third, third, third, third, degraded=True) for other in others
    )
    suspects = tuple((other, 2**40) for other in others[:MAX_ANNOUNCED_SUSPECTS])
    card = node_card(own)
    beside_the_card = len(encode(sign(card, links, seal, suspects).signed)) - len(encode(card))
    assert MAX_CARD_BYTES + beside_the_card <= MAX_GOSSIP_BYTES


@pytest.mark.parametrize("count", [64, 65, 500, 3000])
def test_an_announcement_carries_hundreds_of_models(count: int) -> None:
    card = card_with_models(count)
    own = sign(card, (), seal)
    assert own.card == card
    assert len(encode(own.signed)) <= MAX_GOSSIP_BYTES
    received = check(own.signed, verify).card
    seen = len(received.models)
    assert seen >= min(count, 500)
    assert (received.models, received.versions) == (card.models[:seen], card.versions[:seen])
    # Earlier releases read only the card, and refuse one with more models.
    assert decode(Announcement, own.signed.payload).card.models == card.models[:64]


@pytest.mark.parametrize("packed", [b"damaged", zlib.compress(bytes(10**6))], ids=["damaged", "too large"])
def test_an_invalid_list_of_further_models_is_refused(packed: bytes) -> None:
    payload = encode(Announcement(card := node_card("a"), more_models=packed))
    with pytest.raises(ProtocolError, match="not a valid"):
        check(SignedAnnouncement(card.node_id, payload, seal(payload)), verify)
