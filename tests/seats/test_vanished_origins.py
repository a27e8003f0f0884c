"""A runner is told about an origin that has vanished: once, after some seconds, and only about that one."""

from __future__ import annotations

from meshinfer.base.ids import NodeId
from meshinfer.seats.held_runner import GONE_SECONDS, VanishedOrigins

HERE, AWAY = NodeId("here"), NodeId("away")
BOTH = {HERE, AWAY}


def two() -> VanishedOrigins:
    origins = VanishedOrigins()
    origins.asked(HERE, b"here", 0.0)
    origins.asked(AWAY, b"away", 0.0)
    return origins


def test_a_vanished_origin_is_reported_once():
    origins = two()
    assert origins.vanished(BOTH, 10.0) == []
    assert origins.vanished({HERE}, 9.99 + GONE_SECONDS) == []
    assert origins.vanished({HERE}, 10.0 + GONE_SECONDS) == [b"away"]
    assert origins.vanished({HERE}, 20.0 + GONE_SECONDS) == []


def test_an_origin_that_returns_in_time_is_not_reported():
    origins = two()
    origins.vanished(BOTH, 10.0)
    for now in range(11, 60):
        assert origins.vanished({HERE} if now % int(GONE_SECONDS) else BOTH, float(now)) == []


def test_an_origin_that_asks_for_a_channel_counts_as_alive():
    origins = two()
    origins.vanished({HERE}, 10.0)
    origins.asked(AWAY, b"its next life", 10.0)
    assert origins.vanished({HERE}, 9.0 + GONE_SECONDS) == []
    assert origins.vanished({HERE}, 10.0 + GONE_SECONDS) == [b"its next life"]


def test_a_node_that_was_suspended_itself_reports_no_one():
    origins = two()
    origins.vanished(BOTH, 10.0)
    assert origins.vanished(BOTH, 3600.0) == []
