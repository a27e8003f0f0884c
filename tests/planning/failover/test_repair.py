"""Repairs: the next epoch keeps warm seats, and replaces lost seats and nodes that cannot reach each other."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.planning.failover.repair import repairs, uses_any
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import DIRECT, RING, Placement, Seat

CARD = model_card((8 * MIB,) * 12)


def mesh(*names: str, cut: frozenset[str] = frozenset()) -> Topology:
    """A full mesh without the links between the two nodes in `cut`."""
    links = [
        Link(NodeId(one), NodeId(other), 0.001)
        for one, other in permutations(names, 2)
        if frozenset((one, other)) != cut
    ]
    return Topology.of([node_card(name, 200 * MIB) for name in names], links)


def placement_on(*names: str) -> Placement:
    """A pipeline over these nodes with equally many layers each."""
    share = 12 // len(names)
    seats = tuple(Seat(NodeId(name), share * index, share * (index + 1)) for index, name in enumerate(names))
    return Placement(MODEL_ID, MODEL_DIGEST, 12, "pipeline", "libp2p", 256, 1, seats)


@pytest.mark.parametrize("names", ["abc", "aba", "aab"])
def test_placement_stays_the_same_if_no_seat_is_lost(names: str) -> None:
    old = placement_on(*names)
    assert [plan.placement for plan in repairs(old, [], mesh(*sorted({*names})), CARD)] == [old]


def test_next_epoch_of_a_ring_has_direct_channels() -> None:
    seats = tuple(Seat(NodeId(name), 0, 12, rank, 2) for rank, name in enumerate("ab"))
    old = Placement(MODEL_ID, MODEL_DIGEST, 12, "tensor", RING, 256, 1, seats)
    nodes = [replace(card, engine_channels=(RING,)) for card in mesh(*"ab").nodes]
    found = repairs(old, [], Topology.of(nodes, mesh(*"ab").links), replace(CARD, tensor_degrees=(2,)))
    assert [plan.placement for plan in found] == [replace(old, channel=DIRECT)]


@pytest.mark.parametrize("cut", ["ab", "bc", "ac"])
def test_one_of_two_neighbours_without_a_link_is_replaced(cut: str) -> None:
    """`ac` is the hop from the last stage back to the first."""
    old = placement_on(*"abc")
    found = repairs(old, [], mesh(*"abcd", cut=frozenset(cut)), CARD)
    for plan in found:
        one, other = map(NodeId, cut)
        assert not uses_any(plan.placement, [(one, other), (other, one)])
        moved = [now.node_id for was, now in zip(old.seats, plan.placement.seats, strict=True) if was != now]
        assert len(moved) == 1, "all other seats stay warm"
    assert {seat.node_id for seat in found[0].placement.seats} > {"d"}


def blocked(topology: Topology, **unreachable: str) -> Topology:
    """`topology` in which each named node cannot reach the runners of the given nodes."""
    cards = [replace(card, blocked=tuple(map(NodeId, unreachable.get(card.node_id, "")))) for card in topology.nodes]
    return Topology.of(cards, topology.links)


@pytest.mark.parametrize("unreachable", [{"a": "b", "c": "a"}, {"a": "bc"}, {"a": "b", "d": "a"}])
def test_node_with_most_blocked_links_is_replaced(unreachable: dict[str, str]) -> None:
    """`d` has no seat, but its report about `a` counts too."""
    found = repairs(placement_on(*"abc"), [], blocked(mesh(*"abcdef"), **unreachable), CARD)
    assert found[0].placement.node_ids[1:] == tuple("bc")
    assert found[0].placement.node_ids[0] in {"d", "e", "f"}


def test_blocked_hop_is_avoided_only_in_the_blocked_direction() -> None:
    """Channels are dialled from source to target, so a block of the reverse direction does not matter."""
    old = placement_on(*"abc")
    for plan in repairs(old, [], blocked(mesh(*"abcd"), a="b"), CARD):
        assert not uses_any(plan.placement, [(NodeId("a"), NodeId("b"))])
    assert repairs(old, [], blocked(mesh(*"abcd"), b="a"), CARD)[0].placement == old


def test_blocked_nodes_outside_the_mesh_are_ignored() -> None:
    """A card may name any node."""
    assert not blocked(mesh(*"abc"), a="xyz").blocked


def test_lost_seat_is_replaced_instead_of_its_neighbour() -> None:
    found = repairs(placement_on(*"abc"), [1], mesh(*"abcd", cut=frozenset("ab")), CARD)
    assert found[0].placement.node_ids == tuple("adc")
    for plan in found:
        assert [seat.node_id for seat in plan.placement.seats][::2] == ["a", "c"]


def test_nodes_without_a_common_hop_need_no_link() -> None:
    old = placement_on(*"abac")
    assert [plan.placement for plan in repairs(old, [], mesh(*"abc", cut=frozenset("bc")), CARD)] == [old]


def test_lost_seat_is_replaced_and_warm_seats_stay() -> None:
    first, *_ = repairs(placement_on(*"abc"), [1], mesh(*"acd"), CARD)
    assert first.placement.node_ids == tuple("adc")


@pytest.mark.parametrize("names", ["abc", "aba"])
def test_lost_seat_returns_to_its_live_node_despite_a_faster_link_to_another(names: str) -> None:
    """After a crash of its runner, the files are in the node's page cache."""
    old = placement_on(*names)
    nodes = [node_card(name, 200 * MIB) for name in "abcd"]
    links = [
        Link(NodeId(one), NodeId(other), 0.001 if "d" in (one, other) else 0.01)
        for one, other in permutations("abcd", 2)
    ]
    first, second, *_ = repairs(old, [2], Topology.of(nodes, links), CARD)
    assert first.placement == old
    assert second.placement.seats[2].node_id == "d"
    without_files = [replace(card, models=()) if card.node_id == old.seats[2].node_id else card for card in nodes]
    first, *_ = repairs(old, [2], Topology.of(without_files, links), CARD)
    assert first.placement.seats[2].node_id == "d", "the old node would have to fetch the files"
