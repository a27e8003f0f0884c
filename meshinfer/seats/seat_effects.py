"""The actions on runner processes that the ledger (`seats.ledger`) can request."""

from __future__ import annotations

from dataclasses import dataclass

from meshinfer.seats.held_seat import SeatKey
from meshinfer.topology.placement import Placement


@dataclass(frozen=True, slots=True)
class StartRunner:
    """Start a runner process for this seat and have it load its layers."""

    key: SeatKey
    placement: Placement


@dataclass(frozen=True, slots=True)
class RebindRunner:
    """The runner of seat `old` becomes the runner of seat `key` in the next epoch, and keeps its layers."""

    old: SeatKey
    key: SeatKey
    placement: Placement


@dataclass(frozen=True, slots=True)
class EndRunner:
    """End the runner process of this seat, which frees its memory."""

    key: SeatKey
    reason: str
    at_once: bool = False
    """Kill the runner without a stop request: it is unresponsive, and waiting would only delay the repair."""


SeatEffect = StartRunner | RebindRunner | EndRunner
"""An action on a runner process, which `seats.runners` performs."""
