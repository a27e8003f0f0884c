"""The interface through which failover places and deletes instances. With it, no module here imports `placement`."""

from __future__ import annotations

from typing import Protocol

from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.failover.waiting import NodeWaits
from meshinfer.node.instances import Instance
from meshinfer.topology.placement import Placement


class InstanceQueries(Protocol):
    """What failover uses of `placement.known_instances.KnownInstances`."""

    def is_deleted(self, instance: Instance) -> bool: ...
    def last_placement(self, model_id: ModelId) -> Placement | None: ...
    def stand_ins(self, instance: Instance) -> list[Instance]: ...


class FailoverPlanner(Protocol):
    """What failover uses of `placement.planner_service.PlannerService`, which describes each member."""

    node_waits: NodeWaits
    substitutes: dict[InstanceId, tuple[int, Instance]]
    missed_deletions: dict[InstanceId, tuple[Instance, bool]]

    @property
    def known(self) -> InstanceQueries: ...
    def failing_nodes(self, instance_id: InstanceId) -> frozenset[NodeId]: ...
    def remember_failures(self, instance: Instance) -> None: ...
    async def repair(self, instance: Instance) -> None: ...
    async def go_back(self, repair: Instance, before: Placement) -> None: ...
    async def give_away(self, instance: Instance, leaving: NodeId) -> object: ...
    async def delete(self, instance: Instance, *, is_automatic: bool = False) -> object: ...
