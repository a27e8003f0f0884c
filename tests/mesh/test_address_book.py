"""The address book, the dial plan, the choice of neighbours, and this node's card with its links."""

from __future__ import annotations

import json
import random
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.address_book import MAX_NODES, AddressBook
from meshinfer.mesh.addresses import nearness, worth_dialling
from meshinfer.mesh.dial_plan import COURTESY_SECONDS, MAX_WAIT_SECONDS, OLD_WAIT_SECONDS, Dial, DialPlan
from meshinfer.mesh.gossip import MAX_ANNOUNCED_LINKS
from meshinfer.mesh.links.far_links import MAX_WANTED
from meshinfer.mesh.neighbours import FULL_MESH_NODES, NEIGHBOURS, Wanted, most_wanted, wanted
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.pinger import PingEstimate
from tests.system.privacy_kit import is_private

A, B = NodeId("a"), NodeId("b")

# --- address book -------------------------------------------------------------------------------


def test_the_book_survives_a_restart_newest_node_first(tmp_path: Path) -> None:
    path = tmp_path / "book.json"
    book = AddressBook(path)
    book.remember(A, ["192.0.2.1:1"])
    book.remember(B, ["192.0.2.2:2", "not an address", "0.0.0.0:3", "host.example:4"])
    book.remember(A, ["192.0.2.9:9"])
    assert not book.is_saved
    book.save()
    assert book.is_saved
    assert list(AddressBook(path).entries().items()) == [(A, ("192.0.2.9:9",)), (B, ("192.0.2.2:2",))]
    assert is_private(path)
    assert [entry.name for entry in tmp_path.iterdir()] == ["book.json"], "no temporary file is left"


def test_the_book_is_bounded(tmp_path: Path) -> None:
    book = AddressBook(tmp_path / "book.json")
    for index in range(MAX_NODES + 10):
        book.remember(NodeId(f"n{index}"), ["192.0.2.1:1"])
    assert len(book.entries()) == MAX_NODES
    assert next(iter(book.entries())) == f"n{MAX_NODES + 9}"


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff\xfe",
        b"[]",
        b'{"nodes": 7}',
        b'{"nodes": [7, {"node_id": "../x", "addresses": ["192.0.2.1:1"]}, {"node_id": "a", "addresses": [1]}]}',
        b"[" * 100_000,
        b" " * 2_000_000,
    ],
)
def test_a_corrupt_book_counts_as_empty(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "book.json"
    path.write_bytes(content)
    assert AddressBook(path).entries() == {}


def test_a_failed_write_raises_nothing(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    book = AddressBook(tmp_path / "file" / "book.json")
    book.remember(A, ["192.0.2.1:1"])
    book.save()


@given(
    st.recursive(
        st.none() | st.integers() | st.text(), lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner)
    )
)
def test_any_json_can_be_read(tmp_path_factory: pytest.TempPathFactory, content: object) -> None:
    path = tmp_path_factory.getbasetemp() / "any.json"
    path.write_text(json.dumps({"nodes": content}))
    AddressBook(path)


# --- addresses ----------------------------------------------------------------------------------


def test_only_dialable_addresses_are_accepted_from_others() -> None:
    words = (
        "192.0.2.1:4001",
        "0.0.0.0:1",
        "239.1.2.3:4",
        "[::1]:5",
        "[::]:5",
        "1.2.3.4",
        "1.2.3.4:99999",
        "evil.example:1",
    )
    assert worth_dialling(words, 16) == ("192.0.2.1:4001", "[::1]:5")
    assert worth_dialling(["[fe80::1%en5]:7"], 16) == ("[fe80::1]:7",), (
        "the scope of another machine means nothing here"
    )
    assert len(worth_dialling((f"192.0.2.1:{port}" for port in range(1, 100)), 16)) == 16


def test_near_addresses_come_first() -> None:
    own = ("10.0.5.7:1", "192.168.1.20:1")
    theirs = ["203.0.113.5:1", "127.0.0.1:1", "192.168.1.30:1", "10.0.9.1:1"]
    by_nearness = sorted(theirs, key=lambda address: nearness(address, own))
    assert by_nearness == ["192.168.1.30:1", "10.0.9.1:1", "203.0.113.5:1", "127.0.0.1:1"]
    assert min(theirs, key=lambda address: nearness(address, ("127.0.0.1:9",))) == "127.0.0.1:1"
    bridges = ["192.168.64.1:1", "192.168.1.30:1"]
    assert min(bridges, key=lambda address: nearness(address, ("192.168.64.1:2", "10.0.0.1:2"))) == "192.168.1.30:1"


# --- dial plan ----------------------------------------------------------------------------------


def plan_of(own: NodeId = A, *seeds: str) -> DialPlan:
    return DialPlan(own, lambda: ("192.0.2.100:1",), random.Random(1), seeds)


def wants(*nodes: NodeId) -> Wanted:
    return Wanted(nodes, (), 0)


def test_one_dial_tries_all_addresses_nearest_first() -> None:
    plan = plan_of()
    plan.learn(B, ["198.51.100.1:1", "192.0.2.7:1"], 0)
    dial = Dial(B, ("192.0.2.7:1", "198.51.100.1:1"))
    assert plan.due(wants(B), frozenset(), 0) == [dial]
    assert plan.due(wants(B), frozenset(), 0) == [], "a dial is in progress"
    plan.ended(dial)
    assert plan.due(wants(B), {B}, 0) == [], "it is connected"


def test_the_higher_id_lets_the_lower_dial_first() -> None:
    plan = plan_of(B)
    plan.learn(A, ["192.0.2.7:1"], 5.0)
    assert plan.due(wants(A), frozenset(), 5.0) == []
    assert plan.next_wakeup(wants(A), frozenset(), 5.0) == 5.0 + COURTESY_SECONDS
    assert plan.due(wants(A), frozenset(), 5.0 + COURTESY_SECONDS) == [Dial(A, ("192.0.2.7:1",))]


def test_the_back_off_grows_within_bounds() -> None:
    plan = plan_of()
    plan.learn(B, ["192.0.2.7:1"], 0)
    now, waits = 0.0, []
    for _ in range(400):
        (dial,) = plan.due(wants(B), frozenset(), now)
        plan.failed(dial.addresses[0], now)
        plan.ended(dial)
        wakeup = plan.next_wakeup(wants(B), frozenset(), now)
        waits.append(wakeup - now)
        now = wakeup
    assert waits[0] < 0.4
    assert max(wait for wait in waits[:150]) <= MAX_WAIT_SECONDS * 1.25
    assert OLD_WAIT_SECONDS * 0.75 <= waits[-1] <= OLD_WAIT_SECONDS * 1.25
    plan.learn(B, ["192.0.2.7:1"], now, fresh=True)
    assert plan.due(wants(B), frozenset(), now) != [], "a node that was just heard is dialled at once"


def test_a_lost_connection_is_redialled_despite_earlier_failures() -> None:
    plan = plan_of()
    assert plan.redial(B) is None
    plan.learn(B, ["192.0.2.7:1"], 0)
    plan.failed("192.0.2.7:1", 0)
    assert plan.redial(B) == Dial(B, ("192.0.2.7:1",))
    assert plan.redial(B) is None, "a dial is in progress"


def test_a_seed_is_dialled_until_its_node_is_connected() -> None:
    plan = plan_of(A, "seed.example:1")
    (dial,) = plan.due(wants(), frozenset(), 0)
    assert dial == Dial(None, ("seed.example:1",))
    plan.worked("seed.example:1", B)
    plan.ended(dial)
    assert plan.due(wants(), {B}, 0) == []
    assert plan.due(wants(), frozenset(), 0) == [dial], "B is gone, and another node may answer there"


def test_hints_do_not_displace_the_address_that_worked() -> None:
    plan = plan_of()
    plan.worked("192.0.2.7:1", B)
    for port in range(1, 200):
        plan.learn(B, [f"203.0.113.1:{port}"], 0)
    dial = plan.redial(B)
    assert dial is not None
    assert dial.addresses[0] == "192.0.2.7:1"
    assert len(dial.addresses) <= 16


# --- choice of neighbours -----------------------------------------------------------------------


@given(st.integers(2, 120), st.integers(0, 2**32))
def test_a_node_wants_all_others_in_a_small_mesh_and_a_few_in_a_large_one(count: int, seed: int) -> None:
    rng = random.Random(seed)
    nodes = [NodeId(f"{rng.getrandbits(64):x}") for _ in range(count)]
    chosen = {node: set(wanted(node, nodes, (), ()).neighbours) for node in nodes}
    if count <= FULL_MESH_NODES:
        assert all(chosen[node] == set(nodes) - {node} for node in nodes)
        return
    assert all(len(chosen[node]) == NEIGHBOURS for node in nodes)
    edges = {node: chosen[node] | {other for other in nodes if node in chosen[other]} for node in nodes}
    dead = set(rng.sample(nodes, 3))
    left = [node for node in nodes if node not in dead]
    reached, waiting = set(), [left[0]]
    while waiting:
        node = waiting.pop()
        if node not in reached:
            reached.add(node)
            waiting += edges[node] - dead
    assert reached == set(left), "the graph stays connected without three nodes"


def test_a_joining_node_changes_only_its_own_pairs() -> None:
    nodes = [NodeId(f"n{index}") for index in range(40)]
    before = {node: set(wanted(node, nodes, (), ()).neighbours) for node in nodes}
    after = {node: set(wanted(node, [*nodes, NodeId("late")], (), ()).neighbours) for node in nodes}
    for node in nodes:
        assert after[node] - before[node] <= {"late"}


def test_unreachable_nodes_do_not_count_as_neighbours() -> None:
    nodes = [NodeId(f"n{index}") for index in range(40)]
    first = wanted(A, nodes, (), ()).neighbours
    with_failing = wanted(A, nodes, (), set(first[:3])).neighbours
    assert set(first) <= set(with_failing)
    assert len(set(with_failing) - set(first[:3])) == NEIGHBOURS


def test_strangers_are_tried_a_few_at_a_time() -> None:
    strangers = [NodeId(f"s{index}") for index in range(30)]
    alone = wanted(A, [A], strangers, {strangers[0]})
    assert alone.strangers[-1] == strangers[0], "nodes that failed come last"
    plan = plan_of()
    for node in strangers:
        plan.learn(node, ["192.0.2.7:1"], 0)
    assert len(plan.due(alone, frozenset(), 1)) == alone.strangers_at_once


# --- own card and announced links -----------------------------------------------------------------


def test_each_start_has_a_higher_incarnation_and_each_change_a_higher_version(tmp_path: Path) -> None:
    first = OwnCard(node_card("a"), tmp_path)
    second = OwnCard(node_card("a"), tmp_path)
    assert (first.card.incarnation, second.card.incarnation) == (1, 2)
    assert second.card.order > first.card.order
    before = second.card
    assert second.update(api_url="http://a").order > before.order
    assert second.changes.count == 1
    second.update(api_url="http://a")
    assert second.changes.count == 1, "nothing changed"
    assert second.update(load=2.0).version == before.version + 2
    assert second.changes.count == 1, "load is no change in substance"
    second.outbid(7)
    assert second.card.incarnation == 8
    assert OwnCard(node_card("a"), tmp_path).card.incarnation == 9


def test_a_refutation_is_stored_without_waiting_for_the_disk(tmp_path: Path) -> None:
    own_card = OwnCard(node_card("a"), tmp_path)
    with mock.patch("os.fsync") as fsync:
        assert all(own_card.refute(incarnation) for incarnation in range(1, 11))
    fsync.assert_not_called()
    assert OwnCard(node_card("a"), tmp_path).card.incarnation == 12


def test_a_corrupt_incarnation_file_restarts_the_count(tmp_path: Path) -> None:
    (tmp_path / "incarnation").write_text("many")
    assert OwnCard(node_card("a"), tmp_path).card.incarnation == 1


def test_a_change_that_makes_the_card_too_large_is_refused(tmp_path: Path) -> None:
    own_card = OwnCard(node_card("a"), tmp_path)
    before = own_card.card
    with pytest.raises(NoRoom, match="bytes"):
        own_card.update(blocked=("n" * 128,) * 400)
    assert own_card.card == before


def test_announced_link_figures_are_smoothed_with_hysteresis() -> None:
    estimate = PingEstimate()
    assert estimate.link(A, B, 0) is None
    estimate.answered(0.090, 0.5)
    slow = estimate.link(A, B, 0.5)
    assert slow is not None
    assert slow.rtt_seconds == 0.090
    estimate.answered(0.010, 1.0)  # the first one included opening the stream, and is replaced
    first = estimate.link(A, B, 1.5)
    assert first is not None
    assert (first.rtt_seconds, first.jitter_seconds, first.age_seconds) == (0.010, 0.0, 0.5)
    for step in range(20):
        estimate.answered(0.0101 + 0.0001 * (step % 2), 2.0)
    later = estimate.link(A, B, 2.0)
    assert later is not None
    assert later.rtt_seconds == first.rtt_seconds, "the change is below a fifth"
    for _ in range(40):
        estimate.answered(0.050, 3.0)
    moved = estimate.link(A, B, 3.0)
    assert moved is not None
    assert moved.rtt_seconds == 0.050
    for _ in range(10):
        estimate.lost()
    lossy = estimate.link(A, B, 3.0)
    assert lossy is not None
    assert lossy.loss == 0.25


@pytest.mark.ci
def test_every_node_keeps_its_important_links_in_bounded_announcements() -> None:
    nodes = [NodeId(f"n{index:03}") for index in range(300)]
    others = {node: [other for other in nodes if other != node] for node in nodes}
    asked_for = {node: set(random.Random(node).sample(others[node], MAX_WANTED)) for node in nodes}
    told = {node: most_wanted(node, others[node], MAX_ANNOUNCED_LINKS, asked_for[node]) for node in nodes}
    for node in nodes:
        wishes = wanted(node, nodes, (), ()).neighbours
        assert set(wishes) <= told[node]
        assert asked_for[node] <= told[node], "links that planners requested are kept"
        assert all(node in told[other] for other in wishes), "each wanted neighbour announces its link back"
