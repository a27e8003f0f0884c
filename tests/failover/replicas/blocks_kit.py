"""Blocks of made-up conversations, for the tests of their transfer."""

from __future__ import annotations

import hashlib

from meshinfer.base.ids import ModelId
from meshinfer.prefix_cache.blocks import BlockName, BlockNames, CacheKind, KvBlock
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.wire.blocks import CacheScope

KIND = CacheKind(ModelId("owner/model"), "digest", "mlx", "format")
LAYERS = range(4)
SCOPE = CacheScope(KIND.model_id, KIND.model_digest, KIND.engine, LAYERS.start, LAYERS.stop)


def chain(topic: int, tokens: int, *, with_state: bool = False) -> list[BlockName]:
    return BlockNames([topic] * tokens).chain(tokens, with_state=with_state)


def block(name: BlockName, layers: range = LAYERS, layer_bytes: int = 64, series: str = "") -> KvBlock:
    payloads = [hashlib.sha256(name.digest + bytes([layer])).digest() * (layer_bytes // 32) for layer in layers]
    return KvBlock(KIND, name, layers.start, payloads, series)


def write(store: BlockStore, names: list[BlockName], layers: range = LAYERS, layer_bytes: int = 64) -> None:
    for name in names:
        assert store.put(block(name, layers, layer_bytes))


def holds(store: BlockStore, names: list[BlockName], layer_bytes: int = 64) -> bool:
    return all(store.read(KIND, name, LAYERS) == block(name, LAYERS, layer_bytes) for name in names)
