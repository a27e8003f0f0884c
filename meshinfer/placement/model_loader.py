"""Gets a ready instance for a model. Every node does this for its own requests; there is no leader.

    origin: is an instance ready or loading in the view?  ── yes ──▶ wait until it is ready
      │ no
      ▼
    origin ── place ──▶ elected planner (`planner_client`), which leases and commits every seat
           ◀─ placed ──
    origin waits until the instance is ready in its own view

If the default KV cache pool does not fit, the origin asks for smaller ones and evicts idle models (`eviction`). A pool
that is too small for a request grows (`pool_growth`). A lost node can cause a failover to disk (`failover.to_disk`).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.errors import (
    ERRORS_BY_CODE,
    BadInput,
    ErrorFacts,
    MeshinferError,
    NoRoom,
    PeerLost,
    Refused,
    UnknownModel,
)
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.shared_work import SharedWork
from meshinfer.failover.absences import NodeAway
from meshinfer.failover.failed_runners import LASTING_ERRORS
from meshinfer.failover.next_placements import satisfies
from meshinfer.failover.to_disk import DiskFailovers
from meshinfer.node.instances import STRANGER_SECONDS, Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.eviction import Eviction, MemoryInUse
from meshinfer.placement.fallback_steps import sparing_count, without_slow_asks
from meshinfer.placement.instance_choice import Begun, InstanceChoice
from meshinfer.placement.leasing import NEWS_SECONDS
from meshinfer.placement.moves.pool_growth import PoolGrowth
from meshinfer.placement.planner_client import PlannerClient
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.remembered_loads import LoadRecords, RememberedLoads
from meshinfer.planning.capacity.pool_sizes import context_limit, pool_sizes
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import Deletion, Place, Placed
from meshinfer.wire.requests import NotReady, Waiting

log = logging.getLogger(__name__)

LOAD_WAIT_SECONDS = 20.0
"""How long an explicit load waits for busy models to become idle, so that they can be evicted.

Unlike an inference request, a load shows no progress during this wait.
"""
ASKS_AT_ONCE = 4
"""Maximum concurrent placement calls from this node for the same model.

A planner handles sixteen calls per node at a time. A higher limit could delay other models' calls while the planner
waits for unresponsive nodes. Requests beyond the limit wait, and usually find the model already placed.
"""


@dataclass
class ModelLoader:
    """Obtains a ready instance for each request and load that this node receives, and records unloads."""

    _this_node: ThisNode
    _planner: PlannerService
    _client: PlannerClient
    _choice: InstanceChoice
    _eviction: Eviction
    _disk_failovers: DiskFailovers
    _growth: PoolGrowth
    _records: LoadRecords
    _loads: RememberedLoads

    def __post_init__(self) -> None:
        self.placing = SharedWork[ModelId]()
        """Placements and pool growth started for requests. They continue even if their request is cancelled."""
        self._asks = defaultdict[ModelId, trio.CapacityLimiter](lambda: trio.CapacityLimiter(ASKS_AT_ONCE))

    async def ready_instance(
        self,
        model_id: ModelId,
        workload: Workload,
        waiting: Callable[[Waiting], None],
        avoid: frozenset[NodeId] = frozenset(),
        tokens: int = 0,
        begun: Begun | None = None,
        warm: InstanceId | None = None,
    ) -> Instance:
        """Return a ready instance of `model_id`. If there is none, have one placed and wait until it is loaded.

        This waits as long as there is progress. The caller enforces the deadline of the request, and decides whether to
        try again after an error (`sessions.attempts`).

        Args:
            model_id: the model.
            workload: what a new instance should reserve. With `images`, one that has a vision encoder is preferred.
            waiting: called with the progress while this waits.
            avoid: nodes that the instance should not use.
            tokens: the KV pool size that the request needs. It sizes a new instance and ranks the running ones.
            begun: the requirements for resuming a response. An instance that meets them is preferred.
            warm: the instance that has prefilled a prefix of the prompt. It is preferred unless it is full.

        Raises:
            UnknownModel, NoRoom, BadInput, PeerLost: the planner's error.
            NodeAway: the model waits for a node.
            NotReady: the instance broke, or was deleted or replaced before it was ready.
            Refused: the instance that serves this request, or was to serve it, was deleted.
        """
        if begun is not None:
            tokens = max(tokens, begun.least_tokens)
            if begun.instance is not None:
                self._client.check_not_deleted(begun.instance)
        self._records.note_use(model_id)

        best = partial(self._choice.best, model_id, tokens, begun, warm, images=workload.images, avoid=avoid)

        def usable() -> Instance | None:
            found = best()
            return found if found is not None and self._this_node.is_usable(found, avoid) else None

        instance = usable()
        if instance is None:
            waiting(Waiting("planning", 0.0))
            constraints = self._usual_constraints(workload)
            if broken := best():
                # A repair reserves no more concurrent sessions than the broken instance had.
                workload = replace(workload, concurrency=min(workload.concurrency, broken.placement.concurrency))
                constraints = Constraints.like(broken.placement)
            request = Place(model_id, workload, constraints, None, tuple(sorted(avoid))[:256])
            async with self._asks[model_id]:  # another request may get the model placed during this wait
                instance = usable()
                if instance is None:
                    place = partial(self._place_or_fail_over, request, tokens, is_repair=broken is not None)
                    try:
                        placed = await self.placing.own_result(model_id, place)
                    except Refused as error:  # the instance was deleted while being placed, but is still needed
                        raise NotReady(error) from error
                    instance = await self._client.see(placed)
        return await self.until_ready(instance, best, waiting, avoid)

    async def until_ready(
        self,
        instance: Instance,
        latest: Callable[[], Instance | None],
        waiting: Callable[[Waiting], None],
        avoid: frozenset[NodeId] = frozenset(),
    ) -> Instance:
        """Wait while `instance` loads. `latest` returns its present state, or an instance that serves as well.

        Raises:
            NotReady: it broke, or was evicted or replaced. Refused: a user has unloaded it.
        """
        watch = self._this_node.mesh.changes()
        while instance.state in {"placing", "loading"}:
            phase = "placing" if instance.state == "placing" else "loading"
            waiting(Waiting(phase, instance.progress, seconds_left=instance.seconds_left))
            # Poll, because no event fires when a node that was never seen times out as lost.
            with trio.move_on_after(STRANGER_SECONDS):
                await watch.changed()
            self._client.check_not_deleted(instance)
            current = latest()
            if current is None or not self._this_node.is_usable(current, avoid):
                instance = current or instance
                raise NotReady(_failure_of(instance, self._this_node.called), instance.epoch)
            instance = current
        if instance.state == "broken":
            raise NotReady(_failure_of(instance, self._this_node.called), instance.epoch)
        return instance

    async def _place_or_fail_over(self, request: Place, tokens: int, *, is_repair: bool) -> Placed:
        """Place the model in memory, or fail over to experts on disk. Raises NodeAway if it must wait for a node."""
        model_id = request.model_id
        from_disk = await self._disk_failovers.ask(
            model_id, tokens, request.out_of_reach, images=request.workload.images
        )
        if from_disk is None:
            await self._planner.node_waits.check_repair_is_due(model_id, tokens)
        async with self._planner.node_waits.explaining(model_id, tokens, unless=(MemoryInUse,)):
            if from_disk:
                return await self._eviction.place_first([replace(from_disk, least_pool_tokens=1)], True)
            return await self._place_for_request(request, tokens, is_repair=is_repair)

    async def naming_length(self, error: NodeAway, model_id: ModelId, tokens: int) -> NodeAway:
        """Add the needed and the available context length to `error`, if a shorter conversation fits the live nodes."""
        if error.next_step != "wait":
            return error
        try:
            context_tokens = await self._growth.present_context(model_id)
        except MeshinferError:  # only the absent nodes have the model's metadata
            return error
        if not 0 < context_tokens < tokens:
            return error
        is_listed = bool(self._growth.briefly_absent(model_id))
        now = trio.current_time()
        return NodeAway(model_id, error.absent, now, defers_repair=is_listed, lengths=(tokens, context_tokens))

    async def _place_for_request(self, request: Place, tokens: int, *, is_repair: bool) -> Placed:
        """Place a model with the options of its last load, falling back to any KV pool that holds `tokens`.

        An instance that another origin has placed meanwhile also satisfies the request, because its pool can grow.
        """
        request = replace(request if is_repair else request.as_load, least_pool_tokens=1)
        if not is_repair and (chosen := self._last_load(request.model_id)):
            try:
                workload = replace(chosen.workload, images=chosen.workload.images or request.workload.images)
                chosen = replace(chosen, workload=workload, out_of_reach=request.out_of_reach, least_pool_tokens=1)
                return await self._eviction.place_first([chosen], True)
            except (NoRoom, BadInput, UnknownModel) as error:
                log.info("%s is placed without the options of its last load: %s", request.model_id, error)
                if isinstance(error, NoRoom) and not chosen.is_fixed:
                    request = replace(request, wanted=chosen.wanted)
        limit = request.workload.context_tokens
        if tokens > limit:
            limit = context_limit((await self._this_node.model_cards.get(request.model_id)).card)
        asks = [replace(request, workload=each) for each in pool_sizes(request.workload, min(tokens, limit), limit)]
        usual_tokens = request.workload.context_tokens
        if not is_repair and len(self._this_node.mesh.topology().nodes) > 1:
            # Fetch the model card first, so that an unknown model raises here: the preview would search Hugging Face.
            await self._this_node.model_cards.get(request.model_id)
            preview = partial(self._planner.previews.preview, request.model_id)
            asks = await without_slow_asks(asks, usual_tokens, lambda each: preview(each.workload, each.constraints))
        return await self._eviction.place_first(asks, True, sparing_count(asks, usual_tokens))

    async def load(self, request: Place) -> Instance:
        """Place a model for a user. Idle models are evicted, and busy ones get `LOAD_WAIT_SECONDS` to become idle."""
        request, give_up_at = request.as_load, trio.current_time() + LOAD_WAIT_SECONDS
        with self._eviction.claim(request.model_id) as wait_for:
            while True:
                self._records.note_use(request.model_id)
                try:
                    async with self._planner.node_waits.explaining(request.model_id, unless=(MemoryInUse, PeerLost)):
                        return await self._client.see(await self._eviction.place_first([request], True))
                except MemoryInUse as error:
                    if trio.current_time() >= give_up_at:
                        raise
                    wait_for(error.models)
                except NodeAway:
                    if from_disk := await self._load_from_disk(request):
                        return from_disk
                    raise
                await trio.sleep(NEWS_SECONDS)

    async def _load_from_disk(self, request: Place) -> Instance | None:
        """Try a user's load with experts read from disk. None if impossible, or if the user chose the placement."""
        if request.placement or request.replaces or request.is_fixed:
            return None
        found = await self._disk_failovers.ask(
            request.model_id, request.workload.context_tokens, request.out_of_reach, images=request.workload.images
        )
        if not (found and found.placement and satisfies(found.placement, replace(request, workload=found.workload))):
            return None
        return await self._client.see(await self._eviction.place_first([replace(found, least_pool_tokens=1)], True))

    async def restore(self, model_id: ModelId) -> None:
        """Reload a model that is pinned, or that the user had loaded earlier. Only a pinned model evicts others."""
        await self._planner.node_waits.check_repair_is_due(model_id)
        settings, chosen = self._this_node.settings, self._last_load(model_id)
        if model_id in self._loads.pinned():
            card = (await self._this_node.model_cards.get(model_id)).card
            usual = Workload(min(settings.context_tokens, context_limit(card)), settings.concurrency)
            await self._place_for_request(Place(model_id, usual, self._usual_constraints(usual)), 1, is_repair=False)
        elif chosen is not None:
            sizes = [] if chosen.placement else pool_sizes(chosen.workload, 1, chosen.workload.context_tokens)
            asks = [replace(chosen, workload=each, least_pool_tokens=1) for each in sizes or [chosen.workload]]
            await self._eviction.place_first(asks, False)

    def _usual_constraints(self, workload: Workload) -> Constraints:
        settings = self._this_node.settings
        grows = settings.max_concurrency > settings.concurrency == workload.concurrency
        return Constraints(
            activations="auto" if settings.activations == "auto" else "",
            max_concurrency=settings.max_concurrency if grows else 0,
        ).with_kv_choice(settings.kv_cache)

    def _last_load(self, model_id: ModelId) -> Place | None:
        """Return the options of the model's last load, with this node's KV cache format and slot limit if they have none."""
        request = self._loads.options_for(model_id)
        if request is None or request.placement is not None:
            return request and request.as_load
        constraints = request.constraints
        if constraints.kv_cache in {"", "auto"}:
            constraints = constraints.with_kv_choice(self._this_node.settings.kv_cache)
        most = constraints.max_concurrency or self._usual_constraints(request.workload).max_concurrency
        return replace(request, constraints=replace(constraints, max_concurrency=most)).as_load

    async def note_unload(self, model_id: ModelId, *, was_loaded: bool = False) -> bool:
        """Record for all nodes, including absent ones, that a user unloaded a model. Delete its instances first.

        All remembered loads of the model end. Returns whether there was one, or an absent node was running the model.
        """
        absences = self._planner.node_waits.absences()
        away = (placement.model_id for each in absences.absent.values() for placement in each.card.placements)
        is_away = model_id in away and not self._records.is_unloaded(model_id)
        is_wanted = await self._loads.forget(model_id) or self._records.is_remembered(model_id) or is_away
        if was_loaded or is_wanted or self._this_node.model_cards.holders(model_id):
            has_others = not all(map(self._planner.known.is_deleted, self._this_node.instances_of(model_id)))
            for instance in () if has_others else absences.interrupted(model_id):
                absences.forget(instance.instance_id)
            await self._records.note_unload(model_id, keeps_instances=has_others)
        return is_wanted

    def deleted(self, deletion: Deletion) -> None:
        """Stop reloading a deleted instance, and stop waiting for its absent nodes. Call it for every deletion."""
        self._loads.deleted(deletion)
        self._planner.node_waits.absences().forget(deletion.instance_id)


def _failure_of(instance: Instance, called: Callable[[NodeId], str]) -> MeshinferError:
    """The error for a request that waited for `instance`. `called` gives the name of a node."""
    what = f"{instance.placement.model_id} could not be loaded"
    node = called(instance.failed_node_id) if instance.failed_node_id else ""
    # If a disk failover fails to load, report a retryable error, because the lost node may return.
    if instance.error_code in LASTING_ERRORS and not instance.placement.stands_in_for:
        return ERRORS_BY_CODE[instance.error_code](f"{what}: {instance.error}", node=node)
    why = instance.error or "a node was lost meanwhile"
    facts = ErrorFacts(reason=instance.error_reason, node=node, summary=f"{what} on {node}" if node else what)
    return PeerLost(f"{what}: {why}", do="check `meshinfer status`, then try again", **facts)
