"""Keeps instances running without waiting for a request: repairs broken ones, and hands over the seats of a leaving node.

Every node watches the instances in its view, and repairs those of the models for which it is the elected planner
(`election`). An instance breaks when a runner fails or a node is lost (`node.instances`). `planning.failover.repair` proposes
its next placement, and `planner_service` leases and commits it. `waiting` says when a repair is deferred or abandoned.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError, NoRoom, PeerLost
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.failover.absences import NodeAway
from meshinfer.failover.next_placements import is_faster_to_go_back, loaded_ahead
from meshinfer.failover.planner import FailoverPlanner
from meshinfer.models.engine_crashes import is_start_crash
from meshinfer.node.election import elect
from meshinfer.node.instances import Instance
from meshinfer.node.reachability import within_reach
from meshinfer.node.this_node import ThisNode
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import Placement

log = logging.getLogger(__name__)

REPAIR_SECONDS = 10.0
"""Minimum interval between automatic repairs of an instance, unless the set of lost nodes changes."""
MOST_FAILED_REPAIRS = 3
"""Maximum consecutive automatic repairs that fail before the instance is ready.

After that, only a client's request places the instance again. This count does not rely on the seats' failure reports,
which a busy node can miss.
"""
NOTICE_SECONDS = 3.0
"""Delay before logging a failed repair.

A node may be declared lost up to this long after its closed channel broke the instance. If such a loss explains the
failure, no warning is logged.
"""
REPAIRS_AT_ONCE = 8
"""Maximum number of instances repaired in parallel. One repair can wait 3 s for each unresponsive node in turn."""


class Repairs:
    """Repairs broken instances for which this node is the elected planner; `run` starts the service."""

    def __init__(
        self, this_node: ThisNode, planner: FailoverPlanner, is_unloaded: Callable[[ModelId], bool] = lambda _: False
    ) -> None:
        self._this_node = this_node
        self._planner, self._is_unloaded = planner, is_unloaded
        self._limiter = trio.CapacityLimiter(REPAIRS_AT_ONCE)
        self._repairing: set[InstanceId] = set()
        """Instances that have a repair task."""
        self._failed_repairs = Counter[InstanceId]()

    async def run(self) -> None:
        """Repair broken instances of the models for which this node is the elected planner, until cancelled."""
        watch = self._this_node.mesh.changes()
        not_before: dict[tuple[InstanceId, frozenset[NodeId]], float] = {}
        async with trio.open_nursery() as repairs:
            while True:
                now = trio.current_time()
                not_before = {key: at for key, at in not_before.items() if at > now}
                instances = self._this_node.instances()
                for key in self._failed_repairs.keys() - {
                    each.instance_id for each in instances if each.state != "ready"
                }:
                    del self._failed_repairs[key]
                for instance in instances:
                    # Every node records runner failures, because any node may be elected as the next planner.
                    self._planner.remember_failures(instance)
                    lost = frozenset(instance.placement.node_ids - self._this_node.mesh.topology().by_id.keys())
                    if self._has_missed_deletion(instance):
                        _, is_automatic = self._planner.missed_deletions.pop(instance.instance_id)
                        repairs.start_soon(partial(self._planner.delete, instance, is_automatic=is_automatic))
                    elif before := self._to_go_back_to(instance):
                        del self._planner.substitutes[instance.instance_id]
                        repairs.start_soon(self._go_back, instance, before)
                    elif self._should_repair(instance) and (instance.instance_id, lost) not in not_before:
                        not_before[instance.instance_id, lost] = now + REPAIR_SECONDS
                        if instance.instance_id not in self._repairing:
                            self._repairing.add(instance.instance_id)
                            repairs.start_soon(self._repair, instance)
                with trio.move_on_at(min((*not_before.values(), self._this_node.unseen_nodes.next_wakeup(now)))):
                    await watch.changed()

    def _has_missed_deletion(self, instance: Instance) -> bool:
        """Whether a returning node still announces `instance`, because it missed the instance's deletion while away."""
        deleted, _ = self._planner.missed_deletions.get(instance.instance_id, (None, False))
        return (
            deleted is not None
            and (deleted.placement.seats, instance.state) == (instance.placement.seats, "broken")
            and instance.epoch == deleted.epoch
            and within_reach(self._this_node).issuperset(instance.placement.node_ids)
        )

    def _to_go_back_to(self, instance: Instance) -> Placement | None:
        """Return the placement from before this repair, if its nodes are back and it would be ready sooner."""
        epoch, before = self._planner.substitutes.get(instance.instance_id, (0, instance))
        old, node = before.placement, self._this_node
        if instance.epoch != epoch or instance.state != "loading" or old.seats == instance.placement.seats:
            return None
        napping = self._planner.node_waits.absences().napping(trio.current_time())
        is_back = (within_reach(node) & node.staying()).difference(napping).issuperset(old.node_ids)
        return old if is_back and is_faster_to_go_back(instance, old, node.mesh.topology()) else None

    async def _go_back(self, repair: Instance, before: Placement) -> None:
        log.info("all nodes of %s are back: abandoning its repair", before.model_id)
        try:
            await self._planner.go_back(repair, before)
        except MeshinferError as error:
            log.info("the repair of %s continues: %s", before.model_id, error)

    def _should_repair(self, instance: Instance) -> bool:
        return (
            instance.state == "broken"
            and self._this_node.plans_for(instance.placement.model_id)
            and not self._this_node.is_outdated(instance)
            and not self._is_unloaded(instance.placement.model_id)
            and not (self._has_failed(instance) and self._failed_repairs[instance.instance_id] >= MOST_FAILED_REPAIRS)
            and not self._is_cut_off_from_clients(instance)
        )

    def _is_cut_off_from_clients(self, instance: Instance) -> bool:
        """Whether this node is isolated, and all of the model's clients use nodes that it cannot reach.

        Those nodes repair the model on their side of the partition. A repair here would serve nobody, and could
        displace theirs when the network returns.
        """

        def has_clients(card: NodeCard) -> bool:
            return any(each.model_id == instance.placement.model_id for each in card.request_sizes)

        absent = self._planner.node_waits.absences().absent
        present = [card for card in self._this_node.mesh.topology().nodes if card.node_id not in absent]
        silent = (each.card for each in absent.values() if not each.has_ended)
        return len(present) == 1 and not has_clients(present[0]) and any(map(has_clients, silent))

    def _has_failed(self, instance: Instance) -> bool:
        """Whether a seat has failed or vanished although all nodes are reachable.

        CUDA start-up crashes do not count.
        """
        has_ended = any(each is None or each.state == "failed" for each in instance.reports)
        are_there = within_reach(self._this_node).issuperset(instance.placement.node_ids)
        return has_ended and are_there and not is_start_crash(instance.error)

    async def _repair(self, instance: Instance) -> None:
        model_id, waits = instance.placement.model_id, self._planner.node_waits
        failure: MeshinferError | None = None
        try:
            async with self._limiter, waits.explaining(model_id):
                if self._this_node.plans_for(model_id):
                    await waits.check_repair_is_due(model_id)
                    has_failed = self._has_failed(instance)
                    await self._planner.repair(instance)
                    self._failed_repairs[instance.instance_id] += has_failed
        except NodeAway as error:
            log.debug("no repair yet: %s", error)  # a warning would stay in `meshinfer doctor` after the outage
        except MeshinferError as error:
            failure = error
        finally:
            self._repairing.discard(instance.instance_id)
        if failure:
            await trio.sleep(NOTICE_SECONDS)
            is_explained = waits.absences().interrupted(model_id) and isinstance(failure, NoRoom | PeerLost)
            is_final = not is_explained and self._this_node.instance(instance.instance_id, instance.epoch)
            log.log(logging.WARNING if is_final else logging.INFO, "%s could not be repaired: %s", model_id, failure)


HAND_OVER_SECONDS = 20.0
"""Time limit for loading the seats of a leaving node elsewhere. Users would not wait much longer for the agent to
end."""
LEAVERS_SECONDS = 0.5
"""Delay before a leaving node hands over its seats, to learn which other nodes are leaving too. It is twice the time
that gossip takes to reach all nodes."""


class HandOvers:
    """Moves the seats of this node to other nodes before it leaves, so that their instances keep running."""

    def __init__(self, this_node: ThisNode, planner: FailoverPlanner) -> None:
        self._this_node = this_node
        self._planner = planner

    async def hand_over(self, instance: Instance) -> bool:
        """Move this node's seats of `instance` to other nodes. Returns whether the instance keeps working.

        This logs errors instead of raising them: the node leaves anyway, and its other instances need their hand-over.
        """
        own = self._this_node.node_id
        watch = self._this_node.mesh.changes()
        with trio.move_on_after(HAND_OVER_SECONDS):
            await trio.sleep(LEAVERS_SECONDS)
            while True:
                current = self._this_node.instance(instance.instance_id)
                if current is None or current.state == "broken":
                    return False  # the instance was deleted, or its repair will leave this node out
                if self._planner.known.stand_ins(current):
                    return True
                if own not in current.placement.node_ids:
                    if current.state == "ready":
                        return True
                elif self._is_first_to_hand_over(current):
                    if not await self._give_away(current):
                        return False
                    continue
                await watch.changed()
        return False

    async def _give_away(self, instance: Instance) -> bool:
        """Place `instance` without this node. Returns whether that was possible."""
        try:
            await self._planner.give_away(instance, leaving=self._this_node.node_id)
        except MeshinferError as error:  # for example, other nodes lack the memory, or the instance was deleted
            # Do not warn on a paused node: the warning would outlast the pause. An `Interruption` informs the user.
            level = logging.WARNING if self._this_node.is_leaving else logging.INFO
            log.log(level, "could not hand over the layers of %s: %s", instance.placement.model_id, error)
            return False
        return True

    def _is_first_to_hand_over(self, instance: Instance) -> bool:
        """Whether this node should start the hand-over now.

        If several nodes leave one instance together, the elected one moves the seats of all: parallel hand-overs would
        cancel each other. Preloaded seats indicate that a hand-over is already running, in which case this node waits
        for it to finish.
        """
        topology = self._this_node.mesh.topology()
        if next(loaded_ahead(instance.instance_id, topology), None) is not None:
            return False
        holders = instance.placement.node_ids
        leaving = {card.node_id for card in topology.nodes if card.takes_nothing}.intersection(holders)
        return elect(instance.instance_id, {*leaving, self._this_node.node_id})[0] == self._this_node.node_id
