"""Keeps this node's replica of another node's KV cache blocks up to date, for one seat."""

from __future__ import annotations

import logging
from functools import partial

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.failover.replicas.exchange import IDLE_LOOK_SECONDS, BlockExchange
from meshinfer.failover.replicas.pulling import BlockPull
from meshinfer.models.transfer.exchange import CALL_SECONDS
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.failover.restore import prefill_seconds
from meshinfer.wire.blocks import CacheScope, Cursor

log = logging.getLogger(__name__)

POLL_SECONDS = 30.0
"""Duration of a long poll for new blocks. An idle replica makes one small call per interval."""
RELIST_SECONDS = 300.0
"""How often all KV blocks of an active replication source are listed again, to update their access times.

Incremental listings return only new blocks, so they miss the reuse of old ones.
"""
RETRY_SECONDS = 1.0
"""The pause after a failure to replicate KV blocks. It doubles with each further one, up to `LONGEST_RETRY_SECONDS`."""
LONGEST_RETRY_SECONDS = 4.0
"""Upper limit of the retry backoff. Raising it delays replication after a network outage."""
LAG_SECONDS = 0.5
"""Interval for updating how far the replica is behind while a batch is being fetched or the store is full.

A single batch can take a minute on Wi-Fi. Raising this lets a batch compete longer with a new prompt.
"""
LONG_BACKLOG = 32
"""With more missing blocks than this, the replica's lag is recomputed only every `BACKLOG_SECONDS`, or for a snapshot.

Each update looks up every block of the conversation, which takes 0.3 s of CPU time at 128,000 tokens.
"""
BACKLOG_SECONDS = 10.0
SLACK_SECONDS = 3.0
"""Replication may be deferred while the missing blocks could be recomputed within this time.

This applies only while two instances serve parallel requests, because copying costs both nodes CPU time. Raising the
value lengthens the pause after a node fails.
"""
FULL_SECONDS = 30.0
"""Pause before retrying when this node's store is full. Each failed attempt wastes the transfer of a block."""


class Replica:
    """Replicates a seat's blocks from the store of the seat's node, the *source*, into this node's store."""

    def __init__(self, this_node: ThisNode, exchange: BlockExchange, source: NodeId, scope: CacheScope) -> None:
        self._node, self._store, self._exchange = this_node, this_node.block_store, exchange
        self._source, self._scope = source, scope
        self._pull: BlockPull | None = None
        self._cursor = self._relisted = Cursor()
        self._relist_at = self._compared_at = 0.0
        self.lag: tuple[int, int] | None = None
        """The replica's state as (tokens of the latest conversation, tokens not yet replicated).

        None while the replicated node does not reply.
        """

    async def run(self) -> None:
        """Keep the replica up to date until cancelled, retrying failures with backoff."""
        backoff, failures = Backoff(RETRY_SECONDS, LONGEST_RETRY_SECONDS), 0
        while True:
            try:
                await self._advance()
                failures = 0
            except MeshinferError as error:
                log.info("no replica of %s from %s: %s", self._scope.model_id, self._node.called(self._source), error)
                self.lag = None
                await trio.sleep(backoff.seconds(failures))
                failures += 1

    async def _advance(self) -> None:
        """List the source's new blocks, with a long poll if nothing is left to fetch, and then fetch one batch."""
        if self._pull is None:
            self._pull, self._cursor = await BlockPull.begin(self._node, self._exchange, self._scope), Cursor()
        pull, began, before = self._pull, trio.current_time(), self._cursor
        is_relisting = began >= self._relist_at and before != self._relisted
        waits = self.lag is not None and not (pull.wants or is_relisting) and before != Cursor()
        cursor = Cursor(before.generation) if is_relisting else before
        self._cursor = await pull.list_from(self._source, cursor, POLL_SECONDS * waits, CALL_SECONDS)
        if not cursor.serial:
            self._relisted, self._relist_at = self._cursor, began + RELIST_SECONDS
        if await self._node.in_thread(partial(self._store.cleared_at, self._scope.model_id)) != pull.cleared_at:
            self._pull = self.lag = None
            return
        await self._compare(pull)
        self._note_lag(pull)
        if pull.wants and await self._may_wait(pull):
            await trio.sleep(LAG_SECONDS)
        elif pull.wants:
            await self._fetch(pull)
        elif waits and self._cursor == before:
            # Avoid a busy loop: a source that already has too many pending long polls replies at once.
            await trio.sleep_until(began + IDLE_LOOK_SECONDS)

    async def _may_wait(self, pull: BlockPull) -> bool:
        """Whether replicating the missing KV blocks can be deferred.

        It can if both nodes run the whole model for parallel requests, and no conversation would take `SLACK_SECONDS`
        to recompute.
        """
        node = self._node
        whole = {each.placement.node_ids: each for each in node.instances_of(self._scope.model_id)}
        own, source = whole.get((node.node_id,)), whole.get((self._source,))
        if own is None or source is None or not (self._exchange.is_busy() or source.sessions):
            return False
        card, end = (await node.model_cards.get(self._scope.model_id)).card, pull.tokens
        tokens = max(want.behind_tokens for want in pull.wants)
        seconds = prefill_seconds(own.placement, node.mesh.topology(), card, max(0, end - tokens), max(end, tokens))
        return card.digest == own.placement.model_digest and seconds < SLACK_SECONDS

    async def _fetch(self, pull: BlockPull) -> None:
        """Fetch one batch of KV blocks, updating the replication lag meanwhile. Raises MeshinferError on failure."""
        done, failure = trio.Event(), None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_lag, pull, done)
            try:
                has_room = await pull.fetch_batch(self._source)
                self._note_lag(pull)
                if not has_room:
                    await trio.sleep(FULL_SECONDS)
            except MeshinferError as error:
                # Re-raise the error outside the nursery, which would wrap it in an exception group.
                failure = error
            # Signal the lag-tracking task instead of cancelling it: if cancelled while comparing the two stores, it
            # would lose the missing blocks that it has found.
            done.set()
        if failure:
            raise failure

    async def _follow_lag(self, pull: BlockPull, done: trio.Event) -> None:
        fetched = pull.wants
        while True:
            with trio.move_on_after(LAG_SECONDS):
                await done.wait()
                return
            try:
                self._cursor = await pull.list_from(self._source, self._cursor, 0.0, CALL_SECONDS)
            except MeshinferError:
                self.lag = None
                continue
            await self._compare(pull)
            await pull.drop_arrived(fetched)
            self._note_lag(pull)

    async def _compare(self, pull: BlockPull) -> None:
        now = trio.current_time()
        is_due = now >= self._compared_at + BACKLOG_SECONDS or pull.catalogue.has_new_snapshot
        if is_due or len(pull.wants) <= LONG_BACKLOG:
            self._compared_at = now
            await pull.compare()

    def _note_lag(self, pull: BlockPull) -> None:
        self.lag = pull.tokens, pull.behind_tokens
