"""The events and effects of the membership state machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshinfer.base.ids import NodeId

MemberState = Literal["alive", "suspect", "distant", "dead", "left"]
"""A neighbour's state in the failure detector. `mesh.membership` describes each one."""

# --- events -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Connected:
    """The first connection to `node` was established; the handshake proved its identity."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The last connection to `node` was lost."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class RedialFailed:
    """None of the known addresses of `node` accepted a connection."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class PingSent:
    node: NodeId


@dataclass(frozen=True, slots=True)
class PingAnswered:
    node: NodeId
    seconds: float = 0.0
    """The round-trip time of the answered ping."""


@dataclass(frozen=True, slots=True)
class OthersReach:
    """An indirect probe succeeded: the node `by` has just received a ping reply from the suspect `node`."""

    node: NodeId
    by: NodeId


@dataclass(frozen=True, slots=True)
class OthersDoNot:
    """An indirect probe failed: none of the asked nodes reaches the suspect `node`, or there was no node to ask."""

    node: NodeId
    unanswered: int
    """Number of nodes that ignored the indirect probe request, which suggests that this node itself is cut off."""


@dataclass(frozen=True, slots=True)
class Blamed:
    """Inference traffic suggests that `node` has failed: a channel to it broke, or its pipeline step was late."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Overloaded:
    """Other programs leave `node` or this node hardly any processor time, so replies between the two are late."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class CardHeard:
    """The newest card of `node` arrived, directly or through other nodes."""

    node: NodeId
    incarnation: int
    leaving: bool


@dataclass(frozen=True, slots=True)
class Accused:
    """The node `by` announced its complete list of suspects, as (node id, last known incarnation) pairs."""

    by: NodeId
    suspects: tuple[tuple[NodeId, int], ...]


@dataclass(frozen=True, slots=True)
class SuspectedOurselves:
    """Another node suspects this node. The fault may be local, so this node's timeouts are briefly stretched."""


@dataclass(frozen=True, slots=True)
class Late:
    """This node's event loop stalled for `seconds`."""

    seconds: float


@dataclass(frozen=True, slots=True)
class TimePassed:
    """A timer event, on which the failure detector checks its timeouts. Due at `Membership.next_wakeup`."""


EventOfNode = (
    Connected
    | Disconnected
    | RedialFailed
    | PingSent
    | PingAnswered
    | OthersReach
    | OthersDoNot
    | Blamed
    | Overloaded
    | CardHeard
)
Event = EventOfNode | Accused | SuspectedOurselves | Late | TimePassed

# --- effects ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StateChanged:
    node: NodeId
    before: MemberState | None
    """The previous state, or None if the node was not a member."""
    after: MemberState
    cause: str


@dataclass(frozen=True, slots=True)
class LinkDoubted:
    """Other nodes reach the suspect `node`, so only the link to it is broken, and placements should avoid that link."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Redial:
    """Try all addresses of `node` at once. The result is `Connected` or `RedialFailed`."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Probe:
    """Ping `node` at once, ahead of its schedule."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class AskOthers:
    """Have some members ping `node`. The result is `OthersReach` from the first that succeeds, or `OthersDoNot`."""

    node: NodeId


Effect = StateChanged | LinkDoubted | Redial | Probe | AskOthers
