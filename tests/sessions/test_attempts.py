"""What a request does after each kind of failure: it ends, waits, reserves less, or begins again at once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError, NoRoom, PeerLost, QueueFull, UnknownModel
from meshinfer.base.ids import ModelId, SessionId
from meshinfer.failover.absences import LONGEST_STALL_SECONDS
from meshinfer.placement.eviction import MemoryInUse
from meshinfer.planning.workload import Workload
from meshinfer.sessions.attempts import (
    FAILING_SECONDS,
    MAX_FAILURES,
    NO_ROOM_SECONDS,
    PLACING_TRIES,
    Attempts,
    FreePlaceElsewhere,
    Pause,
)
from meshinfer.wire.records import Sampling, Token
from meshinfer.wire.requests import GenerateRequest, NotReady

FULL = Workload(512, 4)
REQUEST = GenerateRequest(SessionId("s"), ModelId("tiny"), (1, 2), 30, (), Sampling(seed=7), FULL)


def interrupted(at: float = 0.0, request: GenerateRequest = REQUEST) -> Attempts:
    attempts = Attempts(request)
    assert fail(attempts, PeerLost("a node is gone"), at, had_instance=True)
    return attempts


def fail(attempts: Attempts, error: MeshinferError, now: float, *, had_instance: bool = False) -> Pause | None:
    return attempts.failed(error, now, had_instance=had_instance)


def ends(attempts: Attempts, error: MeshinferError, now: float) -> bool:
    """Whether the request ends with `error`."""
    try:
        fail(attempts, error, now)
    except MeshinferError as last:
        return last is error
    return False


@pytest.mark.parametrize("kind", [NoRoom, UnknownModel, QueueFull, BadInput])
def test_new_request_ends_at_once_if_it_cannot_be_served(kind: Callable[[str], MeshinferError]) -> None:
    assert ends(Attempts(REQUEST), kind("no"), 0.0)


@pytest.mark.parametrize("kind", [NoRoom, UnknownModel])
def test_interrupted_answer_gives_lost_nodes_time_to_come_back(kind: Callable[[str], MeshinferError]) -> None:
    attempts = interrupted()
    for now in (1.0, NO_ROOM_SECONDS + 0.9):
        assert not ends(attempts, kind("no memory"), now)
    assert ends(attempts, kind("no memory"), NO_ROOM_SECONDS + 1.0)


def test_another_shortage_after_a_repair_gets_the_full_time_again() -> None:
    attempts = interrupted()
    assert not ends(attempts, NoRoom("no memory"), 1.0)
    assert fail(attempts, PeerLost("lost again"), 5.0, had_instance=True)
    assert not ends(attempts, NoRoom("no memory"), NO_ROOM_SECONDS + 2.0)


def test_interrupted_answer_waits_for_a_place_in_a_full_queue() -> None:
    attempts = interrupted()
    for now in range(1, 300):
        assert fail(attempts, QueueFull("full"), float(now)) == Pause("queued", 1.0)


def test_request_ends_after_seven_attempts_without_a_token_in_over_ten_seconds() -> None:
    attempts, error = Attempts(REQUEST), PeerLost("a node is gone")
    assert [ends(attempts, error, 0.1 * count) for count in range(2 * MAX_FAILURES)] == [False] * 2 * MAX_FAILURES
    assert ends(attempts, error, FAILING_SECONDS + 0.1)
    few = Attempts(REQUEST)
    assert [ends(few, error, FAILING_SECONDS * count) for count in range(MAX_FAILURES)] == [False] * MAX_FAILURES
    few.log.accept(Token(REQUEST.session_id, 0, 5, ""))
    assert [ends(few, error, 1000.0 + FAILING_SECONDS * count) for count in range(MAX_FAILURES + 1)] == [
        *(False,) * MAX_FAILURES,
        True,
    ]


def test_damaged_files_of_one_node_do_not_end_a_request() -> None:
    attempts, damaged = Attempts(REQUEST), CorruptModel("a file is damaged")
    for _ in range(PLACING_TRIES - 1):
        assert fail(attempts, NotReady(damaged), 0.0) is None
    with pytest.raises(CorruptModel):
        fail(attempts, NotReady(damaged), 0.0)


def test_request_that_moves_to_another_instance_is_not_bound_to_the_first() -> None:
    attempts = Attempts(REQUEST)
    attempts.log.model_digest = "a"
    assert fail(attempts, FreePlaceElsewhere("there"), 2.0, had_instance=True) is None
    assert attempts.log.model_digest == ""


def test_any_request_waits_for_the_memory_of_a_busy_model() -> None:
    for attempts in (Attempts(REQUEST), interrupted()):
        for now in (0.0, 3600.0):
            pause = fail(attempts, MemoryInUse(REQUEST.model_id, (), ()), now)
            assert pause is not None
            assert pause.phase == "queued"


def test_a_request_needs_a_pool_for_its_tokens_so_far_and_a_measurement_for_all() -> None:
    assert Attempts(REQUEST).least_tokens == 3
    assert Attempts(replace(REQUEST, shares_caches=False)).least_tokens == 32


def test_stalls_hold_a_request_for_a_limited_time_after_its_last_token() -> None:
    attempts, error = Attempts(REQUEST, wait_seconds=600.0), PeerLost("a node is gone")
    attempts.stalled(error, 0.0)
    attempts.log.accept(Token(REQUEST.session_id, 0, 5, ""))
    fail(attempts, error, 1000.0)
    for seconds in (0.0, LONGEST_STALL_SECONDS - 1):
        assert attempts.stalled(error, 1000.0 + seconds).phase == "repairing"
    with pytest.raises(PeerLost):
        attempts.stalled(error, 1000.0 + LONGEST_STALL_SECONDS)
