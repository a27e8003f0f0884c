"""The copies of batches' inputs that `meshinfer batch` keeps in a home, unencrypted, until it has collected the results.

Each is a directory with the input and a record. The agent deletes it when it expires, or when its batches are deleted.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.system.files import entries_of, read_state, remove_tree

KEPT_SECONDS = 30 * 24 * 3600
"""When an input that nobody collected is deleted. The mesh has deleted its results long before."""
RECORD_NAME = "job.json"


@dataclass(frozen=True, slots=True)
class _Record:
    source: str = ""
    batch_ids: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LocalInput:
    directory: Path
    name: str
    """Of the user's file or folder. Empty if the command has not started a batch."""
    size_bytes: int
    expires_at: float


def inputs_directory(home: Path) -> Path:
    return home.absolute() / "batch-jobs"


def local_inputs(home: Path, is_deleted: Callable[[str], bool] = lambda _request_id: False) -> list[LocalInput]:
    """A home's inputs, the oldest first. Deletes those that have expired, or whose batches are all deleted. Blocks."""
    found = list[LocalInput]()
    for directory in map(Path, sorted(entries_of(inputs_directory(home)))):
        with suppress(OSError):  # a command has just deleted it
            record, expires_at = read_state(directory / RECORD_NAME, _Record), directory.stat().st_mtime + KEPT_SECONDS
            ids = [each.removeprefix("batch_") for each in record.batch_ids] if record else []
            if time.time() >= expires_at or (ids and all(map(is_deleted, ids))):
                remove_tree(directory, ignore_errors=True)
            if directory.exists():
                found.append(
                    LocalInput(directory, Path(record.source).name if record else "", _size(directory), expires_at)
                )
    return found


def delete_inputs(home: Path) -> None:
    """Delete all of a home's inputs. Blocks."""
    try:
        remove_tree(inputs_directory(home))
    except OSError as error:
        what = f"the batches' copies of their input cannot be deleted: {error}"
        raise MeshinferError(what, do="end any `meshinfer batch`, and try again") from error


def _size(directory: Path) -> int:
    size_bytes = 0
    for path in directory.rglob("*"):
        with suppress(OSError):
            size_bytes += path.stat().st_size if path.is_file() else 0
    return size_bytes
