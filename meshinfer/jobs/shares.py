"""Divides the space for files and batches between the owner and the clients' keys. Pure.

    who      a new file or batch                results           a copy for another node
    ───────  ─────────────────────────────────  ────────────────  ──────────────────────────────
    a key    half of what others leave of 2/3   as for a new one  half of what others leave of 90 %,
                                                                  and all keys together 2/3
    owner    up to 2/3, or its own third        up to 90 %        up to the limit

Fractions refer to the store's limit. "What others leave of 2/3" is two thirds of the limit, minus what everyone else
stores. The limits for another node's copy are higher than those for new data, so that a follower that is fuller than the
origin can still replicate what the origin has accepted.
"""

from __future__ import annotations

from typing import NamedTuple

RUNNING_SHARE = 2 / 3
"""New background requests are admitted up to this share of the storage limit. The rest is for their growth."""
_RESULTS_SHARE = 0.9
"""Running batches pause when the store is this full. The rest is for the error results of cancelled batches."""


class StoreUsage(NamedTuple):
    """A store's sizes in bytes after a proposed write.

    `own` is the usage of the writer (the owner or one client's key), and `of_keys` that of all clients' keys together.
    """

    limit: int
    total: int
    own: int
    of_keys: int
    is_owner: bool

    @property
    def admits_new(self) -> bool:
        if not self.is_owner:
            return self._is_within_half(RUNNING_SHARE)
        running = RUNNING_SHARE * self.limit
        return self.total <= running or (self.own <= running / 2 and self.admits_results)

    @property
    def admits_results(self) -> bool:
        return self.total <= _RESULTS_SHARE * self.limit if self.is_owner else self._is_within_half(RUNNING_SHARE)

    @property
    def admits_copy(self) -> bool:
        if self.is_owner:
            return self.total <= self.limit
        return self._is_within_half(_RESULTS_SHARE) and self.of_keys <= RUNNING_SHARE * self.limit

    def _is_within_half(self, share: float) -> bool:
        return 2 * self.own <= share * self.limit - (self.total - self.own)
