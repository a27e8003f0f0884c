"""Damages the prefix cache on disk."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from meshinfer.prefix_cache.index import BlockEntry
from meshinfer.prefix_cache.store import BlockStore, _file_name


def damage_block(store: BlockStore, entry: BlockEntry, change: Callable[[bytes], bytes | None]) -> None:
    """Replace the content of an entry's file, or lose the file if `change` returns None."""
    generation, name = store._current(), _file_name(entry.serial)
    with suppress(FileNotFoundError):
        with generation.open(name) as (read, size_bytes):
            content = change(read(0, size_bytes))
        generation.remove(name)
        if content is not None:
            generation.write(name, [content])
