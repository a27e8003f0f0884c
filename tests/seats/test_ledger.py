"""The ledger of seats: leases, epochs, deadlines. It is pure, so time is a number here."""

from dataclasses import replace

import pytest

from meshinfer.base.errors import BadInput, NoRoom, Refused
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.node.instances import Instance
from meshinfer.seats.epochs import DeletedMeanwhile, StaleEpoch
from meshinfer.seats.held_seat import FAILED_LINGER_SECONDS, MISSING_GRACE_SECONDS, WARM_SECONDS, SeatKey
from meshinfer.seats.ledger import EndRunner, RebindRunner, SeatLedger, StartRunner
from meshinfer.topology.card import SeatReport, SeatState
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.messages import Deletion, SeatRef
from meshinfer.wire.runner_control import ChannelLost, Linked, Listening, Loaded, Loading, RunnerFailed

ME, OTHER = NodeId("me"), NodeId("other")
INSTANCE = InstanceId("1f" * 8)


def placement(context: int = 256) -> Placement:
    seats = (Seat(ME, 0, 4), Seat(OTHER, 4, 8))
    return Placement(ModelId("tiny"), "d" * 64, 8, "pipeline", "libp2p", context, 1, seats)


def ledger(usable: int = 100 * MIB) -> SeatLedger:
    return SeatLedger(ME, usable, lease_seconds=10.0, load_stall_seconds=30.0)


def key(epoch: int = 1) -> SeatKey:
    return SeatKey(INSTANCE, epoch, 0)


def ref(epoch: int = 1, of: Placement | None = None) -> SeatRef:
    return SeatRef(INSTANCE, epoch, (of or placement()).placement_id)


def ready(book: SeatLedger, epoch: int = 1, now: float = 0.0) -> None:
    book.lease(key(epoch), placement(), 60 * MIB, now)
    assert book.commit(ref(epoch), now)[-1] == StartRunner(key(epoch), placement())
    book.runner_said(key(epoch), Loaded(50 * MIB, 60 * MIB, 1.0), now)
    book.runner_said(key(epoch), Linked(epoch), now)
    assert book.reports()[0].state == "ready"


def test_uncommitted_lease_lapses() -> None:
    book = ledger()
    assert book.lease(key(), placement(), 60 * MIB, now=0.0) == 10.0
    assert book.promised_bytes == 60 * MIB
    assert book.next_wakeup() == 10.0
    assert book.tick(9.9) == []
    assert book.promised_bytes == 60 * MIB
    assert book.tick(10.0) == []
    assert book.promised_bytes == 0
    with pytest.raises(Refused, match="holds no lease"):
        book.commit(ref(), now=11.0)


def test_repeated_lease_promises_memory_once() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, now=0.0)
    book.lease(key(), placement(), 60 * MIB, now=5.0)
    assert book.promised_bytes == 60 * MIB
    assert book.next_wakeup() == 15.0


def test_refusal_for_lack_of_memory_has_the_numbers() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, now=0.0)
    with pytest.raises(NoRoom, match=r"need 60\.0 MiB and 40\.0 MiB are free here \(20\.0 MiB short\)"):
        book.lease(SeatKey(InstanceId("other"), 1, 0), placement(512), 60 * MIB, now=0.0)
    assert book.promised_bytes == 60 * MIB
    book.limit_promises(50 * MIB)  # less than what is promised already
    with pytest.raises(NoRoom, match=r"need 60\.0 MiB and 0 B are free here \(60\.0 MiB short\)"):
        book.lease(SeatKey(InstanceId("other"), 1, 0), placement(512), 60 * MIB, now=0.0)


def test_newer_epoch_takes_over_memory_of_the_older() -> None:
    book = ledger()
    ready(book)
    wider = placement(512)
    book.lease(key(2), wider, 90 * MIB, now=1.0)  # 60 + 90 would not fit side by side
    effects = book.commit(ref(2, wider), now=1.0)
    assert effects == [RebindRunner(key(1), key(2), wider)]  # a larger pool needs no new load
    assert [report.epoch for report in book.reports()] == [2]
    assert book.promised_bytes == 90 * MIB


def test_stale_epoch_is_refused_with_the_newest_one() -> None:
    book = ledger()
    ready(book, epoch=3)
    with pytest.raises(StaleEpoch) as refused:
        book.lease(key(2), placement(), MIB, now=1.0)
    assert refused.value.newest == 3
    with pytest.raises(StaleEpoch):  # same epoch, another placement
        book.lease(key(3), placement(512), MIB, now=1.0)
    assert book.reports()[0].state == "ready"
    book.release(ref(3), now=1.0)
    with pytest.raises(StaleEpoch):  # also after it was released
        book.lease(key(3), placement(), MIB, now=2.0)
    assert book.next_epoch(INSTANCE) == 4


def test_release_stops_the_runner_and_returns_freed_bytes() -> None:
    book = ledger()
    ready(book)
    freed, effects = book.release(ref(), now=1.0)
    assert freed == 60 * MIB
    assert [type(effect) for effect in effects] == [EndRunner]
    assert book.reports() == ()
    assert book.release(ref(), now=1.0) == (0, [])


def test_commands_for_an_old_epoch_do_not_affect_the_new_one() -> None:
    """They come from a planner, an origin or a runner that was suspended."""
    book = ledger()
    ready(book)
    book.lease(key(2), placement(512), 60 * MIB, now=1.0)
    book.commit(ref(2, placement(512)), now=1.0)
    before = book.reports()
    with pytest.raises(Refused, match=r"holds no lease for instance .* epoch 1"):
        book.commit(ref(1), now=2.0)
    assert book.release(ref(1), now=2.0) == (0, [])
    assert book.runner_said(key(1), ChannelLost(1, "samples", 1, "late"), 2.0) == []
    assert book.runner_said(key(1), RunnerFailed("internal", "late"), 2.0) == []
    assert book.fail(key(1), "its runner was stopped", 2.0) == []
    assert book.reports() == before


def test_uncommitted_repair_lapses_and_keeps_warm_layers_for_the_next() -> None:
    """The planner died between the leases and the commits."""
    book = ledger()
    ready(book)
    book.runner_said(key(1), ChannelLost(1, "samples", 1, "node other is gone"), 1.0)
    lapses = book.lease(key(2), placement(), 60 * MIB, now=2.0)
    assert [(report.epoch, report.state) for report in book.reports()] == [(1, "cut"), (2, "leased")]
    assert book.tick(2.0 + lapses) == []
    assert [(report.epoch, report.state) for report in book.reports()] == [(1, "cut")]
    with pytest.raises(StaleEpoch):  # other nodes may have seen this epoch, so it is not used again
        book.lease(key(2), placement(512), 60 * MIB, now=13.0)
    book.lease(key(3), placement(), 60 * MIB, now=13.0)
    assert book.commit(ref(3), now=13.1) == [RebindRunner(key(1), key(3), placement())]


def test_deletion_voids_a_repair_that_began_before_it_but_no_later_placing() -> None:
    book = ledger()
    ready(book)
    book.lease(key(2), placement(512), 60 * MIB, now=1.0, begun_epoch=2)
    freed, effects = book.delete(Deletion(INSTANCE, 1))  # the deleting node does not know of the repair
    assert freed == 120 * MIB
    assert effects == [EndRunner(key(1), "deleted")]
    assert book.reports() == ()
    with pytest.raises(Refused, match="holds no lease"):
        book.commit(ref(2, placement(512)), now=1.1)
    for epoch in (2, 3, 9):  # the repair tries again with higher epochs
        with pytest.raises(DeletedMeanwhile, match="was deleted while it was being placed"):
            book.lease(key(epoch), placement(), 60 * MIB, now=1.2, begun_epoch=2)
    begins = book.next_epoch(INSTANCE)
    assert begins > 9
    assert book.lease(key(begins), placement(), 60 * MIB, now=1.3, begun_epoch=begins) == 10.0
    assert book.delete(Deletion(INSTANCE, 1)) == (0, [])  # a late duplicate does not affect the new placing
    assert len(book.reports()) == 1


def test_void_placing_on_a_node_unaware_of_the_deletion_is_not_repaired() -> None:
    book = ledger()
    book.delete(Deletion(INSTANCE, 1))
    with pytest.raises(DeletedMeanwhile):
        book.lease(key(2), placement(), 60 * MIB, now=0.0)
    with pytest.raises(DeletedMeanwhile):  # epoch 2 is cut on the other node; this would be its repair
        book.lease(key(3), placement(), 60 * MIB, now=0.1)


def test_void_lease_does_not_void_a_placing_that_began_after_the_deletion() -> None:
    book = ledger()
    book.delete(Deletion(INSTANCE, 5))
    book.lease(key(7), placement(), 60 * MIB, now=0.0, begun_epoch=7)
    with pytest.raises(DeletedMeanwhile) as refused:
        book.lease(key(1), placement(512), 60 * MIB, now=0.1)
    assert book.lease(key(7), placement(), 60 * MIB, now=0.2, begun_epoch=7) == 10.0
    assert book.delete(refused.value.deletion) == (0, [])  # the refused planner passes the deletion on to its own node
    assert book.commit(ref(7), now=0.3) == [StartRunner(key(7), placement())]


def test_late_deletion_does_not_void_a_placing_that_began_after_it() -> None:
    book = ledger()
    ready(book)
    book.lease(key(3), placement(512), 60 * MIB, now=1.0, begun_epoch=3)  # its planner knows of the deletion
    freed, effects = book.delete(Deletion(INSTANCE, 1))
    assert (freed, [type(effect) for effect in effects]) == (60 * MIB, [EndRunner])
    assert book.lease(key(3), placement(512), 60 * MIB, now=1.1, begun_epoch=3) == 10.0
    assert not book.is_deleted(INSTANCE, 3)


def test_failed_seat_frees_memory_at_once_and_announces_its_error() -> None:
    book = ledger()
    ready(book)
    message = RunnerFailed("corrupt_model", "file x is cut short")
    effects = book.runner_said(key(), message, now=5.0)
    assert [type(effect) for effect in effects] == [EndRunner]
    assert book.promised_bytes == 0
    (report,) = book.reports()
    assert report.state == "failed"
    assert report.error
    book.tick(5.0 + FAILED_LINGER_SECONDS)
    assert book.reports() == ()


def test_loading_fails_only_without_progress() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, now=0.0)
    book.commit(ref(), now=0.0)
    book.runner_said(key(), Loading(10, 100), now=29.0)
    assert book.tick(31.0) == []
    book.runner_said(key(), Loading(10, 100), now=40.0)  # the same count is no progress
    effects = book.tick(59.0)
    assert [type(effect) for effect in effects] == [EndRunner]
    assert "no progress for 30 s" in book.reports()[0].error


def test_a_large_layer_gets_the_time_of_a_slow_disk() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, now=0.0)
    book.commit(ref(), now=0.0)
    book.runner_said(key(), Listening(7, b"certificate"), now=0.5)
    book.runner_said(key(), Loading(10, 10**11, next_bytes=8 * 10**9), now=1.0)
    assert book.tick(81.0) == []
    assert [type(effect) for effect in book.tick(3600.0)] == [EndRunner]


def test_seat_linked_before_loaded_is_not_ready() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, now=0.0)
    book.commit(ref(), now=0.0)
    book.runner_said(key(), Linked(1), now=1.0)
    assert book.reports()[0].state == "loading"
    book.runner_said(key(), Loaded(1, 1, 1.0), now=2.0)
    assert book.reports()[0].state == "ready"


def instance(book: SeatLedger, state: str, epoch: int = 1, of: Placement | None = None, error: str = "") -> Instance:
    own = book.reports()[0]
    other = own if state == "ready" else None
    return Instance(INSTANCE, epoch, of or placement(), state, 1.0, (own, other), error)  # type: ignore[arg-type]


@pytest.mark.parametrize("how", ["its channel broke", "its node is gone", "it failed"])
def test_next_epoch_takes_over_warm_layers_after_another_seat_is_lost(how: str) -> None:
    book = ledger()
    ready(book)
    if how == "its channel broke":
        effects = book.runner_said(key(), ChannelLost(1, "activations", 1, "reset by peer"), now=1.0)
    else:
        live = frozenset({ME}) if how == "its node is gone" else frozenset({ME, OTHER})
        effects = book.view_changed([instance(book, "broken", error="out of memory")], live, now=1.0)
    assert effects == []
    (report,) = book.reports()
    assert report.state == "cut"
    assert report.error
    assert book.promised_bytes == 0

    other_last = Placement(
        ModelId("tiny"), "d" * 64, 8, "pipeline", "libp2p", 256, 1, (Seat(ME, 0, 4), Seat(NodeId("new"), 4, 8))
    )
    book.lease(key(2), other_last, 60 * MIB, now=2.0)
    assert book.commit(ref(2, other_last), now=2.0) == [RebindRunner(key(1), key(2), other_last)]
    (report,) = book.reports()
    assert (report.epoch, report.state, report.progress) == (2, "linking", 1.0)
    assert book.promised_bytes == 60 * MIB
    book.runner_said(key(2), Linked(2), now=3.0)
    assert book.reports()[0].state == "ready"


def test_warm_layers_are_freed_after_a_while() -> None:
    book = ledger()
    ready(book)
    book.runner_said(key(), ChannelLost(1, "activations", 1, "reset by peer"), now=1.0)
    assert book.next_wakeup() == 1.0 + WARM_SECONDS
    assert [type(effect) for effect in book.tick(1.0 + WARM_SECONDS)] == [EndRunner]
    assert book.reports() == ()


def test_warm_layers_are_freed_when_their_memory_is_needed() -> None:
    book = ledger()
    ready(book)
    book.runner_said(key(), ChannelLost(1, "activations", 1, "reset by peer"), now=1.0)
    other = SeatKey(InstanceId("other"), 1, 0)
    book.lease(other, placement(512), 90 * MIB, now=2.0)
    effects = book.commit(SeatRef(other.instance_id, 1, placement(512).placement_id), now=2.0)
    assert effects == [EndRunner(key(), "its memory is needed"), StartRunner(other, placement(512))]


def test_changed_layers_need_a_new_load() -> None:
    changed = Placement(ModelId("tiny"), "d" * 64, 8, "pipeline", "libp2p", 256, 1, (Seat(ME, 0, 8),))
    book = ledger()
    ready(book)
    book.lease(key(2), changed, 60 * MIB, now=2.0)
    effects = book.commit(ref(2, changed), now=2.0)
    assert [type(effect) for effect in effects] == [EndRunner, StartRunner]


def test_seat_missing_from_the_view_has_a_grace_period() -> None:
    book = ledger()
    ready(book)
    live = frozenset({ME, OTHER})
    assert book.view_changed([instance(book, "placing")], live, now=1.0) == []
    assert book.view_changed([instance(book, "ready")], live, now=2.0) == []
    assert book.view_changed([instance(book, "placing")], live, now=3.0) == []
    assert book.tick(3.0 + MISSING_GRACE_SECONDS - 0.1) == []
    assert book.tick(3.0 + MISSING_GRACE_SECONDS) == []
    assert book.reports()[0].state == "cut"


def test_newer_epoch_or_winning_placement_in_the_view_ends_the_seat() -> None:
    live = frozenset({ME, OTHER})
    for newer in ({"epoch": 2}, {"of": placement(512)}):
        book = ledger()
        ready(book)
        effects = book.view_changed([instance(book, "ready", **newer)], live, now=1.0)  # type: ignore[arg-type]
        assert [type(effect) for effect in effects] == [EndRunner], newer


def test_gossip_of_the_next_lease_keeps_the_layers() -> None:
    """The view shows the next epoch as soon as one seat of it is leased, which may be before its commit arrives."""
    book = ledger()
    ready(book)
    book.lease(key(2), placement(), 60 * MIB, now=1.0)
    leased = Instance(INSTANCE, 2, placement(), "placing", 0.0, (None, None))
    assert book.view_changed([leased], frozenset({ME, OTHER}), now=1.0) == []
    assert [(report.epoch, report.state) for report in book.reports()] == [(1, "cut"), (2, "leased")]
    assert book.commit(ref(2), now=1.1) == [RebindRunner(key(1), key(2), placement())]


def rival_won(book: SeatLedger, *, serves: bool) -> Instance:
    """The instance after another placement has won. `serves`: the placement of `book` still has sessions."""
    won = replace(placement(), seats=(Seat(OTHER, 0, 8),))
    superseded = frozenset({(1, placement().placement_id)}) if serves else frozenset[tuple[int, str]]()
    return replace(instance(book, "ready", 2, won), superseded=superseded)


def test_superseded_seat_stays_until_its_sessions_end() -> None:
    book, live = ledger(), frozenset({ME, OTHER})
    ready(book)
    for now in (1.0, 1.0 + WARM_SECONDS, 1000.0):
        assert book.view_changed([rival_won(book, serves=True)], live, now) == []
        assert (book.reports()[0].state, book.promised_bytes) == ("ready", 0)
        assert book.has_superseded_seats
    gone = EndRunner(key(), "epoch 2 took its place")
    assert book.view_changed([rival_won(book, serves=False)], live, now=1001.0) == [gone]
    assert not book.has_superseded_seats


def test_superseded_seat_ends_when_its_memory_is_needed() -> None:
    book, live = ledger(), frozenset({ME, OTHER})
    ready(book)
    book.view_changed([rival_won(book, serves=True)], live, now=1.0)
    other = SeatKey(InstanceId("2f" * 8), 1, 0)
    book.lease(other, placement(512), 60 * MIB, now=2.0)
    wanted = SeatRef(other.instance_id, 1, placement(512).placement_id)
    effects = book.commit(wanted, now=2.0)
    assert effects == [EndRunner(key(), "its memory is needed"), StartRunner(other, placement(512))]


def test_superseded_seat_gets_its_promise_back_when_the_winner_is_lost() -> None:
    book, live = ledger(), frozenset({ME, OTHER})
    ready(book)
    book.view_changed([rival_won(book, serves=True)], live, now=1.0)
    assert book.view_changed([instance(book, "ready")], live, now=2.0) == []
    assert (book.promised_bytes, book.has_superseded_seats) == (60 * MIB, False)


def test_superseded_seat_gets_no_promise_while_its_memory_is_promised_to_another() -> None:
    book, live = ledger(), frozenset({ME, OTHER})
    ready(book)
    book.view_changed([rival_won(book, serves=True)], live, now=1.0)
    other = SeatKey(InstanceId("2f" * 8), 1, 0)
    book.lease(other, placement(512), 90 * MIB, now=2.0)
    assert book.view_changed([instance(book, "ready")], live, now=3.0) == []
    assert (book.promised_bytes, book.has_superseded_seats) == (90 * MIB, True)
    assert book.view_changed([instance(book, "ready")], live, now=12.0) == []  # the lease has lapsed
    assert book.view_changed([instance(book, "ready")], live, now=14.0) == []
    assert (book.promised_bytes, book.has_superseded_seats) == (60 * MIB, False)


def test_layers_kept_for_a_lease_are_freed_if_it_is_never_committed() -> None:
    book = ledger()
    ready(book)
    book.lease(key(2), placement(), 60 * MIB, now=1.0)
    leased = Instance(INSTANCE, 2, placement(), "placing", 0.0, (None, None))
    book.view_changed([leased], frozenset({ME, OTHER}), now=1.0)
    assert book.tick(11.0) == []  # the lease has lapsed
    assert [effect.key for effect in book.tick(1.0 + WARM_SECONDS)] == [key(1)]


def test_lease_ends_with_its_planner_and_keeps_warm_layers_for_the_next() -> None:
    planner = NodeId("planner")
    everyone, left = frozenset({ME, OTHER, planner}), frozenset({ME, OTHER})
    book = ledger()
    ready(book)
    book.lease(key(2), placement(), 60 * MIB, 1.0, planner=planner)
    leased = Instance(INSTANCE, 2, placement(), "placing", 0.0, (None, None))
    assert book.view_changed([leased], everyone, now=1.0) == []
    assert [(report.epoch, report.state) for report in book.reports()] == [(1, "cut"), (2, "leased")]
    assert book.view_changed([leased], left, now=1.5) == [], "the view may still show the leases of other nodes"
    assert [(report.epoch, report.state) for report in book.reports()] == [(1, "cut")]
    book.lease(key(3), placement(), 60 * MIB, now=2.0)
    assert book.commit(ref(3), now=2.1) == [RebindRunner(key(1), key(3), placement())]


def test_committed_seat_is_cut_when_the_planner_dies_before_committing_all() -> None:
    planner = NodeId("planner")
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 1.0, planner=planner)
    book.commit(ref(), now=1.0)
    book.runner_said(key(), Loaded(50 * MIB, 60 * MIB, 1.0), now=1.2)
    own = book.reports()[0]
    other = replace(own, seat_index=1, state="leased")
    half = Instance(INSTANCE, 1, placement(), "loading", 0.5, (own, other))
    book.view_changed([half], frozenset({ME, OTHER, planner}), now=1.3)
    assert book.reports()[0].state == "linking"
    book.view_changed([half], frozenset({ME, OTHER}), now=1.4)
    assert book.reports()[0].state == "cut"


def test_loss_of_the_planner_after_all_commits_does_no_harm() -> None:
    planner = NodeId("planner")
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 1.0, planner=planner)
    book.commit(ref(), now=1.0)
    book.runner_said(key(), Loaded(50 * MIB, 60 * MIB, 1.0), now=1.2)
    own = book.reports()[0]
    loading = Instance(INSTANCE, 1, placement(), "loading", 0.5, (own, replace(own, seat_index=1)))
    book.view_changed([loading], frozenset({ME, OTHER, planner}), now=1.3)
    unseen = Instance(INSTANCE, 1, placement(), "placing", 0.5, (own, None))
    book.view_changed([unseen], frozenset({ME, OTHER}), now=1.4)
    assert book.reports()[0].state == "linking", "the other seat's report is only late"


def test_seats_of_other_nodes_are_refused() -> None:
    with pytest.raises(BadInput, match="not this node's"):
        ledger().lease(SeatKey(INSTANCE, 1, 1), placement(), 1, now=0.0)
    with pytest.raises(BadInput, match="not this node's"):
        ledger().lease(SeatKey(INSTANCE, 1, 7), placement(), 1, now=0.0)


def with_other_seat(other: SeatState, epoch: int = 1) -> Instance:
    """The instance while this node's seat is linking and the other seat is in state `other`."""
    states: tuple[SeatState, ...] = ("linking", other)
    reports = tuple(
        SeatReport(INSTANCE, epoch, placement().placement_id, index, state, 0.5, MIB, 0, 0)
        for index, state in enumerate(states)
    )
    return Instance(INSTANCE, epoch, placement(), "loading", 0.5, reports)


@pytest.mark.parametrize("state", ["leased", "loading"])
def test_deadline_for_linking_starts_when_all_other_seats_have_loaded(
    state: SeatState,
) -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 0.0)
    book.commit(ref(), 0.0)
    assert book.view_changed([with_other_seat(state)], frozenset((ME, OTHER)), 1.0) == []
    book.runner_said(key(), Loaded(50 * MIB, 60 * MIB, 1.0), 2.0)
    assert book.next_wakeup() is None
    assert book.tick(3600.0) == []
    assert book.view_changed([with_other_seat("loading")], frozenset((ME, OTHER)), 3600.0) == []
    assert book.view_changed([with_other_seat("linking")], frozenset((ME, OTHER)), 3601.0) == []
    assert book.next_wakeup() == 3631.0
    assert book.tick(3630.9) == []
    assert [type(effect) for effect in book.tick(3631.0)] == [EndRunner]
    assert "while linking" in book.reports()[0].error


def test_deadline_for_loading_does_not_depend_on_other_seats() -> None:
    book = ledger()
    book.lease(key(), placement(), 60 * MIB, 0.0)
    book.commit(ref(), 0.0)
    assert book.view_changed([with_other_seat("loading")], frozenset((ME, OTHER)), 1.0) == []
    assert book.view_changed([with_other_seat("linking")], frozenset((ME, OTHER)), 20.0) == []
    assert [type(effect) for effect in book.tick(30.0)] == [EndRunner]
    assert "while loading" in book.reports()[0].error


def test_messages_about_an_old_epoch_are_ignored_after_a_rebinding() -> None:
    """During a long step, a runner may report the end of a channel only after it was rebound to the next epoch."""
    book = ledger()
    ready(book)
    book.runner_said(key(1), ChannelLost(1, "samples", 1, "the peer closed it"), now=1.0)
    book.lease(key(2), placement(), 60 * MIB, now=1.1)
    assert book.commit(ref(2), now=1.1) == [RebindRunner(key(1), key(2), placement())]
    for late in (ChannelLost(1, "activations", 1, "the peer closed it"), Linked(1)):
        assert book.runner_said(key(2), late, now=1.2) == []
        assert book.reports()[0].state == "linking"
    book.runner_said(key(2), Linked(2), now=1.3)
    assert book.reports()[0].state == "ready"
    book.runner_said(key(2), ChannelLost(2, "activations", 1, "the peer closed it"), now=1.4)
    assert book.reports()[0].state == "cut"


def test_next_epoch_takes_over_a_load_in_progress() -> None:
    """This happens if two nodes plan, or if a planner does not see its first placement yet."""
    book = ledger()
    book.lease(key(1), placement(), 60 * MIB, now=0.0)
    book.commit(ref(1), now=0.0)
    book.runner_said(key(1), Listening(7, b"certificate"), 0.5)
    book.runner_said(key(1), Loading(30, 60), 0.6)
    assert book.view_changed([instance(book, "placing", epoch=2)], frozenset({ME, OTHER}), now=0.7) == []
    assert book.lease(key(2), placement(), 60 * MIB, now=0.8) > 0
    assert book.commit(ref(2), now=0.9) == [RebindRunner(key(1), key(2), placement())]
    (report,) = book.reports()
    assert (report.epoch, report.state, report.progress) == (2, "loading", 0.5)
    assert book.promised_bytes == 60 * MIB
    stalls = book.next_wakeup()
    book.lease(key(3), placement(), 60 * MIB, now=5.0)
    book.commit(ref(3), now=5.0)
    assert book.next_wakeup() == stalls, "a new epoch does not restart the deadline of a load that hangs"


def loading(book: SeatLedger) -> None:
    """Start loading at 0 s; half is loaded at 0.6 s."""
    book.lease(key(1), placement(), 60 * MIB, now=0.0)
    book.commit(ref(1), now=0.0)
    book.runner_said(key(1), Listening(7, b"certificate"), 0.5)
    book.runner_said(key(1), Loading(30, 60), 0.6)


def test_fetched_files_do_not_count_as_loaded() -> None:
    book = ledger()
    book.lease(key(1), placement(), 60 * MIB, now=0.0)
    book.commit(ref(1), now=0.0)
    book.files_progressed(key(1), "fetch", 60, 60, 0.4)  # all files were fetched from a peer
    book.runner_said(key(1), Listening(7, b"certificate"), 0.5)
    assert book.reports()[0].progress == 0.95
    lose_the_other(book, now=1.0)
    assert book.reports()[0].loads


def lose_the_other(book: SeatLedger, now: float) -> None:
    assert book.view_changed([instance(book, "broken")], frozenset({ME}), now) == []
    assert [report.state for report in book.reports()] == ["cut"]


@pytest.mark.parametrize("is_complete", [False, True])
def test_load_continues_after_another_seat_is_lost_and_the_next_epoch_takes_it_over(is_complete: bool) -> None:
    book = ledger()
    loading(book)
    lose_the_other(book, now=1.0)
    assert (book.reports()[0].loads, book.promised_bytes) == (True, 0)
    if is_complete:
        book.runner_said(key(1), Loaded(50 * MIB, 60 * MIB, 1.0), 1.5)
        book.runner_said(key(1), Linked(1), 1.6)  # with the remaining seats
        assert (book.reports()[0].state, book.reports()[0].loads) == ("cut", False)
    else:
        book.runner_said(key(1), Loading(45, 60), 1.5)
        assert book.reports()[0].progress == 0.75
    book.lease(key(2), placement(), 60 * MIB, now=2.0)
    assert book.commit(ref(2), now=2.0) == [RebindRunner(key(1), key(2), placement())]
    assert (book.reports()[0].state, book.promised_bytes) == ("linking" if is_complete else "loading", 60 * MIB)
    book.runner_said(key(2), Loaded(50 * MIB, 60 * MIB, 1.0), 3.0)
    assert book.reports()[0].state == "linking"
    book.runner_said(key(2), Linked(2), 3.0)
    assert book.reports()[0].state == "ready"


def test_cut_seat_whose_load_stalls_fails() -> None:
    book = ledger()
    loading(book)
    lose_the_other(book, now=15.0)
    assert book.next_wakeup() == 30.6, "earlier than the end of WARM_SECONDS"
    assert [type(effect) for effect in book.tick(30.6)] == [EndRunner]
    assert (book.reports()[0].state, book.reports()[0].error) == ("failed", "no progress for 30 s while cut")


def test_cut_seat_whose_load_fails_reports_the_error() -> None:
    book = ledger()
    loading(book)
    lose_the_other(book, now=1.0)
    effects = book.runner_said(key(1), RunnerFailed("corrupt_model", "file x is cut short"), 2.0)
    assert [type(effect) for effect in effects] == [EndRunner]
    assert (book.reports()[0].state, book.reports()[0].error_code) == ("failed", "corrupt_model")


def test_cut_seat_that_is_loading_ends_when_its_memory_is_needed_or_after_a_while() -> None:
    for needs_memory in (True, False):
        book = ledger()
        loading(book)
        lose_the_other(book, now=1.0)
        if needs_memory:
            other = SeatKey(InstanceId("other"), 1, 0)
            book.lease(other, placement(512), 90 * MIB, now=2.0)
            effects = book.commit(SeatRef(other.instance_id, 1, placement(512).placement_id), now=2.0)
            assert effects == [EndRunner(key(), "its memory is needed"), StartRunner(other, placement(512))]
        else:
            assert book.next_wakeup() == 1.0 + WARM_SECONDS
            assert [type(effect) for effect in book.tick(1.0 + WARM_SECONDS)] == [EndRunner]
            assert book.reports() == ()


def test_seat_without_a_running_process_is_dropped_when_another_is_lost() -> None:
    book = ledger()
    book.lease(key(1), placement(), 60 * MIB, now=0.0)
    book.commit(ref(1), now=0.0)
    effects = book.view_changed([instance(book, "broken")], frozenset({ME}), 1.0)
    assert [type(effect) for effect in effects] == [EndRunner]
    assert book.reports() == ()


def test_layers_taken_over_by_a_failed_repair_are_kept_for_the_next() -> None:
    book = ledger()
    ready(book)
    book.runner_said(key(1), ChannelLost(1, "activations", 1, "reset by peer"), now=1.0)
    book.lease(key(2), placement(), 60 * MIB, now=2.0)
    book.commit(ref(2), now=2.0)
    failed = replace(ref(2), keeps_layers=True)
    assert book.release(failed, now=3.0) == (60 * MIB, [])
    assert ([(report.epoch, report.state) for report in book.reports()], book.promised_bytes) == ([(2, "cut")], 0)
    book.lease(key(3), placement(), 60 * MIB, now=4.0)
    assert book.commit(ref(3), now=4.0) == [RebindRunner(key(2), key(3), placement())]
    book.release(replace(ref(3), keeps_layers=True), now=5.0)
    assert [effect.key for effect in book.tick(5.0 + WARM_SECONDS)] == [key(3)], "as long as any cut seat"


def test_lease_of_a_failed_repair_is_released() -> None:
    book = ledger()
    ready(book)
    book.runner_said(key(1), ChannelLost(1, "activations", 1, "reset by peer"), now=1.0)
    book.lease(key(2), placement(), 60 * MIB, now=2.0)
    assert book.release(replace(ref(2), keeps_layers=True), now=3.0) == (60 * MIB, [])
    assert [(report.epoch, report.state) for report in book.reports()] == [(1, "cut")]


def on_gpu(book: SeatLedger, instance: str, gpu_mib: int) -> SeatRef:
    """Lease a seat that needs 10 MiB of RAM and that much of a GPU."""
    book.lease(SeatKey(InstanceId(instance * 8), 1, 0), placement(), 10 * MIB, 0.0, pools={"Vulkan0": gpu_mib * MIB})
    return SeatRef(InstanceId(instance * 8), 1, placement().placement_id)


def test_a_seat_gets_its_memory_in_all_pools_or_in_none() -> None:
    book = ledger()
    book.limit_promises(100 * MIB, {"Vulkan0": 50 * MIB})
    first = on_gpu(book, "aa", 40)
    with pytest.raises(NoRoom, match=r"10\S* MiB are free in this node's Vulkan0"):
        on_gpu(book, "bb", 20)
    assert [(each.promised_bytes, each.pool_bytes) for each in book.reports()] == [(10 * MIB, (("Vulkan0", 40 * MIB),))]
    book.release(first, 0.0)
    on_gpu(book, "bb", 50)


def test_a_pool_that_the_node_lacks_has_no_room() -> None:
    with pytest.raises(NoRoom, match="Vulkan0"):
        on_gpu(ledger(), "aa", 1)


def test_warm_layers_give_way_only_in_the_pool_that_is_needed() -> None:
    book = ledger()
    book.limit_promises(100 * MIB, {"Vulkan0": 50 * MIB})
    ready(book)
    cut = on_gpu(book, "aa", 40)
    book.commit(cut, 0.0)
    book.runner_said(SeatKey(cut.instance_id, 1, 0), Loaded(MIB, MIB, 1.0), 0.0)
    for each in (ref(), cut):
        book.release(replace(each, keeps_layers=True), 0.0)
    assert not any(each.pool_bytes for each in book.reports())
    effects = book.commit(on_gpu(book, "bb", 20), 0.0)
    assert [each.key.instance_id for each in effects if isinstance(each, EndRunner)] == [cut.instance_id]


def test_a_runner_is_not_reused_for_another_engine() -> None:
    book, other = ledger(), replace(placement(), engine="llama")
    ready(book)
    book.lease(key(2), other, 60 * MIB, 0.0)
    assert [type(each) for each in book.commit(ref(2, other), 0.0)] == [EndRunner, StartRunner]


@pytest.mark.parametrize(("engine", "effect"), [("mlx", RebindRunner), ("llama", StartRunner)])
def test_only_mlx_frees_an_mtp_head_without_a_new_runner(engine: str, effect: type) -> None:
    book, plain = ledger(), replace(placement(), seats=(Seat(ME, 0, 8),), engine=engine)
    book.lease(key(), replace(plain, mtp=True), 60 * MIB, 0.0)
    book.commit(ref(1, plain), 0.0)
    book.runner_said(key(), Loaded(50 * MIB, 60 * MIB, 1.0), 0.0)
    book.runner_said(key(), Linked(1), 0.0)
    book.lease(key(2), plain, 50 * MIB, 1.0)
    assert isinstance(book.commit(ref(2, plain), 1.0)[-1], effect)
