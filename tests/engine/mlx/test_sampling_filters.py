"""The penalty window, DRY, typical sampling, top-n-sigma, XTC and `min_tokens`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.engine.interface.sampling import SampleInput, needs_history
from meshinfer.engine.mlx.sampling import sample_tokens
from meshinfer.engine.sampling_filters import weigh, with_dry_penalty
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import Sampling
from tests.pipeline.draft_kit import look_up
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted


def greedy(logits: Sequence[float], seen: Sequence[int] = (), index: int = 0, **options: Any) -> int:
    given = SampleInput(Sampling(0, temperature=0, **options), index, seen, stop_token_ids=(0,))
    return sample_tokens(mx.array([list(logits)]), [given])[0].token_id


def remaining(probabilities: Sequence[float], **options: Any) -> list[int]:
    weights = np.zeros(len(probabilities), np.float32)
    weigh(Sampling(0, **options), 0, np.log(np.array(probabilities, np.float32)), weights)
    return np.flatnonzero(weights).tolist()


@pytest.mark.parametrize("penalty", ["repetition_penalty", "presence_penalty", "frequency_penalty"])
def test_penalties_count_only_their_window(penalty: str) -> None:
    tokens = [
        greedy([1.2, 1.1, 1.0], (1, 0), 0, penalty_last_n=window, **{penalty: 2.0}) for window in (0, 1, 2, 3, -1)
    ]
    assert tokens == [0, 1, 2, 2, 2]


@given(seen=st.lists(st.integers(0, 3), max_size=30), allowed=st.integers(1, 3), window=st.integers(-1, 12))
def test_dry_penalises_the_longest_repetition_that_a_token_extends(seen: list[int], allowed: int, window: int) -> None:
    breaker, expected = 3, [0.0] * 4
    history = seen if window < 0 else seen[::-1][:window][::-1]
    for end, token in enumerate(history):
        for length in range(allowed, end + 1):
            if history[end - length : end] == history[-length:] and breaker not in (*history[-length:], token):
                expected[token] = min(expected[token], -0.8 * 1.75 ** (length - allowed))
    settings = Sampling(0, dry_multiplier=0.8, dry_allowed_length=allowed, dry_last_n=window, dry_breakers=b"\x08")
    assert with_dry_penalty(settings, seen, np.zeros(4, np.float32)).tolist() == pytest.approx(expected, rel=1e-5)


def test_dry_ends_a_loop_of_any_length() -> None:
    assert needs_history(Sampling(0, dry_multiplier=0.8))
    assert greedy([9.0, 0.0, 0.0], (0, 1) * 2) == 0
    assert greedy([9.0, 0.0, 1.0], (0, 1) * 5000, dry_multiplier=100.0, dry_base=10.0) == 2


def test_filters_keep_what_their_definitions_say() -> None:
    probabilities = [0.5, 0.25, 0.15, 0.09, 0.01]  # entropy 1.24; surprisals 0.69, 1.39, 1.90, 2.41, 4.61
    assert remaining(probabilities, typical_p=0.2) == [1]
    assert remaining(probabilities, typical_p=0.7) == [0, 1]
    assert remaining(probabilities, top_n_sigma=1.0) == [0, 1, 2]  # the deviation is 1.33
    assert remaining(probabilities, xtc_probability=1.0) == [2, 3, 4]
    assert remaining(probabilities, xtc_probability=1.0, xtc_threshold=0.4) == [0, 1, 2, 3, 4]


def test_xtc_strikes_by_seed_and_index_also_in_greedy_decoding() -> None:
    tokens = [greedy([2.0, 1.5, -9.0], index=index, xtc_probability=0.25) for index in range(200)]
    assert 30 < tokens.count(1) < 70
    assert tokens[50:60] == [greedy([2.0, 1.5, -9.0], index=index, xtc_probability=0.25) for index in range(50, 60)]


@pytest.mark.ci
def test_failover_and_speculative_decoding_keep_the_text(monkeypatch: pytest.MonkeyPatch) -> None:
    dry: dict[str, Any] = {"dry_multiplier": 2.0, "dry_allowed_length": 1, "dry_breakers": b"\x08"}
    sampling = Sampling(7, typical_p=0.8, xtc_probability=0.5, repetition_penalty=1.3, penalty_last_n=4, **dry)
    sampling = replace(sampling, logit_bias=tuple((token, 20.0) for token in range(6)))  # so that sequences repeat
    record = wanted(1, [(7 * n) % 11 for n in range(40)], 30, sampling)
    expected = FragilePipeline("llama").run([replace(record, guesses=False)])

    def guess(_: PromptLookup) -> list[int]:
        return [1, 2, 3]

    look_up(monkeypatch, guess)
    assert FragilePipeline("llama", [Loss(20, 2, 3)]).run([record]) == expected
    assert FragilePipeline("llama").run([replace(record, sampling=replace(sampling, dry_multiplier=0.0))]) != expected


def test_no_stop_token_comes_before_min_tokens_unless_a_grammar_is_complete() -> None:
    assert [greedy([2.0, 1.0], index=index, min_tokens=2) for index in range(3)] == [1, 1, 0]
    only_stop = SampleInput(Sampling(0, min_tokens=2), 0, allowed=b"\x02", stop_token_ids=(1,))
    assert sample_tokens(mx.array([[2.0, 1.0]]), [only_stop])[0].token_id == 1
