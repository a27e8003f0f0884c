"""Proposes to move an instance if another placement would be much faster.

Nodes update the speeds on their cards with their runners' measurements (`machine.throttling`). While an
instance has sessions, its elected planner predicts its speed from these cards and from recent request sizes. The
planner moves the instance to the best alternative if two conditions hold.

First, the alternative must be `LEAST_GAIN` times as fast, or `LEAST_PIPELINE_GAIN` times if the instance is a pipeline
or a tensor group that has proved slow (`group_delays`). Both the prediction and the runners' reported step times must
show this gain. For a pipeline that mostly prefills, the prediction is enough.

Second, sessions must already have lost more time than the move would take, as in the ski-rental problem. The move's
cost includes transferring the running sessions' KV caches, or recomputing them if that is faster or unavoidable.

A placement that uses a new node or a much faster link (`improvements`) needs only `LEAST_PIPELINE_GAIN`, unless it
merely shifts a stage boundary. Such a move can also happen while the instance is idle. Idle time then counts as lost
time, so an expensive move needs a long idle period.

A user's chosen placement is never moved. `gate` has the guards and the back-off.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.ticks import next_tick, tick_seconds
from meshinfer.failover.next_placements import NextPlacements, with_memory_of
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.moves.gate import LOOK_SECONDS, MOVE_SECONDS, MoveBackoff, MoveProposal
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.costs.all_reduce import group_delay_seconds
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import has_speeds
from meshinfer.planning.devices.engine_choice import is_measured
from meshinfer.planning.devices.engines import DEFAULT_ALONE
from meshinfer.planning.failover.repair import uses_any
from meshinfer.planning.plan import Plan
from meshinfer.planning.prediction import Prediction
from meshinfer.planning.recent_requests import recent_sizes, typical_sizes
from meshinfer.planning.search.improvements import Improvements
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.settling import LEAST_GAIN, Settling, can_shift, move_seconds
from meshinfer.planning.search.stage_hosts import REQUESTS_PER_MOVE
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Seat

log = logging.getLogger(__name__)

LEAST_PIPELINE_GAIN = 1.2
"""Minimum speed-up for re-splitting a measured pipeline whose request sizes are known.

It is lower than `LEAST_GAIN`, because a mean prompt length understates the pipeline overlap of long prompts.
"""
PLAN_SECONDS = 20.0
"""Interval between searches for a faster placement while none has been found.

A search runs sooner if a node's speed or the request sizes change, if a node joins or finishes measuring its speed, or
if a link improves.
"""
QUIET_SECONDS = 6.0
"""Minimum time without sessions before an instance counts as idle for a move. Gossip shows sessions up to 4 s late."""
BUSY_PRICE = 2.0
"""A move for a small speed-up interrupts responses only once slowness has cost this multiple of the move's time."""


@dataclass(slots=True)
class _Watched:
    """The state kept between evaluations of whether to move an instance."""

    seats: tuple[Seat, ...]
    placed_in: Topology
    """The topology when these seats were first seen. It is the baseline for detecting new nodes and faster links."""
    look_at: float
    lost_seconds: float = 0.0
    """The time that sessions would have saved on the faster placement."""
    quiet_since: float | None = None
    """Since when the instance has been idle while a new node or a faster link is available."""
    facts: object = None
    """The inputs of the last search for a faster placement. If they change, the next search runs before `plan_at`."""
    plan_at: float = 0.0


def _is_measured_pipeline(prediction: Prediction) -> bool:
    return len(prediction.stages) > 1 and prediction.is_measured


def gain(instance: Instance, running: Prediction, other: Prediction) -> float:
    """Return the speed-up of `other` over `running`.

    The result is capped using the instance's measured step times, because predictions for unmeasured nodes are
    pessimistic.
    """
    if _is_measured_pipeline(running) and 2 * running.ttft_seconds > running.request_seconds:
        # Prefill dominates, but seats report only decode steps, so use the prediction alone.
        return running.objective_seconds / other.objective_seconds
    steps = [report.step_seconds if report else 0.0 for report in instance.reports]
    stages = math.fsum(max(steps[index] for index in stage) for stage in instance.placement.stages)
    hops = math.fsum(hop.seconds for hop in running.hops if not hop.assumed)
    return min(running.objective_seconds / other.objective_seconds, (stages + hops) / other.tpot_seconds)


@dataclass(frozen=True, slots=True)
class _Faster:
    """The plans that are clearly faster than the running placement, best first, with the best plan's gain and cost."""

    plans: Sequence[Plan]
    gain: float
    fetch_seconds: float
    """Time to bring the weights and the running sessions' KV caches to the best placement."""
    can_wait: bool
    """Whether the gain is small enough that the move can wait until the instance is idle."""


class SlowPlacements:
    """Finds faster placements for the instances whose elected planner is this node."""

    def __init__(self, this_node: ThisNode, planner: PlannerService) -> None:
        self._this_node = this_node
        self._planner = planner
        self._candidates = NextPlacements(this_node)
        self._watched: dict[InstanceId, _Watched] = {}
        self._met: set[NodeId] = set()

    def observe(self, instances: Sequence[Instance]) -> None:
        """Track the instances in the view. Every node does so, because any node may become the planner."""
        self._watched = {each.instance_id: self._watch(each) for each in instances}
        self._met.update(self._this_node.mesh.topology().by_id)

    def look_soon(self) -> None:
        """Look for faster placements at the next tick. Call it when the mesh changes, or wakes from its idle state."""
        for watched in self._watched.values():
            watched.look_at = min(watched.look_at, next_tick(LOOK_SECONDS))

    def look_at(self, instance: Instance) -> float:
        """When to look for a faster placement of `instance` next. Infinite if this node may not move it."""
        watched = self._watched[instance.instance_id]
        if self._is_movable(instance):
            return watched.look_at
        watched.quiet_since = None
        return math.inf

    def _watch(self, instance: Instance) -> _Watched:
        seats, watched = instance.placement.seats, self._watched.get(instance.instance_id)
        if watched is None or watched.seats != seats:
            mesh, own = self._this_node.mesh.topology(), self._this_node.node_id
            if own not in instance.placement.node_ids and not self._met.issuperset(instance.placement.node_ids):
                # This node has just joined and may be the elected planner. Remove it from the baseline topology, so
                # that it counts as a new node to which the instance could move.
                mesh = mesh.without({own})
            return _Watched(seats, mesh, next_tick(LOOK_SECONDS))
        if instance.sessions:
            watched.quiet_since = None
        return watched

    def _is_movable(self, instance: Instance) -> bool:
        node, placement = self._this_node, instance.placement
        return (
            instance.state == "ready"
            and not placement.is_fixed
            and not placement.embedder  # an embedder gets more instances instead of moving
            # A lone node may change its engine or devices.
            and (len(node.staying()) > 1 or len(node.own_card().engine_devices) > 1)
            and node.plans_for(placement.model_id)
            and not self._planner.known.is_extra(instance)
        )

    async def proposal(self, instance: Instance, backoff: MoveBackoff) -> MoveProposal | None:
        """Add up the time that sessions lose on this placement, and propose a move once it exceeds the move's cost."""
        if (watched := self._watched.get(instance.instance_id)) is None:
            return None
        now, topology, placement = trio.current_time(), self._this_node.mesh.topology(), instance.placement
        watched.look_at = next_tick(tick_seconds(LOOK_SECONDS))
        better = Improvements.between(watched.placed_in, topology, placement)
        is_present = topology.by_id.keys() >= {*placement.node_ids}
        if not instance.sessions and not (better and is_present and is_measured(topology, placement)):
            watched.quiet_since = None
            return None
        if not instance.sessions and watched.quiet_since is None:
            watched.quiet_since = now
            self._this_node.dormancy.note_activity()  # an idle mesh would measure its links too slowly
        quiet_since = now if watched.quiet_since is None else watched.quiet_since
        own = (topology.by_id[node] for node in placement.node_ids if node in topology.by_id)
        speeds = [(card.devices, card.slowdown, card.group_delays) for card in own] if instance.sessions else []
        measured = {card.node_id for card in topology.nodes if card.main_device.speeds}
        facts = measured, typical_sizes(topology, placement.model_id), speeds, better
        if facts == watched.facts and now < watched.plan_at:
            return None
        # Replan an idle instance often at first, because a new link's speed estimates take a minute to settle. The
        # interval then grows with the idle time.
        interval_seconds = PLAN_SECONDS if instance.sessions else max(QUIET_SECONDS, (now - quiet_since) / 4)
        watched.facts, watched.plan_at = facts, now + interval_seconds
        if (faster := await self._faster(instance, better)) is None:
            if instance.sessions:
                watched.lost_seconds = 0.0
            return None
        price_seconds = backoff.price_seconds(faster.fetch_seconds, now)
        if instance.sessions:
            watched.plan_at = now
            watched.lost_seconds += LOOK_SECONDS * (1 - 1 / faster.gain)
            is_due = watched.lost_seconds >= price_seconds * (BUSY_PRICE if faster.can_wait else 1)
        else:
            watched.plan_at = quiet_since + max(QUIET_SECONDS, price_seconds - watched.lost_seconds)
            is_due = now >= watched.plan_at

        def start() -> None:
            watched.lost_seconds = 0.0
            if not instance.sessions:
                watched.placed_in = topology  # so that a failed move is not retried while the model is idle

        reason = f"that is {faster.gain:.1f} times as fast"
        return MoveProposal(faster.plans, faster.fetch_seconds, reason, start) if is_due else None

    async def _faster(self, instance: Instance, better: Improvements) -> _Faster | None:
        node, placement = self._this_node, instance.placement
        if not node.plans_for(placement.model_id):
            return None
        card = await node.with_draft((await node.model_cards.get(placement.model_id)).card, placement.draft)
        topology = with_memory_of(node.mesh.topology(), instance.instance_id)
        if card.digest != placement.model_digest or not topology.by_id.keys() >= {*placement.node_ids}:
            return None
        unmeasured = {
            each.node_id
            for each in topology.nodes
            if not any(has_speeds(each, device) for device in each.engine_devices)
        }
        replicas = {each for other in node.instances_of(placement.model_id) for each in other.placement.node_ids}
        unsteady = node.mesh.doubtful().union(self._planner.node_waits.absences().returning(trio.current_time()))
        unsteady |= self._planner.failing_nodes(instance.instance_id)
        left_out = (unsteady | node.mesh.out_of_reach() | unmeasured | replicas) - {*placement.node_ids}
        workload = Workload(placement.context_tokens, placement.concurrency, images=placement.vision)
        constraints = Constraints.like(placement)
        among, settling = topology.without(left_out), Settling(placement, leaves_room=True, is_for_speed=True)
        preview = await self._candidates.preview(among, card, workload, constraints, settling=settling)
        running = predict_placement(placement, topology, card, preview.recent_workload or workload)
        is_recut = preview.recent_workload is not None and _is_measured_pipeline(running)
        stays_whole = is_recut and len(preview.plans[0].placement.stages) == 1
        gains = [
            (each, gain(instance, running, each.prediction))
            for each in preview.plans
            if each.prediction and each.placement != placement and not uses_any(each.placement, topology.blocked)
            if each.placement.engines == DEFAULT_ALONE or is_measured(topology, each.placement)
            if not stays_whole or len(each.placement.stages) == 1
        ]
        tokens = max((report.cached_tokens for report in instance.reports if report), default=0)
        if not instance.sessions and (sizes := recent_sizes(topology, placement.model_id)):
            # Include a recent conversation's KV cache in the move's cost, because the conversation will probably
            # continue.
            tokens = sizes.cached_tokens + sizes.prompt_tokens

        def fetch_seconds(plan: Plan) -> float:
            return move_seconds(placement, plan.placement, topology, card, tokens)

        is_delayed = any(group_delay_seconds([topology.by_id[each] for each in at.nodes]) for at in running.stages)
        least_gain = LEAST_PIPELINE_GAIN if is_recut or is_delayed else LEAST_GAIN

        def follows_mesh(plan: Plan, times: float) -> bool:
            """Whether `plan` uses a new node or a faster link, and its speed-up `times` justifies the move's cost."""
            moves_cut = can_shift(placement) and can_shift(plan.placement)
            return (
                better.benefit(placement, plan.placement)
                and times >= (least_gain if moves_cut else LEAST_PIPELINE_GAIN)
                and is_measured(topology, placement)
                and worth_moving(
                    running.objective_seconds, plan.objective_seconds + fetch_seconds(plan) / REQUESTS_PER_MOVE
                )
            )

        clear = [each for each in gains if (instance.sessions and each[1] >= least_gain) or follows_mesh(*each)]
        if not clear:
            return None
        # Among nearly equally fast placements, choose the one that needs the least time to transfer files and KV
        # caches.
        first = clear[0][0].objective_seconds
        equal = (each for each in clear if not worth_moving(each[0].objective_seconds, first))
        best, times = min(equal, key=lambda each: fetch_seconds(each[0]) // MOVE_SECONDS)
        return _Faster(
            [best, *(each for each, _ in clear if each is not best)], times, fetch_seconds(best), times < least_gain
        )
