"""The tables of a seat's roles and states, and the memory that follows from them."""

from itertools import product
from typing import get_args

import pytest

from meshinfer.node.instances import AHEAD
from meshinfer.seats.held_seat import AHEAD_SECONDS, FAILED_LINGER_SECONDS, HeldSeat, SeatKey
from meshinfer.seats.memory_budget import MemoryBudget
from meshinfer.seats.seat_states import NEXT_STATE, ROLES, SeatEvent, SeatRole
from meshinfer.topology.card import SeatState
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.wire.runner_control import Loaded
from tests.seats.test_ledger import INSTANCE, key, placement

READY: tuple[SeatEvent, ...] = ("commit", "loaded", "linked")
STANDBY_KEY = SeatKey.of_standby(INSTANCE, 0)


def after(of: SeatKey, *events: SeatEvent) -> HeldSeat:
    seat = HeldSeat.leased(of, placement(), {MAIN_POOL: 10}, now=0.0)
    for event in events:
        seat.apply(event)
    return seat


def test_every_role_and_state_has_a_row_and_every_state_is_reached() -> None:
    assert ROLES.keys() == set(get_args(SeatRole))
    reached = {after(key(), *events).state for events in product(get_args(SeatEvent), repeat=3)}
    assert reached == NEXT_STATE.keys() == set(get_args(SeatState))


@pytest.mark.parametrize(
    ("of", "events", "expected"),
    [
        (key(), READY, ("serving", "ready", 10, 0)),
        (key(), (*READY, "supersede"), ("superseded", "ready", 0, 10)),
        (key(), (*READY, "supersede", "reinstate"), ("serving", "ready", 10, 0)),
        (key(), (*READY, "supersede", "cut", "reinstate"), ("serving", "cut", 0, 10)),
        (key(), ("commit", "cut", "loaded", "linked"), ("serving", "cut", 0, 10)),
        (key(), ("commit", "cut", "fail", "cut"), ("serving", "failed", 0, 0)),
        (key(AHEAD), ("commit", "loaded"), ("ahead", "linking", 10, 0)),
        (STANDBY_KEY, ("commit", "loaded"), ("standby", "linking", 0, 10)),
    ],
)
def test_memory_follows_role_and_state(
    of: SeatKey, events: tuple[SeatEvent, ...], expected: tuple[object, ...]
) -> None:
    seat = after(of, *events)
    assert (seat.role, seat.state, seat.promised_bytes, seat.warm_bytes) == expected


@pytest.mark.parametrize(("usable", "count"), [(40, 0), (39, 1), (20, 2), (10, 3), (0, 3)])
def test_standbys_give_way_first_and_promised_seats_never(usable: int, count: int) -> None:
    order = [after(STANDBY_KEY, "commit"), after(key(1), *READY, "cut"), after(key(2), *READY, "supersede")]
    seats = [after(key(3), *READY), *reversed(order)]
    assert MemoryBudget({MAIN_POOL: usable}, seats).to_evict(seats) == order[:count]


def test_a_seat_loaded_ahead_waits_as_long_as_its_lease_is_renewed() -> None:
    seat = after(key(AHEAD), "commit")
    seat.hear(Loaded(10, 10, 1.0), now=1.0)
    seat.renew(None, lease_seconds=5.0, now=100.0)
    assert [at for at, _ in seat.deadlines(stall_seconds=60.0)] == [100.0 + AHEAD_SECONDS]


def test_a_missing_neighbour_does_not_shorten_the_report_of_a_failure() -> None:
    seat = after(key(), *READY)
    seat.alone_since = 0.0
    seat.fail("out of memory", "", now=0.0)
    assert [at for at, _ in seat.deadlines(stall_seconds=60.0)] == [FAILED_LINGER_SECONDS]
