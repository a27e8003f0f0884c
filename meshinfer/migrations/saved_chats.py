"""Migrates the chats that releases up to 0.9.0 saved as shared models, which every member and client could read.

`/save` wrote a file in `chats/` too. A shared model with such a file becomes private, and a tombstone deletes its copies
on the other laptops. A laptop cannot connect until it is updated too, so it has made its own chats private by the time
that it receives a tombstone.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.models.ollama_names import LATEST
from meshinfer.node.records.files import read_records, was_received, write_records
from meshinfer.system.files import read_state, write_atomically
from meshinfer.wire.model_records import OWN, PRIVATE, ModelRecord

log = logging.getLogger(__name__)

_DONE = "chats-are-private"
"""Name of the file in the home that marks the migration as done. A rerun would hide chats that were shared later."""


class _SavedChat(msgspec.Struct):
    messages: list[dict[str, Any]] = []


def make_saved_chats_private(home: Path) -> None:
    """Migrate the home's records, and those that it has set aside for other meshes. Blocks."""
    if (home / _DONE).exists():
        return
    files = {path.stem.casefold().removesuffix(LATEST): path for path in home.glob("chats/*.json")}
    try:
        for place in (*home.glob("other-meshes/*"), home):  # home last, so its chat wins a name conflict
            for record in (each for each in read_records(place) if each.kind == OWN and each.model_id):
                file = files.get(record.key.casefold())
                if file and (not was_received(place, record) or _is_saved_in(file, record)):
                    # Date the tombstone 1 ms after the record, so that a newer model of this name survives.
                    at_ms = record.at_ms + 1
                    write_records(home, [replace(record, kind=PRIVATE, at_ms=at_ms)])
                    write_records(place, [ModelRecord(OWN, record.key, at_ms=at_ms)])
                    log.info("the saved chat %s is now private to this laptop", record.key)
        write_atomically(home / _DONE, b"")
    except OSError as error:
        log.warning("saved chats stay shared until %s can be written: %s", home, error)


def _is_saved_in(file: Path, record: ModelRecord) -> bool:
    """Whether the record has the file's conversation. Another member may have saved a chat under the same name."""
    saved = read_state(file, _SavedChat) or _SavedChat()
    last = [each.get("content") for each in saved.messages if each.get("role") != "system"][-1:]
    return last == [content for _, content in record.settings.messages[-1:]]
