"""The mesh part of several agents on a simulated network, in virtual time, for tests."""

from __future__ import annotations

import random
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from hypothesis import HealthCheck, settings
from trio.testing import MockClock

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.network import SimNetwork, SimTransport
from meshinfer.extras.simulator.probes import SimProbes
from meshinfer.mesh.mesh import Mesh, MeshSettings
from meshinfer.mesh.own_card import OwnCard
from tests import examples


class SimulatedMesh:
    """Nodes `n00`, `n01`, … that all know one contact, the first."""

    def __init__(self, network: SimNetwork, nursery: trio.Nursery, home: Path, probes: SimProbes | None = None) -> None:
        self.network, self._nursery, self._home, self._probes = network, nursery, home, probes
        self.meshes: dict[NodeId, Mesh] = {}
        """Exactly those that run; they may be stopped."""
        self.transports: dict[NodeId, SimTransport] = {}
        self.cards: dict[NodeId, OwnCard] = {}

    async def start(
        self, name: str, *, seeds: tuple[str, ...] | None = None, address: str = "", addresses: tuple[str, ...] = ()
    ) -> Mesh:
        transport = self.network.add(name, addresses or ((address,) if address else ()))
        home = self._home / name
        own_card = OwnCard(node_card(transport.node_id), home)
        if seeds is None:
            seeds = next(iter(self.transports.values())).addresses() if self.transports else ()
        settings = MeshSettings(home, "test", seeds, discovery=False)
        probes = self._probes.of(transport.node_id) if self._probes else None
        mesh = Mesh(transport, own_card, settings, random.Random(name), probes=probes)

        async def live(task_status: trio.TaskStatus[None]) -> None:
            with transport.process:
                async with trio.open_nursery() as nursery:
                    await nursery.start(transport.run)
                    await nursery.start(mesh.run)
                    task_status.started()
            self.meshes.pop(transport.node_id, None)

        await self._nursery.start(live)
        self.meshes[transport.node_id] = mesh
        self.transports[transport.node_id] = transport
        self.cards[transport.node_id] = own_card
        return mesh

    def sees(self) -> dict[NodeId, set[NodeId]]:
        """For each running node, all nodes in its topology."""
        return {node: {card.node_id for card in mesh.topology().nodes} for node, mesh in self.meshes.items()}

    def all_see(self, nodes: set[NodeId], by: set[NodeId] | None = None) -> bool:
        return all(seen == nodes for node, seen in self.sees().items() if node in (by or nodes))

    async def wait(self, condition: Callable[[], bool], within_seconds: float) -> float:
        """Wait for `condition`, checked every 20 ms. Returns how long that took; fails after `within_seconds`."""
        begun = trio.current_time()
        while not condition():
            assert trio.current_time() - begun < within_seconds, self.sees()
            await trio.sleep(0.02)
        return trio.current_time() - begun

    async def gather(self, count: int, apart_seconds: float = 0) -> set[NodeId]:
        """Start `count` nodes, and wait until all see each other."""
        for index in range(count):
            await self.start(f"n{index:02}")
            await trio.sleep(apart_seconds)
        everyone = set(self.meshes)
        await self.wait(lambda: self.all_see(everyone), 10)
        return everyone


@asynccontextmanager
async def simulated_mesh(
    home: Path, network: SimNetwork | None = None, probes: SimProbes | None = None
) -> AsyncIterator[SimulatedMesh]:
    async with trio.open_nursery() as nursery:
        yield SimulatedMesh(network or SimNetwork(), nursery, home, probes)
        nursery.cancel_scope.cancel()


def run_simulation(
    network: SimNetwork, scenario: Callable[[SimulatedMesh], Awaitable[None]], probes: SimProbes | None = None
) -> None:
    """Run `scenario` on new nodes, in virtual time."""

    async def main() -> None:
        with tempfile.TemporaryDirectory() as home:
            async with simulated_mesh(Path(home), network, probes) as sim:
                await scenario(sim)
        assert network.failures == []

    trio.run(main, clock=MockClock(autojump_threshold=0))


def simulation(schedules: int) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Run a test with up to this many schedules, the same ones each time, without a time limit for each."""
    return settings(
        max_examples=examples(schedules), deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
    )
