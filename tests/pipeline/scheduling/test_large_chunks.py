"""Prefill chunks whose time is mostly that of reading or uploading the weights."""

from __future__ import annotations

import numpy as np
import pytest

from meshinfer.pipeline.scheduling.chunk_size import ChunkSize
from meshinfer.pipeline.scheduling.step_timeout import StepTimeout
from meshinfer.planning.costs.chunk_rule import scheduled_chunk_tokens
from meshinfer.topology.speed import ChunkCost

RATES = {8: 60, 32: 70, 128: 155, 256: 240, 512: 380, 2048: 1113, 4096: 1682}
"""Tokens/s by chunk size: gpt-oss-120b on an RTX 3090 (ai-maestro.online, 2026-05-12). Those below 256 are estimates."""
PREDICTIONS = {
    "none": ChunkCost(),
    "right": ChunkCost(1.2, 3e-4),
    "too slow": ChunkCost(4, 2e-3),
    "too fast": ChunkCost(0.3, 1e-4),
}


def replayed_rate(predicted: ChunkCost, *, is_shared: bool) -> float:
    chunks, position, total = ChunkSize(4096, predicted=predicted), 0, 0.0
    chunks.expect(1 / RATES[8])
    while position < 30_000:
        tokens = chunks.tokens(position, 30_000 - position, is_shared=is_shared)
        seconds = float(np.interp(tokens, list(RATES), [size / rate for size, rate in RATES.items()]))
        chunks.observe(position, tokens, seconds)
        position, total = position + tokens, total + seconds
    return position / total


@pytest.mark.parametrize("prediction", PREDICTIONS)
def test_published_chunk_times_lead_to_the_largest_chunks(prediction: str) -> None:
    assert replayed_rate(PREDICTIONS[prediction], is_shared=False) >= 0.85 * RATES[4096]


@pytest.mark.parametrize("prediction", PREDICTIONS)
def test_chunks_stay_efficient_while_others_decode(prediction: str) -> None:
    assert replayed_rate(PREDICTIONS[prediction], is_shared=True) >= 0.6 * RATES[4096]


@pytest.mark.parametrize("fixed_seconds", [0.01, 0.5, 30])
@pytest.mark.parametrize("token_seconds", [1e-4, 0.003, 0.1])
def test_plans_assume_the_same_large_chunks(fixed_seconds: float, token_seconds: float) -> None:
    chunks = ChunkSize(4096, predicted=ChunkCost(fixed_seconds, token_seconds))
    chunks.expect(1.0)
    assert scheduled_chunk_tokens(token_seconds, 4096, fixed_seconds) == chunks.tokens(0, 10_000, is_shared=False)


@pytest.mark.parametrize("slowness", [1, 4])
@pytest.mark.parametrize("guess", [0.3, 1, 10])
def test_slow_small_chunks_of_experts_do_not_keep_chunks_small(slowness: float, guess: float) -> None:
    """llama.cpp's own kernels give 85 tokens/s with 128 tokens of 3-bit experts, and 290 with 1,024."""
    chunks, sizes = ChunkSize(1024, predicted=ChunkCost(0.01, slowness * guess / 290, 0, 1024)), list[int]()
    chunks.expect(1.0)
    for _ in range(8):
        sizes.append(tokens := chunks.tokens(0, 10_000, is_shared=False))
        chunks.observe(0, tokens, slowness * (1.2 + tokens * 0.0023))
    assert sizes[0] == 1024 or slowness * guess > 9
    assert sizes[-1] == 1024


def test_a_slow_laptop_tries_only_one_long_chunk() -> None:
    chunks, seconds = ChunkSize(1024, predicted=ChunkCost(0.1, 0.05, 0, 1024)), list[float]()
    chunks.expect(1.0)
    for _ in range(4):
        tokens = chunks.tokens(0, 10_000, is_shared=False)
        chunks.observe(0, tokens, 0.1 + tokens * 0.05)
        seconds.append(round(tokens * 0.05))
    assert seconds == [26, 6, 6, 6]


def test_a_short_prompt_still_overlaps_in_the_stages() -> None:
    chunks = ChunkSize(4096, 3, predicted=ChunkCost(0.1, 2e-4, 2.0))
    assert [chunks.tokens(0, each, is_shared=False, prompt_tokens=each) for each in (4000, 100_000)] == [1024, 4096]


def test_a_short_chunk_after_long_ones_gets_the_fixed_time() -> None:
    timeout = StepTimeout(2)
    timeout.fixed_seconds = 3.0
    for _ in range(5):
        timeout.observe(4096, 5.0, was_idle=False)
    assert timeout.allowance(40) > 2 * 3.0
