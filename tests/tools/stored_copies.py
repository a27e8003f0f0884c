"""Reads the encrypted files, batches and responses in a home, as someone who knows their ids could."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from meshinfer.base.cipher import Cipher
from meshinfer.base.ids import handle_of
from meshinfer.jobs.budgets import SenderBudgets
from meshinfer.jobs.database import DIRECTORIES, CopyDatabase, SavedRows
from meshinfer.jobs.disk import EncryptedTable
from meshinfer.jobs.quotas import ResponseTable
from meshinfer.jobs.sealing import SealedCopy


def responses_in_memory(directory: Path, budget_bytes: int, laptop_id: str = "this laptop") -> ResponseTable:
    """The table of a laptop whose cache is off, and whose owner has this budget."""
    disk = EncryptedTable(CopyDatabase(directory), SavedRows())
    return ResponseTable(disk, lambda: False, SenderBudgets(laptop_id, budget_bytes))


def stored_text(home: Path, request_id: str) -> bytes:
    """The plain journal and parts of a request. Empty if the home has no rows of it."""
    handle = handle_of(request_id)
    for database in (CopyDatabase(home / each) for each in DIRECTORIES):
        rows = database.scan()
        if sealed := SealedCopy.parsed(handle, rows.states.get(handle, b""), rows.journals[handle]):
            journal, addresses = sealed.opened(request_id) or (b"", {})
            parts = database.read(name for name, _ in addresses.values())
            texts = (Cipher(key).decrypt(parts[name]) or b"" for name, key in addresses.values() if name in parts)
            return b"".join((journal, *texts))
    return b""


def has_rows(home: Path, request_id: str) -> bool:
    """Whether a database has a request's handle anywhere, including its free pages."""
    paths = (path for each in DIRECTORIES for path in (home / each).glob("*.*"))
    return any(handle_of(request_id).encode() in path.read_bytes() for path in paths)


def is_committed(home: Path, request_id: str) -> bool:
    """Whether a crash would leave the request in a home. `has_rows` also finds the bytes of an unfinished write."""
    for path in filter(Path.exists, (CopyDatabase(home / each).path for each in DIRECTORIES)):
        with closing(sqlite3.connect(path, timeout=30)) as database:
            if database.execute("SELECT 1 FROM requests WHERE id = ?", (handle_of(request_id),)).fetchall():
                return True
    return False


def unused_parts(home: Path) -> int:
    """The number of parts that no stored request refers to."""
    count = 0
    for rows in (CopyDatabase(home / each).scan() for each in DIRECTORIES):
        copies = (SealedCopy.parsed(handle, state, rows.journals[handle]) for handle, state in rows.states.items())
        count += len(rows.part_sizes.keys() - {name for each in copies if each for name in each.state.names})
    return count
