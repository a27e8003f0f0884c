"""A node's usable memory follows what other programs leave, and nothing else."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.ids import InstanceId, PlacementId
from meshinfer.base.units import GIB, MIB
from meshinfer.config import Settings
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.cluster import at_once
from meshinfer.machine.usable_memory import OUT_OF_MEMORY_SECONDS, UsableMemory, children_bytes, unlisted_bytes
from meshinfer.topology.card import SeatReport
from meshinfer.wire.runner_control import Heartbeat

pytestmark = pytest.mark.usefixtures("_without_threads")


@pytest.fixture
def _without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)


class Machine:
    """A machine of 32 GiB, whose agent has started with `usable` and a reserve of a half."""

    def __init__(
        self,
        nursery: trio.Nursery,
        usable: int = 4 * GIB,
        device: int | None = None,
        *,
        wired_limit: int = 0,
        is_discrete: bool = False,
        **settings: Any,
    ) -> None:
        self.available, self.held, self.wired_limit, self.gpu_free = 2 * usable, 0, wired_limit, device
        self.heartbeats: list[Heartbeat] = []
        self.card = node_card("a", usable, memory_total_bytes=32 * GIB)
        self.announced: list[int] = []
        self.memory = UsableMemory(
            Settings(memory_reserve=0.5, **settings),
            lambda: self.card,
            self.announce,
            lambda: self.heartbeats,
            device,
            available=lambda: self.available,
            held=lambda: self.held,
            gpu_free=(lambda: self.gpu_free) if is_discrete else None,
            wired_limit=lambda: self.wired_limit,
        )
        nursery.start_soon(self.memory.run)

    def announce(self, **changes: int) -> None:
        self.card = replace(self.card, **changes)
        self.announced += [size for name, size in changes.items() if name == "memory_usable_bytes"]

    async def has(self, available: int, seconds: float = 6) -> None:
        self.available = available
        await trio.sleep(seconds)


async def test_memory_is_followed_both_ways_from_none(nursery: trio.Nursery, autojump_clock) -> None:
    machine = Machine(nursery, usable=0)
    for available in (16 * GIB, 2 * GIB, 0, 8 * GIB):
        await machine.has(available)
    assert machine.announced == [8 * GIB, GIB, 0, 4 * GIB]


async def test_loading_and_unloading_change_nothing(nursery: trio.Nursery, autojump_clock) -> None:
    machine = Machine(nursery)
    for loaded in (GIB, 2 * GIB, 3 * GIB):
        machine.held = loaded
        await machine.has(8 * GIB - loaded, 30)
    machine.held = 0  # the system takes a moment to get it back
    await machine.has(4 * GIB, 2.5)
    await machine.has(8 * GIB, 60)
    assert machine.announced == []


async def test_small_and_brief_changes_are_not_announced(nursery: trio.Nursery, autojump_clock) -> None:
    machine = Machine(nursery)
    for _ in range(20):
        await machine.has(8 * GIB - 300 * MIB, 7)
        await machine.has(GIB, 2.5)
        await machine.has(8 * GIB + 300 * MIB, 7)
        await machine.has(16 * GIB, 0.75)
    assert machine.announced == []


@pytest.mark.parametrize(("follows", "announced"), [(False, []), (True, [GIB, 4 * GIB])])
async def test_a_size_is_fixed_and_a_share_is_an_upper_bound(
    follows: bool, announced: list[int], nursery: trio.Nursery, autojump_clock
) -> None:
    machine = Machine(nursery, memory_limit_bytes=4 * GIB, memory_limit_follows=follows)
    await machine.has(2 * GIB)
    await machine.has(30 * GIB)
    assert machine.announced == announced


async def test_the_limits_of_the_device_and_the_engine_stay(nursery: trio.Nursery, autojump_clock) -> None:
    machine = Machine(nursery, device=12 * GIB)
    await machine.has(30 * GIB)
    machine.memory.limit(5 * GIB)
    await machine.has(31 * GIB)
    assert machine.announced == [6 * GIB, 5 * GIB]


@pytest.mark.parametrize(
    ("settings", "offers"),
    [({}, [6 * GIB, 14 * GIB, 6 * GIB]), ({"memory_limit_bytes": 20 * GIB}, [12 * GIB, 20 * GIB, 12 * GIB])],
)
async def test_a_macs_wired_limit_is_followed(
    settings: dict[str, Any], offers: list[int], nursery: trio.Nursery, autojump_clock
) -> None:
    machine = Machine(nursery, device=12 * GIB, **settings)
    for machine.wired_limit in (0, 28 * GIB, 0):
        await machine.has(30 * GIB)
    assert machine.announced == offers


async def test_a_wired_limit_that_is_reset_no_longer_counts(nursery: trio.Nursery, autojump_clock) -> None:
    machine = Machine(nursery, usable=14 * GIB, device=28 * GIB, wired_limit=28 * GIB)
    machine.wired_limit = 0
    await machine.has(30 * GIB)
    assert machine.announced == [32 * GIB // 3]


async def test_a_discrete_gpu_offers_its_own_memory(nursery: trio.Nursery, autojump_clock) -> None:
    machine = Machine(nursery, device=8 * GIB, is_discrete=True)
    machine.gpu_free = 24 * GIB  # a game has ended
    await machine.has(GIB, 30)
    seat = SeatReport(InstanceId("i"), 1, PlacementId("p"), 0, "loading")
    machine.card, machine.gpu_free = replace(machine.card, seats=(seat,)), 14 * GIB
    await machine.has(GIB, 60)
    machine.card = replace(machine.card, seats=(replace(seat, state="ready"),))
    machine.heartbeats = [Heartbeat(0, 0.0, 0, 0, 10 * GIB, 0, GIB, 0.0, 0)]
    await machine.has(GIB, 60)
    machine.gpu_free = None  # the driver does not answer
    await machine.has(GIB, 60)
    machine.gpu_free = 2 * GIB
    await machine.has(GIB, 30)
    assert machine.announced == [12 * GIB, 6 * GIB]


@pytest.mark.parametrize("limit", [0, 4 * GIB])
async def test_a_failed_allocation_lowers_the_offer_for_a_while(
    limit: int, nursery: trio.Nursery, autojump_clock
) -> None:
    machine = Machine(nursery, memory_limit_bytes=limit)
    machine.memory.ran_out(3 * GIB)
    assert machine.announced == [3 * GIB]
    await trio.sleep(OUT_OF_MEMORY_SECONDS - 1)
    assert machine.announced == [3 * GIB]
    await trio.sleep(10)
    assert machine.announced == [3 * GIB, 4 * GIB]


async def test_a_shortage_under_loaded_models_is_reported_once(
    nursery: trio.Nursery, autojump_clock, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine(nursery)
    machine.card = replace(machine.card, memory_promised_bytes=3 * GIB)
    await machine.has(5 * GIB)
    assert "may swap" not in caplog.text
    await machine.has(GIB, 60)
    assert caplog.text.count("may swap") == 1


@pytest.mark.parametrize("limit", [0, 4 * GIB])
async def test_other_programs_are_not_blamed_for_a_failed_allocation(
    limit: int, nursery: trio.Nursery, autojump_clock, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine(nursery, memory_limit_bytes=limit)
    machine.card = replace(machine.card, memory_promised_bytes=3 * GIB)
    machine.memory.ran_out(GIB)
    await trio.sleep(60)
    assert "other programs" not in caplog.text


def test_the_memory_of_a_child_process_counts_as_held() -> None:
    before = children_bytes()
    program = f"held = b'1' * {200 * MIB}; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        during = children_bytes()
        child.communicate(b"\n")
    # An earlier test's child may exit meanwhile, which spoils one of the two baselines.
    assert any(190 * MIB < during - baseline < 260 * MIB for baseline in (before, children_bytes()))


def test_buffers_of_metal_count_as_held() -> None:
    heartbeat = Heartbeat(0, 0.0, 0, 0, 5 * GIB, 0, GIB, 0.0, 0)
    assert (unlisted_bytes([heartbeat], "darwin"), unlisted_bytes([heartbeat], "linux")) == (4 * GIB, 0)
