"""Back-off for runners that failed. It is pure, so time is a number here."""

from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.failover.failed_runners import (
    FORGOTTEN_SECONDS,
    LONGEST_REST_SECONDS,
    SERVED_SECONDS,
    FailedRunners,
)
from meshinfer.node.instances import Instance
from meshinfer.seats.held_seat import WARM_SECONDS
from meshinfer.topology.card import SeatReport, SeatState
from meshinfer.topology.placement import Placement, Seat

ADA, BEA = NodeId("ada"), NodeId("bea")
INSTANCE = InstanceId("1f" * 8)
PLACEMENT = Placement(ModelId("tiny"), "d" * 64, 8, "pipeline", "libp2p", 256, 1, (Seat(ADA, 0, 4), Seat(BEA, 4, 8)))


def seen(epoch: int, state: SeatState = "failed", code: str = "", step_seconds: float = 0.0) -> Instance:
    """A broken instance with the seat of ada in `state`."""

    def report(index: int, state: SeatState) -> SeatReport:
        return SeatReport(
            instance_id=INSTANCE,
            epoch=epoch,
            placement_id=PLACEMENT.placement_id,
            seat_index=index,
            state=state,
            progress=1.0,
            promised_bytes=0,
            resident_bytes=0,
            sessions=0,
            step_seconds=step_seconds if index == 0 else 0.0,
            error="killed" if state == "failed" else "",
            error_code=code,
        )

    return Instance(INSTANCE, epoch, PLACEMENT, "broken", 1.0, (report(0, state), report(1, "cut")))


def backoffs(book: FailedRunners, now: float) -> list[float]:
    return [rest.seconds for rest in book.rests(INSTANCE, now)]


def test_first_failure_has_no_backoff_and_later_ones_double_it() -> None:
    book, now, waits = FailedRunners(), 100.0, []
    for epoch in range(1, 9):
        book.learn(seen(epoch), now)
        book.learn(seen(epoch), now + 0.1)  # the same failure, reported twice
        assert book.troubled(INSTANCE, now) == ({ADA} if epoch > 1 else set())
        wait = backoffs(book, now)
        waits += wait
        now += wait[0] if wait else 0.5
        assert backoffs(book, now) == [], "it may be tried again"
    assert waits == [2.0, 4.0, 8.0, *[LONGEST_REST_SECONDS] * 4]
    assert LONGEST_REST_SECONDS < WARM_SECONDS, "the other nodes keep their layers during each back-off"
    assert book.troubled(InstanceId("2e" * 8), now) == set(), "other instances are not affected"


def test_backoff_names_the_node_and_the_error() -> None:
    book = FailedRunners()
    book.learn(seen(1), 0.0)
    book.learn(seen(2), 1.0)
    (rest,) = book.rests(INSTANCE, 1.5)
    assert (rest.node_id, rest.failures, rest.error, rest.seconds) == (ADA, 2, "killed", 1.5)


def test_failures_are_forgotten_after_the_seat_has_served() -> None:
    def troubled(later: float, step_seconds: float, state: SeatState) -> bool:
        book = FailedRunners()
        for epoch in (1, 2, 3):
            book.learn(seen(epoch), 0.0)
        book.learn(seen(4, state, step_seconds=step_seconds), later)
        return bool(book.troubled(INSTANCE, later))

    for state in ("cut", "failed"):
        assert not troubled(SERVED_SECONDS, 0.01, state), "it ran steps for long enough"
        assert troubled(SERVED_SECONDS - 1, 0.01, state), "it ran steps, but not for long enough"
        assert troubled(SERVED_SECONDS, 0.0, state), "it ran no step"
    assert not troubled(FORGOTTEN_SECONDS, 0.0, "cut")


def test_damaged_file_moves_the_seat_at_once_without_backoff() -> None:
    """Each client gets the error at once, and the file may be repaired at any moment."""
    book = FailedRunners()
    for epoch in (1, 2, 3):
        book.learn(seen(epoch, code="corrupt_model"), float(epoch))
        assert book.troubled(INSTANCE, float(epoch)) == {ADA}
        assert book.rests(INSTANCE, float(epoch)) == ()


def test_failures_expire() -> None:
    book = FailedRunners()
    for epoch in (1, 2):
        book.learn(seen(epoch), 0.0)
    assert book.troubled(INSTANCE, FORGOTTEN_SECONDS - 1) == {ADA}
    assert book.troubled(INSTANCE, FORGOTTEN_SECONDS) == set(), "without any call in between"
