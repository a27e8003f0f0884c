"""The SQLite file of a node's files and batches, or of its responses. All methods block, and any thread may call them.

state of the file     reading              writing
────────────────────  ───────────────────  ───────────────────────────────────────────────
current               by SQL               one transaction
of an older release   by SQL               a rebuild, which encrypts it (`migrations.plain_jobs`)
damaged               from its raw pages   a rebuild, which replaces it
newer, or unreadable  nothing              refused; only `erase` touches it
"""

from __future__ import annotations

import sqlite3
import threading
from collections import defaultdict
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from meshinfer.base.errors import NoRoom
from meshinfer.base.units import MIB
from meshinfer.jobs.journal import ValuePart
from meshinfer.jobs.pages import CellAddress, ChangedPages, PageFile
from meshinfer.system.files import exclude_from_backups, move, remove, sync
from meshinfer.system.privacy import make_private_directory

BATCHES, RESPONSES = DIRECTORIES = "batches", "responses"
_VERSION = 3
"""The schema version, stored as the file's `user_version`; releases 0.8.0 to 0.10.0 have 0 to 2.

Increment it with any format change that this release would misread.
"""
_TABLES = (
    "CREATE TABLE parts (digest BLOB PRIMARY KEY, data BLOB NOT NULL)",
    "CREATE TABLE requests (id TEXT PRIMARY KEY, state BLOB NOT NULL)",
    "CREATE TABLE journals (id TEXT, start INTEGER, data BLOB NOT NULL, PRIMARY KEY (id, start))",
)
_SETTINGS = ("synchronous = EXTRA", "fullfsync = ON", "secure_delete = ON", "temp_store = MEMORY")
"""A commit is the deletion of the rollback journal, which only EXTRA syncs. Only fullfsync flushes a Mac's drive."""
_CHECKED_BYTES = 64 * MIB
"""A file up to this size gets a full integrity check at start-up, which takes about 0.3 s.

In a larger file, damage is detected only when the damaged data is read.
"""
_DELETED_PARTS = 256
"""Number of data chunks that one transaction deletes. On a full disk, its rollback journal takes 16 MiB of memory."""
_DAMAGE_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)


class DatabaseDamaged(NoRoom):
    """The database file is damaged, and must be scanned for intact rows and rebuilt."""


class JournalRow(NamedTuple):
    """A request's metadata, and its log's segment with the number `start`. Number 0 replaces the saved log."""

    handle: str
    state: bytes
    start: int
    data: bytes


@dataclass
class SavedRows:
    states: dict[str, bytes] = field(default_factory=dict[str, bytes])
    journals: defaultdict[str, dict[int, bytes]] = field(default_factory=lambda: defaultdict(dict))
    """The saved segments of each request's log, by handle and number."""
    part_sizes: dict[bytes, int] = field(default_factory=dict[bytes, int])


class CopyDatabase:
    """The SQLite file that stores this node's copies of one of `DIRECTORIES`.

    Methods raise NoRoom if the disk is full or fails, and DatabaseDamaged if the file is corrupt.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / f"{directory.name}.sqlite"
        self.is_outdated = False
        self.refusal: NoRoom | None = None
        """The error that forbids writes, if the file has content that this agent could not load."""
        self._rebuilt = directory / f"{directory.name}.new"
        self._cells: dict[bytes, CellAddress] | None = None
        """The location of each intact data chunk in a damaged database file, by digest. None if it is undamaged."""
        self._has_clean_gaps = False
        """Whether no page has stray copies of rows. A deletion then need not search the pages that it leaves alone."""
        self._lock = threading.RLock()

    @property
    def is_damaged(self) -> bool:
        return self._cells is not None

    def load(self) -> SavedRows:
        """Read all rows except the data chunks' bytes. An unreadable file raises no error, but blocks writes."""
        try:
            with self._access():
                _remove_with_journal(self._rebuilt)
                if not self.path.exists():
                    return SavedRows()
            try:
                return self._select()
            except DatabaseDamaged:
                return self.scan()
        except NoRoom as error:
            self.refusal = self.refusal or NoRoom(error.what, do="correct that, and restart the agent", reason="disk")
            return SavedRows()

    def scan(self) -> SavedRows:
        """Read the intact rows of a damaged file. It counts as damaged until it is rebuilt or erased."""
        rows, cells = SavedRows(), dict[bytes, CellAddress]()
        with self._access():
            with suppress(FileNotFoundError), self.path.open("rb") as file:
                for address, row in PageFile(file).rows():
                    match row:
                        case (bytes(digest), bytes(data)) if ValuePart.of(data).digest == digest:
                            rows.part_sizes[digest], cells[digest] = len(data), address
                        case (str(request_id), bytes(state)):
                            rows.states[request_id] = state
                        case (str(request_id), int(start), bytes(data)):
                            rows.journals[request_id][start] = data
                        case _:
                            pass
            self._cells = cells
        return rows

    def read(self, digests: Iterable[bytes]) -> dict[bytes, bytes]:
        """Read the content-addressed data chunks with these digests. Damaged chunks are left out."""
        with self._access():
            return dict(self._parts(digests))

    def write(
        self, rows: Sequence[JournalRow], parts: Mapping[bytes, bytes], removed: Sequence[str], freed: Collection[bytes]
    ) -> None:
        """Apply all changes, or none."""
        with self._access():
            if not self.path.exists():  # a crash must leave no empty file, because that counts as damage
                self.rebuild(rows, parts.items(), ())
                return
            with self._changing() as database:
                _delete(database, removed, freed)
                _insert(database, rows, parts.items())

    def delete(self, rows: Sequence[JournalRow], removed: Sequence[str], freed: Sequence[bytes]) -> None:
        """Delete the requests `removed` and the data chunks `freed`, even if no rollback journal fits on the disk.

        `rows` update the states of the remaining requests, and add no journal bytes.
        """

        def delete_from(at: int, journal_mode: str) -> None:
            with self._changing(journal_mode) as database:
                _delete(database, () if at else removed, freed[at : at + _DELETED_PARTS])
                _insert(database, () if at else rows, ())

        with self._access():
            if not self.path.exists():
                return
            for at in range(0, max(1, len(freed)), _DELETED_PARTS):
                try:
                    delete_from(at, "DELETE")
                except sqlite3.OperationalError:
                    # With the rollback journal in memory, a crash can damage the file. The next start salvages it.
                    delete_from(at, "MEMORY")

    def rebuild(
        self, rows: Iterable[JournalRow], parts: Iterable[tuple[bytes, bytes]], copied: Collection[bytes]
    ) -> None:
        """Replace the database by a new file with only `parts`, then `rows`, and the old file's chunks in `copied`."""
        with self._access():
            try:
                _remove_with_journal(self._rebuilt)
                with _transaction(self._rebuilt) as database, closing(self._parts(copied)) as found:
                    _insert(database, (), parts)
                    if _insert(database, rows, found) < len(copied):
                        raise self._damage("a part is missing")
                _zero_gaps(self._rebuilt, ChangedPages())
                remove(_journal_of(self.path))
                move(self._rebuilt, self.path)
            finally:
                _remove_with_journal(self._rebuilt)
            self._cells, self.is_outdated, self._has_clean_gaps = None, False, True
            sync(self.path.parent)

    def erase(self) -> None:
        """Delete the file, whatever its state. This needs no free space."""
        with self._access():
            if self.path.parent.exists():
                _remove_with_journal(self.path)
                _remove_with_journal(self._rebuilt)
                sync(self.path.parent)
            self._cells, self.is_outdated, self.refusal = None, False, None

    def _select(self) -> SavedRows:
        rows = SavedRows()
        with self._access():
            with closing(_connect(self.path)) as database:
                if (version := database.execute("PRAGMA user_version").fetchone()[0]) > _VERSION:
                    what = f"this laptop's {self.path.stem} were stored by a later release"
                    do = "update meshinfer, or delete them with `meshinfer leave --wipe` on this laptop"
                    self.refusal = NoRoom(what, do=do, reason="disk")
                if self.refusal:
                    return rows
                if _is_empty(database):
                    raise self._damage("it is empty")
                self.is_outdated = version < _VERSION
                try:
                    rows.part_sizes.update(database.execute("SELECT digest, length(data) FROM parts"))
                    for key, state in database.execute("SELECT id, state FROM requests"):
                        rows.states[key.decode()] = b"" + state
                    for key, start, data in database.execute("SELECT id, start, data FROM journals"):
                        rows.journals[key.decode()][0 + start] = b"" + data
                    sizes: list[int | None] = [*rows.part_sizes.values()]  # SQLite gives None for a damaged part
                    is_intact = None not in sizes and (
                        self.path.stat().st_size > _CHECKED_BYTES or _is_intact(database)
                    )
                except AttributeError, TypeError, ValueError:  # a value has the wrong type
                    is_intact = False
            if not is_intact:
                raise self._damage("its content is inconsistent")
            with suppress(OSError):  # a crash may have come between a commit and its overwriting
                _zero_gaps(self.path, ChangedPages())
                self._has_clean_gaps = True
        return rows

    def _parts(self, digests: Iterable[bytes]) -> Generator[tuple[bytes, bytes]]:
        for digest, data in self._unverified_parts(digests):
            if isinstance(data, bytes) and ValuePart.of(data).digest == digest:
                yield digest, data

    def _unverified_parts(self, digests: Iterable[bytes]) -> Iterator[tuple[bytes, object]]:
        if not self.path.exists():
            return
        if self._cells is None:
            with closing(_connect(self.path)) as database:
                for digest in digests:
                    yield from database.execute("SELECT digest, data FROM parts WHERE digest = ?", (digest,))
            return
        with self.path.open("rb") as file:
            pages = PageFile(file)
            for digest in digests:
                if digest in self._cells and (row := pages.row(self._cells[digest])):
                    yield digest, row[-1]

    @contextmanager
    def _changing(self, journal_mode: str = "DELETE") -> Generator[sqlite3.Connection]:
        """Run one transaction, and then overwrite the stray copies of rows in the pages that it has written."""
        with _transaction(self.path, journal_mode) as database:
            yield database
            changed = ChangedPages.of(_journal_of(self.path)) if self._has_clean_gaps else ChangedPages()
            self._has_clean_gaps = False
        _zero_gaps(self.path, changed)
        self._has_clean_gaps = True

    def _damage(self, cause: object) -> DatabaseDamaged:
        return DatabaseDamaged(f"{self.path} is damaged: {cause}", do="try again", reason="disk")

    @contextmanager
    def _access(self) -> Generator[None]:
        try:
            with self._lock:
                yield
        except (OSError, sqlite3.Error) as error:
            code = getattr(error, "sqlite_errorcode", 0)
            if code & 0xFF in _DAMAGE_CODES or code == sqlite3.SQLITE_IOERR_READ:
                raise self._damage(error) from error
            raise NoRoom(f"{self.path} cannot be used: {error}", do="free some disk space", reason="disk") from error
        except UnicodeDecodeError as error:
            # Raised when SQLite's error message quotes invalid bytes from a damaged schema.
            raise self._damage("its schema is unreadable") from error


def _connect(path: Path) -> sqlite3.Connection:
    database = sqlite3.connect(path, timeout=30, isolation_level=None)
    database.text_factory = bytes
    return database


def _is_empty(database: sqlite3.Connection) -> bool:
    return database.execute("SELECT count(*) FROM sqlite_master").fetchone() == (0,)


def _is_intact(database: sqlite3.Connection) -> bool:
    return database.execute("PRAGMA integrity_check(1)").fetchone() == (b"ok",) and all(
        ValuePart.of(data).digest == digest for digest, data in database.execute("SELECT digest, data FROM parts")
    )


@contextmanager
def _transaction(path: Path, journal_mode: str = "DELETE") -> Generator[sqlite3.Connection]:
    """Run one transaction, and create the file if necessary.

    SQLite's rollback journal is deleted after the commit, because it contains the old rows.
    """
    if not path.parent.exists():
        make_private_directory(path.parent)
        exclude_from_backups(path.parent)
        sync(path.parent.parent)
    with closing(_connect(path)) as database:  # closing rolls back
        for setting in (*_SETTINGS, f"journal_mode = {journal_mode}"):
            database.execute(f"PRAGMA {setting}")
        if is_new := _is_empty(database):
            database.execute("PRAGMA auto_vacuum = FULL")
        database.execute("BEGIN IMMEDIATE")
        for statement in (*_TABLES, f"PRAGMA user_version = {_VERSION}") if is_new else ():
            database.execute(statement)
        yield database
        database.execute("COMMIT")


def _delete(database: sqlite3.Connection, removed: Sequence[str], freed: Iterable[bytes]) -> None:
    database.executemany("DELETE FROM requests WHERE id = ?", zip(removed))
    database.executemany("DELETE FROM journals WHERE id = ?", zip(removed))
    database.executemany("DELETE FROM parts WHERE digest = ?", zip(freed))


def _insert(database: sqlite3.Connection, rows: Iterable[JournalRow], parts: Iterable[tuple[bytes, bytes]]) -> int:
    """Write the requests' log rows and the data chunks `parts`. Returns the number of chunks written."""
    for handle, state, start, data in rows:
        if start == 0:
            database.execute("DELETE FROM journals WHERE id = ?", (handle,))
        database.execute("REPLACE INTO requests VALUES (?, ?)", (handle, state))
        database.execute("REPLACE INTO journals VALUES (?, ?, ?)", (handle, start, data))
    return database.executemany("INSERT OR IGNORE INTO parts VALUES (?, ?)", parts).rowcount


def _zero_gaps(path: Path, changed: ChangedPages) -> None:
    with path.open("r+b") as file:
        PageFile(file).zero_gaps(changed)


def _journal_of(path: Path) -> Path:
    return path.with_name(f"{path.name}-journal")


def _remove_with_journal(path: Path) -> None:
    remove(path)
    remove(_journal_of(path))
