"""Moves KV caches between pipelines as blocks, without a store."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from meshinfer.base.ids import ModelId, SessionId
from meshinfer.pipeline.caching.prefix_cache import Trace
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.prefix_cache.blocks import BlockNames, CacheKind, KvBlock

KIND = CacheKind(ModelId("tiny"), "digest", "any", "any")


def export_chain(stages: Sequence[PipelineStage], tokens: Sequence[int]) -> list[KvBlock]:
    """The blocks of `tokens` for all layers, from the running session or the entry that begins with them."""
    chain = BlockNames(tokens).chain(len(tokens), with_state=stages[0].needs_snapshots)
    payloads: list[list[bytes | memoryview]] = [[] for _ in chain]
    for stage in stages:
        source, length = _source(stage, list(tokens))
        for name, gathered in zip(chain, payloads, strict=True):
            exported = stage.export_block(source, length, name.end, with_state=name.with_state)
            assert exported is not None
            gathered.extend(map(bytes, exported))
    return [KvBlock(KIND, name, 0, gathered) for name, gathered in zip(chain, payloads, strict=True)]


def of_layers(chain: Sequence[KvBlock], start: int, end: int) -> list[KvBlock]:
    return [replace(block, first_layer=start, payloads=block.payloads[start:end]) for block in chain]


def import_chain(
    stages: Sequence[PipelineStage], edges: Sequence[int], chain: Sequence[KvBlock], tokens: Sequence[int]
) -> None:
    """Add the chain to the prefix caches of stages whose layers begin and end at `edges`."""
    for stage, (start, end) in zip(stages, itertools.pairwise(edges), strict=True):
        cache = stage.import_blocks(iter(of_layers(chain, start, end)))
        assert cache.length == len(tokens)
        stage._count_cache_sizes()  # as after a first step
        stage.sessions.keep_one(Trace(SessionId("0" * 32), tokens=list(tokens)), cache)


def _source(stage: PipelineStage, tokens: list[int]) -> tuple[Any, int]:
    for number, length in stage.sessions.positions().items():
        if (trace := stage.sessions.running(number)) and trace.tokens[: len(tokens)] == tokens:
            return number, length
    kept = stage.sessions.find(tokens)
    assert kept is not None
    return kept.caches, len(kept.tokens)
