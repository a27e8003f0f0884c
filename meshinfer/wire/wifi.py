"""The messages and the result of the Wi-Fi check (`mesh.links.wifi_check`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.ids import NodeId

TIMED_PING = "timed-ping"


@dataclass(frozen=True, slots=True)
class TimedPing:
    """A ping that asks the callee to delay its reply by `hold_seconds`, so that the caller's radio has time to doze."""

    hold_seconds: Annotated[float, between(0, 1)] = 0.0


@dataclass(frozen=True, slots=True)
class TimedReply:
    """The reply to a `TimedPing`. The times are on the callee's monotonic clock."""

    received_at: Annotated[float, finite(0)]
    sent_at: Annotated[float, finite(0)]
    late_seconds: Annotated[float, finite(0)]
    """How late the callee's event loop was when the request arrived, or when the reply left."""
    adapter: Annotated[str, sized(0, 64)]
    """The callee's Wi-Fi adapter towards the caller. Empty for a cable."""


@dataclass(frozen=True, slots=True)
class RadioReport:
    """One end of a link."""

    node_id: NodeId
    adapter: str
    """The node's Wi-Fi adapter on this link. Empty for a cable."""
    doze_seconds: float = 0.0
    """The median delay of the frames that waited for this radio to wake. 0 if it does not doze."""


@dataclass(frozen=True, slots=True)
class WifiReport:
    """The result for the link to one neighbour, with Wi-Fi at one end or both."""

    own: RadioReport
    peer: RadioReport
    is_measured: bool = True
    """False if requests or transfers ran meanwhile, or if the neighbour stopped replying."""
    pause_seconds: float = 0.0
    """The median length of the link's periodic pauses. 0 if it has none."""
    period_seconds: float = 0.0
