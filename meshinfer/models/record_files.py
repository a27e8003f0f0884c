"""Stores the records of `wire.model_records` in a home. Each has its own file, so commands and the agent need no lock."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import msgspec

from meshinfer.base.ids import digest_hex
from meshinfer.models.disk import paths_like
from meshinfer.system.files import read_file, write_atomically
from meshinfer.wire.model_records import ModelRecord

log = logging.getLogger(__name__)

DIRECTORY = "model-names"


def read_records(home: Path) -> list[ModelRecord]:
    """The records of a home. A damaged one is left out, and comes back from other nodes. Blocks."""
    records: list[ModelRecord] = []
    for path in paths_like(home / DIRECTORY, "[0-9a-f]*.json"):
        try:
            records.append(msgspec.json.decode(read_file(path), type=ModelRecord))
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("%s cannot be read: %s", path, error)
    return records


def write_records(home: Path, records: Iterable[ModelRecord]) -> None:
    """Blocks. Raises OSError."""
    for record in records:
        name = digest_hex(*(part.encode() for part in record.slot))
        write_atomically(home / DIRECTORY / f"{name}.json", record.to_json())


def stamped(records: Iterable[ModelRecord], known: Iterable[ModelRecord]) -> list[ModelRecord]:
    """`records` with the time that makes them replace the `known` ones, also if a clock is wrong."""
    now_ms, earlier = time.time_ns() // 1_000_000, {each.slot: each.at_ms for each in known}
    return [replace(each, at_ms=max(now_ms, earlier.get(each.slot, 0) + 1)) for each in records]
