"""Blocks whose payloads follow from their names. As a program, it writes them to a store."""

from __future__ import annotations

import hashlib
import re
import shutil
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockName, BlockNames, CacheKind, KvBlock
from meshinfer.prefix_cache.limits import reserve_bytes
from meshinfer.prefix_cache.store import BlockStore, cache_directory

KIND = CacheKind(ModelId("owner/tiny"), "d" * 64, "mlx", "f16")
LAYERS = range(4)
BLOCK_BYTES = 32 * len(LAYERS)
DISK_BYTES = 100 * GIB
RESERVE_BYTES = reserve_bytes(DISK_BYTES)


@dataclass
class Clock:
    now: float = 1000.0

    def __call__(self) -> float:
        return self.now


def conversation(number: int, blocks: int = 8, shared: int = 0) -> BlockNames:
    """Its first `shared` blocks are those of conversation 0."""
    return BlockNames([0] * shared * BLOCK_TOKENS + [number] * (blocks - shared) * BLOCK_TOKENS)


def block(name: BlockName, layers: range = LAYERS, kind: CacheKind = KIND, series: str = "") -> KvBlock:
    payloads = [hashlib.sha256(name.digest + bytes([layer, name.with_state])).digest() for layer in layers]
    return KvBlock(kind, name, layers.start, payloads, series)


def put_chain(store: BlockStore, names: BlockNames, layers: range = LAYERS, kind: CacheKind = KIND) -> list[bool]:
    return [store.put(block(name, layers, kind)) for name in names.chain(len(names.tokens))]


def reach(store: BlockStore, names: BlockNames, layers: range = LAYERS) -> int:
    """The length of the longest chain, in blocks."""
    return max(store.ends(KIND, layers, names, with_state=False), default=0) // BLOCK_TOKENS


def block_files(directory: Path) -> list[Path]:
    return sorted([*directory.rglob("*.kv"), *directory.rglob("*.tmp")])


def plain_share(home: Path) -> float:
    """The share of a home's block files that show an MLX payload, whose header names the type of its arrays."""
    shown: list[bool] = []
    for path in block_files(cache_directory(home)):
        with suppress(FileNotFoundError):  # a running agent renames and deletes files
            shown.append(re.search(rb"float(16|32)", path.read_bytes()) is not None)
    return sum(shown) / len(shown)


def leave_free(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    """Let every disk report this free space."""
    usage = shutil.disk_usage(Path.cwd())._replace(total=DISK_BYTES, free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)


def _write(directory: str, first_layer: str, pause_in: str = "") -> None:
    """Write five conversations. With `pause_in`, stop for good after that method of the first block's file."""
    from meshinfer.prefix_cache import storage

    if pause_in:
        original = getattr(storage._DiskGeneration, pause_in)

        def pausing(*arguments: object) -> None:
            original(*arguments)
            print("paused", flush=True)  # noqa: T201
            sys.stdin.read()

        setattr(storage._DiskGeneration, pause_in, pausing)
    store, layers = BlockStore(Path(directory)), range(int(first_layer), int(first_layer) + 2)
    sys.exit(not all(all(put_chain(store, conversation(number), layers)) for number in range(1, 6)))


if __name__ == "__main__":
    _write(*sys.argv[1:])
