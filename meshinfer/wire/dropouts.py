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
    """Sent to a node that was unreachable and is back: asks what happened to it `seconds_ago`."""

    seconds_ago: Annotated[float, finite(0)]


@dataclass(frozen=True, slots=True)
class LossCause:
    """A node's own explanation of why it was unreachable. `network` means that the node itself kept running."""

    cause: DropoutCause


@dataclass(frozen=True, slots=True)
class Dropout:
    """One period in which another node was unreachable. The times are on the observing node's monotonic clock."""

    node_id: NodeId
    lost_at: float
    cause: DropoutCause
    is_own_fault: bool = False
    """Whether `cause` applies to the observing node, for example because it slept, rather than to the lost node."""
    back_at: float | None = None

    def why(self, own_name: str) -> str:
        """Why the node was lost, as a clause for a message to users. `own_name` is the observing node's name."""
        return _CAUSES[self.cause].format(laptop=own_name if self.is_own_fault else "it")
