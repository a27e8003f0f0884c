"""Repairs broken instances, without waiting for a request.

Every node watches the instances in its view, and repairs those of the models for which it is the elected planner
(`election`). An instance breaks when a runner fails or a node is lost (`serving.instances`). `planning.repair` proposes
its next placement, and `planner_service` leases and commits it.
"""

from __future__ import annotations

import logging

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId
from meshinfer.serving.instances import Instance
from meshinfer.serving.placement.election import elect
from meshinfer.serving.placement.planner_service import PlannerService
from meshinfer.serving.this_node import ThisNode

log = logging.getLogger(__name__)

REPAIR_SECONDS = 10.0
"""Minimum interval between repairs of one instance without a request. It prevents flapping if a node comes and goes."""
REPAIRS_AT_ONCE = 8
"""Maximum parallel repairs of different instances: each may wait 3 s for every silent node, one after the other."""


class Repairs:
    """The repairs that this node makes; `run` starts them."""

    def __init__(self, this_node: ThisNode, planner: PlannerService) -> None:
        self._this_node = this_node
        self._planner = planner
        self._limiter = trio.CapacityLimiter(REPAIRS_AT_ONCE)
        self._repairing: set[InstanceId] = set()
        """Instances that have a repair task."""

    async def run(self) -> None:
        """Repair broken instances of the models for which this node is the elected planner, until cancelled."""
        watch = self._this_node.mesh.changes()
        not_before: dict[InstanceId, float] = {}
        async with trio.open_nursery() as repairs:
            while True:
                now = trio.current_time()
                not_before = {key: at for key, at in not_before.items() if at > now}
                for instance in self._this_node.instances():
                    if instance.state == "broken":  # on every node, since any may be elected next
                        self._planner.remember_failures(instance)
                    if self._should_repair(instance) and instance.instance_id not in not_before:
                        not_before[instance.instance_id] = now + REPAIR_SECONDS
                        if instance.instance_id not in self._repairing:
                            self._repairing.add(instance.instance_id)
                            repairs.start_soon(self._repair, instance)
                with trio.move_on_at(min((*not_before.values(), self._this_node.unseen_nodes.next_wakeup(now)))):
                    await watch.changed()

    def _should_repair(self, instance: Instance) -> bool:
        elected = elect(instance.placement.model_id, self._this_node.staying())[:1]
        return (
            instance.state == "broken"
            and elected == (self._this_node.node_id,)
            and not self._this_node.is_outdated(instance)
        )

    async def _repair(self, instance: Instance) -> None:
        try:
            async with self._limiter:
                await self._planner.repair(instance)
        except MeshinferError as error:
            log.warning("%s could not be repaired: %s", instance.placement.model_id, error)
        finally:
            self._repairing.discard(instance.instance_id)
