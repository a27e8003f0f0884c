"""Pulls the blocks of one seat from other nodes into this node's store: list, compare, fetch in batches."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import takewhile

import trio

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.failover.replicas.catalogue import Catalogue, Comparison, Want
from meshinfer.failover.replicas.exchange import FULL_SPEED, BlockExchange
from meshinfer.models.transfer.blocks import Batch
from meshinfer.models.transfer.throttling import background_share
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.costs.measured import link_rates
from meshinfer.planning.failover.restore import sending_seconds
from meshinfer.wire.blocks import MAX_LISTED, BlockPart, CacheScope, Cursor, ListBlocks

log = logging.getLogger(__name__)

BATCH_BYTES = 64 * MIB
"""Maximum size of one batch of KV blocks: 2 s of replication on a 1 Gbit/s link.

Larger batches delay newer conversations, which can take priority only between batches. Smaller batches cost more TLS
handshakes.
"""
PACED_BATCH_SECONDS = 4.0
"""Expected duration of a throttled batch of KV blocks. A newer conversation's blocks wait for its end."""
FULL_MARGIN = 1.5
"""The network counts as full for this many times as long as the latest tokens' activations took, since more may follow."""
LONGEST_FULL_SECONDS = 10.0
STORE_SHARE = 0.5
"""Maximum fraction of this node's block store that the conversations selected in one pass may fill.

With a higher fraction, the fetched conversations would evict each other.
"""


class BlockPull:
    """Tracks and fetches the KV blocks that this node lacks for one seat's layers (`scope`).

    The object becomes invalid when the block store is cleared.
    """

    def __init__(self, this_node: ThisNode, exchange: BlockExchange, scope: CacheScope, cleared_at: float) -> None:
        self._node, self._store, self._exchange = this_node, this_node.block_store, exchange
        self.scope, self.cleared_at = scope, cleared_at
        self.catalogue = Catalogue(scope)
        self.wants: list[Want] = []
        """The missing blocks, in the order in which they are fetched."""
        self.unmet: list[Want] = []
        """KV blocks given up since the last `compare`, because they did not fit in the store or arrived damaged."""
        self._full_until = -math.inf
        """Until when a prompt's activations probably fill the network. New blocks show that seconds before gossip."""

    @classmethod
    async def begin(cls, this_node: ThisNode, exchange: BlockExchange, scope: CacheScope) -> BlockPull:
        cleared_at = await this_node.in_thread(partial(this_node.block_store.cleared_at, scope.model_id))
        return cls(this_node, exchange, scope, cleared_at)

    @property
    def tokens(self) -> int:
        """The length in tokens of the latest conversation, or 0 if this node has cleared it from its prefix cache."""
        return self.catalogue.tokens if self.catalogue.used_at > self.cleared_at else 0

    @property
    def behind_tokens(self) -> int:
        return self.catalogue.behind_tokens((*self.wants, *self.unmet))

    async def list_from(self, node_id: NodeId, cursor: Cursor, wait_seconds: float, timeout_seconds: float) -> Cursor:
        """List a node's KV blocks after `cursor`, add them to the catalogue, and return the next cursor.

        Raises:
            MeshinferError: the node does not reply, or the nodes' cache rules forbid fetching from it.
        """
        while True:
            request = ListBlocks(self.scope, cursor, wait_seconds)
            listed = await self._exchange.list_blocks(node_id, request, timeout_seconds)
            if not self._exchange.may_fetch_from(node_id):
                raise PeerLost(f"{self._node.called(node_id)} has other rules for the prefix cache")
            if cursor.generation not in ("", listed.cursor.generation):
                self.catalogue.forget_node(node_id)
                self.wants = [want for want in self.wants if want.node_id != node_id]
                self.unmet = [want for want in self.unmet if want.node_id != node_id]
            if fresh_tokens := self.catalogue.add(node_id, listed, self._store.clock()):
                await self._note_activations(fresh_tokens)
            cursor, wait_seconds = listed.cursor, 0.0
            if not listed.more:
                return cursor

    async def compare(self, since: float = -math.inf) -> None:
        """Add to `wants` the missing blocks of conversations used since the last call and after `since`."""
        if self.catalogue.has_news:
            found: Comparison = await self._node.in_thread(partial(self._compare, since))
            again = {want.key for want in (*found.wants, *found.excess)}
            older = (want for want in self.wants if want.key not in again and want.key in self.catalogue)
            self.wants, self.unmet = [*found.wants, *older], found.excess

    def _compare(self, since: float) -> Comparison:
        store = self._store
        since = max(since, self.cleared_at, store.clock() - (store.limits.max_age_seconds or math.inf))
        found = self.catalogue.compare(store.has, since=since, most_bytes=STORE_SHARE * store.capacity_bytes())
        for use in found.uses:
            store.touch(use.kind, use.names, used_at=use.used_at)
        return found

    async def drop_arrived(self, wants: Sequence[Want]) -> None:
        """Remove from `self.wants` the blocks that an unfinished batch has already stored.

        `wants` lists the batch's blocks in fetch order, so the check stops at the first block that is still missing.
        """
        arrived = takewhile(lambda want: self._store.has(*want.key, want.block.part.layers), wants)
        parts = await self._node.in_thread(lambda: {(want.kind, want.block.part) for want in arrived})
        self.wants = [want for want in self.wants if (want.kind, want.block.part) not in parts]

    async def _note_activations(self, tokens: int) -> None:
        node, model_id, seconds = self._node, self.scope.model_id, 0.0
        ready = [each.placement for each in node.instances_of(model_id) if each.state == "ready"]
        for placement in (each for each in ready if len(each.seats) > 1):
            card, topology = (await node.model_cards.get(model_id)).card, node.mesh.topology()
            if card.digest == placement.model_digest and topology.by_id.keys() >= {*placement.node_ids}:
                seconds += tokens * sending_seconds(placement, topology, card, node.settings.prefill_chunk_tokens)
        now = trio.current_time()
        self._full_until = min(max(self._full_until, now) + FULL_MARGIN * seconds, now + LONGEST_FULL_SECONDS)

    def background_share(self) -> float:
        """The fraction of link time that background transfers may use at this moment."""
        is_full = trio.current_time() < self._full_until
        return background_share(self.scope.model_id, self._node.mesh.topology().nodes, gives_way=is_full)

    async def fetch_batch(
        self, node_id: NodeId, among: Iterable[Want] | None = None, *, is_urgent: bool = False
    ) -> bool:
        """Fetch the next batch of missing KV blocks from a node, throttled unless it `is_urgent`.

        If the local store rejects a block, abandon all wanted blocks and return False. Otherwise return True.

        `among` limits the batch to some of `wants`.

        Raises:
            MeshinferError: the node sends no blocks.
        """
        most_bytes, topology = BATCH_BYTES, self._node.mesh.topology()
        if not is_urgent and node_id in topology.by_id:
            rate = link_rates(topology, node_id, self._node.node_id).speed.bandwidth_bytes_per_second
            most_bytes = min(most_bytes, PACED_BATCH_SECONDS * self.background_share() * rate)
        wants = _next_batch((want for want in among or self.wants if want.node_id == node_id), most_bytes)
        batch = Batch(wants[0].kind, tuple(want.block for want in wants), self.cleared_at)
        outcomes = await self._exchange.fetch(node_id, batch, FULL_SPEED if is_urgent else self.background_share)
        settled: set[BlockPart] = set()
        for want, outcome in zip(wants, outcomes, strict=False):
            if outcome == "damaged":
                log.warning(
                    "a cached block of %s arrived damaged from %s", batch.kind.model_id, self._node.called(node_id)
                )
                self.unmet.append(want)
            if outcome != "refused":
                settled.add(want.block.part)
        self.wants = [want for want in self.wants if want.block.part not in settled or want.kind != batch.kind]
        if "refused" in outcomes:
            self.wants, self.unmet = [], [*self.unmet, *self.wants]
        return "refused" not in outcomes


def _next_batch(wants: Iterable[Want], most_bytes: float) -> list[Want]:
    batch, size_bytes = list[Want](), 0
    for want in wants:
        size_bytes += want.size_bytes
        if batch and (want.kind != batch[0].kind or size_bytes > most_bytes or len(batch) == MAX_LISTED):
            break
        batch.append(want)
    return batch
