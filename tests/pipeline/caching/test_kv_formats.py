"""Batches, the prefix cache, repairs and exports work on KV caches in 16 and 8 bits, and never mix two formats."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.caches.cache_parts import parts_of
from meshinfer.engine.mlx.caches.kv_format import using_format
from meshinfer.topology.kv_format import KvFormat
from tests.engine.block_kit import export_chain, import_chain
from tests.pipeline.caching.test_snapshots import FIRST, GREEDY, SECOND, ask, text
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted

RECORDS = [wanted(number, text(length, number + 2), 8, GREEDY) for number, length in enumerate((40, 3, 17), 1)]


def pipeline_in(kv_format: KvFormat, name: str, *losses: Loss, is_whole: bool = False) -> FragilePipeline:
    class Pipeline(FragilePipeline):
        def new_stage(self, seat: int):
            stepper = super().new_stage(seat)
            stepper.set_kv_format(kv_format)
            return stepper

    return Pipeline(name, losses, is_whole=is_whole)


def stored(pipeline: FragilePipeline) -> list[Any]:
    """All caches of keys and values in the prefix caches and their snapshots."""
    entries = [kept for stage in pipeline.stages for kept in stage.sessions.entries]
    parts = [part for kept in entries for own in kept.caches.distinct for part in parts_of(own)]
    parts += [part for kept in entries for each in kept.snapshots.values() for own in each.parts for part in own]
    return [part for part in parts if getattr(part, "keys", None) is not None]


def stored_types(pipeline: FragilePipeline) -> set[mx.Dtype]:
    return {part.keys.dtype for part in stored(pipeline)}


@pytest.mark.parametrize(
    ("kv_format", "path"), [pytest.param("f16", "off", marks=pytest.mark.slow), ("q8", "off"), ("q8", "on")]
)
@pytest.mark.parametrize("name", ["gemma3_text", pytest.param("falcon_h1", marks=pytest.mark.slow)])
def test_a_split_batch_with_a_repair_gives_the_tokens_of_single_sessions(monkeypatch, name, kv_format, path):
    monkeypatch.setenv("MESHINFER_GPU_PATH", path)
    whole, split = pipeline_in(kv_format, name, is_whole=True), pipeline_in(kv_format, name, Loss(12, 1, 2))
    assert split.run(RECORDS) == [whole.run([record])[0] for record in RECORDS]
    assert split.load.epoch == 2
    assert stored_types(split) == {mx.float16 if kv_format == "f16" else mx.int8}


def test_the_prefix_cache_is_converted_to_8_bits_and_dropped_for_more():
    pipeline = pipeline_in("f16", "gemma3_text")
    ask(pipeline, FIRST)
    before = sum(stage.sessions.size_bytes for stage in pipeline.stages)
    halves = [array for part in stored(pipeline) for array in part.keys_and_values()]
    for stage in pipeline.stages:
        stage.set_kv_format("q8")
    with using_format("q8"):
        decoded = [array for part in stored(pipeline) for array in part.keys_and_values()]
    assert all(mx.abs(new - old).max() <= mx.abs(old).max() / 250 for new, old in zip(decoded, halves, strict=True))
    assert stored_types(pipeline) == {mx.int8}
    assert sum(stage.sessions.size_bytes for stage in pipeline.stages) < before
    assert ask(pipeline, SECOND)[1] >= 40
    for stage in pipeline.stages:
        stage.set_kv_format("f16")
    assert ask(pipeline, SECOND)[1] == 0
    assert stored_types(pipeline) == {mx.float16}


def test_an_export_is_imported_only_in_its_format():
    source, target, other = (pipeline_in(each, "llama", is_whole=True) for each in ("q8", "q8", "f16"))
    record = replace(RECORDS[0], guesses=False)
    cached = [*record.token_ids, *source.run([record])[0][:-1]]
    chain = export_chain(source.stages, cached)
    assert source.stages[0].block_format == target.stages[0].block_format != other.stages[0].block_format
    with pytest.raises(ProtocolError):
        other.stages[0].import_blocks(chain)
    import_chain(target.stages, target.edges, chain, cached)
    following = [wanted(2, [*cached, 7, 8], 4, GREEDY)]
    assert target.run(following) == source.run(following)
    assert list(target.origin.cached.values()) == [len(cached)]
