"""Among a GPU's candidates, the sampler picks the token that it would pick from the whole row, or declines."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from meshinfer.engine.cpu_sampling import LikelyTokens, RowSampler
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.wire.records import Sampling

SIZE, SELECTED = 5000, 128
SETTINGS: dict[str, tuple[dict[str, Any], float]] = {
    "greedy": ({"temperature": 0}, 1.0),
    "usual": ({"temperature": 0.7, "top_k": 20, "top_p": 0.8}, 1.0),
    "penalties": ({"temperature": 0.7, "top_k": 40, "presence_penalty": 1.5, "repetition_penalty": 1.1}, 1.0),
    "top-p": ({"temperature": 1.0, "top_p": 0.95}, 0.3),
    "min-p": ({"temperature": 1.3, "min_p": 0.05}, 0.6),
    "hot": ({"temperature": 2.0, "top_p": 0.5}, 0.0),
    "unfiltered": ({"temperature": 1.0}, 0.0),
    "a raised token": ({"temperature": 0.7, "top_k": 20, "logit_bias": ((3, 30.0),)}, 0.0),
    "a lowered token": ({"temperature": 0.7, "top_k": 20, "logit_bias": ((3, -30.0),), "min_tokens": 500}, 1.0),
}
"""With the least share of the rows for which the candidates suffice."""


@pytest.mark.parametrize("has_grammar", [False, True])
@pytest.mark.parametrize("name", SETTINGS)
def test_the_token_is_that_of_the_whole_row(name: str, has_grammar: bool):
    (settings, least), chance, decided = SETTINGS[name], np.random.default_rng(0), list[bool]()
    for index in range(150):
        row = (chance.standard_normal(SIZE) * chance.choice([1, 3, 6, 12])).astype(np.float32)
        ids = chance.permutation(np.argsort(row)[-SELECTED:])
        weights = np.exp(row - row.max())
        candidates = LikelyTokens(ids.astype(np.float32), row[ids], (weights / weights.sum())[ids], row[:0])
        given = SampleInput(Sampling(seed=3, **settings), index, ids[:30].tolist(), 10)
        given = replace(given, stop_token_ids=(int(row.argmax()),))
        if has_grammar:
            given = replace(given, allowed=np.packbits(chance.random(SIZE) < chance.choice([0.01, 0.9])).tobytes())
        token = RowSampler(given, SIZE).pick_among(candidates)
        assert token in (None, RowSampler(given, SIZE).pick(row))
        decided.append(token is not None)
    assert has_grammar or np.mean(decided) >= least
