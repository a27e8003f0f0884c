"""Copies go only where a repair could use them, and are freed elsewhere."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cluster import SimNode
from meshinfer.failover import spare_layers
from meshinfer.failover.spare_layers import SpareLayers
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import HeldPart
from meshinfer.topology.placement import Placement
from tests.tools.timed_mesh import DENSE, SimLaptop, TimedMesh


class Keeper:
    """The spare layers of the first stage's node, which has all layers as a part."""

    def __init__(self, mesh: TimedMesh) -> None:
        self.placement = mesh.nodes[0].instances()[0].placement
        self.own, self.other = self.placement.seats
        self.node: SimNode = next(each for each in mesh.nodes if each.node_id == self.own.node_id)
        self.freed: set[int] = set()
        self.spares = SpareLayers(
            self.node.services.this_node, self.node.services.planner.node_waits.absences, self._free
        )
        self.store(32)

    def store(self, end: int) -> None:
        part = HeldPart(DENSE.model_id, DENSE.digest, ((0, end),), end, 32)
        self.node.services.this_node.update_card(models=(), parts=(part,))

    async def _free(self, _placement: Placement, layers: Collection[int]) -> None:
        self.freed.update(layers)

    async def run_for(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self.spares.run()


@asynccontextmanager
async def needing_two_of(count: int) -> AsyncGenerator[tuple[TimedMesh, Keeper]]:
    model = replace(DENSE, max_context_tokens=512)  # room for a long context would take a third node
    mesh = TimedMesh([SimLaptop(memory_bytes=7 * GIB // 2)] * count, model=model, node_wait_seconds=30.0)
    mesh.workload = Workload(512, 1)
    async with mesh.serving():
        await mesh.respond(mesh.text(200), 1)
        yield mesh, Keeper(mesh)


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_layers, "UNKNOWN_KEPT_SECONDS", 20.0)


@pytest.mark.ci
async def test_layers_that_no_repair_could_use_are_shown_and_then_freed(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with needing_two_of(2) as (_, keeper):
        await keeper.run_for(15)
        use = keeper.node.services.this_node.own_card().disk_use
        assert use is not None
        assert (use.layer_bytes, use.spare_bytes, use.replica_bytes) == (keeper.own.layers, keeper.other.layers, 0)
        assert use.cache_bytes > 0
        assert not keeper.freed
        await keeper.run_for(15)
        assert keeper.freed == {*range(keeper.own.end, 32)}
        keeper.store(keeper.own.end)
        assert not await keeper.spares.missing(keeper.placement)


@pytest.mark.ci
async def test_the_last_copy_stays(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with needing_two_of(2) as (mesh, keeper):
        await keeper.run_for(10)
        mesh.kill(next(each for each in mesh.nodes if each is not keeper.node))
        await keeper.run_for(30)
        assert not keeper.freed


@pytest.mark.ci
async def test_a_node_that_is_away_counts_briefly_for_new_copies_and_long_for_old_ones(
    autojump_clock: MockClock,
) -> None:
    del autojump_clock
    async with needing_two_of(3) as (mesh, keeper):
        mesh.kill(next(each for each in mesh.nodes if each.node_id not in keeper.placement.node_ids))
        keeper.store(keeper.own.end)
        await trio.sleep(20)
        assert await keeper.spares.missing(keeper.placement) == [(keeper.own.end, 32)]
        await trio.sleep(20)
        assert not await keeper.spares.missing(keeper.placement)
        keeper.store(32)
        await keeper.run_for(30)
        assert not keeper.freed
        use = keeper.node.services.this_node.own_card().disk_use
        assert use is not None
        assert use.replica_bytes > 0
