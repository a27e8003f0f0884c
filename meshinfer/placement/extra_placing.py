"""Places and grows extra instances: replicas of a model, in free memory, for parallel requests (`request_routing`).

An extra instance is neither repaired nor handed over. It is freed when idle (`demand`), or evicted (`eviction`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.failover.next_placements import with_memory_of
from meshinfer.node.instances import Instance
from meshinfer.node.reachability import within_reach
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.devices.engine_choice import is_measured
from meshinfer.planning.extra_instances import has_time_for, ready_seconds, whole_on
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.shared_prefill import shares_processor

log = logging.getLogger(__name__)

RETRY_SECONDS = 120.0
"""Minimum interval between starting additional replicas of a model on the same node.

Lowering it lets models evict each other's replicas more often.
"""
MOST_NODES = 8
"""Maximum number of idle nodes evaluated as hosts for a model's additional replica. Each takes about 3 ms."""
SLOWER_STEP = 1.5
"""Maximum ratio of an additional replica's predicted decode step time to the original instance's observed time.

Slower candidates are rejected. The limit applies only when the original's node has no measured speed.
"""


@dataclass(slots=True)
class _Start:
    plan: Plan
    began_at: float
    load_seconds: float
    done: trio.Event = field(default_factory=trio.Event)


class ExtraPlacing:
    """Places additional model replicas for parallel requests, and grows their KV pools. `run` hosts the tasks."""

    def __init__(self, this_node: ThisNode, planner: PlannerService) -> None:
        self._node, self._planner = this_node, planner
        self._starts: dict[tuple[ModelId, NodeId], _Start] = {}
        self._growing = Locks[InstanceId]()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def may_copy(self, first: Instance) -> bool:
        is_allowed = self._node.settings.instances_per_model > 1 and not first.placement.is_fixed
        return is_allowed and len(first.placement.seats) == 1 and len(self._node.mesh.topology().nodes) > 1

    def candidates(
        self, first: Instance, card: ModelCard, tokens: int, avoid: frozenset[NodeId]
    ) -> Iterator[tuple[Plan, float]]:
        """Yield (plan, seconds until ready) for each replica of `first` that is loading or could be placed."""
        node, now, topology = self._node, trio.current_time(), self._node.mesh.topology()
        model_id, reached = first.placement.model_id, within_reach(node) - avoid - node.blocked_paths.blocked(now)
        starts = {node_id: each for (model, node_id), each in self._starts.items() if model == model_id}
        loading = {node_id: each for node_id, each in starts.items() if not each.done.is_set() and node_id in reached}
        for each in loading.values():  # assume that a load that is t seconds overdue needs t seconds more
            yield each.plan, abs(each.began_at + each.load_seconds - now)
        sites = {each.placement.node_ids for each in node.instances_of(model_id)} | {(each,) for each in loading}
        if len(sites) >= node.settings.instances_per_model or first.placement.stands_in_for:
            return
        used = [topology.by_id[node_id] for site in sites for node_id in site if node_id in topology.by_id]
        idle = [
            each
            for each in topology.nodes
            if each.node_id in reached and each.takes_copies and has_time_for(each, model_id)
            if now >= (starts[each.node_id].began_at if each.node_id in starts else -math.inf) + RETRY_SECONDS
            if not any(each is other or shares_processor(each, other) for other in used)
        ]
        like = replace(first.placement, copy_depth=first.placement.copy_depth + 1)
        step_seconds = max((report.step_seconds for report in first.reports if report), default=0.0)
        slowest = math.inf if is_measured(topology, like) or not step_seconds else SLOWER_STEP * step_seconds
        for each in sorted(idle, key=lambda each: (not each.backups, -each.memory_free_bytes))[:MOST_NODES]:
            plan = whole_on(each.node_id, like, tokens, topology, card, node.settings.prefill_chunk_tokens)
            if (
                plan
                and plan.prediction
                and (plan.prediction.tpot_seconds <= slowest or not is_measured(topology, plan.placement))
            ):
                yield plan, ready_seconds(plan, topology, card)

    def start(self, first: Instance, plan: Plan, load_seconds: float) -> trio.Event:
        """Start placing an additional replica of `first` with `plan`, unless it is already loading.

        The returned event is set when the instance is ready or has failed.
        """
        key = plan.placement.model_id, plan.placement.node_ids[0]
        if key not in self._starts or self._starts[key].done.is_set():
            assert self._nursery is not None
            log.info("%s has parallel requests: adding an instance on %s", key[0], self._node.called(key[1]))
            self._starts[key] = _Start(plan, trio.current_time(), load_seconds)
            self._nursery.start_soon(self._place, first, plan, self._starts[key].done)
        return self._starts[key].done

    def grown(self, instance: Instance, card: ModelCard, tokens: int) -> Plan | None:
        """Plan a single-seat instance's growth to a KV pool of `tokens`. None if needless, or if it would not fit."""
        placement = instance.placement
        if placement.pool_tokens >= tokens or len(placement.seats) > 1:
            return None
        topology = with_memory_of(self._node.mesh.topology(), instance.instance_id)
        return whole_on(
            placement.node_ids[0], placement, tokens, topology, card, self._node.settings.prefill_chunk_tokens
        )

    async def grow(self, instance_id: InstanceId, card: ModelCard, tokens: int) -> None:
        """Grow an additional replica's KV pool to `tokens` if that fits, and wait until it is ready again."""
        async with self._growing.hold(instance_id):
            if (instance := self._node.instance(instance_id)) and (plan := self.grown(instance, card, tokens)):
                assert self._nursery is not None
                self._nursery.start_soon(self._place, instance, plan, done := trio.Event())
                await done.wait()

    async def _place(self, source: Instance, plan: Plan, done: trio.Event) -> None:
        watch = self._node.mesh.changes()
        try:
            instance = await self._planner.wait_until_in_view(await self._planner.place_copy(source, plan))
            # Delete the new copy if the user unloaded the model before the copy became visible.
            if instance and self._planner.known.is_unloaded(source):
                await self._planner.delete(instance)
            while instance and instance.state in {"placing", "loading"}:
                await watch.changed()
                instance = self._node.instance(instance.instance_id)
        except MeshinferError as error:
            log.info("an extra instance of %s cannot be placed: %s", plan.placement.model_id, error)
        done.set()
