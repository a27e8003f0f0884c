"""Keeps files and batches (journals and their parts) in one SQLite file, so they outlast the agent and save memory.

The event loop changes only what is in memory. `DiskStore.changes` collects what differs, and a thread writes that in one
transaction. So after a crash, every saved journal has its parts.

Each saved copy names its mesh. Those of other meshes are *set aside*: they stay in the file until they expire, but are
not in the store.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB, format_bytes
from meshinfer.jobs.database import CopyDatabase, JournalRow, SavedRows
from meshinfer.jobs.journal import Journal, PartPool, ValuePart
from meshinfer.jobs.ownership import with_known_laptop
from meshinfer.jobs.store import MAX_COPIES, CopyStore, FollowerState, RequestCopy
from meshinfer.wire.detached import JournalUpdate, JournalVersion, RequestHeader

log = logging.getLogger(__name__)

_DISK_BYTES = 4 * GIB
"""Size limit for all files and batches on a node. The embeddings of 50,000 texts take about 1 GB."""


@dataclass(frozen=True, slots=True)
class _State:
    """The saved metadata of a stored file or batch. Fields with a default are missing in data from release 0.8.0."""

    header: RequestHeader
    version: JournalVersion
    holders: tuple[NodeId, ...]
    """The other nodes that replicate this file or batch."""
    touched_at: float
    is_ended: bool
    mesh_id: str | None = None
    is_own: bool = False
    erased: frozenset[int] = frozenset()
    checksum: int | None = None
    """The journal's CRC-32, because SQLite does not notice wrong bytes in a value."""


class _Mark(NamedTuple):
    """A fingerprint of a stored file's or batch's state. If it differs from the saved one, a write is due."""

    journal: Journal
    length: int
    version: JournalVersion
    mesh_id: str | None
    erased: frozenset[int]
    header: RequestHeader


class _Saved(NamedTuple):
    mark: _Mark
    checksum: int
    digests: frozenset[bytes]


@dataclass(frozen=True, slots=True)
class _DiskChanges:
    rows: list[JournalRow]
    saved: dict[str, _Saved]
    """What the database will hold for each changed request once `rows` are written, by request id."""
    parts: dict[bytes, bytes]
    removed: list[str]
    freed: set[bytes]
    copied: set[bytes] | None = None
    """If set, the database file is rebuilt, and the data chunks with these digests are copied from the old file."""

    def __bool__(self) -> bool:
        return bool(self.rows or self.parts or self.removed or self.freed) or self.copied is not None


class _DiskPool(PartPool):
    """Reference-counted data chunks whose bytes are on disk. New chunks' bytes stay in `unsaved` until written."""

    def __init__(self) -> None:
        super().__init__()
        self.unsaved: dict[bytes, bytes] = {}
        self.freed: set[bytes] = set()

    def hold(self, part: ValuePart) -> ValuePart:
        if part.digest not in self.parts and part.data:
            self.unsaved[part.digest] = part.data
        self.freed.discard(part.digest)
        return super().hold(part._replace(data=b""))

    def release(self, digest: bytes) -> None:
        super().release(digest)
        if digest not in self.parts:
            self.unsaved.pop(digest, None)
            self.freed.add(digest)


class DiskStore(CopyStore):
    """The files and batches stored in `directory`, none of which is ever evicted. The constructor blocks on disk I/O.

    Args:
        mesh_ids: the ids of this node's mesh, the current one first.
        last_mesh_id: the mesh in which the agent last ran, to which the copies of release 0.8.0 belong.
    """

    def __init__(
        self, directory: Path, limit_bytes: int = _DISK_BYTES, mesh_ids: Sequence[str] = (), last_mesh_id: str = ""
    ) -> None:
        super().__init__(limit_bytes)
        self.pool = self._pool = _DiskPool()
        self.database = CopyDatabase(directory)
        self.set_aside: dict[str, tuple[str, RequestCopy]] = {}
        """Files and batches from meshes that this node has left, which are hidden. By request id, with the mesh id."""
        self.lost: list[str] = []
        """The ids of the requests that were found damaged at start-up."""
        self._mesh_id, self._aside_account = mesh_ids[0] if mesh_ids else "", PartPool()
        self._saved: dict[str, _Saved] = {}
        self._in_file: set[str] = set()
        """The ids of all requests that may have rows in the file.

        This includes those of failed writes, because a write that reports a failure may still have been committed.
        """
        self._load(self.database.load(), mesh_ids, last_mesh_id)

    # --- limits ---------------------------------------------------------------------------------

    @property
    def used_bytes(self) -> int:
        return self.pool.size_bytes - self._aside_account.size_bytes

    @property
    def is_overfull(self) -> bool:
        return False

    def size_of(self, parts: Iterable[ValuePart]) -> int:
        return super().size_of(part for part in parts if part.digest not in self.pool.parts)

    def admits(self, size_bytes: int, client_key_id: str) -> bool:
        """Whether another file or batch fits, or `size_bytes` more of an upload."""
        return len(self) < MAX_COPIES and self.usage(size_bytes, client_key_id).admits_new

    def takes(self, update: JournalUpdate, *, is_new: bool) -> bool:
        key_id = update.header.client_key_id
        if not is_new:
            return self.takes_more(sum(map(len, update.parts)), key_id)
        # Data that is already stored here, such as a batch's input file, needs no new space. The API key's current
        # usage is an upper bound for its size.
        shared = self.usage(0, key_id).own
        return len(self) < MAX_COPIES and self.usage(max(0, update.size_bytes - shared), key_id).admits_copy

    def takes_more(self, size_bytes: int, client_key_id: str) -> bool:
        return size_bytes <= 0 or self.usage(size_bytes, client_key_id).admits_copy

    def no_room(self, client_key_id: str = "") -> NoRoom:
        if len(self) >= MAX_COPIES:
            what = f"this laptop holds {MAX_COPIES:,} files and batches"
        elif client_key_id:
            what = "this key's files and batches would exceed its share, which is half of the free space on this laptop"
        else:
            what = f"the files and batches would exceed their share of {format_bytes(self.limit_bytes)} on this laptop"
        return NoRoom(what, do="delete some", reason="disk")

    # --- meshes ---------------------------------------------------------------------------------

    def add(self, copy: RequestCopy) -> None:
        # Discard any copy of the request that is still hidden as another mesh's. After a rejoin, a peer's copy can
        # arrive before this node has recognised the mesh.
        self.discard_set_aside((copy.request_id,))
        super().add(copy)

    def follow_mesh(self, mesh_ids: Sequence[str]) -> list[RequestCopy]:
        """Record the mesh's current and earlier ids. Unhides and returns files and batches saved under those ids."""
        self._mesh_id = mesh_ids[0] if mesh_ids else ""
        found = [copy for mesh_id, copy in self.set_aside.values() if mesh_id in mesh_ids]
        for copy in found:
            old, journal = copy.journal, self.new_journal(copy.header.client_key_id)
            journal.erased = old.erased
            journal.receive(0, bytes(old.data), is_ended=old.is_ended)
            self.add(replace(copy, journal=journal))
        return [self._by_id[copy.request_id] for copy in found]

    def discard_set_aside(self, request_ids: Iterable[str]) -> None:
        for request_id in tuple(request_ids):
            if entry := self.set_aside.pop(request_id, None):
                entry[1].journal.close()

    # --- writing and reading --------------------------------------------------------------------

    def is_saved(self, request_id: str) -> bool:
        """Whether the database file contains the request, perhaps without its latest changes."""
        return request_id in self._saved

    def changes(self) -> _DiskChanges:
        if self.database.refusal:
            return _DiskChanges([], {}, dict(self._pool.unsaved), [], set())
        copies, removed = [*((self._mesh_id, copy) for copy in self), *self.set_aside.values()], self._removed()
        is_emptied = not (copies or self.pool.parts) and bool(removed or self._pool.freed)
        is_whole = is_emptied or self.database.is_damaged or self.database.is_outdated
        rows, saved = self._rows(copies, {} if is_whole else self._saved)
        copied = self.saved_digests() if is_whole else None
        return _DiskChanges(rows, saved, dict(self._pool.unsaved), removed, set(self._pool.freed), copied)

    def deletions(self) -> _DiskChanges:
        """The pending deletions alone, which need no free disk space. Chunks that a saved request uses are kept."""
        erased, freed = list[tuple[str, RequestCopy]](), set(self._pool.freed)
        for copy in self:
            if saved := self._saved.get(copy.request_id):
                if saved.mark[:2] == (copy.journal, copy.journal.usable) and saved.mark.erased != copy.journal.erased:
                    erased.append((self._mesh_id, copy))
                else:
                    freed -= saved.digests
        return _DiskChanges(*self._rows(erased, self._saved), {}, self._removed(), freed)

    def _removed(self) -> list[str]:
        return [each for each in self._in_file if self.get(each) is None and each not in self.set_aside]

    def _rows(
        self, copies: Iterable[tuple[str, RequestCopy]], before: Mapping[str, _Saved]
    ) -> tuple[list[JournalRow], dict[str, _Saved]]:
        """Compare `copies`, pairs of a mesh id and a copy, with their saved states in `before`.

        Returns a database row for each new or changed copy, and that copy's saved state once the row is written.
        """
        rows, saved = list[JournalRow](), dict[str, _Saved]()
        for mesh_id, copy in copies:
            journal, old = copy.journal, before.get(copy.request_id)
            mark = _Mark(journal, journal.usable, copy.version, mesh_id, journal.erased, copy.header)
            if old and old.mark == mark:
                continue
            start, checksum = (old.mark.length, old.checksum) if old and old.mark.journal is journal else (0, 0)
            data = bytes(journal.data[start : journal.usable])
            checksum = zlib.crc32(data, checksum)
            facts = copy.header, copy.version, tuple(copy.followers), copy.touched_at, journal.is_ended
            state = _State(*facts, mesh_id, copy.is_own, journal.erased, checksum)
            rows.append(JournalRow(copy.request_id, msgspec.msgpack.encode(state), start, data))
            saved[copy.request_id] = _Saved(mark, checksum, frozenset(journal.parts))
        self._in_file.update(saved)
        return rows, saved

    def write(self, changes: _DiskChanges) -> None:
        """Write `changes` to the file, blocking. Raises NoRoom if the disk is full or fails."""
        database = self.database
        if database.refusal:
            raise NoRoom(database.refusal.what, do=database.refusal.do, reason="disk")
        if changes.copied is not None:
            if changes.rows or changes.parts or changes.copied:
                database.rebuild(changes.rows, changes.parts, changes.copied)
            else:
                database.erase()
        elif changes.parts or any(row.data for row in changes.rows):
            database.write(changes.rows, changes.parts, changes.removed, changes.freed)
        else:
            database.delete(changes.rows, changes.removed, tuple(changes.freed))

    def written(self, changes: _DiskChanges) -> None:
        for digest in changes.parts:
            self._pool.unsaved.pop(digest, None)
        self._pool.freed -= changes.freed
        self._saved |= changes.saved
        self._in_file.difference_update(changes.removed)
        for request_id in changes.removed:
            self._saved.pop(request_id, None)

    def unsaved(self, parts: Sequence[ValuePart]) -> dict[bytes, bytes]:
        return {part.digest: data for part in parts if (data := self._pool.unsaved.get(part.digest)) is not None}

    def saved_digests(self) -> set[bytes]:
        return self.pool.parts.keys() - self._pool.unsaved.keys()

    def read(self, digests: Sequence[bytes]) -> dict[bytes, bytes]:
        """Read data chunks by digest, blocking, and omit damaged ones. Raises NoRoom if the disk fails."""
        return self.database.read(digests)

    # --- loading --------------------------------------------------------------------------------

    def _load(self, rows: SavedRows, mesh_ids: Collection[str], last_mesh_id: str) -> None:
        for digest, size in rows.part_sizes.items():
            self.pool.hold(ValuePart(digest, b"", size))
        self._in_file = {*rows.states, *rows.journals}
        for request_id in sorted(self._in_file):
            if not self._restore(request_id, rows, mesh_ids, last_mesh_id):
                self.lost.append(request_id)
        for digest in rows.part_sizes:  # frees chunks that no request refers to, left by interrupted transfers
            self.pool.release(digest)

    def _restore(self, request_id: str, rows: SavedRows, mesh_ids: Collection[str], last_mesh_id: str) -> bool:
        """Load a saved file or batch from its database rows, and return whether it is usable.

        If a result of a running batch is missing from the file, its journal is truncated before that result.
        """
        data = b"".join(piece for _, piece in sorted(rows.journals[request_id].items()))
        try:
            state = msgspec.msgpack.decode(rows.states.get(request_id, b""), type=_State)
        except msgspec.MsgspecError, ValueError:
            return False
        if state.header.request_id != request_id or state.checksum not in (None, zlib.crc32(data)):
            return False
        mesh_id = last_mesh_id if state.mesh_id is None else state.mesh_id
        is_foreign = bool(mesh_id and mesh_ids) and mesh_id not in mesh_ids
        journal = Journal(self.pool, self._aside_account if is_foreign else self._accounts[state.header.client_key_id])
        journal.erased = state.erased
        try:
            journal.receive(0, data, is_ended=state.is_ended)
            is_usable = journal.is_ended == state.is_ended and (journal.is_ended or journal.events > 0)
        except MeshinferError:
            is_usable = False
        if not is_usable:
            journal.close()
            return False
        header = with_known_laptop(state.header, state.version)
        copy = RequestCopy(header, state.version, journal, state.touched_at, is_origin=False, is_own=state.is_own)
        copy.followers, copy.released = {node: FollowerState() for node in state.holders}, journal.usable
        if journal.usable == len(data):
            mark = _Mark(journal, len(data), copy.version, state.mesh_id, state.erased, state.header)
            self._saved[request_id] = _Saved(mark, zlib.crc32(data), frozenset(journal.parts))
        journal.drop_unusable()
        if is_foreign:
            self.set_aside[request_id] = mesh_id, copy
        else:
            self.add(copy)
        return True
