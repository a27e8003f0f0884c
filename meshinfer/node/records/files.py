"""Stores the mesh's replicated records, such as model names and client keys, in the agent's home.

Each record (`wire.model_records`) has its own file, so CLI commands and the agent need no lock.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Container, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from meshinfer.base.ids import digest_hex
from meshinfer.migrations.renamed_fields import upgraded_record
from meshinfer.models.disk import paths_like
from meshinfer.system.files import read_state, remove, write_atomically
from meshinfer.wire.model_records import (
    BY_OTHER,
    OWN,
    OWNERS_SIGN_OUTS,
    PRIVATE,
    PULLED,
    SIGN_OUTS,
    ModelRecord,
)

log = logging.getLogger(__name__)

DIRECTORY = "model-names"
_KEYS_MESH_FILE = "client-keys-mesh"
"""The file in the home that holds the id of the mesh to which the stored records belong."""
_RECEIVED_SUFFIX = ".received"
"""Suffix of an empty file that marks a user-created model as made by another laptop."""
_PRIVATE_PREFIX = "private-"
"""File name prefix of private models' records. It hides them from releases up to 0.9.0, which would replicate them."""


def read_records(home: Path) -> list[ModelRecord]:
    """Read a home's records with blocking I/O. A damaged record is skipped, and other nodes restore it."""
    return [
        upgraded_record(record)
        for pattern in ("[0-9a-f]*.json", f"{_PRIVATE_PREFIX}*.json")
        for path in paths_like(home / DIRECTORY, pattern)
        if (record := read_state(path, ModelRecord, on_damage=partial(log.warning, "%s cannot be read: %s", path)))
    ]


def write_records(home: Path, records: Iterable[ModelRecord], *, is_received: bool = False) -> None:
    """Write each record atomically to its own file. Does blocking I/O, and may raise OSError.

    `is_received` means that the records come from another node.
    """
    for record in records:
        path = _path_of(home, record)
        if record.kind == OWN and is_received:
            write_atomically(path.with_suffix(_RECEIVED_SUFFIX), b"")
        write_atomically(path, record.to_json())
        if record.kind == OWN and not is_received:
            remove(path.with_suffix(_RECEIVED_SUFFIX))


def was_received(home: Path, record: ModelRecord) -> bool:
    """Whether this version of a user-defined model was created on another laptop. Blocks."""
    return _path_of(home, record).with_suffix(_RECEIVED_SUFFIX).exists()


def attributed(home: Path, records: Iterable[ModelRecord]) -> list[ModelRecord]:
    """Label each tombstone that deletes another laptop's model, so that the creator keeps a private copy. Blocks.

    A laptop cannot tell alone that it created a model: releases up to 0.8.0 did not mark received models.
    """
    return [
        replace(each, label=BY_OTHER) if each.kind == OWN and not each.model_id and was_received(home, each) else each
        for each in records
    ]


def leave_records(home: Path, kept_models: Container[str]) -> list[Path]:
    """Prepare a move to another mesh, and return the files that stay with the old one. Blocks.

    Only private models and the names of `kept_models` move to the new mesh. Models that this laptop has shared move as
    private copies, because their user has not chosen to show them to the new mesh. The owner's sign-outs move too,
    because the owner's cookies do not depend on the mesh.
    """
    records, staying = read_records(home), list[Path]()
    private = {each.identity for each in records if each.kind == PRIVATE and each.model_id}
    for record in records:
        moves = record.kind == PRIVATE or (record.kind, record.label) == (SIGN_OUTS, OWNERS_SIGN_OUTS)
        if not (moves or (record.kind == PULLED and record.model_id in kept_models)):
            staying += (path := _path_of(home, record)), path.with_suffix(_RECEIVED_SUFFIX)
        copy = replace(record, kind=PRIVATE)
        if record.kind == OWN and record.model_id and not was_received(home, record) and copy.identity not in private:
            with suppress(OSError):  # a failed write loses nothing: the old mesh's records keep the model
                write_records(home, [copy])
    return staying


def last_mesh_id(home: Path) -> str:
    """The id of the mesh in which this home's agent last ran; empty if that is unknown. Blocks."""
    with suppress(OSError, ValueError):
        return (home / _KEYS_MESH_FILE).read_text("ascii").strip()
    return ""


def store_mesh_id(home: Path, mesh_id: str) -> None:
    """Record in the home directory that its agent now runs in the mesh `mesh_id`. Blocks, and may raise OSError."""
    if last_mesh_id(home) != mesh_id:
        write_atomically(home / _KEYS_MESH_FILE, f"{mesh_id}\n".encode())


def _path_of(home: Path, record: ModelRecord) -> Path:
    prefix = _PRIVATE_PREFIX if record.kind == PRIVATE else ""
    return home / DIRECTORY / f"{prefix}{digest_hex(*(part.encode() for part in record.identity))}.json"


def stamped(records: Iterable[ModelRecord], known: Iterable[ModelRecord]) -> list[ModelRecord]:
    """Timestamp `records` so that they supersede the `known` ones, even if a clock is wrong."""
    now_ms, earlier = time.time_ns() // 1_000_000, {each.identity: each.at_ms for each in known}
    return [replace(each, at_ms=max(now_ms, earlier.get(each.identity, 0) + 1)) for each in records]
