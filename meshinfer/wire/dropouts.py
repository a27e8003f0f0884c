"""Losses of laptops and their causes (`mesh.dropouts`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from meshinfer.base.bounds import finite
from meshinfer.base.ids import NodeId

WHY_LOST = "why-lost/1"

DropoutCause = Literal["asleep", "frozen", "overloaded", "ended", "network", "unknown"]

_CAUSES: dict[DropoutCause, str] = {
    "asleep": "{laptop} was asleep",
    "frozen": "{laptop} was suspended or frozen",
    "overloaded": "{laptop} was overloaded",
    "ended": "its agent ended abruptly",
    "network": "the network was interrupted, while both laptops were running",
    "unknown": "{laptop} stopped responding",
}


@dataclass(frozen=True, slots=True)
class WhyLost:
    """Observer → a node that is back: asks what happened to it when it was lost."""

    seconds_ago: Annotated[float, finite(0)]


@dataclass(frozen=True, slots=True)
class LossCause:
    """The reply to `WhyLost`. `network` means that nothing happened to the node itself."""

    cause: DropoutCause


@dataclass(frozen=True, slots=True)
class Dropout:
    """One loss of a neighbour. The times are on the observer's monotonic clock."""

    node_id: NodeId
    lost_at: float
    cause: DropoutCause
    is_own_fault: bool = False
    """Whether `cause` happened to the observer, and not to the neighbour."""
    back_at: float | None = None

    def why(self, own_name: str) -> str:
        """The cause as a clause, about the neighbour. `own_name` is that of the observer."""
        return _CAUSES[self.cause].format(laptop=own_name if self.is_own_fault else "it")
