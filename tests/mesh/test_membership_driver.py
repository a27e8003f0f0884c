"""A standstill of this node's event loop is reported before any other event, once, and with its length."""

from __future__ import annotations

import pytest
from trio.testing import wait_all_tasks_blocked

from meshinfer.base.ids import NodeId
from meshinfer.mesh import membership_driver
from meshinfer.mesh.membership import Membership
from meshinfer.mesh.membership_driver import HELD_DEAD_SECONDS, TICK_SECONDS, MembershipDriver
from meshinfer.mesh.membership_events import Blamed, Connected, Effect, Event, Late, TimePassed

N = NodeId("n")


class RecordingMembership(Membership):
    """Records all events except `TimePassed`."""

    def __init__(self) -> None:
        super().__init__()
        self.heard: list[Event] = []

    def handle(self, event: Event, now: float) -> list[Effect]:
        if not isinstance(event, TimePassed):
            self.heard.append(event)
        return super().handle(event, now)


def lateness(event: Event) -> float:
    assert isinstance(event, Late)
    return event.seconds


async def test_a_standstill_is_reported_before_the_next_event(mock_clock, nursery) -> None:
    membership = RecordingMembership()
    driver = MembershipDriver(membership, lambda _effect: None)
    nursery.start_soon(driver.run)
    await wait_all_tasks_blocked()
    driver.tell(Connected(N))
    mock_clock.jump(10.0)
    driver.tell(Blamed(N))
    driver.tell(Blamed(N))
    connected, late, *rest = membership.heard
    assert connected == Connected(N)
    assert lateness(late) == pytest.approx(10.0 - TICK_SECONDS)
    assert rest == [Blamed(N), Blamed(N)]
    assert driver.is_resuming()


async def test_suspension_of_the_machine_is_a_standstill(monkeypatch, mock_clock, nursery) -> None:
    suspended = 5.0
    monkeypatch.setattr(membership_driver, "suspended_seconds", lambda: suspended)
    membership = RecordingMembership()
    driver = MembershipDriver(membership, lambda _effect: None)
    nursery.start_soon(driver.run)
    await wait_all_tasks_blocked()
    suspended += HELD_DEAD_SECONDS
    driver.tell(TimePassed())
    assert [lateness(event) for event in membership.heard] == [pytest.approx(HELD_DEAD_SECONDS)]


async def test_no_standstill_is_reported_before_run(mock_clock) -> None:
    membership = RecordingMembership()
    driver = MembershipDriver(membership, lambda _effect: None)
    mock_clock.jump(60.0)
    driver.tell(Connected(N))
    assert membership.heard == [Connected(N)]
    assert not driver.is_resuming()
