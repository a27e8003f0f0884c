"""Serves one request: the loop around its attempts, and what one attempt does.

    ask for a ready instance ── error ──▶ `Attempts` decides: end, or pause and begin again
      │ instance                    ▲
      ▼                             │
    grow its KV cache pool, add its vision encoder ◀── pool is full ───┐
      ▼                                                                │
    let idle nodes share the prefill of a long prompt                  │
      ▼                                                                │
    open a session there, with the log as its prompt, and pass its tokens on ── last token ──▶ done

The log of a response has its prompt with its images, the generated ids and the seed: enough to continue on any nodes. Sampling depends
only on the logits and on (seed, index), so the response continues as it would have. Tokens carry their index: a repeated
one is dropped, and a missing one is an error. The client only sees a pause.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import trio

from meshinfer.base.errors import ERRORS_BY_CODE, BadInput, MeshinferError, MissingExtra, NoRoom, PeerLost, QueueFull
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.caches.blocks import BLOCK_TOKENS
from meshinfer.serving.absences import NodeAway
from meshinfer.serving.caches.awaiting import BlockWaits
from meshinfer.serving.instances import Instance
from meshinfer.serving.placement.eviction import MemoryInUse
from meshinfer.serving.placement.instance_choice import Begun, WarmInstances
from meshinfer.serving.placement.planner_client import PlannerClient
from meshinfer.serving.placement.request_routing import RequestRouting, RoutedRequest
from meshinfer.serving.prefill.sharing import PrefillSharing, SharedPrefill
from meshinfer.serving.sessions.attempts import KEEP_ALIVE_SECONDS, Attempts, FreePlaceElsewhere
from meshinfer.serving.sessions.events import EventStream
from meshinfer.serving.sessions.runner_channels import InstanceChannels, ReceivedRecord, RunnerChannels
from meshinfer.serving.this_node import ThisNode
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.wire.records import OpenSession, Prefilled, SessionFailed, SessionRecord, Token
from meshinfer.wire.requests import Finished, Generated, GenerateRequest, GenerationFailed, Waiting

log = logging.getLogger(__name__)

SILENCE_SECONDS = 1.0
"""If no token came for this long, a node of the instance that also answers no pings counts as lost, not as slow."""
SILENCE_POLL_SECONDS = 0.1
"""How often the pings are checked once a session has been silent for `SILENCE_SECONDS`."""
MOVE_SECONDS = 2.0
"""How long a request waits in a queue before it polls other instances for a free slot, and between polls.
Nodes announce their number of sessions every 2 s."""
_ASK_AGAIN = "try again: the model will be placed on the remaining nodes"


@dataclass
class Answering:
    """One request that entered the mesh at this node, while it is served."""

    request: GenerateRequest
    events: EventStream
    this_node: ThisNode
    planner: PlannerClient
    channels: RunnerChannels
    warm_instances: WarmInstances
    progressed: Callable[[], None] = lambda: None
    """Called for each sign of progress: of this request, or of those that it waits for."""
    waits: BlockWaits | None = None
    routing: RequestRouting | None = None
    sharing: PrefillSharing | None = None

    def __post_init__(self) -> None:
        self.attempts = Attempts(self.request, self.this_node.settings.node_wait_seconds)
        self._waits_for = ""
        self._routed = RoutedRequest(self.request, 1)
        self._cache_rules = self.this_node.own_card().cache_rules
        self._prefill = self.sharing and SharedPrefill(self.sharing, self.request, self._stores_cache)

    async def run(self) -> None:
        """Make attempts until the response is complete; each continues where the one before ended.

        Raises:
            MeshinferError: why there is no further attempt.
        """
        request, workload, prompt_tokens = self.request, self.request.workload, len(self.request.prompt_ids)
        workload = replace(workload, images=workload.images or bool(request.images), first_prompt_tokens=prompt_tokens)
        self.request = replace(request, workload=workload)
        tracking = self.routing.tracking(self.request) if self.routing else nullcontext(self._routed)
        with self.planner.eviction.claim() as wait_for, tracking as self._routed:
            await self._give_way()
            await self._attempt_until_done(wait_for)

    async def _give_way(self) -> None:
        """Wait while older requests wait for this model's memory."""
        watch = self.this_node.mesh.changes()
        while self.planner.eviction.is_awaited(self.request.model_id):
            self._waiting(Waiting("queued", 0.0))
            with trio.move_on_after(KEEP_ALIVE_SECONDS):
                await watch.changed()

    async def _attempt_until_done(self, wait_for: Callable[[Collection[ModelId]], None]) -> None:
        attempts, mesh = self.attempts, self.this_node.mesh
        watch = mesh.changes()
        avoid, logged = frozenset[NodeId](), ""
        while True:
            instance = None
            try:
                instance = await self._instance_with_room(avoid)
                wait_for(())
                with self.planner.choice.used(instance, attempts.wanted_tokens):
                    if await self._run_on(instance):
                        return
                continue
            except MeshinferError as error:
                self._routed.node_ids = ()  # no request may wait for this one's prefix now
                if isinstance(error, MemoryInUse | NodeAway):  # both waits have limits of their own
                    wait_for(error.models if isinstance(error, MemoryInUse) else ())
                    self.progressed()
                try:
                    pause = attempts.failed(error, trio.current_time(), had_instance=instance is not None)
                except NoRoom:
                    if not await self._end_at_pool_end():
                        raise
                    return
                self._waits_for = pause.waits_for if pause else ""
                # The advice in the full text is for clients.
                what = f"waiting for {self._waits_for}" if self._waits_for else error.what
            if pause is None:
                continue
            if what != logged:
                text = "request %s was interrupted after %d tokens and will continue: %s"
                log.info(text, self.request.session_id, len(attempts.log.emitted), what)
                logged = what
            if pause.phase != "repairing" or instance is None:
                self.events.send_nowait(Waiting(pause.phase, 0.0, pause.waits_for))
            elif not self.planner.is_deleted(instance):  # after an unload or an eviction, nothing is repaired
                self.events.send_nowait(Waiting("placing" if self._is_resized(instance) else "repairing", 0.0))
            await trio.sleep(pause.seconds)
            with trio.move_on_after(pause.news_seconds):
                await watch.changed()
            avoid = mesh.out_of_reach()
            # One failed dial does not justify moving an instance that others use.
            if instance and attempts.failures > 1:
                avoid |= self.this_node.blocked_ends(instance.placement)

    def _is_resized(self, instance: Instance) -> bool:
        """Whether a larger pool or a vision encoder has replaced the instance's epoch, and no node was lost."""
        current, old = self.this_node.instance(instance.instance_id), instance.placement
        has_grown = current is not None and not old.serves(
            current.placement.pool_tokens, images=current.placement.vision
        )
        return has_grown and self.this_node.is_reached(instance.placement)

    async def _end_at_pool_end(self) -> bool:
        """End a response whose pool is full and cannot grow, as at the end of its context. False for other responses."""
        last = self.attempts.log.instance
        if last is None or not self.attempts.is_at_pool_end:
            return False
        if not any(map(self.this_node.is_usable, self.this_node.instances_of(self.request.model_id))):
            return False
        await self.events.send(Finished("length", last.placement.node_ids))
        return True

    async def _instance_with_room(self, avoid: frozenset[NodeId]) -> Instance:
        """A ready instance whose pool holds the request's tokens, and with a vision encoder if it has images."""
        instance, needed = await self._ready_instance(avoid), self.attempts.least_tokens
        model_id, images = self.request.model_id, self.request.workload.images
        is_needed = not instance.placement.serves(needed, images=images)
        wanted = needed if is_needed else self.planner.choice.pool_wanted(instance, self.attempts.wanted_tokens)
        if instance.placement.serves(wanted, images=images) or (not is_needed and self.planner.is_extra(instance)):
            return instance
        async with self.planner.node_waits.explaining(model_id, needed, unless=(MemoryInUse, PeerLost)):
            await self.planner.growth.grow(model_id, wanted, avoid, is_needed=is_needed, images=images)
        instance = await self._ready_instance(avoid, grown=instance)
        if instance.placement.pool_tokens < needed:
            raise PeerLost(f"{model_id} was placed again meanwhile, with a smaller KV cache")
        if images and not instance.placement.vision:
            raise PeerLost(f"{model_id} was placed again meanwhile, without its vision encoder")
        return instance

    async def _ready_instance(self, avoid: frozenset[NodeId], grown: Instance | None = None) -> Instance:
        """An instance on which the request can continue, perhaps after its pool has grown. It prefers one that has `grown`."""
        request, attempts, digest = self.request, self.attempts, self.attempts.log.model_digest
        begun = Begun(digest, attempts.least_tokens, attempts.log.instance) if digest else None
        if grown and not begun:
            begun = Begun(grown.placement.model_digest, attempts.least_tokens, grown)
        warm = self.warm_instances.find(request.model_id, request.prompt_ids, request.cache_salt)
        instance = await self.planner.ready_instance(
            request.model_id, request.workload, self._waiting, avoid, attempts.least_tokens, begun, warm
        )
        if self.routing is None or not request.prompt_ids:
            return instance
        if begun is None:
            return await self.routing.route(self._routed, instance, attempts.least_tokens, avoid, self._waiting)
        self.routing.assign(self._routed, instance)  # a response that has begun stays with its KV cache
        return instance

    def _waiting(self, sign: Waiting) -> None:
        if sign.phase != "planning":  # loads and busy models have their own limits on time without progress
            self.progressed()
            self.attempts.has_begun |= sign.phase == "loading"
        elif self._waits_for:  # each poll plans again
            return
        # Once a response was interrupted, its client sees planning as part of the repair.
        is_repair = self.attempts.is_interrupted and sign.phase == "planning"
        self.events.send_nowait(Waiting("repairing", sign.done) if is_repair else sign)

    async def _run_on(self, instance: Instance) -> bool:
        """Run the rest of the request on `instance`. Returns False if its pool is full or has grown, or if idle nodes can share its prefill.

        Raises:
            PeerLost: the instance broke; the tokens that came until then are in the log.
            FreePlaceElsewhere: the request has waited here, and need not wait at another instance.
        """
        request, attempts = self.request, self.attempts
        token_log, emitted = attempts.log, len(attempts.log.emitted)
        tokens = min(attempts.tokens, instance.placement.pool_tokens)
        token_log.continue_on(instance.placement)
        if self.routing and not emitted:
            await self.routing.await_common_prefix(self._routed, instance, self._waiting)
            if self.this_node.instance(instance.instance_id, instance.epoch) is None:  # its pool may have grown
                token_log.instance = instance
                return False
        await self._await_blocks(instance)
        if self._prefill and not emitted:
            cached_tokens = self.warm_instances.cached_tokens(
                request.model_id, request.prompt_ids, salt=request.cache_salt
            )
            await self._prefill.run(instance, cached_tokens, self._prefilled)
        token_log.instance = instance
        channels = await self.channels.get(instance)
        cards = self.this_node.mesh.topology().by_id
        # A runner of an earlier release would ignore the salt.
        has_own_cache = all(node in cards and cards[node].salts_cache for node in instance.placement.node_ids)
        session = OpenSession(
            session_id=request.session_id,
            instance_id=instance.instance_id,
            epoch=instance.epoch,
            token_ids=(*request.prompt_ids, *token_log.emitted),
            emitted=emitted,
            max_new_tokens=tokens - len(request.prompt_ids) - emitted,
            stop_token_ids=request.stop_token_ids,
            sampling=request.sampling,
            resumed=attempts.is_interrupted or emitted > 0,
            has_grammar=bool(request.grammar),
            shares_caches=request.shares_caches and (has_own_cache or not request.cache_salt),
            guesses=request.guesses,
            client=request.client,
            outline=request.outline,
            stores_cache=self._stores_cache(),
            images=request.images,
            cache_salt=request.cache_salt,
        )
        attempts.is_at_pool_end = ended = False
        try:
            records = channels.open(session, request.grammar, request.image_files)
            attempts.has_begun = True
            if attempts.is_interrupted:
                text = "request %s: its session is reopened in epoch %d of the instance"
                log.info(text, request.session_id, instance.epoch)
            reason = await self._relay(records, channels)
            ended = reason is not None
        finally:
            channels.end(request.session_id, cancel=not ended)
            self._remember_prefix(instance)
        if reason is None:
            return False
        if reason == "length" and tokens < attempts.tokens:
            attempts.filled_pool()
            return False
        await self.events.send(Finished(reason, instance.placement.node_ids))
        return True

    def _prefilled(self, position: int) -> None:
        self._routed.position = position
        self._waiting(Waiting("prefill", position / len(self.request.prompt_ids)))

    def _remember_prefix(self, instance: Instance) -> None:
        if self.request.shares_caches:
            token_ids = (*self.request.prompt_ids, *self.attempts.log.emitted)[: self._routed.position]
            self.warm_instances.remember(
                self.request.model_id, token_ids, instance.instance_id, self.request.cache_salt
            )

    async def _await_blocks(self, instance: Instance) -> None:
        """Wait while its seats fetch this conversation's KV cache from other nodes, if that is faster than computing it."""
        request, token_log = self.request, self.attempts.log
        if self.waits is not None and request.shares_caches and request.stores_cache:
            waiting = partial(self._waiting, Waiting("repairing" if self.attempts.is_interrupted else "prefill", 0.0))
            cached = partial(
                self.warm_instances.cached_tokens, request.model_id, request.prompt_ids, salt=request.cache_salt
            )
            has_moved = cached() >= cached(instance.instance_id) + BLOCK_TOKENS
            token_ids = (*request.prompt_ids, *token_log.emitted)
            await self.waits.for_session(
                instance, token_ids, token_log.instance, waiting, has_moved=has_moved, salt=request.cache_salt
            )

    def _stores_cache(self) -> bool:
        """Whether the client and this node allow the KV cache on disks. A failover must not undo a clear."""
        request, own = self.request, self.this_node.own_card()
        is_cleared = not {ALL_MODELS, request.model_id}.isdisjoint(own.cache_rules.clears_since(self._cache_rules))
        return request.shares_caches and request.stores_cache and own.stores_cache and not is_cleared

    async def _relay(
        self, records: trio.MemoryReceiveChannel[ReceivedRecord], channels: InstanceChannels
    ) -> Literal["stop", "length"] | None:
        """Pass tokens on until the response ends; returns why it ended. None if a shared prefill should take over."""
        emitted = self.attempts.log.emitted
        nodes = channels.instance.placement.node_ids
        # This node communicates with the first and the last stage; it need not reach the stages between them.
        leads = channels.instance.placement.leads
        ends = {leads[0].node_id, leads[-1].node_id}
        timeout = SILENCE_SECONDS
        poll_at = trio.current_time() + MOVE_SECONDS
        """When to check whether another instance has a free slot; infinite once this one has admitted the request."""
        while True:
            received = None
            with trio.move_on_after(timeout):
                try:
                    received = await records.receive()
                except trio.EndOfChannel:
                    break
            if received is not None:
                self.progressed()
                if reason := await self._take(*received):
                    return reason
                timeout, record = SILENCE_SECONDS, received[1]
                if not (isinstance(record, Prefilled) and record.waiting):
                    poll_at = math.inf
                    if await self._is_help_due(channels.instance, record):
                        return None
                    continue
            else:
                timeout = SILENCE_POLL_SECONDS
            if trio.current_time() >= poll_at and not emitted:
                poll_at += MOVE_SECONDS
                if await self._is_faster_elsewhere(channels.instance):
                    raise FreePlaceElsewhere("another instance has a free slot")
            if received is not None:
                continue
            # A stopped machine keeps its sockets open. A silent session alone proves nothing: another one's long prompt
            # may be in front of it.
            if silent := self.this_node.mesh.doubtful().intersection(nodes):
                raise PeerLost(f"node {self.this_node.called(min(silent))} does not answer any more")
            if silent := self.this_node.mesh.out_of_reach() & ends:
                raise PeerLost(f"node {self.this_node.called(min(silent))} answers others, but not this node")
        if channels.lost_node is not None:
            self.this_node.mesh.blame(channels.lost_node)
        raise PeerLost(
            f"the response was interrupted after {len(emitted)} tokens: {channels.lost or 'the session was dropped'}",
            do=_ASK_AGAIN,
        )

    async def _is_faster_elsewhere(self, instance: Instance) -> bool:
        if not self.planner.choice.has_place_elsewhere(instance, images=self.request.workload.images):
            return False
        return not self.routing or await self.routing.is_faster_elsewhere(
            self._routed, instance, self.attempts.least_tokens
        )

    async def _is_help_due(self, instance: Instance, record: SessionRecord) -> bool:
        if self._prefill is None or not isinstance(record, Prefilled) or self.attempts.log.emitted:
            return False
        return record.tokens > 0 and await self._prefill.is_due(instance, record.tokens)

    async def _take(self, node: NodeId, record: SessionRecord) -> Literal["", "stop", "length"]:
        """Handle one record that `node` sent. Returns why the response ends with it, or ''."""
        match record:
            case Prefilled(waiting=True):
                self.events.send_nowait(Waiting("queued", 0.0))
            case Prefilled(_, tokens, total):
                self._routed.position = tokens or self._routed.position
                self.events.send_nowait(Waiting("prefill", tokens / total if total else 1.0))
            case SessionFailed(_, code, what):
                # "refused": the runner serves another epoch by now, so this instance is gone; or it has not noticed yet
                # that the channel of the session before was lost.
                kind = PeerLost if code == "refused" else ERRORS_BY_CODE.get(code, GenerationFailed)
                if kind in (BadInput, MissingExtra):
                    raise kind(what)
                if kind is QueueFull:
                    raise kind(
                        f"node {self.this_node.called(node)} has a full queue: {what}", do="try again in a moment"
                    )
                do = _ASK_AGAIN if kind is PeerLost else "try again in a moment"
                raise kind(f"node {self.this_node.called(node)} ended the response: {what}", do=do)
            case Token():
                if self.attempts.log.accept(record):
                    await self._pass_on(record)
                    return record.finish
            case _:
                pass  # a reply to another kind of request
        return ""

    async def _pass_on(self, token: Token) -> None:
        instance = self.attempts.log.instance
        cached = self._prefill.own_hit(token.cached_tokens) if self._prefill else token.cached_tokens
        self._routed.position, self._routed.emitted = len(self.request.prompt_ids) + token.index, token.index + 1
        if instance and token.index == 0:
            self._routed.cached_tokens = cached
            self._remember_prefix(instance)
        helpers = self._prefill.helper_ids if self._prefill else ()
        nodes, logprobs = instance.placement.node_ids if instance else (), (token.logprob, token.top_logprobs)
        await self.events.send(Generated(token.index, token.token_id, *logprobs, cached, nodes, token.drafts, helpers))
