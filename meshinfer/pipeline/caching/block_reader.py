"""Finds a session's blocks in the node's store, and reads them into a KV cache.

`pipeline.caching.resume` decides whether reading them is faster than recomputing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.prefix_cache.blocks import BlockName, BlockNames, KvBlock

if TYPE_CHECKING:
    from meshinfer.engine.interface.caches import SequenceCache
    from meshinfer.engine.interface.stage import EngineStage
    from meshinfer.pipeline.caching.block_queue import BlockQueue
    from meshinfer.pipeline.caching.disk_cache import DiskCache

log = logging.getLogger(__name__)

ASSUMED_BYTES_PER_SECOND = 500e6
"""Assumed rate of reading, verifying and importing blocks, until the rate has been measured."""
_ASSUMED_BYTES = 16e6
"""Weight of the assumed read rate in the average, expressed as bytes already read.

It keeps the latency of one small read from dominating the estimate.
"""
_FADING = 0.9
"""Decay factor for past measurements, applied at each estimate, so that a disk that was slow once is tried again."""


@dataclass(slots=True)
class DiskLookup:
    """One session's progress in restoring its KV cache from disk. It exists until the session's first compute step."""

    tokens: list[int]
    """The session's input tokens, whose prefixes are looked up on disk."""
    most: int
    """The longest prefix, in tokens, that may be restored from disk. A damaged or missing block lowers it."""
    is_read: bool = False
    """Whether the stage has read the session's blocks but has not reported the result yet."""
    salt: str = ""


class BlockReader:
    """Restores one stage's KV cache from the blocks on disk."""

    def __init__(self, stage: EngineStage, disk: DiskCache, queue: BlockQueue) -> None:
        self._stage, self._disk, self._queue = stage, disk, queue
        self._read_bytes = self._read_seconds = 0.0

    def positions(self, tokens: Sequence[int], most: int, salt: str = "") -> list[int]:
        """The prefix lengths, up to `most`, whose KV cache can be restored from disk, in ascending order.

        If the model needs no state snapshots, only the longest is returned: truncating that KV cache gives any shorter
        one.
        """
        ends = self._ends(BlockNames(tokens, salt))
        if self._stage.needs_snapshots:
            return [end for end in ends if end <= most]
        # Normally `most` only excludes the session's last token, and a block that extends past it can be truncated. A
        # lower `most` means that reading this block has already failed, so do not offer it again.
        usable = [min(end, most) for end in ends if end <= most or most == len(tokens) - 1]
        return usable[-1:] if most else []

    def expected_seconds(self, size_bytes: int) -> float:
        """How long it would take to restore a KV cache of this size."""
        seconds = self._read_seconds + _ASSUMED_BYTES / ASSUMED_BYTES_PER_SECOND
        rate = (self._read_bytes + _ASSUMED_BYTES) / seconds
        self._read_bytes *= _FADING
        self._read_seconds *= _FADING
        return size_bytes / rate

    def read(
        self,
        lookup: DiskLookup,
        position: int,
        goes_on: Callable[[], bool] = lambda: True,
        clock: Callable[[], float] = time.monotonic,
        *,
        marks_used: bool = True,
    ) -> SequenceCache | None:
        """Read the first `position` tokens from disk into a new KV cache, which may extend to the end of the block.

        If a block cannot be used, the cache is shorter or None, and `lookup.most` excludes that block.

        Args:
            lookup: the session's disk lookup.
            position: a position that `positions` has returned.
            goes_on: called after each block. False ends the reading.
            clock: measures the rate.
            marks_used: whether this delays the eviction of the blocks.
        """
        disk, with_state, names = self._disk, self._stage.needs_snapshots, BlockNames(lookup.tokens, lookup.salt)
        end = position if with_state else min((end for end in self._ends(names) if end >= position), default=position)
        chain = names.chain(end, with_state=with_state)
        read: list[BlockName] = []

        def blocks() -> Iterator[KvBlock]:
            for name in chain:
                if (block := disk.read(names.secret(name))) is None:
                    log.info("the block that ends at %d is damaged or gone", name.end)
                    lookup.most = min(position, name.end) - 1
                    return
                read.append(name)
                self._read_bytes += block.size_bytes
                yield block
                if name is not chain[-1] and not goes_on():
                    lookup.most = 0
                    return

        began, cache = clock(), None
        try:
            cache = self._stage.import_blocks(blocks())
        except (MeshinferError, MemoryError) as error:
            # If `blocks()` stopped early, it has already lowered `lookup.most`, and this error is only a consequence.
            # Otherwise the engine failed to import the blocks.
            if lookup.most >= position:
                log.warning("blocks up to position %d cannot be restored: %s", end, error)
                lookup.most = 0
                if isinstance(error, ProtocolError) and read:
                    disk.store.drop(disk.kind, read[-1])  # drop the rejected block, so that it is written again
                    lookup.most = min(position, read[-1].end) - 1
        self._read_seconds += clock() - began
        if cache is None or not read or (with_state and len(read) < len(chain)):
            return None
        if marks_used:
            self._queue.touch(read)  # queued, because an update of the index may block on another writer
        return cache

    def _ends(self, names: BlockNames) -> list[int]:
        disk = self._disk
        return disk.store.ends(disk.kind, disk.layers, names, with_state=self._stage.needs_snapshots, with_plain=True)
