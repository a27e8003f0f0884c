"""Decides how long an idle instance stays loaded.

The limit is the shortest `--keep-alive` among the instance's nodes, unless the latest request set a shorter one. A
pinned model stays loaded forever. The first stage's node stores the requested keep-alive, and other nodes query that
node. `demand` polls the limit, and unloads the instance.

A changed keep-alive is also stored as a replicated record (`remembered_loads`). It thus reaches a first stage's node that
is absent at the time, or a node that takes over the first stage later.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.eviction import SETTLE_SECONDS
from meshinfer.placement.remembered_loads import LoadRecords
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import KEEP_LOADED, STAYS_LOADED, KeepLoaded

log = logging.getLogger(__name__)

CALL_SECONDS = 2.0
_FOREVER_SECONDS = 1e18
"""The largest duration allowed in a message. It stands for infinity."""


class KeepAlive:
    """The keep-alive times of instances. `idle_seconds` returns a negative time for an instance that is busy."""

    def __init__(self, this_node: ThisNode, idle_seconds: Callable[[Instance], float], records: LoadRecords) -> None:
        self._this_node, self._idle_seconds = this_node, idle_seconds
        self._records = records
        self._asked: dict[InstanceId, tuple[float, float]] = {}
        """For each instance, the keep-alive in seconds that a client last requested, and the time of that request."""
        self._asked_at_ms: dict[InstanceId, int] = {}
        """When a client last set each instance's keep-alive, on the wall clock, which keeps running in suspend."""
        self._seen_at_ms: dict[InstanceId, int] = {}
        """When this node first saw each instance, on the wall clock."""
        this_node.transport.serve(KEEP_LOADED, self._on_keep_loaded)
        this_node.transport.serve(STAYS_LOADED, self._on_stays_loaded)

    async def keep_loaded(self, model_id: ModelId, seconds: float) -> None:
        """Set the keep-alive of all instances of a model to `seconds`. Nodes that do not reply learn it later."""
        instances = self._this_node.instances_of(model_id)
        is_recorded = {self._recorded_seconds(each) for each in instances} == {seconds}
        for instance in instances:
            first_node, request = instance.placement.seats[0].node_id, KeepLoaded(instance.instance_id, seconds)
            if first_node == self._this_node.node_id:
                self._set(instance, seconds)
                continue
            try:
                await self._this_node.mesh.call(first_node, KEEP_LOADED, encode(request), CALL_SECONDS)
            except MeshinferError as error:
                log.info("the keep-alive of %s could not be set: %s", model_id, error)
        if not is_recorded:
            await self._records.note_keep_alive(model_id, min(seconds, _FOREVER_SECONDS))

    def _set(self, instance: Instance, seconds: float) -> None:
        self._asked[instance.instance_id] = seconds, trio.current_time()
        self._asked_at_ms[instance.instance_id] = self._records.now_ms(instance.placement.model_id)

    def _recorded_seconds(self, instance: Instance, after_ms: int = 0) -> float | None:
        """The model's keep-alive as replicated across nodes. None if it was set before the instance or `after_ms`."""
        seconds = self._records.keep_alive_after(max(after_ms, self._seen_ms(instance)), instance.placement.model_id)
        return math.inf if seconds is not None and seconds >= _FOREVER_SECONDS else seconds

    def _seen_ms(self, instance: Instance) -> int:
        return self._seen_at_ms.setdefault(instance.instance_id, self._records.now_ms(instance.placement.model_id))

    async def _on_keep_loaded(self, _peer: NodeId, payload: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        request = decode(KeepLoaded, payload)
        if instance := self._this_node.instance(request.instance_id):
            self._set(instance, request.seconds)
        return b""

    async def seconds_until_unload(self, instance: Instance) -> float:
        """Return the seconds until an instance that stays idle is unloaded. Raises if its first node does not reply."""
        first_node = instance.placement.seats[0].node_id
        if first_node == self._this_node.node_id:
            return max(0.0, self._limit_seconds(instance) - max(0.0, self._idle_seconds(instance)))
        request = encode(KeepLoaded(instance.instance_id, _FOREVER_SECONDS))
        reply = decode(KeepLoaded, await self._this_node.mesh.call(first_node, STAYS_LOADED, request, CALL_SECONDS))
        return reply.seconds if reply.seconds < _FOREVER_SECONDS else math.inf

    async def _on_stays_loaded(self, _peer: NodeId, payload: bytes) -> bytes:
        request = decode(KeepLoaded, payload)
        instance = self._this_node.instance(request.instance_id)
        if instance is None or instance.placement.seats[0].node_id != self._this_node.node_id:
            return payload
        return encode(KeepLoaded(request.instance_id, min(request.seconds, await self.seconds_until_unload(instance))))

    def forget_unloaded(self) -> None:
        """Drop the client-requested keep-alive times of instances that no longer exist, and note the new instances."""
        self._seen_at_ms = {each.instance_id: self._seen_ms(each) for each in self._this_node.instances()}
        self._asked = {key: asked for key, asked in self._asked.items() if key in self._seen_at_ms}
        self._asked_at_ms = {key: self._asked_at_ms[key] for key in self._asked}

    def seconds(self, instance: Instance, now: float) -> float:
        """The idle time after which an instance is unloaded."""
        asked, asked_at = self._asked.get(instance.instance_id, (math.inf, -math.inf))
        # Do not unload yet: the runner may not have reported the session of the request that set the keep-alive.
        if asked and now < asked_at + SETTLE_SECONDS:
            return math.inf
        return self._limit_seconds(instance)

    def _limit_seconds(self, instance: Instance) -> float:
        cards = self._this_node.mesh.topology().by_id
        of_nodes = [cards[node].keep_alive_seconds for node in instance.placement.node_ids if node in cards]
        asked, _ = self._asked.get(instance.instance_id, (math.inf, 0.0))
        if (missed := self._recorded_seconds(instance, self._asked_at_ms.get(instance.instance_id, 0))) is not None:
            asked = missed
        keep_alive = min((limit for limit in of_nodes if limit), default=math.inf)
        return math.inf if instance.placement.model_id in self._this_node.pinned() else min(keep_alive, asked)
