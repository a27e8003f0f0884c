"""A tiny model that transformers wrote gives transformers' logits on both engines, at every cut."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.engine.llama.loading.cuts import legal_cuts
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf import read_header
from tests.engine.llama.test_blocks import Stages
from tests.engine.test_layer_prefill import prefill_in_parts
from tests.real_ollama import reference_model

CUTS = {"qwen4_moe": tuple(range(1, 8))}
"""The cuts that both engines must allow, by family of `tiny_checkpoints`."""
STEPS = tuple(itertools.pairwise((0, 5, 6, 61, 62, 126, 190, 193, *range(194, 201))))
"""Prefill chunks and decode steps, within and beyond an indexer's budget."""
CLOSE = 0.01
"""The logits have a deviation of 0.4. MLX differs by up to 0.001, and llama.cpp by up to 0.003."""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.parametrize("family", CUTS)]


def mlx_logits(directory: Path, cuts: Sequence[int], tokens: list[int]) -> Iterator[Any]:
    options = {"computes_float32": True, "keeps_weights": prepare_process().keeps_weights}
    stages = [load_seat(directory, *ends, **options).stage for ends in itertools.pairwise([0, *cuts, None])]
    caches = [stage.make_cache() for stage in stages]
    for start, end in STEPS:
        outputs: Any = ()
        for stage, own in zip(stages, caches, strict=True):
            outputs = stage(mx.array([tokens[start:end]]), outputs, own)
        yield np.array(outputs[0, -1])


def llama_logits(directory: Path, cuts: Sequence[int], tokens: list[int]) -> Iterator[Any]:
    assert set(cuts) <= set(legal_cuts(read_header(directory / "model.gguf")))
    stages = Stages(directory, cuts, "f32")
    for start, end in STEPS:
        if end - start > 1:
            stages.run(1, tokens[start : end - 1])
        yield stages.logits(1, [tokens[end - 1]])[0]


@pytest.mark.parametrize("engine", ["mlx", "llama"])
def test_every_cut_gives_the_logits_of_transformers(family: str, engine: str) -> None:
    directory, logits = reference_model(family), {"mlx": mlx_logits, "llama": llama_logits}[engine]
    with np.load(directory / "logits.npz") as reference:
        tokens, expected = reference["tokens"].tolist(), reference["logits"][[end - 1 for _, end in STEPS]]
    for cuts in ((), CUTS[family][1:2], CUTS[family]):
        found = list(logits(directory / engine, cuts, tokens))
        np.testing.assert_allclose(found, expected, rtol=0, atol=CLOSE, equal_nan=False, err_msg=f"cuts: {cuts}")


def test_a_shared_prefill_continues_with_experts_on_disk(family: str) -> None:
    """Each layer writes its blocks alone, and llama.cpp's stages with other cuts restore them, as after a failover."""
    directory, bounds = reference_model(family), (0, *CUTS[family], CUTS[family][-1] + 1)
    with np.load(directory / "logits.npz") as reference:
        tokens, expected = reference["tokens"].tolist(), reference["logits"]
    whole = Stages(directory / "llama", (), "f32")
    parts = [(whole.stages[0], range(*ends)) for ends in itertools.pairwise(bounds)]
    chain = prefill_in_parts(parts, (0, 64, 128, 190), {}, lambda: None, tokens)
    for cuts in ((), CUTS[family][:1]):
        stages = Stages(directory / "llama", cuts, "f32", experts_on_disk=True)
        stages.restore(1, chain)
        np.testing.assert_allclose(stages.logits(1, tokens[190:]), expected[190:], rtol=0, atol=CLOSE)
