"""One policy drafts from a model and from prompt lookup, as far as that pays. Times are simulated."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from meshinfer.base.sequences import shared_length
from meshinfer.pipeline.scheduling.batching import MicroBatches
from meshinfer.pipeline.speculation.draft_policy import Draft, DraftPolicy, Proposal
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import DraftCounts

PASSAGE = list(range(10, 400))


def decode(
    prompt: Sequence[int], answer: list[int], each: float, rollback: float = 0.0, change: float = 0.0
) -> tuple[float, list[int]]:
    """The speedup with lookup, and its drafts' lengths. The costs are in plain steps; `change` is that of a new graph."""
    policy, lookup, lengths = DraftPolicy(captures=change > 0), PromptLookup(prompt), [0]
    done, seconds, is_rejected = 0, 0.0, False
    while done < len(answer):
        draft = policy.choose(lookup, Proposal(), is_shared=False)
        right, count = shared_length(list(draft.tokens), answer[done:]), len(draft.tokens)
        took = 1 + each * count + rollback * is_rejected + change * (count != lengths[-1])
        policy.times.observe(count, took, after_rollback=is_rejected)
        policy.learn(draft, sampled := answer[done : done + right + 1])
        lookup.extend(sampled)
        done, seconds, is_rejected, lengths = done + right + 1, seconds + took, right < count, [*lengths, count]
    return len(answer) / seconds, lengths[1:]


def test_a_copied_passage_gets_long_drafts():
    speedup, lengths = decode(PASSAGE, PASSAGE, 0.05)
    assert (speedup > 7, min(lengths[8:-1]) >= 16) == (True, True), (speedup, lengths)


@pytest.mark.parametrize("costs", [(0.3,), (0.05,), (0.0, 1.0), (0.1, 0.0, 1.0)])
def test_chance_matches_cost_little(costs: tuple[float, ...]):
    text = random.Random(1).choices(range(50), k=4000)
    assert decode(text[:2000], text[2000:], *costs)[0] > 0.97


def test_a_slow_link_makes_drafts_longer():
    chance = random.Random(2)
    edited = [token if chance.random() < 0.9 else 1000 + token for token in PASSAGE]
    on_a_cable, on_wifi = (decode(PASSAGE, edited, each)[1] for each in (0.4, 0.03))
    assert sum(on_wifi) / len(on_wifi) > 2 * sum(on_a_cable) / len(on_a_cable)


def chosen(matched: int, proposal: Proposal) -> Draft:
    return DraftPolicy().choose(PromptLookup([*PASSAGE, *PASSAGE[:matched]]), proposal, is_shared=False)


def test_lookup_extends_a_head_that_agrees():
    draft = chosen(30, Proposal(PASSAGE[30:33], [0.9] * 3))
    assert (draft.tokens, draft.proposed) == (PASSAGE[30:][: len(draft.tokens)], 3)
    assert len(draft.tokens) >= 8


@pytest.mark.parametrize(("matched", "confidence", "first"), [(2, 0.9, 1), (30, 0.5, PASSAGE[30])])
def test_the_more_reliable_source_wins(matched: int, confidence: float, first: int):
    assert chosen(matched, Proposal([1, 2], [confidence] * 2)).tokens[0] == first


def test_a_source_that_is_always_wrong_loses_despite_its_confidence():
    policy, lookup, proposal = DraftPolicy(), PromptLookup([*PASSAGE, *PASSAGE[:2]]), Proposal([1], [0.99])
    for _ in range(20):
        policy.learn(policy.choose(lookup, proposal, is_shared=False), [PASSAGE[2]])
    assert policy.choose(lookup, proposal, is_shared=False).tokens[0] == PASSAGE[2]


def test_each_source_is_credited_with_its_tokens():
    batches = MicroBatches(1, prompts_at_once=1, guesses=True)
    batches.insert(1, [*PASSAGE, *PASSAGE[:30]])
    batches.prefill(1, 1000)
    batches.regroup()
    ((_, *draft),) = batches.decode((1,), 6, [Proposal(PASSAGE[30:32], [0.9] * 2)]).tokens
    batches.sampled(1, *draft[:3], 5)
    assert (batches.drafted, batches.looked_up) == (DraftCounts(2, 2), DraftCounts(3, 1))
