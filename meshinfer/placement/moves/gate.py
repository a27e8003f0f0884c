"""Decides whether and when a working instance may move, although nothing forces it to. Pure.

A move of a large model takes minutes, so an instance has at most one move pending. The first row that applies wins,
except that the last two take turns, because a model may stay reduced for good:

    kind     applies while                               decided by           due
    ───────  ──────────────────────────────────────────  ───────────────────  ─────────────────────────────────
    disk     it reads experts from disk after a loss     the disk's node      with each new set of steady nodes
    chosen   a user chose other seats, on present nodes  the first stage      when these nodes are steady
    restore  it has given something up for memory        the first stage      when `restorations` asks
    speed    otherwise                                   the elected planner  when `to_faster` asks

The elected planner cannot time a return: it may be the node that was away, and a node has no record of its own
absences. All kinds pass the same guards (`blocked_until`), and share the deciding node's `MoveBackoff` for the instance.
`voluntary` acts on the decision.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

from meshinfer.base.backoff import Backoff
from meshinfer.base.ids import NodeId
from meshinfer.failover.absences import STAY_SECONDS
from meshinfer.failover.next_placements import loaded_ahead
from meshinfer.node.instances import Instance
from meshinfer.planning.capacity.reductions import Merits
from meshinfer.planning.plan import Plan
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement

MoveKind = Literal["disk", "chosen", "restore", "speed"]
"""The kinds of move, the most urgent first."""

LOOK_SECONDS = 2.0
"""Polling interval for changes that raise no event: session counts, missed pings, recovery from a suspend."""
CALM_SECONDS = 3600.0
"""An instance's back-off between moves resets after this long without a move or a loss of capacity."""
RETRY_SECONDS = 20.0
"""Interval between attempts to move a model to the same nodes.

A retry can succeed because other programs may have freed memory. The interval doubles with each failed load, because a
load may read many GB.
"""
MOVE_SECONDS = 10.0
"""Fixed cost of a move, added to its transfer time. It covers starting runners and pausing responses."""


@dataclass(slots=True)
class MoveBackoff:
    """An instance's recent moves. Each move doubles the wait before the next move of any kind."""

    count: int = 0
    """How often the instance recently lost its preferred placement or some capacity, or was moved for speed."""
    at: float = -math.inf
    """When the instance's latest move or loss of capacity was counted."""
    is_away: bool = False
    tried: tuple[frozenset[NodeId], float] = frozenset(), -math.inf
    """The target nodes and the time of the latest attempt that did not move the instance."""
    failed_loads: int = 0
    is_on_disk: bool = False
    merits: Merits | None = None

    def observe(self, is_away: bool, now: float, *, is_on_disk: bool = False, merits: Merits | None = None) -> None:
        """Record whether the instance is off its preferred placement.

        Leaving that placement raises the back-off. So does each switch to disk, and each loss of capacity (`merits`).
        """
        if now >= self.at + CALM_SECONDS:
            self.count = 0
        has_lost = merits and self.merits and not (merits.has_all_of(self.merits) or merits.improves_on(self.merits))
        if (is_away and not self.is_away) or (is_on_disk and not self.is_on_disk) or has_lost:
            self.add_move(now)
            self.clear_attempts()
        self.is_away, self.is_on_disk, self.merits = is_away, is_on_disk, merits

    def add_move(self, now: float) -> None:
        self.count, self.at = self._recent(now) + 1, now

    def clear_attempts(self) -> None:
        self.tried, self.failed_loads = (frozenset(), -math.inf), 0

    @property
    def stay_seconds(self) -> float:
        """How long a returned node, or freed memory, must stay available before the instance moves onto it."""
        return Backoff(STAY_SECONDS).seconds(self.count - 1)

    def price_seconds(self, fetch_seconds: float, now: float) -> float:
        """The time that sessions must lose on a slow placement to justify a move with `fetch_seconds` of transfers."""
        return Backoff(MOVE_SECONDS).seconds(self._recent(now)) + fetch_seconds

    @property
    def retry_seconds(self) -> float:
        return Backoff(RETRY_SECONDS, CALM_SECONDS).seconds(self.failed_loads)

    def retry_at(self, nodes: frozenset[NodeId]) -> float:
        """When a move to `nodes` may be tried. Other nodes than in the last attempt may be tried at once."""
        return self.tried[1] + self.retry_seconds if nodes == self.tried[0] else -math.inf

    def _recent(self, now: float) -> int:
        return self.count if now < self.at + CALM_SECONDS else 0


@dataclass(frozen=True, slots=True)
class MoveView:
    """The state of the mesh from which this node decides whether an instance may move."""

    own: NodeId
    topology: Topology
    arrived_at: Mapping[NodeId, float]
    """When each live node entered the view."""
    doubtful: frozenset[NodeId] = frozenset()
    out_of_reach: frozenset[NodeId] = frozenset()
    is_resuming: bool = False
    moving: Collection[MoveKind] = ()
    """The kinds of the moves that this node is carrying out."""

    def stays(self, node: NodeId) -> bool:
        return node in self.topology.by_id and not self.topology.by_id[node].takes_nothing

    def responds(self, node: NodeId) -> bool:
        return node not in self.doubtful and node not in self.out_of_reach


class MoveReasons(NamedTuple):
    """The reasons to move an instance that cannot be derived from its placement alone."""

    chosen: Placement | None = None
    """The placement that a user chose, if the instance is not on it."""
    chosen_at: float = -math.inf
    """The earliest time at which the instance may return to the placement that a user chose."""
    speed_at: float = math.inf
    """When this node should next look for a faster placement."""
    is_reduced: bool = False
    """Whether this node should look for a placement with more memory."""


class NextMove(NamedTuple):
    kind: MoveKind
    at: float
    """When to plan the move, or to check again whether it is due. Infinite if only a change in the mesh matters."""
    nodes: frozenset[NodeId] = frozenset()
    """The nodes that the instance may move to. Empty for a move to a faster placement, which may use any node."""


class MoveProposal(NamedTuple):
    """The result of a search that found a move worth making."""

    plans: Sequence[Plan]
    """The candidate placements to move to, best first."""
    transfer_seconds: float
    """Time to bring the weights and the running sessions' KV caches to the best candidate."""
    reason: str
    """Why the instance moves, as a clause for the log."""
    on_start: Callable[[], None] = lambda: None
    is_still_due: Callable[[], bool] = lambda: True
    """Called when the new seats have loaded. If it returns False, the move is abandoned."""


def next_move(instance: Instance, reasons: MoveReasons, view: MoveView, backoff: MoveBackoff, now: float) -> NextMove:
    """Choose the instance's pending move, and the time at which this node should search for it."""
    if instance.placement.stands_in_for:
        move = _from_disk(instance.placement, view, backoff, now)
    elif reasons.chosen and all(map(view.stays, reasons.chosen.node_ids)):
        move = _to_chosen(instance.placement, reasons.chosen, view, backoff, now)
        move = move._replace(at=max(move.at, reasons.chosen_at))
    else:
        move = NextMove("speed", max(reasons.speed_at, backoff.retry_at(frozenset())))
        if reasons.is_reduced and move.at > now:
            nodes = frozenset(node for node in view.topology.by_id if view.stays(node) and view.responds(node))
            move = min(NextMove("restore", backoff.retry_at(nodes), nodes), move, key=lambda each: each.at)
    return move._replace(at=max(move.at, blocked_until(instance, move.kind, view, now)))


def blocked_until(instance: Instance, kind: MoveKind, view: MoveView, now: float) -> float:
    """Return `now` if the instance may move at once, and otherwise the time at which to check again."""
    nodes, kinds = instance.placement.node_ids, get_args(MoveKind)
    if (
        instance.state != "ready"
        or not all(map(view.stays, nodes))  # a node that leaves or pauses hands over its own seats
        or next(loaded_ahead(instance.instance_id, view.topology), None) is not None
        # Moves compete for the network and for memory, so wait for any running move that is at least as urgent.
        or any(kinds.index(other) <= kinds.index(kind) for other in view.moving)
    ):
        return math.inf
    return now + LOOK_SECONDS if view.is_resuming or not view.doubtful.isdisjoint(nodes) else now


def steady_at(running: Placement, chosen: Placement, arrived_at: Mapping[NodeId, float], backoff: MoveBackoff) -> float:
    """When the nodes of `chosen`, which are all live, will have been present long enough to move the model back."""
    since = [arrived_at[each] for each in chosen.node_ids if each not in running.node_ids]
    # After repeated moves, also wait from the time of the last one. Arrival times are not enough, because a node whose
    # runner keeps failing never leaves the mesh.
    if backoff.count > 1:
        since.append(backoff.at)
    return max(since, default=-math.inf) + backoff.stay_seconds


def _from_disk(running: Placement, view: MoveView, backoff: MoveBackoff, now: float) -> NextMove:
    if next((seat.node_id for seat in running.seats if seat.offload.disk_expert_layers), None) != view.own:
        return NextMove("disk", math.inf)
    due = {node: at + backoff.stay_seconds for node, at in view.arrived_at.items() if view.stays(node)}
    stayed = {node for node, at in due.items() if at <= now}.union(running.node_ids)
    steady = frozenset(filter(view.responds, stayed))
    grows_at = [at for node, at in due.items() if node not in stayed]
    return NextMove("disk", min([backoff.retry_at(steady), *grows_at]), steady)


def _to_chosen(running: Placement, chosen: Placement, view: MoveView, backoff: MoveBackoff, now: float) -> NextMove:
    if running.seats[0].node_id != view.own:
        return NextMove("chosen", math.inf)
    nodes = frozenset(chosen.node_ids)
    responds_at = now if all(map(view.responds, nodes)) else now + LOOK_SECONDS
    at = max(steady_at(running, chosen, view.arrived_at, backoff), backoff.retry_at(nodes), responds_at)
    return NextMove("chosen", at, nodes)
