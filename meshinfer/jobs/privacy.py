"""Decides which replicated requests a node may store, given the cache's privacy settings and revoked keys. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from meshinfer.wire.detached import RequestHeader


@dataclass(frozen=True, slots=True)
class CopyPrivacy:
    """A snapshot of the privacy rules that decide which replicated requests this node may store."""

    stores_cache: bool = True
    """False after `cache off` here or in the mesh. The node then stores no further requests, but keeps those it has."""
    removed_keys: frozenset[str] = frozenset()
    erased_at: int = 0
    """The time of the latest `cache clear` by release 0.9.0 or earlier, which also deleted files and batches."""

    def forbids(self, header: RequestHeader) -> bool:
        """Whether the request's key was removed, or a `cache clear` of release 0.9.0 or earlier has deleted it."""
        is_erased = header.cleared_at is not None and header.cleared_at < self.erased_at
        return is_erased or header.client_key_id in self.removed_keys
