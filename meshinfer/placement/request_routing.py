"""Routes each of this node's requests to where it is predicted to finish first (`planning.routing`).

The best choice may be an idle node, which then loads an extra instance (`extra_placing`). The load starts at once if
the request would finish sooner there even after waiting for it. A node with a standby has nothing to load. Otherwise
the load starts in the background, once the time that the instance would have saved adds up to its load time.

If requests at one instance share an uncached prefix, the oldest request computes it. The others wait, and then read its
KV cache from disk.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import takewhile

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.node.instances import Instance, keeping_order
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.instance_choice import WarmInstances
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.capacity.pool_sizes import HEADROOM_TOKENS
from meshinfer.planning.costs.cost import TOKEN_BYTES, hop_seconds
from meshinfer.planning.costs.measured import link_rates
from meshinfer.planning.devices.engine_choice import is_measured
from meshinfer.planning.extra_instances import has_time_for
from meshinfer.planning.failover.restore import cache_move_seconds
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.recent_requests import RequestWindow, typical_sizes
from meshinfer.planning.routing import RemainingWork, RequestForecast, best_forecast, forecast
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.topology.placement import Placement
from meshinfer.wire.requests import GenerateRequest, Waiting

FETCH_SECONDS = 0.2
"""Fixed cost of fetching cached blocks from another node: listing them and opening a channel."""
GROW_SECONDS = 5.0
"""How long a request waits for the KV pool of a model's additional replica to grow."""
STALE_SECONDS = 5.0
"""How long a node's card may still count a session that has ended."""
_SIGN_SECONDS = 1.0
_EXPIRY_POLL_SECONDS = 120.0


@dataclass(eq=False, slots=True)
class RoutedRequest:
    """A request of this node, and its progress."""

    request: GenerateRequest
    output_tokens: int
    """The expected number of output tokens. `max_new_tokens` is usually far higher."""
    node_ids: tuple[NodeId, ...] = ()
    """The nodes of the instance on which the request runs or is about to run."""
    position: int = 0
    """Prompt and output tokens that the request's instance has cached or computed so far."""
    common_tokens: int = 0
    """Length of the prompt prefix that an older request computes on the same instance."""
    is_following: bool = False
    """Whether the request is waiting for an older request to compute their common prefix."""
    emitted: int = 0
    cached_tokens: int | None = None
    """Prompt tokens that hit the prefix cache. None until the request's first token."""
    _changes: ChangeSignal = field(default_factory=ChangeSignal, init=False, repr=False, compare=False)

    def notify(self) -> None:
        """Wake the requests that wait for this request's prefill. Call it when `position` or `node_ids` change."""
        self._changes.notify()

    async def changed(self) -> None:
        """Wait until the request's prefill position or its nodes change."""
        await self._changes.wait()

    def work_from(self, position: int) -> RemainingWork:
        prompt = len(self.request.prompt_ids)
        emitted = max(0, position - prompt)
        # Expect the remaining output to be at least as long as the output so far, because long responses tend to
        # continue.
        output = min(max(self.output_tokens - emitted, emitted), self.request.max_new_tokens - emitted)
        return RemainingWork(max(0, prompt - position), max(1, output), max(1, prompt, position))


@dataclass(frozen=True, slots=True)
class _Option:
    target: Instance | Plan
    times: RequestForecast
    """The request's predicted times, counted from when the instance is ready."""
    cached_tokens: int
    load_seconds: float


class RequestRouting:
    """Tracks this node's requests and chooses an instance for each. `run` runs its background tasks."""

    def __init__(self, this_node: ThisNode, placer: PlacementServices) -> None:
        self._node, self._placer, self._extras = this_node, placer, placer.extras
        self.warm = WarmInstances()
        self._recent = RequestWindow()
        self._requests: list[RoutedRequest] = []
        """This node's active requests, the oldest first."""
        self._ended = deque[tuple[float, ModelId, tuple[NodeId, ...]]](maxlen=256)
        self._lost_seconds = defaultdict[ModelId, float](float)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._extras.run)
            while True:
                await trio.sleep(_EXPIRY_POLL_SECONDS)
                if self._recent.expire(self._node.mesh.topology(), self._node.node_id, trio.current_time()):
                    self._node.announce(request_sizes=self._recent.announced())

    @contextmanager
    def tracking(self, request: GenerateRequest) -> Generator[RoutedRequest]:
        """Count the request as load while this context is open, then add its sizes to the recent request statistics."""
        routed = RoutedRequest(request, self._typical(request)[1])
        self._requests.append(routed)
        try:
            yield routed
        finally:
            self._requests.remove(routed)
            routed.notify()
            self._ended.append((trio.current_time(), request.model_id, routed.node_ids))
            # Keep benchmark requests out of the statistics.
            if request.shares_caches and request.guesses and routed.cached_tokens is not None:
                self._record(routed, routed.cached_tokens)

    def session_ended(self, placement: Placement) -> None:
        """Record the end of an internal session that belonged to no client request.

        Cards still count the session for a few seconds, which could otherwise trigger an extra instance.
        """
        self._ended.append((trio.current_time(), placement.model_id, placement.node_ids))

    def _record(self, routed: RoutedRequest, cached_tokens: int) -> None:
        prompt_tokens = len(routed.request.prompt_ids)
        self._recent.add(
            routed.request.model_id, prompt_tokens - cached_tokens, routed.emitted, cached_tokens, trio.current_time()
        )
        if (announced := self._recent.announced()) != self._node.own_card().request_sizes:
            self._node.announce(request_sizes=announced)

    def busy_nodes(self, own: GenerateRequest) -> set[NodeId]:
        """Return the nodes that are computing for any of this node's requests other than `own`."""
        others = (each for each in self._requests if each.request.session_id != own.session_id)
        return {node for each in others if not each.is_following for node in each.node_ids}

    async def route(
        self,
        routed: RoutedRequest,
        usual: Instance,
        tokens: int,
        avoid: frozenset[NodeId],
        waiting: Callable[[Waiting], None],
    ) -> Instance:
        """Choose the instance for a request that needs a KV pool of `tokens`.

        `usual` is the default: a ready instance, whose pool may have to grow.
        """
        model_id = usual.placement.model_id
        # A benchmark request must run on the model's primary instance, not on an additional replica.
        if not routed.request.shares_caches and self._placer.known.is_extra(usual):
            usual = min(
                (each for each in self._node.instances_of(model_id) if each.state == "ready"), key=keeping_order
            )
        has_choice = len(self._node.instances_of(model_id)) > 1 or self._wants_copy(routed, usual)
        card = await self._card(usual.placement) if has_choice and routed.request.shares_caches else None
        # Do not await anything before `assign`, so that the next request of a burst sees this request's choice.
        options = self._options(routed, card, tokens, avoid) if card else []
        if card is None or not options or not isinstance(first := options[0].target, Instance):
            self.assign(routed, usual)
            return usual
        ready = _best([each for each in options if isinstance(each.target, Instance)])
        best, ideal = _best(options), _best(options, with_loads=False)
        self.assign(routed, best.target)
        if isinstance(best.target, Plan):
            done = self._extras.start(first, best.target, best.load_seconds)
            gain_seconds = max(best.load_seconds, ready.times.end_seconds - best.times.end_seconds)
            with trio.move_on_after(best.load_seconds + gain_seconds):
                await _wait(done.is_set, done.wait, lambda: waiting(Waiting("queued", 0.0)))
        elif isinstance(ideal.target, Plan):
            self._lost_seconds[model_id] += ready.times.end_seconds - ideal.times.end_seconds
            if self._lost_seconds[model_id] > ideal.load_seconds:
                del self._lost_seconds[model_id]
                self._extras.start(first, ideal.target, ideal.load_seconds)
        chosen = (
            await self._prepared(routed, best.target, card, tokens)
            or await self._prepared(routed, ready.target, card, tokens)
            or usual
        )
        self.assign(routed, chosen)
        return chosen

    def assign(self, routed: RoutedRequest, target: Instance | Plan) -> None:
        """Assign the request to `target`, so that later routing decisions count it as load there."""
        routed.node_ids, routed.position = target.placement.node_ids, self._cached(routed, target)
        routed.notify()
        routed.common_tokens = max(self._leaders(routed, target.placement).values(), default=0)

    async def await_common_prefix(
        self, routed: RoutedRequest, instance: Instance, waiting: Callable[[Waiting], None]
    ) -> None:
        """Wait while an older request on `instance` is prefilling a prefix of this request's prompt."""
        leaders = self._leaders(routed, instance.placement)
        if not leaders or max(leaders.values()) <= routed.position:
            return
        leader = max(leaders, key=lambda each: leaders[each])
        # Wait until the older request is two blocks past the common prefix. The state snapshot may be taken in the next
        # block, and is written to disk one step later.
        end = min(leaders[leader] + 2 * BLOCK_TOKENS, len(leader.request.prompt_ids))

        def is_over() -> bool:
            return leader.position >= end or leader not in self._requests or leader.node_ids != routed.node_ids

        routed.is_following = True
        await _wait(
            is_over,
            leader.changed,
            lambda: waiting(Waiting("prefill", leader.position / len(routed.request.prompt_ids))),
        )
        routed.is_following = False

    async def is_faster_elsewhere(self, routed: RoutedRequest, here: Instance, tokens: int) -> bool:
        """Whether a request that waits in a queue would end sooner at another ready instance."""
        card = await self._card(here.placement) if routed.request.shares_caches else None
        options = self._options(routed, card, tokens, frozenset()) if card else []
        ready = [each for each in options if isinstance(each.target, Instance)]
        return bool(ready) and _best(ready).target.placement != here.placement

    async def _card(self, placement: Placement) -> ModelCard | None:
        """Return the placement's model card, or None if it is unavailable. A loaded instance can serve without it."""
        try:
            card = await self._node.with_draft(
                (await self._node.model_cards.get(placement.model_id)).card, placement.draft
            )
        except MeshinferError:
            return None
        return card if card.digest == placement.model_digest else None

    async def _prepared(
        self, routed: RoutedRequest, target: Instance | Plan, card: ModelCard, tokens: int
    ) -> Instance | None:
        """Return the ready instance that the routing `target` refers to, or None.

        An extra instance's KV pool is grown here to fit its requests. The caller grows other instances.
        """
        found = (each for each in self._node.instances_of(card.model_id) if _is_at(each, target))
        if (instance := next(found, None)) and self._placer.known.is_extra(instance):
            wanted = _pool_tokens(instance.placement, [routed.work_from(0), *self._others(routed, instance)])
            with trio.move_on_after(GROW_SECONDS):
                for size in (wanted, tokens):
                    await self._extras.grow(instance.instance_id, card, size)
            instance = self._node.instance(instance.instance_id)
            if instance and instance.placement.pool_tokens < tokens:
                return None
        return instance if instance and instance.state == "ready" else None

    def _wants_copy(self, routed: RoutedRequest, first: Instance) -> bool:
        return self._extras.may_copy(first) and bool(self._others(routed, first))

    def _usable(
        self, request: GenerateRequest, card: ModelCard, tokens: int, avoid: frozenset[NodeId]
    ) -> list[Instance]:
        """List the ready instances that could take a request, starting with the model's primary instance."""
        node, cards = self._node, self._node.mesh.topology().by_id
        blocked = node.mesh.out_of_reach() | node.blocked_paths.blocked(trio.current_time())

        def is_available(instance: Instance) -> bool:
            nodes = instance.placement.node_ids
            return not self._placer.known.is_extra(instance) or (
                blocked.isdisjoint(nodes) and all(has_time_for(cards[each], card.model_id) for each in nodes)
            )

        return [
            each
            for each in sorted(node.instances_of(request.model_id), key=keeping_order)
            if each.state == "ready" and node.is_usable(each, avoid) and not self._placer.known.is_deleted(each)
            if each.placement.model_digest == card.digest and each.placement.serves(0, images=request.workload.images)
            if is_available(each) and (each.placement.pool_tokens >= tokens or self._extras.grown(each, card, tokens))
        ]

    def _options(self, routed: RoutedRequest, card: ModelCard, tokens: int, avoid: frozenset[NodeId]) -> list[_Option]:
        if not (usable := self._usable(routed.request, card, tokens, avoid)):
            return []
        targets: list[tuple[Instance | Plan, float]] = [(each, 0.0) for each in usable]
        if self._wants_copy(routed, usable[0]):
            targets += self._extras.candidates(usable[0], card, tokens, avoid)
        warmest, topology = max(usable, key=lambda each: self._cached(routed, each)), self._node.mesh.topology()
        # The default speeds for unmeasured nodes are deliberately low. If the primary instance is unmeasured, assume
        # instead that it is as fast as a measured candidate.
        first = usable[0].placement
        measured = next((each.placement for each, _ in targets if is_measured(topology, each.placement)), first)
        return [
            _Option(
                each,
                self._forecast(routed, each, measured if each is usable[0] else each.placement, warmest, card),
                self._cached(routed, each),
                load_seconds,
            )
            for each, load_seconds in targets
        ]

    def _forecast(
        self, routed: RoutedRequest, target: Instance | Plan, as_fast_as: Placement, warmest: Instance, card: ModelCard
    ) -> RequestForecast:
        """Predict the request's times on `target`.

        `warmest` is the instance with the longest cached prefix of the prompt. The prediction assumes that `target`
        fetches or recomputes that prefix, whichever is faster.
        """
        topology, placement, others = self._node.mesh.topology(), target.placement, self._others(routed, target)
        wanted = _pool_tokens(placement, [routed.work_from(0), *others])
        grown = self._extras.grown(target, card, wanted) if isinstance(target, Instance) else None
        priced = replace(
            as_fast_as,
            context_tokens=(grown or target).placement.context_tokens,
            concurrency=placement.concurrency,
            extra_slots=placement.extra_slots,
        )
        common = max(self._leaders(routed, placement).values(), default=0)

        def starting_at(position: int) -> RequestForecast:
            work = replace(routed.work_from(max(position, common)), awaited_tokens=max(0, common - position))
            return forecast(priced, topology, card, work, self._others(routed, target, position))

        here, most, entry = self._cached(routed, target), self._cached(routed, warmest), placement.node_ids[0]
        times = starting_at(here)
        if most > here and routed.request.stores_cache:
            replica = topology.by_id[entry].replica_of(warmest.placement.placement_id, 0)
            missing = most - here
            if replica and len(placement.seats) == len(warmest.placement.seats) == 1:
                missing = min(missing, max(replica.behind_tokens, most - replica.tokens))
            fetch_seconds = FETCH_SECONDS + cache_move_seconds(warmest.placement, placement, topology, card, missing)
            times = min(times, starting_at(most).after(fetch_seconds), key=lambda each: each.end_seconds)
        if entry == self._node.node_id or (link := link_rates(topology, self._node.node_id, entry)).assumed:
            return times
        size_bytes = TOKEN_BYTES * len(routed.request.prompt_ids) + sum(
            len(each.data) for each in routed.request.image_files
        )
        return times.after(hop_seconds(link.speed, size_bytes) + link.speed.latency_seconds)

    def _cached(self, routed: RoutedRequest, target: Instance | Plan) -> int:
        request = routed.request
        if isinstance(target, Plan) or not request.shares_caches:
            return 0
        return self.warm.cached_tokens(request.model_id, request.prompt_ids, target.instance_id, request.cache_salt)

    def _leaders(self, routed: RoutedRequest, placement: Placement) -> dict[RoutedRequest, int]:
        """Find the older requests on `placement` whose KV blocks `routed` can reuse.

        Returns a mapping from each such request to the length of the common prompt prefix.
        """
        cards, own = self._node.mesh.topology().by_id, routed.request
        stores = all(each in cards and cards[each].stores_cache for each in (self._node.node_id, *placement.node_ids))
        return {
            each: _common_tokens(each.request.prompt_ids, own.prompt_ids)
            for each in takewhile(lambda each: each is not routed, self._requests)
            if (each.request.model_id, each.node_ids) == (own.model_id, placement.node_ids)
            if each.request.cache_salt == own.cache_salt and each.request.priority <= own.priority
            if stores and own.shares_caches and each.request.shares_caches and each.request.stores_cache
        }

    def _others(self, routed: RoutedRequest, target: Instance | Plan, cached_tokens: int = 0) -> list[RemainingWork]:
        """Estimate the remaining work of the other requests at an instance.

        The sizes of other nodes' running requests are unknown, so each is assumed to be a half-finished typical
        request.
        """
        site, since = (target.placement.model_id, target.placement.node_ids), trio.current_time() - STALE_SECONDS
        own = [each for each in self._requests if (each.request.model_id, each.node_ids) == site]
        ended = sum(each[0] > since and each[1:] == site for each in self._ended)
        foreign = min(target.sessions if isinstance(target, Instance) else 0, 256) - len(own) - ended
        prompt, output = self._typical(routed.request)
        # The other requests can also reuse the prefix that this request fetches.
        cached = routed.request.prompt_ids[: cached_tokens + 1]
        works = [
            each.work_from(max(each.position, each.common_tokens, _common_tokens(each.request.prompt_ids, cached)))
            for each in own
            if each is not routed
        ]
        return works + [RemainingWork(prompt // 2, output // 2, prompt)] * foreign

    def _typical(self, request: GenerateRequest) -> tuple[int, int]:
        return typical_sizes(self._node.mesh.topology(), request.model_id)


def _best(options: Sequence[_Option], *, with_loads: bool = True) -> _Option:
    warmest = max(range(len(options)), key=lambda index: options[index].cached_tokens)
    return options[best_forecast([each.times.after(each.load_seconds * with_loads) for each in options], warmest)]


def _is_at(instance: Instance, target: Instance | Plan) -> bool:
    if isinstance(target, Instance):
        return instance.instance_id == target.instance_id
    return instance.placement.seats == target.placement.seats and instance.state != "broken"


def _pool_tokens(placement: Placement, works: Sequence[RemainingWork]) -> int:
    """Return the KV pool size needed to run the first `placement.concurrency` of these requests at the same time."""
    return sum(
        each.context_tokens + min(each.output_tokens, HEADROOM_TOKENS) for each in works[: placement.concurrency]
    )


def _common_tokens(a: Sequence[int], b: Sequence[int]) -> int:
    """Return the length of two prompts' common prefix, excluding their last tokens, rounded down to whole blocks."""
    ends = range(BLOCK_TOKENS, min(len(a), len(b)), BLOCK_TOKENS)
    return max(takewhile(lambda end: a[end - BLOCK_TOKENS : end] == b[end - BLOCK_TOKENS : end], ends), default=0)


async def _wait(
    is_over: Callable[[], bool], changed: Callable[[], Awaitable[None]], keep_alive: Callable[[], None]
) -> None:
    while not is_over():
        keep_alive()
        with trio.move_on_after(_SIGN_SECONDS):
            while not is_over():
                await changed()
