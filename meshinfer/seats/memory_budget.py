"""Whether a seat fits into this node's memory, and which runners must end for it. Pure.

A seat's memory is either *promised* (reserved) or *warm* (in use, but reclaimed when another seat needs it). A seat may
need memory in several pools, such as the RAM and a GPU (`topology.devices`). The seat is accepted only if it fits in
every pool.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from meshinfer.base.errors import NoRoom
from meshinfer.base.units import format_bytes
from meshinfer.seats.held_seat import HeldSeat
from meshinfer.topology.devices import MAIN_POOL


@dataclass(frozen=True, slots=True)
class MemoryBudget:
    """The usable bytes of each memory pool (the RAM, or a GPU's memory), and the seats that share them."""

    usable: Mapping[str, int]
    seats: Collection[HeldSeat]

    def free_bytes(self, pool: str) -> int:
        """Return a memory pool's unreserved bytes.

        The result is negative if the pool has shrunk below its reservations.
        """
        return self.usable.get(pool, 0) - sum(seat.promised_in(pool) for seat in self.seats)

    def warm_bytes(self, pool: str) -> int:
        return sum(seat.warm_in(pool) for seat in self.seats)

    def idle_bytes(self, pool: str) -> int:
        """Return the bytes of a memory pool that are neither reserved nor used by a runner."""
        return self.free_bytes(pool) - self.warm_bytes(pool)

    def can_promise_again(self, seat: HeldSeat) -> bool:
        return all(seat.warm_in(pool) <= self.free_bytes(pool) for pool in seat.pools)

    def require_room(self, new: HeldSeat) -> None:
        """Raise NoRoom unless the `new` seat fits. The memory of the seats that it replaces counts as free."""
        replaced = [seat for seat in self.seats if seat.key.precedes(new.key)]
        for pool in new.pools:
            need_bytes = new.promised_in(pool)
            free = self.free_bytes(pool) + sum(seat.promised_in(pool) for seat in replaced)
            if need_bytes > free and not self._is_in_memory(new):
                free = max(0, free)
                where = "here" if pool == MAIN_POOL else f"in this node's {pool}"
                raise NoRoom(
                    f"its layers need {format_bytes(need_bytes)} and {format_bytes(free)} are free {where} "
                    f"({format_bytes(need_bytes - free)} short)",
                    do="free memory, or plan again with this node's current free memory",
                    reason="memory",
                )

    def _is_in_memory(self, new: HeldSeat) -> bool:
        """Whether `new` can take over a runner that already holds all the memory that the seat needs.

        Such a seat fits even if no memory is free.
        """
        if any(seat.state == "leased" and seat.key.instance_id != new.key.instance_id for seat in self.seats):
            return False  # another instance's lease may rely on this memory
        held = (seat for seat in self.seats if seat.can_hand_over_to(new))
        return any(all(new.promised_in(pool) <= seat.held_in(pool) for pool in new.pools) for seat in held)

    def to_evict(self, candidates: Iterable[HeldSeat]) -> list[HeldSeat]:
        """Choose seats to stop until all runners fit in memory. Seats with reserved memory are never chosen."""
        evicted: list[HeldSeat] = []
        for seat in sorted((each for each in candidates if each.is_evictable), key=_eviction_order):
            if any(self.idle_bytes(pool) + sum(each.held_in(pool) for each in evicted) < 0 for pool in seat.pools):
                evicted.append(seat)
        return evicted


def _eviction_order(seat: HeldSeat) -> tuple[bool, bool, float, str]:
    """Eviction order: standbys and prefill helpers, broken instances' seats by expiry, then displaced busy seats."""
    return not seat.traits.is_expendable, seat.role == "superseded", seat.lapses_at, seat.key.instance_id
