"""Remembers when conversations began, for chat templates that print the date.

The date is near the start of the prompt, so a change at midnight would invalidate the whole cached prefix. A
conversation therefore keeps the date on which it began.

Each request records a digest of its messages up to the last assistant message. The next turn finds its start date by
looking up the digests of its own prefixes. The records are stored in a file beside the prefix cache, so both survive a
restart. As with a block's name (`prefix_cache.blocks`), only someone who has all those messages can match a digest.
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
"""Idle time after which a conversation's date is reset to today. Its cached prefix is probably evicted by then."""
_MOST_ENTRIES = 512
_KEY_PREFIX = "k"

_Entries = dict[str, tuple[datetime, datetime]]
"""Maps a message digest to the conversation's start time and the request's time, oldest first."""


def _keys(messages: Sequence[Mapping[str, Any]], salt: str) -> list[str]:
    """Return the lookup keys of a conversation, which are digests of its prefixes.

    The first prefix ends before the first assistant message. Each later prefix ends with an assistant message.
    """
    ends = [index + 1 for index, each in enumerate(messages) if each.get("role") == "assistant"]
    links = [salt]
    for start, end in pairwise((0, ends[0] - 1 if ends else len(messages), *ends)):
        links.append(digest_of((links[-1], messages[start:end])))
    return [_key(link) for link in links[1:]]


def _key(link: str) -> str:
    """Hash a link of the chain once more. With the link itself, the next turn could be guessed without the earlier ones."""
    return _KEY_PREFIX + digest_of(link)


class ConversationDates:
    """Records the start date of each conversation. The methods are thread-safe, and block on disk I/O.

    Without a `path`, the dates are lost when the agent exits.
    """

    def __init__(self, path: Path | None = None, clock: Callable[[], datetime] = datetime.now) -> None:
        self._path, self._clock = path, clock
        self._entries: _Entries | None = None
        self._lock = threading.Lock()

    def start_of(self, messages: Sequence[Mapping[str, Any]], salt: str, *, stores: bool = True) -> datetime:
        """Return the conversation's start time, for the chat template. `salt` separates different client keys."""
        now = self._clock()
        # Look up only the keys of earlier turns. The request's own key could match an unrelated conversation that began
        # with the same greeting or examples.
        *earlier, key = _keys(messages, salt)
        with self._lock:
            entries = self._loaded()
            known = [each for each in earlier if each in entries and now - entries[each][1] < IDLE_TIME]
            start = entries[known[-1]][0] if known else now
            if stores:
                # Delete the entries of this conversation's middle turns. Keep the first two, in case the client
                # rewrites the later history, and the last one, in case it retries this turn.
                for each in (key, *known[2:-1]):
                    entries.pop(each, None)
                entries[key] = start, now
                self._save(entries, now)
        return start

    def _loaded(self) -> _Entries:
        if self._entries is None:
            stored = (read_state(self._path, _Entries) if self._path else None) or {}
            # Releases up to 0.9.0 stored the links themselves.
            self._entries = {key if key.startswith(_KEY_PREFIX) else _key(key): each for key, each in stored.items()}
        return self._entries

    def _save(self, entries: _Entries, now: datetime) -> None:
        self._entries = {key: each for key, each in [*entries.items()][-_MOST_ENTRIES:] if now - each[1] < IDLE_TIME}
        if self._path:
            try:
                write_atomically(self._path, msgspec.json.encode(self._entries))
            except OSError as error:
                log.debug("%s cannot be written: %s", self._path, error)
