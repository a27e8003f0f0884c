"""Fetches the cache blocks for a new seat's layers, after a repair, a hand-over, growth, a move or a restart.

    the seat loads            the conversations in use are fetched at full speed; throttled if the old epoch still serves
    a node waits for blocks   those blocks go first, at full speed (`failover.replicas.awaiting`)
    the seat is ready         the remaining blocks are fetched in the background

A seat never waits for blocks. Only a session waits, for the blocks of its own conversation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import dropwhile, takewhile

import trio

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.failover.replicas.catalogue import SNAPSHOTS_IN_SERIES, BlockKey, Want
from meshinfer.failover.replicas.exchange import BlockExchange
from meshinfer.failover.replicas.seat_pull import LIST_SECONDS, SeatPull, sources_of
from meshinfer.node.instances import is_ahead
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.failover.restore import CacheLag, prefill_seconds, transfer_seconds
from meshinfer.planning.model_card import ModelCard
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, CacheKind
from meshinfer.topology.card import SeatReport
from meshinfer.topology.placement import Placement
from meshinfer.wire.blocks import AWAIT_BLOCKS, AwaitBlocks, CacheScope, ConversationDigests
from meshinfer.wire.codec import decode, encode

LOOK_SECONDS = 1.0
"""How often a seat that is not ready yet polls other nodes for new KV blocks."""
POLL_SECONDS = 0.5
"""Maximum time that one long poll waits for KV blocks to arrive. Raising it delays detecting a stalled transfer."""
REFRESH_SECONDS = LIST_SECONDS + 1.0
"""Time limit for finding a seat's missing KV blocks on other nodes, before replying to a node that waits for them.

Blocks not found by then are not awaited.
"""
LEAST_REFRESH_SECONDS = 3.0
"""Lower bound on the time limit for finding a session's KV blocks on other nodes.

The limit is the session's predicted prefill time, clamped between this value and `REFRESH_SECONDS`.
"""
FOLLOW_SECONDS = 10.0
"""How long a seat keeps polling other nodes for new KV blocks after it became ready or a caller waited for blocks.

Polling must continue because the previous placement writes new blocks until it stops serving.
"""
RUNNING_SECONDS = 60.0
"""A conversation counts as active if it was used within this time of the most recently used conversation."""


@dataclass(slots=True)
class _Job:
    pull: SeatPull
    follows_until: float


class SeatBlocks:
    """Fetches missing cache blocks for this node's seats while `run` runs.

    `block_format` returns the KV block format of a seat's runner, or None until its layers are loaded.
    """

    def __init__(
        self, this_node: ThisNode, exchange: BlockExchange, block_format: Callable[[Placement, int], str | None]
    ) -> None:
        self._node, self._exchange, self._block_format = this_node, exchange, block_format
        self._jobs: dict[CacheScope, _Job] = {}
        self._settled: dict[CacheScope, set[NodeId]] = {}
        """For each seat that has fetched all its KV blocks, the nodes that were asked for them.

        A new source, such as a restarted node, starts another fetch.
        """
        self._nursery: trio.Nursery | None = None
        this_node.transport.serve(AWAIT_BLOCKS, self._on_await)

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            while True:
                if not (self._jobs or self._settled):
                    await self._node.until_placed()
                await sleep_to_tick(LOOK_SECONDS)
                self._poll()

    def _poll(self) -> None:
        now, seats = trio.current_time(), self._own_seats()
        self._settled = {scope: sources for scope, sources in self._settled.items() if scope in seats}
        for scope, (placement, report) in seats.items():
            is_new = scope not in self._jobs and not self._is_settled(scope)
            if is_new or report.state not in {"ready", "cut"}:
                pull = self._follow(placement, report.seat_index)
                # The seat is not serving, so fetching its KV blocks at full speed delays no token.
                if not is_ahead(report) and report.state != "ready":
                    pull.hurry(want.key for want in _running(pull))
        for scope, job in list(self._jobs.items()):
            if now >= job.follows_until and (job.pull.is_done or scope not in seats):
                self._jobs.pop(scope).pull.stop()
                self._settled[scope] = {*sources_of(self._node, self._exchange, scope)}
            elif now < job.follows_until or job.pull.has_unlisted_sources:
                job.pull.refresh()

    def _own_seats(self) -> dict[CacheScope, tuple[Placement, SeatReport]]:
        card = self._node.own_card()
        placements = {each.placement_id: each for each in card.placements}
        reports = (each for each in card.seats if card.stores_cache and not card.draining and each.state != "failed")
        seats = ((placements[each.placement_id], each) for each in reports)
        return {CacheScope.of_seat(placement, each.seat_index): (placement, each) for placement, each in seats}

    def _is_settled(self, scope: CacheScope) -> bool:
        return scope in self._settled and self._settled[scope] >= {*sources_of(self._node, self._exchange, scope)}

    def _follow(self, placement: Placement, seat_index: int) -> SeatPull:
        assert self._nursery is not None
        scope, block_format = (
            CacheScope.of_seat(placement, seat_index),
            partial(self._block_format, placement, seat_index),
        )
        if scope not in self._jobs:
            self._settled.pop(scope, None)
            self._jobs[scope] = _Job(SeatPull(self._node, self._exchange, scope, block_format, self._nursery), 0.0)
        job = self._jobs[scope]
        job.pull.block_format, job.follows_until = block_format, trio.current_time() + FOLLOW_SECONDS
        return job.pull

    async def _on_await(self, _peer: NodeId, payload: bytes) -> bytes:
        return encode(await self.hurry(decode(AwaitBlocks, payload)))

    async def hurry(self, request: AwaitBlocks) -> CacheLag:
        """Fetch the awaited blocks first, if that is faster than computing them. Waits up to `POLL_SECONDS` for them.

        Raises:
            BadInput: the seat is not this node's. UnknownModel, PeerLost: the model's card is not available.
        """
        placement, index = request.placement, request.seat_index
        placement.validate()
        if index >= len(placement.seats) or placement.seats[index].node_id != self._node.node_id:
            raise BadInput(f"seat {index} of placement {placement.placement_id} is not this node's")
        scope, own = CacheScope.of_seat(placement, index), self._node.own_card()
        is_off = self._nursery is None or not own.stores_cache or own.draining
        if is_off or (request.awaited == "prompt" and self._is_settled(scope)):
            return CacheLag(is_settled=True)
        card, stored_tokens, kind = (await self._node.model_cards.get(placement.model_id)).card, 0, None
        if request.conversation is not None:
            if not (block_format := self._block_format(placement, index)):
                return CacheLag()
            kind = CacheKind(scope.model_id, scope.model_digest, scope.engine, block_format, scope.rank, scope.ranks)
            stored_tokens = await self._node.in_thread(partial(self._stored_tokens, kind, scope, request.conversation))
            if stored_tokens == BLOCK_TOKENS * len(request.conversation.digests) and not card.needs_snapshots:
                return CacheLag()
        # For a new prompt, join the seat's running fetch of KV blocks without extending its deadline. Otherwise a
        # stream of new sessions would keep that fetch from ever finishing.
        pull = (
            self._jobs[scope].pull
            if request.awaited == "prompt" and scope in self._jobs
            else self._follow(placement, index)
        )
        with trio.move_on_after(self._refresh_seconds(request, card, stored_tokens)):
            await pull.refresh().wait()
        keys = self._awaited(request, pull, card)
        lag = await self._lag(request, pull, keys, card, stored_tokens)
        if not lag.is_worth_waiting:
            return lag
        pull.hurry(keys)
        with trio.move_on_after(POLL_SECONDS):
            await pull.wait_for(keys)
        # Recount the stored prefix. With the old count, the blocks that have just arrived would look like a gap.
        if kind and request.conversation:
            stored_tokens = await self._node.in_thread(partial(self._stored_tokens, kind, scope, request.conversation))
        return await self._lag(request, pull, keys, card, stored_tokens)

    def _refresh_seconds(self, request: AwaitBlocks, card: ModelCard, stored_tokens: int) -> float:
        topology = self._node.mesh.topology()
        if not topology.by_id.keys() >= {*request.placement.node_ids}:
            return LEAST_REFRESH_SECONDS
        if request.conversation is None:
            return REFRESH_SECONDS
        prefill = prefill_seconds(request.placement, topology, card, stored_tokens, request.conversation.tokens)
        return min(max(prefill, LEAST_REFRESH_SECONDS), REFRESH_SECONDS)

    def _stored_tokens(self, kind: CacheKind, scope: CacheScope, conversation: ConversationDigests) -> int:
        has = partial(self._node.block_store.has, kind, layers=scope.layers)
        return BLOCK_TOKENS * sum(1 for _ in takewhile(has, conversation.full_blocks()))

    @staticmethod
    def _awaited(request: AwaitBlocks, pull: SeatPull, card: ModelCard) -> set[BlockKey]:
        if request.conversation is None:
            return {want.key for want in (pull.wants if request.awaited == "all" else _running(pull))}
        chain = sorted(
            (key for key in pull.listed if request.conversation.may_have(key.name)), key=lambda key: key.name.end
        )
        full = [key for key in chain if not key.name.with_state and key.name.end % BLOCK_TOKENS == 0]
        if not card.needs_snapshots:
            reach = full[-1].name.end if full else 0
            return {*full, *[key for key in chain if key.name.end > reach][-1:]}
        snapshots = [key for key in chain if key.name.with_state][-SNAPSHOTS_IN_SERIES:]
        reach = snapshots[-1].name.start if snapshots else 0
        return {*snapshots, *(key for key in full if key.name.end <= reach)}

    async def _lag(
        self, request: AwaitBlocks, pull: SeatPull, keys: set[BlockKey], card: ModelCard, stored_tokens: int
    ) -> CacheLag:
        if not (wants := [want for want in pull.wants if want.key in keys]):
            return CacheLag()
        scope = CacheScope.of_seat(request.placement, request.seat_index)
        if request.conversation and not await self._node.in_thread(
            partial(self._continues, wants, scope, stored_tokens)
        ):
            return CacheLag()
        missing: list[Want] = await self._node.in_thread(lambda: list(dropwhile(pull.is_stored, wants)))
        topology, sizes = self._node.mesh.topology(), Counter[NodeId]()
        for want in missing:
            sizes[want.node_id] += want.size_bytes
        if not missing or not topology.by_id.keys() >= {*sizes, *request.placement.node_ids}:
            return CacheLag()
        seconds = sum(transfer_seconds(topology, source, self._node.node_id, size) for source, size in sizes.items())
        largest = max(missing, key=lambda want: want.size_bytes)
        block_seconds = transfer_seconds(topology, largest.node_id, self._node.node_id, largest.size_bytes)
        tokens = pull.behind_tokens(missing)
        end = max(want.key.name.end for want in missing)
        if request.conversation:
            tokens = min(end, max(tokens, end - min(want.key.name.start for want in missing)))
        prefill = prefill_seconds(request.placement, topology, card, max(0, end - tokens), max(end, tokens))
        instead, is_opening = None if request.awaited == "all" else prefill, any(map(self._exchange.is_opening, sizes))
        return CacheLag(sizes.total(), seconds, block_seconds, instead, is_opening=is_opening)

    def _continues(self, wants: Sequence[Want], scope: CacheScope, stored_tokens: int) -> bool:
        """Whether the first wanted block directly follows the stored prefix and is available for all layers.

        If not, fetching is pointless, because blocks after a gap cannot be restored.
        """
        first = min(wants, key=lambda want: want.key.name.end).key
        offered = {layer for want in wants if want.key == first for layer in want.block.part.layers}
        others = (range(layer, layer + 1) for layer in scope.layers if layer not in offered)
        has = self._node.block_store.has
        return first.name.start <= stored_tokens and all(has(*first, layers) for layers in others)


def _running(pull: SeatPull) -> list[Want]:
    return [want for want in pull.wants if want.block.used_at >= pull.used_at - RUNNING_SECONDS]
