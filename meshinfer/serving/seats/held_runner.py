"""A runner process that has been given a seat."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from meshinfer.planning.model_card import ModelCard
from meshinfer.serving.seats.held_seat import SeatKey
from meshinfer.serving.seats.runner_process import Runner
from meshinfer.serving.seats.vanished_origins import VanishedOrigins
from meshinfer.topology.placement import Placement
from meshinfer.wire.runner_control import Heartbeat


@dataclass(eq=False, slots=True)
class HeldRunner:
    """The runner of a seat. Rebinding gives the same process another seat, that of the next epoch."""

    key: SeatKey
    placement: Placement
    runner: Runner
    connecting: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the task that opens the channel which this seat dials."""
    card: ModelCard | None = None
    """The card of its model."""
    heartbeat: Heartbeat | None = None
    loads: bool = True
    """Its layers are not all in memory yet."""
    origins: VanishedOrigins = field(default_factory=VanishedOrigins)
    """The origins that have channels to this runner."""
    weight_bytes: int = 0
    """Memory of its arrays when it had loaded its layers; 0 until then."""
