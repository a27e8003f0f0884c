"""Tracks the KV blocks that other nodes have for one seat, and decides which to fetch in which order. No I/O.

A conversation is a chain of blocks. When a peer lists a block as new or reused, the chain that ends there is compared
with the local store, once. Blocks that this node later evicts or clears are therefore not fetched again until their
conversation continues.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.models.transfer.blocks import WantedBlock
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockName, CacheKind
from meshinfer.wire.blocks import BlockList, BlockPart, CacheScope

MOST_BLOCKS = 65_536
"""Capacity of the index of other nodes' KV blocks: eight million tokens, in about 50 MB.

Beyond it, the least recently used blocks are dropped.
"""
RECENT_SECONDS = 600.0
"""A conversation is *recent* if it was used at most this long before the latest one."""
FRESH_SECONDS = 3.0
"""A new block of at most this age shows that its prompt may still be running."""
SAME_USE_SECONDS = 2.0
"""Access times that differ by at most this much count as the same use of a block.

Peers report a block's age instead of a timestamp, so the computed time varies with the reply's latency.
"""
TOUCH_SECONDS = 30.0
"""Minimum interval between updates of a block's access time in the store.

Without this limit, each new block would update all its ancestors, of which there may be thousands.
"""
SNAPSHOTS_IN_SERIES = 2
"""Number of a conversation's latest periodic state snapshots that are tracked. The block store keeps as many.

One is not enough: stages are at different positions when a node fails, so some may lack the latest snapshot.
"""

Has = Callable[[CacheKind, BlockName, range], bool]
"""The signature of `BlockStore.has`, which checks whether this node stores some layers of a block."""


class BlockKey(NamedTuple):
    kind: CacheKind
    name: BlockName


class _Copy(NamedTuple):
    """One node's copy of a range of layers of a KV block."""

    node_id: NodeId
    first_layer: int
    end_layer: int


@dataclass(slots=True)
class _Known:
    """The copies of one KV block on other nodes, with their sizes and the block's access times."""

    sizes: dict[_Copy, int] = field(default_factory=dict)
    series: str = ""
    used_at: float = -math.inf
    touched_at: float = -math.inf


@dataclass(frozen=True, slots=True)
class Want:
    """Layers of a KV block that this node lacks, and a node that has them."""

    node_id: NodeId
    kind: CacheKind
    block: WantedBlock
    size_bytes: int
    """Estimated size of the wanted layers. It is not exact, because layers differ in size."""
    behind_tokens: int
    """Tokens of the conversation that must be recomputed if this block is missing."""

    @property
    def key(self) -> BlockKey:
        return BlockKey(self.kind, self.block.part.name)


class ChainUse(NamedTuple):
    """Locally stored blocks that another node has used, so that their access time here must be updated."""

    kind: CacheKind
    names: list[BlockName]
    used_at: float


@dataclass(slots=True)
class Comparison:
    """The difference between other nodes' conversations and this node's store."""

    wants: list[Want] = field(default_factory=list)
    """Blocks to fetch: the most recently used conversation first, and within it parents before children."""
    excess: list[Want] = field(default_factory=list)
    """Missing KV blocks that are not fetched, because they exceed the size budget in this node's store."""
    uses: list[ChainUse] = field(default_factory=list)


class Catalogue:
    """An index of the KV blocks that other nodes have listed. Times are on the clock of this node's store."""

    def __init__(self, scope: CacheScope) -> None:
        self._scope = scope
        self._known: dict[BlockKey, _Known] = {}
        self._parents: dict[tuple[CacheKind, bytes], BlockKey] = {}
        """The full blocks, keyed by kind and digest. Only a full block can be the parent of another."""
        self._snapshots: defaultdict[tuple[CacheKind, bytes], set[BlockKey]] = defaultdict(set)
        """The blocks that hold a snapshot of recurrent state, by kind and the digest of their parent block."""
        self._series: defaultdict[tuple[CacheKind, str], set[BlockKey]] = defaultdict(set)
        self._news: set[BlockKey] = set()
        self.used_at, self.tokens = -math.inf, 0
        """Access time and length of the most recently used conversation."""

    def __iter__(self) -> Iterator[BlockKey]:
        return iter(self._known)

    def __contains__(self, key: BlockKey) -> bool:
        return key in self._known

    @property
    def has_news(self) -> bool:
        """Whether a peer has listed new or reused blocks since the last call of `compare`."""
        return bool(self._news)

    @property
    def has_new_snapshot(self) -> bool:
        return any(key.name.with_state for key in self._news)

    def add(self, node_id: NodeId, listed: BlockList, now: float) -> int:
        """Record a node's list of blocks, and return how many tokens in it have just been computed.

        Layers that several nodes have are fetched from the node added first.

        Raises:
            ProtocolError: the list is invalid.
        """
        fresh_tokens = 0
        for block in listed.blocks:
            if block.kind >= len(listed.kinds) or block.first_layer >= block.end_layer:
                raise ProtocolError("a listed block has no kind or no layers")
            key, used_at = BlockKey(listed.kinds[block.kind], block.name), now - block.age_seconds
            if not self._scope.covers(key.kind):
                continue
            if key not in self._known and block.age_seconds < FRESH_SECONDS and not key.name.with_state:
                fresh_tokens += key.name.end - key.name.start
            known, copy = self._note(key, block.series), _Copy(node_id, block.first_layer, block.end_layer)
            if copy not in known.sizes or used_at > known.used_at + SAME_USE_SECONDS:
                self._news.add(key)
                known.used_at = max(known.used_at, used_at)
                self._note_use(key.name, used_at)
            known.sizes[copy] = block.size_bytes
            if block.series:
                series = sorted(self._series[key.kind, block.series], key=lambda each: each.name.end)
                for superseded in series[:-SNAPSHOTS_IN_SERIES]:
                    self.forget(superseded)
        if len(self._known) > MOST_BLOCKS:
            for key in heapq.nlargest(MOST_BLOCKS // 8, self._known, key=self._order):
                self.forget(key)
        return fresh_tokens

    def forget(self, key: BlockKey) -> None:
        self._news.discard(key)
        if (known := self._known.pop(key, None)) is None:
            return
        if key.name.with_state:
            _discard(self._snapshots, (key.kind, key.name.parent), key)
        else:
            self._parents.pop((key.kind, key.name.digest), None)
        _discard(self._series, (key.kind, known.series), key)

    def forget_node(self, node_id: NodeId) -> None:
        """Drop all entries of a node whose store was cleared."""
        for key, known in list(self._known.items()):
            known.sizes = {copy: size for copy, size in known.sizes.items() if copy.node_id != node_id}
            if not known.sizes:
                self.forget(key)
        if not self._known:
            self.used_at, self.tokens = -math.inf, 0

    def compare(self, has: Has, *, since: float, most_bytes: float) -> Comparison:
        """Compare the conversations that were used since the last call with this node's store.

        Args:
            has: checks whether this node's store has a block.
            since: conversations that were last used up to this time are left out.
            most_bytes: limit on the conversations' total size, including blocks that this node already stores.
        """
        found, seen, total_bytes = Comparison(), set[BlockKey](), 0
        news, self._news = sorted(self._news, key=self._order), set()
        for tip in news:
            used_at, held = self._known[tip].used_at, list[BlockName]()
            if tip in seen or used_at <= since:
                continue
            for key in reversed(list(self._chain(tip, seen))):
                known, missing = self._known[key], self._missing_layers(key, has)
                seen.add(key)
                known.used_at = max(known.used_at, used_at)
                total_bytes += sum(self._size(known, *run) for run in self._senders(known, self._scope.layers))
                if wants := self._wants(key, missing, tip, has):
                    (found.wants if total_bytes <= most_bytes else found.excess).extend(wants)
                elif used_at > known.touched_at + TOUCH_SECONDS:
                    known.touched_at = used_at
                    held.append(key.name)
            if held:
                found.uses.append(ChainUse(tip.kind, held, used_at))
        return found

    def behind_tokens(self, wants: Iterable[Want]) -> int:
        """Number of tokens of recent conversations that would have to be recomputed without the blocks in `wants`."""
        recent = [want for want in wants if want.block.used_at >= self.used_at - RECENT_SECONDS]
        names = {want.key.name for want in recent if not want.key.name.with_state}
        full = [name for name in names if name.end % BLOCK_TOKENS == 0]
        # Partial blocks with the same parent overlap, so count only the longest.
        longest = {name.parent: name.end % BLOCK_TOKENS for name in sorted(names, key=lambda name: name.end)}
        in_all = BLOCK_TOKENS * len(full) + sum(longest.values())
        return max([in_all, *(want.behind_tokens for want in recent)])

    def _note(self, key: BlockKey, series: str) -> _Known:
        known = self._known.setdefault(key, _Known())
        if key.name.with_state:
            self._snapshots[key.kind, key.name.parent].add(key)
        elif key.name.end % BLOCK_TOKENS == 0:
            self._parents[key.kind, key.name.digest] = key
        if series != known.series:
            _discard(self._series, (key.kind, known.series), key)
            known.series = series
        if series:
            self._series[key.kind, series].add(key)
        return known

    def _note_use(self, name: BlockName, used_at: float) -> None:
        if used_at > self.used_at + SAME_USE_SECONDS:
            self.tokens = name.end
        elif used_at >= self.used_at - SAME_USE_SECONDS:
            self.tokens = max(self.tokens, name.end)
        self.used_at = max(self.used_at, used_at)

    def _order(self, key: BlockKey) -> tuple[float, int, bytes, bool, str]:
        return -self._known[key].used_at, -key.name.end, key.name.digest, key.name.with_state, key.kind.format

    def _chain(self, tip: BlockKey, seen: Collection[BlockKey] = ()) -> Iterator[BlockKey]:
        """Yield the block `tip` and its ancestors, stopping at the first that is unknown or in `seen`."""
        key: BlockKey | None = tip
        while key is not None and key not in seen:
            yield key
            parent = self._parents.get((key.kind, key.name.parent))
            key = parent if parent and parent.name.end == key.name.start else None

    def _missing_layers(self, key: BlockKey, has: Has) -> range:
        """Return the range from the first to the last layer of a block that this node lacks."""
        start, stop = self._scope.first_layer, self._scope.end_layer
        if has(*key, range(start, stop)):
            return range(0)
        while start < stop and has(*key, range(start, start + 1)):
            start += 1
        while start < stop and has(*key, range(stop - 1, stop)):
            stop -= 1
        return range(start, stop)

    def _wants(self, key: BlockKey, layers: range, tip: BlockKey, has: Has) -> list[Want]:
        known, wants = self._known[key], list[Want]()
        for node_id, run in self._senders(known, layers):
            most_bytes = sum(size for copy, size in known.sizes.items() if copy.node_id == node_id)
            block = WantedBlock(BlockPart(key.name, run.start, run.stop), most_bytes, known.used_at, known.series)
            restored = self._last_snapshot(key, has) if key.name.with_state else key.name.start
            wants.append(Want(node_id, key.kind, block, self._size(known, node_id, run), tip.name.end - restored))
        return wants

    def _last_snapshot(self, snapshot: BlockKey, has: Has) -> int:
        """The position of the latest locally stored snapshot that precedes `snapshot`. 0 if there is none."""
        for key in self._chain(snapshot):
            earlier = self._snapshots.get((key.kind, key.name.parent), ())
            ends = [e.name.end for e in earlier if e.name.end < snapshot.name.end and has(*e, self._scope.layers)]
            if ends:
                return max(ends)
        return 0

    @staticmethod
    def _senders(known: _Known, layers: range) -> Iterator[tuple[NodeId, range]]:
        """Choose a source node for each of a block's `layers`, and yield (node, consecutive layers) pairs."""

        def sender(layer: int) -> NodeId | None:
            return next((copy.node_id for copy in known.sizes if copy.first_layer <= layer < copy.end_layer), None)

        if layers and (first := next(iter(known.sizes))).first_layer <= layers.start and layers.stop <= first.end_layer:
            yield first.node_id, layers
            return
        for node_id, group in groupby(layers, sender):
            if node_id is not None:
                run = list(group)
                yield node_id, range(run[0], run[-1] + 1)

    @staticmethod
    def _size(known: _Known, node_id: NodeId, layers: range) -> int:
        """Estimate the size in bytes of these layers of a block, from the sizes of a node's entries."""
        total = 0
        for (holder, first, end), size in known.sizes.items():
            if holder == node_id:
                total += size * max(0, min(end, layers.stop) - max(first, layers.start)) // (end - first)
        return total


def _discard[T](groups: dict[tuple[CacheKind, T], set[BlockKey]], group: tuple[CacheKind, T], key: BlockKey) -> None:
    if (keys := groups.get(group)) is not None:
        keys.discard(key)
        if not keys:
            del groups[group]
