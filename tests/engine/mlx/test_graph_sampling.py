"""Sampling in the graph gives the tokens that NumPy gives."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.sampling import SubmittedSamples, sample_tokens
from meshinfer.wire.records import Sampling
from tests.engine.mlx.gpu_path_kit import on_a_cpu, path

SIZE = 1000
SETTINGS: list[dict[str, Any]] = [
    {},
    {"temperature": 0},
    {"temperature": 1e-38},
    {"temperature": 2.0, "top_k": 5},
    {"top_p": 0.6},
    {"top_p": 0.9999999},
    {"top_p": 0.8, "top_k": 12},
    {"min_p": 0.2},
    {"temperature": 3.0, "top_n_sigma": 1.0},
    {"typical_p": 0.5, "top_k": 50, "top_p": 0.7},
    {"temperature": 0, "typical_p": 0.3},
    {"xtc_probability": 0.5, "xtc_threshold": 0.03},
    {"temperature": 0, "xtc_probability": 1.0, "xtc_threshold": 0.03},
    {"repetition_penalty": 1.5, "presence_penalty": 1.0, "frequency_penalty": 0.5, "logit_bias": ((1, 8.0), (2, 7.0))},
    {"dry_multiplier": 3.0, "dry_allowed_length": 1, "logit_bias": ((1, 9.0), (2, 9.0)), "top_logprobs": 0},
    {"min_tokens": 100, "logit_bias": ((0, 12.0),)},
]


def inputs_of(rng: random.Random) -> list[SampleInput]:
    """Each of the settings twice, in any order, some with a grammar."""
    inputs = [
        SampleInput(
            Sampling(seed=rng.getrandbits(64), **settings),
            rng.randrange(200),
            [rng.randrange(4) for _ in range(12)],
            6,
            rng.randbytes(SIZE // 8) if rng.random() < 0.3 else None,
            (0,),
        )
        for settings in 2 * SETTINGS
    ]
    rng.shuffle(inputs)
    return inputs


@pytest.mark.ci
@on_a_cpu
@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16], ids=["float32", "bfloat16 with ties"])
def test_tokens_are_those_of_numpy(dtype: mx.Dtype):
    rng = random.Random(1)
    for number in range(15):
        inputs = inputs_of(rng)
        logits = (2.5 * mx.random.normal((len(inputs), SIZE + 24), key=mx.random.key(number))).astype(dtype)
        with path(gpu=False):
            expected = sample_tokens(logits, inputs, SIZE)
        found = SubmittedSamples(logits, inputs, SIZE).read()
        assert [each.token_id for each in found] == [each.token_id for each in expected]
        assert [each.logprob for each in found] == pytest.approx([each.logprob for each in expected], abs=1e-4)


def test_seeds_give_the_tokens_of_the_first_releases():
    """On any device. A stored batch may continue after an update."""
    logits = mx.broadcast_to(3 * mx.sin(mx.arange(SIZE) * 0.37), (8, SIZE))
    sampling = Sampling(seed=42, temperature=0.8)
    inputs = [SampleInput(replace(sampling, top_p=0.9 if index % 2 else 1.0), index) for index in range(8)]
    expected = [71, 871, 462, 73, 751, 174, 309, 175]
    assert [each.token_id for each in SubmittedSamples(logits, inputs).read()] == expected
    assert [each.token_id for each in sample_tokens(logits, inputs)] == expected


def test_tokens_of_broken_logits_stay_in_the_vocabulary():
    logits = mx.stack([mx.full((300,), value) for value in (mx.nan, mx.inf, -mx.inf)])
    tokens: Any = SubmittedSamples(logits, [SampleInput(Sampling(seed=1, top_p=0.5), 0)] * 3).tokens.tolist()
    assert all(0 <= token < 300 for token in tokens)
