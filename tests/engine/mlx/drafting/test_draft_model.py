"""A draft model changes no answer, saves steps where it guesses well, and costs little where it does not."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from mlx import nn

from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.cpu.captured_graph import CapturedGraph, has_captures
from meshinfer.engine.mlx.drafting.draft_model import DraftModel
from meshinfer.engine.mlx.loading.loader import LoadedSeat
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.mlx.stage import Stage
from meshinfer.pipeline.scheduling.pending_steps import PendingStep
from meshinfer.pipeline.speculation import speculative as drafting
from meshinfer.pipeline.speculation.draft_length import DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import Sampling
from meshinfer.wire.steps import SampledToken, StepAnswer, StepControl
from tests import slow_except
from tests.engine.mlx.tiny_models import VOCABULARY, make_model
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.pipeline_kit import PipelineUnderTest, plain_greedy, session, write_tiny_llama
from tests.pipeline.resume_kit import CONTEXT, FragilePipeline, Loss, sharp_model, wanted

GREEDY = Sampling(seed=0, temperature=0)
SEEDED = Sampling(seed=7, temperature=0.8, top_p=0.95)
PENALISED = Sampling(seed=7, temperature=0.9, repetition_penalty=1.1, frequency_penalty=0.2)
PROMPT = [3, 1, 4, 1, 5, 9]


def drafted_by(model: nn.Module, name: str = "llama", losses: tuple[Loss, ...] = ()) -> FragilePipeline:
    """A pipeline with `model` as its draft model."""
    pipeline = FragilePipeline(name, losses)
    seat = LoadedSeat(Stage(model, 0, len(model.layers)), name, VOCABULARY, 0)
    pipeline.stages[0].draft = DraftModel(seat, CONTEXT, VOCABULARY)
    return pipeline


def guesses(pipeline: FragilePipeline) -> int:
    return sum(control.rows[0][2] - 1 for control in pipeline.log if control.has_draft_tokens)


@pytest.fixture(autouse=True)
def only_drafts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Text that repeats itself is not looked up."""
    monkeypatch.setattr(PromptLookup, "guess", lambda _: [])


@pytest.mark.ci
@pytest.mark.parametrize("sampling", [GREEDY, SEEDED, PENALISED], ids=["greedy", "seeded", "penalised"])
@pytest.mark.parametrize("name", slow_except(["llama", "gpt2"], ["llama"]))
def test_draft_changes_no_answer(name: str, sampling: Sampling, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 3)
    record = wanted(1, PROMPT, 60, sampling)
    answers = (without := FragilePipeline(name)).run([record])
    good, bad = drafted_by(sharp_model(name), name), drafted_by(make_model("llama", seed=5), name)
    assert good.run([record]) == bad.run([record]) == answers
    assert good.steps < 0.4 * without.steps, "it samples with the same random numbers"
    assert guesses(bad)
    for pipeline in (good, bad):
        pipeline.assert_free()


@pytest.mark.ci
def test_losses_and_sessions_that_join(monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 3)
    monkeypatch.setattr(drafting, "READ_TOKENS", CONTEXT)  # these pipelines never wait, so it reads nothing meanwhile
    records = [wanted(n, [n, *PROMPT], 10 + 20 * n, GREEDY) for n in range(1, 4)]
    answers = FragilePipeline("llama").run(records)
    for victim in range(3):
        pipeline = drafted_by(sharp_model("llama"), losses=(Loss(45, victim, 1),))
        assert pipeline.run(records) == answers
        assert bool(guesses(pipeline)) == (victim > 0), "this new first stage goes on without the draft model"
        pipeline.assert_free()


def test_a_draft_that_is_always_wrong_is_hardly_asked():
    wrong = sharp_model("llama")
    wrong.lm_head.weight = -wrong.lm_head.weight
    pipeline = drafted_by(wrong)
    record = wanted(1, PROMPT, 200, GREEDY)
    assert pipeline.run([record]) == FragilePipeline("llama").run([record])
    assert guesses(pipeline) < 50


@pytest.mark.ci
@pytest.mark.parametrize("sampling", [GREEDY, PENALISED], ids=["greedy", "penalised"])
def test_it_sees_a_window_of_a_long_text(sampling: Sampling, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 3)
    monkeypatch.setattr(drafting, "DRAFT_WINDOW_TOKENS", 40)
    monkeypatch.setattr(drafting, "_NEW_WINDOW_TOKENS", 16)
    record = wanted(1, random.Random(1).choices(range(VOCABULARY), k=100), 50, sampling)
    (answer,) = FragilePipeline("llama").run([record])
    text, lengths, propose = [*record.token_ids, *answer], [], DraftModel.propose

    def watched(self: DraftModel, window: list[int], most: int, how: Any, *ends: Any) -> list[int]:
        end = 100 + how(window).index  # the index gives the model's random numbers
        assert window == text[:4] + text[end - len(window) + 4 : end]
        lengths.append(len(window) + most)
        return propose(self, window, most, how, *ends)

    monkeypatch.setattr(DraftModel, "propose", watched)
    assert drafted_by(sharp_model("llama")).run([record]) == [answer]
    assert max(lengths) <= 40
    assert lengths != sorted(lengths), "it has slid"


@pytest.mark.slow  # starts two processes
def test_runners_load_the_draft_model(tmp_path: Path):
    model, draft = write_tiny_llama(tmp_path / "large"), write_tiny_llama(tmp_path / "small", layers=2)
    pipeline = PipelineUnderTest(model, (3,), draft=str(draft))
    try:
        record = (origin := pipeline.origin()).open(session(PROMPT, 40))
        assert origin.ids(record) == plain_greedy(model, PROMPT, 40)
    finally:
        pipeline.close()


def test_captured_steps_draft_as_usual_ones_after_rejections_and_prefills(monkeypatch: pytest.MonkeyPatch):
    model, replayed = sharp_model("llama"), []
    captured, usual = (
        DraftModel(LoadedSeat(Stage(model, 0, len(model.layers)), "llama", VOCABULARY, 0), 999, VOCABULARY)
        for _ in range(2)
    )
    run = CapturedGraph.run
    monkeypatch.setattr(CapturedGraph, "run", lambda graph: replayed.append(run(graph)))
    usual._captured.disable()
    rng, text = random.Random(0), list(PROMPT)
    while len(text) < 300:  # beyond the caches' first size
        drafts = []
        for draft in (captured, usual):
            draft.uncached(text[:-1])
            drafts.append(draft.propose(text, 4, lambda known: SampleInput(SEEDED, len(known), known)))
        assert drafts[0] == drafts[1]
        text += [*drafts[0][: rng.randrange(5)], *rng.choices(range(VOCABULARY), k=rng.choice((1, 1, 1, 2, 9)))]
    assert bool(replayed) == (has_captures() and not uses_gpu_path())


@pytest.mark.skipif(uses_gpu_path(), reason="a GPU does not draft ahead")
@pytest.mark.parametrize("sampling", [SEEDED, PENALISED], ids=["seeded", "penalised"])
def test_drafting_ahead_saves_the_next_draft_and_changes_none(sampling: Sampling, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 2)
    monkeypatch.setattr(DraftLength, "goes_on", lambda _, confidences: len(confidences) < 2)
    monkeypatch.setattr(DraftLength, "tokens_within", lambda *_: 4)
    model, record = sharp_model("llama"), wanted(1, PROMPT, 60, sampling)
    (answer,) = FragilePipeline("llama").run([record])
    draft = DraftModel(LoadedSeat(Stage(model, 0, len(model.layers)), "llama", VOCABULARY, 0), CONTEXT, VOCABULARY)
    source, done, were_ready = drafting.Drafting(draft, is_alone=False, policy=DraftPolicy()), 0, []
    while done < 50:
        tokens = [*PROMPT, *answer[:done]]
        were_ready.append(bool(source._ahead))
        assert list(source.guess(1, record, tokens).tokens) == list(answer[done : done + 2])
        assert source.drafts_ahead
        source.read(1, tokens)
        count = 3 if len(were_ready) % 3 else 1  # every third step is cut short
        sampled = StepAnswer(tuple(SampledToken(1, token, "") for token in answer[done : done + count]))
        control = StepControl(cache=1, rows=((1, len(tokens) - 1, 3),), samples=True)
        source.verified(PendingStep(1, control, 0.0, 0.0, 0.0), sampled, 1.0)
        done += count
    assert were_ready[:6] == [False, True, True, False, True, True]
