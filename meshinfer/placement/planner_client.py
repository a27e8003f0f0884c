"""Calls a model's elected planner (`planner_service`).

All origins derive the same order of planners for a model (`election`), so simultaneous requests reach the same planner.
If a planner does not answer, the origin asks the next one, and plans locally when it reaches itself in that order.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial

from meshinfer.base.errors import (
    DeadlineExceeded,
    PeerLost,
    Refused,
)
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.node.election import elect
from meshinfer.node.instances import Instance, unknown_instance
from meshinfer.node.reachability import while_within_reach, within_reach
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.planner_service import PlannerService
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import PLACE, Place, Placed
from meshinfer.wire.requests import NotReady

log = logging.getLogger(__name__)

PLACE_TIMEOUT_SECONDS = 10.0
"""Timeout for a planner's reply. It covers fetching a model card from a peer and leasing a few candidates, each
bounded by the call timeout. If the planner dies, the call ends sooner."""


class PlannerClient:
    """Has instances placed by the elected planner, and deletes them."""

    def __init__(self, this_node: ThisNode, planner: PlannerService) -> None:
        self._this_node, self._local_planner, self._known = this_node, planner, planner.known

    async def place(self, request: Place) -> Placed:
        """Have the elected planner place an instance. If it does not answer, ask the next one."""
        order = elect(request.model_id, within_reach(self._this_node) & self._this_node.staying())
        asked = encode(replace(request, deleted_epoch=self._known.deleted_epoch(request.model_id)))
        for planner in order:
            if planner == self._this_node.node_id:
                # Plan locally. Nodes later in the election order send their requests to this node, so asking one of
                # them could make two nodes plan at once.
                break
            try:
                call = partial(self._this_node.mesh.call, planner, PLACE, asked, PLACE_TIMEOUT_SECONDS)
                return decode(Placed, await while_within_reach(self._this_node, planner, call))
            except (PeerLost, DeadlineExceeded) as error:
                name = self._this_node.called(planner)
                log.info(
                    "%s does not answer and cannot place %s; trying the next node: %s", name, request.model_id, error
                )
        return await self._local_planner.place(request)

    async def see(self, placed: Placed) -> Instance:
        """Wait until the placed instance is in this node's view.

        Raises:
            Refused: it was deleted. NotReady: it takes too long.
        """
        instance = await self._local_planner.wait_until_in_view(placed)
        self.check_not_deleted(placed)
        if instance is None:
            what = f"{placed.placement.model_id} was placed, but its laptops do not confirm that"
            raise NotReady(PeerLost(what, do="check `meshinfer status`, then try again"))
        return instance

    def check_not_deleted(self, instance: Instance | Placed) -> None:
        """Raise Refused if a user has unloaded `instance`, so that a pending request does not reload the model.

        Nothing is raised if the model has another ready instance.
        """
        model_id = instance.placement.model_id
        others = (each for each in self._this_node.instances_of(model_id) if each.instance_id != instance.instance_id)
        has_other = any(each.state == "ready" and not self._known.is_deleted(each) for each in others)
        if self._known.is_unloaded(instance) and not has_other:
            raise Refused(f"{instance.placement.model_id} was unloaded", do="send the request again to reload it")

    async def delete(
        self, instance_id: InstanceId, *, is_automatic: bool = False
    ) -> tuple[dict[NodeId, int], tuple[NodeId, ...]]:
        """Free an instance on every node.

        Returns the bytes that each node freed, and the nodes that did not confirm.

        This also ends a repair that is under way. Unless `is_automatic` is set, the instance's running and waiting
        requests are aborted.

        Raises:
            UnknownInstance: no live node announces it.
        """
        if (found := self._this_node.instance(instance_id)) is None:
            raise unknown_instance(instance_id)
        return await self._local_planner.delete(found, is_automatic=is_automatic)

    async def free_if_idle(self, model_id: ModelId) -> bool:
        """Free the model's instances that have a seat on this node. False if there is none, or if one has sessions."""
        node_id = self._this_node.node_id
        own = [each for each in self._this_node.instances_of(model_id) if node_id in each.placement.node_ids]
        if not own or any(each.sessions or each.state != "ready" for each in own):
            return False
        for instance in own:
            await self._local_planner.delete(instance, is_automatic=True)
        return True
