"""Which node is the backup of a seat."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from typing import Any

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.planning.failover.replicas import backup_node, replica_node, spare_layers
from meshinfer.topology.card import BackupReport, NodeCard, SeatReport
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.placement import DIRECT, Placement, Seat

A, B, C, D = (NodeId(name) for name in "abcd")
INSTANCE = InstanceId("1" * 16)
SPLIT = Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", DIRECT, 512, 1, (Seat(A, 0, 3), Seat(B, 3, 6), Seat(C, 6, 8)))
ALONE = replace(SPLIT, seats=(Seat(A, 0, 8),))


def node(name: str, free_gib: int, placement: Placement = SPLIT, **more: Any) -> NodeCard:
    """A node with a store. Each of its seats has 2 GiB."""
    indices = [index for index, seat in enumerate(placement.seats) if seat.node_id == name]
    seats = tuple(SeatReport(INSTANCE, 1, placement.placement_id, i, "ready", 1.0, 2 * GIB) for i in indices)
    return node_card(name, free_gib * GIB, **{"seats": seats, "stores_cache": True, "backups": (), **more})


def backing(index: int) -> tuple[BackupReport, ...]:
    return (BackupReport(INSTANCE, MODEL_ID, SPLIT.seats[index]),)


def replicas(*cards: NodeCard) -> list[NodeId | None]:
    return [replica_node(SPLIT, index, cards) for index in range(3)]


FULL = node("a", 0), node("b", 0), node("c", 0)


def test_without_room_anywhere_the_replica_is_next_to_the_seat() -> None:
    assert replicas(*FULL) == [B, C, B]


def test_a_node_with_room_beside_its_seat_is_better_than_a_neighbour() -> None:
    assert replicas(node("a", 4), *FULL[1:]) == [B, A, A]


def test_an_idle_node_is_best_if_it_has_room() -> None:
    assert replicas(node("a", 8), *FULL[1:], node("d", 2, holds=())) == [D, D, D]
    assert replicas(*FULL, node("d", 1)) == [B, C, B]
    assert replicas(*FULL, node("d", 8, holds=(), disk_free_bytes=-1)) == [B, C, B]


def test_every_node_computes_the_same() -> None:
    cards = (*FULL, node("d", 4), node("e", 4))
    assert len({tuple(replicas(*order)) for order in permutations(cards)}) == 1


def test_a_backup_stays_while_free_memory_changes() -> None:
    for free_gib in (0, 1, 8):
        assert replicas(*FULL, node("d", free_gib, backups=backing(1)), node("e", 8 - free_gib))[1] == D
        assert replicas(node("a", free_gib), FULL[1], node("c", 0, backups=backing(1)))[1] == C


def test_an_idle_node_that_joins_relieves_a_backup_with_a_seat() -> None:
    assert replicas(*FULL[:2], node("c", 0, backups=backing(1)), node("d", 4))[1] == D


def test_the_backup_is_known_after_the_loss() -> None:
    assert replicas(node("a", 8), node("c", 0, backups=backing(1)))[1] == C


def test_a_model_on_one_node_has_a_backup_only_where_it_fits() -> None:
    own = node("a", 0, ALONE)
    assert replica_node(ALONE, 0, [own]) is None
    assert replica_node(ALONE, 0, [own, node("b", 1, ALONE)]) is None
    cards = [own, node("b", 1, ALONE), node("c", 4, ALONE, holds=())]
    assert replica_node(ALONE, 0, cards) == C


def test_a_backup_is_another_machine_with_the_engine_that_stays() -> None:
    unfit = node("d", 8, main_node_id=B), node("e", 8, engines=(LLAMA_ENGINE,)), node("f", 8, draining=True)
    assert replicas(*FULL, *unfit)[1] == C


def test_a_node_without_a_store_gets_files_but_no_blocks() -> None:
    assert replicas(*FULL[:2], node("c", 8, stores_cache=False))[1] == A
    cards = [replace(card, stores_cache=False) for card in (*FULL, node("d", 8))]
    assert replicas(*cards) == [None] * 3
    assert backup_node(SPLIT, 1, cards) == cards[3]


def test_each_node_gets_only_the_spare_layers_that_it_could_hold() -> None:
    card, split = model_card((GIB,) * 8), replace(SPLIT, seats=(Seat(A, 0, 6), Seat(B, 6, 7), Seat(C, 7, 8)))

    def of_first_seat(gib: float) -> list[list[tuple[int, int]]]:
        cards = [node_card("a", 7 * GIB), *(node_card(name, int(gib * GIB), holds=()) for name in "bc")]
        return [[span for span in spare_layers(split, own, card, cards, (), 512) if span[0] < 6] for own in (B, C)]

    assert of_first_seat(3.5) == [[], []]
    assert of_first_seat(4.5) == [[(0, 4)], [(4, 6)]]
    assert of_first_seat(6.5) == [[(0, 6)], []]
