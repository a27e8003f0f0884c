"""Gives an instance extra slots while requests wait, and frees them afterwards (`planning.capacity.extra_slots`).

Each change is the instance's next epoch on the same runners. No layer is loaded again, but all sessions are reopened.
So slots are added only for a queue that lasts, and freed only while no session runs.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.capacity.extra_slots import best_extra_slots
from meshinfer.planning.plan import Plan
from meshinfer.planning.problem import memory_in_turn
from meshinfer.planning.search.placement_check import plan_from, predict_placement
from meshinfer.planning.workload import Workload

log = logging.getLogger(__name__)

QUEUE_SECONDS = 0.9
"""How long requests must queue before slots are added. A brief queue is not worth reopening all sessions."""
RETRY_SECONDS = 10.0
"""Pause after an attempt that added no slots, because memory was short or the throughput would not rise."""
UNUSED_SECONDS = 30.0
"""Slots added under load are freed after this long unused. Lowering it resizes the instance between bursts."""


@dataclass(slots=True)
class _Use:
    needed_at: float
    """When the instance last had more sessions than its base number of slots."""
    queue_since: float = math.inf
    retry_at: float = 0.0


class SlotGrowth:
    """Autoscales the slots (concurrent sessions) of the instances whose first stage is on this node."""

    def __init__(self, this_node: ThisNode, planner: PlannerService) -> None:
        self._node, self._planner = this_node, planner
        self._uses: dict[InstanceId, _Use] = {}

    def forget_unloaded(self) -> None:
        self._uses = {key: use for key, use in self._uses.items() if self._node.instance(key)}

    def is_due(self, instance: Instance, sessions: int, running: int, now: float) -> bool:
        """Whether to change the slot count, given all `sessions` and the `running` ones. If so, call `adjust`."""
        placement, use = instance.placement, self._uses.setdefault(instance.instance_id, _Use(now))
        if sessions > placement.concurrency:
            use.needed_at = now
        # If half the slots are empty, more do not help: requests wait for the KV pool, or the model cannot batch.
        is_full = 2 * running > placement.slots and not placement.embedder
        has_queue = is_full and placement.slots < min(sessions, placement.max_concurrency)
        use.queue_since = min(use.queue_since, now) if has_queue else math.inf
        is_unused = placement.extra_slots and not sessions and now >= use.needed_at + UNUSED_SECONDS
        if now < use.retry_at or not (is_unused or now >= use.queue_since + QUEUE_SECONDS):
            return False
        use.retry_at = math.inf
        return True

    async def adjust(self, instance: Instance, sessions: int) -> None:
        """Add or remove slots beyond the instance's base number, to suit `sessions` running and queued sessions."""
        use, model_id, pause = self._uses[instance.instance_id], instance.placement.model_id, RETRY_SECONDS
        try:
            if plan := await self._plan(instance, sessions):
                await self._planner.set_extra_slots(instance, plan)
                log.info("%s runs up to %d sessions at once now", model_id, plan.placement.slots)
                pause = 0.0
        except MeshinferError as error:
            log.info("the slots of %s could not be changed: %s", model_id, error)
        finally:
            use.queue_since, use.retry_at = math.inf, trio.current_time() + pause

    async def _plan(self, instance: Instance, sessions: int) -> Plan | None:
        node, old, first = self._node, instance.placement, instance.reports[0]
        card = (await node.model_cards.get(old.model_id)).card
        topology, chunk_tokens = node.mesh.topology(), node.settings.prefill_chunk_tokens
        if first is None or card.digest != old.model_digest or not topology.by_id.keys() >= set(old.node_ids):
            return None
        session_tokens = first.cached_tokens // old.slots
        best = partial(best_extra_slots, card, old, topology, sessions, session_tokens, chunk_tokens)
        extra_slots: int = await node.in_thread(best) if sessions else 0
        if extra_slots == old.extra_slots:
            return None
        # Skip the planner's checks: they could drop optional parts such as the MTP head, and leases check the memory.
        new = replace(old, extra_slots=extra_slots)
        prediction = predict_placement(new, topology, card, Workload(new.slot_tokens, new.slots), chunk_tokens)
        memory = memory_in_turn(card, new, topology.nodes, chunk_tokens)
        return plan_from(topology, new, memory, prediction, "slots follow demand")
