"""Limits how many sessions run at once for the clients of this node."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.generation import Generation
from meshinfer.base.errors import QueueFull


class InFlight:
    """The running requests that have this node as their origin, by id, with a limit for their number."""

    def __init__(self, limit: int, recent: RecentRequests | None = None) -> None:
        self.limit = limit
        self._recent = recent or RecentRequests()
        self._by_id: dict[str, Generation] = {}
        """All requests that may have sessions."""

    @property
    def sessions(self) -> int:
        return sum(generation.concurrent_sessions for generation in self._by_id.values())

    def find(self, request_id: str) -> Generation | None:
        return self._by_id.get(request_id)

    @contextmanager
    def hold(self, request_id: str, generation: Generation) -> Generator[None]:
        """Register the request while it runs.

        Raises:
            QueueFull: its sessions would exceed the limit.
        """
        if self.sessions + generation.concurrent_sessions > self.limit:
            raise QueueFull(
                f"this node has {self.sessions} running sessions and {generation.concurrent_sessions} more were requested",
                expected=f"at most {self.limit} at once",
                do="try again in a moment, or ask another node",
            )
        self._by_id[request_id] = generation
        try:
            with self._recent.follow(generation.progress):
                yield
        finally:
            del self._by_id[request_id]
