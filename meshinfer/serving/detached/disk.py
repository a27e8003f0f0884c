"""Keeps journals and their parts in one SQLite file, so that they outlast the agent and take little memory.

The event loop changes only what is in memory. `DiskStore.changes` collects what differs, and a thread writes that in one
transaction. So after a crash, every saved journal has its parts.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB
from meshinfer.serving.detached.journal import Journal, PartPool, ValuePart
from meshinfer.serving.detached.store import RUNNING_SHARE, CopyStore, HolderState, RequestCopy
from meshinfer.system.files import exclude_from_backups, remove
from meshinfer.system.privacy import make_private_directory
from meshinfer.wire.detached import JournalVersion, RequestHeader

log = logging.getLogger(__name__)

_DISK_BYTES = 4 * GIB
"""Size limit for all files and batches on a node. The embeddings of 50,000 texts take about 1 GB."""

_SCHEMA = """
PRAGMA auto_vacuum = FULL;
CREATE TABLE IF NOT EXISTS parts (digest BLOB PRIMARY KEY, data BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS requests (id TEXT PRIMARY KEY, state BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS journals (id TEXT, start INTEGER, data BLOB NOT NULL, PRIMARY KEY (id, start));
"""


@dataclass(frozen=True, slots=True)
class _State:
    header: RequestHeader
    version: JournalVersion
    holders: tuple[NodeId, ...]
    touched_at: float
    is_ended: bool


@dataclass(frozen=True, slots=True)
class _DiskChanges:
    parts: dict[bytes, bytes]
    freed: set[bytes]
    journals: list[tuple[_State, Journal, int, bytes]]
    """Each with the offset of its new bytes. At 0, they replace the saved ones."""
    removed: list[str]

    def __bool__(self) -> bool:
        return bool(self.parts or self.freed or self.journals or self.removed)


class _DiskPool(PartPool):
    """A pool whose parts have no data. That of a new part stays in `unsaved` until it is written."""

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
    """The copies in `directory`. Creating it reads the journals, which blocks. Nothing is ever evicted."""

    def __init__(self, directory: Path, limit_bytes: int = _DISK_BYTES) -> None:
        super().__init__(limit_bytes)
        self.pool = self._pool = _DiskPool()
        self._path = directory / "batches.sqlite"
        self._saved: dict[str, tuple[Journal, int, JournalVersion]] = {}
        if self._path.exists():
            self._load()

    def admits(self, size_bytes: int, client_key_id: str) -> bool:
        """Whether another file or batch fits. A client's key gets half of what others leave."""
        limit = RUNNING_SHARE * self.limit_bytes
        own = sum(each.size_bytes for each in self if client_key_id and each.header.client_key_id == client_key_id)
        free = limit - self.pool.size_bytes - size_bytes
        return free >= 0 and (not own or own + size_bytes <= free)

    def evictable(self, now: float) -> Iterator[RequestCopy]:
        del now
        return iter(())

    def changes(self) -> _DiskChanges:
        journals = list[tuple[_State, Journal, int, bytes]]()
        for copy in self:
            journal, saved = copy.journal, self._saved.get(copy.request_id)
            if saved != (journal, journal.usable, copy.version):
                state = _State(copy.header, copy.version, tuple(copy.holders), copy.touched_at, journal.is_ended)
                start = saved[1] if saved and saved[0] is journal else 0
                journals.append((state, journal, start, bytes(journal.data[start : journal.usable])))
        removed = [each for each in self._saved if self.get(each) is None]
        return _DiskChanges(dict(self._pool.unsaved), set(self._pool.freed), journals, removed)

    def write(self, changes: _DiskChanges) -> None:
        """Blocks. Raises NoRoom if the disk is full or fails."""
        with self._connection() as database, database:
            database.executescript(_SCHEMA)  # the pragma writes, so reading must not run it: the disk may be full
            replaced = [(state.header.request_id,) for state, _, start, _ in changes.journals if start == 0]
            removed = [(each,) for each in changes.removed]
            database.executemany("DELETE FROM requests WHERE id = ?", removed)
            database.executemany("DELETE FROM journals WHERE id = ?", removed + replaced)
            database.executemany("DELETE FROM parts WHERE digest = ?", [(each,) for each in changes.freed])
            database.executemany("INSERT OR IGNORE INTO parts VALUES (?, ?)", changes.parts.items())
            for state, _, start, data in changes.journals:
                request_id = state.header.request_id
                database.execute("REPLACE INTO requests VALUES (?, ?)", (request_id, msgspec.msgpack.encode(state)))
                database.execute("REPLACE INTO journals VALUES (?, ?, ?)", (request_id, start, data))

    def written(self, changes: _DiskChanges) -> None:
        for digest in changes.parts:
            self._pool.unsaved.pop(digest, None)
        self._pool.freed -= changes.freed
        for state, journal, start, data in changes.journals:
            self._saved[state.header.request_id] = journal, start + len(data), state.version
        for request_id in changes.removed:
            del self._saved[request_id]

    def unsaved(self, parts: Sequence[ValuePart]) -> dict[bytes, bytes]:
        return {part.digest: data for part in parts if (data := self._pool.unsaved.get(part.digest)) is not None}

    def read(self, digests: Sequence[bytes]) -> dict[bytes, bytes]:
        """The intact ones of these parts. Blocks. Raises NoRoom if the disk fails."""
        with self._connection() as database:
            rows = (database.execute("SELECT data FROM parts WHERE digest = ?", (each,)).fetchone() for each in digests)
            return {part.digest: part.data for part in (ValuePart.of(row[0]) for row in rows if row)}

    @contextmanager
    def _connection(self) -> Generator[sqlite3.Connection]:
        try:
            if not self._path.parent.exists():
                make_private_directory(self._path.parent)
                exclude_from_backups(self._path.parent)
            with closing(sqlite3.connect(self._path, timeout=30)) as database:
                yield database
        except (OSError, sqlite3.Error) as error:
            raise NoRoom(f"{self._path} cannot be used: {error}", do="free some disk space", reason="disk") from error

    def _load(self) -> None:
        try:
            with self._connection() as database:
                sizes = database.execute("SELECT digest, length(data) FROM parts").fetchall()
                states = database.execute("SELECT id, state FROM requests").fetchall()
                query = "SELECT data FROM journals WHERE id = ? ORDER BY start"
                saved = [
                    (state, b"".join(data for (data,) in database.execute(query, (key,)))) for key, state in states
                ]
        except NoRoom as error:
            log.warning("%s", error.what)
            if type(error.__cause__) is sqlite3.DatabaseError:  # damaged, so the other laptops' copies replace it
                remove(self._path)
            return
        for digest, size in sizes:
            self.pool.hold(ValuePart(digest, b"", size))
        for state, data in saved:
            self._restore(state, data)
        for digest, _ in sizes:  # frees the parts of transfers and uploads that were cut off
            self.pool.release(digest)

    def _restore(self, encoded: bytes, data: bytes) -> None:
        journal = Journal(self.pool)
        try:
            state = msgspec.msgpack.decode(encoded, type=_State)
            journal.receive(0, data, is_ended=state.is_ended)
        except (msgspec.MsgspecError, MeshinferError) as error:
            log.warning("a saved batch is damaged: %s", error)
            journal.close()
            return
        copy = RequestCopy(state.header, state.version, journal, state.touched_at, is_origin=False)
        copy.holders, copy.released = {node: HolderState() for node in state.holders}, journal.usable
        self.add(copy)
        self._saved[copy.request_id] = journal, journal.usable, copy.version
