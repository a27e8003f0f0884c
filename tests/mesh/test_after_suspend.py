"""How long a node that has resumed from suspend blames itself, and not the others, for their silence."""

from __future__ import annotations

import pytest

from meshinfer.mesh.membership_driver import ALONE_SECONDS, HELD_DEAD_SECONDS, RESUMING_SECONDS, STALE_SECONDS, Resuming
from meshinfer.system.hardware.power import suspended_seconds


def test_a_node_is_resuming_until_it_hears_from_another_one() -> None:
    resuming = Resuming()
    assert not resuming.is_on(0.0)
    resuming.stood_still(60.0, 100.0, in_company=True)
    resuming.heard(100.0 + STALE_SECONDS / 2)  # may have been sent before the suspend
    assert resuming.is_on(100.0 + RESUMING_SECONDS + 1.0)
    resuming.heard(100.0 + RESUMING_SECONDS + 1.0)
    assert not resuming.is_on(100.0 + RESUMING_SECONDS + 1.0)


def test_resuming_takes_a_minimum_time_even_if_a_node_answers_at_once() -> None:
    resuming = Resuming()
    resuming.stood_still(60.0, 100.0, in_company=True)
    resuming.heard(101.0)
    assert resuming.is_on(101.0)
    assert not resuming.is_on(100.0 + RESUMING_SECONDS)


@pytest.mark.parametrize(("in_company", "seconds"), [(True, ALONE_SECONDS), (False, RESUMING_SECONDS)])
def test_resuming_ends_without_an_answer_and_sooner_if_the_node_was_alone(*, in_company: bool, seconds: float) -> None:
    resuming = Resuming()
    resuming.stood_still(60.0, 100.0, in_company=in_company)
    assert resuming.is_on(100.0 + seconds - 0.1)
    assert not resuming.is_on(100.0 + seconds)


def test_a_second_suspend_before_any_answer_does_not_count_as_being_alone() -> None:
    resuming = Resuming()
    resuming.stood_still(60.0, 100.0, in_company=True)
    resuming.stood_still(60.0, 101.0, in_company=False)
    assert resuming.is_on(101.0 + RESUMING_SECONDS + 1.0)


def test_a_short_standstill_is_not_a_suspend() -> None:
    resuming = Resuming()
    resuming.stood_still(HELD_DEAD_SECONDS - 0.1, 100.0, in_company=True)
    assert not resuming.is_on(100.0)


def test_suspended_time_does_not_grow_while_the_machine_runs() -> None:
    before = suspended_seconds()
    assert abs(suspended_seconds() - before) < 0.1
