"""A node's prefix cache on disk: its own blocks and its replicas of other nodes' blocks.

The agent and all its runners open the same directory (`storage.py`). The index (`index.py`) lists the stored blocks. A
block's checksums are verified only when it is read (`block_file.py`). Each file is written under a temporary name, and
renamed in the transaction that adds it to the index. A crash therefore leaves at most an unindexed file, which `expire`
deletes.

The store has no keys. Runners encrypt what they put (`pipeline.caching.disk_cache`), and replicas copy that as it is.

The cache is only an optimisation. No method raises an error for a full, broken or missing disk. The store then simply
behaves as if it were empty or full.
"""

from __future__ import annotations

import errno
import logging
import math
import secrets
import sqlite3
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.prefix_cache import block_file
from meshinfer.prefix_cache.block_file import Decrypt
from meshinfer.prefix_cache.blocks import TAG_BYTES, BlockName, BlockNames, CacheKind, KvBlock
from meshinfer.prefix_cache.index import BlockEntry, BlockIndex, DamagedIndex, ModelUsage, error_code, is_damage
from meshinfer.prefix_cache.limits import CacheLimits, default_max_bytes, reserve_bytes
from meshinfer.prefix_cache.storage import DiskStorage, MemoryStorage, Storage, StoreGeneration, StoreState

log = logging.getLogger(__name__)

WRITE_WAIT_MS = 5000
"""How long a write waits for the index's lock. A higher value stalls writers for longer behind a suspended process."""
READ_WAIT_MS = 20
"""How long a read waits for the index. Raising it can delay a token.

A reader has to wait only while another process recovers the index after a crash.
"""

_TRANSIENT_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EBUSY)
"""Transient read errors, which do not mean that the file is damaged."""


class BlockStore:
    """A store of KV cache blocks that is safe across threads, processes and crashes.

    Methods block, but `limits`, `has` and `ends` never wait for a writer. Nothing is created before the first `put` or
    `set_limits`. Without a `directory`, the store is in memory, for simulations.
    """

    def __init__(self, directory: Path | None, clock: Callable[[], float] = time.time) -> None:
        self.directory = directory
        self.clock = clock
        self._storage: Storage = MemoryStorage() if directory is None else DiskStorage(directory)
        self._has_warned = False
        self._unrecorded: CacheLimits | None = None
        """Limits that could not be saved, for example on a full disk. `trim` retries saving them."""

    @classmethod
    def switched_off(cls) -> BlockStore:
        """A disabled block store, which never accesses the disk and refuses every block."""
        store = cls(None)
        store.set_limits(CacheLimits(enabled=False))
        return store

    @property
    def generation(self) -> str:
        """The id of the store's current index. It changes when the index is replaced, which discards all entries."""
        with self._tolerant():
            return self._storage.state().generation
        return ""

    @property
    def limits(self) -> CacheLimits:
        with self._tolerant():
            return self._storage.state().limits
        return CacheLimits(enabled=False)

    def set_limits(self, limits: CacheLimits) -> None:
        """Set the limits for all processes, and delete what exceeds them: everything, if the cache is off."""
        if self.limits.enabled and not limits.enabled:
            self.clear()  # free space first, because a full disk could not save the new limits
        with self._tolerant():
            self._unrecorded = limits
            self._storage.update(lambda state: replace(state, limits=limits))
            self._unrecorded = None
        self.expire()

    @property
    def max_bytes(self) -> int:
        """The size limit, with the default filled in. 0 if the cache is off."""
        with self._tolerant():
            limits = self._storage.state().limits
            return (limits.max_bytes or default_max_bytes(self._storage.space()[0])) if limits.enabled else 0
        return 0

    @property
    def size_bytes(self) -> int:
        with self._tolerant(), self._reading() as index:
            return index.size_bytes()
        return 0

    def capacity_bytes(self) -> int:
        """The size to which the store can grow now: `max_bytes`, or less on a disk that is nearly full."""
        with self._tolerant():
            return self._capacity_bytes(self.size_bytes)
        return 0

    def put(self, block: KvBlock, used_at: float | None = None, *, cleared_at: float | None = None) -> bool:
        """Store the layers of `block` that are missing. False if the cache is off or full, or its chat was cleared.

        Store each parent before its children. A full store refuses a block whose parent is missing.

        Args:
            block: the block to store. Its payloads are copied before the call returns.
            used_at: for a replicated block, the time of the original's last use. The block evicts nothing that was
                used later, and is refused if the model was cleared later.
            cleared_at: what `cleared_at` returned when the block's session began. The block is refused if the
                model was cleared since.
        """
        with self._tolerant():
            last_cleared_at, now = self.cleared_at(block.kind.model_id), self.clock()
            if cleared_at not in {None, last_cleared_at} or (
                used_at is not None and used_at < last_cleared_at < now + 1
            ):
                # The `now + 1` bound ignores a clear whose timestamp lies in the future because the clock was set back.
                # Such a timestamp would otherwise cause every replicated block to be refused.
                return False
            if self._is_of_cleared_chat(block) or (generation := self._storage.writable()) is None:
                return False
            with self._writing(generation) as index:
                index.touch(block.kind, [block.name], self._time_of(used_at))
                index.share(block)
                missing = index.missing(block.kind, block.name, block.layers)
            return all(self._add(generation, _cut(block, layers), used_at, last_cleared_at) for layers in missing)
        return False

    def has(self, kind: CacheKind, name: BlockName, layers: range) -> bool:
        with self._tolerant(), self._reading() as index:
            return not index.missing(kind, name, layers)
        return False

    def find(self, kind: CacheKind, name: BlockName) -> list[BlockEntry]:
        """The index entries of a block: one for each file that holds some of its layers."""
        with self._tolerant(), self._reading() as index:
            return index.find(kind, name)
        return []

    def ends(
        self, kind: CacheKind, layers: range, names: BlockNames, *, with_state: bool, with_plain: bool = False
    ) -> list[int]:
        """Return the prefix lengths of a token sequence that can be restored for all `layers`, in ascending order.

        A prefix may end in a partial block. With `with_state`, its last block must include a state snapshot; otherwise
        it must not. `with_plain` also counts unencrypted blocks from old releases, which this node's runners can read
        but no peer can fetch.
        """
        with self._tolerant(), self._reading() as index:
            return index.ends(kind, layers, names, with_state=with_state, with_plain=with_plain)
        return []

    def read(self, kind: CacheKind, name: BlockName, layers: range, decrypt: Decrypt | None = None) -> KvBlock | None:
        """Read and verify a block's `layers`, which may span several files. None if any layer is unavailable.

        Without `decrypt`, the payloads are returned as they are stored. A damaged file is deleted. Reading does not count
        as a use; call `touch` for that.
        """
        with self._tolerant():
            generation = self._current()
            with self._reading(generation) as index:
                entries = index.find(kind, name)
            payloads: list[bytes | memoryview] = []
            series = ""
            for entry in sorted(entries, key=lambda entry: entry.first_layer):
                wanted = range(layers.start + len(payloads), min(entry.end_layer, layers.stop))
                if wanted and wanted.start in entry.layers:
                    payloads += self._payloads(generation, entry, kind, name, wanted, decrypt)
                    series = entry.series
            if len(payloads) == len(layers):
                return KvBlock(kind, name, layers.start, payloads, series)
        return None

    def touch(self, kind: CacheKind, names: Sequence[BlockName], used_at: float | None = None) -> None:
        """Mark these blocks as used at `used_at` (by default, now), which delays their eviction."""
        with self._tolerant(), self._writing() as index:
            index.touch(kind, names, self._time_of(used_at))

    def drop(self, kind: CacheKind, name: BlockName) -> None:
        with self._tolerant(), self._writing() as index:
            index.remove(entry.serial for entry in index.find(kind, name))

    def entries(self, model_digest: str, layers: range, *, after: int = 0, most: int = 1024) -> list[BlockEntry]:
        """List up to `most` of a model's encrypted entries that overlap `layers`, after the serial number `after`."""
        with self._tolerant(), self._reading() as index:
            return index.entries(model_digest, layers, after, most)
        return []

    def usage(self) -> list[ModelUsage]:
        with self._tolerant(), self._reading() as index:
            return index.usage()
        return []

    def bytes_within(self, model_digest: str, layers: range) -> int:
        """The total size of a model's entries that lie entirely within `layers`."""
        with self._tolerant(), self._reading() as index:
            return index.bytes_within(model_digest, layers)
        return 0

    def models(self) -> list[tuple[ModelId, str]]:
        """The ids and digests of the models that have blocks."""
        with self._tolerant(), self._reading() as index:
            return index.models()
        return []

    def cleared_at(self, model_id: ModelId) -> float:
        """Return when this model or the whole store was last cleared, or 0 if never.

        The value increases with each `clear`, even if the clock is set back.
        """
        with self._tolerant():
            times = self._storage.state().cleared_at
            return max(times.get("", 0.0), times.get(model_id, 0.0))
        return 0.0

    def clear(
        self, model_id: ModelId | None = None, model_digest: str | None = None, *, keeps_hidden: bool = False
    ) -> int:
        """Delete all blocks, or only those of one model or model version. Returns the freed bytes."""

        def noted(state: StoreState) -> StoreState:
            now = max(self.clock(), math.nextafter(max(state.cleared_at.values(), default=0.0), math.inf))
            return replace(state, cleared_at={**state.cleared_at, model_id: now} if model_id else {"": now})

        freed_bytes = 0
        with self._tolerant():
            if model_digest is None and self._storage.exists():
                self._storage.update(noted)  # record the clear first, so that in-flight writes are refused
        with self._tolerant():
            generation = self._current()
            with self._deleting(generation, even_if_busy=True) as index:
                before_bytes = index.size_bytes()
                index.remove_model(model_id, model_digest, keeps_hidden=keeps_hidden)
                freed_bytes = before_bytes - index.size_bytes()
                self._sweep(generation, index, is_thorough=model_id is None)
            _truncate_log(generation)
        with self._tolerant():
            self._storage.sweep()
        return freed_bytes

    def clear_chats(self, tags: Sequence[bytes]) -> None:
        """Delete the blocks of the chats with these tags, and refuse them until the next call."""
        with self._tolerant():  # record the tags first, because a response may still be running
            self._storage.update(lambda state: replace(state, cleared_chats=tuple(tags)))
        with self._tolerant():
            with self._deleting(generation := self._current(), even_if_busy=True) as index:
                index.remove_chats(tags)
            _truncate_log(generation)

    def hide(self, mesh_id: str) -> None:
        """On changing meshes, hide all blocks until `reveal` is called with the old mesh's id, or else delete them."""
        with self._tolerant(), self._deleting(self._current(), even_if_busy=True) as index:
            index.hide(mesh_id)

    def reveal(self, mesh_id: str, is_cleared: Callable[[ModelId], bool]) -> None:
        """On rejoining a mesh, undo `hide`. Delete a model's blocks if that mesh has since cleared its cache."""
        with self._tolerant():
            with self._deleting(generation := self._current(), even_if_busy=True) as index:
                index.reveal(mesh_id, is_cleared)
            _truncate_log(generation)

    def release(self, size_bytes: int) -> int:
        """Evict about `size_bytes`, because something else needs the disk. Returns the freed bytes."""
        before_bytes = self.size_bytes
        with self._tolerant(), self._deleting(self._current()) as index:
            index.shrink(before_bytes - size_bytes)
        return max(0, before_bytes - self.size_bytes)

    def trim(self) -> None:
        """Shrink the store if other programs have filled the disk. Unlike `expire`, this is cheap if the store fits."""
        if self._unrecorded:
            self.set_limits(self._unrecorded)
        with self._tolerant():
            self._storage.restore()
        if self.size_bytes > self.capacity_bytes():
            self.expire()

    def expire(self) -> None:
        """Delete expired blocks, blocks that exceed the capacity, and files left behind by a crash."""
        with self._tolerant():
            generation, limits = self._current(), self._storage.state().limits
            with self._deleting(generation) as index:
                capacity_bytes = self._capacity_bytes(index.size_bytes())
                self._sweep(generation, index, is_thorough=False)
                index.expire(self.clock(), limits.max_age_seconds)
                index.shrink(capacity_bytes)
        with self._tolerant():
            self._storage.sweep()

    def close(self) -> None:
        """Close the SQLite connections. The next use of the store reopens them."""
        self._storage.close()

    def _add(self, generation: StoreGeneration, block: KvBlock, used_at: float | None, cleared_at: float) -> bool:
        evicts_until = math.inf if used_at is None else used_at
        with self._writing(generation) as index:  # evict before the new file takes up disk space
            capacity_bytes = self._capacity_bytes(index.size_bytes())
            if not index.make_room(block, capacity_bytes, evicts_until):
                raise _Unavailable
        temporary = f"{secrets.token_hex(8)}.tmp"
        try:
            generation.write(temporary, block_file.encode(block))
            with self._writing(generation) as index:
                if self._storage.current() is not generation or self.cleared_at(block.kind.model_id) != cleared_at:
                    raise _Unavailable  # the cache was switched off or cleared while the file was being written
                if self._is_of_cleared_chat(block):
                    raise _Unavailable
                if index.missing(block.kind, block.name, block.layers):  # another writer may have stored it
                    if not index.make_room(block, capacity_bytes, evicts_until):
                        raise _Unavailable
                    generation.rename(temporary, _file_name(index.add(block, self._time_of(used_at))))
        finally:
            generation.remove(temporary)
        return True

    def _is_of_cleared_chat(self, block: KvBlock) -> bool:
        return block.name.digest[:TAG_BYTES] in self._storage.state().cleared_chats

    def _payloads(
        self,
        generation: StoreGeneration,
        entry: BlockEntry,
        kind: CacheKind,
        name: BlockName,
        wanted: range,
        decrypt: Decrypt | None,
    ) -> list[bytes | memoryview]:
        """Read the layers `wanted` from an entry's file. If it is damaged or missing, drop the entry and return []."""
        payloads = None
        try:
            with generation.open(_file_name(entry.serial)) as (read, size_bytes):
                payloads = block_file.decode(read, size_bytes, kind, name, entry.layers, wanted, decrypt)
        except OSError as error:
            if error.errno in _TRANSIENT_ERRNOS:
                raise
        if payloads is None:
            log.info("a cached block of %s is damaged or gone, and will be computed again", kind.model_id)
            with self._writing(generation) as index:
                index.remove([entry.serial])
        return payloads or []

    def _sweep(self, generation: StoreGeneration, index: BlockIndex, *, is_thorough: bool) -> None:
        """Delete files that have no index entry, and entries that have no file.

        With `is_thorough`, temporary files that are still being written are deleted too.
        """
        listed = {_file_name(serial): serial for serial in index.serials()}
        present, removed = set(generation.names()), set(map(_file_name, index.removed))
        index.remove(serial for name, serial in listed.items() if name not in present)
        for name in present - listed.keys() - removed:
            with suppress(OSError):
                if is_thorough or not name.endswith(".tmp") or generation.is_abandoned(name):
                    generation.remove(name)

    def _capacity_bytes(self, size_bytes: int) -> int:
        disk_bytes, free_bytes = self._storage.space()
        max_bytes = self._storage.state().limits.max_bytes or default_max_bytes(disk_bytes)
        return max(0, min(max_bytes, size_bytes + free_bytes - reserve_bytes(disk_bytes))) if self.limits.enabled else 0

    def _time_of(self, used_at: float | None) -> float:
        return self.clock() if used_at is None else min(used_at, self.clock())

    def _current(self) -> StoreGeneration:
        if (generation := self._storage.current()) is None:
            raise _Unavailable
        return generation

    @contextmanager
    def _reading(self, generation: StoreGeneration | None = None) -> Generator[BlockIndex]:
        with _transaction(generation or self._current(), READ_WAIT_MS, "BEGIN") as index:
            yield index

    @contextmanager
    def _writing(self, generation: StoreGeneration | None = None) -> Generator[BlockIndex]:
        generation = generation or self._current()
        with _transaction(generation, WRITE_WAIT_MS, "BEGIN IMMEDIATE") as index:
            yield index
        for serial in index.removed:
            with suppress(OSError):  # if the file cannot be deleted now, `_sweep` deletes it later
                generation.remove(_file_name(serial))

    @contextmanager
    def _deleting(self, generation: StoreGeneration, *, even_if_busy: bool = False) -> Generator[BlockIndex]:
        """A write transaction for deletions. If the index cannot be changed, the whole cache is deleted instead.

        On a full disk, SQLite cannot even delete rows.
        """
        try:
            with self._writing(generation) as index:
                yield index
        except sqlite3.Error as error:
            if even_if_busy or error_code(error) != sqlite3.SQLITE_BUSY:
                generation.is_damaged = True
                self._storage.sweep()
            raise

    @contextmanager
    def _tolerant(self) -> Generator[None]:
        """Skip the rest of the `with` block if the store is unavailable. Warns once."""
        try:
            yield
        except _Unavailable:
            pass
        except (OSError, sqlite3.Error) as error:
            level = logging.DEBUG if self._has_warned else logging.WARNING
            log.log(level, "cannot use the prefix cache in %s: %s; prompts are computed again", self.directory, error)
            self._has_warned = True


def cache_directory(home: Path) -> Path:
    return home.absolute() / "prefix-cache"


class _Unavailable(Exception):
    """The store is off, empty or full."""


@contextmanager
def _transaction(generation: StoreGeneration, wait_ms: int, begin: str) -> Generator[BlockIndex]:
    try:
        with generation.connection() as connection:
            connection.execute(f"PRAGMA busy_timeout = {wait_ms}")
            connection.execute("PRAGMA synchronous = NORMAL")  # a power cut may lose the last commits
            # Overwrite deleted rows, because a block's digest lets an attacker confirm a guessed prompt.
            connection.execute("PRAGMA secure_delete = ON")
            connection.execute(begin)
            with connection:  # commits or rolls back
                yield BlockIndex(connection)
    except sqlite3.Error as error:
        generation.is_damaged |= is_damage(error)
        raise
    except UnicodeDecodeError as error:  # raised when SQLite's error message quotes a corrupt schema
        generation.is_damaged = True
        raise DamagedIndex(str(error)) from error


def _truncate_log(generation: StoreGeneration) -> None:
    """Truncate the write-ahead log, which still contains the digests of deleted blocks."""
    with generation.connection() as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def _cut(block: KvBlock, layers: range) -> KvBlock:
    payloads = block.payloads[layers.start - block.first_layer : layers.stop - block.first_layer]
    return replace(block, first_layer=layers.start, payloads=payloads)


def _file_name(serial: int) -> str:
    return f"{serial}.kv"
