"""mlx-lm's margins tell rounding to 16 bits from a wrong computation, on the self-test's random model."""

from __future__ import annotations

import ctypes
import random
from pathlib import Path

import mlx.core as mx
import pytest
from mlx import nn
from mlx_lm.models.cache import make_prompt_cache
from mlx_lm.utils import load_model

from meshinfer.cli.doctor.self_test.verdicts import TIE_IN_16_BITS, TIE_IN_FLOAT32
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.reference import token_margins, token_seconds
from meshinfer.engine.mlx.sampling import sample_tokens
from meshinfer.models.random_model import LlamaShape, write_random_model
from meshinfer.wire.records import Sampling

SHAPE = LlamaShape(4, 128, 256, 2, 1, 1024)
PROMPT = random.Random(0).choices(range(SHAPE.vocabulary), k=24)
SEEDS = pytest.mark.parametrize("seed", [None, 7], ids=["greedy", "seeded"])


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_random_model(tmp_path_factory.mktemp("random") / "model", SHAPE)


def load(directory: Path) -> nn.Module:
    model, _ = load_model(directory)
    model.set_dtype(mx.float32)
    return model


def generate(model: nn.Module, seed: int | None, prompt: list[int] = PROMPT, noise: float = 0, count: int = 32):
    sampling = Sampling(0, temperature=0) if seed is None else Sampling(seed)
    cache, tokens = make_prompt_cache(model), []
    for index in range(count):
        logits = model(mx.array([tokens[-1:] or prompt]), cache=cache)[:, -1]
        logits += mx.random.uniform(-noise, noise, logits.shape, key=mx.random.key(index))
        tokens.append(sample_tokens(logits, [SampleInput(sampling, index)])[0].token_id)
    return tokens


@SEEDS
def test_tokens_of_the_same_computation_have_no_margin(directory: Path, seed: int | None):
    model = load(directory)
    tokens = generate(model, seed)

    assert max(token_margins(model, PROMPT, tokens, seed)) <= TIE_IN_FLOAT32
    assert len(set(tokens)) > 16


@pytest.mark.skipif(prepare_process().kernels.path is None, reason=prepare_process().kernels.told)
@SEEDS
def test_the_8_bits_of_a_cpu_runner_change_tokens_only_at_near_ties(directory: Path, seed: int | None):
    model, library = load(directory), ctypes.CDLL(None)
    library.meshinfer_use_prefill_bits(8)
    library.meshinfer_use_narrow_decode(1)
    try:
        tokens = generate(model, seed, count=192)
    finally:
        library.meshinfer_use_prefill_bits(16)
        library.meshinfer_use_narrow_decode(0)

    assert max(token_margins(model, PROMPT, tokens, seed)) <= TIE_IN_FLOAT32


@SEEDS
def test_rounding_errors_change_tokens_only_at_near_ties(directory: Path, seed: int | None):
    model = load(directory)
    tokens = generate(model, seed, noise=0.2, count=96)  # three times the deviation of bfloat16

    assert 0 < max(token_margins(model, PROMPT, tokens, seed)) <= TIE_IN_16_BITS


@SEEDS
@pytest.mark.parametrize("fault", ["a layer is skipped", "the KV cache lacks two tokens"])
def test_a_wrong_computation_is_no_near_tie(directory: Path, seed: int | None, fault: str):
    wrong = load(directory)
    if fault == "a layer is skipped":
        wrong.model.layers.pop()
    tokens = generate(wrong, seed, PROMPT if fault == "a layer is skipped" else PROMPT[2:])

    assert max(token_margins(load(directory), PROMPT, tokens, seed)) > TIE_IN_16_BITS


def test_other_random_numbers_are_no_near_tie(directory: Path):
    model = load(directory)

    assert max(token_margins(model, PROMPT, generate(model, 8), 7)) > TIE_IN_16_BITS


def test_mlx_lm_is_timed_for_each_token(directory: Path):
    seconds = token_seconds(load(directory), PROMPT, 5)

    assert len(seconds) == 5
    assert seconds == sorted(seconds)
    assert seconds[0] < seconds[-1]
