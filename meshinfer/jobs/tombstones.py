"""Tombstones of deleted requests, so that a laptop that was away does not resurrect its copies.

They are saved, because that laptop may return after all others have restarted. They have a digest of the id, its
*handle*: every laptop gets them, and the id of one deleted result file would give access to the batch's other one.

Each line of the file is a JSON object of names and expiry times. A deletion appends one, and now and then the file is
written again as a single line.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from meshinfer.base.ids import handle_of
from meshinfer.system.files import read_file, sync, write_atomically
from meshinfer.wire.detached import RequestHeader, Tombstone, request_of_result_file, result_file_ids

log = logging.getLogger(__name__)

_MAX_TOMBSTONES = 20_000
"""Maximum number of tombstones, in a file of 1 MB.

Beyond it, those with a client key go first, because a guest can create any number by deleting invented ids.
"""
_STORED_ID = re.compile(r"^(file-)?[0-9a-f]{32}(-[a-z]+)?")
"""Matches the plain request id in tombstones saved by release 0.9.0 or earlier, which is replaced by its digest."""


def handle_for(named: str) -> str:
    """The digest by which a tombstone refers to the request or result file with the secret id `named`."""
    request_id = request_of_result_file(named) or named
    return named.replace(request_id, handle_of(request_id))


def name_of(tombstone: Tombstone) -> str:
    return tombstone.handle if tombstone.client_key_id is None else f"{tombstone.handle} {tombstone.client_key_id}"


class Tombstones:
    """The records of deleted requests, saved in the file `path`. If `path` is None, they are kept only in memory."""

    def __init__(self, path: Path | None) -> None:
        self._path, self._has_failed = path, False
        self._unsaved: dict[str, int] = {}
        self._appendable = 0
        """How many more tombstones may be appended before the file is written again, without the expired ones."""
        stored = _read(path) if path else {}
        self._expiry = {_STORED_ID.sub(lambda old: handle_for(old[0]), name): at for name, at in stored.items()}
        """Unix time at which each tombstone expires, by name."""

    def __contains__(self, name: str) -> bool:
        return name in self._expiry

    def has_deleted(self, named: str) -> bool:
        """Whether the request or the result file with this id is deleted, whoever owns it."""
        return handle_for(named) in self._expiry

    def erased_results(self, handle: str) -> set[int]:
        """The positions in `RESULT_FILES` of a batch's deleted result files."""
        return {position for position, name in enumerate(result_file_ids(handle)) if name in self._expiry}

    def names(self) -> list[str]:
        return list(self._expiry)

    def covering(self, header: RequestHeader) -> str:
        """The name of the tombstone that deletes this request; empty if there is none."""
        names = (handle := header.handle), name_of(Tombstone(handle, 0, header.client_key_id))
        return next((name for name in names if name in self._expiry), "")

    def messages(self, names: Iterable[str]) -> tuple[Tombstone, ...]:
        now = time.time()
        left = ((*name.partition(" "), self._expiry.get(name, 0) - now) for name in names)
        return tuple(
            Tombstone(handle, seconds, key_id if has_key else None)
            for handle, has_key, key_id, seconds in left
            if seconds > 0
        )

    def add(self, tombstone: Tombstone, wall_time: float | None = None) -> None:
        name, now = name_of(tombstone), time.time() if wall_time is None else wall_time
        self._expiry[name] = self._unsaved[name] = int(now + tombstone.seconds)

    def saving(self) -> Callable[[], bool]:
        """A function that saves the present tombstones, and returns whether that succeeded. It blocks on disk I/O.

        It must have returned before the next call.
        """
        new, self._unsaved = self._unsaved, {}
        self._appendable -= len(new)
        if self._appendable > 0 and not self._has_failed:
            return partial(self._save, new, _append)
        now = time.time()
        valid = [each for each in self._expiry.items() if each[1] > now]
        if len(valid) > _MAX_TOMBSTONES:
            valid = sorted(valid, key=lambda each: (not each[0].partition(" ")[2], each[1]))[-_MAX_TOMBSTONES:]
        self._expiry, self._appendable = dict(valid), len(valid) // 4
        return partial(self._save, dict(valid), write_atomically)

    def _save(self, tombstones: dict[str, int], write: Callable[[Path, bytes], object]) -> bool:
        try:
            if self._path and (tombstones or write is not _append):
                write(self._path, msgspec.json.encode(tombstones))
            self._has_failed = False
        except OSError as error:  # a full disk must not prevent a deletion
            if not self._has_failed:
                log.warning("%s cannot be written: %s", self._path, error.strerror)
            self._has_failed = True
        return not self._has_failed


def _read(path: Path) -> dict[str, int]:
    found = dict[str, int]()
    with suppress(OSError):
        for line in read_file(path).splitlines():
            with suppress(msgspec.DecodeError, ValueError):  # a crash has cut it short
                found |= msgspec.json.decode(line, type=dict[str, int])
    return found


def _append(path: Path, line: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(0, os.SEEK_END)
        file.write(b"\n" + line)
    sync(path)
    sync(path.parent)  # on a Mac, only this flushes the drive
