"""Scales the number of a model's instances with demand.

    requests queue, and the model fits again on other nodes    another instance is placed, but not on far slower nodes
    that instance has been idle for a minute                   it is freed
    an extra instance of an embedder has been, too              it is freed, by its own node
    a model has been idle for the `--keep-alive` of a node     it is unloaded, unless a node pins it
    … or for as long as the latest request that said so
    a pull has replaced the weights of an idle instance        it is freed

The node of an instance's first stage decides about it, because it knows at once how many sessions run and wait there. An
additional instance is freed by the node that had it placed; if that node is lost, it stays like any other.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import trio

from meshinfer.base.errors import MeshinferError, UnknownInstance
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.planning.slow_nodes import slow_nodes
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.serving.instances import Instance
from meshinfer.serving.placement.planner_client import PlannerClient
from meshinfer.serving.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import KEEP_LOADED, KeepLoaded, Place

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
QUEUE_SECONDS = 3.0
"""How long requests must have waited for a slot before another instance is placed. Raising it lengthens queues; lowering
it loads models for queues that would have drained soon."""
RETRY_SECONDS = 30.0
"""Minimum interval between attempts for the same model: there may be no memory for another instance."""
CALL_SECONDS = 2.0
SPARE_SECONDS = 60.0
"""How long an additional instance may be idle. Raising it keeps the memory from other models."""


@dataclass(frozen=True, slots=True)
class Use:
    """Start of an instance's idle period and of its queueing; None if there is none."""

    idle_since: float | None = None
    queue_since: float | None = None

    def seen(self, sessions: int, places: int, now: float) -> Use:
        """The usage at `now`, when `sessions` run or wait for `places` slots."""

        def since(before: float | None) -> float:
            return now if before is None else before

        return Use(None if sessions else since(self.idle_since), since(self.queue_since) if sessions > places else None)

    def is_idle_for(self, seconds: float, now: float) -> bool:
        return self.idle_since is not None and now >= self.idle_since + seconds

    def has_queue_for(self, seconds: float, now: float) -> bool:
        return self.queue_since is not None and now >= self.queue_since + seconds


class Demand:
    """Places, frees and unloads instances whose first stage is on this node; `run` starts it.

    Args:
        this_node: the agent.
        planner: places and deletes instances.
        own_sessions: the number of sessions that run or wait at a first stage of this node.
    """

    def __init__(self, this_node: ThisNode, planner: PlannerClient, own_sessions: Callable[[Instance], int]) -> None:
        self._this_node = this_node
        self._planner = planner
        self._own_sessions = own_sessions
        self._uses: dict[InstanceId, Use] = {}
        self._added: set[InstanceId] = set()
        """Instances that this node had placed because of a queue."""
        self._asked: dict[InstanceId, float] = {}
        """For how long clients want idle instances to stay, in seconds."""
        self._retry_at: dict[ModelId, float] = {}
        this_node.transport.serve(KEEP_LOADED, self._on_keep_loaded)

    async def keep_loaded(self, model_id: ModelId, seconds: float) -> None:
        """Free the instances of a model when they have been idle for this long. Ignores nodes that do not answer."""
        for instance in self._this_node.instances():
            if instance.placement.model_id == model_id:
                first_node, request = instance.placement.seats[0].node_id, KeepLoaded(instance.instance_id, seconds)
                if first_node == self._this_node.node_id:
                    self._asked[instance.instance_id] = seconds
                    continue
                try:
                    await self._this_node.mesh.call(first_node, KEEP_LOADED, encode(request), CALL_SECONDS)
                except MeshinferError as error:
                    log.info("the keep-alive of %s could not be set: %s", model_id, error)

    async def _on_keep_loaded(self, _peer: NodeId, payload: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        request = decode(KeepLoaded, payload)
        if self._this_node.instance(request.instance_id):
            self._asked[request.instance_id] = request.seconds
        return b""

    async def run(self) -> None:
        settings = self._this_node.settings
        self._this_node.announce(keep_alive_seconds=settings.keep_alive_seconds, pinned=settings.pinned_models)
        async with trio.open_nursery() as tasks:
            while True:
                await sleep_to_tick(LOOK_SECONDS)
                if self._this_node.is_draining or self._this_node.mesh.is_resuming():
                    self._uses.clear()
                    continue
                now = trio.current_time()
                instances = self._this_node.instances()
                self._update_usage(instances, now)
                for instance in instances:
                    use = self._uses.get(instance.instance_id, Use())
                    if self._is_unneeded(instance, use, instances, now):
                        tasks.start_soon(self._free, instance)
                    elif self._needs_another(instance, use, instances, now):
                        self._retry_at[instance.placement.model_id] = now + RETRY_SECONDS
                        tasks.start_soon(self._add, instance, instances)

    def _update_usage(self, instances: Sequence[Instance], now: float) -> None:
        present = {instance.instance_id for instance in instances}
        self._added &= present
        self._asked = {instance_id: seconds for instance_id, seconds in self._asked.items() if instance_id in present}
        before, self._uses = self._uses, {}
        for instance in instances:
            is_own = instance.placement.seats[0].node_id == self._this_node.node_id
            if instance.state == "ready" and (is_own or instance.instance_id in self._added):
                sessions = self._own_sessions(instance) if is_own else instance.sessions
                if instance.placement.embedder and is_own:  # most queries begin and end between two polls
                    sessions = int((self._planner.idle_seconds(instance.instance_id) or 0.0) < LOOK_SECONDS)
                use = before.get(instance.instance_id, Use())
                self._uses[instance.instance_id] = use.seen(sessions, instance.placement.concurrency, now)

    def _is_unneeded(self, instance: Instance, use: Use, instances: Sequence[Instance], now: float) -> bool:
        model_id = instance.placement.model_id
        if use.is_idle_for(0, now) and self._this_node.is_outdated(instance):
            return True
        if use.is_idle_for(SPARE_SECONDS, now) and self._planner.is_extra(instance):
            return True
        if instance.instance_id in self._added and use.is_idle_for(SPARE_SECONDS, now):
            others = (each for each in instances if each.instance_id != instance.instance_id)
            return any(each.state == "ready" and each.placement.model_id == model_id for each in others)
        cards = self._this_node.mesh.topology().by_id
        of_nodes = [cards[node].keep_alive_seconds for node in instance.placement.node_ids if node in cards]
        asked = self._asked.get(instance.instance_id, math.inf)
        keep_alive = min((limit for limit in of_nodes if limit), default=math.inf)
        return model_id not in self._this_node.pinned() and use.is_idle_for(min(keep_alive, asked), now)

    def _needs_another(self, instance: Instance, use: Use, instances: Sequence[Instance], now: float) -> bool:
        same = [each for each in instances if each.placement.model_id == instance.placement.model_id]
        return (
            use.has_queue_for(QUEUE_SECONDS, now)
            and now >= self._retry_at.get(instance.placement.model_id, 0.0)
            and len(same) < self._this_node.settings.instances_per_model
            and all(
                each.state == "ready" and each.sessions >= each.placement.concurrency
                for each in same
                if each is not instance
            )
        )

    async def _add(self, crowded: Instance, instances: Sequence[Instance]) -> None:
        """Have another instance placed on nodes that do not serve this model yet."""
        placement = crowded.placement
        replicas = (each.placement for each in instances if each.placement.model_id == placement.model_id)
        used = {node for each in replicas for node in each.node_ids}
        if self._this_node.staying() <= used:
            return
        workload = Workload(placement.context_tokens, placement.concurrency, draft=placement.draft)
        try:
            card = (await self._this_node.model_cards.get(placement.model_id)).card
            if (
                card.digest == placement.model_digest
            ):  # waiting for a slot takes less time than an answer of a slow node
                used |= slow_nodes(self._this_node.mesh.topology(), card, placement).keys()
            constraints = replace(Constraints.like(placement), exclude=tuple(sorted(used))[:256])
            ask = Place(placement.model_id, workload, constraints)
            added = await self._planner.see(await self._planner.place(ask))
        except MeshinferError as error:
            log.info("requests for %s are queued, but no further instance can be placed: %s", placement.model_id, error)
            return
        log.info("requests for %s are queued: loading another instance", placement.model_id)
        self._added.add(added.instance_id)

    async def _free(self, instance: Instance) -> None:
        log.info("%s is idle: unloading it", instance.placement.model_id)
        with suppress(UnknownInstance):  # another node was faster
            await self._planner.delete(instance.instance_id, is_automatic=True)
