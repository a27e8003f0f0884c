"""A stage prefills on some of its layers. The blocks of all parts together restore what the whole stage would have computed."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.engine.interface.stage import EngineStage
from meshinfer.engine.llama.loading.cuts import legal_cuts
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.models.formats.gguf import read_header
from meshinfer.prefix_cache.blocks import BlockNames
from tests import slow_except
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.test_blocks import WITH_BLOCKS, Payloads, Stages, blocks_of, text_of
from tests.engine.mlx import vlm_models
from tests.engine.mlx.caches.test_kv_export import FAMILIES, compute, stepper_of, whole

TEXT = [token % 90 + 3 for token in text_of(1, 170)]
FIRST_TURN, SECOND_TURN = (0, 64, 128, 140), (140, 169, 170)
"""The ends of chunks."""
INSEPARABLE = {"inkling2", "inkling2_loop", "maion-coder", "nemotron_h", "nemotron_h_moe", "plamo2", "step35"}
"""Architectures of llama.cpp whose layers pass on several streams, share a weight, or have no named output."""
INDEXED = ("deepseek32", "dsa", "dots3note", "hy_v4", "kimi-k31", "glm5-next", "mistral-large4", "qwen4exp")
"""Their random indexers have ties, which llama.cpp breaks by the order of its cells."""


def prefill_in_parts(
    parts: Sequence[tuple[EngineStage, range]],
    edges: Sequence[int],
    prefix: Payloads,
    between: Callable[[], object],
    text: list[int] = TEXT,
) -> Payloads:
    chain: Payloads = {}
    chunks = [text[start:end] for start, end in itertools.pairwise(edges)]
    activations: list[Any] = [()] * len(chunks)
    for stage, layers in parts:
        with closing(stage.prefill_layers(layers, edges[-1])) as sequence:
            if prefix:
                sequence.restore(blocks_of(prefix, layers))
            for index, chunk in enumerate(chunks):
                activations[index] = sequence.prefill(chunk, activations[index])
                if index == 1:
                    between()
            for name in BlockNames(text).chain(edges[-1], with_state=stage.needs_snapshots):
                chain.setdefault(name, []).extend(
                    map(bytes, sequence.export_block(name.end, with_state=name.with_state))
                )
    assert not any(activations)
    return chain


def two_turns(stage: EngineStage, bounds: Sequence[int], between: Callable[[], object]) -> Payloads:
    """With a part for each cut, and then with two."""
    each = [(stage, range(*ends)) for ends in itertools.pairwise(bounds)]
    halves = [(stage, range(*ends)) for ends in itertools.pairwise(sorted({0, bounds[len(bounds) // 2], bounds[-1]}))]
    return prefill_in_parts(halves, SECOND_TURN, prefill_in_parts(each, FIRST_TURN, {}, between), between)


def in_chunks(run: Callable[[list[int]], object]) -> None:
    for start, end in itertools.pairwise((*FIRST_TURN, *SECOND_TURN[1:])):
        run(TEXT[start:end])


@pytest.mark.parametrize(
    "name",
    slow_except(
        ["llama", *FAMILIES, *(f"vlm {each}" for each in vlm_models.CONFIGS if each != "deepseek_v41")], ["qwen3_next"]
    ),
)
def test_parts_of_an_mlx_stage_equal_the_whole(name: str, tmp_path: Path) -> None:
    if name.startswith("vlm "):
        vlm_models.write_model(tmp_path, name.removeprefix("vlm "))
    stepper = (
        stepper_of(load_seat(tmp_path, 0, None, computes_float32=True)) if name.startswith("vlm ") else whole(name)
    )
    structure, cache, other = stepper.stage.structure, stepper.new_cache(), stepper.new_cache()

    chain = two_turns(stepper, (0, *structure.cut_points, structure.layer_count), lambda: compute(stepper, other, [7]))

    in_chunks(lambda chunk: compute(stepper, cache, chunk))
    restored = stepper.import_blocks(blocks_of(chain, range(structure.layer_count)))
    np.testing.assert_allclose(compute(stepper, restored, [5, 6]), compute(stepper, cache, [5, 6]), atol=2e-4)


@pytest.mark.ci
@pytest.mark.parametrize("recipe", slow_except(WITH_BLOCKS, ["llama", "qwen35"]))
def test_parts_of_a_llama_stage_equal_the_whole(recipe: str, tmp_path: Path) -> None:
    write_gguf_model(
        recipe, tmp_path, keys={"attention.indexer.top_k": 512} if any(each in recipe for each in INDEXED) else {}
    )
    model, meanwhile = Stages(tmp_path, kv_format="f32"), list[Any]()
    bounds = (0, *legal_cuts(read_header(tmp_path / "model.gguf")), model.ranges[0].stop)
    in_chunks(lambda chunk: model.run(1, chunk))

    def run() -> Payloads:
        return two_turns(model.stages[0], bounds, lambda: meanwhile.append(model.logits(1, [7])))

    if recipe.partition("+")[0] in INSEPARABLE:
        with pytest.raises(BadInput, match="cannot run a part"):
            run()
        in_chunks(lambda chunk: model.run(2, chunk))
    else:
        model.restore(2, run())

    meanwhile.append(model.logits(1, [7]))
    has_window = any(each.window_tokens for each in model.stages[0].cache_sizes)  # restored, it begins in another cell
    np.testing.assert_allclose(
        model.logits(2, [7] * len(meanwhile)), np.concatenate(meanwhile), atol=0.02 if has_window else 2e-3
    )


@pytest.mark.ci
@pytest.mark.parametrize("recipe", slow_except(["llama", "qwen35", "qwen3moe", "gemma3"], ["qwen35"]))
def test_a_slice_prefills_on_its_first_layers_and_on_its_last(recipe: str, tmp_path: Path) -> None:
    write_gguf_model(recipe, tmp_path)
    model, slices = Stages(tmp_path, kv_format="f32"), Stages(tmp_path, [2], "f32")
    parts = [(stage, range(at, at + 1)) for stage, own in zip(slices.stages, slices.ranges, strict=True) for at in own]

    first = prefill_in_parts(parts, FIRST_TURN, {}, lambda: None)
    model.restore(
        2, prefill_in_parts(list(zip(slices.stages, slices.ranges, strict=True)), SECOND_TURN, first, lambda: None)
    )

    in_chunks(lambda chunk: model.run(1, chunk))
    np.testing.assert_allclose(model.logits(2, [5, 6]), model.logits(1, [5, 6]), atol=2e-3)


def test_a_step_does_not_reuse_the_graph_of_some_layers(tmp_path: Path) -> None:
    write_gguf_model("llama", tmp_path)
    model, plain = (Stages(tmp_path, kv_format="f32") for _ in range(2))
    with closing(model.stages[0].prefill_layers(range(2), 8)) as sequence:
        sequence.prefill(TEXT[:8], ())
    for each in (model, plain):
        each.run(1, TEXT[:8])
    np.testing.assert_allclose(model.logits(1, [5]), plain.logits(1, [5]), atol=1e-4)


def test_missing_activations_are_refused(tmp_path: Path) -> None:
    write_gguf_model("llama", tmp_path)
    for stage in (whole("llama"), *Stages(tmp_path).stages):
        with closing(stage.prefill_layers(range(1, 2), 8)) as sequence, pytest.raises(ProtocolError):
            sequence.prefill([5], ())
