"""One end's state of a link: the path in use, the influence of the peer's choice, and when announced figures change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.ids import NodeId
from meshinfer.mesh.links.path_estimate import DEGRADED_AFTER_SECONDS
from meshinfer.mesh.links.state import LinkInputs, LinkState
from meshinfer.topology.link import CHANNEL_PROBE_BYTES, Link
from meshinfer.wire.messages import LinkReport

WIFI, CABLE = "10.9.0.2", "10.8.0.2"
BOTH = LinkInputs((f"{WIFI}:7000", f"{CABLE}:7000"), None, ("10.9.0.1:7000", "10.8.0.1:7000"))
MIB_A_SECOND = 2.0**20


def measured(link: LinkState, host: str, rtt_seconds: float, rate: float = 0.0, now: float = 0.0) -> None:
    link.paths[host].answered(rtt_seconds, 1e-5, now)
    if rate:
        link.paths[host].add_bandwidth(rate, rate, now)


def link_with_both_paths() -> LinkState:
    link = LinkState(0.0)
    link.set_inputs(BOTH)
    return link


def test_measurements_of_a_path_are_kept_as_long_as_its_address():
    link = link_with_both_paths()
    measured(link, WIFI, 2e-3)
    assert link.choose()
    link.set_inputs(replace(BOTH, addresses=(f"{WIFI}:7000",)))
    assert list(link.paths) == [WIFI]
    assert link.current.rtt.value == 2e-3
    link.set_inputs(replace(BOTH, addresses=(f"{CABLE}:7000",)))
    assert link.host is None
    assert link.current.rtt.value == 0


def test_choosing_a_better_path_is_reported_once():
    link = link_with_both_paths()
    measured(link, WIFI, 2e-3, 5e6)
    assert link.choose()
    measured(link, CABLE, 1e-4, 1e8)
    assert link.choose()
    assert link.host == CABLE
    assert not link.choose()


def test_the_peers_choice_counts_until_this_end_has_chosen():
    link = link_with_both_paths()
    link.peer_chose(WIFI, LinkReport(5e6, 2e-3, 1e-5), 0.0)
    assert link.host == WIFI
    assert link.current.bandwidth_out.value == 5e6
    measured(link, CABLE, 1e-4, 1e8)
    link.choose()
    assert link.host == CABLE
    assert link.current.bandwidth_out.value == 1e8


def test_measurements_are_reset_when_the_peer_chooses_another_path():
    link = LinkState(0.0)
    link.peer_chose(WIFI, LinkReport(5e6, 2e-3, 1e-5), 0.0)
    link.peer_chose(WIFI, LinkReport(0.0, 2e-3, 1e-5), 1.0)  # round trips only: they do not measure bandwidth
    assert link.current.bandwidth_out.value == 5e6
    assert link.current.bulk_at == 0.0
    link.peer_chose(None, LinkReport(0.0, 1e-4, 1e-5), 2.0)
    assert link.host is None
    assert link.current.bandwidth_out.value == 0
    assert link.current.rtt.value == 1e-4


def test_only_new_figures_and_changes_above_a_fifth_are_announced():
    link = LinkState(0.0)
    assert link.update_announced(0.0) == "none"
    reported = link.reported
    reported.answered(1e-3, 1e-5, 0.0)
    assert link.update_announced(0.0) == "first"
    reported.answered(1.1e-3, 1e-5, 1.0)
    assert link.update_announced(1.0) == "none"
    assert link.announced.rtt_seconds == 1e-3
    for now in range(2, 6):
        reported.answered(1.3e-3, 1e-5, now)
    assert link.update_announced(6.0) == "drift"
    reported.add_bandwidth(1e8, 0.0, 7.0)
    assert link.update_announced(7.0) == "first"


def test_a_link_that_stays_bad_is_degraded_until_its_path_changes():
    link = link_with_both_paths()
    measured(link, WIFI, 1e-3, 1e8)
    link.choose()
    link.update_announced(0.0)
    for _ in range(2):
        measured(link, WIFI, 1e-3, 1e7)  # two samples that agree replace the history
    assert link.update_announced(1.0) == "drift"
    assert not link.announced.degraded
    assert link.update_announced(1.0 + DEGRADED_AFTER_SECONDS) == "first"
    assert link.announced.degraded
    measured(link, CABLE, 1e-4, 1e8)
    link.choose()
    link.update_announced(2.0 + DEGRADED_AFTER_SECONDS)
    assert not link.announced.degraded


def test_the_announced_round_trip_excludes_the_transmission_time():
    link = link_with_both_paths()
    measured(link, WIFI, 10e-3, MIB_A_SECOND)
    link.choose()
    link.update_announced(0.0)
    link = link.with_figures(Link(NodeId("a"), NodeId("b"), 5e-3))
    assert link.rtt_seconds == 5e-3
    assert link.bandwidth_bytes_per_second == MIB_A_SECOND
    assert link.channel_rtt_seconds == pytest.approx(10e-3 - CHANNEL_PROBE_BYTES / MIB_A_SECOND)
    assert link.message_seconds == 1e-5
    assert not link.degraded
