"""Assigns the roles of a fault scenario to nodes, in the simulation and on real agents."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from meshinfer.base.ids import NodeId
from meshinfer.node.election import elect
from meshinfer.topology.placement import Placement, Seat
from tests.tools.chaos import BETWEEN, OF_RUNNERS, Fault, Part, Scenario, holder_now


@dataclass
class Roles:
    """The roles of the nodes in one run."""

    scenario: Scenario
    placement: Placement
    """The placement before any fault."""
    epoch: int
    """The epoch of `placement`."""
    live: Callable[[], Collection[NodeId]]
    """The nodes that run now, including stopped ones."""
    placements: Callable[[], Iterable[tuple[int, Placement]]]
    """Epoch and placement of the instances that the origin sees now."""
    runs: Callable[[NodeId], bool]
    """Whether a node has a runner that can be hit."""
    origin: NodeId | None = None
    """The first client's origin; None until it is chosen."""
    lost: Seat | None = None
    """The seat of the first node that was hit."""
    backup: NodeId | None = None
    """The node with the replica of the middle stage, before any fault."""

    @property
    def seats(self) -> list[NodeId]:
        return [seat.node_id for seat in self.placement.seats]

    def players(self, part: Part) -> list[NodeId]:
        """The nodes that have this role now."""
        seats, live = self.seats, self.live()
        match part:
            case "origin":
                return [node for node in live if node == self.origin]
            case "first":
                return seats[:1]
            case "middle":
                return seats[1:-1] or seats[-1:]
            case "last":
                return seats[-1:]
            case "planner":
                return list(elect(self.placement.model_id, live)[:1])
            case "holder":
                return seats
            case "backup":
                return [self.backup] if self.backup else []
            case "bystander":
                return [node for node in live if node not in seats and node != self.origin]
            case "replacement":
                if self.lost is None or self.origin not in live:
                    return []
                return [holder_now(self.lost, placed) for epoch, placed in self.placements() if epoch > self.epoch]

    def targets(self, fault: Fault) -> list[NodeId]:
        """The nodes that the fault can hit now."""
        players = self.seated(fault.part) if fault.deed in BETWEEN else self.players(fault.part)
        live = self.live()
        return [node for node in players if node in live and (fault.deed not in OF_RUNNERS or self.runs(node))]

    def seated(self, part: Part) -> list[NodeId]:
        """The nodes that have this role and a seat, so that there is a next seat."""
        return [node for node in self.players(part) if node in self.seats]

    def after(self, node: NodeId) -> NodeId:
        """The node with the next seat; after the last seat, the node with the first."""
        seats = self.seats
        return seats[(seats.index(node) + 1) % len(seats)]

    def hit_by(self, faults: Iterable[Fault]) -> set[NodeId]:
        """All nodes that the faults may hit, including the other ends of cuts and all possible replacements."""
        hit: set[NodeId] = set()
        for fault in faults:
            hit.update(self.players(fault.part))
            if fault.deed in BETWEEN:
                hit.update(self.after(node) for node in self.seated(fault.part))
            if fault.part == "replacement":
                hit |= set(self.live()).difference(self.seats)
        return hit

    def strike(self, node: NodeId) -> None:
        """Record that this node is about to be hit."""
        if self.lost is None:
            self.lost = next((seat for seat in self.placement.seats if seat.node_id == node), None)

    def ends(self, client: str) -> str:
        """The result that a client must get. The scenario specifies it for the first client. If that one must fail, the
        others may fail too, depending on when they ask.
        """
        return "either" if client != "first" and self.scenario.ends == "error" else self.scenario.ends
