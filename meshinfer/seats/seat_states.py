"""The roles and states of a seat, and the tables of their transitions. Pure.

The role says what a seat is for. The state says how far it has come:

               commit            layers loaded          channels open
    leased ─────────────▶ loading ─────────────▶ linking ─────────────▶ ready
      │                      │                      ▲                     │
      │ lease lapsed         │ runner failed        │ next epoch          │ another seat
      │ or released          ▼                      │ committed           │ was lost
      │                    failed                   └─────── cut ◀────────┘
      │                      │ after 5 s                      │ unrepaired, or when its memory is needed
      ▼                      ▼                                ▼
    (gone)                 (gone)                           (gone)

`linking`: the runner opens its channels to other seats. `cut`: the instance broke, and the layers stay in memory for
its next epoch. A seat can also be cut while it is loading; the loading then continues. A seat whose role has no
channels waits in `linking` until an epoch takes its runner over. A new role also needs rows in `instance_changes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from meshinfer.topology.card import SeatState

SeatRole = Literal["serving", "superseded", "ahead", "standby", "helping"]
"""
serving     part of an epoch of its instance
superseded  a partition has healed and another placement has won; the seat only finishes its sessions
ahead       loaded for the next epoch while the present one continues without it
standby     loaded in case another node's seat is lost (`seats.standbys`)
helping     loaded for the shared prefills of another node's instance (`seats.helping`)
"""
SeatEvent = Literal["commit", "loaded", "linked", "cut", "fail", "supersede", "reinstate"]


@dataclass(frozen=True, slots=True)
class RoleTraits:
    """How this node treats the seats of a role."""

    is_promised: bool = False
    """Whether the seat's memory is reserved, so that no other seat may take it unless the instance breaks."""
    is_announced: bool = False
    """Whether the seat is published on this node's card, and reacts to gossiped changes of its instance."""
    has_channels: bool = False
    is_expendable: bool = False
    """Whether the runner is killed as soon as another program needs its memory.

    It is also the first to be killed when another seat needs memory.
    """


ROLES: Mapping[SeatRole, RoleTraits] = {
    "serving": RoleTraits(is_promised=True, is_announced=True, has_channels=True),
    "superseded": RoleTraits(is_announced=True, has_channels=True),
    "ahead": RoleTraits(is_promised=True, is_announced=True),
    "standby": RoleTraits(is_expendable=True),
    "helping": RoleTraits(is_expendable=True),
}

NEXT_STATE: Mapping[SeatState, Mapping[SeatEvent, SeatState]] = {
    "leased": {"commit": "loading", "fail": "failed"},
    "loading": {"loaded": "linking", "cut": "cut", "fail": "failed"},
    "linking": {"linked": "ready", "cut": "cut", "fail": "failed"},
    "ready": {"supersede": "ready", "reinstate": "ready", "cut": "cut", "fail": "failed"},
    "cut": {"fail": "failed"},
    "failed": {},
}
"""The state transitions of a seat.

A state ignores the events that its row lacks. A seat can end in any state. No transition leads from `cut` back into
service: the next epoch creates a new seat, which takes over the runner.
"""

NEXT_ROLE: Mapping[tuple[SeatRole, SeatEvent], SeatRole] = {
    ("serving", "supersede"): "superseded",
    ("superseded", "reinstate"): "serving",
    ("superseded", "cut"): "serving",
}
"""The role transitions of a seat. An event that is not listed leaves the role unchanged."""
