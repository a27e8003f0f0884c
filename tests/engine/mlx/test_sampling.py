"""`engine.mlx.sampling`: tokens depend only on logits, settings, earlier tokens and index."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from mlx_lm.sample_utils import apply_min_p, apply_top_k, apply_top_p

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.engine.cpu_sampling import sample_rows, token_seed, uniform_noise
from meshinfer.engine.interface.sampling import SampleInput, needs_history
from meshinfer.engine.mlx.sampling import sample_tokens
from meshinfer.wire.records import LOWEST_LOGPROB, Sampling
from tests import examples

SIZE = 50
GREEDY = Sampling(seed=0, temperature=0.0)
HISTORY = (3, 1, 4, 1, 5, 9, 2, 6)


def logits_for(row: int) -> mx.array:
    return mx.random.normal((SIZE,), key=mx.random.key(row)) * 3


samplings = st.builds(
    Sampling,
    seed=st.integers(0, 2**64 - 1),
    temperature=st.sampled_from([0.0, 0.3, 1.0, 2.0]),
    top_p=st.sampled_from([0.0, 1e-9, 0.5, 0.9, 1.0]),
    top_k=st.sampled_from([0, 1, 5, SIZE - 1, SIZE, 10**9]),
    min_p=st.sampled_from([0.0, 0.05, 1.0]),
    presence_penalty=st.sampled_from([-2.0, 0.0, 0.7]),
    frequency_penalty=st.sampled_from([-1.0, 0.0, 0.7]),
    repetition_penalty=st.sampled_from([0.0, 0.5, 1.0, 1.3]),
    logit_bias=st.sampled_from([(), ((7, 5.0),), ((0, -100.0), (SIZE - 1, 2.5))]),
    top_logprobs=st.sampled_from([-1, 0, 3, 20]),
    penalty_last_n=st.sampled_from([-1, 0, 3]),
    typical_p=st.sampled_from([0.0, 0.5, 1.0]),
    top_n_sigma=st.sampled_from([0.0, 0.1, 2.0]),
    xtc_probability=st.sampled_from([0.0, 0.5, 1.0]),
    xtc_threshold=st.sampled_from([0.0, 0.1, 1.0]),
    dry_multiplier=st.sampled_from([0.0, 0.8]),
    dry_allowed_length=st.sampled_from([0, 2]),
)
inputs = st.builds(SampleInput, samplings, st.integers(0, 10_000), st.just(HISTORY), st.integers(0, len(HISTORY)))


@given(rows=st.lists(st.tuples(st.integers(0, 1000), inputs), min_size=1, max_size=5), data=st.data())
@settings(deadline=None, max_examples=examples(60))
def test_token_does_not_depend_on_other_rows(rows: list[tuple[int, SampleInput]], data: st.DataObject) -> None:
    together = sample_tokens(mx.stack([logits_for(seed) for seed, _ in rows]), [draw for _, draw in rows])
    order = data.draw(st.permutations(range(len(rows))))
    mx.random.seed(data.draw(st.integers(0, 100)))  # MLX's global random state must have no influence
    shuffled = sample_tokens(mx.stack([logits_for(rows[i][0]) for i in order]), [rows[i][1] for i in order])
    assert [together[i] for i in order] == shuffled
    for (seed, draw), expected in zip(rows, together, strict=True):
        assert sample_tokens(logits_for(seed)[None], [draw]) == [expected]
        assert 0 <= expected.token_id < SIZE


def test_token_depends_on_seed_and_index() -> None:
    flat = mx.zeros((1, SIZE))

    def sequence(seed: int, start: int = 0) -> list[int]:
        return [sample_tokens(flat, [SampleInput(Sampling(seed=seed), i)])[0].token_id for i in range(start, 40)]

    assert sequence(5) == sequence(5)
    assert sequence(5, 17) == sequence(5)[17:], "a resumed session goes on as it would have"
    assert sequence(5) != sequence(6)
    assert len(set(sequence(5))) > 10


def test_draws_follow_the_distribution() -> None:
    logits = mx.log(mx.array([[0.5, 0.25, 0.125, 0.125]]))
    counts = Counter(sample_tokens(logits, [SampleInput(Sampling(seed=11), i)])[0].token_id for i in range(2000))
    # Four standard deviations of a binomial distribution. The seed is fixed, so the result is always the same.
    for token, share in enumerate((0.5, 0.25, 0.125, 0.125)):
        assert abs(counts[token] / 2000 - share) < 4 * math.sqrt(share * (1 - share) / 2000)


def test_draws_follow_the_distribution_of_a_large_vocabulary() -> None:
    logits = np.random.default_rng(1).normal(0, 2, 1000).astype(np.float32)
    drawn = [sample_tokens(mx.array(logits[None]), [SampleInput(Sampling(seed=7), i)])[0].token_id for i in range(1200)]
    shares = np.exp(logits) / np.exp(logits).sum()
    for part in (np.argsort(-logits)[:5], np.argsort(-logits)[5:100], np.arange(0, 1000, 2), np.arange(700, 1000)):
        share = float(shares[part].sum())
        assert abs(np.isin(drawn, part).mean() - share) < 4 * math.sqrt(share * (1 - share) / 1200)


@pytest.mark.parametrize("spread", [0.1, 3.0])
@pytest.mark.parametrize(
    ("change", "reference"),
    [({"top_k": 12}, lambda row: apply_top_k(row, 12)), ({"top_p": 0.3}, lambda row: apply_top_p(row, 0.3)),
     ({"min_p": 0.5}, lambda row: apply_min_p(row, 0.5))],
)  # fmt: skip
def test_limits_keep_the_same_tokens_as_mlx_lm(change: dict[str, Any], reference: Any, spread: float) -> None:
    row = mx.random.normal((1, 300), key=mx.random.key(4)) * spread
    kept = mx.isfinite(reference(row - mx.logsumexp(row)))[0].tolist()
    sampling = replace(Sampling(seed=3), **change)
    drawn = {sample_tokens(row, [SampleInput(sampling, i)])[0].token_id for i in range(900)}
    assert drawn <= {token for token, is_kept in enumerate(kept) if is_kept}
    assert len(drawn) > 0.8 * sum(kept)


@pytest.mark.parametrize(
    ("change", "allowed"),
    [({"top_k": 2}, {0, 1}), ({"top_p": 0.6}, {0, 1}), ({"min_p": 0.7}, {0}), ({"top_p": 0.0}, {0}), ({"top_k": 1}, {0}),
     ({"temperature": 0.0}, {0}), ({"top_k": 3, "min_p": 0.4}, {0, 1})],
)  # fmt: skip
def test_limits_exclude_unlikely_tokens(change: dict[str, Any], allowed: set[int]) -> None:
    logits = mx.log(mx.array([[0.5, 0.3, 0.15, 0.05]]))
    sampling = replace(Sampling(seed=3), **change)
    assert {sample_tokens(logits, [SampleInput(sampling, i)])[0].token_id for i in range(60)} == allowed


def test_temperature_is_applied_before_top_p() -> None:
    """At temperature 10 all four tokens are almost equally likely, so top-p 0.9 keeps all. At 0.1 it keeps one."""
    logits = mx.log(mx.array([[0.9, 0.05, 0.03, 0.02]]))
    for temperature, kept in ((10.0, 4), (0.1, 1)):
        sampling = Sampling(seed=1, temperature=temperature, top_p=0.9)
        assert len({sample_tokens(logits, [SampleInput(sampling, i)])[0].token_id for i in range(80)}) == kept


# --- penalties, bias, log-probabilities: against the formulas -------------------------------------


def logprobs_under(
    sampling: Sampling, logits: mx.array, seen: tuple[int, ...] = (), prompt: int = 0
) -> dict[int, float]:
    everything = replace(sampling, top_logprobs=20)
    size = logits.shape[0]
    assert size <= 20
    return dict(sample_tokens(logits[None], [SampleInput(everything, 0, seen, prompt)])[0].top_logprobs)


def test_penalties_follow_the_published_formulas() -> None:
    logits = [2.0, -1.0, 0.5, 1.0]
    seen, prompt = (1, 2, 2, 3, 3), 2  # the prompt is 1, 2; the answer 2, 3, 3
    sampling = replace(GREEDY, presence_penalty=0.5, frequency_penalty=0.25, repetition_penalty=2.0)
    expected = list(logits)
    for token in set(seen):
        expected[token] = expected[token] * 2 if expected[token] < 0 else expected[token] / 2
    for token, count in Counter(seen[prompt:]).items():
        expected[token] -= 0.5 + 0.25 * count
    total = math.log(sum(map(math.exp, expected)))
    found = logprobs_under(sampling, mx.array(logits), seen, prompt)
    assert found == pytest.approx({token: value - total for token, value in enumerate(expected)}, abs=1e-5)


def test_penalties_count_the_whole_history() -> None:
    """mlx-lm's default is a context of 20 tokens."""
    seen = (1, *[2] * 300)
    plain, penalised = (logprobs_under(replace(GREEDY, presence_penalty=p), mx.zeros((4,)), seen) for p in (0.0, 2.0))
    assert penalised[1] - penalised[0] == pytest.approx(-2.0, abs=1e-5)
    assert plain[1] == pytest.approx(plain[0])


def test_bias_is_added_and_can_exclude_a_token() -> None:
    logits = mx.array([5.0, 4.0, 3.0])
    assert sample_tokens(logits[None], [SampleInput(replace(GREEDY, logit_bias=((0, -100.0),)), 0)])[0].token_id == 1
    found = logprobs_under(replace(GREEDY, logit_bias=((2, 2.0),)), logits)
    assert found[2] == pytest.approx(found[0], abs=1e-6)


def test_impossible_token_has_the_lowest_logprob() -> None:
    logits = mx.array([[0.0, -math.inf, -1.0]])
    (drawn,) = sample_tokens(logits, [SampleInput(replace(GREEDY, top_logprobs=3), 0)])
    assert drawn.top_logprobs[-1] == (1, LOWEST_LOGPROB)


def test_logprobs_are_sorted_and_ignore_the_temperature() -> None:
    logits = mx.array([1.0, 3.0, 2.0, 3.0])
    (drawn,) = sample_tokens(logits[None], [SampleInput(Sampling(seed=1, temperature=5.0, top_logprobs=3), 0)])
    total = math.log(sum(map(math.exp, logits.tolist())))
    assert [token for token, _ in drawn.top_logprobs] == [1, 3, 2]
    assert drawn.logprob == pytest.approx(logits.tolist()[drawn.token_id] - total, abs=1e-5)
    (bare,) = sample_tokens(logits[None], [SampleInput(replace(GREEDY, top_logprobs=0), 0)])
    assert bare.top_logprobs == ()
    assert bare.logprob == pytest.approx(3.0 - total, abs=1e-5)
    assert sample_tokens(logits[None], [SampleInput(GREEDY, 0)])[0].logprob is None


def test_only_penalties_need_the_history() -> None:
    assert not needs_history(replace(GREEDY, logit_bias=((1, 1.0),)))
    for settings_ in ({"presence_penalty": 0.1}, {"frequency_penalty": 0.1}, {"repetition_penalty": 1.1}):
        assert needs_history(replace(GREEDY, **settings_))


# --- invalid input --------------------------------------------------------------------------------


def test_ids_outside_the_vocabulary_are_refused() -> None:
    logits = mx.zeros((1, SIZE))
    with pytest.raises(BadInput, match="logit_bias holds the token id 50"):
        sample_tokens(logits, [SampleInput(replace(GREEDY, logit_bias=((SIZE, 1.0),)), 0)])
    with pytest.raises(BadInput, match="tokens so far holds the token id -1"):
        sample_tokens(logits, [SampleInput(replace(GREEDY, presence_penalty=1.0), 0, (3, -1))])
    with pytest.raises(BadInput, match="token id 45"):
        sample_tokens(logits, [SampleInput(replace(GREEDY, logit_bias=((45, 1.0),)), 0)], vocab_size=40)


def test_padding_of_the_lm_head_is_never_sampled() -> None:
    logits = mx.concatenate([mx.zeros((2, 40)), mx.full((2, 10), 9.0)], axis=1)
    inputs_ = [SampleInput(GREEDY, 0), SampleInput(Sampling(seed=1, temperature=2.0, top_logprobs=20), 0)]
    for drawn in (
        *sample_tokens(logits, inputs_, vocab_size=40),
        *sample_tokens(logits, inputs_[:1] * 2, vocab_size=40),
    ):
        assert drawn.token_id < 40
        assert all(token < 40 for token, _ in drawn.top_logprobs)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
@pytest.mark.parametrize("sampling", [GREEDY, Sampling(seed=1)], ids=["greedy", "drawn"])
def test_nan_and_infinite_logits_are_an_error(bad: float, sampling: Sampling) -> None:
    logits = mx.zeros((2, SIZE))
    logits[1, 7] = bad
    with pytest.raises(MeshinferError, match=r"rows \[1\] are not numbers"):
        sample_tokens(logits, [SampleInput(sampling, 0)] * 2)


@pytest.mark.parametrize("shape", [(2, SIZE), (SIZE,), (1, 1, SIZE), (0, SIZE)])
def test_number_of_rows_must_match(shape: tuple[int, ...]) -> None:
    with pytest.raises(BadInput, match="logits of shape"):
        sample_tokens(mx.zeros(shape), [SampleInput(GREEDY, 0)])


def test_half_precision_logits_are_accepted() -> None:
    for dtype in (mx.bfloat16, mx.float16):
        (drawn,) = sample_tokens(
            mx.array([[1.0, 2.0, 0.5]]).astype(dtype), [SampleInput(Sampling(seed=1, top_logprobs=1), 0)]
        )
        assert drawn.top_logprobs[0] == pytest.approx((1, 2 - math.log(math.e + math.e**2 + math.e**0.5)), abs=1e-5)


@pytest.mark.parametrize("count", [1, 2, 257, 448, 1281])
def test_numpy_has_the_random_numbers_of_mlx(count: int) -> None:
    for key in (0, 2**64 - 1, token_seed(7, count)):
        theirs = mx.random.uniform(shape=(count,), key=mx.random.key(key))
        assert uniform_noise([0, key], count)[1].tolist() == theirs.tolist()


@pytest.mark.parametrize("top_k", [1, 2, 20])
def test_top_k_in_a_large_vocabulary_equals_sampling_from_the_masked_logits(top_k: int) -> None:
    for seed in range(30):
        row = np.random.default_rng(seed).normal(0, 2, 50_001).round(1).astype(np.float32)  # with ties
        row[-1] = row.max() + 0.1  # in the last block, which is incomplete
        masked = np.where(row >= np.sort(row)[-top_k], row, np.float32(-np.inf))
        filtered, plain = (SampleInput(Sampling(seed, temperature=0.7, top_p=0.9, top_k=k), 0) for k in (top_k, 0))
        assert sample_rows(row[None], [filtered]) == sample_rows(masked[None], [plain])
