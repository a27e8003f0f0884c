"""Remembers when conversations began, for chat templates that print the date.

The date stands in the first tokens, so midnight would invalidate a conversation's whole prefix. A conversation is known by a
digest of its messages up to the first response. The file lies beside the prefix cache, which also outlives the agent.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.api.cache_misses import digest_of
from meshinfer.system.files import read_file, write_atomically
from meshinfer.system.privacy import make_private_directory

log = logging.getLogger(__name__)

IDLE_TIME = timedelta(days=7)
"""A conversation that has rested for longer gets today's date. Its prefix has probably been evicted."""
_MOST_ENTRIES = 512
_RENEWAL_TIME = timedelta(hours=1)

_Entries = dict[str, tuple[datetime, datetime]]
"""The start and the latest use by digest, least recently used first."""


class ConversationDates:
    """Thread-safe. Methods block. Without a `path`, the dates end with the agent."""

    def __init__(self, path: Path | None = None, clock: Callable[[], datetime] = datetime.now) -> None:
        self._path, self._clock = path, clock
        self._entries: _Entries | None = None
        self._lock = threading.Lock()

    def start_of(self, messages: Sequence[Mapping[str, Any]], salt: str, *, stores: bool = True) -> datetime:
        """The time that the template gets. `salt` keeps client keys apart."""
        now = self._clock()
        first = next((index for index, each in enumerate(messages) if each.get("role") == "assistant"), len(messages))
        # Many conversations begin alike, so only the second turn relies on the opening alone.
        key, opening = (digest_of((salt, messages[:end])) for end in (first + 1, first))
        with self._lock:
            entries = self._loaded()
            known = (entries.get(key) or entries.get(opening)) if first < len(messages) else None
            start = known[0] if known and now - known[1] < IDLE_TIME else now
            earlier = entries.get(key)
            if stores and not (earlier and earlier[0] == start and now - earlier[1] < _RENEWAL_TIME):
                entries.pop(key, None)
                entries[key] = start, now
                self._save(entries, now)
        return start

    def _loaded(self) -> _Entries:
        if self._entries is None:
            try:
                self._entries = msgspec.json.decode(read_file(self._path), type=_Entries) if self._path else {}
            except (OSError, msgspec.DecodeError, UnicodeDecodeError):
                self._entries = {}
        return self._entries

    def _save(self, entries: _Entries, now: datetime) -> None:
        self._entries = {key: each for key, each in [*entries.items()][-_MOST_ENTRIES:] if now - each[1] < IDLE_TIME}
        if self._path:
            try:
                make_private_directory(self._path.parent)
                write_atomically(self._path, msgspec.json.encode(self._entries))
            except OSError as error:
                log.debug("%s cannot be written: %s", self._path, error)
