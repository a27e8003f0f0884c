"""Seats that are loaded ahead of their epoch: the next epoch takes them over, the present one is not affected."""

from dataclasses import replace

import pytest

from meshinfer.base.errors import NoRoom, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.node.instances import AHEAD, Instance
from meshinfer.seats.epochs import DeletedMeanwhile
from meshinfer.seats.held_seat import AHEAD_SECONDS, SeatKey
from meshinfer.seats.ledger import EndRunner, RebindRunner, SeatLedger, StartRunner
from meshinfer.topology.card import SeatReport, SeatState
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.messages import Deletion, SeatRef
from meshinfer.wire.runner_control import Linked, Listening, Loaded, Loading
from tests.seats.test_ledger import INSTANCE, ME, OTHER, ledger, placement

LEAVER = NodeId("leaver")
PRESENT = replace(placement(), seats=(Seat(LEAVER, 0, 4), Seat(OTHER, 4, 8)))
"""The placement that serves meanwhile, as epoch 3: the leaving node still has the seat that this node loads."""
LIVE = frozenset((ME, OTHER, LEAVER))


def present(epoch: int = 3, of: Placement = PRESENT) -> Instance:
    return Instance(INSTANCE, epoch, of, "ready", 1.0, (None, None))


def key(epoch: int = AHEAD) -> SeatKey:
    return SeatKey(INSTANCE, epoch, 0)


def ref(epoch: int = AHEAD) -> SeatRef:
    return SeatRef(INSTANCE, epoch, placement().placement_id)


def loaded_ahead() -> SeatLedger:
    """A ledger with a seat that was loaded for epoch 4 from 0 s on."""
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 0.0, begun_epoch=4)
    assert book.commit(ref(), 0.0) == [StartRunner(key(), placement())]
    book.runner_said(key(), Loaded(50 * MIB, 60 * MIB, 1.0), 1.0)
    assert book.view_changed([present()], LIVE, 1.0) == [], "the present epoch has a higher number but does not end it"
    return book


def test_next_epoch_takes_over_the_layers_and_their_memory() -> None:
    book = loaded_ahead()
    book.lease(key(4), placement(), 60 * MIB, 2.0, begun_epoch=4)  # 60 + 60 would not fit side by side
    assert book.commit(ref(4), 2.0) == [RebindRunner(key(), key(4), placement())]
    assert book.promised_bytes == 60 * MIB
    assert [(report.epoch, report.state) for report in book.reports()] == [(4, "linking")]


def test_next_epoch_takes_over_a_load_in_progress() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 0.0, begun_epoch=4)
    book.commit(ref(), 0.0)
    book.runner_said(key(), Listening(7, b"certificate"), 0.5)
    book.runner_said(key(), Loading(30, 60), 1.0)
    book.lease(key(4), placement(), 60 * MIB, 2.0, begun_epoch=4)
    assert book.commit(ref(4), 2.0) == [RebindRunner(key(), key(4), placement())]
    assert [(report.epoch, report.state, report.progress) for report in book.reports()] == [(4, "loading", 0.5)]
    book.runner_said(key(4), Linked(4), 2.5)
    assert book.reports()[0].state == "loading"
    book.runner_said(key(4), Loaded(50 * MIB, 60 * MIB, 1.0), 3.0)
    assert book.reports()[0].state == "ready"


def test_seat_without_a_running_process_is_started_again() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 0.0, begun_epoch=4)
    book.commit(ref(), 0.0)
    book.lease(key(4), placement(), 60 * MIB, 2.0, begun_epoch=4)
    effects = book.commit(ref(4), 2.0)
    assert effects == [EndRunner(key(), "epoch 4 took its place"), StartRunner(key(4), placement())]


def test_seat_lapses_if_no_epoch_uses_it() -> None:
    book = loaded_ahead()
    assert book.next_wakeup() == AHEAD_SECONDS
    assert book.tick(AHEAD_SECONDS - 0.1) == []
    assert [type(effect) for effect in book.tick(AHEAD_SECONDS)] == [EndRunner]
    assert book.promised_bytes == 0


def reports(epoch: int, *states: SeatState) -> tuple[SeatReport, ...]:
    return tuple(
        SeatReport(INSTANCE, epoch, PRESENT.placement_id, index, state, 0.0, MIB, 0, 0)
        for index, state in enumerate(states)
    )


def test_seat_ends_when_its_epoch_does_not_use_it() -> None:
    book = loaded_ahead()
    made = replace(present(4), reports=reports(4, "loading", "linking"))
    assert [type(effect) for effect in book.view_changed([made], LIVE, 2.0)] == [EndRunner]


def test_incomplete_epoch_does_not_end_the_seat() -> None:
    book = loaded_ahead()
    tried = replace(present(4), state="loading", reports=reports(4, "leased", "loading"))
    assert book.view_changed([tried], LIVE, 2.0) == []
    assert book.view_changed([replace(tried, reports=(tried.reports[0], None))], LIVE, 2.0) == []


def test_repair_uses_the_seat_after_the_leaving_node_is_lost() -> None:
    book = loaded_ahead()
    broken = replace(present(), state="broken")
    assert book.view_changed([broken], LIVE - {LEAVER}, 2.0) == []
    book.lease(key(7), placement(), 60 * MIB, 3.0, begun_epoch=4)
    assert book.commit(ref(7), 3.0) == [RebindRunner(key(), key(7), placement())]


def test_deletion_ends_the_seat() -> None:
    book = loaded_ahead()
    freed, effects = book.delete(Deletion(INSTANCE, 3))
    assert (freed, [type(effect) for effect in effects]) == (60 * MIB, [EndRunner])
    with pytest.raises(DeletedMeanwhile):
        book.lease(key(), placement(), 60 * MIB, 2.0, begun_epoch=4)


def test_lease_needs_free_memory_and_a_free_seat() -> None:
    book = loaded_ahead()
    with pytest.raises(Refused, match="belongs to another placement"):
        book.lease(key(), placement(512), MIB, 2.0, begun_epoch=4)
    turned = replace(placement(), seats=(Seat(OTHER, 0, 4), Seat(ME, 4, 8)))
    with pytest.raises(NoRoom):
        book.lease(SeatKey(INSTANCE, AHEAD, 1), turned, 60 * MIB, 2.0, begun_epoch=4)
