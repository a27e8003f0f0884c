"""A KV cache is transferred only while that beats computing it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.failover.replicas import uses_blocks
from meshinfer.planning.failover.restore import CacheLag, CacheWait, cache_move_seconds, prefill_seconds
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat

MODEL = model_card((100 * MIB,) * 8, kv_elements_per_token=256)
OLD = Placement(MODEL.model_id, MODEL.digest, 8, "pipeline", DIRECT, 8192, 1, (Seat(NodeId("a"), 0, 8),))
NEW = replace(OLD, seats=(Seat(NodeId("b"), 0, 8),))
LAG = CacheLag(missing_bytes=100, transfer_seconds=1.0, block_seconds=0.1, prefill_seconds=10.0)


def mesh(**of_b: object) -> Topology:
    on = {"stores_cache": True}
    return Topology.of((node_card("a", **on), node_card("b", **on | of_b)), ())


def test_a_move_costs_the_transfer_if_that_is_faster() -> None:
    assert 0 < cache_move_seconds(OLD, NEW, mesh(), MODEL, 8000) < prefill_seconds(NEW, mesh(), MODEL, 0, 8000) / 2
    assert cache_move_seconds(OLD, OLD, mesh(), MODEL, 8000) == 0


@pytest.mark.parametrize("of_b", [{"stores_cache": False}, {"disk_bytes_per_second": 1.0}])
def test_a_move_costs_the_prefill_if_no_transfer_helps(of_b: dict[str, object]) -> None:
    assert cache_move_seconds(OLD, NEW, mesh(**of_b), MODEL, 8000) == prefill_seconds(NEW, mesh(**of_b), MODEL, 0, 8000)


def test_a_session_waits_only_for_a_transfer_that_beats_the_prefill() -> None:
    assert CacheWait().goes_on(LAG, 0.0)
    assert not CacheWait().goes_on(replace(LAG, transfer_seconds=11.0), 0.0)
    assert not CacheWait().goes_on(CacheLag(), 0.0)


def test_a_stalled_transfer_ends_the_wait() -> None:
    wait = CacheWait()
    assert [wait.goes_on(LAG, now) for now in (0.0, 1.0, 2.0)] == [True, True, False]


def test_a_transfer_that_is_slower_than_predicted_ends_when_the_prefill_would_have() -> None:
    wait = CacheWait()
    assert [wait.goes_on(replace(LAG, missing_bytes=100 - now), now) for now in range(11)] == [True] * 10 + [False]


def test_the_opening_of_a_channel_is_no_stall_for_a_while() -> None:
    opening, wait = replace(LAG, is_opening=True, prefill_seconds=2.5), CacheWait()
    assert [wait.goes_on(opening, now) for now in range(8)] == [True] * 7 + [False]


def test_blocks_pass_between_a_cpu_and_a_gpu() -> None:
    mixed = mesh(computes_float32=not mesh().nodes[0].main_device.is_cpu)
    for old, new in ((OLD, NEW), (NEW, OLD)):
        assert cache_move_seconds(old, new, mixed, MODEL, 8000) < prefill_seconds(new, mixed, MODEL, 0, 8000)
    assert uses_blocks(*mixed.nodes)
