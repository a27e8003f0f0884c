"""Runs a whole model with plain mlx-lm, to give the self-test a reference for the runners' results.

Activations have 16 bits on a GPU, and are float32 on a CPU. The CPU kernels are used if they are available. They round
the inputs of products to 16 bits here, but to 8 in a runner.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.generate import generate_step, generation_stream, wired_limit
from mlx_lm.models.cache import make_prompt_cache
from mlx_lm.utils import load_config, load_model

from meshinfer.engine.cpu_sampling import BLOCK
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.cpu.float32 import compute_in_float32
from meshinfer.engine.mlx.loading.transformers5 import earlier_config
from meshinfer.engine.mlx.machine.platform import Platform
from meshinfer.engine.mlx.sampling import sample_tokens
from meshinfer.wire.records import Sampling

_MARGINS = (0.0, *(2.0**power for power in range(-8, 6)))
"""Logit boosts to try, in ascending order, until a given token is sampled. The last is enough for any token."""


def answer_reference(directory: Path, question: dict[str, Any], platform: Platform) -> list[list[float]]:
    """Load the model in `directory`, and compute the reference results that `question` requests.

    Returns `token_margins` for each entry of `question["completions"]` if that key exists. Otherwise returns
    `token_seconds` for each entry of `question["runs"]`.
    """
    model, _ = load_model(directory, lazy=True, model_config=earlier_config(load_config(directory)))
    if platform.keeps_weights:
        compute_in_float32(model)
    elif platform.computes_float32:
        model.set_dtype(mx.float32)
    mx.eval(model.parameters())
    streams: Any = [generation_stream]
    with wired_limit(model, streams):  # Wire the weights, as `mlx_lm.stream_generate` does.
        if "completions" in question:
            return [token_margins(model, **completion) for completion in question["completions"]]
        return [token_seconds(model, **run) for run in question["runs"]]


def token_seconds(model: nn.Module, prompt: list[int], count: int) -> list[float]:
    """The time at which mlx-lm yields each of `count` greedy tokens, in seconds from the start of generation."""
    began = time.perf_counter()
    seconds = [time.perf_counter() - began for _ in generate_step(mx.array(prompt), model, max_tokens=count)]
    mx.synchronize(generation_stream)
    return seconds


def token_margins(model: nn.Module, prompt: list[int], tokens: list[int], seed: int | None) -> list[float]:
    """Return the logit boost that each of `tokens` needs for mlx-lm to choose it; 0 if it already does.

    The logits are conditioned on the given tokens (teacher forcing), so a different choice at a near tie does not
    affect later tokens. `seed` selects sampling at temperature 1; None means greedy decoding.
    """
    cache: Any = make_prompt_cache(model)
    model(mx.array([prompt[:-1]]), cache=cache)  # prefill only: the lazy logits are never evaluated
    logits = model(mx.array([[prompt[-1], *tokens[:-1]]]), cache=cache)[0].astype(mx.float32)
    if seed is None:
        margins: Any = (logits.max(axis=-1) - logits[mx.arange(len(tokens)), mx.array(tokens)]).tolist()
        return margins
    return [_margin(logits[index], token, SampleInput(Sampling(seed), index)) for index, token in enumerate(tokens)]


def _margin(logits: mx.array, token: int, given: SampleInput) -> float:
    # Boost both the token and its vocabulary block: the sampler picks a block, then a token, and either can be a near
    # tie.
    ids = mx.arange(logits.size)
    favoured = (ids // BLOCK == token // BLOCK).astype(mx.float32) + (ids == token)
    winning = (
        each for each in _MARGINS if sample_tokens((logits + each * favoured)[None], [given])[0].token_id == token
    )
    return next(winning, _MARGINS[-1])
