"""Remembers when conversations began, for chat templates that print the date.

The date stands in the first tokens, so midnight would invalidate a conversation's whole prefix. Each request leaves a digest
of its messages up to the last response, which the next turn finds among its own prefixes. The file lies beside the prefix cache, which also outlives the agent.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.api.prompting.cache_misses import digest_of
from meshinfer.system.files import read_state, write_atomically

log = logging.getLogger(__name__)

IDLE_TIME = timedelta(days=7)
"""A conversation that has rested for longer gets today's date. Its prefix has probably been evicted."""
_MOST_ENTRIES = 512

_Entries = dict[str, tuple[datetime, datetime]]
"""The conversation's start and the request's time by digest, oldest first."""


def _keys(messages: Sequence[Mapping[str, Any]], salt: str) -> list[str]:
    """Digests of the prefixes that end before the first response, and after each response."""
    ends = [index + 1 for index, each in enumerate(messages) if each.get("role") == "assistant"]
    keys = [salt]
    for start, end in pairwise((0, ends[0] - 1 if ends else len(messages), *ends)):
        keys.append(digest_of((keys[-1], messages[start:end])))
    return keys[1:]


class ConversationDates:
    """Thread-safe. Methods block. Without a `path`, the dates end with the agent."""

    def __init__(self, path: Path | None = None, clock: Callable[[], datetime] = datetime.now) -> None:
        self._path, self._clock = path, clock
        self._entries: _Entries | None = None
        self._lock = threading.Lock()

    def start_of(self, messages: Sequence[Mapping[str, Any]], salt: str, *, stores: bool = True) -> datetime:
        """The time that the template gets. `salt` keeps client keys apart."""
        now = self._clock()
        # Not the request's own key: new conversations share that if they begin with a greeting or with examples.
        *earlier, key = _keys(messages, salt)
        with self._lock:
            entries = self._loaded()
            known = [each for each in earlier if each in entries and now - entries[each][1] < IDLE_TIME]
            start = entries[known[-1]][0] if known else now
            if stores:
                for each in (key, *known[2:-1]):  # the first ones serve a rewritten history, the last one a retry
                    entries.pop(each, None)
                entries[key] = start, now
                self._save(entries, now)
        return start

    def _loaded(self) -> _Entries:
        if self._entries is None:
            self._entries = (read_state(self._path, _Entries) if self._path else None) or {}
        return self._entries

    def _save(self, entries: _Entries, now: datetime) -> None:
        self._entries = {key: each for key, each in [*entries.items()][-_MOST_ENTRIES:] if now - each[1] < IDLE_TIME}
        if self._path:
            try:
                write_atomically(self._path, msgspec.json.encode(self._entries))
            except OSError as error:
                log.debug("%s cannot be written: %s", self._path, error)
