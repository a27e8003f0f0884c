"""Derives the instances and their states from the cards of the live nodes. Pure.

No node owns the state of an instance. Each node announces its own seats, and every node derives the same state:

    broken    a seat failed or was cut, or the node of a seat is not alive
    placing   all nodes are alive, but a seat is not announced yet
    loading   all seats are announced, but not all are ready
    ready     all seats are announced ready in the same epoch

The first matching state applies. The card of a dead node no longer counts, so its instances break on every node at
once.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Literal

from meshinfer.base.errors import OutOfMemory, UnknownInstance
from meshinfer.base.ids import InstanceId, NodeId, instance_id_for
from meshinfer.models.engine_crashes import is_start_crash
from meshinfer.topology.card import SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement

AHEAD = 0
"""The special epoch number of seats that are preloaded for the next epoch while the current one still serves.

Such seats belong to no instance yet.
"""
InstanceState = Literal["placing", "loading", "ready", "broken"]
"""The state of an instance, as defined in the module docstring.

Cards of different nodes arrive in any order, so a missing seat of a live node is not in itself a failure. If the seat
stays missing, the other nodes mark their own seats as `cut`, which breaks the instance
(`seats.held_seat.MISSING_GRACE_SECONDS`).
"""


@dataclass(frozen=True, slots=True)
class Instance:
    """The state of an instance (a model placed on nodes) in its newest epoch, as derived from the nodes' cards."""

    instance_id: InstanceId
    epoch: int
    placement: Placement
    state: InstanceState
    progress: float
    """Loading progress from 0 to 1. Seats load in parallel, so this is the progress of the slowest seat."""
    reports: tuple[SeatReport | None, ...]
    """The report of each seat of the placement, or None for a seat that no live node announces."""
    error: str = ""
    error_code: str = ""
    """The `MeshinferError.code` of `error`, as the failed seat reported it (`SeatReport.error_code`)."""
    superseded: frozenset[tuple[int, str]] = frozenset()
    """The (epoch, placement id) of each superseded placement that is intact and still has sessions.

    Such placements remain after a network partition in which each side placed the instance.
    """

    @property
    def error_reason(self) -> str:
        """A machine-readable reason for the instance's error, for `MeshinferError.reason`."""
        if is_start_crash(self.error):
            return "start_crash"
        return "memory" if self.error_code == OutOfMemory.code else "load_failed" if self.error_code else ""

    @property
    def failed_node_id(self) -> NodeId | None:
        """The node on which `error` has occurred."""
        reports = zip(self.placement.seats, self.reports, strict=True)
        failed = (
            seat for seat, report in reports if report and report.state == "failed" and report.error == self.error
        )
        return next((seat.node_id for seat in failed), None)

    @property
    def missing(self) -> tuple[NodeId, ...]:
        """Nodes that do not announce their seat."""
        return tuple(
            seat.node_id for seat, report in zip(self.placement.seats, self.reports, strict=True) if report is None
        )

    @property
    def sessions(self) -> int:
        """Number of running or queued sessions, as announced by the instance's nodes up to a few seconds ago."""
        return max((report.sessions for report in self.reports if report is not None), default=0)

    @property
    def seconds_left(self) -> int:
        """Estimated time until the instance is loaded. 0 if it is not loading, or its slowest seat has no estimate."""
        reports = [report for report in self.reports if report is not None]
        is_known = any(report.seconds_left for report in reports if report.progress == self.progress)
        return max(report.seconds_left for report in reports) if is_known and self.state == "loading" else 0

    @property
    def has_uncommitted_seats(self) -> bool:
        """Whether a seat is missing or only leased. If the planner is lost now, the instance stays incomplete."""
        return any(report is None or report.state == "leased" for report in self.reports)

    def others_load(self, seat_index: int) -> bool:
        """Whether any other seat than `seat_index` is announced and has not loaded its layers yet."""
        others = (report for index, report in enumerate(self.reports) if index != seat_index)
        return any(report is not None and report.state in {"leased", "loading"} for report in others)


def instances(topology: Topology, strangers: Collection[NodeId] = ()) -> tuple[Instance, ...]:
    """Derive all instances from the seats that live nodes announce, each in its newest epoch, sorted by id.

    `strangers` are nodes that this node has not seen yet (`UnseenNodes`); they do not count as lost.

    If two planners each saw half of the mesh, two placements may claim the same epoch of an instance. Then the lower
    placement id wins on every node, and the nodes of the losing placement free their seats once their sessions have
    ended. A placement that is only leased displaces no committed one of its epoch, and no intact older one: a node that
    was cut off may return with the lease of a failover that it could not complete.
    """
    placements: dict[tuple[InstanceId, int], dict[str, Placement]] = defaultdict(dict)
    committed: set[tuple[InstanceId, int, str]] = set()
    for card in topology.nodes:
        held = {placement.placement_id: placement for placement in card.placements}
        for seat in card.seats:
            placement = held.get(seat.placement_id)
            # Trust a card only about its own node's seats, and only in placements that cover the whole model. An
            # invalid card then cannot hide a valid instance.
            if placement and not is_ahead(seat) and _holds(card.node_id, seat, placement):
                placements[seat.instance_id, seat.epoch][seat.placement_id] = placement
                if seat.state != "leased":
                    committed.add((seat.instance_id, seat.epoch, seat.placement_id))
    claims: dict[InstanceId, list[tuple[int, str]]] = defaultdict(list)
    for (instance_id, epoch), rivals in placements.items():
        claims[instance_id] += [(epoch, placement_id) for placement_id in rivals]

    def derived(instance_id: InstanceId, epoch: int, placement_id: str) -> Instance:
        return _derive(topology, instance_id, epoch, placements[instance_id, epoch][placement_id], strangers)

    found: list[Instance] = []
    for instance_id in sorted(claims):
        ranked = sorted(
            claims[instance_id], key=lambda claim: (-claim[0], (instance_id, *claim) not in committed, claim[1])
        )
        winner = next((claim for claim in ranked if (instance_id, *claim) in committed), ranked[0])
        instance = derived(instance_id, *winner)
        if winner != ranked[0] and instance.state not in ("ready", "loading"):
            instance = derived(instance_id, *(winner := ranked[0]))
        superseded = frozenset(
            (epoch, placement_id)
            for epoch, placement_id in claims[instance_id]
            if (epoch, placement_id) != winner
            and _serves(topology, instance_id, epoch, placements[instance_id, epoch][placement_id])
        )
        found.append(replace(instance, superseded=superseded) if superseded else instance)
    return tuple(found)


def unknown_instance(instance_id: str) -> UnknownInstance:
    return UnknownInstance(f"no instance {instance_id[:64]!r}", do="`meshinfer ps` lists the loaded models")


def keeping_order(instance: Instance) -> tuple[bool, int, bool, InstanceId]:
    """Sort key for a model's instances, the same on every node.

    The instance that sorts first serves requests when there is no parallel load, and stays loaded when all instances
    are idle.
    """
    is_first = instance.instance_id == instance_id_for(instance.placement.model_id)
    return not instance.placement.is_fixed, instance.placement.copy_depth, not is_first, instance.instance_id


def is_copy_of(copy: Placement, source: Placement) -> bool:
    """Whether `copy` is a replica that was added to `source` for speed: same weights, and a greater `copy_depth`."""
    is_same_model = (copy.model_id, copy.model_digest) == (source.model_id, source.model_digest)
    return is_same_model and not copy.is_fixed and copy.copy_depth > source.copy_depth


def can_stand_in(other: Instance, instance: Instance) -> bool:
    """Whether `other` can take over all work of `instance`.

    `instance` must be a copy that was added for speed, or run on a single node. It cannot be replaced if a user chose
    its nodes.
    """
    own, theirs = instance.placement, other.placement
    is_same_model = (own.model_id, own.model_digest) == (theirs.model_id, theirs.model_digest)
    is_replaceable = is_copy_of(own, theirs) or (len(own.seats) == 1 and not own.is_fixed)
    if not (is_same_model and is_replaceable) or other.instance_id == instance.instance_id:
        return False
    return other.state == "ready" and (own.embedder or theirs.serves(own.pool_tokens, images=own.vision))


def is_extra_among(instance: Instance, others: Iterable[Instance]) -> bool:
    """Whether the instance exists only to add speed.

    That is so if it is a copy of, or can be replaced by, a ready instance that precedes it in `keeping_order`. Both
    conditions are checked, because a copy's KV pool may have grown too large for any other instance to replace it.
    """
    earlier = (each for each in others if each.state == "ready" and keeping_order(each) < keeping_order(instance))
    return any(is_copy_of(instance.placement, each.placement) or can_stand_in(each, instance) for each in earlier)


def _holds(node_id: NodeId, report: SeatReport, placement: Placement) -> bool:
    index = report.seat_index
    return index < len(placement.seats) and placement.seats[index].node_id == node_id and placement.is_whole


def _derive(
    topology: Topology, instance_id: InstanceId, epoch: int, placement: Placement, strangers: Collection[NodeId]
) -> Instance:
    reports = tuple(report_of(topology, instance_id, epoch, placement, index) for index in range(len(placement.seats)))
    present = [report for report in reports if report is not None]
    failed = [report for report in present if report.state in {"failed", "cut"}]
    progress = min(report.progress if report else 0.0 for report in reports)
    state: InstanceState
    if failed or any(node not in topology.by_id and node not in strangers for node in placement.node_ids):
        state = "broken"
    elif len(present) < len(reports):
        state = "placing"
    elif all(report.state == "ready" for report in present):
        state = "ready"
    else:
        state = "loading"
    # Prefer the error of the seat that failed: the other seats were only cut as a consequence.
    cause = min(failed, key=lambda report: (report.state != "failed", not report.error_code), default=None)
    error, code = (cause.error, cause.error_code) if cause else ("", "")
    return Instance(instance_id, epoch, placement, state, progress, reports, error, code)


def _serves(topology: Topology, instance_id: InstanceId, epoch: int, placement: Placement) -> bool:
    """Whether a placement still serves requests: all its seats are ready, and at least one has sessions."""
    reports = [report_of(topology, instance_id, epoch, placement, index) for index in range(len(placement.seats))]
    is_whole = all(report is not None and report.state == "ready" for report in reports)
    return is_whole and any(report is not None and report.sessions for report in reports)


def is_ahead(report: SeatReport) -> bool:
    """Whether a reported seat only preloads its layers for the instance's next epoch."""
    return report.epoch == AHEAD


def report_of(
    topology: Topology, instance_id: InstanceId, epoch: int, placement: Placement, index: int
) -> SeatReport | None:
    """The report of a seat from its own node's card; None if the node is not alive or does not announce the seat."""
    card = topology.by_id.get(placement.seats[index].node_id)
    if card is None:
        return None
    for seat in card.seats:
        key = (seat.instance_id, seat.epoch, seat.placement_id, seat.seat_index)
        if key == (instance_id, epoch, placement.placement_id, index):
            return seat
    return None


STRANGER_SECONDS = 3.0
"""Grace period before a node counts as lost if a placement names it but its own card has never arrived.

It exceeds the 2 s interval at which a node sends its card to nodes that lack it. The grace period delays a necessary
repair only if the planner joined after the node was lost.
"""


class UnseenNodes:
    """Grace period for nodes that appear in a placement before their own cards have arrived.

    When a node joins, or two meshes merge, it may receive the card of one seat's node a few gossip rounds before those
    of the others. Those nodes are not in its view yet, but they are not lost either. Without a grace period, this node
    would repair a healthy instance if it is the elected planner. So a node that has never been alive in this view
    counts as a stranger for `STRANGER_SECONDS` before it counts as lost.
    """

    def __init__(self) -> None:
        self._seen: AbstractSet[NodeId] = frozenset()
        """Nodes that are alive, or that were once seen alive and still appear in a placement."""
        self._strangers: dict[NodeId, float] = {}
        """Nodes that this node has never seen alive, with the time when each first appeared in a placement."""
        self._derived: tuple[Topology, AbstractSet[NodeId], tuple[Instance, ...]] | None = None

    def instances_in(self, topology: Topology, now: float) -> tuple[Instance, ...]:
        """Derive the instances, not counting yet unseen nodes as lost. Cached, as many tasks ask after each change."""
        strangers, last = self.strangers(topology, now), self._derived
        if last is None or last[0] is not topology or last[1] != strangers:
            last = self._derived = topology, strangers, instances(topology, strangers)
        return last[2]

    def strangers(self, topology: Topology, now: float) -> AbstractSet[NodeId]:
        """The nodes that appear in a placement, have never been seen alive, and are still within their grace period."""
        live = topology.by_id.keys()
        named = set(_named(topology))
        self._seen = live | (self._seen & named)
        self._strangers = {node: self._strangers.get(node, now) for node in named - self._seen}
        return {node for node, named_at in self._strangers.items() if now < named_at + STRANGER_SECONDS}

    def next_wakeup(self, now: float) -> float:
        """When the next node whose card has never arrived will count as lost; infinite if there is no such node."""
        lost_at = (named_at + STRANGER_SECONDS for named_at in self._strangers.values())
        return min((at for at in lost_at if at > now), default=math.inf)


def _named(topology: Topology) -> Iterable[NodeId]:
    return (seat.node_id for card in topology.nodes for placement in card.placements for seat in placement.seats)
