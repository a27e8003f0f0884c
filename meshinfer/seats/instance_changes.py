"""Rules that decide what happens to a running seat when gossip shows that its instance has changed. Pure.

The first rule of `RULES` that applies decides. So a rule may assume that none of those above it applies.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.base.node_names import called
from meshinfer.node.instances import Instance
from meshinfer.seats.held_seat import HeldSeat

Decision = Literal["drop", "cut", "finish sessions", "promise again", "complete", "incomplete", "nothing"]
"""What to do with a running seat after its instance has changed.

- drop: stop the runner.
- cut: the epoch cannot continue, but the layers stay loaded for the next one.
- finish sessions: another placement has won, so this seat only finishes its sessions.
- promise again: the winning placement is gone, so this seat's memory is reserved again.
- complete, incomplete: record whether all seats of the instance are present.
"""


@dataclass(frozen=True, slots=True)
class SeatInView:
    """A running seat, and what this node sees of its instance."""

    seat: HeldSeat
    instance: Instance
    node_id: NodeId
    """The id of this node, which holds the seat."""
    not_lost: AbstractSet[NodeId]
    is_awaited: bool
    """Whether a newer epoch has leased the same layers on this node, so that it will reuse this seat's runner."""
    fits_again: bool
    """Whether enough memory is free to reserve this seat's memory again, after a rival placement had displaced it."""

    @property
    def is_ahead(self) -> bool:
        return self.seat.role == "ahead"

    @property
    def is_unused(self) -> bool:
        """Whether the epoch for which this seat preloaded its layers has been placed without this node."""
        return self.instance.epoch >= self.seat.begun_epoch and self.node_id not in self.instance.placement.node_ids

    @property
    def is_superseded(self) -> bool:
        """Whether another placement of the instance has won over this seat's after a network partition healed."""
        placement = (self.seat.key.epoch, self.seat.placement.placement_id)
        return placement in self.instance.superseded and self.seat.state == "ready" and not self.is_awaited

    @property
    def is_being_placed(self) -> bool:
        return self.instance.has_uncommitted_seats

    @property
    def has_newer_epoch(self) -> bool:
        return self.instance.epoch > self.seat.key.epoch

    @property
    def has_other_placement(self) -> bool:
        return self.instance.placement.placement_id != self.seat.placement.placement_id

    @property
    def gone(self) -> str:
        """The name of a lost node of the placement, or "" if none is lost."""
        return next((called(node) for node in self.seat.placement.node_ids if node not in self.not_lost), "")

    @property
    def has_lost_planner(self) -> bool:
        return self.seat.planner is not None and self.seat.planner not in self.not_lost


RULES: tuple[tuple[Callable[[SeatInView], object], Decision, str], ...] = (
    # Drop an unused preloaded seat only once the new epoch is fully committed. Until then, the planner may still try a
    # placement that uses the seat.
    (lambda it: it.is_ahead and it.is_unused and not it.is_being_placed, "drop", "epoch {new} does not use it"),
    (lambda it: it.is_ahead, "nothing", ""),
    (lambda it: it.is_superseded and it.is_being_placed, "nothing", ""),
    (lambda it: it.is_superseded, "finish sessions", ""),
    # Keep the layers loaded, because gossip may show the newer epoch before its commit arrives here. That commit may
    # reuse the layers. If it never comes, the next failover may.
    (
        lambda it: it.has_newer_epoch and (it.is_awaited or it.is_being_placed),
        "cut",
        "epoch {new} is about to take its place",
    ),
    # Keep the layers while the newer epoch is still loading on other nodes. The planner can then abandon that epoch and
    # use this node again.
    (lambda it: it.has_newer_epoch and it.instance.state != "ready", "cut", "epoch {new} is loading in its place"),
    (lambda it: it.has_newer_epoch, "drop", "epoch {new} took its place"),
    (lambda it: it.has_other_placement, "drop", "another placement of the same epoch won"),
    (lambda it: it.gone, "cut", "{gone} is gone"),
    (lambda it: it.instance.state == "broken", "cut", "another seat failed: {error}"),
    (
        lambda it: it.has_lost_planner and it.is_being_placed,
        "cut",
        "its planner was lost before all seats were committed",
    ),
    # Put a seat back into service after the placement that displaced it has gone. If another seat has leased its
    # memory, wait until that lease is committed or expires.
    (lambda it: it.seat.role == "superseded" and it.fits_again, "promise again", ""),
    (lambda it: not it.instance.missing, "complete", ""),
    (lambda _: True, "incomplete", ""),
)


def decide(it: SeatInView) -> tuple[Decision, str]:
    """What to do with the seat, and the reason."""
    _, decision, why = next(rule for rule in RULES if rule[0](it))
    return decision, why.format(new=it.instance.epoch, gone=it.gone, error=it.instance.error)
