"""Which nodes have the files of which layers, and which node keeps a second copy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import permutations
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import Refused
from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.extras.simulator.cluster import at_once
from meshinfer.node.model_files.files import LOOK_SECONDS, RETRY_SECONDS, keep_spare_copies
from meshinfer.planning.failover.replicas import backup_node
from meshinfer.planning.files.downloads import fetches, load_seconds
from meshinfer.planning.files.stored_layers import has_files, missing_layers, stores, stores_seat
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldPart, NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import DIRECT, Placement, Seat

MODEL = model_card()
A, B, C = (NodeId(name) for name in "abc")
SPLIT = Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", DIRECT, 512, 1, (Seat(A, 0, 3), Seat(B, 3, 6), Seat(C, 6, 8)))


def with_part(name: str, *layers: tuple[int, int]) -> NodeCard:
    parts = (HeldPart(MODEL_ID, MODEL_DIGEST, layers, 1, 3),) if layers else ()
    return node_card(name, holds=(), parts=parts)


def test_a_node_with_a_part_is_not_offered_as_holder_of_the_whole() -> None:
    part = with_part("a", (0, 3), (5, 8))
    assert stores(part, MODEL, 1, 3)
    assert not stores(part, MODEL, 2, 4)
    assert missing_layers([part], MODEL) == ((3, 5),)
    assert missing_layers([part, with_part("b", (2, 6))], MODEL) == ()
    assert missing_layers([], MODEL) == ((0, 8),)


def test_a_model_of_which_only_parts_are_left_can_be_planned_if_they_are_complete() -> None:
    workload = Workload(context_tokens=512, concurrency=1)
    whole = plan(
        Topology.of([with_part("a", (0, 4)), with_part("b", (4, 8))], []),
        MODEL,
        workload,
        Constraints(),
        may_fetch=True,
    )
    assert whole.plans
    torn = plan(
        Topology.of([with_part("a", (0, 4)), with_part("b", (6, 8))], []),
        MODEL,
        workload,
        Constraints(),
        may_fetch=True,
    )
    assert not torn.plans
    assert "layers 4 to 5" in torn.refusals[0].explanation


def spare_copies(placement: Placement, own_id: NodeId, cards: Sequence[NodeCard]) -> tuple[tuple[int, int], ...]:
    """The layers of each stage that this node backs up, if it lacks their files."""
    backups = ((seat, backup_node(placement, i, cards)) for i, seat in enumerate(placement.seats) if not seat.rank)
    return tuple(
        (seat.start, seat.end)
        for seat, backup in backups
        if backup and backup.node_id == own_id and not has_files(backup, placement, seat.start, seat.end)
    )


def missing_in(topology: Topology) -> Callable[[Placement], Awaitable[Sequence[tuple[int, int]]]]:
    return lambda placement: at_once(lambda: spare_copies(placement, C, topology.nodes))


def test_the_backup_of_a_stage_copies_its_files() -> None:
    nodes = [node_card("a"), with_part("b", (3, 6)), with_part("c", (6, 8))]
    assert spare_copies(SPLIT, B, nodes) == ((0, 3),), "the others have theirs from a"
    assert spare_copies(SPLIT, A, nodes) == spare_copies(SPLIT, C, nodes) == ()
    after = [with_part("b", (0, 6)), with_part("c", (6, 8))]
    moved = Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", DIRECT, 512, 1, (Seat(B, 0, 6), Seat(C, 6, 8)))
    assert spare_copies(moved, C, after) == ((0, 6),)
    assert spare_copies(moved, B, after) == ((6, 8),)


def test_a_copy_is_kept_only_once() -> None:
    nodes = [node_card("a"), with_part("b", (0, 6)), with_part("c", (6, 8))]
    assert all(spare_copies(SPLIT, node, nodes) == () for node in (A, B, C))


GROUP = Placement(MODEL_ID, MODEL_DIGEST, 8, "tensor", DIRECT, 512, 1, (Seat(A, 0, 8, 0, 2), Seat(B, 0, 8, 1, 2)))


def with_rank(name: str, rank: int, ranks: int, *layers: tuple[int, int]) -> NodeCard:
    return node_card(name, holds=(), rank_parts=(HeldPart(MODEL_ID, MODEL_DIGEST, layers, 1, 3, rank, ranks),))


def test_ranks_have_the_model_together() -> None:
    first, second = with_rank("a", 0, 2, (0, 8)), with_rank("b", 1, 2, (0, 6))
    assert missing_layers([first], MODEL) == ((0, 8),)
    assert missing_layers([first, second], MODEL) == ((6, 8),)
    assert missing_layers([first, with_rank("b", 2, 4, (0, 8)), with_rank("c", 3, 4, (0, 8))], MODEL) == ()


def test_a_rank_is_stored_where_it_or_more_of_it_is() -> None:
    half = with_rank("b", 1, 2, (0, 8))
    assert stores_seat(half, MODEL, GROUP.seats[1])
    assert stores_seat(half, MODEL, Seat(B, 2, 4, 3, 4))
    assert not stores_seat(half, MODEL, GROUP.seats[0])
    assert not stores(half, MODEL, 0, 8)
    assert stores_seat(node_card("a"), MODEL, GROUP.seats[0])


def test_a_rank_fetches_its_part_of_the_rows() -> None:
    card = replace(MODEL, row_divided_bytes=400)
    nodes = [node_card("a"), node_card("b", holds=())]
    (whole,) = fetches(card, replace(GROUP, seats=(Seat(B, 0, 8),)), Topology.of(nodes, ()))
    (part,) = fetches(card, GROUP, Topology.of(nodes, ()))
    assert whole.file_bytes - part.file_bytes == 200 + card.head.float_bytes
    assert fetches(card, GROUP, Topology.of([nodes[0], with_rank("b", 1, 2, (0, 8))], ())) == ()


def test_another_rank_copies_what_only_one_node_has() -> None:
    assert spare_copies(GROUP, B, [node_card("a"), with_rank("b", 1, 2, (0, 8))]) == ((0, 8),)
    apart = [with_rank("a", 0, 2, (0, 8)), with_rank("b", 1, 2, (0, 8))]
    assert spare_copies(GROUP, B, apart) == ((0, 8),)
    assert spare_copies(GROUP, A, apart) == ()
    assert spare_copies(GROUP, B, [node_card("a"), node_card("b")]) == ()


async def test_a_copy_that_fails_does_not_delay_others(autojump_clock: MockClock) -> None:
    """Regression test."""
    topology = Topology.of([with_part("b", (0, 6)), with_part("c", (6, 8))], [])
    first, second = (
        Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", DIRECT, 512, 1, (Seat(B, 0, end), Seat(C, end, 8)))
        for end in (6, 5)
    )
    this_node: Any = SimpleNamespace(
        node_id=C,
        until_placed=trio.lowlevel.checkpoint,
        instances=lambda: [SimpleNamespace(placement=each, state="ready") for each in (first, second)],
        mesh=SimpleNamespace(topology=lambda: topology),
        own_card=lambda: topology.by_id[C],
    )
    tried: list[tuple[int, int]] = []

    async def copy(_placement: Placement, start: int, end: int) -> None:
        tried.append((start, end))
        raise Refused("the disk is full")

    with trio.move_on_after(3 * LOOK_SECONDS):
        await keep_spare_copies(this_node, copy, missing_in(topology), lambda _: False)
    assert tried == [(0, 6), (0, 5)]
    with trio.move_on_after(RETRY_SECONDS + 2 * LOOK_SECONDS):
        await keep_spare_copies(this_node, copy, missing_in(topology), lambda _: False)
    assert tried == [(0, 6), (0, 5)] * 3


@pytest.mark.parametrize("cause", ["paused", "has_deleted"])
async def test_a_pause_or_a_deletion_ends_a_copy_and_starts_none(autojump_clock: MockClock, cause: str) -> None:
    topology = Topology.of([with_part("b", (0, 6)), with_part("c", (6, 8))], [])
    own = SimpleNamespace(paused=False, has_deleted=False)
    placement = Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", DIRECT, 512, 1, (Seat(B, 0, 6), Seat(C, 6, 8)))
    this_node: Any = SimpleNamespace(
        node_id=C,
        until_placed=trio.lowlevel.checkpoint,
        instances=lambda: [SimpleNamespace(placement=placement, state="ready")],
        mesh=SimpleNamespace(topology=lambda: topology),
        own_card=lambda: own,
    )
    ended: list[float] = []

    async def copy(*_: object) -> None:
        setattr(own, cause, True)
        try:
            await trio.sleep_forever()
        finally:
            ended.append(trio.current_time())

    with trio.move_on_after(10 * LOOK_SECONDS):
        await keep_spare_copies(this_node, copy, missing_in(topology), lambda _: own.has_deleted)
    assert len(ended) == 1
    assert ended[0] < 5 * LOOK_SECONDS


def test_the_gpus_of_a_machine_count_as_one_copy() -> None:
    further = replace(with_part("b", (3, 6)), main_node_id=A)
    nodes = [with_part("a", (0, 3)), further, with_part("c", (6, 8))]
    assert spare_copies(SPLIT, B, nodes) == ((6, 8),)
    assert spare_copies(SPLIT, C, nodes) == ((0, 3), (3, 6))
    in_common_store = [node_card("a"), node_card("b", main_node_id=A), with_part("c", (6, 8))]
    assert spare_copies(SPLIT, C, in_common_store) == ((0, 3), (3, 6))


def test_a_first_load_shares_a_slow_link_among_its_fetches() -> None:
    nodes = [node_card("a"), with_part("b"), with_part("c")]
    topology = Topology.of(
        nodes, [Link(one, other, 0.003, bandwidth_bytes_per_second=1e6) for one, other in permutations((A, B, C), 2)]
    )
    chosen = plan(topology, MODEL, Workload(512, 1), Constraints(layers=((B, 3), (C, 2))), may_fetch=True).plans[0]
    one, other = fetches(MODEL, chosen.placement, topology)
    assert one.seconds == one.file_bytes / 1e6
    assert load_seconds(replace(chosen, fetches=(one, other)), topology) == one.seconds + other.seconds
