"""Where a block store keeps its limits, its index and its files: in a directory, or in memory for simulations.

    prefix-cache/
      CACHEDIR.TAG        backup programs skip the directory
      lock                held while `store.json` changes
      store.json          the limits, the times of clearing, and the name of the current generation
      v1-5f0c9a1e/        a generation: the format's version and a random name
        index.sqlite
        1767225600000001.kv   a block, named by its serial
        8c1d0b7e.tmp          a block that is being written

An index that is damaged, missing or of another version is not repaired: a new generation replaces it. Other processes may still
have the old index open, so its name is never used again. They notice the change of `store.json` at their next call.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

import msgspec

from meshinfer.base.units import GIB
from meshinfer.prefix_cache.index import create_tables
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.system.files import (
    exclude_from_backups,
    locked,
    move,
    open_descriptor,
    read_at,
    read_file,
    remove,
    remove_tree,
    status_of,
    write_atomically,
)
from meshinfer.system.privacy import create_private, make_private_directory

VERSION = 1
"""Format version of the index and the block files. Raising it discards the caches of earlier releases."""
ABANDONED_SECONDS = 600.0
"""A temporary file that is unchanged for this long was left behind by a dead process, and may be deleted."""

_GENERATION = re.compile(r"v(\d+)-[0-9a-f]+")
_INDEX = "index.sqlite"

Parts = Sequence[bytes | memoryview]
OpenFile = tuple[Callable[[int, int], bytes], int]
"""An open block file, as a pair of a `read(offset, length)` function and the file's size."""


@dataclass(frozen=True, slots=True)
class StoreState:
    """The block store's limits and clear times, saved in `store.json`. They survive when the index is replaced."""

    limits: CacheLimits = field(default_factory=CacheLimits)
    cleared_at: dict[str, float] = field(default_factory=dict[str, float])
    """Time of the last clear for each model id. The empty id stands for all models."""
    generation: str = ""
    cleared_chats: tuple[bytes, ...] = ()
    """The tags of the chats whose blocks the store refuses."""


class StoreGeneration(Protocol):
    """A block store's index and block files, replaced together if damaged. Methods raise OSError or sqlite3.Error."""

    is_damaged: bool

    def connection(self) -> AbstractContextManager[sqlite3.Connection]:
        """Borrow a connection to the index, for this thread's exclusive use within the context."""
        ...

    def write(self, name: str, parts: Parts) -> None: ...
    def rename(self, name: str, new_name: str) -> None: ...
    def open(self, name: str) -> AbstractContextManager[OpenFile]: ...
    def remove(self, name: str) -> None: ...
    def names(self) -> list[str]: ...
    def is_abandoned(self, name: str) -> bool: ...


class Storage(Protocol):
    """Keeps a block store's settings, index and files on disk or in memory. Methods raise OSError or sqlite3.Error."""

    def state(self) -> StoreState: ...
    def update(self, change: Callable[[StoreState], StoreState]) -> None: ...
    def exists(self) -> bool: ...

    def restore(self) -> None:
        """Rewrite the store's state file if it was deleted or damaged while this process was running."""
        ...

    def current(self) -> StoreGeneration | None:
        """The store's current index and block files, or None. Never waits for a writer, and creates nothing."""
        ...

    def writable(self) -> StoreGeneration | None:
        """The store's current index and block files, created afresh if missing or damaged. None if the cache is off."""
        ...

    def sweep(self) -> None:
        """Delete all replaced indexes with their block files, and the current index too if it is damaged."""
        ...

    def space(self) -> tuple[int, int]:
        """The size of the disk and its free space, in bytes."""
        ...

    def close(self) -> None: ...


class DiskStorage:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._state_path = directory / "store.json"
        self._known: tuple[object, StoreState, _DiskGeneration | None] = (None, StoreState(), None)
        """A cache of `store.json`: its file status, its parsed content, and the index directory that it names."""
        self._loading = threading.Lock()
        """Guards `_known`, so that all threads share one `_DiskGeneration` object for each index."""
        self._was_recorded = False

    def state(self) -> StoreState:
        return self._load()[0]

    def update(self, change: Callable[[StoreState], StoreState]) -> None:
        with self._locked():
            state = change(self.state())
            self._save(state if state.limits.enabled else replace(state, generation=""))

    def exists(self) -> bool:
        return self._directory.is_dir()

    def restore(self) -> None:
        self._load()
        if self._was_recorded and self._known[0] is None and self._directory.parent.is_dir():
            self.update(lambda state: state)

    def current(self) -> StoreGeneration | None:
        return self._load()[1]

    def writable(self) -> StoreGeneration | None:
        if not self.state().limits.enabled:
            return None
        if usable := self._usable():
            return usable
        with self._locked():
            state = self._load()[0]
            if state.limits.enabled and not self._usable():
                self._remove_generations(besides=None)
                name = f"v{VERSION}-{secrets.token_hex(4)}"
                _DiskGeneration(self._directory / name).create()
                self._save(replace(state, generation=name))
        return self.current()

    def sweep(self) -> None:
        if self.exists():
            with self._locked():
                self._remove_generations(besides=self._usable())

    def space(self) -> tuple[int, int]:
        usage = shutil.disk_usage(
            next(each for each in self._directory.absolute().joinpath("_").parents if each.exists())
        )
        return usage.total, usage.free

    def close(self) -> None:
        if generation := self._known[2]:
            generation.close()

    def _usable(self) -> _DiskGeneration | None:
        generation = self._load()[1]
        return generation if generation and not generation.is_damaged and generation.index.is_file() else None

    def _load(self) -> tuple[StoreState, _DiskGeneration | None]:
        with self._loading:
            return self._refresh()

    def _refresh(self) -> tuple[StoreState, _DiskGeneration | None]:
        known_status, state, known = self._known
        try:
            status = status_of(self._state_path)
            if status == known_status:
                return state, known
            state = msgspec.json.decode(read_file(self._state_path), type=StoreState)
            self._was_recorded = True
        except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError) as error:
            status = None
            if self._was_recorded:  # keep the known limits, so that deleting the directory does not re-enable the cache
                state = replace(state, generation="")
            else:  # a corrupt file may have disabled the cache, so assume that it is off
                state = StoreState(CacheLimits(enabled=isinstance(error, FileNotFoundError)))
        match, path = _GENERATION.fullmatch(state.generation), self._directory / state.generation
        generation = known
        if known is None or known.directory != path:
            self.close()
            generation = _DiskGeneration(path) if match and int(match[1]) == VERSION else None
        self._known = (status, state, generation)
        return state, generation

    def _save(self, state: StoreState) -> None:
        write_atomically(self._state_path, msgspec.json.encode(state))
        with self._loading:
            self._known = (None, *self._known[1:])
            self._refresh()

    @contextmanager
    def _locked(self) -> Generator[None]:
        make_private_directory(self._directory)
        with suppress(FileExistsError):
            os.close(create_private(self._directory / "lock"))
        descriptor = open_descriptor(self._directory / "lock", writable=True)
        try:
            with locked(descriptor):
                exclude_from_backups(self._directory)
                yield
        finally:
            os.close(descriptor)

    def _remove_generations(self, besides: _DiskGeneration | None) -> None:
        if besides is None:
            self.close()
        for path in self._directory.iterdir():
            if _GENERATION.fullmatch(path.name) and not (besides and path == besides.directory):
                # Delete the block files first, because Windows cannot delete an index that is still open.
                for file in (*path.glob("*.kv"), *path.glob("*.tmp")):
                    with suppress(OSError):
                        remove(file)
                remove_tree(path, ignore_errors=True)


class _DiskGeneration:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.index = directory / _INDEX
        self.is_damaged = False
        self._idle: list[sqlite3.Connection] = []

    def create(self) -> None:
        make_private_directory(self.directory)
        os.close(create_private(self.index))  # SQLite gives its other files the same mode
        with closing(self._connect()) as connection:
            connection.execute("PRAGMA journal_mode = WAL")  # readers never wait for a writer
            create_tables(connection, time.time_ns() // 1000)  # ids must exceed those of any replaced index

    @contextmanager
    def connection(self) -> Generator[sqlite3.Connection]:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._connect()
        try:
            yield connection
        finally:
            self._idle.append(connection)

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def write(self, name: str, parts: Parts) -> None:
        # No fsync is needed: checksums detect files damaged by a power cut.
        with os.fdopen(create_private(self.directory / name), "wb") as file:
            file.writelines(parts)

    def rename(self, name: str, new_name: str) -> None:
        move(self.directory / name, self.directory / new_name)

    @contextmanager
    def open(self, name: str) -> Generator[OpenFile]:
        descriptor = open_descriptor(self.directory / name)
        try:
            yield lambda offset, length: read_at(descriptor, offset, length), os.fstat(descriptor).st_size
        finally:
            os.close(descriptor)

    def remove(self, name: str) -> None:
        remove(self.directory / name)

    def names(self) -> list[str]:
        return [path.name for path in self.directory.iterdir() if not path.name.startswith(_INDEX)]

    def is_abandoned(self, name: str) -> bool:
        return abs(time.time() - (self.directory / name).stat().st_mtime) > ABANDONED_SECONDS

    def _connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self.index, isolation_level=None, check_same_thread=False)


class MemoryStorage:
    """An in-memory `Storage` for simulations. Its index is never replaced, so it is also its own `StoreGeneration`."""

    def __init__(self) -> None:
        self.is_damaged = False
        self._state = StoreState(generation="memory")
        self._files: dict[str, bytes] = {}
        self._lock = threading.RLock()
        self._connection: sqlite3.Connection | None = None

    def state(self) -> StoreState:
        return self._state

    def update(self, change: Callable[[StoreState], StoreState]) -> None:
        self._state = change(self._state)

    def exists(self) -> bool:
        return True

    def current(self) -> StoreGeneration | None:
        return self if self._state.limits.enabled and self._connection else None

    def writable(self) -> StoreGeneration | None:
        return self if self._state.limits.enabled else None

    def restore(self) -> None: ...

    def sweep(self) -> None: ...

    def space(self) -> tuple[int, int]:
        return 500 * GIB, 250 * GIB

    def close(self) -> None: ...

    @contextmanager
    def connection(self) -> Generator[sqlite3.Connection]:
        with self._lock:
            if self._connection is None:
                self._connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
                weakref.finalize(self, self._connection.close)
                create_tables(self._connection, 0)
            yield self._connection

    def write(self, name: str, parts: Parts) -> None:
        self._files[name] = b"".join(parts)

    def rename(self, name: str, new_name: str) -> None:
        with self.open(name):
            self._files[new_name] = self._files.pop(name)

    @contextmanager
    def open(self, name: str) -> Generator[OpenFile]:
        if (content := self._files.get(name)) is None:
            raise FileNotFoundError(name)
        yield lambda offset, length: content[offset : offset + length], len(content)

    def remove(self, name: str) -> None:
        self._files.pop(name, None)

    def names(self) -> list[str]:
        return list(self._files)

    def is_abandoned(self, name: str) -> bool:  # noqa: ARG002
        return False
