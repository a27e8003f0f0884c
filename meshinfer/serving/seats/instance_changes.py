"""What happens to a running seat when the view of its instance has changed: a table. Pure.

The first rule of `RULES` that applies decides. So a rule may assume that none of those above it applies.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.serving.instances import Instance
from meshinfer.serving.seats.held_seat import HeldSeat

Decision = Literal["drop", "cut", "finish sessions", "promise again", "complete", "incomplete", "nothing"]
"""drop: end the runner. cut: the epoch cannot continue, and the layers stay for the next one. finish sessions: another
placement has won, and this one only finishes its sessions. promise again: that other one is gone. complete, incomplete:
whether all seats of the instance are there."""


@dataclass(frozen=True, slots=True)
class SeatInView:
    """A running seat, and what this node sees of its instance."""

    seat: HeldSeat
    instance: Instance
    node_id: NodeId
    """This node."""
    not_lost: AbstractSet[NodeId]
    is_awaited: bool
    """A newer epoch has leased the same layers here, so its commit will rebind this runner."""
    fits_again: bool
    """There is memory to promise to a seat that finishes its sessions."""

    @property
    def is_ahead(self) -> bool:
        return self.seat.role == "ahead"

    @property
    def is_unused(self) -> bool:
        """The epoch that this seat was loaded for is placed without this node."""
        return self.instance.epoch >= self.seat.begun_epoch and self.node_id not in self.instance.placement.node_ids

    @property
    def is_superseded(self) -> bool:
        """A partition has healed and the other placement won."""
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
        """The end of the id of a lost node of the placement, or nothing."""
        return next((node[-8:] for node in self.seat.placement.node_ids if node not in self.not_lost), "")

    @property
    def has_lost_planner(self) -> bool:
        return self.seat.planner is not None and self.seat.planner not in self.not_lost


RULES: tuple[tuple[Callable[[SeatInView], object], Decision, str], ...] = (
    # While the epoch that a seat was loaded ahead for is incomplete, its planner may still try a placement that uses it.
    (lambda it: it.is_ahead and it.is_unused and not it.is_being_placed, "drop", "epoch {new} does not use it"),
    (lambda it: it.is_ahead, "nothing", ""),
    (lambda it: it.is_superseded and it.is_being_placed, "nothing", ""),
    (lambda it: it.is_superseded, "finish sessions", ""),
    # Gossip may show the newer epoch before its commit arrives here. That commit may use the layers, and if it never
    # comes, the next repair may.
    (
        lambda it: it.has_newer_epoch and (it.is_awaited or it.is_being_placed),
        "cut",
        "epoch {new} is about to take its place",
    ),
    # A repair that still loads is abandoned if this node returns with its layers.
    (lambda it: it.has_newer_epoch and it.instance.state != "ready", "cut", "epoch {new} is loading in its place"),
    (lambda it: it.has_newer_epoch, "drop", "epoch {new} took its place"),
    (lambda it: it.has_other_placement, "drop", "another placement of the same epoch won"),
    (lambda it: it.gone, "cut", "node …{gone} is gone"),
    (lambda it: it.instance.state == "broken", "cut", "another seat failed: {error}"),
    (
        lambda it: it.has_lost_planner and it.is_being_placed,
        "cut",
        "its planner was lost before all seats were committed",
    ),
    # If the memory is promised to another seat, this one waits until that seat commits or lapses.
    (lambda it: it.seat.role == "superseded" and it.fits_again, "promise again", ""),
    (lambda it: not it.instance.missing, "complete", ""),
    (lambda _: True, "incomplete", ""),
)


def decide(it: SeatInView) -> tuple[Decision, str]:
    """What to do with the seat, and the reason."""
    _, decision, why = next(rule for rule in RULES if rule[0](it))
    return decision, why.format(new=it.instance.epoch, gone=it.gone, error=it.instance.error)
