"""The messages and the result of the Wi-Fi check (`mesh.links.wifi_check`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.ids import NodeId

TIMED_PING = "timed-ping"


@dataclass(frozen=True, slots=True)
class TimedPing:
    """A ping whose reply is delayed by `hold_seconds`, so that the caller's Wi-Fi radio can enter power saving."""

    hold_seconds: Annotated[float, between(0, 1)] = 0.0


@dataclass(frozen=True, slots=True)
class TimedReply:
    """The reply to a `TimedPing`. The times are on the callee's monotonic clock."""

    received_at: Annotated[float, finite(0)]
    sent_at: Annotated[float, finite(0)]
    late_seconds: Annotated[float, finite(0)]
    """How far the callee's event loop lagged during this ping. The caller discards the sample if the lag is large."""
    adapter: Annotated[str, sized(0, 64)]
    """The name of the Wi-Fi interface through which the callee reaches the caller. Empty for a wired link."""


@dataclass(frozen=True, slots=True)
class RadioReport:
    """The Wi-Fi check's result for one end of a link: the node's interface, and its delay from power saving."""

    node_id: NodeId
    adapter: str
    """The node's Wi-Fi adapter on this link. Empty for a cable."""
    doze_seconds: float = 0.0
    """The median delay of packets that waited for this radio to wake from power saving. 0 if it never sleeps."""


@dataclass(frozen=True, slots=True)
class WifiReport:
    """The Wi-Fi check's result for the link to one other node. At least one end of the link uses Wi-Fi."""

    own: RadioReport
    peer: RadioReport
    is_measured: bool = True
    """Whether the measurement is valid. False if other traffic disturbed it, or if the other node stopped replying."""
    pause_seconds: float = 0.0
    """The median length of the link's periodic pauses. 0 if it has none."""
    period_seconds: float = 0.0
