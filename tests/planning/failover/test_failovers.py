"""Repairs prefer the backup of a lost seat, and the expected pause follows from that repair."""

from __future__ import annotations

from dataclasses import astuple, replace
from itertools import permutations
from typing import Any

import pytest

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.planning.failover.failovers import failovers
from meshinfer.planning.failover.losses import PlacedModel, losses
from meshinfer.planning.failover.repair import repairs
from meshinfer.planning.plan import Failover
from meshinfer.topology.card import BackupReport, NodeCard, ReplicaReport, SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.topology.speed import KindSpeed, NodeSpeed

CARD = model_card((GIB,) * 12)
INSTANCE = InstanceId("1" * 16)
A, B, C, D = (NodeId(name) for name in "abcd")
SEATS = Seat(A, 0, 4), Seat(B, 4, 8), Seat(C, 8, 12)
OLD = Placement(MODEL_ID, MODEL_DIGEST, 12, "pipeline", DIRECT, 8192, 1, SEATS)


def node(name: str, layers: int, **more: Any) -> NodeCard:
    """A node with a store, and memory for so many layers."""
    return node_card(name, layers * GIB + 900 * MIB, stores_cache=True, **more)


def backup(name: str, layers: int, seat: Seat, *, standby: bool = False, **more: Any) -> NodeCard:
    loaded = replace(seat, node_id=NodeId(name)) if standby else None
    return node(name, layers, backups=(BackupReport(INSTANCE, MODEL_ID, seat, loaded, standby, True),), **more)


def mesh(*cards: NodeCard) -> Topology:
    return Topology.of(cards, [Link(one.node_id, other.node_id, 0.001) for one, other in permutations(cards, 2)])


def repaired(lost: int, *cards: NodeCard, old: Placement = OLD) -> list[tuple[str, int, int]]:
    found = repairs(old, [lost], mesh(*cards), CARD)
    return [(seat.node_id, seat.start, seat.end) for seat in found[0].placement.seats] if found else []


def test_a_lost_seat_goes_to_its_backup() -> None:
    assert repaired(1, node("a", 4), node("c", 4), node("d", 4), backup("e", 4, SEATS[1]))[1] == ("e", 4, 8)


def test_a_standby_beside_a_seat_is_better_than_an_idle_node() -> None:
    found = repaired(1, node("a", 4), backup("c", 9, SEATS[1], standby=True), node("d", 4))
    assert found == [("a", 0, 4), ("c", 4, 8), ("c", 8, 12)]


def test_a_backup_without_files_or_memory_is_passed_over() -> None:
    for unfit in (backup("e", 4, SEATS[1], holds=()), backup("e", 3, SEATS[1])):
        assert repaired(1, node("a", 4), node("c", 4), node("d", 4), unfit)[1] == ("d", 4, 8)


def test_a_crashed_runner_starts_again_on_its_node() -> None:
    cards = node("a", 4), node("b", 4), node("c", 4), backup("d", 4, SEATS[1], standby=True)
    assert repaired(1, *cards)[1] == ("b", 4, 8)


def test_without_room_for_the_seat_the_backup_takes_most_of_its_layers() -> None:
    assert repaired(1, node("a", 7), backup("c", 7, SEATS[1])) == [("a", 0, 5), ("c", 5, 12)]
    assert repaired(1, backup("a", 7, SEATS[1]), node("c", 7)) == [("a", 0, 7), ("c", 7, 12)]
    assert repaired(0, backup("b", 7, SEATS[0]), node("c", 7)) == [("b", 0, 7), ("c", 7, 12)]
    assert repaired(2, node("a", 7), backup("b", 7, SEATS[2])) == [("a", 0, 5), ("b", 5, 12)]
    assert repaired(1, node("a", 5), backup("c", 6, SEATS[1])) == []


def test_a_model_on_one_node_goes_to_its_backup() -> None:
    alone = replace(OLD, seats=(Seat(A, 0, 12),))
    assert repaired(0, node("b", 12), backup("c", 12, alone.seats[0]), old=alone) == [("c", 0, 12)]
    assert repaired(0, node("b", 12), old=alone) == []


def loss_of_b(*others: NodeCard, layers: int = 4, **more: Any) -> Failover:
    """With a session of 8,000 tokens."""
    reports = (
        SeatReport(INSTANCE, 1, OLD.placement_id, i, "ready", 1.0, 4 * GIB, cached_tokens=8000) for i in range(3)
    )
    seated = (
        node(name, layers, seats=(r,), memory_promised_bytes=4 * GIB, **more)
        for name, r in zip("abc", reports, strict=True)
    )
    topology, placed = mesh(*seated, *others), PlacedModel(CARD, OLD, INSTANCE)
    found = list(failovers(placed, topology, losses(topology, (placed,))))
    assert [each.node_id for each in found] == [A, B, C]
    return found[1]


def replica(behind_tokens: int) -> tuple[ReplicaReport, ...]:
    return (ReplicaReport(OLD.placement_id, 1, 7900, behind_tokens),)


def test_each_preparation_shortens_the_pause() -> None:
    bare, with_files, late, current, standby = steps = [
        loss_of_b(backup("d", 4, SEATS[1], holds=())),
        loss_of_b(backup("d", 4, SEATS[1])),
        loss_of_b(backup("d", 4, SEATS[1], replicas=replica(1000))),
        loss_of_b(backup("d", 4, SEATS[1], replicas=replica(0))),
        loss_of_b(backup("d", 4, SEATS[1], replicas=replica(0), standby=True)),
    ]
    pauses = [each.pause_seconds for each in steps]
    assert pauses == sorted({*pauses}, reverse=True)
    assert pauses == [pytest.approx(sum(astuple(each.terms))) for each in steps]
    assert [each.recomputed_tokens for each in steps] == [8000, 8000, 1064, 64, 64]
    assert bare.terms.fetch_seconds > with_files.terms.fetch_seconds == 0
    assert current.terms.load_seconds > standby.terms.load_seconds == 0
    assert (standby.taken_by, standby.seats[0].backup_node_id, standby.seats[0].standby) == ((D,), D, "ready")
    assert (late.seats[0].has_replica, late.seats[0].behind_tokens) == (True, 1000)


def test_a_pause_says_on_which_speeds_it_rests() -> None:
    speeds = (KindSpeed(CARD.weight_kind, NodeSpeed(1e12, 1e14, 1e-4)),)
    measured, borrowed, on_cpu, assumed = found = [
        loss_of_b(backup("d", 4, SEATS[1], speeds=speeds), speeds=speeds),
        loss_of_b(backup("d", 4, SEATS[1]), speeds=speeds),
        loss_of_b(backup("d", 4, SEATS[1], computes_float32=True, keeps_weights=True), speeds=speeds),
        loss_of_b(backup("d", 4, SEATS[1])),
    ]
    assert [each.speeds for each in found] == ["measured", "borrowed", "assumed", "assumed"]
    assert borrowed.terms.compute_seconds == pytest.approx(measured.terms.compute_seconds)
    assert min(on_cpu.terms.compute_seconds, assumed.terms.compute_seconds) > 10 * measured.terms.compute_seconds


def test_new_cuts_have_a_pause_too() -> None:
    failover = loss_of_b(layers=6)
    assert {*failover.taken_by} <= {A, C}
    assert failover.terms.load_seconds > 0


def test_there_is_no_pause_if_the_model_would_not_fit() -> None:
    assert loss_of_b().pause_seconds is None


def test_a_repair_may_evict_models_and_names_only_those_in_its_way() -> None:
    def holding(name: str, layers: int, instance_id: str) -> NodeCard:
        seat = SeatReport(InstanceId(instance_id), 1, "p", 0, "ready", promised_bytes=layers * GIB)
        return replace(node(name, layers), seats=(seat,), memory_promised_bytes=layers * GIB)

    topology = mesh(node("a", 4), node("b", 4), node("c", 4), holding("d", 4, "large"), holding("e", 1, "small"))
    beside_pinned = PlacedModel(CARD, OLD, INSTANCE)
    assert len(losses(topology, (beside_pinned,))) == 3
    placed = replace(beside_pinned, evictable=(("large", "owner/large"), ("small", "owner/small")))
    assert losses(topology, (placed,)) == ()
    found = {(each.evicts, each.taken_by, each.keeps_seats) for each in failovers(placed, topology)}
    assert found == {(("owner/large",), (D,), True)}


def test_a_model_that_fits_with_a_smaller_cache_is_not_lost() -> None:
    card = model_card((GIB,) * 12, kv_elements_per_token=2**16)
    placed, topology = PlacedModel(card, OLD, INSTANCE), mesh(node("a", 6), node("b", 6), node("c", 6))
    assert losses(topology, (placed,)) == ()
    assert [(each.shrinks_cache, each.keeps_seats) for each in failovers(placed, topology)] == [(True, False)] * 3
