"""Retired parts of `serving.sessions`."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from meshinfer.planning.workload import Workload
from meshinfer.serving.instances import Instance
from meshinfer.serving.sessions.attempts import Attempts, TokenLog
from meshinfer.topology.placement import Placement

LESS_ROOM_SECONDS = 6.0


def reservation(self: Attempts, now: float) -> Workload:
    """The request's workload. `planner_client` tries smaller pools."""
    del now
    return self._request.workload


class TokenLogWithReservation(TokenLog):
    """A token log that also records the context and concurrency of its latest placement, as `reserved`."""

    reserved: Workload | None

    def __init__(
        self,
        emitted: list[int] | None = None,
        model_digest: str = "",
        reserved: Workload | None = None,
        instance: Instance | None = None,
    ) -> None:
        super().__init__([] if emitted is None else emitted, model_digest, instance)
        self.reserved = reserved

    def continue_on(self, placement: Placement) -> None:
        super().continue_on(placement)
        self.reserved = Workload(placement.context_tokens, placement.concurrency)
