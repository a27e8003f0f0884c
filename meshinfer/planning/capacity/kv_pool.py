"""The rules by which the sessions of an instance share its KV pool: who is admitted, and who is preempted. Pure.

Most requests are open-ended, so a session is charged for its current tokens, not for all that it may generate.

- A session is admitted if its tokens fit beside those of the running ones, with some headroom for each.
- A short session may also borrow pool space that a long prompt has not filled yet.
- A waiting session may be overtaken only while older sessions keep it from fitting, so no session starves.
- When the running sessions outgrow the pool, the youngest is preempted. The oldest always continues.

The first stage (`pipeline.scheduling.admission`) follows these rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

HEADROOM_TOKENS = 128
"""Tokens kept free for each session to grow into when a new session is admitted.

The value is capped at a sixteenth of the pool. With more headroom, sessions are preempted less often and wait more
often.
"""
BORROWING_TOKENS = 512
"""Longest session that may borrow pool space that a long prompt has not filled yet.

If such a session is still running when the prompt needs the space, it is preempted and may lose its KV cache.
"""

Age = tuple[int, int]
"""A sort key that puts the oldest session first: (priority, arrival number).

The priority is 0 for a session that began before a failover, and 1 otherwise.
"""


@dataclass(frozen=True, slots=True)
class PoolClaim:
    """One session's demand for space in the KV pool."""

    age: Age
    tokens: int
    """Number of the session's prompt tokens and generated tokens."""
    left_tokens: int
    """Maximum number of tokens that the session may still generate."""
    held_tokens: int = 0
    """Number of tokens currently in the session's KV cache."""
    was_preempted: bool = False


@dataclass(frozen=True, slots=True)
class KvPool:
    """The admission rules of a KV pool with a capacity of `tokens` tokens."""

    tokens: int

    def spare_tokens(self, running: Iterable[PoolClaim]) -> int:
        """Free tokens in the KV pool once all prompts are prefilled and each session has room to grow. May be < 0."""
        return self.tokens - sum(self._wanted(claim) for claim in running)

    def fits(self, claim: PoolClaim, running: Sequence[PoolClaim], reserved_tokens: int = 0) -> bool:
        """Whether the session can run beside `running`, and leave `reserved_tokens` free."""
        wanted = self._wanted(claim) + reserved_tokens
        if wanted <= self.spare_tokens(running) or not (running or reserved_tokens):
            return True
        may_borrow = claim.tokens <= BORROWING_TOKENS and not claim.was_preempted
        return may_borrow and wanted <= self.tokens - sum(one.held_tokens + self._headroom(one) for one in running)

    def next_admitted(
        self, waiting: Iterable[PoolClaim], running: Sequence[PoolClaim], reserved_tokens: int = 0
    ) -> int | None:
        """The index of the session to admit now, if any.

        Args:
            waiting: the waiting sessions, in priority order.
            running: all admitted sessions.
            reserved_tokens: tokens that stay free for sessions that had begun before a repair.
        """
        for index, claim in enumerate(waiting):
            reserved = reserved_tokens if claim.age[0] else 0
            if self.fits(claim, running, reserved):
                return index
            if self.fits(claim, [one for one in running if one.age < claim.age]):
                break
        return None

    def _wanted(self, claim: PoolClaim) -> int:
        return max(claim.tokens + self._headroom(claim), claim.held_tokens + 1)

    def _headroom(self, claim: PoolClaim) -> int:
        return min(claim.left_tokens, HEADROOM_TOKENS, self.tokens // 16)
