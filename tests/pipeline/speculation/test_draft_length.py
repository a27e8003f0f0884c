"""The draft length follows what pays, also on busy laptops with a link that stalls. Times are simulated."""

from __future__ import annotations

import random
import statistics
from collections.abc import Callable

import pytest

from meshinfer.pipeline.speculation.draft_length import FIRST_PAUSE_TOKENS, MOST_DRAFTED, DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy, Proposal
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.pipeline.speculation.step_times import LEAST_MEASURED, StepTimes


def dense(draft_tokens: int) -> float:
    return max(1 + 0.06 * draft_tokens, 0.27 * (1 + draft_tokens))


def speedup(
    acceptance: float, each: float, cost: Callable[[int], float], answer_tokens: int, seed: int, fixed: int = 0
) -> float:
    """Of 1,000 tokens. `each` draft token and a step's `cost` are in plain steps. The first draft compiles kernels."""
    length, rng = DraftLength(policy := DraftPolicy(), fixed), random.Random(seed)
    tokens, steps, compiling = 0, 0.0, 2.0
    while tokens < 1000:
        length.begin()
        position, plain, is_rejected = 0, rng.choice((0.03, 0.1)), False
        while position < answer_tokens:
            count = length.next(position)
            assert not fixed or count in (0, fixed)
            accepted = next((n for n in range(count) if rng.random() >= acceptance), count)
            seconds = plain * cost(count) * rng.lognormvariate(0, 0.15) + 0.2 * (rng.random() < 0.03)
            if count:
                length.drafted(count, plain * each * count + compiling)
                length.checked(count, accepted)
                seconds, compiling = seconds + compiling, 0.0
            policy.times.observe(count, seconds, after_rollback=is_rejected)
            position, steps, is_rejected = position + 1 + accepted, steps + cost(count) + each * count, accepted < count
        tokens += position
    return tokens / steps


@pytest.mark.parametrize("answer_tokens", [30, 1000])
@pytest.mark.parametrize(
    ("acceptance", "each", "cost", "least"),
    [
        (0.65, 0.1, dense, 1.4),
        (0.85, 0.1, dense, 1.9),
        (0.85, 0.05, lambda count: 1 + 0.3 * count, 1.4),
        (0.0, 0.1, dense, 0.98),
        (0.5, 2.0, dense, 0.96),
        (0.7, 0.1, lambda count: 1 + count, 0.95),
    ],
    ids=["prose", "code", "experts", "always wrong", "slow draft model", "no batched kernels"],
)
def test_speed(acceptance: float, each: float, cost: Callable[[int], float], least: float, answer_tokens: int):
    assert statistics.median(speedup(acceptance, each, cost, answer_tokens, seed) for seed in range(5)) > least


def test_drafts_begin_when_steps_were_measured():
    length, times = DraftLength(policy := DraftPolicy()), policy.times
    for _ in range(LEAST_MEASURED):
        assert length.next(10) == 0
        assert not length.is_paused(10)
        times.observe(0, 1.0, after_rollback=False)
    assert length.next(10) == 2
    for _ in range(8):
        length.checked(length.next(10), length.next(10))
    assert length.next(10) == MOST_DRAFTED


def test_slow_steps_after_a_draft_count_as_its_cost():
    times = StepTimes()
    for count, seconds in (*[(0, 1.0)] * 6, (2, 2.0), (0, 1.8), (0, 2.2), (0, 1.0)) * 10:
        times.observe(count, seconds, after_rollback=False)
    assert times.return_cost == pytest.approx(2.0, rel=0.25)


def test_a_longer_context_does_not_count_as_a_cost_of_drafts():
    times = StepTimes()
    for plain, lengths in ((0.03, (0, 0, 0, 3, 3, 15)), (0.12, (3, 3, 15))):
        times.forget_level()
        for count in lengths * 8:
            times.observe(count, plain * dense(count), after_rollback=False)
        assert [times.cost(3, 0), times.cost(15, 0)] == pytest.approx([dense(3), dense(15)], rel=0.1)


@pytest.mark.parametrize("lookup_runs", [False, True])
def test_a_pause_resets_the_shared_costs_unless_prompt_lookup_measures_them(lookup_runs: bool):
    length, times = DraftLength(policy := DraftPolicy()), policy.times
    for count in (0, 0, 0, 0, 1, 1) * 8:
        times.observe(count, 1.0 + 2 * count, after_rollback=False)
    assert (length.next(0), length.is_pausing) == (0, True)
    for _ in range(8):
        times.observe(lookup_runs, 1.0 + 2 * lookup_runs, after_rollback=False)
    assert (length.next(1000), times.cost(1, 0) > 2) == (not lookup_runs, lookup_runs)


def warmed_up(
    cost: Callable[[int], float], acceptance: float, confidence: float = 0.6, policy: DraftPolicy | None = None
) -> DraftLength:
    length, rng = DraftLength(policy := policy or DraftPolicy()), random.Random(0)
    for step in range(300):
        count = step % 4
        policy.times.observe(count, cost(count), after_rollback=False)
        if count:
            length.drafted(count, 0.1 * count)
            accepted = next((n for n in range(count) if rng.random() >= acceptance), count)
            length.checked(count, accepted)
            draft = policy.choose(PromptLookup([0]), Proposal([1] * count, [confidence] * count), is_shared=False)
            policy.learn(draft, [*[1] * accepted, 2])
    return length


def verified(policy: DraftPolicy, confidences: list[float]) -> int:
    return len(policy.choose(PromptLookup([0]), Proposal([1] * len(confidences), confidences), is_shared=False).tokens)


def test_a_draft_ends_where_its_confidence_falls():
    length = warmed_up(lambda count: 1 + 0.2 * count, 0.7, 0.6, policy := DraftPolicy())
    assert length.limit(2, stops_early=True) == MOST_DRAFTED
    assert length.limit(2, stops_early=False) == 3
    assert length.goes_on([0.99, 0.99])
    assert not length.goes_on([0.99, 0.1])
    assert verified(policy, [0.99, 0.99, 0.1, 0.99]) in {2, 3}
    assert verified(policy, [0.99, 0.3, 0.1, 0.99]) <= 2


def test_a_drafter_that_is_right_despite_low_confidence_gets_long_drafts():
    length = warmed_up(dense, 0.97, 0.05, policy := DraftPolicy())
    assert length.goes_on([0.05] * 2)
    assert verified(policy, [0.05] * 3) == 3


def test_a_small_gain_is_enough_to_continue():
    times = StepTimes()
    assert times.best_length([0.22]) == (0, 1.0)
    assert times.best_length([0.22], least_gain=1.0)[0] == 1


def test_a_pause_after_a_busy_moment_is_not_repeated():
    length, times = warmed_up(dense, 0.7, policy=(policy := DraftPolicy())), policy.times
    for _ in range(40):  # only speculative steps have met the load
        times.observe(0, 1.0, after_rollback=False)
        times.observe(1, 3.0, after_rollback=False)
    length.pause()
    assert length.next(0) == 0
    assert length.next(FIRST_PAUSE_TOKENS) == 1
    length.drafted(1, 0.9)  # it has captured its graph again
    length.checked(1, 1)
    assert length.next(FIRST_PAUSE_TOKENS + 2) > 0


@pytest.mark.parametrize(("acceptance", "least"), [(0.8, 1.2), (0.0, 0.97)])
def test_drafts_of_a_fixed_length_are_used_if_they_pay(acceptance: float, least: float):
    """With a GPU's costs for a mixture of experts."""
    found = [speedup(acceptance, 0.2, lambda count: 1 + 0.2 * count, 256, seed, fixed=3) for seed in range(9)]
    assert statistics.median(found) >= least
