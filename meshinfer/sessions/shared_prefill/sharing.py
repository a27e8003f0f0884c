"""Decides for each request of this node whether idle nodes share its prefill.

    plan with the layers that are loaded ── no gain ──▶ the session prefills, until a plan appears
      │                                                      ▲
      ▼                                                      │
    look the prompt up, run the stages ── done, or a node is busy, slow or lost: plan again

A request never waits for a helper to load. A shared prefill only adds KV blocks to the decoding node's store. If it
fails, the response is unaffected, because the session computes the missing blocks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError, NoRoom, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.nurseries import TaskHost
from meshinfer.node.instances import Instance
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.shared_prefill import (
    LEAST_TOKENS,
    PrefillPlan,
    PrefillQuery,
    block_seconds,
    plan_prefill,
    possible_helpers,
)
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.sessions.shared_prefill.flow import PrefillFlow
from meshinfer.sessions.shared_prefill.helper_book import HelperBook
from meshinfer.sessions.shared_prefill.stages import PrefillCalls, PrefillStages, StageFailed
from meshinfer.topology.graph import Topology
from meshinfer.wire.prefill import MAX_ACTIVATION_BYTES, AskHelp, PrefillOpened
from meshinfer.wire.requests import GenerateRequest

log = logging.getLogger(__name__)

MOST_RUNS = 8
"""Maximum number of shared prefill plans that one request tries. Each new plan restores the prefix from disk."""
POLL_SECONDS = 1.0
"""Minimum interval between searches for idle nodes that could share a running prefill."""
REPLAN_SECONDS = 20.0
"""Newly loaded helpers join a running shared prefill only if more than this time remains, because the pipeline has to
drain and refill.
"""
_SLOWEST_RESTORE_BYTES_PER_SECOND = 100e6


class PrefillSharing(TaskHost):
    """Plans shared prefills for this node's requests. `run` hosts its background tasks.

    `busy_nodes` returns the nodes that are working on this node's other requests.
    """

    def __init__(self, calls: PrefillCalls, busy_nodes: Callable[[GenerateRequest], set[NodeId]]) -> None:
        self.calls, self._node, self.busy_nodes = calls, calls.this_node, busy_nodes
        self._books: dict[tuple[str, NodeId], HelperBook] = {}
        """The prefill helpers' measured speeds and back-offs, by model digest and decode node."""

    def book_of(self, instance: Instance) -> HelperBook:
        return self._books.setdefault(
            (instance.placement.model_digest, instance.placement.seats[0].node_id), HelperBook()
        )

    async def plan(
        self, instance: Instance, positions: range, left_out: set[NodeId]
    ) -> tuple[PrefillQuery, PrefillPlan] | None:
        """Plan a shared prefill with the layers that the helpers have already loaded.

        If other layers would be clearly faster, load them in the background.
        """
        node, book, now = self._node, self.book_of(instance), trio.current_time()
        if len(positions) < LEAST_TOKENS or not node.settings.shared_prefill:
            return None
        topology, silent = node.mesh.topology(), node.mesh.doubtful() | node.mesh.out_of_reach()
        left_out = {*left_out, *silent, *book.resting(now), *node.blocked_paths.blocked(now)}
        if not (nodes := possible_helpers(instance.placement, topology, left_out)):
            return None
        try:
            card = (await node.model_cards.get(instance.placement.model_id)).card
        except MeshinferError:
            return None
        if card.digest != instance.placement.model_digest:
            return None
        query = PrefillQuery(instance.placement, card, topology, node.node_id, positions, left_out, book.slowdowns(now))
        plan: PrefillPlan | None = await node.in_thread(partial(plan_prefill, query))
        is_loading = any(not report.is_loaded for each in nodes for report in each.helps or ())
        if self._nursery and book.may_load(now) and not is_loading:
            self._nursery.start_soon(self._load_better, instance, query, plan)
        return plan and (query, plan)

    async def grow_helpers(self, query: PrefillQuery, plan: PrefillPlan) -> None:
        """Grow the KV pool of each model replica that helps with the prefill, so that the prompt fits in it.

        If a standby runner helps instead, its own node grows the pool.
        """
        helpers = {(seat.node_id,) for seat in plan.helpers}
        with trio.move_on_after(plan.gain_seconds / 4):
            for each in self._node.instances_of(query.card.model_id):
                if each.placement.copy_depth and each.placement.node_ids in helpers and each.state == "ready":
                    await self.calls.grow_extra(each.instance_id, query.card, query.positions.stop)

    async def _load_better(self, instance: Instance, query: PrefillQuery, present: PrefillPlan | None) -> None:
        book = self.book_of(instance)
        query = replace(query, left_out={*query.left_out, *book.not_loading(trio.current_time())})
        best: PrefillPlan | None = await self._node.in_thread(partial(plan_prefill, query, may_load=True))
        if (
            best is None
            or (present and not worth_moving(present.seconds, best.seconds))
            or not book.may_load(trio.current_time())
        ):
            return
        book.asked_to_load(trio.current_time())
        for index, seat in enumerate(best.helpers):
            try:
                await self.calls.ask_help(AskHelp(instance.instance_id, best.placement, index, may_load=True))
            except MeshinferError as error:
                log.info("%s loads no layers for a shared prefill: %s", self._node.called(seat.node_id), error.what)
                if isinstance(error, NoRoom):
                    book.refused_to_load(seat.node_id, trio.current_time())


class SharedPrefill:
    """The shared prefill of one request. `may_store` says whether its KV cache may still be written to disks."""

    def __init__(self, sharing: PrefillSharing, request: GenerateRequest, may_store: Callable[[], bool]) -> None:
        self._sharing, self._request, self._may_store = sharing, request, may_store
        self._end = min([len(request.prompt_ids) - 1, *(image.start for image in request.images)])
        self._position = 0
        """The length of the prompt prefix that the instance is believed to have cached."""
        self._expected_tokens = self._runs = 0
        self._is_due = False
        self._failed: set[NodeId] = set()
        self._poll_at = 0.0
        self.helper_ids: tuple[NodeId, ...] = ()
        """The helper nodes that computed part of this request's prefill."""
        self._cached_tokens: int | None = None

    def own_hit(self, cached_tokens: int) -> int:
        """Return the session's cached token count, excluding the tokens that this request's shared prefill computed."""
        return cached_tokens if self._cached_tokens is None else min(cached_tokens, self._cached_tokens)

    async def run(self, instance: Instance, cached_tokens: int, progress: Callable[[int], None]) -> None:
        """Share the prefill with idle nodes while that is faster. `cached_tokens` is the expected prefix cache hit."""
        if not self._is_due:
            self._position = self._expected_tokens = cached_tokens
        self._is_due, book = False, self._sharing.book_of(instance)
        while planned := await self._plan(instance):
            query, plan = planned
            self._runs += 1
            stages = PrefillStages(
                self._sharing.calls, instance, plan, self._request.prompt_ids[: self._end], self._request.cache_salt
            )
            try:
                await self._run_plan(stages, instance, query, plan, progress)
            except StageFailed as failure:
                name = query.topology.called(failure.node_id)
                log.info(
                    "request %s: its shared prefill goes on without %s: %s", self._request.session_id, name, failure
                )
                if isinstance(failure.error, Refused):
                    book.was_busy(failure.node_id, trio.current_time())
                else:
                    book.failed(failure.node_id, trio.current_time())
                    self._failed.add(failure.node_id)
            finally:
                stages.close()

    async def is_due(self, instance: Instance, position: int) -> bool:
        """Whether to cancel a session that has prefilled up to `position`, and share the rest with idle nodes."""
        if trio.current_time() < self._poll_at:
            return False
        self._poll_at = trio.current_time() + POLL_SECONDS
        cards, decoder = self._sharing.calls.this_node.mesh.topology().nodes, instance.placement.seats[0].node_id
        busy = [each.node_id for each in cards if sum(seat.sessions for seat in each.seats) > (each.node_id == decoder)]
        self._position = max(self._position, position)
        self._is_due = await self._plan(instance, busy) is not None
        if self._is_due and self._cached_tokens is None:
            # Report the predicted prefix cache hit: a lookup now would also count this session's own prefill.
            self._cached_tokens = self._expected_tokens
        return self._is_due

    async def _plan(self, instance: Instance, busy: Iterable[NodeId] = ()) -> tuple[PrefillQuery, PrefillPlan] | None:
        if self._runs >= MOST_RUNS or not self._may_store():
            return None
        left_out = self._failed.union(busy, self._sharing.busy_nodes(self._request))
        return await self._sharing.plan(instance, range(self._position, self._end), left_out)

    async def _run_plan(
        self,
        stages: PrefillStages,
        instance: Instance,
        query: PrefillQuery,
        plan: PrefillPlan,
        progress: Callable[[int], None],
    ) -> None:
        await self._sharing.grow_helpers(query, plan)
        decoder = await stages.open(self._request.outline)
        if self._cached_tokens is None:
            self._cached_tokens = decoder.cached_tokens
        self._position = decoder.cached_tokens
        if abs(decoder.cached_tokens - query.positions.start) > len(query.positions) // 4:
            return  # plan again: the real cache hit is far from the expected one
        flow = await self._prepare(stages, decoder, query, plan)
        book, nodes, start = self._sharing.book_of(instance), plan.placement.node_ids, flow.position
        loaded = _loaded_helpers(query.topology, instance)

        def goes_on() -> bool:
            is_long = plan.seconds * (self._end - flow.position) / len(query.positions) > REPLAN_SECONDS
            if is_long and _loaded_helpers(self._sharing.calls.this_node.mesh.topology(), instance) - loaded:
                return False
            return self._may_store() and self._sharing.busy_nodes(self._request).isdisjoint(nodes)

        try:
            await stages.run(flow, goes_on, progress)
        finally:
            book.measured(flow.slowdowns(), trio.current_time())
            if flow.position > self._position:
                self._position, self.helper_ids = flow.position, tuple(dict.fromkeys((*self.helper_ids, *nodes[:-1])))
                layers = ", ".join(
                    f"{query.topology.called(each.node_id)} {each.layers}" for each in plan.placement.seats
                )
                text = "request %s: shared prefill of tokens %d to %d; layers: %s"
                log.info(text, self._request.session_id, start, flow.position, layers)
        for node_id in nodes:
            book.succeeded(node_id)

    async def _prepare(
        self, stages: PrefillStages, decoder: PrefillOpened, query: PrefillQuery, plan: PrefillPlan
    ) -> PrefillFlow:
        """Copy the cached prefix to the helpers, and return the chunk schedule.

        Raises StageFailed if a node's KV pool is too small, or if copying to it would use up most of the time saved.
        """
        card, start, end, snapshots = query.card, decoder.restorable_tokens, self._end, None
        if decoder.needs_snapshots:
            snapshots, end = decoder.snapshots, min([end, *decoder.snapshots[:1]])
        else:
            start -= start % BLOCK_TOKENS
        spare_seconds = plan.gain_seconds - plan.seconds * (decoder.cached_tokens - start) / len(query.positions)
        for stage, seat in reversed(list(enumerate(plan.placement.seats))):
            opened = stages.opened[stage]
            end = min(end, opened.pool_tokens)
            if end < decoder.cached_tokens + 2 * BLOCK_TOKENS:
                raise StageFailed(seat.node_id, NoRoom("its KV cache is too small"))
            if start and opened is not decoder:
                spare_seconds -= block_seconds(query, seat, max(0, start - opened.stored_tokens))
            if spare_seconds < plan.gain_seconds / 4:
                raise StageFailed(seat.node_id, NoRoom("its disk lacks too much of the cached prefix"))
        await stages.catch_up(start, plan.gain_seconds)
        limits = (each.largest_chunk_tokens for each in stages.opened.values())
        chunk_tokens = min(
            plan.chunk_tokens, MAX_ACTIVATION_BYTES // max(1, 4 * card.activation_elements_per_token), *limits
        )
        restore_seconds = (
            card.cache_bytes(0, card.layer_count, start, 1, arithmetic=False) / _SLOWEST_RESTORE_BYTES_PER_SECOND
        )
        halvings = max(query.topology.by_id[each].gpu_interruptions for each in plan.placement.node_ids)
        most_scores = min((each.most_scores for each in stages.opened.values() if each.most_scores), default=0)
        plan = replace(plan, chunk_tokens=max(chunk_tokens >> halvings, min(chunk_tokens, 32)), most_scores=most_scores)
        return PrefillFlow(stages.session_id, plan, range(start, end), snapshots, trio.current_time(), restore_seconds)


def _loaded_helpers(topology: Topology, instance: Instance) -> set[NodeId]:
    """The nodes that hold layers to share the instance's prefills. Empty until all of them have finished loading."""
    reports = {
        node.node_id: each
        for node in topology.nodes
        for each in node.helps or ()
        if each.instance_id == instance.instance_id
    }
    return {*reports} if all(each.is_loaded for each in reports.values()) else set()
