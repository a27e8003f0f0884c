"""Distinguishes versions of one model from different models that share an id.

A *lineage* identifies a source: a repository of the hub, or a path on one machine. Updates and copies inherit it.
Models with one id and different lineages are *namesakes*. The module `versions` chooses which of them keeps the id. The
others are renamed with `distinct_id`.
"""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from functools import cache
from pathlib import Path

from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.models.ollama_names import in_first_tree
from meshinfer.models.sources.quantisations import split_tag
from meshinfer.system.file_names import is_absolute
from meshinfer.system.files import cache_directory, read_file, write_atomically

PUBLIC = "public"
"""The lineage (source identifier) shared by all models that keep their hub or catalogue name as their id."""

_IN_HUB_CACHE = re.compile(r"models--([^/\\]+)[/\\]snapshots[/\\]")
_DISTINCT = re.compile(r"(.+)-[0-9a-f]{6}")
_STEM_CHARACTERS = 89
"""Longest name that leaves space for the lineage suffix: the last part of an id has at most 96 characters."""


def lineage_at(origin: str, model_id: ModelId) -> str:
    """The lineage (source identifier) of a model pulled from the path or repository `origin`; empty if unknown."""
    if cached := _IN_HUB_CACHE.search(origin):
        origin = cached[1].replace("--", "/")
    if is_absolute(origin):
        return digest_hex(_machine(), os.fsencode(in_first_tree(origin)), length_bytes=3)
    if split_tag(origin)[0].casefold() == split_tag(model_id)[0].casefold():
        return PUBLIC
    return origin and digest_hex(origin.casefold().encode(), length_bytes=3)


def distinct_id(model_id: str, lineage: str) -> ModelId:
    """Append the lineage to `model_id`, to distinguish models of the same name. All nodes compute the same id."""
    owner, slash, name = model_id.rpartition("/")
    return ModelId(f"{owner}{slash}{name[:_STEM_CHARACTERS].rstrip('-')}-{lineage}")


def shared_id(model_id: str) -> str:
    """Remove the lineage suffix that `distinct_id` adds. Returns an empty string if there is no such suffix."""
    return found[1] if (found := _DISTINCT.fullmatch(model_id)) else ""


@cache
def _machine() -> bytes:
    """Identify this machine by host name and home directory inode, as two laptops may share names and paths."""
    inode = 0
    with suppress(OSError, RuntimeError):
        inode = Path.home().stat().st_ino
    return os.fsencode(f"{_first_host_name()} {inode}")


def _first_host_name() -> str:
    """This machine's host name as first recorded. It is saved because a Mac's host name changes with the network."""
    path = cache_directory() / "host-name"
    with suppress(OSError):
        if stored := read_file(path):
            return os.fsdecode(stored)
    name = socket.gethostname()
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, os.fsencode(name))
    return name
