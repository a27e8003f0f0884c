"""Speculative decoding with recurrent states and sliding windows: rejected draft tokens leave no trace."""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from mlx import nn

from meshinfer.base.errors import ProtocolError
from meshinfer.pipeline.speculation.draft_length import DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import OpenSession, Sampling
from meshinfer.wire.runner_control import StepsInFlight
from meshinfer.wire.steps import CacheOperation, StepControl
from tests import slow_except
from tests.engine.mlx.every_model import write_weights
from tests.engine.mlx.gpu_path_kit import Instance
from tests.engine.mlx.tiny_models import CONFIGS, VOCABULARY, make_model
from tests.engine.mlx.vlm_models import ROLLED_BACK
from tests.pipeline.draft_kit import fix_draft_length, look_up
from tests.pipeline.pipeline_kit import PipelineUnderTest, session
from tests.pipeline.resume_kit import FragilePipeline, Loss, sharp_model, wanted
from tests.pipeline.scheduling.test_micro_batches import StaggeredPipeline

GREEDY = Sampling(seed=0, temperature=0)
SEEDED = Sampling(seed=7, temperature=0.9, top_p=0.95)
RECORDS = (
    wanted(1, [(7 * n + n * n) % VOCABULARY for n in range(34)], 30, SEEDED),
    wanted(2, [2], 24, GREEDY),
    wanted(3, [3, 1, 4], 16, SEEDED),
)
"""A prompt that the prefix cache keeps, one without any prefill, and one that does not fill a window."""
LONG = RECORDS[0]
KINDS = ["qwen3_next", "gemma3_text", "falcon_h1"]
"""Recurrent states, sliding windows, and lists of caches."""
FAMILIES = [pytest.param(name, marks=() if name in KINDS else pytest.mark.slow) for name in (*CONFIGS, *ROLLED_BACK)]
EACH_KIND = pytest.mark.parametrize("name", slow_except(["lfm2", *KINDS, *ROLLED_BACK], ["lfm2"]))
BOTH_PATHS = pytest.mark.parametrize("gpu", [False, True], ids=["cpu", "gpu"])


@functools.cache
def plain(name: str, *records: OpenSession) -> list[list[int]]:
    instance = Instance(name, [False])
    return [instance.run(replace(record, guesses=False, shares_caches=False))[0] for record in records]


def draft_partly_right(
    monkeypatch: pytest.MonkeyPatch, records: Sequence[OpenSession], answers: Sequence[Sequence[int]]
) -> None:
    """Let prompt lookup draft four tokens in most steps, of which none to all are right."""
    texts = [[*record.token_ids, *answer] for record, answer in zip(records, answers, strict=True)]

    def guess(lookup: PromptLookup) -> list[int]:
        known = list(lookup.tokens)
        following = next((text[len(known) :] for text in texts if text[: len(known)] == known), [])[:4]
        right = random.Random(len(known)).randrange(-1, 5)
        return [] if right < 0 else [(token + (n >= right)) % VOCABULARY for n, token in enumerate(following)]

    look_up(monkeypatch, guess)


def announced(pipeline: FragilePipeline, micro_batches: int = 3) -> FragilePipeline:
    pipeline.load = replace(pipeline.load, in_flight=StepsInFlight(micro_batches, 3))
    return pipeline


def rollbacks(pipeline: FragilePipeline) -> list[int]:
    return [each.rows[0] for control in pipeline.log for each in control.operations if each.kind == "trim"]


@pytest.mark.parametrize("name", FAMILIES)
def test_three_stages_give_the_same_tokens(name: str, monkeypatch: pytest.MonkeyPatch):
    draft_partly_right(monkeypatch, RECORDS, answers := plain(name, *RECORDS))
    pipeline = announced(FragilePipeline(name))
    assert [pipeline.run([record])[0] for record in RECORDS] == answers
    assert len(set(rollbacks(pipeline))) >= 3
    pipeline.assert_free()


@pytest.mark.parametrize("name", FAMILIES)
def test_the_gpu_path_gives_the_same_tokens(name: str, monkeypatch: pytest.MonkeyPatch):
    draft_partly_right(monkeypatch, RECORDS, answers := plain(name, *RECORDS))
    instance = Instance(name, [True])
    assert instance.run(RECORDS[1]) == answers[1:2]
    assert instance.steppers[0]._steps < len(answers[1])


@pytest.mark.parametrize("micro_batches", [1, 3])
@pytest.mark.parametrize("name", ["lfm2", *(pytest.param(name, marks=pytest.mark.slow) for name in (*KINDS, "llama"))])
def test_sessions_join_and_stages_are_lost_while_drafts_are_in_flight(
    name: str, micro_batches: int, monkeypatch: pytest.MonkeyPatch
):
    draft_partly_right(monkeypatch, RECORDS, answers := plain(name, *RECORDS))
    for seed in range(1 if name == "lfm2" else 8):
        rng = random.Random(seed)
        losses = [Loss(step, rng.randrange(3), 0) for step in rng.sample(range(4, 40), 2)]
        pipeline = announced(StaggeredPipeline(name, seed, losses), micro_batches)
        assert pipeline.run(RECORDS) == answers, seed
        assert rollbacks(pipeline)
        pipeline.assert_free()


@EACH_KIND
def test_a_failover_before_the_rollback_keeps_the_caches(name: str, monkeypatch: pytest.MonkeyPatch):
    draft_partly_right(monkeypatch, RECORDS, answers := plain(name, *RECORDS))
    (unharmed := announced(FragilePipeline(name))).run([LONG])
    pairs = enumerate(itertools.pairwise(unharmed.log), 1)
    step = next(n for n, (one, after) in pairs if one.has_draft_tokens and after.operations)
    for loss in (Loss(step, 1, 1), Loss(step, 2, 2), Loss(step, 1, 3), Loss(step + 1, 1, 1)):
        pipeline = announced(FragilePipeline(name, [loss]))
        assert pipeline.run([LONG]) == answers[:1], loss
        if name != "deepseek_v4":  # its first stage has only a window, so its pool has no room for a replay log
            assert pipeline.stages[0].recomputed_tokens <= 4, loss


@BOTH_PATHS
@EACH_KIND
def test_the_next_turn_continues_an_answer_that_stopped_within_a_draft(
    name: str, gpu: bool, monkeypatch: pytest.MonkeyPatch
):
    answer = plain(name, *RECORDS)[0]
    look_up(monkeypatch, lambda self: answer[len(self.tokens) - len(LONG.token_ids) :][:6])
    instance = Instance(name, [gpu])
    assert instance.run(replace(LONG, max_new_tokens=3)) == [answer[:3]]
    following = wanted(4, [*LONG.token_ids, *answer[:3], 9, 8], 8, SEEDED)
    assert instance.run(replace(following, guesses=False)) == plain(name, following)
    assert instance.origin.cached[following.session_id] == len(LONG.token_ids) + 2


@EACH_KIND
def test_a_cancelled_session_leaves_no_draft_tokens_in_the_prefix_cache(name: str, monkeypatch: pytest.MonkeyPatch):
    answer = plain(name, *RECORDS)[0]
    wrong = next(token for token in range(VOCABULARY) if token not in answer)
    look_up(monkeypatch, lambda _: [wrong] * 3)
    instance = Instance(name, [False, False])
    instance.open(LONG)
    instance.work(lambda: len(instance.tokens(LONG)) == 3)
    scheduler: Any = instance._loops[0].scheduler
    assert next(iter(scheduler._pending)).control.has_draft_tokens
    scheduler.cancel(LONG.session_id, instance._origins[0])
    instance.work()
    following = wanted(4, [*LONG.token_ids, *answer[:3], 9, 8], 8, SEEDED)
    assert instance.run(following) == plain(name, following)
    assert instance.origin.cached[following.session_id] == len(LONG.token_ids) + 2


@pytest.mark.slow
def test_preempted_sessions_continue_with_the_same_tokens(monkeypatch: pytest.MonkeyPatch, caplog: Any):
    records = tuple(wanted(number, [number] * 5, 190, SEEDED) for number in (1, 2))
    draft_partly_right(monkeypatch, records, answers := plain("lfm2", *records))
    instance = Instance("lfm2", [False], context=150, concurrency=2, micro_batches=2)
    with caplog.at_level("INFO", "meshinfer.pipeline.scheduling.admission"):
        assert instance.run(*records) == answers
    assert "is preempted" in caplog.text


def test_a_rollback_multiplies_with_no_weight_matrix(monkeypatch: pytest.MonkeyPatch):
    look_up(monkeypatch, lambda _: [1, 2, 3])
    instance = Instance("qwen3_next", [False])
    instance.open(RECORDS[2])
    instance.work(lambda: bool(instance.tokens(RECORDS[2])))
    stage, scheduler = instance.steppers[0], instance._loops[0].scheduler
    operations = scheduler._batches.take_operations()  # type: ignore[union-attr]
    assert [each.kind for each in operations] == ["trim"]
    monkeypatch.delattr(nn.Linear, "__call__")
    stage.run(StepControl(operations), None)
    assert stage.sessions.positions() == {1: 3}
    with pytest.raises(ProtocolError, match="drop the last"):
        stage.run(StepControl((CacheOperation("trim", operations[0].cache, rows=(1,)),)), None)


@BOTH_PATHS
@EACH_KIND
def test_a_hybrid_drafts_for_a_hybrid(name: str, gpu: bool, monkeypatch: pytest.MonkeyPatch):
    """A third of the draft tokens are spoilt. The others are accepted only if the draft model has rolled back, too."""
    monkeypatch.setattr(PromptLookup, "guess", lambda _: [])
    fix_draft_length(monkeypatch, 4)
    answer = plain(name, *RECORDS)[1]
    instance = Instance(name, [gpu])
    instance.use_draft(sharp_model(name))
    draft: Any = instance.steppers[0].draft
    propose, calls = draft.propose, itertools.count()

    def spoilt(tokens: Sequence[int], *others: Any) -> list[int]:
        assert draft.uncached(tokens) <= 5, "it does not compute the whole text again"
        drafted = propose(tokens, *others)
        assert drafted == answer[len(tokens) - 1 :][: len(drafted)]
        return [(token + (n == next(calls) % 3)) % VOCABULARY for n, token in enumerate(drafted)]

    draft.propose = spoilt
    assert instance.run(RECORDS[1]) == [answer]
    assert next(calls) > 8
    other = Instance(name, [gpu])
    other.use_draft(make_model(name if name in CONFIGS else "llama", seed=5))
    assert other.run(RECORDS[1]) == [answer]


def test_a_slow_rollback_pauses_the_draft_model():
    def drafts(rollback: float) -> int:
        length, times = DraftLength(policy := DraftPolicy()), policy.times
        for draft_tokens, seconds in ((0, 1.0), (0, 1.0), (2, 1.2)):
            times.observe(draft_tokens, seconds, after_rollback=False)
        for is_rolled_back in (True, True, False) * 8:
            times.observe(2, 1.2 + rollback * is_rolled_back, after_rollback=is_rolled_back)
        return length.next(10)

    assert (drafts(0.05), drafts(3.0)) == (2, 0)


@pytest.mark.slow  # starts four processes
def test_two_tensor_groups_of_runners_give_the_same_tokens(tmp_path: Path):
    write_weights(model := tmp_path / "large", "qwen3_5", vocab_size=96)
    write_weights(draft := tmp_path / "small", "qwen3_5", vocab_size=96, num_hidden_layers=4)
    in_flight = StepsInFlight(2, 2)
    pipeline = PipelineUnderTest(model, (2,), layers=5, ranks=2, in_flight=in_flight, draft=str(draft))
    try:
        origin = pipeline.origin()
        for sampling in (SEEDED, replace(SEEDED, seed=8)):
            records = [session([1, 2, 3, 4] * 4, 30, sampling=sampling, guesses=on) for on in (False, True)]
            without, speculative = (origin.tokens(origin.open(record)) for record in records)
            assert [token.token_id for token in speculative] == [token.token_id for token in without]
            assert any(token.drafts and token.drafts.proposed > token.drafts.accepted for token in speculative)
    finally:
        pipeline.close()
