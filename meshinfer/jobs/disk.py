"""Keeps journals and their parts in one SQLite file, encrypted (`sealing`), so they outlast the agent and save memory.

The event loop changes only what is in memory. `EncryptedTable.changes` collects what differs, and a thread writes that in one
transaction. So after a crash, every saved journal has its parts.

At the start, all copies are sealed, and so not in the store. `unseal` moves one there. Those of other meshes stay sealed
until they expire, or the laptop returns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from meshinfer.base.cipher import Cipher
from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import SessionId, handle_of
from meshinfer.jobs.database import CopyDatabase, JournalRow, SavedRows
from meshinfer.jobs.disk_pool import DiskPool
from meshinfer.jobs.journal import Journal, ValuePart
from meshinfer.jobs.sealing import SavedExtent, SavedState, SealedCopy, encrypted_part, row_of
from meshinfer.jobs.store import RUNNING_BYTES, CopyTable, FollowerState, RequestCopy
from meshinfer.wire.detached import JournalVersion, RequestHeader


class _Mark(NamedTuple):
    """A fingerprint of a copy's state. If it differs from the saved one, a write is due."""

    journal: Journal
    length: int
    version: JournalVersion
    mesh_id: str
    erased: frozenset[int]
    header: RequestHeader


class _Saved(NamedTuple):
    mark: _Mark | None
    """None if the next write must replace all of the copy's rows."""
    extent: SavedExtent


@dataclass(frozen=True, slots=True)
class DiskChanges:
    rows: list[JournalRow] = field(default_factory=list[JournalRow])
    saved: dict[str, _Saved] = field(default_factory=dict[str, _Saved])
    """What the database will hold for each changed copy once `rows` are written, by handle."""
    parts: dict[bytes, bytes] = field(default_factory=dict[bytes, bytes])
    removed: list[str] = field(default_factory=list[str])
    freed: set[bytes] = field(default_factory=set[bytes])
    copied: set[bytes] | None = None
    """If set, the database file is rebuilt, and the parts with these names are copied from the old file."""

    def __bool__(self) -> bool:
        return bool(self.rows or self.parts or self.removed or self.freed) or self.copied is not None


class EncryptedTable(CopyTable):
    """The copies in `database`, whose `rows` were loaded. `mesh_ids` are those of this node's mesh, the current one first."""

    def __init__(
        self, database: CopyDatabase, rows: SavedRows, mesh_ids: Sequence[str] = (), limit_bytes: int = RUNNING_BYTES
    ) -> None:
        super().__init__(limit_bytes)
        self.pool = self.disk_pool = DiskPool()
        self.database, self.mesh_ids, self._file = database, mesh_ids, self.disk_pool.file
        self.sealed: dict[str, SealedCopy] = {}
        """By handle, as are the following."""
        self.lost: list[str] = []
        """The copies that were found damaged."""
        self._saved: dict[str, _Saved] = {}
        self._touched: dict[str, None] = {}
        """The copies that may have changed. Comparing all 10,000 for each write would take 15 ms."""
        self._in_file = {*rows.states, *rows.journals}
        """The copies that may have rows in the file. A write that reports a failure may still have been committed."""
        self._deleted: dict[str, None] = {}
        """The copies that have left the store, and whose rows are still to be deleted."""
        for name, size in rows.part_sizes.items():
            self._file.hold(ValuePart(name, b"", size))
        for handle in sorted(self._in_file):
            if sealed := SealedCopy.parsed(handle, rows.states.get(handle, b""), rows.journals[handle]):
                self._seal(handle, sealed)
            else:
                self._lose(handle)
        for name in rows.part_sizes:  # frees parts that no copy refers to, left by interrupted transfers
            self._file.release(name)

    def size_of(self, parts: Iterable[ValuePart]) -> int:
        return super().size_of(part for part in parts if part.digest not in self.pool.parts)

    def add(self, copy: RequestCopy) -> None:
        self.discard_sealed(handle := copy.header.handle)
        self._deleted.pop(handle, None)
        super().add(copy)
        self.touch(copy)

    def remove(self, copy: RequestCopy) -> None:
        super().remove(copy)
        if (handle := copy.header.handle) in self._in_file:
            self._deleted[handle] = None

    def touch(self, copy: RequestCopy) -> None:
        """Have the next write look at this copy."""
        self._touched[copy.header.handle] = None

    # --- sealed copies --------------------------------------------------------------------------

    def is_foreign(self, state: SavedState) -> bool:
        return bool(state.mesh_id and self.mesh_ids) and state.mesh_id not in self.mesh_ids

    def unseal(self, request_id: SessionId) -> RequestCopy | None:
        """Move the sealed copy with this id into the store, if there is one.

        If a result of a running batch is missing from the file, its journal is truncated before that result.
        """
        if (sealed := self.sealed.get(handle := handle_of(request_id))) is None:
            return None
        state, pool, names = sealed.state, self.disk_pool, sealed.state.names & self._file.parts.keys()
        data, addresses = sealed.opened(request_id) or (b"", {})
        addresses = {digest: address for digest, address in addresses.items() if address.name in names}
        for digest, address in addresses.items():
            pool.hold_saved(digest, address)
        header = replace(state.header, request_id=request_id, sealed_handle="")
        journal = super().new_journal(header)
        is_usable, is_changed = journal.restore(data, state.erased, state.is_ended), handle in self._touched
        is_changed |= journal.usable < len(data) or any(
            pool.addresses.get(it) != addresses.get(it) for it in journal.parts
        )
        for digest in addresses:
            pool.release(digest)
        if not is_usable:
            self.discard_sealed(handle)
            self._lose(handle)
            return None
        copy = RequestCopy(header, state.version, journal, state.touched_at, is_origin=False)
        copy.followers, copy.released = {node: FollowerState() for node in state.holders}, journal.usable
        self.add(copy)
        mark = None if is_changed else self._mark(copy)._replace(mesh_id=state.mesh_id)
        self._saved[handle] = _Saved(mark, SavedExtent(len(data), len(sealed.segments), state.checksum, state.names))
        return copy

    def discard_sealed(self, handle: str) -> None:
        if sealed := self.sealed.pop(handle, None):
            self._deleted[handle] = None
            for name in sealed.state.names & self._file.parts.keys():
                self._file.release(name)

    def erase_sealed_result(self, handle: str, position: int) -> None:
        old = self.sealed[handle]
        self._seal(handle, replace(old, state=old.state.without_result(position)))
        for name in old.state.names & self._file.parts.keys():
            self._file.release(name)
        self._touched[handle] = None

    def _seal(self, handle: str, sealed: SealedCopy) -> None:
        self.sealed[handle] = sealed
        for name in sealed.state.names & self._file.parts.keys():
            self._file.hold(self._file.parts[name])

    def _lose(self, handle: str) -> None:
        self.lost.append(handle)
        self._deleted[handle] = None

    # --- writing --------------------------------------------------------------------------------

    def is_saved(self, copy: RequestCopy, *, wholly: bool) -> bool:
        saved = self._saved.get(copy.header.handle)
        return saved is not None and (not wholly or saved.mark == self._mark(copy))

    def saved_length(self, copy: RequestCopy) -> int:
        mark, extent = self._saved.get(copy.header.handle) or _Saved(None, SavedExtent())
        return extent.length if mark and mark.journal is copy.journal else 0

    def changes(self) -> DiskChanges:
        """All that is to be written. This encrypts any parts that a thread has not."""
        self.disk_pool.encrypted({digest: encrypted_part(it) for digest, it in self.disk_pool.unencrypted().items()})
        parts, freed = dict(self._file.unwritten), set(self._file.freed)
        if self.database.refusal:
            return DiskChanges(parts=parts)
        is_emptied = not (len(self) or self.sealed or self._file.parts) and bool(self._deleted or freed)
        if is_emptied or self.database.is_damaged:
            changes = self._with_rows([*self._by_handle, *self.sealed], {}, lambda _new, _old: True)
            return replace(changes, parts=parts, freed=freed, copied=self.saved_names())
        changes = self._with_rows([*self._touched], self._saved, lambda _new, _old: True)
        return replace(changes, parts=parts, freed=freed)

    def deletions(self) -> DiskChanges:
        """The pending deletions alone, which need no free disk space. Parts that a saved journal uses are kept."""

        def is_only_erased(mark: _Mark, saved: _Mark | None) -> bool:
            return saved is not None and saved[:2] == mark[:2] and saved.erased != mark.erased

        changes, freed = self._with_rows([*self._touched], self._saved, is_only_erased), set(self._file.freed)
        for handle in self._touched.keys() & self._saved.keys() - changes.saved.keys() - self._deleted.keys():
            freed -= self._saved[handle].extent.names
        return replace(changes, freed=freed)

    def _with_rows(
        self, handles: Iterable[str], before: Mapping[str, _Saved], is_wanted: Callable[[_Mark, _Mark | None], bool]
    ) -> DiskChanges:
        """The removals, and the rows of those `handles` that differ from `before`."""
        rows, saved = list[JournalRow](), dict[str, _Saved]()
        for handle in handles:
            old, copy = before.get(handle) or _Saved(None, SavedExtent()), self._by_handle.get(handle)
            if sealed := self.sealed.get(handle):
                rows += sealed.rows(only_state=not self.database.is_damaged)
                saved[handle] = _Saved(None, SavedExtent(names=sealed.state.names))
            elif copy is None or (mark := self._mark(copy)) == old.mark:
                self._touched.pop(handle, None)
            elif is_wanted(mark, old.mark):
                extent = old.extent if old.mark and old.mark.journal is copy.journal else SavedExtent()
                row, extent = row_of(copy, mark.mesh_id, self.disk_pool.addresses, extent)
                rows.append(row)
                saved[handle] = _Saved(mark, extent)
        self._in_file.update(saved)
        return DiskChanges(rows, saved, removed=[*self._deleted])

    def _mark(self, copy: RequestCopy) -> _Mark:
        journal, mesh_id = copy.journal, self.mesh_ids[0] if self.mesh_ids else ""
        return _Mark(journal, journal.usable, copy.version, mesh_id, journal.erased, copy.header)

    def write(self, changes: DiskChanges) -> None:
        """Write `changes` to the file, blocking. Raises NoRoom if the disk is full or fails."""
        database = self.database
        if database.refusal:
            raise NoRoom(database.refusal.what, do=database.refusal.do, reason="disk")
        if changes.copied is not None:
            if changes.rows or changes.parts or changes.copied:
                database.rebuild(changes.rows, changes.parts.items(), changes.copied)
            else:
                database.erase()
            return
        if changes.parts or any(row.data for row in changes.rows):
            database.write(changes.rows, changes.parts, changes.removed, changes.freed)
        else:
            database.delete(changes.rows, changes.removed, tuple(changes.freed))

    def written(self, changes: DiskChanges) -> None:
        self.disk_pool.written(changes.parts)
        self._file.freed -= changes.freed
        self._saved |= changes.saved
        for handle, saved in changes.saved.items():
            if handle in self.sealed and self.sealed[handle].state.names == saved.extent.names:
                self._touched.pop(handle, None)
        self._in_file.difference_update(changes.removed)
        for handle in changes.removed:
            self._saved.pop(handle, None)
            self._deleted.pop(handle, None)

    # --- reading --------------------------------------------------------------------------------

    def saved_names(self) -> set[bytes]:
        return self._file.parts.keys() - self._file.unwritten.keys()

    def in_memory(self, parts: Sequence[ValuePart]) -> dict[bytes, bytes]:
        unsaved = self.disk_pool.unsaved
        return {part.digest: data for part in parts if (data := part.data or unsaved.get(part.digest))}

    def read(self, parts: Sequence[ValuePart]) -> dict[bytes, bytes]:
        """The bytes of parts by digest, without damaged ones. Blocks. Raises NoRoom if the disk fails."""
        found, addresses = self.in_memory(parts), self.disk_pool.addresses
        saved = {it.digest: address for it in parts if it.digest not in found and (address := addresses.get(it.digest))}
        encrypted = self.database.read({each.name for each in saved.values()}) if saved else {}
        for digest, (name, key) in saved.items():
            if (plain := Cipher(key).decrypt(encrypted.get(name, b""))) is not None:
                found[digest] = bytes(plain)
        return found
