"""Prefills the next turn of a chat while its user reads (`api.prompting.next_turn` predicts the prompt).

An idle prefill is not a request. It runs only on the instance that gave the response, and never places, grows or
repairs an instance. The chunks that it has computed stay in the prefix cache when it stops.

    it pauses for                                noticed by
    a request at this node                       this node, at once
    a session of any origin at the instance      the first stage, after the current chunk (`OpenSession.yields`)
    other work on the instance's nodes           their cards

An idle prefill ends when the conversation continues, the instance changes, or another model needs the memory. It also
ends on battery power, when the prefix cache is cleared, and after `MOST_SECONDS`.
"""

from __future__ import annotations

import logging
import math
import uuid
from collections import OrderedDict
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError, QueueFull
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.request_routing import RequestRouting
from meshinfer.placement.services import PlacementServices
from meshinfer.seats.standbys import BATTERY_SECONDS
from meshinfer.sessions.runner_channels import RunnerChannels
from meshinfer.topology.cache_rules import ALL_MODELS, CacheRules
from meshinfer.wire.records import OpenSession, Prefilled, Sampling, SessionFailed, Token
from meshinfer.wire.requests import GenerateRequest

log = logging.getLogger(__name__)

MOST_SECONDS = 300.0
"""Time limit for prefilling a chat's predicted next turn, counted from the end of the response.

Raising it keeps the model loaded and its laptops awake for longer.
"""
POLL_SECONDS = 0.25
"""Polling interval of idle prefills.

It also delays their start after a response, so that a program that sends its next request at once does not wait for a
prefill chunk.
"""
RETRY_SECONDS = 2.0
"""Minimum pause after an idle prefill has yielded to another session, which gossip takes this long to report."""
_MOST_TURNS = 4
"""Maximum number of conversations that wait for an idle prefill. Each holds its messages in memory."""
_MOST_STARTS = 1024
"""Number of recent requests for which a clear of the prefix cache can be detected. Older ones get no idle prefill."""
_TAIL_TOKENS = 16
"""Number of trailing prompt tokens to ignore when checking whether a request continues a conversation.

Later turns may omit these tokens, such as `<think>`.
"""


@dataclass(frozen=True, slots=True)
class IdlePrefill:
    """A job to prefill the chat turn that follows a response."""

    answered: GenerateRequest
    node_ids: tuple[NodeId, ...]
    """The nodes that gave the response."""
    predict: Callable[[], GenerateRequest | None]
    """A blocking function that predicts the next turn's prompt, as a modified copy of the `answered` request.

    It returns None if that prompt is already cached.
    """
    most_seconds: float = math.inf


@dataclass(eq=False, slots=True)
class _Turn:
    job: IdlePrefill
    instance: Instance
    cache_rules: CacheRules
    """This node's cache rules from before the response, to detect a later clear of the prefix cache."""
    ends_at: float
    request: GenerateRequest | None = None
    retry_at: float = 0.0
    """The earliest time for the next attempt; 0 until the prefill has yielded to other work."""

    def is_continued_by(self, request: GenerateRequest) -> bool:
        own = self.job.answered
        length = own.outline.question_end or max(1, len(own.prompt_ids) - _TAIL_TOKENS)
        is_same_cache = (request.model_id, request.cache_salt) == (own.model_id, own.cache_salt)
        return is_same_cache and request.prompt_ids[:length] == own.prompt_ids[:length]


class IdlePrefills:
    """Prefills the predicted next turns of this node's chats while it is idle: one at a time, the latest first."""

    def __init__(
        self, this_node: ThisNode, placer: PlacementServices, channels: RunnerChannels, routing: RequestRouting
    ) -> None:
        self._node, self._placer, self._channels, self._routing = this_node, placer, channels, routing
        self._turns: list[_Turn] = []
        self._added = ChangeSignal()
        self._requests = 0
        self._rules_at_start: OrderedDict[SessionId, CacheRules] = OrderedDict()
        self._scope = trio.CancelScope()
        self._open_at: Instance | None = None
        self._battery_read_at, self._is_on_battery = -math.inf, False

    @contextmanager
    def paused(self, request: GenerateRequest | None = None) -> Generator[None]:
        """Pause idle prefills while this context is open.

        If `request` continues a conversation, drop that conversation's idle prefill.
        """
        self._scope.cancel()
        # Stop counting the prefill's session at once: the request may be routed before the cancelled task runs.
        self._release_session_count()
        if request is not None:
            self._turns = [each for each in self._turns if not each.is_continued_by(request)]
            self._rules_at_start[request.session_id] = self._node.own_card().cache_rules
            if len(self._rules_at_start) > _MOST_STARTS:
                self._rules_at_start.popitem(last=False)
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1

    def add(self, job: IdlePrefill) -> None:
        rules = self._rules_at_start.pop(job.answered.session_id, None)
        instances = self._node.instances_of(job.answered.model_id)
        instance = next((each for each in instances if each.placement.node_ids == job.node_ids), None)
        if rules is None or instance is None:
            return
        cards = self._node.mesh.topology().by_id
        limits = (cards[node].keep_alive_seconds or math.inf for node in job.node_ids if node in cards)
        ends_at = trio.current_time() + min(MOST_SECONDS, job.most_seconds, *limits)
        self._turns = [*self._turns, _Turn(job, instance, rules, ends_at)][-_MOST_TURNS:]
        self._added.notify()

    def drop(self, model_id: ModelId) -> bool:
        """Cancel a model's idle prefills. Return True if one was running: gossip will briefly show the model busy."""
        was_running = self._open_at is not None and self._open_at.placement.model_id == model_id
        self._turns = [each for each in self._turns if each.job.answered.model_id != model_id]
        self._scope.cancel()
        return was_running

    async def run(self) -> None:
        async for _ in self._added.watch(from_start=True):
            while self._turns:
                await trio.sleep(POLL_SECONDS)
                await self._read_battery()
                self._turns = [each for each in self._turns if self._is_wanted(each)]
                if turn := next(filter(self._may_start, reversed(self._turns)), None):
                    with trio.CancelScope() as self._scope:
                        if await self._attempt(turn):
                            self._turns = [each for each in self._turns if each is not turn]

    async def _read_battery(self) -> None:
        """Poll the battery directly, because a node without peers does not update the battery state on its card."""
        if trio.current_time() >= self._battery_read_at + BATTERY_SECONDS:
            self._battery_read_at = trio.current_time()
            battery = await self._node.in_thread(self._node.read_battery)
            self._is_on_battery = battery is not None and not battery.plugged_in

    def _is_wanted(self, turn: _Turn) -> bool:
        node, answered, nodes = self._node, turn.job.answered, turn.job.node_ids
        instance = node.instance(turn.instance.instance_id, turn.instance.epoch)
        if instance is None or instance.state != "ready" or not node.is_usable(instance, node.mesh.out_of_reach()):
            return False
        cards = [node.mesh.topology().by_id.get(each) for each in nodes]
        clears = node.own_card().cache_rules.clears_since(turn.cache_rules)
        return (
            trio.current_time() < turn.ends_at
            and all(each and not (each.on_battery or each.draining) for each in cards)
            and not (self._is_on_battery and node.node_id in nodes)
            and {ALL_MODELS, answered.model_id}.isdisjoint(clears)
            and not (node.is_leaving or node.is_outdated(instance) or self._placer.known.is_deleted(instance))
            and not self._placer.eviction.is_awaited(answered.model_id)
        )

    def _may_start(self, turn: _Turn) -> bool:
        # On the first attempt, ignore the instance's session count, because it still includes the response that has
        # just finished.
        instance = self._node.instance(turn.instance.instance_id)
        is_busy = bool(turn.retry_at and instance and instance.sessions) or trio.current_time() < turn.retry_at
        return not (self._requests or is_busy or self._is_in_the_way(turn))

    def _is_in_the_way(self, turn: _Turn) -> bool:
        """Whether another instance is loading or computing on a node that the turn's prefill uses."""
        others = (each for each in self._node.instances() if each.instance_id != turn.instance.instance_id)
        working = (each for each in others if each.sessions or each.state in ("placing", "loading"))
        return any(node in turn.job.node_ids for each in working for node in each.placement.node_ids)

    async def _attempt(self, turn: _Turn) -> bool:
        """Try to prefill the turn. Return False if it must be retried, True if it is done or abandoned."""
        try:
            turn.request = turn.request or await self._node.in_thread(turn.job.predict)
            if turn.request is None or len(turn.request.prompt_ids) >= turn.instance.placement.pool_tokens:
                return True
            await self._prefill(turn, turn.request)
        except QueueFull:
            turn.retry_at = trio.current_time() + RETRY_SECONDS
            return False
        except MeshinferError as error:
            log.debug("the next turn of request %s is not prefilled: %s", turn.job.answered.session_id, error.code)
        except Exception:  # as in a request, a bug with one conversation must not crash the agent
            log.exception("the prefill after request %s has failed", turn.job.answered.session_id)
        return True

    async def _prefill(self, turn: _Turn, request: GenerateRequest) -> None:
        """Prefill `request` on the turn's instance. Raises QueueFull if other work takes priority."""
        instance, position, has_ended = turn.instance, 0, False
        channels = await self._channels.get(instance)
        if not self._is_wanted(turn):
            return
        session = self._session(instance, request)
        records, self._open_at = channels.open(session, images=request.image_files), instance
        try:
            while not (has_ended or channels.lost) and self._is_wanted(turn):
                if self._is_in_the_way(turn):
                    raise QueueFull("another model uses its nodes")
                await self._read_battery()
                with trio.move_on_after(POLL_SECONDS):
                    received = await anext(records, None)  # a tuple as `anext`'s default causes a SystemError
                    match received and received[1]:
                        case Prefilled(tokens=tokens):
                            position = tokens or position
                        case Token():
                            position, has_ended = len(request.prompt_ids), True
                        case SessionFailed(code=QueueFull.code, what=what):
                            raise QueueFull(what)
                        case _:
                            return
        finally:
            channels.end(session.session_id, cancel=not has_ended)
            self._release_session_count()
            prefix = request.prompt_ids[:position]
            self._routing.warm.remember(request.model_id, prefix, instance.instance_id, request.cache_salt)
            log.debug("%d tokens of the turn after request %s are cached", position, request.session_id)

    def _session(self, instance: Instance, request: GenerateRequest) -> OpenSession:
        return OpenSession(
            session_id=SessionId(uuid.uuid4().hex),
            instance_id=instance.instance_id,
            epoch=instance.epoch,
            token_ids=request.prompt_ids,
            emitted=0,
            # The one generated token never enters the KV cache, so the cache ends exactly where the next message
            # begins.
            max_new_tokens=1,
            stop_token_ids=(),
            sampling=Sampling(seed=0),
            client=request.client,
            # Keep speculation on, so that an MTP head's KV cache is prefilled too.
            guesses=request.guesses and self._node.settings.speculative_decoding,
            outline=request.outline,
            stores_cache=request.stores_cache and self._node.own_card().stores_cache,
            images=request.images,
            cache_salt=request.cache_salt,
            yields=True,
        )

    def _release_session_count(self) -> None:
        if self._open_at is not None:
            self._routing.session_ended(self._open_at.placement)
            self._open_at = None
