"""Serves one request in attempts. The methods follow the steps of an attempt.

    1. choose an instance    have one placed if need be; grow its KV cache pool, add its vision encoder
    2. prepare its cache     wait for a common prefix, for blocks from other nodes, and for a shared prefill
    3. stream                open a session with all tokens so far as its prompt, and relay the new tokens
    4. recover               after an error in any step, `Attempts` decides: end, or pause and begin again

The origin keeps the prompt, its images, the generated token ids and the seed. That is enough to resume the response on
any nodes. Sampling depends only on the logits and on (seed, index), so the response continues as it would have. Tokens
carry their index: a repeated one is dropped, and a missing one is an error. The client only sees a pause.
A response that more urgent work for another model preempts (`placement.claims`) resumes in the same way.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial

import trio

from meshinfer.base.errors import ERRORS_BY_CODE, BadInput, MeshinferError, MissingExtra, NoRoom, PeerLost, QueueFull
from meshinfer.base.ids import NodeId
from meshinfer.failover.absences import NodeAway
from meshinfer.failover.replicas.awaiting import BlockWaits
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode, Watch
from meshinfer.placement.claims import ModelUse
from meshinfer.placement.eviction import MemoryInUse
from meshinfer.placement.instance_choice import Begun, WarmInstances
from meshinfer.placement.request_routing import RequestRouting, RoutedRequest
from meshinfer.placement.services import PlacementServices
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, key_id_of
from meshinfer.sessions.attempts import Attempts, FreePlaceElsewhere, Pause
from meshinfer.sessions.events import EventStream
from meshinfer.sessions.runner_channels import InstanceChannels, ReceivedRecord, RunnerChannels
from meshinfer.sessions.shared_prefill.sharing import PrefillSharing, SharedPrefill
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.topology.placement import Placement
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.records import (
    OpenSession,
    Prefilled,
    PromptScores,
    SessionFailed,
    SessionRecord,
    Token,
    priority_class,
)
from meshinfer.wire.requests import Finished, Generated, GenerateRequest, GenerationFailed, RanOn, Waiting

log = logging.getLogger(__name__)

SILENCE_SECONDS = 1.0
"""Time without a token after which a node of the instance counts as lost if it also misses its pings."""
SILENCE_POLL_SECONDS = 0.1
"""How often the pings are checked once a session has been silent for `SILENCE_SECONDS`."""
MOVE_SECONDS = 2.0
"""Interval at which a queued request checks other instances for a free slot, and the delay before its first check.

It matches the 2 s interval at which nodes announce their session counts.
"""
_ASK_AGAIN = "try again: the model will be placed on the remaining nodes"


class AttemptOutcome(Enum):
    """The ways in which an attempt ends without an error.

    `STOP` and `LENGTH` end the response. After any other outcome, the next attempt starts at once.
    """

    STOP = auto()
    LENGTH = auto()
    POOL_FULL = auto()
    """The response has filled the KV cache pool before its own limit."""
    EPOCH_REPLACED = auto()
    """The instance was placed again, perhaps with a larger KV pool, while the request waited for a shared prefix."""
    HELPERS_IDLE = auto()
    """Idle nodes can share the rest of the prefill."""


@dataclass
class Answering:
    """One request that entered the mesh at this node, while it is served."""

    request: GenerateRequest
    events: EventStream
    this_node: ThisNode
    placer: PlacementServices
    channels: RunnerChannels
    warm_instances: WarmInstances
    progressed: Callable[[], None] = lambda: None
    """Resets the stall timeout. Called when this request, or a request that it waits for, makes progress."""
    waits: BlockWaits | None = None
    routing: RequestRouting | None = None
    sharing: PrefillSharing | None = None

    def __post_init__(self) -> None:
        self.attempts = Attempts(self.request, self.this_node.settings.node_wait_seconds)
        self._waits_for = self._logged = ""
        self._interruption: Interruption | None = None
        """The outage report for the client, if the last attempt failed because a needed node is absent."""
        self._routed = RoutedRequest(self.request, 1)
        self._cache_rules = self.this_node.own_card().cache_rules
        sharing = None if self.request.scores_prompt else self.sharing  # a shared prefill computes no logits
        self._prefill = sharing and SharedPrefill(sharing, self.request, self._stores_cache)

    async def run(self) -> None:
        """Make attempts until the response is complete; each continues where the one before ended.

        Raises:
            MeshinferError: why there is no further attempt.
        """
        request, workload, prompt_tokens = self.request, self.request.workload, len(self.request.prompt_ids)
        workload = replace(workload, images=workload.images or bool(request.images), first_prompt_tokens=prompt_tokens)
        self.request = replace(request, workload=workload)
        tracking = self.routing.tracking(self.request) if self.routing else nullcontext(self._routed)
        claims, urgency = self.placer.claims, priority_class(request.priority)
        with (
            claims.using(request.model_id, urgency, is_guest=bool(key_id_of(request.cache_salt))) as use,
            tracking as self._routed,
        ):
            while True:
                with await claims.await_turn(use, self._report_queued):
                    outcome, instance = await self._attempt_until_done(use)
                    break
                text = "request %s gives way to a more urgent model after %d tokens"
                log.info(text, request.session_id, len(self.attempts.log.emitted))
                self.attempts.has_yielded, self._routed.node_ids = True, ()
                self._routed.notify()
            await self._finish(outcome, instance)

    def _report_queued(self) -> None:
        self._waiting(Waiting("queued", 0.0))

    async def _attempt_until_done(self, use: ModelUse) -> tuple[AttemptOutcome, Instance]:
        claims, watch, avoid = self.placer.claims, self.this_node.mesh.changes(), frozenset[NodeId]()
        while True:
            instance = None
            try:
                instance = await self._with_room(await self._choose_instance(avoid), avoid)
                claims.begin(use)
                with self.placer.choice.used(instance, self.attempts.wanted_tokens):
                    outcome = await self._run_on(instance)
                    if outcome in (AttemptOutcome.STOP, AttemptOutcome.LENGTH):
                        return outcome, instance
            except MeshinferError as error:
                try:
                    pause = await self._failed(error, instance, use)
                except NoRoom:
                    # The KV cache pool cannot grow, so finish as if the context were full.
                    if full := self._instance_with_full_pool():
                        return AttemptOutcome.LENGTH, full
                    raise
                if pause is not None:
                    await claims.pause(use, self._report_queued)
                    await self._pause(pause, instance, watch)
                    avoid = self._nodes_to_avoid(instance)

    async def _run_on(self, instance: Instance) -> AttemptOutcome:
        """Run the rest of the request on `instance`.

        Raises:
            PeerLost: the instance broke; the tokens that came until then are in the log.
            FreePlaceElsewhere: the request is queued here, and another instance has a free slot.
        """
        self.attempts.log.continue_on(instance.placement)
        self._check_gpus(instance)
        self._report_repair(instance)
        outcome = await self._prepare_cache(instance)
        # Record the new instance only after `_prepare_cache`, which fetches KV blocks from the previous one.
        self.attempts.log.instance = instance
        return outcome or await self._stream(instance)

    @property
    def _scores_from(self) -> int:
        """The position of the first prompt token whose log-probability is still missing, or 0 if none is needed."""
        position = len(self.attempts.log.scores) + 1
        return position if self.request.scores_prompt and position < len(self.request.prompt_ids) else 0

    def _report_repair(self, instance: Instance) -> None:
        """Report the lost nodes to the client if the repair was so fast that the request never waited."""
        before = self.attempts.log.instance
        if before and self._interruption is None and not instance.placement.stands_in_for:
            absent = self.placer.node_waits.absences().of(before)
            if absent and {each.card.node_id for each in absent}.isdisjoint(instance.placement.node_ids):
                report = self.placer.interruptions.repaired(instance, absent)
                self.events.send_nowait(Waiting("repairing", 0.0, interruption=report))

    async def _finish(self, outcome: AttemptOutcome, instance: Instance) -> None:
        reason = "stop" if outcome is AttemptOutcome.STOP else "length"
        await self.events.send(Finished(reason, instance.placement.node_ids))

    def _waiting(self, sign: Waiting) -> None:
        # Reset the stall timer, because loads and busy models have their own stall timeouts.
        if sign.phase != "planning":
            self.progressed()
            self.attempts.has_begun |= sign.phase == "loading"
        elif self._waits_for:  # while a node is absent, do not report each retry's planning to the client
            return
        # After a failure has interrupted the response, report the "planning" phase to the client as "repairing".
        is_repair = self.attempts.is_interrupted and sign.phase == "planning"
        self.events.send_nowait(Waiting("repairing", sign.done) if is_repair else sign)

    # --- 1. choose an instance --------------------------------------------------------------------

    async def _choose_instance(self, avoid: frozenset[NodeId]) -> Instance:
        """Route a new request to the instance that would finish it soonest.

        A resumed request prefers its last instance.
        """
        if begun := self._begun():
            return await self._follow(begun, avoid)
        usual = await self._ready_instance(avoid)
        if self.routing and self.request.prompt_ids:
            return await self.routing.route(self._routed, usual, self.attempts.least_tokens, avoid, self._waiting)
        return usual

    async def _with_room(self, instance: Instance, avoid: frozenset[NodeId]) -> Instance:
        """Return `instance`, after growing its KV pool or adding a vision encoder if the request needs that."""
        needed = self.attempts.least_tokens
        model_id, images = self.request.model_id, self.request.workload.images
        is_needed = not instance.placement.serves(needed, images=images)
        turn = model_id, self.request.prompt_ids, instance.instance_id, self.request.cache_salt, trio.current_time()
        is_turn = self.request.shares_caches and not (self.attempts.is_interrupted or self.attempts.log.emitted)
        others = self.warm_instances.take_turn(*turn) if is_turn else 0
        wanted = needed if is_needed else self.placer.choice.pool_wanted(instance, self.attempts.wanted_tokens, others)
        if instance.placement.serves(wanted, images=images) or (not is_needed and self.placer.known.is_extra(instance)):
            return instance
        async with self.placer.node_waits.explaining(model_id, needed, unless=(MemoryInUse, PeerLost)):
            grow = partial(self.placer.growth.grow, model_id, wanted, avoid, is_needed=is_needed, images=images)
            await self.placer.loader.placing.own_result(model_id, grow)
        instance = await self._follow(self._begun() or Begun(instance.placement.model_digest, needed, instance), avoid)
        if instance.placement.pool_tokens < needed:
            raise PeerLost(f"{model_id} was placed again meanwhile, with a smaller KV cache")
        if images and not instance.placement.vision:
            raise PeerLost(f"{model_id} was placed again meanwhile, without its vision encoder")
        return instance

    def _begun(self) -> Begun | None:
        digest = self.attempts.log.model_digest
        return Begun(digest, self.attempts.least_tokens, self.attempts.log.instance) if digest else None

    async def _follow(self, begun: Begun, avoid: frozenset[NodeId]) -> Instance:
        """Wait for the instance that this request used or chose last, or for its replacement, to be ready."""
        instance = await self._ready_instance(avoid, begun)
        if self.routing and self.request.prompt_ids:
            self.routing.assign(self._routed, instance)
        return instance

    async def _ready_instance(self, avoid: frozenset[NodeId], begun: Begun | None = None) -> Instance:
        request = self.request
        warm = self.warm_instances.find(request.model_id, request.prompt_ids, request.cache_salt)
        return await self.placer.loader.ready_instance(
            request.model_id, request.workload, self._waiting, avoid, self.attempts.least_tokens, begun, warm
        )

    # --- 2. prepare its cache ---------------------------------------------------------------------

    async def _prepare_cache(self, instance: Instance) -> AttemptOutcome | None:
        """Shorten the prefill: wait for a common prefix, fetch KV blocks, or share the work with idle nodes.

        Returns None if the attempt continues.
        """
        request, emitted = self.request, self.attempts.log.emitted
        if self._scores_from == 1:  # scoring the whole prompt needs the logits of every token, so no cache can help
            return None
        if self.routing and not emitted and not request.scores_prompt:
            await self.routing.await_common_prefix(self._routed, instance, self._waiting)
            if self.this_node.instance(instance.instance_id, instance.epoch) is None:
                return AttemptOutcome.EPOCH_REPLACED
        await self._await_blocks(instance)
        if self._prefill and not emitted:
            cached = self.warm_instances.cached_tokens(request.model_id, request.prompt_ids, salt=request.cache_salt)
            await self._prefill.run(instance, cached, self._prefilled)
        return None

    async def _await_blocks(self, instance: Instance) -> None:
        """Wait while the instance fetches this conversation's KV cache from other nodes, if that beats recomputing it."""
        request, token_log = self.request, self.attempts.log
        if self.waits is not None and request.shares_caches and request.stores_cache:
            waiting = partial(self._waiting, Waiting("repairing" if self.attempts.is_interrupted else "prefill", 0.0))
            cached = partial(
                self.warm_instances.cached_tokens, request.model_id, request.prompt_ids, salt=request.cache_salt
            )
            # Fetch from another instance only if it has cached at least one more KV block of the prompt: nodes
            # exchange only whole blocks, although `cached` has a finer granularity.
            has_moved = cached() >= cached(instance.instance_id) + BLOCK_TOKENS
            token_ids = (*request.prompt_ids, *token_log.emitted)
            await self.waits.for_session(
                instance, token_ids, token_log.instance, waiting, has_moved=has_moved, salt=request.cache_salt
            )

    def _prefilled(self, position: int) -> None:
        self._routed.position = position
        self._routed.notify()
        self._waiting(Waiting("prefill", position / len(self.request.prompt_ids)))

    # --- 3. stream --------------------------------------------------------------------------------

    async def _stream(self, instance: Instance) -> AttemptOutcome:
        request, attempts = self.request, self.attempts
        tokens = min(attempts.tokens, instance.placement.pool_tokens)
        channels = await self.channels.get(instance)
        attempts.is_at_pool_end = has_ended = False
        try:
            records = channels.open(self._session(instance, tokens), request.grammar, request.image_files)
            attempts.has_begun = True
            if attempts.is_interrupted:
                text = "request %s: its session is reopened in epoch %d of the instance"
                log.info(text, request.session_id, instance.epoch)
            outcome = await self._relay(records, channels)
            has_ended = outcome is not AttemptOutcome.HELPERS_IDLE
        finally:
            channels.end(request.session_id, cancel=not has_ended)
            self._remember_prefix(instance)
        if outcome is AttemptOutcome.LENGTH and tokens < attempts.tokens:
            attempts.filled_pool()
            return AttemptOutcome.POOL_FULL
        return outcome

    def _session(self, instance: Instance, tokens: int) -> OpenSession:
        """Build the `OpenSession` record that continues the response until the context reaches `tokens`."""
        request, attempts = self.request, self.attempts
        token_log, emitted = attempts.log, len(attempts.log.emitted)
        return OpenSession(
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
            shares_caches=request.shares_caches,
            guesses=request.guesses and self.this_node.settings.speculative_decoding,
            client=request.client,
            outline=request.outline,
            stores_cache=self._stores_cache(),
            images=request.images,
            cache_salt=request.cache_salt,
            scores_from=self._scores_from,
            priority=request.priority,
            takeover=request.takeover.epoch if request.takeover else 0,
        )

    def _stores_cache(self) -> bool:
        """Whether the client and this node allow the KV cache to be stored on disk.

        False if the prefix cache was cleared since the request arrived: a failover must not store it again.
        """
        request, own = self.request, self.this_node.own_card()
        is_cleared = not {ALL_MODELS, request.model_id}.isdisjoint(own.cache_rules.clears_since(self._cache_rules))
        return request.shares_caches and request.stores_cache and own.stores_cache and not is_cleared

    async def _relay(
        self, records: trio.MemoryReceiveChannel[ReceivedRecord], channels: InstanceChannels
    ) -> AttemptOutcome:
        """Pass tokens on until the session ends, or until a shared prefill should take over."""
        emitted = self.attempts.log.emitted
        timeout = SILENCE_SECONDS
        poll_at = trio.current_time() + MOVE_SECONDS
        """When to check whether another instance has a free slot; infinite once the request has left the queue."""
        while True:
            received = None
            with trio.move_on_after(timeout):
                try:
                    received = await records.receive()
                except trio.EndOfChannel:
                    break
            if received is not None:
                self.progressed()
                self._check_gpus(channels.instance)
                if isinstance(received[1], Token | PromptScores):
                    self.attempts.log.sources.add(channels.instance.placement)
                if outcome := await self._take(*received):
                    return outcome
                timeout, record = SILENCE_SECONDS, received[1]
                if not (isinstance(record, Prefilled) and record.waiting):
                    poll_at = math.inf
                    if await self._is_help_due(channels.instance, record):
                        return AttemptOutcome.HELPERS_IDLE
                    continue
            else:
                timeout = SILENCE_POLL_SECONDS
            if trio.current_time() >= poll_at and not emitted:
                poll_at += MOVE_SECONDS
                if await self._is_faster_elsewhere(channels.instance):
                    raise FreePlaceElsewhere("another instance has a free slot")
            if received is None:
                self._check_nodes_answer(channels.instance)
        if channels.lost_node is not None:
            self.this_node.mesh.blame(channels.lost_node)
        raise PeerLost(
            f"the response was interrupted after {len(emitted)} tokens: {channels.lost or 'the session was dropped'}",
            do=_ASK_AGAIN,
        )

    async def _take(self, node: NodeId, record: SessionRecord) -> AttemptOutcome | None:
        """Handle one record that `node` sent. Returns None unless the session ends with it."""
        match record:
            case Prefilled(waiting=True):
                self.events.send_nowait(Waiting("queued", 0.0))
            case Prefilled(_, tokens, total):
                self._routed.position = tokens or self._routed.position
                self._routed.notify()
                self.events.send_nowait(Waiting("prefill", tokens / total if total else 1.0))
            case SessionFailed(_, code, what):
                # Treat "refused" as a lost peer, so that the request retries. Either the runner has moved to another
                # epoch, or it has not yet noticed that the previous session's channel was lost.
                kind = PeerLost if code == "refused" else ERRORS_BY_CODE.get(code, GenerationFailed)
                if kind in (BadInput, MissingExtra):
                    raise kind(what)
                if kind is QueueFull:
                    raise kind(
                        f"node {self.this_node.called(node)} has a full queue: {what}", do="try again in a moment"
                    )
                do = _ASK_AGAIN if kind is PeerLost else "try again in a moment"
                raise kind(f"node {self.this_node.called(node)} ended the response: {what}", do=do)
            case PromptScores():
                self.attempts.log.add_scores(record, self.request.prompt_ids)
            case Token() if self._scores_from:
                raise PeerLost(f"the log-probability of token {self._scores_from} of the prompt is missing")
            case Token():
                if self.attempts.log.accept(record):
                    await self._pass_on(record)
                    return {"stop": AttemptOutcome.STOP, "length": AttemptOutcome.LENGTH}.get(record.finish)
            case _:
                pass  # replies to embedding, image layout and shared prefill requests do not concern a generation
        return None

    async def _pass_on(self, token: Token) -> None:
        instance = self.attempts.log.instance
        cached = self._prefill.own_hit(token.cached_tokens) if self._prefill else token.cached_tokens
        self._routed.position, self._routed.emitted = len(self.request.prompt_ids) + token.index, token.index + 1
        self._routed.notify()
        if instance and token.index == 0:
            self._routed.cached_tokens = cached
            self._remember_prefix(instance)
        helpers = self._prefill.helper_ids if self._prefill else ()
        nodes, logprobs = instance.placement.node_ids if instance else (), (token.logprob, token.top_logprobs)
        is_from_disk = instance is not None and instance.placement.stands_in_for is not None
        ran_on = instance and RanOn(instance.instance_id, instance.epoch, instance.placement)
        facts = cached, nodes, token.drafts, helpers, is_from_disk
        event = Generated(token.index, token.token_id, *logprobs, *facts, times=token.times, ran_on=ran_on)
        if self.request.scores_prompt and token.index == 0:
            first = Generated(-len(self.request.prompt_ids), self.request.prompt_ids[0])
            event = replace(event, prompt_scores=(first, *self.attempts.log.scores))
        try:
            await self.events.send(event)
        except trio.Cancelled:  # after a preemption, the next attempt generates this token again
            self.attempts.log.emitted.pop()
            raise

    def _remember_prefix(self, instance: Instance) -> None:
        if self.request.shares_caches:
            token_ids = (*self.request.prompt_ids, *self.attempts.log.emitted)[: self._routed.position]
            self.warm_instances.remember(
                self.request.model_id, token_ids, instance.instance_id, self.request.cache_salt
            )

    async def _is_help_due(self, instance: Instance, record: SessionRecord) -> bool:
        if self._prefill is None or not isinstance(record, Prefilled) or self.attempts.log.emitted:
            return False
        return record.tokens > 0 and await self._prefill.is_due(instance, record.tokens)

    async def _is_faster_elsewhere(self, instance: Instance) -> bool:
        if not self.placer.choice.has_place_elsewhere(instance, images=self.request.workload.images):
            return False
        return not self.routing or await self.routing.is_faster_elsewhere(
            self._routed, instance, self.attempts.least_tokens
        )

    def _check_gpus(self, instance: Instance) -> None:
        """Raise PeerLost if the instance has a seat on a faulty GPU. That seat fails within seconds."""
        self._check_sources()
        if node := self._faulty_node(instance.placement):
            raise PeerLost(f"a GPU of {node} computes {self.request.model_id} wrongly", do=_ASK_AGAIN)

    def _check_sources(self) -> None:
        """Raise GenerationFailed if a faulty GPU has computed part of the response, which a failover cannot undo."""
        if node := max(map(self._faulty_node, self.attempts.log.sources), default=""):
            what = f"a GPU of {node} has computed a part of this response wrongly"
            raise GenerationFailed(what, do="discard it, and ask again", reason="faulty_gpu", node=node)

    def _faulty_node(self, placement: Placement) -> str:
        """The name of a node whose GPU is known to compute its seat wrongly. Empty if there is none."""
        cards = self.this_node.mesh.topology().by_id
        for seat in placement.seats:
            if (card := cards.get(seat.node_id)) and card.avoids_seat(placement.model_digest, placement, seat):
                return self.this_node.called(seat.node_id)
        return ""

    def _check_nodes_answer(self, instance: Instance) -> None:
        """Check a session that is receiving no records, and raise PeerLost if one of its nodes misses its pings.

        Pings are needed because a suspended machine keeps its sockets open. The lack of records proves nothing, as the
        session may be waiting behind another session's long prompt.
        """
        mesh, leads = self.this_node.mesh, instance.placement.leads
        if silent := mesh.doubtful().intersection(instance.placement.node_ids):
            raise PeerLost(f"node {self.this_node.called(min(silent))} does not answer any more")
        # This node communicates with the first and the last stage; it need not reach the stages between them.
        if silent := mesh.out_of_reach() & {leads[0].node_id, leads[-1].node_id}:
            raise PeerLost(f"node {self.this_node.called(min(silent))} answers others, but not this node")

    # --- 4. recover -------------------------------------------------------------------------------

    async def _failed(self, error: MeshinferError, instance: Instance | None, use: ModelUse) -> Pause | None:
        """Record a failed attempt and return the pause before the next, if any. Raise the error if it is final."""
        self._routed.node_ids = ()  # other requests must stop waiting for this request's prefill
        self._routed.notify()
        self._interruption = None
        self._check_sources()
        if isinstance(error, NodeAway):
            error = await self.placer.loader.naming_length(error, self.request.model_id, self.attempts.least_tokens)
            self._interruption = self.placer.interruptions.held_back(self.request.model_id, error)
        # Reset the stall timer, because the waits for memory and for an absent node have their own time limits.
        if isinstance(error, MemoryInUse | NodeAway):
            self.placer.claims.claim(use, error.models if isinstance(error, MemoryInUse) else ())
            self.progressed()
        try:
            pause = self.attempts.failed(error, trio.current_time(), had_instance=instance is not None)
        except MeshinferError as last:
            if not await self.placer.node_waits.may_be_stall(last, self.request.model_id, self.attempts.least_tokens):
                raise
            pause = self.attempts.stalled(last, trio.current_time())
        self._waits_for = pause.waits_for if pause else ""
        what = f"waiting for {self._waits_for}" if self._waits_for else error.what  # the cause, without its remedy
        if pause is not None and what != self._logged:
            text = "request %s was interrupted after %d tokens and will continue: %s"
            log.info(text, self.request.session_id, len(self.attempts.log.emitted), what)
            self._logged = what
        return pause

    def _instance_with_full_pool(self) -> Instance | None:
        """The instance whose KV cache pool the response has filled, if the model still runs."""
        is_running = any(map(self.this_node.is_usable, self.this_node.instances_of(self.request.model_id)))
        return self.attempts.log.instance if self.attempts.is_at_pool_end and is_running else None

    async def _pause(self, pause: Pause, instance: Instance | None, watch: Watch) -> None:
        if pause.phase != "repairing" or instance is None:
            self.events.send_nowait(Waiting(pause.phase, 0.0, pause.waits_for, interruption=self._interruption))
        elif not self.placer.known.is_deleted(instance):  # after an unload or an eviction, nothing is repaired
            self.events.send_nowait(Waiting("placing" if self._is_resized(instance) else "repairing", 0.0))
        await trio.sleep(pause.seconds)
        with trio.move_on_after(pause.news_seconds):
            await watch.changed()

    def _is_resized(self, instance: Instance) -> bool:
        """Whether the epoch was replaced to grow the KV pool or add a vision encoder, and no node was lost."""
        current, old = self.this_node.instance(instance.instance_id), instance.placement
        has_grown = current is not None and not old.serves(
            current.placement.pool_tokens, images=current.placement.vision
        )
        return has_grown and self.this_node.is_reached(instance.placement)

    def _nodes_to_avoid(self, failed: Instance | None) -> frozenset[NodeId]:
        avoid = self.this_node.mesh.out_of_reach()
        # Avoid undiallable nodes only after repeated failures. One failed dial does not justify moving an instance that
        # other requests use.
        if failed and self.attempts.failures > 1:
            avoid |= self.this_node.blocked_ends(failed.placement)
        return avoid
