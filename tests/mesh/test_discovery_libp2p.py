"""The mesh on a real network (loopback): discovery, handshake, gossip, and failure detection."""

from __future__ import annotations

import random
import socket
from pathlib import Path

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.discovery import Discovery, read_hint
from meshinfer.mesh.mesh import Mesh, MeshSettings
from meshinfer.mesh.own_card import OwnCard
from tests.transport.real_transports import PATIENCE_SECONDS, Nodes, until


class Agents:
    """Runs a mesh on each transport."""

    def __init__(self, nodes: Nodes, home: Path) -> None:
        self._nodes, self._home = nodes, home
        self.meshes: dict[NodeId, Mesh] = {}
        self.scopes: dict[NodeId, trio.CancelScope] = {}

    async def start(self, name: str, **settings: object) -> Mesh:
        transport = await self._nodes.start(name)
        own_card = OwnCard(node_card(transport.node_id), self._home / name)
        mesh = Mesh(transport, own_card, MeshSettings(self._home / name, "test", **settings), random.Random(name))

        async def run_mesh(task_status: trio.TaskStatus[None]) -> None:
            with trio.CancelScope() as self.scopes[transport.node_id]:
                await mesh.run(task_status=task_status)
            await self._nodes.stop(transport)

        await self._nodes.nursery.start(run_mesh)
        self.meshes[transport.node_id] = mesh
        return mesh

    async def wait_until_all_see(self, nodes: set[NodeId]) -> None:
        with trio.fail_after(PATIENCE_SECONDS):
            for node in nodes:
                watch = self.meshes[node].changes()
                while self.meshes[node].topology().by_id.keys() != nodes:
                    await watch.changed()


async def test_agents_find_each_other_by_multicast_and_notice_a_death(nodes: Nodes, tmp_path: Path) -> None:
    agents = Agents(nodes, tmp_path)
    begun = trio.current_time()
    first, second, third = [await agents.start(name) for name in ("a", "b", "c")]
    everyone = {mesh.node_id for mesh in (first, second, third)}
    await agents.wait_until_all_see(everyone)
    found = trio.current_time() - begun
    await until(lambda: len(first.topology().links) == 6)
    assert all(0 < link.rtt_seconds < 5 for link in first.topology().links)

    begun = trio.current_time()
    agents.scopes[third.node_id].cancel()
    await agents.wait_until_all_see(everyone - {third.node_id})
    print(f"found each other in {found:.2f} s, noticed the death in {trio.current_time() - begun:.2f} s")  # noqa: T201
    print([round(link.rtt_seconds * 1e3, 2) for link in first.topology().links], "ms")  # noqa: T201


async def test_agents_find_each_other_without_multicast(nodes: Nodes, tmp_path: Path) -> None:
    agents = Agents(nodes, tmp_path)
    first = await agents.start("a", discovery=False)
    (address,) = own_addresses(first)
    second = await agents.start("b", discovery=False, seeds=(address,))
    third = await agents.start("c", discovery=False, seeds=(address,))
    everyone = {mesh.node_id for mesh in (first, second, third)}
    await agents.wait_until_all_see(everyone)
    await until(lambda: all(member.is_neighbour for member in third.members()))

    agents.scopes[third.node_id].cancel()
    await agents.wait_until_all_see(everyone - {third.node_id})
    again = await agents.start("c", discovery=False)  # only its address book can help it
    assert again.node_id == third.node_id
    await agents.wait_until_all_see(everyone)


def own_addresses(mesh: Mesh) -> tuple[str, ...]:
    return mesh.topology().by_id[mesh.node_id].addresses


async def test_a_windows_node_that_cannot_be_dialled_is_named_with_the_likely_cause(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        absent = await nodes.start("absent")
        await nodes.stop(absent)

        async def announce(discovery: Discovery) -> None:
            texts = {"mesh": "test", "node": absent.node_id, "name": "zoe", "platform": "Windows x86_64"}
            hint = read_hint(discovery.own, texts, [f"127.0.0.1:{closed.getsockname()[1]}"])
            assert hint
            discovery.on_hint(hint)

        monkeypatch.setattr(Discovery, "run", announce)
        monkeypatch.setattr("meshinfer.mesh.unreached.WARN_AFTER_SECONDS", 0.0)
        await Agents(nodes, tmp_path).start("a")
        await until(lambda: "and zoe, in either direction. Allow inbound TCP on one of them (on Windows" in caplog.text)
