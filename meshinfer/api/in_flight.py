"""Admits requests at this node, within its limit and each client key's share."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace

from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.generation import Generation
from meshinfer.api.parameters.priority import MOST_INTERACTIVE
from meshinfer.api.security.client_keys import require_share
from meshinfer.base.errors import QueueFull
from meshinfer.base.ids import handle_of
from meshinfer.wire.record_facts import Tally
from meshinfer.wire.records import priority_class

_QUEUE_PER_KEPT_SESSION = 32
"""Sets how much of a key's share of the queue is reserved for each more urgent priority class.

The number of reserved sessions is the queue limit divided by this value: two per class with the default limit.
"""


class InFlight:
    """The running requests that have this node as their origin, by id, with a limit for their number."""

    def __init__(self, limit: int, recent: RecentRequests | None = None) -> None:
        self.limit = limit
        self._recent = recent or RecentRequests()
        self._by_id: dict[str, Generation] = {}
        """The running requests, by request id."""

    @property
    def sessions(self) -> int:
        return sum(generation.concurrent_sessions for generation in self._by_id.values())

    def find(self, handle: str) -> Generation | None:
        return next((each for request_id, each in self._by_id.items() if handle_of(request_id) == handle), None)

    @contextmanager
    def hold(self, request_id: str, generation: Generation, *, is_admitted: bool = False) -> Generator[None]:
        """Register the request while it runs. With `is_admitted`, another node has begun it, and no limit applies.

        Raises:
            QueueFull: its sessions would exceed the limit, or its client key's share of the limit.
        """
        if not is_admitted:
            self._require_room(generation)
        self._by_id[request_id] = generation
        try:
            with self._recent.follow(generation.progress, lambda: _spent(generation)):
                yield
        finally:
            del self._by_id[request_id]

    def _require_room(self, generation: Generation) -> None:
        key_id, wanted = generation.client_key_id, generation.concurrent_sessions
        if key_id and generation.context.priority < 0:
            marked = (
                each for each in self._by_id.values() if each.client_key_id == key_id and each.context.priority < 0
            )
            if wanted + sum(each.concurrent_sessions for each in marked) > MOST_INTERACTIVE:
                generation.context = replace(generation.context, priority=0)
        own_class = priority_class(generation.context.priority)
        ahead = [each for each in self._by_id.values() if priority_class(each.context.priority) <= own_class]
        sessions = sum(each.concurrent_sessions for each in ahead)
        if sessions + wanted > self.limit:
            raise QueueFull(
                f"this node has {sessions} running sessions and {wanted} more were requested",
                expected=f"at most {self.limit} at once",
                do="try again in a moment, or ask another node",
            )
        if key_id:
            held = sum(each.concurrent_sessions for each in ahead if each.client_key_id == key_id)
            require_share(held, wanted, self.limit - sessions)
            # The key's less urgent sessions count too, or its share would depend on their order of arrival. Each class
            # leaves some of the share to the more urgent ones, so a key's script cannot lock out its own chat.
            held = sum(each.concurrent_sessions for each in self._by_id.values() if each.client_key_id == key_id)
            kept = (own_class + 1) * (self.limit // _QUEUE_PER_KEPT_SESSION)
            require_share(held, wanted, self.limit - held - 2 * kept)


def _spent(generation: Generation) -> Tally | None:
    if not (generation.progress.output_tokens or generation.progress.phase == "prefill"):
        return None
    usage = generation.usage
    return Tally(1, usage.prompt_tokens, usage.cached_tokens, usage.completion_tokens)
