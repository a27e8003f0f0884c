"""Unloads idle models when another one needs their memory, least recently used first, on any nodes.

    origin ── idle? ──▶ first stage of every other unpinned instance
           ◀─ seconds ─
    origin selects the fewest idle instances whose memory lets the model fit
           ── evict ──▶ first stage of each selected instance, which deletes the instance if it is still idle

The first stage decides because it has the current session count, whereas gossip is seconds late. Idle times are
durations, so the nodes' clocks need not agree.

If the model only fits in the memory of busy instances, the request waits, and claims their memory. `claims` decides
whether their requests give way, and how long a model must have been idle before it is evicted.

A pinned model is never evicted, but its KV cache pool shrinks on the same seats. When an embedder needs memory, other
models' KV pools shrink before any model is evicted.

Extra instances of an embedder count as free memory, even if they are busy or pinned: its remaining instances take over
their work. Automatic draft models and extra slots are freed before any model is unloaded.

`fallback_steps` says what is tried before and after evictions.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import DeadlineExceeded, MeshinferError, NoRoom, PeerLost, Refused, UnknownModel
from meshinfer.base.ids import InstanceId, ModelId, instance_id_for
from meshinfer.base.polling import wait_until
from meshinfer.node.instances import Instance
from meshinfer.node.reachability import while_within_reach
from meshinfer.node.this_node import ThisNode
from meshinfer.node.view_waits import wait_for_view
from meshinfer.placement.claims import MemoryClaims
from meshinfer.placement.fallback_steps import Ladder, ladders_for
from meshinfer.placement.leasing import ANNOUNCE_SECONDS, NEWS_SECONDS, refusal_error
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.capacity.pool_sizes import with_pool
from meshinfer.planning.changes import Change
from meshinfer.planning.companions.auto_draft import beside_draft
from meshinfer.planning.plan import Preview
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import EVICT, IDLE_TIME, IdleTime, InstanceRef, Place, Placed

log = logging.getLogger(__name__)

SETTLE_SECONDS = 0.6
"""How long a first stage waits for its instance to become idle before reporting it as busy.

Clients often request another model straight after a response. Runners report their sessions only every 0.25 s, so the
finished session may still be counted.
"""
EVICT_SECONDS = 10.0
"""Timeout for an eviction: the runners on all nodes have to exit, and gossip has to report the freed memory."""
EVICTION_ROUNDS = 3
"""Maximum attempts to place a model while other models are loading or unloading.

After the last attempt, the request waits for those models to become idle.
"""
POLL_SECONDS = 0.05
"""Interval at which a first stage checks whether its instance has become idle, which no event signals."""
EXTRA_IDLE_SECONDS = 1e9
"""The idle time reported for a model's redundant replica, so that LRU eviction picks it first."""


class MemoryInUse(NoRoom):
    """Raised when the model fits only after evicting `instances`, of which the `busy` ones are still in use."""

    def __init__(self, model_id: ModelId, instances: Sequence[Instance], busy: Sequence[Instance]) -> None:
        self.instances = instances
        self.models = frozenset(each.placement.model_id for each in busy)
        names = ", ".join(sorted(self.models))
        super().__init__(
            f"{model_id} needs the memory of {names}, which is in use",
            do="try again when that model is idle",
            reason="busy",
        )


class PinnedInTheWay(NoRoom):
    """Raised when the model would fit only if the pinned `instances` were unloaded."""

    def __init__(self, model_id: ModelId, instances: Sequence[Instance]) -> None:
        self.instances = instances
        names = ", ".join(sorted({each.placement.model_id for each in instances}))
        super().__init__(
            f"{model_id} does not fit beside the pinned {names}",
            do="unload the pinned model, or add a node",
            reason="pinned",
        )


async def _fewest(
    fits_without: Callable[[Sequence[Instance]], Awaitable[bool]], in_order: Sequence[Instance]
) -> list[Instance] | None:
    """Pick a minimal set of instances to evict, preferring the first of `in_order`. None if even all do not suffice."""
    chosen = list(in_order)
    if not await fits_without(chosen):
        return None
    for spared in reversed(in_order):
        rest = [each for each in chosen if each is not spared]
        if await fits_without(rest):
            chosen = rest
    return chosen


class Eviction:
    """Frees memory for this node's requests, and evicts instances whose first stage is here."""

    def __init__(
        self, this_node: ThisNode, planner: PlannerService, place: Callable[[Place], Awaitable[Placed]]
    ) -> None:
        """`place` sends a placement request to the elected planner."""
        self._place = place
        self._this_node = this_node
        self._planner = planner
        self.claims = MemoryClaims(this_node)
        this_node.transport.serve(IDLE_TIME, partial(self._on_call, IDLE_TIME))
        this_node.transport.serve(EVICT, partial(self._on_call, EVICT))

    # --- the origin -----------------------------------------------------------------------------

    async def place_first(self, asks: Sequence[Place], evicts: bool, sparing: int | None = None) -> Placed:
        """Place the first of `asks` that fits: placement requests for one model, with decreasing memory needs.

        Args:
            asks: at least one placement request.
            evicts: whether idle models may be evicted.
            sparing: how many of `asks` are tried before any model is evicted: at least one, by default all.

        Raises:
            NoRoom: no request fits. MemoryInUse: a request will fit once other models are idle.
        """
        *earlier, last = ladders_for(await self._without_failing_nodes(asks) if evicts else asks, sparing)
        for ladder in earlier:
            try:
                return await self._place_first(ladder, evicts)
            except NoRoom:
                if not await self._lacks_memory(ladder.asks[-1]):
                    raise
        return await self._place_first(last, evicts)

    async def _without_failing_nodes(self, asks: Sequence[Place]) -> Sequence[Place]:
        """Exclude failing or unreachable nodes from the placement requests, if a smaller fallback fits without them.

        The planner sees one request at a time, and would use such a node rather than refuse the request. Without the
        exclusion, the smaller requests in `asks` would never be tried.
        """
        first = asks[0]
        unfit = self._planner.failing_nodes(instance_id_for(first.model_id, 0)).union(
            self._this_node.own_card().blocked
        )
        if not unfit or first.placement or first.is_fixed or not first.least_pool_tokens:
            return asks
        exclude = tuple(sorted(unfit.union(first.constraints.exclude)))[:256]
        without = [replace(each, constraints=replace(each.constraints, exclude=exclude)) for each in asks]
        needs_fallback = not await self._planner.previews.fits(without[0], ()) and await self.could_fit(without)
        return without if needs_fallback else asks

    async def could_fit(self, asks: Sequence[Place]) -> bool:
        """Whether the smallest of `asks` would fit with all evictions and fallbacks, such as an 8-bit KV cache."""
        for ladder in ladders_for(asks):
            if await self._planner.previews.fits(ladder.asks[-1], self._evictable(asks[-1].model_id)):
                return True
        return False

    async def _lacks_memory(self, request: Place) -> bool:
        """Whether `request` would not fit even after all evictions, so that a fallback must be tried."""
        return not await self._planner.previews.fits(request, self._evictable(request.model_id))

    async def _place_first(self, ladder: Ladder, evicts: bool) -> Placed:
        if not evicts:
            return await self._first_that_fits(ladder.asks)
        model_id = ladder.asks[0].model_id
        await self._evict_extras(ladder.in_free_memory)
        for rounds_left in reversed(range(EVICTION_ROUNDS)):
            before = self._holders(model_id)
            try:
                return await self._first_that_fits(ladder.in_free_memory)
            except NoRoom as error:
                failure = error
            if await self._frees_drafts_and_slots(ladder):
                with suppress(NoRoom):
                    return await self._first_that_fits(ladder.in_free_memory)
            try:
                found = await self._victims(ladder)
            except PinnedInTheWay as error:
                if not (rounds_left and (oversized := self._oversized(error.instances))):
                    raise
                await self.require_idle(oversized, model_id)
                for instance in oversized:
                    await self._shrink(instance)
                continue
            if found and rounds_left and await self._shrinks_for_embedder(model_id, found[1]):
                continue
            if found:
                self.claims.note_eviction(model_id)
                await self._evict(found[1], model_id)
                with suppress(NoRoom):
                    return await self._place(found[0])
                await self._await_other_holders(model_id)
            # Retry if the planner rejects a request that fits in this node's view. Either a node is unresponsive, and
            # the next round can evict elsewhere, or the planner has not yet seen another origin's eviction.
            may_succeed_later = found and (before or failure.reason == "memory") and rounds_left
            if self._holders(model_id) != before or may_succeed_later:
                continue
            shortage = None if found else await self._shortage(ladder.asks[-1])
            raise shortage or failure
        rivals = self._evictable(model_id)
        raise MemoryInUse(model_id, rivals, rivals)

    async def _await_other_holders(self, model_id: ModelId) -> None:
        """Wait for gossip after the planner refused a request that fits in this node's view.

        The planner may know of an instance that this node does not. If the planner's view is the stale one, this node
        sees no change and waits for the whole time.
        """
        known = self._holders(model_id)
        await wait_for_view(self._this_node.mesh, lambda: not self._holders(model_id) <= known, NEWS_SECONDS)

    async def _frees_drafts_and_slots(self, ladder: Ladder) -> bool:
        """Free other instances' automatic draft models and autoscaled slots if that avoids an eviction or a refusal.

        Returns whether any instance was asked to free them.
        """
        usual, smallest, fits = ladder.in_free_memory[-1], ladder.asks[-1], self._planner.previews.fits
        drafting = [
            each for each in self._others(usual.model_id) if each.placement.auto_draft or each.placement.extra_slots
        ]
        if drafting and not await fits(usual, (), drafting):
            evictable = self._evictable(usual.model_id)
            drafting = [each for each in drafting if each not in evictable]
            if not drafting or await fits(smallest, evictable) or not await fits(smallest, evictable, drafting):
                return False
        for instance in drafting:
            seconds = NEWS_SECONDS
            with suppress(MeshinferError):  # fails if the instance was placed again or deleted meanwhile
                await self._planner.drop_draft_and_slots(instance)
                seconds = ANNOUNCE_SECONDS
            await wait_for_view(self._this_node.mesh, partial(self._has_next_epoch, instance), seconds)
        return bool(drafting)

    def _has_next_epoch(self, old: Instance) -> bool:
        """Whether all nodes announce a later epoch than `old`, so that their cards also show the freed memory."""
        new = self._this_node.instance(old.instance_id)
        return new is None or (new.epoch > old.epoch and (new.state == "broken" or not new.has_uncommitted_seats))

    async def _evict_extras(self, asks: Sequence[Place]) -> None:
        """Evict other models' redundant replicas whose memory the best placement needs."""
        extras = [each for each in self._others(asks[0].model_id) if self._planner.known.is_extra(each)]
        for request in asks if extras and asks[0].placement is None else ():
            preview = await self._planner.previews.preview(
                request.model_id, request.workload, request.constraints, replaces=request.replaces, evicted=extras
            )
            if preview.plans:
                # Ignore the memory of the plan's automatic draft model, because a draft model never justifies an
                # eviction.
                best = preview.plans[0].placement
                cards = {each.node_id: beside_draft(each, best, -1) for each in self._this_node.mesh.topology().nodes}
                short = {
                    seat.node_id
                    for seat in preview.plans[0].memory
                    for pool, need in seat.needs.items()
                    if seat.node_id in cards and need > cards[seat.node_id].free_bytes(pool)
                }
                with suppress(MemoryInUse):  # a redundant replica may meanwhile be its model's only instance, and busy
                    await self._evict([each for each in extras if short & {*each.placement.node_ids}], request.model_id)
                return

    async def _first_that_fits(self, asks: Sequence[Place]) -> Placed:
        for request in asks[:-1]:
            with suppress(NoRoom):
                return await self._place(request)
        return await self._place(asks[-1])

    def _evictable(self, model_id: ModelId) -> list[Instance]:
        """Instances that may be evicted for a model: unpinned ones, redundant replicas, and those with old weights."""
        pinned, is_outdated = self._this_node.pinned(), self._this_node.is_outdated
        return [
            each
            for each in self._others(model_id)
            if each.placement.model_id not in pinned or is_outdated(each) or self._planner.known.is_extra(each)
        ]

    def _holders(self, model_id: ModelId) -> frozenset[tuple[InstanceId, int]]:
        """Return the id and epoch of each other model's instance that currently holds memory."""
        return frozenset((each.instance_id, each.epoch) for each in self._others(model_id))

    async def _victims(self, ladder: Ladder, assumed: Sequence[Change] = ()) -> tuple[Place, list[Instance]] | None:
        """The first request that fits after evictions, and the idle instances to evict.

        None if evictions do not help.

        Raises:
            MemoryInUse: a request fits only without busy instances.
            PinnedInTheWay: a request fits only without pinned models.
        """
        model_id, smallest = ladder.asks[0].model_id, ladder.asks[-1]
        others, evictable = self._others(model_id), self._evictable(model_id)
        fits = partial(self._planner.previews.fits, assumed=assumed)
        if not await fits(smallest, evictable):
            if len(evictable) < len(others) and await fits(smallest, others):
                raise PinnedInTheWay(model_id, [each for each in others if each not in evictable])
            return None
        times = await self._idle_times(evictable)
        for each in evictable:
            least_seconds = self.claims.least_idle_seconds(each.placement.model_id, model_id)
            if each.instance_id in times and times[each.instance_id].seconds < least_seconds:
                times[each.instance_id] = replace(times[each.instance_id], is_idle=False)
        in_order = sorted(
            (each for each in evictable if each.instance_id in times),
            key=lambda each: (not times[each.instance_id].is_idle, -times[each.instance_id].seconds, each.sessions),
        )
        idle = [each for each in in_order if times[each.instance_id].is_idle]
        for *larger, enough in ladder.evicting_steps:
            if (found := await _fewest(partial(fits, enough), idle)) is not None:
                for request in larger:
                    if await fits(request, found):
                        return request, found
                return enough, found
        if found := await _fewest(partial(fits, smallest), in_order):
            raise MemoryInUse(model_id, found, [each for each in found if each not in idle])
        return None

    async def preview(self, request: Place, assumed: Sequence[Change] = ()) -> Preview:
        """Preview the plans for `request` in free memory. If none fits, assume the evictions that a load would make."""
        plans_without = partial(
            self._planner.previews.preview,
            request.model_id,
            request.workload,
            request.constraints,
            replaces=request.replaces,
            assumed=assumed,
        )
        preview, victims = await plans_without(), self._evictable(request.model_id)
        if preview.plans or not victims:
            return preview
        try:
            if found := await self._victims(Ladder([request]), assumed):
                victims = found[1]
        except MemoryInUse as error:
            victims = list(error.instances)
        except NoRoom, UnknownModel:  # pinned models hold the memory, or the model is not downloaded yet
            pass
        preview = await plans_without(evicted=victims)
        models = tuple(dict.fromkeys(each.placement.model_id for each in victims))
        return replace(preview, evicts=models) if preview.plans else preview

    async def _shortage(self, request: Place) -> NoRoom | None:
        """The error for what `request` lacks after all evictions: memory, disk space or a working GPU. Else None."""
        if request.placement is not None:
            return None
        evicted = self._evictable(request.model_id)
        preview = await self._planner.previews.preview(
            request.model_id, request.workload, request.constraints, replaces=request.replaces, evicted=evicted
        )
        if preview.plans or not preview.refusals or preview.refusals[0].constraint not in {"memory", "disk", "gpu"}:
            return None
        return refusal_error(preview.refusals[0])

    async def _evict(self, victims: Sequence[Instance], for_model: ModelId) -> None:
        """Delete `victims`, and wait until this node sees their memory free.

        Raises:
            MemoryInUse: one of them has become busy.
        """
        for victim in victims:
            log.info("evicting the idle model %s to load %s", victim.placement.model_id, for_model)
            answer = await self._ask(victim, EVICT)
            if answer is not None and not answer.is_idle:
                raise MemoryInUse(for_model, victims, [victim])
        gone = {(each.instance_id, each.epoch) for each in victims}
        await wait_for_view(
            self._this_node.mesh,
            lambda: gone.isdisjoint((each.instance_id, each.epoch) for each in self._this_node.instances()),
            EVICT_SECONDS,
        )

    async def require_idle(self, instances: Sequence[Instance], for_model: ModelId, least_seconds: float = 0.0) -> None:
        """Raises MemoryInUse if one of `instances` is busy, or becomes so before it has been idle for `least_seconds`."""
        times = await self._idle_times(instances)
        if busy := [each for each in instances if each.instance_id in times and not times[each.instance_id].is_idle]:
            raise MemoryInUse(for_model, instances, busy)
        if (seconds := least_seconds - min((each.seconds for each in times.values()), default=least_seconds)) > 0:
            await trio.sleep(seconds)
            await self.require_idle(instances, for_model)

    def _others(self, model_id: ModelId) -> list[Instance]:
        """Instances that hold memory and belong to another model than `model_id`, or have its outdated weights."""
        return [
            each
            for each in self._this_node.instances()
            if (each.placement.model_id != model_id or self._this_node.is_outdated(each))
            and any(report and (report.promised_bytes or report.pool_bytes) for report in each.reports)
        ]

    async def idle_seconds(self, instance: Instance) -> float:
        """For how long an instance has been idle, according to its first stage. 0 if it is busy, or that is unknown."""
        answer = await self._ask(instance, IDLE_TIME)
        if answer is None:
            return 0.0
        return answer.seconds if answer.unused_seconds is None else answer.unused_seconds

    async def _idle_times(self, instances: Sequence[Instance]) -> dict[InstanceId, IdleTime]:
        """Query the instances' idle times in parallel.

        Instances whose first stage does not support eviction are omitted.
        """
        found: dict[InstanceId, IdleTime] = {}

        async def ask(instance: Instance) -> None:
            if (answer := await self._ask(instance, IDLE_TIME)) is not None:
                found[instance.instance_id] = answer

        async with trio.open_nursery() as nursery:
            for instance in instances:
                nursery.start_soon(ask, instance)
        return found

    async def _ask(self, instance: Instance, method: str) -> IdleTime | None:
        node, ref = instance.placement.seats[0].node_id, InstanceRef(instance.instance_id)
        if node == self._this_node.node_id:
            return await self._answer(method, ref)
        timeout = EVICT_SECONDS if method == EVICT else SETTLE_SECONDS + self._this_node.settings.call_timeout_seconds
        call = partial(self._this_node.mesh.call, node, method, encode(ref), timeout)
        try:
            return decode(IdleTime, await while_within_reach(self._this_node, node, call))
        except PeerLost, DeadlineExceeded:
            # Treat the instance as busy: either its node replies soon, or the instance breaks and frees its memory.
            return IdleTime(is_idle=False)
        except MeshinferError as error:
            log.info("%s cannot be evicted now: %s", instance.placement.model_id, error)
            return None

    # --- smaller pools --------------------------------------------------------------------------

    async def _shrinks_for_embedder(self, model_id: ModelId, victims: Sequence[Instance]) -> bool:
        """Make room for an embedding model by shrinking the KV pools of `victims`. Returns whether any pool shrank.

        Shrinking is better than eviction, because RAG alternates between the embedder and the language model. Other
        kinds of model shrink nothing here.
        """
        if not (await self._this_node.model_cards.get(model_id)).card.embedder:
            return False
        before = self._holders(model_id)
        for instance in self._oversized(victims):
            await self._shrink(instance)
        return self._holders(model_id) != before

    def _oversized(self, instances: Sequence[Instance]) -> list[Instance]:
        """Return the instances whose KV pool holds more than one context of the default length."""
        with_pools = (each for each in instances if not each.placement.embedder)
        return [each for each in with_pools if self._smallest(each.placement) != each.placement]

    async def _shrink(self, instance: Instance) -> None:
        """Shrink an idle instance's KV pool to one default-length context, without moving its layers.

        The pool grows again when a long conversation needs it.
        """
        small = replace(self._smallest(instance.placement), channel=DIRECT)
        workload = Workload(small.context_tokens, small.concurrency, draft=small.draft)
        request = Place(
            small.model_id, workload, Constraints.like(small), small, replaces=True, is_fixed=small.is_fixed
        )
        with suppress(NoRoom, Refused):
            await self.wait_for_resize(await self._place(request))

    def _smallest(self, placement: Placement) -> Placement:
        workload = Workload(placement.context_tokens, placement.concurrency)
        tokens = min(self._this_node.settings.context_tokens, placement.pool_tokens)
        small = with_pool(workload, tokens, placement.context_tokens)
        return replace(placement, context_tokens=small.context_tokens)

    async def wait_for_resize(self, placed: Placed) -> None:
        """Log the new size of a KV pool, and wait until the resized instance appears in this node's view."""
        log.info("the KV cache of %s holds %d tokens now", placed.placement.model_id, placed.placement.pool_tokens)
        await self._planner.wait_until_in_view(placed)

    # --- waiting for busy models ----------------------------------------------------------------

    @contextmanager
    def claim(self, model_id: str = "") -> Generator[Callable[[Collection[ModelId]], None]]:
        """Yield a function with which an explicit load announces the busy models whose memory it is waiting for.

        Calling the function with no models, or leaving the context, withdraws the announcement.
        """
        with self.claims.using(model_id, respects_turns=False) as use:
            yield partial(self.claims.claim, use)

    def is_awaited(self, model_id: ModelId) -> bool:
        """Whether a request on any node waits for this model's memory."""
        return self.claims.is_awaited(model_id)

    # --- the first stage ------------------------------------------------------------------------

    async def _on_call(self, method: str, _peer: object, payload: bytes) -> bytes:
        return encode(await self._answer(method, decode(InstanceRef, payload)))

    async def _answer(self, method: str, ref: InstanceRef) -> IdleTime:
        """Report how long an instance has been idle. For the method EVICT, also delete the instance if it is idle."""

        def idle_seconds() -> float | None:
            seconds, own = self._planner.known.idle_seconds(ref.instance_id), self._this_node.instance(ref.instance_id)
            if own is None or not self._planner.known.stand_ins(own):
                return seconds
            if self._planner.known.is_extra(own):
                return EXTRA_IDLE_SECONDS
            return seconds or 0.0 if own.placement.embedder else seconds

        with trio.move_on_after(SETTLE_SECONDS):
            await wait_until(lambda: idle_seconds() is not None, POLL_SECONDS)
        seconds = idle_seconds()
        if seconds is None:
            return IdleTime(is_idle=False)
        if method == EVICT and (instance := self._this_node.instance(ref.instance_id)):
            with trio.CancelScope(shield=True):  # if only some nodes got the deletion, a repair would undo it
                await self._planner.delete(instance, is_automatic=True)
        return IdleTime(
            is_idle=True, seconds=seconds, unused_seconds=self._planner.known.idle_seconds(ref.instance_id) or 0.0
        )
