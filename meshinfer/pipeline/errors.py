"""The error with which a runner's engine thread reports that its pipeline cannot continue."""

from __future__ import annotations

from meshinfer.base.errors import PeerLost
from meshinfer.wire.messages import ChannelRole


class PipelineBroken(PeerLost):
    """Another seat of this instance, or the channel to that seat, is lost, so no session can continue."""

    def __init__(self, role: ChannelRole, seat: int, reason: str, *, unanswered: bool = False) -> None:
        """`unanswered` means that the seat was dialled and did not respond at all."""
        self.role: ChannelRole = role
        self.seat = seat
        self.why = reason
        self.unanswered = unanswered
        super().__init__(f"seat {seat} is lost ({role}): {reason}", do="place the instance again")
