"""Queries about the instances in this node's view, which take its own knowledge of deletions into account."""

from __future__ import annotations

from dataclasses import replace

from meshinfer.base.ids import InstanceId, ModelId, instance_id_for
from meshinfer.failover.next_placements import (
    satisfies,
)
from meshinfer.failover.waiting import NodeWaits
from meshinfer.node.instances import Instance, can_stand_in, is_copy_of, is_extra_among
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.remembered_placements import LastPlacements
from meshinfer.seats.service import SeatService
from meshinfer.topology.card import LAST_EPOCH
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import (
    Place,
    Placed,
)


class KnownInstances:
    """Answers which instances of a model are deleted, usable, redundant or replaceable. It changes none."""

    def __init__(self, this_node: ThisNode, seats: SeatService, node_waits: NodeWaits) -> None:
        self._this_node, self._seats, self._node_waits = this_node, seats, node_waits
        self.last_placements = LastPlacements(this_node)

    def is_deleted(self, instance: Instance | Placed) -> bool:
        """Whether `instance` was deleted. It may still be in the view then, until its nodes have announced that."""
        return self._seats.is_deleted(instance.instance_id, instance.epoch)

    def is_unloaded(self, instance: Instance | Placed) -> bool:
        """Whether a user has deleted `instance`."""
        return self.is_deleted(instance) and not self._seats.was_deleted_automatically(instance.instance_id)

    def deleted_epoch(self, model_id: ModelId) -> int:
        """The last used epoch of the model's first instance, if that was deleted recently; otherwise 0."""
        instance_id = instance_id_for(model_id, 0)
        is_recent = self._seats.is_deleted(instance_id, 1)
        return min(self._seats.next_epoch(instance_id) - 1, LAST_EPOCH) if is_recent else 0

    def not_deleted(self, model_id: ModelId) -> list[Instance]:
        """List the model's instances, except deleted ones, which a stale repair can keep in the view for a while."""
        known = self._this_node.instances_of(model_id)
        return [each for each in known if not self.is_deleted(each)]

    def _staying(self, model_id: ModelId) -> list[Instance]:
        node, known = self._this_node, self.not_deleted(model_id)
        return [each for each in known if node.is_usable(each) and node.staying().issuperset(each.placement.node_ids)]

    def is_extra(self, instance: Instance) -> bool:
        """Whether the instance is an additional copy of its model, which only adds speed."""
        return is_extra_among(instance, self._staying(instance.placement.model_id))

    def stand_ins(self, instance: Instance) -> list[Instance]:
        """Return the usable instances that could take over all work of `instance`."""
        return [each for each in self._staying(instance.placement.model_id) if can_stand_in(each, instance)]

    def copies_of(self, instance: Instance) -> list[Instance]:
        """Return the extra instances that were added as copies of `instance` to serve parallel requests."""
        known = self.not_deleted(instance.placement.model_id)
        return [each for each in known if is_copy_of(each.placement, instance.placement)]

    def idle_seconds(self, instance_id: InstanceId) -> float | None:
        """For how long this node's seats of an instance have been idle; None if they are busy."""
        return self._seats.idle_seconds(instance_id)

    def usable_for(self, request: Place) -> Instance | None:
        """An instance in the view that satisfies `request` and is not broken."""
        for instance in self.not_deleted(request.model_id):
            is_usable = self._this_node.is_usable(instance, request.out_of_reach) and not (
                request.replaces and self.is_extra(instance)
            )
            if is_usable and satisfies(instance.placement, request) and not self._this_node.is_outdated(instance):
                return instance
        return None

    def replaceable(self, model_id: ModelId) -> list[Instance]:
        """List the instances that a new placement replaces: the busiest usable one, then idle or redundant ones."""
        usable = [each for each in self.not_deleted(model_id) if self._this_node.is_usable(each)]
        usable.sort(key=lambda each: (self.is_extra(each), -each.sessions))
        return usable[:1] + [each for each in usable[1:] if not each.sessions or self.is_extra(each)]

    def last_placement(self, model_id: ModelId) -> Placement | None:
        """Return the placement in which the model was last ready, unless a user fixed it."""
        return self.last_placements.of(model_id)

    def previous_placement(self, request: Place, replaced: Instance | None) -> Placement | None:
        """Return the earlier placement whose layer split `request` should keep. None for an additional instance."""
        is_users_load = not (request.least_pool_tokens or request.placement)
        if replaced is None:
            previous = None if self._staying(request.model_id) else self.last_placements.of(request.model_id)
            starts_again = is_users_load and request.workload.context_tokens < self._this_node.settings.context_tokens
        else:
            previous = replaced.placement.stands_in_for or replaced.placement
            starts_again = is_users_load and request.replaces
        if previous is None or not starts_again:
            return previous
        # An explicit load must not inherit the previous load's fixed placement or its grown context length.
        return None if previous.is_fixed else replace(previous, needed_tokens=0)

    def unused_instance_id(self, request: Place) -> tuple[InstanceId, Instance | None, int]:
        """Choose the first of the model's instance ids that has no usable instance.

        Returns that id, the unusable instance to replace (if any), and the first epoch to try.
        """
        by_id = {instance.instance_id: instance for instance in self.not_deleted(request.model_id)}
        absent_seats = [seat for each in self._node_waits.absences().absent.values() for seat in each.card.seats]
        replica = 0
        while True:
            instance_id = instance_id_for(request.model_id, replica)
            old = by_id.get(instance_id)
            # Start above any epoch that an absent node still holds and will announce when it wakes. After this node
            # restarts, those epochs are known only from the absent nodes' saved cards.
            asleep = (seat.epoch for seat in absent_seats if seat.instance_id == instance_id)
            epoch = max(self._seats.next_epoch(instance_id), old.epoch + 1 if old else 1, max(asleep, default=0) + 1)
            if replica == 0:
                epoch = max(epoch, request.deleted_epoch + 1)
            if epoch <= LAST_EPOCH and (old is None or not self._this_node.is_usable(old, request.out_of_reach)):
                return instance_id, old, epoch
            replica += 1
