"""How often a node repeats its announcement: rarely in a quiet mesh, often while it is unsettled."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.announcement import (
    PERIOD_SECONDS,
    QUIET_PERIOD_SECONDS,
    SETTLE_SECONDS,
    AnnouncementInterval,
)
from meshinfer.mesh.membership import FailureTimeouts
from meshinfer.mesh.view import Bounds

CARD = node_card(NodeId("n"))
LONG_AGO, NOW = 0.0, 1000.0


def quiet_pace() -> AnnouncementInterval:
    """The pace of a node that just announced `CARD`, long after the last change."""
    pace = AnnouncementInterval(CARD, LONG_AGO)
    pace.announced(CARD, NOW)
    return pace


def test_a_quiet_mesh_has_the_long_interval():
    assert quiet_pace().due(replace(CARD, version=CARD.version + 1), 1, NOW) == NOW + QUIET_PERIOD_SECONDS


def test_a_change_anywhere_shortens_the_interval_for_a_while():
    pace = quiet_pace()
    pace.unsettle(NOW + 1)
    assert pace.due(CARD, 1, NOW + 1) == NOW + PERIOD_SECONDS
    assert pace.due(CARD, 1, NOW + 1 + SETTLE_SECONDS) == NOW + QUIET_PERIOD_SECONDS


@pytest.mark.parametrize("drift", [{"load": 0.5}, {"version": 9, "load": 0.5}])
def test_drifting_card_figures_are_announced_within_a_period(drift: dict[str, float]):
    pace = quiet_pace()
    drifted = replace(CARD, **drift)
    assert pace.due(drifted, 1, NOW + 1) == NOW + PERIOD_SECONDS
    pace.announced(drifted, NOW + PERIOD_SECONDS)
    assert pace.due(drifted, 1, NOW + PERIOD_SECONDS) == NOW + PERIOD_SECONDS + QUIET_PERIOD_SECONDS


def test_drifting_link_figures_are_announced_within_a_period():
    pace = quiet_pace()
    pace.drifted()
    assert pace.due(CARD, 1, NOW + 1) == NOW + PERIOD_SECONDS
    pace.announced(CARD, NOW + PERIOD_SECONDS)
    assert pace.due(CARD, 1, NOW + PERIOD_SECONDS) == NOW + PERIOD_SECONDS + QUIET_PERIOD_SECONDS


@pytest.mark.parametrize("rarity", [1.0, 4.0])
def test_an_announcement_survives_the_loss_of_two_successors(rarity: float):
    bounds = Bounds()
    assert 3 * (quiet_pace().due(CARD, rarity, NOW) - NOW) < bounds.lifetime_seconds * rarity


def test_announcements_survive_a_standstill_of_ten_seconds():
    assert Bounds().lifetime_seconds > 10 + QUIET_PERIOD_SECONDS


def test_the_mesh_stays_unsettled_while_a_verdict_is_open():
    """While others' announcements are awaited, and while suspicions are announced."""
    assert Bounds().doubt_seconds + 2 * PERIOD_SECONDS <= SETTLE_SECONDS
    assert FailureTimeouts().accuse_seconds + PERIOD_SECONDS <= SETTLE_SECONDS
