"""The separate loops and the back-off that `serving.placement.moves` replaces."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from dataclasses import dataclass

from meshinfer.serving.placement.chosen_returns import ChosenReturns
from meshinfer.serving.placement.disk_failover import DiskFailovers
from meshinfer.serving.placement.move_gate import CALM_SECONDS, MOVE_SECONDS
from meshinfer.serving.placement.moves import VoluntaryMoves
from meshinfer.serving.placement.slow_placements import BUSY_PRICE, SlowPlacements


async def run_disk_returns(self: DiskFailovers) -> None:
    await VoluntaryMoves(self._node, self._planner, disks=self).run()


async def run_chosen_returns(self: ChosenReturns) -> None:
    await VoluntaryMoves(self._node, self._planner, chosen=self).run()


async def run_moves_for_speed(self: SlowPlacements) -> None:
    await VoluntaryMoves(self._this_node, self._planner, speed=self).run()


@dataclass(slots=True)
class Patience:
    """Accumulates the time that an instance's sessions lose on a slow placement, and decides when to move. Pure."""

    lost_seconds: float = 0.0
    moves: int = 0
    moved_at: float = 0.0

    def lose(self, seconds: float, gain: float, fetch_seconds: float, now: float, *, can_wait: bool = False) -> bool:
        """Record `seconds` of work that another placement would do `gain` times as fast. Returns whether to move now."""
        self.lost_seconds += seconds * (1 - 1 / gain)
        if self.lost_seconds < self.price_seconds(fetch_seconds, now) * (BUSY_PRICE if can_wait else 1):
            return False
        self.moved(now)
        return True

    def price_seconds(self, fetch_seconds: float, now: float) -> float:
        return MOVE_SECONDS * 2 ** self._recent_moves(now) + fetch_seconds

    def moved(self, now: float) -> None:
        self.lost_seconds, self.moves, self.moved_at = 0.0, self._recent_moves(now) + 1, now

    def _recent_moves(self, now: float) -> int:
        return self.moves if now < self.moved_at + CALM_SECONDS else 0
