"""Whole agents in one process: the real mesh and services on a simulated network, with the exact engine.

    async with Cluster(rng).running(3) as cluster:
        answer = await cluster.ask(cluster.nodes[0], prompt, tokens=8)
        cluster.kill(cluster.nodes[1])

Only the transport and the runners are simulated. Use a virtual clock
(`trio.testing.MockClock(autojump_threshold=0)`), so that waiting takes no real time.
"""

from __future__ import annotations

import os
import random
import tempfile
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from copy import copy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import trio
from trio import TaskStatus

from meshinfer.agent.services import Services
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.base.ticks import begin_ticks
from meshinfer.base.units import MIB
from meshinfer.config import Settings
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.extras.simulator.clocks import NodeClocks, shared_time
from meshinfer.extras.simulator.engine import FakeFabric, FakeSpeed
from meshinfer.extras.simulator.fake_channel import certificate_of
from meshinfer.extras.simulator.network import SimNetwork, SimTransport
from meshinfer.extras.simulator.probes import SimProbes, Truth
from meshinfer.extras.simulator.router import SimRouter
from meshinfer.mesh.mesh import Mesh, MeshSettings
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.roster_keeper import RosterKeeper
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.cards import ModelCards
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.placement import ChannelKind
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, WORDS_PER_CODE, OwnMesh, load_or_make, word_list
from meshinfer.wire.embeddings import EmbedderInput, EmbedRequest
from meshinfer.wire.messages import ModelFile, ModelInfo
from meshinfer.wire.records import Sampling
from meshinfer.wire.requests import Finished, Generated, GenerateRequest
from meshinfer.wire.roster import Roster

WORKLOAD = Workload(context_tokens=256, concurrency=1)
HOMES = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # noqa: S108 - a directory of our own is made in it
"""The directory for simulated homes: in memory if possible, because writing to a busy disk can take more than a second."""


async def at_once(work: Callable[..., Any], *arguments: object, **_: object) -> Any:
    """Run `work` on the current thread, as a replacement for `trio.to_thread.run_sync`.

    Virtual time does not wait for threads, so real threads would make a simulation non-deterministic.
    """
    await trio.lowlevel.checkpoint()
    return work(*arguments)


@dataclass(eq=False)
class SimNode:
    """One agent of a cluster."""

    name: str
    transport: SimTransport
    mesh: Mesh
    services: Services
    home: Path
    clocks: NodeClocks
    ended: trio.Event = field(default_factory=trio.Event)
    nursery: trio.Nursery | None = None
    """The nursery of all the agent's tasks; None while the agent is not running."""
    roster: RosterKeeper | None = None

    @property
    def node_id(self) -> NodeId:
        return self.transport.node_id

    @property
    def block_store(self) -> BlockStore:
        """The node's prefix cache on disk, which survives a restart."""
        return self.services.this_node.block_store

    def instances(self) -> tuple[Instance, ...]:
        with self.clocks.worn():
            return self.services.this_node.instances()

    def sees(self) -> frozenset[NodeId]:
        """The live nodes in this node's view."""
        with self.clocks.worn():
            return frozenset(self.mesh.topology().by_id)

    def tasks(self, *names: str) -> int:
        """The number of this node's tasks whose name contains one of `names`."""
        waiting = [self.nursery] if self.nursery is not None else []
        count = 0
        while waiting:
            for task in waiting.pop().child_tasks:
                count += any(name in task.name for name in names)
                waiting += task.child_nurseries
        return count


class Cluster:
    """Simulated agents on one network."""

    def __init__(
        self,
        rng: random.Random,
        *,
        memory_bytes: int = 48 * MIB,
        overhead_bytes: int = 0,
        model: ModelCard | None = None,
        others: Sequence[ModelCard] = (),
        speed: FakeSpeed | None = None,
        truth: Truth | None = None,
        clocks: Mapping[str, NodeClocks] | None = None,
        settings: Mapping[str, Any] | None = None,
        engine_channels: tuple[ChannelKind, ...] = (),
        equip: Callable[[NodeCard], NodeCard] = lambda card: card,
        join_code: str = "",
    ) -> None:
        """Args: rng: the source of all random choices. memory_bytes: the memory of each node.

        With the default, the default `model` needs two nodes. overhead_bytes: memory of a runner without layers. model:
        stored on every node; by default one with 8 layers of 8 MiB. others: further models that are stored on every
        node. speed: the simulated speed of the runners. truth: the true properties of links. Without it, links are not
        probed. clocks: faulty clocks for some nodes, by node name (`extras.simulator.clocks`). settings: the settings of all
        agents, where they differ from the defaults. engine_channels: those that all nodes allow. equip:
        changes the initial card of each node, to give it other engines, devices or memory. join_code: the join code for
        new nodes. Without it, nodes have no keys and cannot be removed.
        """
        self.join_code = join_code
        self.network = SimNetwork(rng)
        self.probes = SimProbes(truth, rng) if truth else None
        self.fabric = FakeFabric(self.network, speed)
        self.model = model or model_card(layer_bytes=(8 * MIB,) * 8)
        self.models = {card.model_id: card for card in (self.model, *others)}
        self.fabric.recurrent_models = {card.model_id for card in self.models.values() if card.needs_snapshots}
        self.keeps_addresses = False
        """Whether every restarted node has its earlier address."""
        self.nodes: list[SimNode] = []
        """All nodes in the order of their start, including killed ones."""
        self._rng = rng
        self._clocks = dict(clocks or {})
        self._settings = dict(settings or {})
        self._cache_switches: dict[Path, bool] = {}
        """The saved `disk_cache` setting of each home, in place of its settings file."""
        self._engine_channels = engine_channels
        self._equip = equip
        self._memory_bytes = memory_bytes
        self._overhead_bytes = overhead_bytes
        self._nursery: trio.Nursery | None = None
        self._requests = 0

    @asynccontextmanager
    async def running(self, count: int) -> AsyncGenerator[Cluster]:
        """Run `count` agents that see each other, and end them afterwards."""
        with tempfile.TemporaryDirectory(dir=HOMES) as homes:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for index in range(count):
                    await self.start(f"node{index}", Path(homes) / f"node{index}")
                await self.settle()
                try:
                    yield self
                finally:
                    nursery.cancel_scope.cancel()

    async def start(self, name: str, home: Path) -> SimNode:
        """Start an agent with a live agent's address as its seed, in place of discovery.

        To restart a killed agent, pass its name.
        """
        assert self._nursery is not None
        home.mkdir(parents=True, exist_ok=True)  # noqa: ASYNC240 - a simulation may block
        dialable = [node for node in self.live() if self.network.accepts(node.node_id)]
        # If all live nodes are behind firewalls, they must dial the restarted node. The simulation has no discovery, so
        # that node keeps its address.
        keeps_address = self.keeps_addresses or (self.live() and not dialable)
        earlier = [node for node in self.nodes if node.name == name] if keeps_address else []
        transport = self.network.add(name, earlier[-1].transport.addresses() if earlier else ())
        others = dialable or self.nodes
        seeds = others[0].transport.addresses() if others else ()
        self.fabric.block_stores.setdefault(transport.node_id, self._new_store(transport.node_id))
        card = replace(
            node_card(name, self._memory_bytes, holds=()),
            node_id=transport.node_id,
            name=name,
            addresses=transport.addresses(),
            runner_overhead_bytes=self._overhead_bytes,
            prefill_chunk_tokens=self._settings.get("prefill_chunk_tokens", PREFILL_CHUNK_TOKENS),
            stores_cache=True,
            speculates=self._settings.get("speculative_decoding", True),
            fails_over_to_disk=self._settings.get("failover_to_disk", True),
            helps=() if self._settings.get("shared_prefill", True) else None,
            engine_channels=self._engine_channels,
            models=tuple(HeldModel(model.model_id, model.digest, 1) for model in self.models.values()),
        )
        own_card = OwnCard(self._equip(card), home)
        probes = self.probes.of(transport.node_id) if self.probes else None
        mesh_settings = MeshSettings(home, "sim", seeds, discovery=False)
        own = load_or_make(home, environment={JOIN_CODE_VARIABLE: self.join_code}) if self.join_code else None
        roster = own and self._roster(transport, home, own)
        mesh = Mesh(transport, own_card, mesh_settings, self._rng, probes, SimRouter(transport), roster)
        services = self._services(transport, mesh, own_card, home, own)
        node = SimNode(name, transport, mesh, services, home, self._clocks.get(name) or NodeClocks(), roster=roster)
        self.nodes.append(node)
        with node.clocks.worn():
            await self._nursery.start(self._run, node)
        return node

    def _new_store(self, node_id: NodeId) -> BlockStore:
        del node_id
        return BlockStore(None, shared_time)

    async def restart(self, node: SimNode) -> SimNode:
        """Start a killed node again, with the same home and name."""
        await node.ended.wait()
        return await self.start(node.name, node.home)

    def kill(self, node: SimNode) -> None:
        """Kill an agent and its runners (SIGKILL)."""
        self.fabric.kill(node.node_id)
        self.network.kill(node.node_id)

    def stop(self, node: SimNode) -> None:
        """Stop an agent and its runners (SIGSTOP), as when a laptop's lid is closed."""
        self.fabric.stop(node.node_id)
        self.network.stop(node.node_id)

    def resume(self, node: SimNode) -> None:
        self.fabric.resume(node.node_id)
        self.network.resume(node.node_id)

    def live(self) -> list[SimNode]:
        """The running nodes in the order of their start, including stopped ones."""
        return [node for node in self.nodes if self.node_of(node.node_id) is node]

    def node_of(self, node_id: NodeId) -> SimNode | None:
        """The running node with this id."""
        transport = self.network.running(node_id)
        return next((node for node in self.nodes if node.transport is transport), None) if transport else None

    async def settle(self, nodes: Sequence[SimNode] = (), timeout_seconds: float = 30.0) -> None:
        """Wait until `nodes` (by default all that were started) see exactly each other."""
        group = nodes or self.nodes
        everyone = frozenset(node.node_id for node in group)
        await self.until(lambda: all(node.sees() == everyone for node in group), timeout_seconds)

    async def until(self, is_so: Callable[[], bool], timeout_seconds: float = 30.0) -> float:
        """Wait until `is_so()` and return the virtual seconds. Raises trio.TooSlowError after `timeout_seconds`."""
        start = trio.current_time()
        with trio.fail_after(timeout_seconds):
            while not is_so():  # noqa: ASYNC110 - there is no event for arbitrary conditions, and virtual time is free
                await trio.sleep(0.01)
        return trio.current_time() - start

    def request(
        self,
        prompt: Sequence[int],
        tokens: int,
        seed: int = 7,
        deadline_seconds: float = 60.0,
        *,
        model_id: ModelId | None = None,
        workload: Workload = WORKLOAD,
    ) -> GenerateRequest:
        """A request for `tokens` tokens, by default of the cluster's `model`."""
        self._requests += 1
        return GenerateRequest(
            # The prefix "c" avoids a clash with the ids of sessions that a first stage opens itself, which also count
            # from 1.
            session_id=SessionId(f"c{self._requests:031x}"),
            model_id=model_id or self.model.model_id,
            prompt_ids=tuple(prompt),
            max_new_tokens=tokens,
            stop_token_ids=(),
            sampling=Sampling(seed=seed),
            workload=workload,
            deadline_seconds=deadline_seconds,
        )

    async def ask(
        self, origin: SimNode, request: GenerateRequest, on_token: Callable[[int], None] | None = None
    ) -> tuple[int, ...]:
        """Run `request` at `origin` and return all its tokens, checked for gaps.

        Raises the request's MeshinferError.
        """
        tokens: list[int] = []
        with origin.clocks.worn():
            async with origin.services.sessions.generate(request) as events:
                async for event in events:
                    if isinstance(event, Generated):
                        assert event.index == len(tokens), f"token {event.index} after {len(tokens)}"
                        tokens.append(event.token_id)
                        if on_token:
                            on_token(event.index)
                    elif isinstance(event, Finished):
                        assert event.reason == "length"
        return tuple(tokens)

    async def embed(
        self, origin: SimNode, model_id: ModelId, inputs: Sequence[EmbedderInput], client: str = ""
    ) -> bytes:
        """Embed `inputs` through `origin` and return the vectors. Raises the request's MeshinferError.

        The model must have an `EmbedderCard`: see `extras.simulator.exact_embedder`.
        """
        self._requests += 1
        request = EmbedRequest(SessionId(f"e{self._requests:031x}"), model_id, tuple(inputs), client)
        with origin.clocks.worn():
            return await origin.services.sessions.embed(request)

    async def _run(self, node: SimNode, *, task_status: TaskStatus[None]) -> None:
        try:
            with node.transport.process:
                begin_ticks(node.services.this_node.dormancy)
                async with trio.open_nursery() as nursery:
                    node.nursery = nursery
                    await nursery.start(node.transport.run)
                    await nursery.start(node.mesh.run)
                    nursery.start_soon(node.services.run)
                    task_status.started()
        finally:
            node.nursery = None
            node.ended.set()

    def _roster(self, transport: SimTransport, home: Path, own: OwnMesh) -> RosterKeeper:
        transport.keyring = Keyring(own.key)

        def make_code() -> str:
            return "-".join(self._rng.choices(word_list(), k=WORDS_PER_CODE))

        return RosterKeeper(
            transport, transport.keyring, home, own.roster or Roster(self.join_code), at_once, make_code
        )

    def _services(
        self, transport: SimTransport, mesh: Mesh, own_card: OwnCard, home: Path, own: OwnMesh | None = None
    ) -> Services:
        settings = Settings(home=home, **self._settings)
        is_on = self._cache_switches.get(home, settings.disk_cache and own_card.card.stores_cache)
        settings = replace(settings, disk_cache=is_on)
        files = (ModelFile("config.json", 1, "0" * 64),)

        def local(model_id: ModelId) -> ModelInfo | None:
            card = self.models.get(model_id)
            return ModelInfo(card, files) if card else None

        async def model_path(model_id: ModelId, progress: Callable[[int, int], None]) -> Path:
            del model_id, progress
            await trio.lowlevel.checkpoint()
            return home

        async def has_same_vocabulary(one: ModelId, other: ModelId) -> bool:
            await trio.sleep(1.0)
            return self.models[one].vocab_size == self.models[other].vocab_size

        this_node = ThisNode(
            settings=settings,
            transport=transport,
            mesh=mesh,
            update_card=own_card.update,
            model_cards=ModelCards(transport, mesh.call, mesh.topology, local, settings.call_timeout_seconds),
            model_path=model_path,
            start_runner=self.fabric.start_runner(transport.node_id),
            open_channel=self.fabric.open_channel(transport.node_id),
            origin_certificate_der=certificate_of(transport.node_id),
            in_thread=at_once,
            has_same_vocabulary=has_same_vocabulary,
            with_route=mesh.with_route,
            was_away=mesh.was_away,
            is_removed=mesh.is_removed,
            mesh_id=own.key.mesh_id if own else "",
            earlier_mesh_ids=tuple(key.mesh_id for key in own.earlier_keys) if own else (),
            block_store=self.fabric.block_stores[transport.node_id],
            save_setting=lambda _field, on: self._cache_switches.update({home: bool(on)}),
        )
        return Services.of(this_node)


def with_mesh(this_node: ThisNode, **methods: Callable[..., object]) -> ThisNode:
    """The same node with some methods of its mesh replaced."""
    mesh = copy(this_node.mesh)
    for name, method in methods.items():
        setattr(mesh, name, method)
    return replace(this_node, mesh=mesh)
