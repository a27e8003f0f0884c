"""Which voluntary move is next, and when."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.failover.absences import STAY_SECONDS
from meshinfer.node.instances import AHEAD, Instance
from meshinfer.placement.moves.gate import (
    CALM_SECONDS,
    LOOK_SECONDS,
    RETRY_SECONDS,
    MoveBackoff,
    MoveKind,
    MoveReasons,
    MoveView,
    next_move,
)
from meshinfer.planning.capacity.reductions import Merits
from meshinfer.topology.card import SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Offload, Placement, Seat

NOW = 1000.0
OWN, OTHER = NodeId("own"), NodeId("other")
KEY = InstanceId("instance")
MODEL = model_card((1,) * 8)
WHOLE = Placement(MODEL.model_id, MODEL.digest, 8, "pipeline", DIRECT, 256, 1, (Seat(OWN, 0, 8),))
SPLIT = replace(WHOLE, seats=(Seat(OWN, 0, 4), Seat(OTHER, 4, 8)))
ON_DISK = replace(WHOLE, seats=(Seat(OWN, 0, 8, offload=Offload(disk_expert_layers=8)),), stands_in_for=SPLIT)
CASES: dict[MoveKind, tuple[Placement, MoveReasons]] = {
    "disk": (ON_DISK, MoveReasons(SPLIT, speed_at=0.0)),
    "chosen": (WHOLE, MoveReasons(SPLIT, speed_at=0.0)),
    "restore": (WHOLE, MoveReasons(is_reduced=True)),
    "speed": (WHOLE, MoveReasons(speed_at=0.0)),
}
"""Beside a return, a move for speed is wanted too."""


def mesh(own: dict[str, Any] | None = None, other: dict[str, Any] | None = None) -> Topology:
    return Topology.of((node_card(OWN, **own or {}), node_card(OTHER, **other or {})), ())


def decide(kind: MoveKind, backoff: MoveBackoff | None = None, **view: Any):
    placement, reasons = CASES[kind]
    calm = MoveView(OWN, mesh(), {OWN: 0.0, OTHER: 0.0})
    instance = Instance(KEY, 1, placement, "ready", 1.0, ())
    return next_move(instance, reasons, replace(calm, **view), backoff or MoveBackoff(), NOW)


def loading_ahead() -> Topology:
    seat = SeatReport(KEY, AHEAD, SPLIT.placement_id, 1, "loading", 0.0, 0, 0)
    return mesh(other={"seats": (seat,), "placements": (SPLIT,)})


@pytest.mark.parametrize("kind", CASES)
def test_the_most_urgent_move_is_next(kind: MoveKind) -> None:
    assert decide(kind)[:2] == (kind, NOW)


@pytest.mark.parametrize("kind", CASES)
def test_every_guard_holds_every_move_back(kind: MoveKind) -> None:
    assert decide(kind, topology=mesh(own={"draining": True})).at == math.inf
    assert decide(kind, topology=loading_ahead()).at == math.inf
    assert decide(kind, moving=[kind]).at == math.inf
    assert decide(kind, is_resuming=True).at == NOW + LOOK_SECONDS
    assert decide(kind, doubtful=frozenset({OWN})).at == NOW + LOOK_SECONDS


def test_only_a_more_urgent_move_runs_beside_another() -> None:
    assert [decide(kind, moving=["chosen"]).at for kind in CASES] == [NOW, math.inf, math.inf, math.inf]


@pytest.mark.parametrize("kind", ["disk", "chosen"])
def test_one_node_decides_a_return(kind: MoveKind) -> None:
    assert decide(kind, own=OTHER).at == math.inf


def test_a_pending_return_prevents_a_move_for_speed_unless_a_chosen_node_is_away() -> None:
    assert decide("chosen", arrived_at={OWN: 0.0, OTHER: NOW})[:2] == ("chosen", NOW + STAY_SECONDS)
    assert decide("chosen", topology=mesh(other={"draining": True}))[:2] == ("speed", NOW)


def test_a_model_that_stays_reduced_still_moves_for_speed() -> None:
    instance, view = Instance(KEY, 1, WHOLE, "ready", 1.0, ()), MoveView(OWN, mesh(), {})
    reasons = [MoveReasons(speed_at=at, is_reduced=True) for at in (NOW, NOW + 2)]
    assert [next_move(instance, each, view, MoveBackoff(), NOW).kind for each in reasons] == ["speed", "restore"]


def test_each_reduction_doubles_the_time_for_which_memory_must_stay_free() -> None:
    backoff, full = MoveBackoff(), replace(WHOLE, wanted=WHOLE.asked)
    for placement in (full, replace(full, kv_cache="q8")) * 3:
        backoff.observe(False, NOW, merits=Merits.of(placement))
    assert backoff.stay_seconds == 4 * STAY_SECONDS


def test_a_return_from_disk_is_due_again_when_a_further_node_is_steady() -> None:
    backoff = MoveBackoff(tried=(frozenset({OWN}), NOW), failed_loads=5)
    assert decide("disk", backoff, arrived_at={OWN: 0.0, OTHER: NOW}).at == NOW + STAY_SECONDS
    assert decide("disk", backoff) == ("disk", NOW, {OWN, OTHER})


@pytest.mark.parametrize("kind", CASES)
def test_each_failed_load_doubles_the_wait(kind: MoveKind) -> None:
    backoff = MoveBackoff(tried=(decide(kind).nodes, NOW), failed_loads=2)
    assert decide(kind, backoff).at == NOW + 4 * RETRY_SECONDS


def test_moves_of_any_kind_make_the_next_one_later_for_an_hour() -> None:
    backoff = MoveBackoff()
    assert backoff.price_seconds(100, 0) == 110
    backoff.add_move(0)
    backoff.observe(True, 1)
    backoff.observe(True, 2)
    assert (backoff.price_seconds(100, 2), backoff.stay_seconds) == (140, 2 * STAY_SECONDS)
    backoff.observe(True, 1 + CALM_SECONDS)
    assert (backoff.price_seconds(100, 1 + CALM_SECONDS), backoff.stay_seconds) == (110, STAY_SECONDS)


def test_each_switch_to_disk_doubles_the_wait_while_a_chosen_node_is_away() -> None:
    backoff = MoveBackoff()
    backoff.observe(True, 0.0)
    first = backoff.stay_seconds
    for now, is_on_disk in enumerate((True, False, True)):
        backoff.observe(True, 100.0 + now, is_on_disk=is_on_disk)
    assert backoff.stay_seconds == 4 * first
