"""Simulated agents whose steps and transfers take the time that the cost model gives them.

The exact engine's activations and blocks are tiny, so they are charged at the sizes of the model card. Every node has the model's
files, and disks take no time. So this tests policies; it cannot test the cost model.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB
from meshinfer.engine.interface.caches import CacheSize
from meshinfer.extras.simulator.cards import card_with
from meshinfer.extras.simulator.clocks import shared_time
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.phantoms import WEIGHT_KIND, dense_model
from meshinfer.models.transfer.blocks import Batch, BlockOutcome
from meshinfer.planning.costs.cost import StageSpeed, decode_time, prefill_time
from meshinfer.planning.costs.measured import node_rates
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.blocks import BlockName, KvBlock
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.speed import KindSpeed, LinkSpeed, NodeSpeed
from meshinfer.transport.piece_channel import pacing_seconds
from meshinfer.wire.blocks import BlockList, ListBlocks
from meshinfer.wire.frames import Frame
from meshinfer.wire.prefill import ChunkComputed, PrefillChunk
from meshinfer.wire.requests import Generated, Waiting
from meshinfer.wire.steps import StepControl

DENSE = dense_model(32, 4096, 14_336).card
"""The shape of Llama 3 8B."""
_RECURRENT = replace(
    DENSE.layers[0], kv_elements_per_token=0, attention_flops_per_pair=0, state_elements=32 * 128 * 128
)
HYBRID = replace(DENSE, layers=(_RECURRENT, _RECURRENT, _RECURRENT, DENSE.layers[0]) * 8)
"""The same with linear attention in three of four layers."""
USUAL_SPEED = NodeSpeed(80e9, 2.5e12, 1e-3, 2e-4)
"""About 170 tokens/s of prefill and 18 of decode, as on a MacBook Air."""
_SLICE_SECONDS = 0.05
"""Simultaneous transfers take turns of this length."""


@dataclass(frozen=True, slots=True)
class SimLaptop:
    speed: float = 1.0
    """In relation to `USUAL_SPEED`."""
    memory_bytes: int = 12 * GIB


@dataclass(frozen=True, slots=True)
class SimLan:
    mbit: float
    latency_seconds: float = 0.002
    is_wifi: bool = True
    """All nodes share the bandwidth. Otherwise each has a port of its own."""


HOME_WIFI, SLOW_WIFI, CABLE = SimLan(300), SimLan(20, 0.005), SimLan(1000, 0.0002, is_wifi=False)


@dataclass(slots=True)
class TimedResponse:
    """Times count from the request."""

    tokens: list[Generated] = field(default_factory=list[Generated])
    first_seconds: float = 0.0
    seconds: float = 0.0


class _WatchedStore(BlockStore):
    def __init__(self, on_put: Callable[[KvBlock], None]) -> None:
        super().__init__(None, shared_time)
        self._on_put = on_put

    def put(self, block: KvBlock, used_at: float | None = None, *, cleared_at: float | None = None) -> bool:
        self._on_put(block)
        return super().put(block, used_at, cleared_at=cleared_at)


class TimedMesh(Cluster):
    """One agent for each of `laptops`."""

    def __init__(
        self, laptops: Sequence[SimLaptop], lan: SimLan = HOME_WIFI, model: ModelCard = DENSE, **settings: Any
    ) -> None:
        self.laptops, self.lan = laptops, lan
        self.workload = Workload(8192, 4)
        self._work, self._speeds = model_work(model, Arithmetic.AS_STORED), dict[NodeId, NodeSpeed]()
        self._ports = defaultdict[object, trio.StrictFIFOLock](trio.StrictFIFOLock)
        self.urgent_bytes = self.background_bytes = 0.0
        """Sent between nodes at full speed, and paced."""
        self.block_bytes, self.state_bytes = Counter[NodeId](), Counter[NodeId]()
        """Written to each node's disk: blocks without a state, and with one."""
        self.fetches_batches = False
        """Whether a fetch brings all its blocks, not only the first. Long conversations are then simulated much faster."""
        self._texts = random.Random(1)
        super().__init__(
            random.Random(1),
            model=model,
            speed=FakeSpeed(load_seconds=5.0),
            truth=lambda _source, _target, _host: LinkSpeed(self.lan.latency_seconds, self.lan.mbit * 1e6 / 8),
            settings=settings,
            equip=self._equipped,
        )
        self.network.latency_seconds, self.network.transmit = lan.latency_seconds, self._transmit
        self.fabric.step_seconds = self._step_seconds

    @asynccontextmanager
    async def serving(self) -> AsyncGenerator[Self]:
        """A first request has loaded the model, and standbys are loaded.

        A mesh of up to four nodes measures all its links first. A larger one would need minutes on slow Wi-Fi.
        """
        async with self.running(len(self.laptops)):
            await trio.sleep(10)
            if len(self.laptops) <= 4:
                await self.until(self._are_links_measured, 60)
            await self.respond(self.text(8), 2)
            await trio.sleep(15)
            yield self
        assert self.network.failures == []

    def _are_links_measured(self) -> bool:
        return all(link.speed for node in self.nodes for link in node.mesh.topology().links)

    def use(self, lan: SimLan) -> None:
        """Change the network between all nodes."""
        self.lan, self.network.latency_seconds = lan, lan.latency_seconds

    def text(self, tokens: int) -> list[int]:
        return self._texts.choices(range(100), k=tokens)

    async def respond(
        self,
        prompt: Sequence[int],
        tokens: int,
        origin: SimNode | None = None,
        on_prefill: Callable[[float], object] = lambda _: None,
        **fields: Any,
    ) -> TimedResponse:
        """Send a request with these further `fields`, by default to the first node, and check its tokens."""
        origin, response, began = origin or self.nodes[0], TimedResponse(), trio.current_time()
        request = replace(self.request(prompt, tokens, deadline_seconds=0, workload=self.workload), **fields)
        async with origin.services.sessions.generate(request) as events:
            async for event in events:
                if isinstance(event, Generated):
                    response.tokens.append(event)
                    response.seconds = trio.current_time() - began
                    response.first_seconds = response.first_seconds or response.seconds
                elif isinstance(event, Waiting) and event.phase == "prefill":
                    on_prefill(event.done)
        assert tuple(each.token_id for each in response.tokens) == exact_answer(prompt, request.sampling.seed, tokens)
        return response

    async def respond_at_once(self, prompts: Sequence[Sequence[int]], tokens: int) -> list[TimedResponse]:
        """The responses in the order of their ends."""
        responses: list[TimedResponse] = []

        async def respond(prompt: Sequence[int]) -> None:
            responses.append(await self.respond(prompt, tokens))

        async with trio.open_nursery() as clients:
            for prompt in prompts:
                clients.start_soon(respond, prompt)
                await trio.sleep(0.02)
        return responses

    async def start(self, name: str, home: Path) -> SimNode:
        node = await super().start(name, home)
        assert node.services.cache_sync is not None
        exchange = node.services.cache_sync.exchange
        fetch, list_blocks = exchange.fetch, exchange.list_blocks

        async def timed_fetch(
            node_id: NodeId, batch: Batch, network_share: Callable[[], float]
        ) -> tuple[BlockOutcome, ...]:
            outcomes: list[BlockOutcome] = []
            for each in batch.blocks if self.fetches_batches else batch.blocks[:1]:
                size_bytes = self._block_bytes(each.part.name, each.part.layers)
                await self._occupy(node_id, node.node_id, size_bytes, network_share())
                outcomes += await fetch(node_id, replace(batch, blocks=(each,)), network_share)
            return tuple(outcomes)

        async def with_sizes(node_id: NodeId, request: ListBlocks, timeout_seconds: float) -> BlockList:
            listed = await list_blocks(node_id, request, timeout_seconds)
            sizes = (
                (each, self._block_bytes(each.name, range(each.first_layer, each.end_layer))) for each in listed.blocks
            )
            return replace(
                listed, blocks=tuple(replace(each, size_bytes=each.size_bytes + size) for each, size in sizes)
            )

        exchange.fetch, exchange.list_blocks = timed_fetch, with_sizes
        return node

    def _equipped(self, card: NodeCard) -> NodeCard:
        laptop = self.laptops[int(card.name.removeprefix("node"))]
        speeds = (KindSpeed(WEIGHT_KIND, USUAL_SPEED.slower(1 / laptop.speed)),)
        card = card_with(card, speeds=speeds, memory_usable_bytes=laptop.memory_bytes)
        self._speeds[card.node_id] = node_rates(card, self.model).layers
        return card

    def _step_seconds(self, node_id: NodeId, layers: range, control: StepControl) -> float:
        stage = StageSpeed(layers.start, layers.stop, (self._speeds[node_id],))
        tokens, context = sum(count for *_, count in control.rows), max(at + count / 2 for _, at, count in control.rows)
        return (decode_time if control.samples else prefill_time)(self._work, stage, tokens, context).seconds

    def cache_sizes(self, layers: range) -> list[CacheSize]:
        cards = self.model.layers[layers.start : layers.stop]
        return [
            CacheSize(2 * each.kv_elements_per_token, each.kv_tokens_limit, 4 * each.state_elements) for each in cards
        ]

    def _block_bytes(self, name: BlockName, layers: range) -> int:
        sizes = self.cache_sizes(layers)
        state_bytes = sum(each.state_bytes + each.window_tokens * each.token_bytes for each in sizes)
        token_bytes = sum(each.token_bytes for each in sizes if not each.window_tokens)
        return (name.end - name.start) * token_bytes + name.with_state * state_bytes

    def _new_store(self, node_id: NodeId) -> BlockStore:
        def count(block: KvBlock) -> None:
            written = self.state_bytes if block.name.with_state else self.block_bytes
            written[node_id] += self._block_bytes(block.name, block.layers)

        return _WatchedStore(count)

    async def _transmit(self, source: NodeId, target: NodeId, message: object) -> None:
        tokens = 0
        if isinstance(message, Frame) and len(message.tensors) > 1:
            tokens = message.tensors[0].data.nbytes // 4
        elif isinstance(message, PrefillChunk | ChunkComputed) and message.activations:
            tokens = message.tokens
        await self._occupy(source, target, tokens * self._work.hop_bytes_per_token)

    async def _occupy(self, source: NodeId, target: NodeId, size_bytes: float, share: float = 1.0) -> None:
        if source == target:
            return
        if share < 1:
            self.background_bytes += size_bytes
        else:
            self.urgent_bytes += size_bytes
        while size_bytes > 0:
            rate = self.lan.mbit * 1e6 / 8
            seconds, size_bytes = min(size_bytes / rate, _SLICE_SECONDS), size_bytes - rate * _SLICE_SECONDS
            if seconds < _SLICE_SECONDS / 10:  # a few packets pass between those of a transfer
                await trio.sleep(seconds)
                return
            sending = self._ports["air" if self.lan.is_wifi else ("from", source)]
            async with sending, nullcontext() if self.lan.is_wifi else self._ports["to", target]:
                await trio.sleep(seconds)
            if share < 1:
                await trio.sleep(pacing_seconds(seconds, share))
