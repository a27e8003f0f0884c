"""Admission of sessions at the first stage of the exact engine: a limit for running sessions, a queue, and the KV pool.

The pool has the rules of real runners (`planning.kv_pool`).

Not modelled: capacity that is reserved or given up for answers that have begun, and padding.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import trio

from meshinfer.planning.kv_pool import KvPool, PoolClaim

MAX_WAITING, MAX_RETURNING = 64, 256
"""Limits of the queue for new sessions and for reopened ones, as in real runners."""


@dataclass(eq=False)
class FakeShare:
    """One session's part of a pool."""

    pool: KvPool
    claim: PoolClaim
    running: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled when the session is preempted."""


class FakeAdmission:
    """Running sessions and the queue. The limits are arguments, because they can change with the epoch."""

    def __init__(self) -> None:
        self.preemptions = 0
        self._running: list[FakeShare] = []
        self._waiting: dict[FakeShare, int] = {}
        """The rank of each waiting session. The lowest is admitted first."""
        self._tickets = itertools.count()
        self._moves_up = trio.lowlevel.ParkingLot()

    @property
    def taken(self) -> int:
        return len(self._running)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def is_waiting(self, share: FakeShare) -> bool:
        return share in self._waiting

    def share_of(self, pool_tokens: int, rank: int, tokens: int, left_tokens: int) -> FakeShare:
        """The share of a session that arrives now."""
        return FakeShare(KvPool(pool_tokens), PoolClaim((min(rank, 1), next(self._tickets)), tokens, left_tokens))

    @asynccontextmanager
    async def one_of(self, places: int, rank: int, share: FakeShare | None = None) -> AsyncGenerator[None]:
        """Wait for admission: until fewer than `places` sessions run, `share` fits, and no other session has priority.

        The body is cancelled if the session is preempted.
        """
        share = share or self.share_of(sys.maxsize, rank, 0, 0)
        self._waiting[share] = rank
        try:
            while self.taken >= places or self._next(share.pool) is not share:
                await self._moves_up.park()
        finally:
            del self._waiting[share]
            self._moves_up.unpark_all()
        self._running.append(share)
        try:
            with trio.CancelScope() as share.running:
                yield
        finally:
            self._running.remove(share)
            self._moves_up.unpark_all()

    async def hold(self, share: FakeShare, tokens: int) -> None:
        """Let a running session's cache grow to `tokens`. If the pool is full, the youngest session is preempted."""
        while tokens + sum(one.claim.held_tokens for one in self._running if one is not share) > share.pool.tokens:
            youngest = max(self._running, key=lambda one: one.claim.age)
            if not youngest.running.cancel_called:
                self.preemptions += 1
                youngest.running.cancel()
            await self._moves_up.park()
        share.claim = replace(share.claim, held_tokens=tokens)

    def _next(self, pool: KvPool) -> FakeShare | None:
        waiting = sorted(self._waiting, key=lambda one: (self._waiting[one], one.claim.age))
        index = pool.next_admitted((one.claim for one in waiting), [one.claim for one in self._running])
        return None if index is None else waiting[index]
