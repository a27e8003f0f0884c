"""Exchanges KV blocks with other nodes: serves this node's block store, and fetches from theirs.

    list    a long poll for the entries after a cursor
    fetch   over a direct channel between the two transfer processes (`models.transfer.blocks`)
    copy    a fetch requested by a third node, which specifies the blocks so that no list is needed

Blocks are sent in control messages instead of a direct channel if they are small, if no channel can be dialled, and in
simulations.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import MeshinferError, NoRoom, PeerLost, ProtocolError, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.models.transfer.blocks import (
    SIZE,
    Batch,
    BlockOutcome,
    BlocksReport,
    FetchBlocks,
    LookAtBlocks,
    OfferBlocks,
    WantedBlock,
    pack,
    unpack_into,
)
from meshinfer.models.transfer.chunks import CHUNK_CALL_SECONDS
from meshinfer.models.transfer.exchange import CALL_SECONDS, hosts_of, with_host_first
from meshinfer.models.transfer.process import PieceProcess, StopDownload
from meshinfer.node.this_node import ThisNode
from meshinfer.prefix_cache.blocks import CacheKind
from meshinfer.transport.addresses import port_of
from meshinfer.transport.piece_channel import pacing_seconds
from meshinfer.wire.blocks import (
    BLOCK_CHUNK,
    CHUNK_BYTES,
    LIST_BLOCKS,
    MAX_BLOCK_BYTES,
    MAX_KINDS,
    MAX_LISTED,
    OFFER_BLOCKS,
    BlockChunkRequest,
    BlockList,
    BlockPart,
    BlocksRequest,
    CacheScope,
    Cursor,
    ListBlocks,
    ListedBlock,
)
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.prefill import COPY_BLOCKS, CopyBlocks

log = logging.getLogger(__name__)

BUSY_LOOK_SECONDS = 0.25
"""How often a peer's long poll checks for new KV blocks while runners are busy. Raising it increases replica lag."""
IDLE_LOOK_SECONDS = 1.0
MOST_WAITING = 4
"""Maximum pending long polls per peer. Each takes one of the peer's 16 call slots, so further polls return at once."""
SMALL_BYTES = CHUNK_BYTES
"""Batches of KV blocks up to this size are fetched through control messages instead of a direct channel.

That is cheaper than a TLS handshake, and needs no transfer process.
"""
REDIAL_SECONDS = 300.0
"""Maximum backoff before retrying a direct channel to a node. Each failed attempt wastes 3 s.

Meanwhile, the node's blocks are fetched through control messages.
"""
FIRST_REDIAL_SECONDS = 5.0
"""Delay before redialling after the first failure, which may be a brief outage.

It doubles with each further failure.
"""
MOST_PACKED = 2
"""Maximum number of serialised blocks kept in memory while they are sent in chunks through control messages."""
SILENCE_POLL_SECONDS = 0.1
LONGEST_COPY_SECONDS = 120.0
"""Timeout for the call that makes another node copy blocks.

No call has a longer timeout. The caller of `copy` also applies its own deadline.
"""

Share = Callable[[], float]
"""Returns the fraction of time for which a transfer may use the link at this moment."""
FULL_SPEED: Share = lambda: 1.0  # noqa: E731


async def unless_silent(this_node: ThisNode, node_id: NodeId, call: Callable[[], Awaitable[None]]) -> None:
    """Run a call to a node, and cancel it if that node falls silent. `call` must not raise."""
    mesh = this_node.mesh

    async def run(scope: trio.CancelScope) -> None:
        await call()
        scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, nursery.cancel_scope)
        await wait_until(lambda: node_id in mesh.doubtful() | mesh.out_of_reach(), SILENCE_POLL_SECONDS)
        nursery.cancel_scope.cancel()


class BlockExchange:
    """Serves this node's cache blocks and fetches those of others.

    `is_busy` returns whether local runners have sessions.
    """

    def __init__(self, this_node: ThisNode, is_busy: Callable[[], bool]) -> None:
        self._node, self._store, self.is_busy = this_node, this_node.block_store, is_busy
        self._waiting: Counter[NodeId] = Counter()
        self._packed: dict[tuple[CacheKind, BlockPart], bytes] = {}
        self._packed_at = 0.0
        self._redial_at: dict[NodeId, float] = {}
        self._failed_dials = Counter[NodeId]()
        self._opening: dict[int, NodeId] = {}
        """The source node of each download whose channel is not open yet, by download number."""
        self._numbers = count(-1, -1)  # negative, because file downloads use the positive numbers
        this_node.transport.serve(LIST_BLOCKS, self._on_list)
        this_node.transport.serve(OFFER_BLOCKS, self._on_offer)
        this_node.transport.serve(BLOCK_CHUNK, self._on_chunk)
        this_node.transport.serve(COPY_BLOCKS, self._on_copy)

    # --- serving --------------------------------------------------------------------------------

    async def _on_list(self, peer: NodeId, payload: bytes) -> bytes:
        request = decode(ListBlocks, payload)
        deadline = trio.current_time() + (request.wait_seconds if self._waiting[peer] < MOST_WAITING else 0)
        self._waiting[peer] += 1
        try:
            while True:
                was_busy = self.is_busy()
                listed: BlockList = await self._node.in_thread(partial(self._list, request.scope, request.cursor))
                if listed.cursor != request.cursor or trio.current_time() >= deadline:
                    return encode(listed)
                await sleep_to_tick(BUSY_LOOK_SECONDS if was_busy else IDLE_LOOK_SECONDS, deadline=deadline)
        finally:
            self._waiting -= Counter((peer,))

    def _list(self, scope: CacheScope, cursor: Cursor) -> BlockList:
        generation = f"{self._store.generation} {self._store.cleared_at(scope.model_id)}"
        serial = cursor.serial if cursor.generation == generation else 0
        entries = self._store.entries(scope.model_digest, scope.layers, after=serial, most=MAX_LISTED)
        kinds, blocks, now = dict[CacheKind, int](), list[ListedBlock](), self._store.clock()
        for entry in entries:
            if scope.covers(entry.kind):
                if entry.kind not in kinds and len(kinds) == MAX_KINDS:
                    break
                kind, age_seconds = kinds.setdefault(entry.kind, len(kinds)), max(0.0, now - entry.used_at)
                first, end = entry.first_layer, entry.end_layer
                blocks.append(ListedBlock(kind, entry.name, first, end, entry.size_bytes, age_seconds, entry.series))
            serial = entry.serial
        more = bool(entries) and (len(entries) == MAX_LISTED or serial != entries[-1].serial)
        return BlockList(Cursor(generation, serial), tuple(kinds), tuple(blocks), more)

    async def _on_offer(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        request, process = decode(BlocksRequest, payload), self._node.transfer_process
        if process is None or self._store.directory is None:
            raise Refused("this node offers no direct channels for blocks")
        addresses = self._node.transport.addresses()
        asked = OfferBlocks(str(self._store.directory.absolute()), hosts_of(addresses), request)
        offer: ChannelOffer = await trio.to_thread.run_sync(process.ask, asked)
        return encode(replace(offer, shared_port=port_of(addresses)))

    async def _on_chunk(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        request = decode(BlockChunkRequest, payload)
        key, end = (request.kind, request.part), request.offset + CHUNK_BYTES
        packed = self._packed.pop(key, None) if request.offset else None
        if packed is None:
            packed = await self._node.in_thread(partial(pack, self._store, *key))
        if end < len(packed):
            self._packed = dict([*self._packed.items(), (key, packed)][-MOST_PACKED:])
            self._packed_at = trio.current_time()
        return packed[request.offset : end]

    def drop_abandoned(self) -> None:
        """Free partly sent blocks whose next chunk was not requested.

        They are large, and would survive a cache clear.
        """
        if trio.current_time() > self._packed_at + CHUNK_CALL_SECONDS:
            self._packed.clear()

    # --- fetching -------------------------------------------------------------------------------

    def may_fetch_from(self, node_id: NodeId) -> bool:
        """Whether this node may fetch KV blocks from `node_id`.

        Both block stores must be enabled. Both nodes must also have the same cache rules, so that cleared blocks are
        not copied back.
        """
        own, other = self._node.own_card(), self._node.mesh.topology().by_id.get(node_id)
        if other is None or not (own.stores_cache and other.stores_cache):
            return False
        return own.cache_rules.has_same_clears(other.cache_rules)

    def is_opening(self, node_id: NodeId) -> bool:
        """Whether a channel from `node_id` is being opened, which includes starting both transfer processes."""
        return node_id in self._opening.values()

    async def list_blocks(self, node_id: NodeId, request: ListBlocks, timeout_seconds: float) -> BlockList:
        """Request one page of another node's block list. Raises MeshinferError if the call fails."""
        reply = await self._node.mesh.call(
            node_id, LIST_BLOCKS, encode(request), request.wait_seconds + timeout_seconds
        )
        listed = decode(BlockList, reply)
        if listed.more and listed.cursor == request.cursor:
            raise ProtocolError("a list of blocks does not advance")
        return listed

    async def fetch(self, node_id: NodeId, batch: Batch, network_share: Share) -> tuple[BlockOutcome, ...]:
        """Fetch blocks into this node's store, throttled to `network_share`.

        Returns one outcome per processed block, in order. The fetch may stop early, but processes at least one block.

        Raises:
            MeshinferError: the node sends no blocks.
        """
        process = self._node.transfer_process
        is_large = sum(block.most_bytes for block in batch.blocks) > SMALL_BYTES
        if process is not None and is_large and trio.current_time() >= self._redial_at.get(node_id, -math.inf):
            number = next(self._numbers)
            self._opening[number] = node_id
            try:
                report = await self._fetch_directly(process, number, node_id, batch, network_share)
            finally:
                self._opening.pop(number, None)
            if report.outcomes:
                del self._failed_dials[node_id]
                return report.outcomes
            if report.has_dialled:
                raise PeerLost(f"the channel for blocks from {self._node.called(node_id)} broke")
            log.warning("%s accepts no direct channel for its prefix cache: copying slowly", self._node.called(node_id))
            seconds = Backoff(FIRST_REDIAL_SECONDS, REDIAL_SECONDS).seconds(self._failed_dials[node_id])
            self._redial_at[node_id] = trio.current_time() + seconds
            self._failed_dials[node_id] += 1
        outcomes: list[BlockOutcome] = []
        for wanted in batch.blocks:
            rest = await self._receive_in_calls(node_id, batch.kind, wanted, network_share)
            outcomes.append(await self._node.in_thread(partial(unpack_into, self._store, batch, wanted, rest)))
            if outcomes[-1] == "refused":
                break
        return tuple(outcomes)

    async def copy(self, target: NodeId, request: CopyBlocks) -> None:
        """Make the node `target`, which may be this node, fetch the blocks in `request`.

        Raises MeshinferError if a required block cannot be fetched or stored.
        """
        if target == self._node.node_id:
            await self._copy_here(request)
        else:
            await self._node.mesh.call(target, COPY_BLOCKS, encode(request), LONGEST_COPY_SECONDS)

    async def _on_copy(self, _peer: NodeId, payload: bytes) -> bytes:
        await self._copy_here(decode(CopyBlocks, payload))
        return b""

    async def _copy_here(self, request: CopyBlocks) -> None:
        store, kind = self._store, request.kind

        def missing() -> Batch:
            parts = (each for each in request.parts if not store.has(kind, each[0].name, each[0].layers))
            blocks = tuple(WantedBlock(part, MAX_BLOCK_BYTES, store.clock(), series) for part, series in parts)
            return Batch(kind, blocks, store.cleared_at(kind.model_id))

        batch: Batch = await self._node.in_thread(missing)
        while batch.blocks:
            if not self.may_fetch_from(request.source):
                raise PeerLost(f"{self._node.called(request.source)} has other rules for the prefix cache")
            outcomes = await self.fetch(request.source, batch, FULL_SPEED)
            for block, outcome in zip(batch.blocks, outcomes, strict=False):
                # Tolerate a missing periodic state snapshot (`series`), because a later one may have replaced it.
                if outcome != "stored" and not block.series:
                    raise NoRoom(f"a block of the prefix cache was {outcome}")
            batch = replace(batch, blocks=batch.blocks[len(outcomes) :])

    async def _fetch_directly(
        self, process: PieceProcess, number: int, node_id: NodeId, batch: Batch, network_share: Share
    ) -> BlocksReport:
        assert self._store.directory is not None
        process.prepare()  # start this node's transfer process now, in parallel with the peer's
        request = BlocksRequest(batch.kind, tuple(block.part for block in batch.blocks), process.certificate_der)
        offer = decode(ChannelOffer, await self._node.mesh.call(node_id, OFFER_BLOCKS, encode(request), CALL_SECONDS))
        offer = self._node.with_route(node_id, with_host_first(offer, self._node.mesh.best_host(node_id)))
        directory = str(self._store.directory.absolute())
        first_share = network_share()
        slowness = min(1 / first_share, 2.0)
        is_started, report, seconds = threading.Event(), BlocksReport((), False, False), 0.01 * slowness

        def start() -> None:
            try:
                process.ask(FetchBlocks(number, directory, offer, batch, first_share))
            finally:
                is_started.set()

        def stop() -> None:
            is_started.wait(CALL_SECONDS)
            with suppress(MeshinferError):
                process.ask(StopDownload(number))

        try:
            await trio.to_thread.run_sync(start, abandon_on_cancel=True)
            while not report.is_over:
                await trio.sleep(seconds)
                poll = LookAtBlocks(number, network_share())
                report = await trio.to_thread.run_sync(process.ask, poll, abandon_on_cancel=True)
                seconds = min(1.5 * seconds, 0.05 * slowness)
                if report.has_dialled:
                    self._opening.pop(number, None)
        finally:
            if not report.is_over:  # stop the download in a thread, because a cancelled task must not wait
                threading.Thread(target=stop, name="end of a download", daemon=True).start()
        return report

    async def _receive_in_calls(
        self, node_id: NodeId, kind: CacheKind, wanted: WantedBlock, network_share: Share
    ) -> memoryview:
        """Fetch a packed block through control messages, and return it without its size prefix.

        The data is truncated if the source loses the block meanwhile.
        """
        data = bytearray()
        while True:
            began, request = trio.current_time(), BlockChunkRequest(kind, wanted.part, len(data))
            chunk = await self._node.mesh.call(node_id, BLOCK_CHUNK, encode(request), CHUNK_CALL_SECONDS)
            data += chunk
            if len(data) < SIZE.size:
                raise ProtocolError(f"a block of {len(data)} bytes")
            (size,) = SIZE.unpack_from(data)
            wanted.check_size(size)
            await trio.sleep(pacing_seconds(trio.current_time() - began, network_share()))
            if len(chunk) < CHUNK_BYTES or len(data) >= SIZE.size + size:
                return memoryview(data)[SIZE.size :]
