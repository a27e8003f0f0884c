"""Blocks of KV cache on llama.cpp: they restore a sequence under any cuts, and exporting them changes nothing."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.engine.llama import context as llama_context
from meshinfer.engine.llama import stage as llama_stage
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.loading import cuts as llama_cuts
from meshinfer.engine.llama.stage import LlamaStage
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.formats.gguf_architectures import LLAMA_ARCHITECTURES
from meshinfer.prefix_cache.blocks import BlockName, BlockNames, CacheKind, KvBlock
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import DIRECT, Offload, Placement, Seat
from meshinfer.wire.images import PromptImage
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import SessionStart, StepControl
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.tiny_recipes import RECIPES
from tests.pipeline.pipeline_kit import GREEDY
from tests.pipeline.resume_kit import INSTANCE

KIND = CacheKind(ModelId("tiny/model"), "digest", "llama", "any")
DENSE, WINDOW, HYBRID = "llama", "gemma4", "qwen35"
WITHOUT_BLOCKS = ("deepseek4", "deepseek41")
WITH_BLOCKS = [name for name in RECIPES if name.partition("+")[0] in LLAMA_ARCHITECTURES - set(WITHOUT_BLOCKS)]
Payloads = dict[BlockName, list[bytes]]
"""A chain, with the payloads of all layers."""


def slow(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.slow)


def text_of(seed: int, length: int) -> list[int]:
    return random.Random(seed).choices(range(3, 280), k=length)


class Stages:
    """The stages of a model, which are given their steps directly."""

    def __init__(
        self,
        directory: Path,
        cuts: Sequence[int] = (),
        kv_format: KvFormat = "f16",
        slots: int = 2,
        context: int = 512,
        *,
        vision: bool = False,
        experts_on_disk: bool = False,
    ) -> None:
        count = llama_cuts.layer_count(read_header(directory / "model.gguf"))
        self.ranges = [range(*ends) for ends in itertools.pairwise([0, *cuts, count])]
        seats = tuple(Seat(NodeId(f"node{each.start}"), each.start, each.stop) for each in self.ranges)
        placement = Placement(KIND.model_id, "digest", count, "pipeline", DIRECT, context, slots, seats)
        load = LoadSeat(
            str(directory), INSTANCE, 1, replace(placement, kv_cache=kv_format, vision=vision), 0, "127.0.0.1", 64, 0
        )
        self.load = load
        loaded = [
            load_range(directory, each.start, each.stop, Offload(disk_expert_layers=len(each) * experts_on_disk))
            for each in self.ranges
        ]
        self.stages, self.models = [LlamaStage(each, load) for each in loaded], [each.model for each in loaded]
        self.lengths: dict[int, int] = {}

    def start(self, session: int, caches: Sequence[Any] = (), images: Sequence[PromptImage] = ()) -> None:
        self.lengths[session] = caches[0].length if caches else 0
        start = SessionStart(session, SessionId(str(session)), "origin", 1, 0, 9, (), GREEDY, images=tuple(images))
        for stage, cache in itertools.zip_longest(self.stages, caches):
            stage.run(StepControl(started=(start,)), None)
            if cache:
                stage.attach(session, cache, cache.length, session)

    def run(self, session: int, tokens: Sequence[int], *, samples: bool = False) -> Any:
        if session not in self.lengths:
            self.start(session)
        return self._step({session: tokens}, samples=samples)

    def decode(self, tokens: dict[int, int]) -> Any:
        """The logits after one more token of each of these sessions."""
        return self._step({session: [token] for session, token in tokens.items()}, samples=True)

    def _step(self, tokens: dict[int, Sequence[int]], *, samples: bool) -> Any:
        rows = tuple((session, self.lengths[session], len(ids)) for session, ids in tokens.items())
        control = StepControl(cache=rows[0][0], rows=rows, samples=samples)
        self.lengths |= {session: position + count for session, position, count in rows}
        results: Any = ()
        for stage in self.stages:
            results = stage.forward(control, stage.token_array(list(tokens.values())), results)
        return results

    def logits(self, session: int, tokens: Sequence[int]) -> Any:
        """After each of these further tokens."""
        return np.concatenate([self.run(session, [token], samples=True) for token in tokens])

    def detach(self, session: int) -> list[Any]:
        lengths = {session: self.lengths[session]}
        return [stage.detach(StepControl(ended=(session,)), lengths, [session])[session] for stage in self.stages]

    def export(self, source: int | Sequence[Any], text: Sequence[int]) -> Payloads:
        chain: Payloads = {}
        for name in BlockNames(text).chain(len(text), with_state=self.stages[0].needs_snapshots):
            for index, stage in enumerate(self.stages):
                own = source if isinstance(source, int) else source[index]
                payloads = stage.export_block(own, len(text), name.end, with_state=name.with_state)
                assert payloads is not None
                assert len(payloads) == len(self.ranges[index])
                chain.setdefault(name, []).extend(map(bytes, payloads))
        return chain

    def restore(self, session: int, chain: Payloads, images: Sequence[PromptImage] = ()) -> None:
        pairs = zip(self.stages, self.ranges, strict=True)
        self.start(session, [stage.import_blocks(blocks_of(chain, layers)) for stage, layers in pairs], images)


def blocks_of(chain: Payloads, layers: range) -> Iterator[KvBlock]:
    return (KvBlock(KIND, name, layers.start, each[layers.start : layers.stop]) for name, each in chain.items())


def check_other_cuts(recipe: str, directory: Path, kv_format: KvFormat, length: int = 150) -> None:
    """From the whole model to a stage for each legal cut, and from those to two stages."""
    # Two random indexer heads often score 0, and llama.cpp breaks such ties by the order of its cells.
    keys = {"attention.indexer.top_k": 512} if "deepseek32" in recipe or "dsa" in recipe else {}
    write_gguf_model(recipe, directory, keys=keys)
    cuts, text = llama_cuts.legal_cuts(read_header(directory / "model.gguf")), text_of(1, length)
    whole, many, two = (Stages(directory, each, kv_format) for each in ((), cuts[:8], cuts[len(cuts) // 2 :][:1]))
    assert len({stage.block_format for each in (whole, many, two) for stage in each.stages} - {""}) == 1
    whole.run(1, text)
    chain = whole.export(1, text)
    many.restore(1, chain)
    assert many.export(1, text) == chain
    two.restore(1, chain)
    further = text_of(2, 3)
    expected, restored = whole.logits(1, further), many.logits(1, further)
    np.testing.assert_array_equal(two.logits(1, further), restored)
    # A restored window begins in another cell, so attention adds its terms in other groups.
    tolerance = 0.01 * expected.std() if any(each.window_tokens for each in whole.stages[0].cache_sizes) else 0
    np.testing.assert_allclose(restored, expected, rtol=0, atol=tolerance)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("recipe", "kv_format"),
    [
        (DENSE, "f32"),
        (WINDOW, "q8"),
        (HYBRID, "f16"),
        *(slow(recipe, each) for recipe in ("gpt-oss", "deepseek2", "qwen4exp", "lfm3") for each in ("f32", "q8")),
        slow("gemma4", "f32"),
        slow("gemma2+27b", "q8"),
    ],
)
def test_blocks_restore_a_sequence_under_other_cuts(recipe: str, kv_format: KvFormat, tmp_path: Path):
    check_other_cuts(recipe, tmp_path, kv_format)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", WITH_BLOCKS)
def test_every_architecture_is_restored_under_other_cuts(recipe: str, tmp_path: Path):
    check_other_cuts(recipe, tmp_path, "f16")


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 15, 16, 17, 128, 256])
@pytest.mark.parametrize("recipe", ["llama4", WINDOW, HYBRID])
def test_a_chain_may_end_at_the_edge_of_a_window_or_block(recipe: str, length: int, tmp_path: Path):
    check_other_cuts(recipe, tmp_path, "f32", length)


@pytest.mark.parametrize("recipe", [WITHOUT_BLOCKS[0], slow(WITHOUT_BLOCKS[1])])
def test_an_unknown_layout_has_no_blocks(recipe: str, tmp_path: Path):
    stages = Stages(write_gguf_model(recipe, tmp_path))
    stages.run(1, text_of(1, 9))
    assert stages.stages[0].block_format == ""
    assert stages.stages[0].export_block(1, 9, 9, with_state=True) is None


@pytest.mark.ci
@pytest.mark.parametrize("recipe", [DENSE, *map(slow, (WINDOW, HYBRID, "glm5-next", "mamba2"))])
def test_exports_do_not_change_the_sessions_of_a_full_context(
    recipe: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(llama_stage, "CACHED_SEQUENCES", 0)
    write_gguf_model(recipe, tmp_path)
    texts = {1: text_of(1, 256), 2: text_of(2, 256)}
    plain, exporting = Stages(tmp_path, context=256), Stages(tmp_path, context=256)
    for end, (session, text) in itertools.product(range(50, 256, 50), texts.items()):
        for each in (plain, exporting):
            each.run(session, text[end - 50 : end])
        exporting.export(session, text[:end])
    for session, text in texts.items():
        np.testing.assert_array_equal(exporting.logits(session, text[250:]), plain.logits(session, text[250:]))


@pytest.mark.parametrize("kv_format", ["f32", slow("f16")])
@pytest.mark.parametrize("recipe", [DENSE, slow(WINDOW), slow(HYBRID)])
def test_cells_in_any_order_are_exported_by_position(recipe: str, kv_format: KvFormat, tmp_path: Path):
    """The session continues in the cells that an earlier one has left."""
    write_gguf_model(recipe, tmp_path)
    scattered, restored, text = Stages(tmp_path, (), kv_format), Stages(tmp_path, (), kv_format), text_of(1, 200)
    scattered.run(2, text_of(2, 70))
    scattered.run(1, text[:60])
    scattered.stages[0].truncate(2, 0)
    scattered.run(1, text[60:])
    restored.restore(1, scattered.export(1, text))
    expected = scattered.logits(1, [5, 6])
    np.testing.assert_allclose(restored.logits(1, [5, 6]), expected, atol=0.01 * expected.std())
    first, both = (scattered.stages[0].export_block(1, 202, end, with_state=False) for end in (60, 128))
    assert first is not None
    assert both is not None
    # The first keys follow a header of 16 bytes. They are those of the first positions, not of the first cells.
    assert all(bytes(one)[16:272] == bytes(other)[16:272] for one, other in zip(first, both, strict=True))


@pytest.mark.parametrize("recipe", [slow(DENSE), slow(WINDOW), HYBRID])
def test_a_parked_cache_is_exported_where_it_lies(recipe: str, tmp_path: Path):
    stages, text = Stages(write_gguf_model(recipe, tmp_path), context=100), text_of(1, 170)
    (stage,) = stages.stages
    stages.run(1, text[:140])
    short, snapshot = stages.export(1, text[:140]), stage.take_snapshot(1, 140) if stage.needs_snapshots else None
    stages.run(1, text[140:])
    long, (cache,) = stages.export(1, text), stages.detach(1)
    stages.run(2, text_of(2, 40))
    assert stages.export([cache], text) == long
    if snapshot:
        snapshot.restore(cache)
    else:
        cache.shorten(140)
    assert stages.export([cache], text[:140]) == short
    assert cache.size_bytes > 0


@pytest.mark.ci
@pytest.mark.parametrize("recipe", [slow(DENSE), slow(WINDOW), HYBRID])
def test_a_bad_chain_is_refused_and_leaves_nothing_behind(recipe: str, tmp_path: Path):
    write_gguf_model(recipe, tmp_path)
    source, other_format, text = Stages(tmp_path), Stages(tmp_path, (), "f32"), text_of(1, 300)
    for each in (source, other_format):
        each.run(1, text)
    (layers,), chain = source.ranges, source.export(1, text)
    first, second, last = blocks_of(chain, layers)
    *others, payload = (bytes(each) for each in last.payloads)
    bad = [
        [second, last],
        [first, last],
        [first, second, last, last],
        [first, replace(second, payloads=first.payloads), last],
        [first, second, replace(last, payloads=others)],
        [first, second, replace(last, payloads=last.payloads[::-1])],
        *([first, second, replace(last, payloads=[*others, each])] for each in (b"", payload[:-1], payload + b"\0")),
        list(blocks_of(other_format.export(1, text), layers)),
        *([[first, second]] if source.stages[0].needs_snapshots else []),
    ]
    target = Stages(tmp_path, slots=1, context=310)
    for blocks in bad:
        with pytest.raises(ProtocolError):
            target.stages[0].import_blocks(blocks)
    with pytest.raises(ProtocolError, match="at most 256"):
        Stages(tmp_path, slots=1, context=256).restore(1, chain)
    target.restore(1, chain)
    assert target.export(1, text) == chain
    assert other_format.stages[0].block_format != source.stages[0].block_format


@pytest.mark.parametrize("kv_format", ["f16", slow("f32"), slow("q8")])
def test_blocks_do_not_depend_on_the_offload_settings(
    kv_format: KvFormat, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both contexts compute on the CPU. They differ in the parameters that select a device's buffers and attention."""
    write_gguf_model(DENSE, tmp_path)
    one, defaults = Stages(tmp_path, kv_format=kv_format), llama_context.lc.llama_context_default_params

    def other_parameters() -> Any:
        parameters = defaults()
        parameters.offload_kqv = parameters.op_offload = False
        parameters.flash_attn_type = llama_context.lc.LLAMA_FLASH_ATTN_TYPE_ENABLED
        return parameters

    monkeypatch.setattr(llama_context.lc, "llama_context_default_params", other_parameters)
    other, text = Stages(tmp_path, kv_format=kv_format), text_of(1, 150)
    assert one.stages[0].block_format == other.stages[0].block_format
    for session, (source, target) in enumerate(itertools.permutations((one, other)), 1):
        source.run(session, text)
        target.restore(session, source.export(session, text))
        np.testing.assert_array_equal(target.logits(session, [7]), source.logits(session, [7]))
