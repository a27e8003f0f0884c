"""Sends each request of this node where it is predicted to end first (`planning.routing`), also to an idle node.

Such a node gets an *extra* instance, a copy of a model that runs whole on one node. It starts

    at once     if the request ends sooner there although it waits for the load. A standby loads nothing
    meanwhile   when requests have lost as much time without it as its load takes

An extra instance evicts nothing, and is neither repaired nor handed over. `demand` frees it.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict, deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.planning.cost import HYSTERESIS
from meshinfer.planning.downloads import fetches
from meshinfer.planning.engine_choice import is_measured
from meshinfer.planning.measured import UNMEASURED_DISK
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.recent_requests import RequestWindow, typical_sizes
from meshinfer.planning.repair import taken_over
from meshinfer.planning.restore import cache_move_seconds
from meshinfer.planning.routing import RemainingWork, end_seconds
from meshinfer.planning.shared_prefill import loaded_seat, shares_processor
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.serving.instances import Instance, keeping_order
from meshinfer.serving.placement.instance_choice import WarmInstances
from meshinfer.serving.placement.planner_client import PlannerClient
from meshinfer.serving.reachability import within_reach
from meshinfer.serving.this_node import ThisNode
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import GenerateRequest

log = logging.getLogger(__name__)

PLACE_SECONDS = 0.5
"""Expected time to place an instance whose layers are loaded."""
PROCESS_SECONDS = 2.0
"""The same for the start of a runner."""
FETCH_SECONDS = 0.2
"""The same for listing blocks and opening their channel."""
RETRY_SECONDS = 120.0
"""Least time between two extra instances of a model on one node. Lowering it lets models evict each other's more often."""
STALE_SECONDS = 5.0
"""For so long, a card may still count a session that has ended."""
MOST_NODES = 8
"""Idle nodes that are compared, which takes about 3 ms each."""

_Site = tuple[ModelId, tuple[NodeId, ...]]
"""Names an instance, also before it is placed."""


@dataclass(eq=False, slots=True)
class RoutedRequest:
    """A request of this node, and its progress."""

    request: GenerateRequest
    output_tokens: int
    """The expected number. `max_new_tokens` is usually far higher."""
    node_ids: tuple[NodeId, ...] = ()
    """Where it runs or is about to."""
    position: int = 0
    """Tokens of its prompt and its output that are cached or computed there."""
    cached_tokens: int | None = None
    """Its cache hit. None before its first token."""

    def work_from(self, position: int) -> RemainingWork:
        prompt = len(self.request.prompt_ids)
        output = max(1, self.output_tokens // 2, self.output_tokens - max(0, position - prompt))
        return RemainingWork(max(0, prompt - position), output, max(1, prompt, position))


@dataclass(frozen=True, slots=True)
class _Option:
    placement: Placement
    instance: Instance | None
    """None: it has to be placed."""
    seconds: float
    """Until the request ends, once the instance is ready."""
    load_seconds: float = 0.0


@dataclass(slots=True)
class _Extra:
    placement: Placement
    began_at: float
    load_seconds: float
    done: trio.Event = field(default_factory=trio.Event)


class RequestRouting:
    """The requests of this node; `run` starts it."""

    def __init__(self, this_node: ThisNode, planner: PlannerClient) -> None:
        self._node, self._planner = this_node, planner
        self.warm = WarmInstances()
        self._recent = RequestWindow()
        self._requests: list[RoutedRequest] = []
        self._ended = deque[tuple[float, _Site]](maxlen=256)
        self._extras: dict[_Site, _Extra] = {}
        self._lost_seconds = defaultdict[ModelId, float](float)
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            while True:
                await trio.sleep(RETRY_SECONDS)
                if self._recent.expire(self._node.mesh.topology(), self._node.node_id, trio.current_time()):
                    self._node.announce(request_sizes=self._recent.announced())

    @contextmanager
    def tracking(self, request: GenerateRequest) -> Generator[RoutedRequest]:
        """The request counts as load while this context is open, and then as a recent one."""
        _, output_tokens = typical_sizes(self._node.mesh.topology(), request.model_id)
        routed = RoutedRequest(request, min(output_tokens, request.max_new_tokens))
        self._requests.append(routed)
        try:
            yield routed
        finally:
            self._requests.remove(routed)
            self._ended.append((trio.current_time(), (request.model_id, routed.node_ids)))
            if request.shares_caches and request.guesses and routed.cached_tokens is not None:  # not for measurements
                self._record(routed, routed.cached_tokens)

    def _record(self, routed: RoutedRequest, cached_tokens: int) -> None:
        prompt_tokens = len(routed.request.prompt_ids)
        sizes = prompt_tokens - cached_tokens, routed.position + 1 - prompt_tokens, cached_tokens
        self._recent.add(routed.request.model_id, *sizes, trio.current_time())
        if (announced := self._recent.announced()) != self._node.own_card().request_sizes:
            self._node.announce(request_sizes=announced)

    def busy_nodes(self, own: GenerateRequest) -> set[NodeId]:
        """The nodes that serve other requests of this node."""
        return {node for each in self._requests if each.request.session_id != own.session_id for node in each.node_ids}

    async def route(self, routed: RoutedRequest, usual: Instance, tokens: int, avoid: frozenset[NodeId]) -> Instance:
        """The instance for a request that needs a pool of `tokens`. `usual` is a ready one, whose pool may have to grow."""
        if not routed.request.shares_caches and self._planner.is_extra(usual):  # a measurement of the first instance
            usual = min(self._planner.stand_ins(usual), key=keeping_order)
        self._assign(routed, usual)
        options = await self._options(routed, usual, tokens, avoid)
        ready = min((each for each in options if each.instance), key=lambda each: each.seconds, default=None)
        if ready is None or ready.instance is None:
            return usual
        best = min(options, key=lambda each: each.seconds + each.load_seconds)
        if best.instance is None:
            routed.node_ids = best.placement.node_ids
            with trio.move_on_after(ready.seconds - best.seconds + best.load_seconds):
                await self._start(best).done.wait()
        elif (fastest := min(options, key=lambda each: each.seconds)).instance is None:
            self._lost_seconds[usual.placement.model_id] += ready.seconds - fastest.seconds
            if self._lost_seconds[usual.placement.model_id] > fastest.load_seconds:
                self._start(fastest)
        found = (each for each in self._usable(routed, usual, tokens, avoid) if each.placement == best.placement)
        self._assign(routed, chosen := next(found, ready.instance))
        return chosen

    def _assign(self, routed: RoutedRequest, instance: Instance) -> None:
        routed.node_ids, routed.position = instance.placement.node_ids, self._cached(routed, instance)

    async def is_faster_elsewhere(self, routed: RoutedRequest, here: Instance, tokens: int) -> bool:
        """Whether a request that waits in a queue would end sooner at another ready instance."""
        ready = (each for each in await self._options(routed, here, tokens, frozenset()) if each.instance)
        best = min(ready, key=lambda each: each.seconds, default=None)
        return best is not None and best.placement != here.placement

    def _usable(self, routed: RoutedRequest, usual: Instance, tokens: int, avoid: frozenset[NodeId]) -> list[Instance]:
        node, images = self._node, routed.request.workload.images
        return [
            each
            for each in sorted(node.instances_of(usual.placement.model_id), key=keeping_order)
            if each.state == "ready" and node.is_usable(each, avoid) and not self._planner.is_deleted(each)
            if each.placement.model_digest == usual.placement.model_digest
            and each.placement.serves(tokens, images=images)
        ]

    async def _options(
        self, routed: RoutedRequest, usual: Instance, tokens: int, avoid: frozenset[NodeId]
    ) -> list[_Option]:
        """Empty if there is nothing to choose."""
        has_several = len(self._node.instances_of(usual.placement.model_id)) > 1
        may_add = self._may_copy(usual.placement) and self._others(routed, usual.placement, usual)
        if not (routed.request.shares_caches and (has_several or may_add)):
            return []
        card = (await self._node.model_cards.get(usual.placement.model_id)).card
        # No further checkpoint: the next request of a burst must see this one's choice.
        topology = self._node.mesh.topology()
        usable = [
            each
            for each in self._usable(routed, usual, tokens, avoid)
            if topology.by_id.keys() >= {*each.placement.node_ids}
        ]
        if not usable or card.digest != usual.placement.model_digest:
            return []
        first, cached = usable[0].placement, {each.instance_id: self._cached(routed, each) for each in usable}
        warmest = max(usable, key=lambda each: cached[each.instance_id])

        def seconds(placement: Placement, instance: Instance | None) -> float:
            # An assumed speed is low on purpose, so it cannot be compared with a measured one.
            priced = first if is_measured(topology, placement) and not is_measured(topology, first) else placement
            here, most = cached[instance.instance_id] if instance else 0, cached[warmest.instance_id]
            others = self._others(routed, placement, instance)
            total = end_seconds(priced, topology, card, routed.work_from(here), others)
            if most > here and routed.request.stores_cache:
                fetch = FETCH_SECONDS + cache_move_seconds(warmest.placement, placement, topology, card, most - here)
                total = min(total, fetch + end_seconds(priced, topology, card, routed.work_from(most), others))
            return total * (1 - HYSTERESIS) if instance is warmest and not others else total  # a lone chat stays

        options = [_Option(each.placement, each, seconds(each.placement, each)) for each in usable]
        if self._may_copy(first) and self._others(routed, first, usable[0]):
            copies = (
                each
                for each in self._copies(first, card, avoid)
                if each[0].serves(tokens, images=routed.request.workload.images)
            )
            options += [_Option(each, None, seconds(each, None), load_seconds) for each, load_seconds in copies]
        return options

    def _cached(self, routed: RoutedRequest, instance: Instance) -> int:
        return self.warm.cached_tokens(routed.request.model_id, routed.request.prompt_ids, instance.instance_id)

    def _others(
        self, routed: RoutedRequest, placement: Placement, instance: Instance | None
    ) -> Sequence[RemainingWork]:
        """The other requests at an instance. Cards only count those of other nodes, so each is taken as half a typical one."""
        site, since = (placement.model_id, placement.node_ids), trio.current_time() - STALE_SECONDS
        own = [each for each in self._requests if (each.request.model_id, each.node_ids) == site and each is not routed]
        ended = sum(at > since and where == site for at, where in self._ended)
        foreign = min(instance.sessions if instance else 0, 256) - len(own) - ended
        prompt, output = typical_sizes(self._node.mesh.topology(), placement.model_id)
        return [
            *(each.work_from(each.position) for each in own),
            *[RemainingWork(prompt // 2, output // 2, prompt)] * foreign,
        ]

    def _may_copy(self, placement: Placement) -> bool:
        is_allowed = self._node.settings.instances_per_model > 1 and not placement.is_fixed
        return is_allowed and len(placement.seats) == 1 and len(self._node.mesh.topology().nodes) > 1

    def _copies(self, first: Placement, card: ModelCard, avoid: frozenset[NodeId]) -> Iterator[tuple[Placement, float]]:
        """The extra instances that load or could be placed, each with the time until it is ready."""
        node, now, topology = self._node, trio.current_time(), self._node.mesh.topology()
        reached = within_reach(node) - avoid - node.blocked_paths.blocked(now)
        extras = {nodes[0]: each for (model_id, nodes), each in self._extras.items() if model_id == first.model_id}
        loading = {node_id: each for node_id, each in extras.items() if not each.done.is_set() and node_id in reached}
        for each in loading.values():  # one that is late is expected to take as long again
            yield each.placement, abs(each.began_at + each.load_seconds - now)
        sites = {
            *(each.placement.node_ids for each in node.instances_of(first.model_id)),
            *((each,) for each in loading),
        }
        if len(sites) >= node.settings.instances_per_model:
            return
        used = [topology.by_id[node_id] for site in sites for node_id in site if node_id in topology.by_id]
        idle = [
            each
            for each in topology.nodes
            if each.node_id in reached and not (each.on_battery or any(seat.sessions for seat in each.seats))
            if now >= (extras[each.node_id].began_at if each.node_id in extras else -math.inf) + RETRY_SECONDS
            if not any(each is other or shares_processor(each, other) for other in used)
        ]
        for each in sorted(idle, key=lambda each: (not loaded_seat(each, first), -each.memory_free_bytes))[:MOST_NODES]:
            plan = taken_over(first, 0, each.node_id, topology, card, node.settings.prefill_chunk_tokens)
            if plan:
                load_seconds = PROCESS_SECONDS + plan.memory[0].weight_bytes / (
                    each.disk_bytes_per_second or UNMEASURED_DISK
                )
                load_seconds += sum(fetch.seconds for fetch in fetches(card, plan.placement, topology))
                yield (
                    plan.placement,
                    PLACE_SECONDS + load_seconds * (loaded_seat(each, first) != plan.placement.seats[0]),
                )

    def _start(self, option: _Option) -> _Extra:
        site = option.placement.model_id, option.placement.node_ids
        if site not in self._extras or self._extras[site].done.is_set():
            assert self._nursery is not None
            self._extras[site] = _Extra(option.placement, trio.current_time(), option.load_seconds)
            self._lost_seconds.pop(option.placement.model_id, None)
            self._nursery.start_soon(self._place, self._extras[site])
        return self._extras[site]

    async def _place(self, extra: _Extra) -> None:
        placement, watch = extra.placement, self._node.mesh.changes()
        ask = Place(
            placement.model_id, Workload(placement.context_tokens, placement.concurrency), Constraints(), placement
        )
        log.info(
            "%s has parallel requests: adding an instance on %s",
            placement.model_id,
            self._node.called(placement.node_ids[0]),
        )
        try:
            instance = await self._planner.see(await self._planner.place(ask))
            while instance and instance.state in {"placing", "loading"}:
                await watch.changed()
                instance = self._node.instance(instance.instance_id)
        except MeshinferError as error:
            log.info("%s gets no further instance: %s", placement.model_id, error)
        extra.done.set()
