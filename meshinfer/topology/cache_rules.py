"""Mesh-wide rules for the prefix cache: whether users have switched it off, and when they cleared it. Pure.

There is no leader. Each node keeps the rules on its disk and its card, and merges in the rules from other nodes' cards.
Every field is a timestamp (*stamp*) that only grows, and merging takes the maximum. All nodes therefore converge,
including nodes that were offline.

    off     the switch gets a new odd stamp, from the clock
    on      the switch rises by one. So it undoes the `off` that this node has seen, and no later one
    clear   the model gets a new stamp. A node that learns of it deletes all its blocks of that model
    chat    the chat's tag joins a list. A node that learns of it deletes that chat's blocks, and refuses later ones
"""

from __future__ import annotations

import zlib
from collections import Counter
from dataclasses import dataclass, replace
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.wire_ids import OptionalModelId

Stamp = Annotated[int, between(0, 2**63 - 1)]
"""A timestamp in Unix milliseconds. If clocks differ, it is raised to exceed the mesh's earlier timestamps."""

ALL_MODELS = ""
MOST_CLEARS = 32
"""Maximum number of cache clears to remember. Each adds up to 200 bytes to every card.

If more models than this are cleared while a node is offline, it misses the oldest clears.
"""
MOST_CHATS = 64
"""Maximum number of cleared chats to remember. Each adds 24 bytes to every card.

The key with the most chats loses its oldest first, so a client cannot push another's chat off the list.
"""

ClearedChat = tuple[Annotated[bytes, sized(8, 8)], Annotated[int, between(0, 2**32 - 1)], Stamp]
"""A chat's tag (`prefix_cache.blocks`), a checksum of its key's id, and when it was cleared."""


@dataclass(frozen=True, slots=True)
class CacheRules:
    """The prefix cache's mesh-wide on/off switch, and the clear commands that a node has applied."""

    switch: Stamp = 0
    clears: Annotated[tuple[tuple[OptionalModelId, Stamp], ...], sized(0, MOST_CLEARS)] = ()
    """When each model's cache was last cleared: `ALL_MODELS` first, then single models, newest first."""
    erased_at: Stamp = 0
    """When release 0.9.0 or earlier last cleared the whole cache, which then also deleted uploaded files and batches.

    A laptop that was away may still have copies of those files and batches.
    """
    chats: Annotated[tuple[ClearedChat, ...], sized(0, MOST_CHATS)] = ()

    @property
    def is_off(self) -> bool:
        return self.switch % 2 == 1

    def switched(self, *, on: bool, now_ms: int) -> CacheRules:
        """The rules with the prefix cache switched on or off.

        Switching off also clears the cache. Otherwise a node that is offline until the cache is on again would keep its
        blocks.
        """
        if on:
            return replace(self, switch=self.switch + self.is_off)
        return replace(self.cleared(ALL_MODELS, now_ms), switch=max(now_ms, self.switch + 1) | 1)

    def cleared(self, model_id: str, now_ms: int) -> CacheRules:
        stamp = max([now_ms, *(stamp + 1 for _, stamp in self.clears)])
        return self.merged(CacheRules(clears=((model_id, stamp),)))

    def without_chat(self, tag: bytes, key_id: str, now_ms: int) -> CacheRules:
        """The rules with one chat of a client's key cleared."""
        stamp = max([now_ms, *(stamp + 1 for _, _, stamp in self.chats)])
        return self.merged(CacheRules(chats=((tag, zlib.crc32(key_id.encode()), stamp),)))

    def has_same_clears(self, other: CacheRules) -> bool:
        """Whether blocks may be copied between nodes with these rules. Stores refuse a cleared chat's on their own."""
        return replace(self, chats=other.chats) == other

    def merged(self, other: CacheRules) -> CacheRules:
        if other == self:
            return self
        latest = dict(sorted((*self.clears, *other.clears)))
        clears = sorted(latest.items(), key=lambda clear: (clear[0] != ALL_MODELS, -clear[1], clear[0]))
        return CacheRules(
            max(self.switch, other.switch),
            tuple(clears[:MOST_CLEARS]),
            max(self.erased_at, other.erased_at),
            _newest_of_each_key((*self.chats, *other.chats)),
        )

    def clears_since(self, earlier: CacheRules) -> list[str]:
        """The ids of the models whose caches were cleared since the rules `earlier`. One may be `ALL_MODELS`."""
        before = dict(earlier.clears)
        return [model_id for model_id, stamp in self.clears if stamp > before.get(model_id, 0)]


def _newest_of_each_key(chats: tuple[ClearedChat, ...]) -> tuple[ClearedChat, ...]:
    """Up to `MOST_CHATS`: the newest chat of each key, then the second newest of each, and so on."""
    latest = {(tag, key): stamp for tag, key, stamp in sorted(chats)}
    counts, ranked = Counter[int](), list[tuple[int, ClearedChat]]()
    for (tag, key), stamp in sorted(latest.items(), key=lambda chat: -chat[1]):
        counts[key] += 1
        ranked.append((counts[key], (tag, key, stamp)))
    return tuple(chat for _, chat in sorted(ranked, key=lambda each: each[0])[:MOST_CHATS])
