"""Fetches the KV blocks that one seat of this node lacks from the other nodes that store them.

Blocks that a caller is waiting for are fetched first, at full speed. The others follow in the background, the latest
conversation first.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.failover.replicas.catalogue import BlockKey, Want
from meshinfer.failover.replicas.exchange import BlockExchange, unless_silent
from meshinfer.failover.replicas.pulling import BlockPull
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.blocks import CacheScope, Cursor

log = logging.getLogger(__name__)

MOST_SOURCES = 12
"""Maximum number of nodes queried for blocks.

Nodes that run or replicate the model come first, then nodes with its files.
"""
LIST_SECONDS = 8.0
"""Timeout for one page of another node's block list.

A busy node needs several seconds. A frozen node is dropped earlier, as soon as it is detected as silent. Raising the
value lets a node with a hung disk delay the blocks from all other nodes.
"""
REST_SECONDS = 5.0
"""How long a source node is skipped after a failed request for its blocks."""
MOST_FAILURES = 3
"""Consecutive failures after which a node is no longer asked for KV blocks, until it leaves and rejoins."""
AWAITED_SECONDS = 2.0
"""How long KV blocks are fetched with priority after a caller last asked for them with `hurry`."""


def sources_of(this_node: ThisNode, exchange: BlockExchange, scope: CacheScope) -> list[NodeId]:
    """The nodes to query for a seat's KV blocks, most likely first.

    The order is a heuristic, because node cards do not list stored blocks.
    """
    silent = this_node.mesh.doubtful() | this_node.mesh.out_of_reach() | {this_node.node_id}
    ranked: list[tuple[bool, bool, NodeId]] = []
    for card in this_node.mesh.topology().nodes:
        if card.stores_cache and card.node_id not in silent:
            runs = any(each.model_id == scope.model_id for each in (*card.placements, *card.backups))
            stores = any(each.model_id == scope.model_id for each in (*card.models, *card.parts, *card.rank_parts))
            ranked.append((not (runs or card.draining), not stores, card.node_id))
    return [node_id for *_, node_id in sorted(ranked) if exchange.may_fetch_from(node_id)][:MOST_SOURCES]


class SeatPull:
    """Fetches one seat's missing KV blocks from several nodes, with tasks that run in `nursery` until `stop`.

    `block_format` returns the format that the seat's runner can use, or None until it has loaded its layers.
    """

    def __init__(
        self,
        this_node: ThisNode,
        exchange: BlockExchange,
        scope: CacheScope,
        block_format: Callable[[], str | None],
        nursery: trio.Nursery,
    ) -> None:
        self._node, self._exchange, self._scope, self._nursery = this_node, exchange, scope, nursery
        self.block_format = block_format
        self._pull: BlockPull | None = None
        self._cursors: dict[NodeId, Cursor] = {}
        """For each source node, how far its block list has been read."""
        self._failures: Counter[NodeId] = Counter()
        self._rests_until: dict[NodeId, float] = {}
        self._awaited_until: dict[BlockKey, float] = {}
        self._fetching: set[NodeId] = set()
        self._background: dict[NodeId, trio.CancelScope] = {}
        """Cancel scopes of the background transfers, which yield to KV blocks that a caller is waiting for."""
        self._next_refresh: trio.Event | None = None
        self._refreshing = trio.Lock()
        self._changes = ChangeSignal()
        self._tasks: set[trio.CancelScope] = set()
        self._is_stopped = False

    @property
    def wants(self) -> list[Want]:
        """The missing KV blocks that have the runner's format, in the order in which they are fetched."""
        usable = self.block_format()
        return [want for want in self._pull.wants if usable in {None, want.kind.format}] if self._pull else []

    @property
    def listed(self) -> list[BlockKey]:
        """All blocks that the source nodes have listed in a usable format, including those already stored here."""
        usable = self.block_format()
        return [key for key in self._pull.catalogue if usable in {None, key.kind.format}] if self._pull else []

    @property
    def used_at(self) -> float:
        """The most recent access time of any conversation that the sources have listed."""
        return self._pull.catalogue.used_at if self._pull else -math.inf

    def behind_tokens(self, wants: Iterable[Want]) -> int:
        return self._pull.catalogue.behind_tokens(wants) if self._pull else 0

    @property
    def has_unlisted_sources(self) -> bool:
        """Whether a node to fetch KV blocks from has appeared or vanished since the last listing, or needs a retry."""
        return self._pull is None or self._cursors.keys() != {*self._sources()}

    @property
    def is_done(self) -> bool:
        return not self._tasks and not self.has_unlisted_sources

    def stop(self) -> None:
        self._is_stopped = True
        for scope in self._tasks:
            scope.cancel()

    def refresh(self) -> trio.Event:
        """Start listing and fetching other nodes' new KV blocks. The returned event is set once they are listed."""
        if self._next_refresh is None:
            self._next_refresh = trio.Event()
            self._start(partial(self._refresh, self._next_refresh))
        return self._next_refresh

    def hurry(self, keys: Iterable[BlockKey]) -> None:
        """Fetch these blocks first and at full speed, for `AWAITED_SECONDS`."""
        now = trio.current_time()
        self._awaited_until = {key: until for key, until in self._awaited_until.items() if until > now}
        self._awaited_until |= dict.fromkeys(keys, now + AWAITED_SECONDS)
        if any(map(self._is_awaited, self.wants)):
            for scope in self._background.values():
                scope.cancel()
        self._changes.notify()

    async def wait_for(self, keys: Collection[BlockKey]) -> None:
        """Wait until each KV block in `keys` has arrived or was given up."""
        while any(want.key in keys for want in self.wants):
            await self._changes.wait()

    async def _refresh(self, done: trio.Event) -> None:
        async with self._refreshing:
            self._next_refresh, now = None, trio.current_time()
            sources = [node_id for node_id in self._sources() if self._rests_until.get(node_id, now) <= now]
            cleared_at = await self._node.in_thread(partial(self._node.block_store.cleared_at, self._scope.model_id))
            pull, cursors = self._pull, self._cursors
            # List all KV blocks anew when a source node is lost, because another node may have the same blocks.
            if pull is None or pull.cleared_at != cleared_at or not cursors.keys() <= {*sources}:
                pull, cursors = await BlockPull.begin(self._node, self._exchange, self._scope), {}

            async def list_from(node_id: NodeId) -> None:
                try:
                    cursors[node_id] = await pull.list_from(node_id, cursors.get(node_id, Cursor()), 0.0, LIST_SECONDS)
                except MeshinferError as error:
                    self._failed(node_id, error)
                else:
                    replied.add(node_id)

            replied = set[NodeId]()
            async with trio.open_nursery() as nursery:
                for node_id in sources:
                    nursery.start_soon(unless_silent, self._node, node_id, partial(list_from, node_id))
            await pull.compare()
            self._pull, self._cursors = pull, cursors
            senders = {want.node_id for want in self.wants}
            # A successful listing resets a node's failure count only if nothing is to be fetched from that node.
            # Otherwise the count is reset when the node has delivered blocks.
            for node_id in replied - senders:
                del self._failures[node_id]
            for node_id in sorted(senders - self._fetching):
                self._fetching.add(node_id)
                self._start(partial(self._fetch_from, node_id))
            done.set()
            self._changes.notify()

    async def _fetch_from(self, node_id: NodeId) -> None:
        try:
            while self._pull and (wants := [want for want in self.wants if want.node_id == node_id]):
                pull = self._pull
                if awaited := list(filter(self._is_awaited, wants)):
                    await pull.fetch_batch(node_id, awaited, is_urgent=True)
                elif any(map(self._is_awaited, self.wants)):
                    # Pause this background fetch while urgent blocks from another node need this node's link.
                    with trio.move_on_after(AWAITED_SECONDS):
                        await self._changes.wait()
                    continue
                else:
                    await self._fetch_in_background(pull, node_id, wants)
                del self._failures[node_id]
                self._changes.notify()
        except MeshinferError as error:
            self._failed(node_id, error)
            self._fetching.discard(node_id)
            self.refresh()
        else:
            self._fetching.discard(node_id)

    async def _fetch_in_background(self, pull: BlockPull, node_id: NodeId, wants: Sequence[Want]) -> None:
        with trio.CancelScope() as self._background[node_id]:
            await pull.fetch_batch(node_id, wants)
        if self._background.pop(node_id).cancelled_caught:
            await pull.drop_arrived(wants)

    def is_stored(self, want: Want) -> bool:
        """Whether a wanted block is in the store, even if its batch is unfinished. This is a blocking call."""
        return self._node.block_store.has(*want.key, want.block.part.layers)

    def _sources(self) -> list[NodeId]:
        sources = sources_of(self._node, self._exchange, self._scope)
        for absent in self._failures.keys() - sources:
            del self._failures[absent]
        return [node_id for node_id in sources if self._failures[node_id] < MOST_FAILURES]

    def _failed(self, node_id: NodeId, error: MeshinferError) -> None:
        log.info("no cached blocks of %s from %s: %s", self._scope.model_id, self._node.called(node_id), error)
        self._failures[node_id] += 1
        self._rests_until[node_id] = trio.current_time() + REST_SECONDS

    def _is_awaited(self, want: Want) -> bool:
        return self._awaited_until.get(want.key, -math.inf) > trio.current_time()

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        scope = trio.CancelScope()

        async def run() -> None:
            with scope:
                await work()
            self._tasks.discard(scope)

        if not self._is_stopped:
            self._tasks.add(scope)
            self._nursery.start_soon(run, name="blocks of a seat")
