"""A model that decodes in 8 bits gives a token the same logits in a prompt, a draft, a batch and a plain decode step."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import mlx.core as mx
import numpy as np
import pytest
from mlx import nn

from meshinfer.engine.mlx.caches.kv_cache import CacheTable
from meshinfer.engine.mlx.cpu.precision import choose_decode_precision, is_batch_invariant
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.stage import Cache, Stage
from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps
from meshinfer.models.random_model import LlamaShape, write_random_model
from meshinfer.system.hardware.cpu import PREFILL_VARIABLE
from meshinfer.wire.steps import CacheOperation
from tests.engine.mlx.gguf.stored_kit import k_quant_stored, tiny_stored

LIBRARY = prepare_process().kernels.path
pytestmark = pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)

TOKENS = mx.array(np.random.default_rng(0).integers(3, 250, (1, 1060), np.int32))
"""Attention divides the context after 1,024 keys."""


def loaded(directory: Path) -> Stage:
    return load_seat(directory, 0, None, computes_float32=True, keeps_weights=True, kv_format="f16").stage


@pytest.fixture(scope="module", params=["llama", "qwen35moe", "Q8_0", "MLX"])
def stage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Stage:
    directory = tmp_path_factory.mktemp("model")
    if request.param in ("llama", "qwen35moe"):
        return loaded(k_quant_stored(request.param, directory))
    if request.param == "Q8_0":
        return loaded(tiny_stored("llama", directory, weight_type="Q8_0"))
    plain = loaded(tiny_stored("llama", directory))
    plain.release()
    nn.quantize(plain.model, 32, 4)
    mx.eval(plain.model.parameters())
    return Stage(plain.model, 0, plain.end)


@pytest.fixture(autouse=True)
def default_precision(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    library = ctypes.CDLL(str(LIBRARY))
    monkeypatch.setenv(PREFILL_VARIABLE, "auto")
    library.meshinfer_use_prefill_bits(0)
    yield
    library.meshinfer_use_prefill_bits(16)
    library.meshinfer_use_narrow_decode(0)


def logits_in_steps(stage: Stage, edges: Sequence[int], cache: Cache | None = None) -> np.ndarray:
    cache = cache or stage.make_cache()
    return np.concatenate([np.array(stage(TOKENS[:, start:end], (), cache)[0]) for start, end in pairwise(edges)])


@pytest.mark.ci
def test_logits_do_not_depend_on_the_length_of_the_steps(stage: Stage) -> None:
    choose_decode_precision(stage.model)
    edges = 0, 1, 2, 5, 30, 250, 254, 255, 256, 257, 273, 1018, 1022, 1027, 1028, 1037, 1060
    np.testing.assert_array_equal(logits_in_steps(stage, edges), logits_in_steps(stage, (0, 512, 1060)))


def test_rows_of_a_captured_batch_get_the_logits_of_a_prompt(stage: Stage) -> None:
    choose_decode_precision(stage.model)
    caches, captured = {length: stage.make_cache() for length in (7, 300, 41)}, CapturedSteps(stage)
    for length, cache in caches.items():
        logits_in_steps(stage, (0, length), cache)
    batch = [same[0].merge(list(same)) for same in zip(*caches.values(), strict=True)]
    expected = logits_in_steps(stage, (0, 330))
    for step in range(4):
        positions = np.array([*caches]) + step
        tokens = TOKENS[0, mx.array(positions)][:, None]
        logits = captured.run(1, tokens, (), batch)
        assert logits is not None or step == 0, "the merged caches grow in the first step"
        np.testing.assert_array_equal(stage(tokens, (), batch)[:, 0] if logits is None else logits, expected[positions])
        mx.eval(stage.state_arrays(batch))
    positions = np.array([*caches])[:, None] + np.arange(4, 24)  # so many queries take the prefill kernel
    np.testing.assert_array_equal(stage(TOKENS[0, mx.array(positions)], (), batch), expected[positions])


def test_prompts_that_share_a_padded_step_get_the_logits_of_a_lone_prompt(stage: Stage) -> None:
    choose_decode_precision(stage.model)
    counts, table = [20, 3, 11], CacheTable(stage, 3)
    table.apply([*(CacheOperation("new", number) for number in (1, 2, 3)), CacheOperation("merge", 4, (1, 2, 3))], {})
    with table.padded(4, counts, 20):
        stage(mx.repeat(TOKENS[:, :20], 3, axis=0), (), table.batch(4).full())
    logits = stage(TOKENS[0, mx.array(counts)][:, None], (), table.batch(4).full())
    np.testing.assert_array_equal(logits[:, 0], logits_in_steps(stage, (0, 21))[counts])


def test_the_setting_still_offers_16_bits(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    choose_decode_precision(stage.model)
    narrow = logits_in_steps(stage, (0, 1))
    monkeypatch.setenv(PREFILL_VARIABLE, "int16")
    choose_decode_precision(stage.model)
    assert 1e-3 < np.linalg.norm(logits_in_steps(stage, (0, 1)) - narrow) / np.linalg.norm(narrow) < 0.1


def test_a_tensor_shard_decodes_in_the_precision_of_the_whole(tmp_path: Path) -> None:
    directory = write_random_model(tmp_path / "model", LlamaShape(1, 128, 256, 2, 2, 256))
    shard = load_seat(directory, 0, None, rank=0, ranks=2, computes_float32=True, keeps_weights=True, kv_format="f16")
    assert is_batch_invariant(shard.stage.model)


@pytest.mark.ci
def test_sliding_windows_are_not_invariant(tmp_path: Path) -> None:
    assert not is_batch_invariant(loaded(k_quant_stored("gemma2", tmp_path / "windows")).model)
