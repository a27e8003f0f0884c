"""Scales the number of a model's instances, and their slots, with demand.

    requests queue, and memory is free on the same nodes       the instance gets extra slots (`slot_growth`)
    requests queue, and the model fits again on other nodes    another instance is placed, but not on far slower nodes
    that instance is split, and has been idle for a minute     it is freed
    an embedder's extra instance has been idle for a minute    it is freed, by its own node
    an LLM's extra instance (`extra_placing`) is idle          it is freed later; at once on low memory or battery
    a model has been idle for its keep-alive (`keep_alive`)    it is unloaded
    a pull has replaced the weights of an idle instance        it is freed

The node of an instance's first stage makes these decisions, because it has the current counts of running and queued
sessions. A split instance that was added for queued requests is freed by the node that requested it. Failing that, it
is freed like any extra instance. The first stage's `SeatLedger` measures idle time. That measurement also accounts for
requests that start and finish between two polls.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

import trio

from meshinfer.base.errors import MeshinferError, UnknownInstance
from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.keep_alive import KeepAlive
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.extra_instances import is_overcommitted
from meshinfer.planning.reports.slow_nodes import slow_nodes
from meshinfer.planning.shared_prefill import shares_processor
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import Place

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
QUEUE_SECONDS = 3.0
"""How long requests must have waited for a slot before another instance is placed. Raising it lengthens queues; lowering
it loads models for queues that would have drained soon."""
RETRY_SECONDS = 30.0
"""Minimum interval between attempts to add an instance of the same model, because there may be no memory for one."""
SPARE_SECONDS = 60.0
"""Idle time after which an embedding model's additional replica, or a replica added for queued requests, is freed.

Raising it withholds the memory from other models for longer.
"""
EXTRA_SECONDS = 600.0
"""Idle time after which a language model's additional replica, which serves parallel requests, is freed.

The timeout is long because coding agents pause for minutes. Another model that needs the memory can evict the instance
sooner.
"""


class Demand:
    """Autoscales the instances whose first stage is on this node: adds one if requests queue, and unloads idle ones.

    Args:
        this_node: the agent.
        placer: places and deletes instances.
        own_sessions: the number of sessions that run or wait at a first stage of this node.
        running_sessions: the number of sessions that run, without the queued ones; by default `own_sessions`.
    """

    def __init__(
        self,
        this_node: ThisNode,
        placer: PlacementServices,
        own_sessions: Callable[[Instance], int],
        running_sessions: Callable[[Instance], int],
    ) -> None:
        self._this_node = this_node
        self._placer = placer
        self._own_sessions, self._running_sessions = own_sessions, running_sessions
        self._queue_since: dict[InstanceId, float] = {}
        self._keep_alive = KeepAlive(this_node, self._idle_seconds, placer.load_records)
        self._retry_at: dict[ModelId, float] = {}

    async def keep_loaded(self, model_id: ModelId, seconds: float) -> None:
        """Set the model's keep-alive: it is unloaded after it has been idle for `seconds`."""
        await self._keep_alive.keep_loaded(model_id, seconds)

    async def seconds_until_unload(self, instance: Instance) -> float:
        """How long an instance stays loaded without a further request."""
        return await self._keep_alive.seconds_until_unload(instance)

    async def run(self) -> None:
        settings = self._this_node.settings
        self._this_node.announce(
            keep_alive_seconds=settings.keep_alive_seconds,
            pinned=settings.pinned_models,
            takes_copies=settings.instances_per_model > 1,
        )
        async with trio.open_nursery() as tasks:
            expires_at = math.inf
            while True:
                await sleep_to_tick(LOOK_SECONDS, deadline=expires_at)
                expires_at = math.inf
                if self._this_node.is_draining or self._this_node.mesh.is_resuming():
                    self._queue_since.clear()
                    continue
                now = trio.current_time()
                instances = self._this_node.instances()
                node_id = self._this_node.node_id
                own = [
                    each for each in instances if each.state == "ready" and each.placement.seats[0].node_id == node_id
                ]
                crowded = (each.instance_id for each in own if self._has_queue(each))
                self._queue_since = {key: self._queue_since.get(key, now) for key in crowded}
                self._keep_alive.forget_unloaded()
                self._placer.slots.forget_unloaded()
                if any(map(self._placer.known.is_extra, own)):
                    # Keep polling at the full rate: an additional replica must be freed at once if memory runs short.
                    self._this_node.dormancy.note_activity()
                for instance in own:
                    if self._is_unneeded(instance):
                        tasks.start_soon(self._free, instance)
                    elif self._idle_seconds(instance) >= (seconds := self._keep_alive.seconds(instance, now)):
                        tasks.start_soon(self._free_with_copies, instance, seconds)
                    elif self._placer.slots.is_due(
                        instance, self._own_sessions(instance), self._running_sessions(instance), now
                    ):
                        tasks.start_soon(self._placer.slots.adjust, instance, self._own_sessions(instance))
                    elif self._needs_another(instance, instances, now):
                        self._retry_at[instance.placement.model_id] = now + RETRY_SECONDS
                        tasks.start_soon(self._add, instance, instances)
                    else:
                        expires_at = min(expires_at, now + max(LOOK_SECONDS, seconds - self._idle_seconds(instance)))
                if not instances:
                    await self._this_node.until_placed()

    def _has_queue(self, instance: Instance) -> bool:
        return not instance.placement.embedder and self._own_sessions(instance) > instance.placement.slots

    def _idle_seconds(self, instance: Instance) -> float:
        """Return how long the instance has been idle, or a negative number if it is busy."""
        seconds = self._placer.known.idle_seconds(instance.instance_id)
        # Treat an embedding model as busy during the short gaps between its batches.
        if seconds is None or (instance.placement.embedder and seconds < LOOK_SECONDS):
            return -1.0
        return seconds

    def _is_unneeded(self, instance: Instance) -> bool:
        idle_seconds = self._idle_seconds(instance)
        if idle_seconds >= 0 and self._this_node.is_outdated(instance):
            return True
        if not self._placer.known.is_extra(instance):
            return False
        if instance.placement.embedder:
            return idle_seconds >= SPARE_SECONDS
        nodes = [self._this_node.mesh.topology().by_id[each] for each in instance.placement.node_ids]
        spare_seconds = 0.0 if any(each.on_battery for each in nodes) else EXTRA_SECONDS
        may_end = idle_seconds >= 0 or bool(self._placer.known.stand_ins(instance))
        return idle_seconds >= spare_seconds or (may_end and any(map(is_overcommitted, nodes)))

    def _needs_another(self, instance: Instance, instances: Sequence[Instance], now: float) -> bool:
        same = [each for each in instances if each.placement.model_id == instance.placement.model_id]
        return (
            now >= self._queue_since.get(instance.instance_id, math.inf) + QUEUE_SECONDS
            and now >= self._retry_at.get(instance.placement.model_id, 0.0)
            and len(same) < self._this_node.settings.instances_per_model
            and all(
                each.state == "ready" and each.sessions >= each.placement.slots for each in same if each is not instance
            )
        )

    async def _add(self, crowded: Instance, instances: Sequence[Instance]) -> None:
        """Have another instance placed on nodes that do not serve this model yet, and free it when it is idle."""
        placement = crowded.placement
        replicas = (each.placement for each in instances if each.placement.model_id == placement.model_id)
        used = {node for each in replicas for node in each.node_ids}
        cards = self._this_node.mesh.topology().nodes
        serving = [each for each in cards if each.node_id in used]
        used |= {
            each.node_id for each in cards if each.on_battery or any(shares_processor(each, other) for other in serving)
        }
        if self._this_node.staying() <= used:
            return
        workload = Workload(placement.context_tokens, placement.concurrency, draft=placement.draft)
        try:
            card = (await self._this_node.model_cards.get(placement.model_id)).card
            # Exclude slow nodes: waiting for a slot takes less time than a response from such a node.
            if card.digest == placement.model_digest:
                used |= slow_nodes(self._this_node.mesh.topology(), card, placement).keys()
            constraints = replace(Constraints.like(placement), exclude=tuple(sorted(used))[:256])
            request = Place(
                placement.model_id, workload, constraints, copy_depth=placement.copy_depth + 1, wanted=placement.wanted
            )
            added = await self._placer.client.see(await self._placer.client.place(request))
        except MeshinferError as error:
            log.info("requests for %s are queued, but no further instance can be placed: %s", placement.model_id, error)
            return
        log.info("requests for %s are queued: loading another instance", placement.model_id)
        await self._free_when_spare(added.instance_id)

    async def _free_when_spare(self, instance_id: InstanceId) -> None:
        node = self._this_node
        while instance := node.instance(instance_id):
            card = node.mesh.topology().by_id.get(instance.placement.seats[0].node_id)
            if (
                card
                and card.takes_copies
                and len(instance.placement.seats) == 1
                and self._placer.known.is_extra(instance)
            ):
                return  # the node that runs this single-seat instance frees it
            idle_seconds = await self._placer.eviction.idle_seconds(instance)
            ready = (each for each in node.instances() if each.state == "ready" and each.instance_id != instance_id)
            has_other = any(each.placement.model_id == instance.placement.model_id for each in ready)
            if idle_seconds < SPARE_SECONDS:
                await trio.sleep(max(LOOK_SECONDS, SPARE_SECONDS - idle_seconds))
                continue
            if has_other and not (node.is_draining or node.mesh.is_resuming()):
                await self._free(instance)
            await trio.sleep(SPARE_SECONDS)

    async def _free_with_copies(self, instance: Instance, keep_alive_seconds: float) -> None:
        """Unload an idle instance and its copies, unless a copy was used within the keep-alive time."""
        copies = self._placer.known.copies_of(instance)
        for each in copies:
            if await self._placer.eviction.idle_seconds(each) <= keep_alive_seconds:
                return
        for each in (*copies, instance):
            await self._free(each)

    async def _free(self, instance: Instance) -> None:
        text = (
            "freeing an extra instance of %s" if self._placer.known.is_extra(instance) else "%s is idle: unloading it"
        )
        log.info(text, instance.placement.model_id)
        with suppress(UnknownInstance):  # another node has already deleted the instance
            await self._placer.client.delete(instance.instance_id, is_automatic=True)
