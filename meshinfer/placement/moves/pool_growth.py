"""Grows an instance's KV cache pool when its sessions need more, and adds the vision encoder when they have images.

A larger pool is the instance's next epoch. The origin tries, in this order:

    1. the same seats with larger leases: the runners keep their weights and their prefix cache
    2. the same order of nodes, with the stage boundaries moved as little as memory allows
    3. a new placement, on any nodes

Each step tries the fallbacks of `planning.capacity.fallbacks`, including evictions. Step 1 keeps the draft model, and
uses no last resort such as an 8-bit KV cache. If the memory of an absent node is needed, steps 2 and 3 are replaced by
reading experts from disk (`failover.to_disk`).

To add the vision encoder, the same steps are tried with the current pool size. If they all fail, the pool is shrunk
once the instance is idle.

A placement that a user has fixed grows only onto the nodes that the user's choice allows. Running sessions are reopened
in the new epoch, as after a failover.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce

import trio

from meshinfer.base.errors import BadInput, NoRoom, PeerLost, Refused, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.base.units import format_list
from meshinfer.failover.absences import LONGEST_DELAY_SECONDS, Absence, NodeAway
from meshinfer.failover.to_disk import DiskFailovers
from meshinfer.failover.waiting import MOST_AWAITED
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.eviction import Eviction, MemoryInUse
from meshinfer.placement.leasing import refusal_error
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.remembered_placements import ChosenPlacements
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.capacity.pool_sizes import context_limit, longest_context, pool_sizes
from meshinfer.planning.capacity.room import grown, grown_ahead
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.companions.auto_draft import beside_draft
from meshinfer.planning.costs.chunks import with_usual_chunk
from meshinfer.planning.devices.engines import engines_on, free_for, has_faults
from meshinfer.planning.files.disk_limits import has_small_disk
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.reports.engine_texts import needs_faulty_gpus
from meshinfer.planning.search.settling import can_shift
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.wire.messages import Place, Placed
from meshinfer.wire.requests import NotReady

_OPEN_SECONDS = 0.3
"""How long a pool that has just grown is protected from shrinking, so that its request can open a session."""


class PoolGrowth:
    """Grows the KV cache pools of instances when this node's requests need more."""

    def __init__(
        self,
        this_node: ThisNode,
        planner: PlannerService,
        eviction: Eviction,
        disks: DiskFailovers,
        choices: ChosenPlacements,
    ) -> None:
        self._disks, self._choices = disks, choices
        self._this_node = this_node
        self._planner = planner
        self._eviction = eviction
        self._growing = Locks[ModelId]()
        self._longest: dict[tuple[ModelId, int], tuple[object, int]] = {}
        """Caches the longest context that fits (`_longest_beside`), with the inputs of that calculation.

        The key is the model and the number of absent nodes that were included.
        """

    async def usable_context(self, model_id: ModelId, card: ModelCard | None = None) -> int:
        """Return the longest conversation to which the model's pool can grow, if all unpinned models are evicted.

        Recently lost nodes still count, so that no client shortens its conversation because of a brief outage. If
        absent nodes or pinned models keep the model from fitting, the result is the context it would have without that
        obstacle. If it does not fit at all, the result is the model's own limit, and a request gets the refusal that
        names the cause. Pass `card` for a model that no node stores.
        """
        card = card or (await self._this_node.model_cards.get(model_id)).card
        if card.embedder:
            return context_limit(card)
        kept, expected = self._this_node.pinned() - {model_id}, self._planner.node_waits.expected(model_id)
        if longest := await self.present_context(model_id, card):
            expected = self.briefly_absent(model_id)
        if expected or not longest:
            longest = max(longest, await self._longest_beside(kept, card, expected))
        longest = longest or await self._longest_beside((), card, expected)
        return min(longest, context_limit(card)) or context_limit(card)

    async def present_context(self, model_id: ModelId, card: ModelCard | None = None) -> int:
        """Return the longest conversation that needs no absent node, in memory or from a disk; 0 if nothing fits."""
        card = card or (await self._this_node.model_cards.get(model_id)).card
        absences, limit = self._planner.node_waits.absences(), context_limit(card)
        running = (each for each in self._running(model_id) if not absences.of(each))
        pools = [each.placement.pool_tokens for each in running]
        in_memory = await self._longest_beside(self._this_node.pinned() - {model_id}, card, ())
        on_disk = await self._disks.longest_tokens(model_id) if in_memory < limit else 0
        return min(max(in_memory, on_disk, *pools), limit)

    async def context_with_absent(self, card: ModelCard) -> tuple[int, list[str]]:
        """Return the usable context if the absent nodes returned, and their names. 0 if none is absent."""
        absent = [*self._planner.node_waits.absences().absent.values()]
        if not (absent := [each for each in absent if engines_on(each.card.emptied, card)][-MOST_AWAITED:]):
            return 0, []
        longest = await self._longest_beside(self._this_node.pinned() - {card.model_id}, card, absent)
        return min(longest, context_limit(card)), sorted(each.card.name for each in absent)

    async def obstacle(self, card: ModelCard, tokens: int, unseen: Collection[str] = ()) -> NoRoom | None:
        """The error that says why a conversation of `tokens` does not fit now, or None if it never can on these nodes.

        `unseen` has the names of absent members whose memory is unknown.
        """
        node, model_id = self._this_node, card.model_id
        absent = self._planner.node_waits.absences().absent
        cards = (node.mesh.topology().by_id | {node_id: each.card for node_id, each in absent.items()}).values()
        emptied = [each.emptied for each in cards]
        best = [replace(it, memory_usable_bytes=max(it.memory_usable_bytes, it.memory_ceiling_bytes)) for it in emptied]
        chosen = node.settings.kv_cache
        kv_format: KvFormat = chosen if chosen and chosen != "auto" else "q8"

        async def fits(nodes: list[NodeCard]) -> bool:
            chunk_tokens = node.settings.prefill_chunk_tokens
            return tokens <= await node.in_thread(partial(longest_context, card, nodes, chunk_tokens, kv_format))

        subject = f"a conversation of {tokens} tokens with {model_id}" if tokens > 1 else model_id
        if not await fits(best):
            faulty = [each.node_id for each in best if has_faults(each, card)]
            if faulty and await fits([each.trusting for each in best]):
                return refusal_error(needs_faulty_gpus(Topology.of(best, ()), card, faulty))
            names = format_list(sorted(unseen)[:8])
            if not names or tokens > context_limit(card):
                return None
            do = "start meshinfer there, or use `meshinfer remove` if it is gone for good"
            return NoRoom(f"{subject} may need {names}, whose memory is unknown", do=do, reason="node_away", node=names)
        busy = NoRoom(f"{subject} seems to fit now", do="try again", reason="busy")
        if tokens <= await self.present_context(model_id, card):
            return busy
        if absent:
            return NodeAway(subject, [*absent.values()], trio.current_time())
        if pinned := format_list(sorted(node.pinned() - {model_id})):
            return NoRoom(f"{subject} does not fit beside the pinned {pinned}", do="unload that", reason="pinned")
        if not await fits(emptied):
            # `memory_ceiling_bytes` includes the operating system's memory, whose minimum is unknown. So the advice must
            # cover the case that closing programs does not help.
            do = "close some; if the system itself holds that memory, add a laptop or cancel the batch"
            return NoRoom(f"{subject} needs memory that other programs use", do=do, reason="other_programs")
        for placement in (each.placement for each in self._running(model_id)):
            if placement.is_fixed or placement.forced_engine or placement.kv_cache not in ("", kv_format):
                names = format_list(dict.fromkeys(map(node.called, placement.node_ids)))
                what = f"{subject} does not fit with the options of its load on {names}"
                return NoRoom(what, do=f"run `meshinfer unload {model_id}`, or cancel the batch", reason="load_options")
        return busy  # retryable: a laptop that has just returned may not offer its memory yet

    def briefly_absent(self, model_id: ModelId) -> list[Absence]:
        """Return the recently lost nodes whose memory still counts towards the advertised context length.

        A conversation that does not fit without these nodes waits for them.
        """
        running = self._running(model_id)
        if any(each.placement.stands_in_for for each in running):
            return []
        lost_at = trio.current_time() - LONGEST_DELAY_SECONDS
        expected = self._planner.node_waits.expected(model_id)
        expected = [each for each in expected if not (running and each.follows_brief_return)]
        return [each for each in expected if each.since - each.earlier_gap_seconds > lost_at]

    def _running(self, model_id: ModelId) -> list[Instance]:
        return [each for each in self._this_node.instances_of(model_id) if each.state != "broken"]

    async def _longest_beside(self, kept: Collection[ModelId], card: ModelCard, returned: Collection[Absence]) -> int:
        """Return the longest context that fits if all models except `kept` are evicted.

        The absent nodes in `returned` are counted as if they were present.
        """
        node, absences = self._this_node, self._planner.node_waits.absences()
        own = [each.placement for each in self._running(card.model_id)]
        fixed_on = {node_id for each in own for node_id in self._choices.allowed_nodes(each.stands_in_for or each)}
        chosen = own[0].kv_cache if own else node.settings.kv_cache
        kv_format: KvFormat = chosen if chosen and chosen != "auto" else "q8"
        constraints = Constraints.like(own[0]) if own else Constraints()
        away = {*absences.absent}
        if own:
            away.update(each for each in absences.napping(trio.current_time()) if each not in own[0].node_ids)
        present = (each for each in node.mesh.topology().nodes if each.node_id not in away)
        freed = [each.instance_id for each in node.instances() if each.placement.model_id not in kept]
        nodes = [
            reduce(NodeCard.with_freed, freed, each)
            for each in (*(absence.card.emptied for absence in returned), *present)
            if engines_on(each, card) and (not fixed_on or each.node_id in fixed_on)
        ]
        disks = [(each.disk_free_bytes, each.parts) for each in nodes if has_small_disk(each, card)]
        key = (card.digest, kv_format, constraints, disks, *((each.node_id, free_for(each, card)) for each in nodes))
        known_for, longest = self._longest.get((card.model_id, len(returned)), ((), 0))
        if known_for != key:
            chunk_tokens = node.settings.prefill_chunk_tokens
            longest: int = await node.in_thread(
                partial(longest_context, card, nodes, chunk_tokens, kv_format, constraints)
            )
            self._longest[card.model_id, len(returned)] = key, longest
        return longest

    async def grow(
        self, model_id: ModelId, tokens: int, avoid: frozenset[NodeId], *, is_needed: bool, images: bool = False
    ) -> None:
        """Give an instance of the model a pool of at least `tokens`.

        Does nothing if an instance already has such a pool, or the model has no instance.

        If `is_needed` is false, the growth is optional: it uses only free memory on the same seats, and is skipped if
        there is too little. With `images`, the instance also gets the vision encoder.

        Raises:
            BadInput: `tokens` exceeds the model's context limit. NoRoom, MemoryInUse: the pool does not fit.
            NotReady: the instance was deleted meanwhile.
        """
        card = (await self._this_node.model_cards.get(model_id)).card
        limit = context_limit(card)
        if is_needed and tokens > limit:
            raise BadInput(f"the conversation has {tokens} tokens", expected=f"at most {limit}", do="shorten it")
        async with self._growing.hold(model_id):
            running = [
                each for each in self._planner.known.replaceable(model_id) if not self._this_node.is_outdated(each)
            ]
            running = [each for each in running if not self._planner.known.is_extra(each)]
            if not running or any(each.placement.serves(tokens, images=images) for each in running):
                return
            old = running[0].placement
            keeps_encoder = images or (old.vision and not is_needed)
            needed_tokens = tokens if is_needed else 0
            asks = partial(_asks, old, self._choices.allowed_nodes(old), limit, avoid, needed_tokens)
            same_seats, anywhere = asks(max(tokens, old.pool_tokens), images=keeps_encoder)
            same_seats = await self._limited_to_keep_features(running[0], card, same_seats, is_needed=is_needed)
            try:
                if is_needed and (request := await self._disks.ask(model_id, tokens, avoid, images=images)):
                    request = replace(request, replaces=True, least_pool_tokens=tokens)
                    await self._eviction.wait_for_resize(await self._first_of(same_seats, [request]))
                elif is_needed:
                    in_order = [replace(each, keeps_order=True) for each in anywhere if can_shift(old)]
                    try:
                        placed = await self._first_of(same_seats, in_order, anywhere)
                    except NoRoom as error:
                        if tokens >= old.pool_tokens or isinstance(error, MemoryInUse):
                            raise
                        _, smaller = asks(tokens, images=True)
                        # Fail at once if the vision encoder does not fit even with a smaller KV pool. Waiting for the
                        # instance to become idle would block other requests for nothing.
                        if not await self._eviction.could_fit(smaller):
                            raise
                        placed = await self._shrink(running[0], smaller)
                    await self._choices.follow_growth(old, placed.placement)
                    await self._eviction.wait_for_resize(placed)
                elif same_seats:
                    with suppress(NoRoom):
                        await self._eviction.wait_for_resize(await self._eviction.place_first(same_seats, False))
            except Refused as error:
                raise NotReady(error) from error

    async def _limited_to_keep_features(
        self, instance: Instance, card: ModelCard, asks: list[Place], *, is_needed: bool
    ) -> list[Place]:
        """Cap the KV pools in `asks`, so that state snapshots, MTP head and vision encoder still fit the same seats.

        If the capped pool is too small and `is_needed` is set, reduce the prefill chunk size, and then the number of
        snapshots. The MTP head is kept for as long as possible, because llama.cpp has to reload the model to drop it.
        """
        node, old = self._this_node, instance.placement
        with suppress(UnknownModel, PeerLost):
            card = await node.with_draft(card, old.draft)
        present = [each for each in node.mesh.topology().nodes if each.node_id in old.node_ids]
        cards, chunk_tokens = (
            [each.with_freed(instance.instance_id) for each in present],
            node.settings.prefill_chunk_tokens,
        )
        if not asks or len(cards) < len(old.node_ids):
            return asks
        if not is_needed:
            cards = [beside_draft(each, old) for each in cards]
        first, usual = asks[0], min(old.snapshots, USUAL_SNAPSHOTS)
        tokens = first.workload.pool_tokens
        if first.least_pool_tokens > old.pool_tokens:
            ahead = await node.in_thread(partial(grown_ahead, old, instance.instance_id, present, card, chunk_tokens))
            tokens = max(tokens, ahead.pool_tokens)
        halves = (old.chunk_tokens >> count for count in (1, 2))
        poorer = [replace(old, chunk_tokens=tokens) for tokens in halves if tokens > PREFILL_CHUNK_TOKENS]
        poorer += [replace(with_usual_chunk(old), snapshots=count) for count in range(usual, -1, -1)]
        for variant in [old, *poorer] if is_needed else [old]:
            kept = replace(variant, channel=DIRECT)
            largest: Placement = await node.in_thread(partial(grown, kept, tokens, cards, card, chunk_tokens))
            if largest.pool_tokens >= first.least_pool_tokens:
                workload = replace(first.workload, context_tokens=largest.context_tokens)
                smaller = (each for each in asks if each.workload.pool_tokens < largest.pool_tokens)
                return [replace(first, workload=workload, placement=largest), *smaller]
        return asks if is_needed else []

    async def _shrink(self, instance: Instance, asks: Sequence[Place]) -> Placed:
        """Shrink the KV pool to fit the vision encoder. The instance must be idle, or a session would grow it back."""
        await self._eviction.require_idle([instance], instance.placement.model_id, _OPEN_SECONDS)
        return await self._eviction.place_first(asks, True)

    async def _first_of(self, *ways: Sequence[Place]) -> Placed:
        errors: list[NoRoom] = []
        for asks in filter(None, ways):
            try:
                return await self._eviction.place_first(asks, True)
            except NoRoom as error:
                errors.append(error)
        raise next((each for each in errors if isinstance(each, MemoryInUse)), errors[-1])


def _asks(
    old: Placement,
    allowed: tuple[NodeId, ...],
    limit: int,
    avoid: frozenset[NodeId],
    needed_tokens: int,
    tokens: int,
    *,
    images: bool,
) -> tuple[list[Place], list[Place]]:
    """Build two lists of requests for a larger KV pool, largest first: on the same seats, and on `allowed` nodes."""
    workload = Workload(old.context_tokens, old.concurrency, draft=old.draft, images=images)
    sizes = pool_sizes(replace(workload, first_prompt_tokens=needed_tokens), tokens, limit)
    out_of_reach = tuple(sorted(avoid))[:256]
    constraints = Constraints.like(old)
    if old.is_fixed:
        constraints = replace(constraints, nodes=allowed, strategy=old.strategy)
    request = Place(
        old.model_id,
        Workload(),
        constraints,
        out_of_reach=out_of_reach,
        replaces=True,
        least_pool_tokens=tokens,
        is_fixed=old.is_fixed,
    )
    # Use direct channels, because a runner that has been in one MLX distributed group cannot join another.
    same_seats = [
        replace(request, workload=each, placement=replace(old, context_tokens=each.context_tokens, channel=DIRECT))
        for each in sizes
        if each.concurrency == old.concurrency
    ]
    without_draft = [replace(each, draft="") for each in sizes[-1:] if each.draft]
    return same_seats, [replace(request, workload=each) for each in (*sizes, *without_draft)]
