"""Guessed tokens change no answer, and save steps where a text repeats itself."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.pipeline.scheduling.step_timeout import StepTimeout
from meshinfer.wire.records import OpenSession, Sampling
from tests import slow_except
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.draft_kit import look_up
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted
from tests.pipeline.scheduling.test_micro_batches import StaggeredPipeline

GREEDY = Sampling(seed=0, temperature=0)
SEEDED = Sampling(seed=7, temperature=0.8, top_p=0.95)
PENALISED = Sampling(seed=7, temperature=0.9, repetition_penalty=1.1, frequency_penalty=0.2)


def runs(pipeline: FragilePipeline, records: list[OpenSession]) -> list[list[int]]:
    """The answers without guesses."""
    return pipeline.run([replace(record, guesses=False) for record in records])


def guessed(pipeline: FragilePipeline) -> list[int]:
    """Number of guesses in each step that has some."""
    return [control.rows[0][2] - 1 for control in pipeline.log if control.samples and control.rows[0][2] > 1]


@pytest.mark.parametrize("sampling", [GREEDY, SEEDED, PENALISED], ids=["greedy", "seeded", "penalised"])
@pytest.mark.parametrize("name", slow_except(["llama", "qwen3_moe", "gpt2"], ["llama"]))
def test_guesses_change_no_answer(name: str, sampling: Sampling, monkeypatch: pytest.MonkeyPatch):
    prompt = [(7 * n) % 11 for n in range(60)]
    record = wanted(1, prompt, 60, sampling)
    answers = runs(without := FragilePipeline(name), [record])
    # Every token is guessed, mostly wrong.
    look_up(monkeypatch, lambda self: self.tokens[-1:-4:-1])
    pipeline = FragilePipeline(name)
    assert pipeline.run([record]) == answers
    assert guessed(pipeline)
    assert not guessed(without)
    pipeline.assert_free()


def test_repeated_text_takes_fewer_steps():
    record = wanted(1, list(range(1, 30)), 90, Sampling(seed=0, temperature=0, logit_bias=((5, 100.0),)))
    answers = runs(without := FragilePipeline("llama"), [record])
    pipeline = FragilePipeline("llama")
    assert pipeline.run([record]) == answers
    assert answers == [[5] * 90]
    assert pipeline.steps < 0.3 * without.steps


def test_sessions_that_join_meanwhile_and_losses(monkeypatch: pytest.MonkeyPatch):
    records = [wanted(n, [(n * k) % VOCABULARY for k in range(20 * n)], 20 + 9 * n, GREEDY) for n in range(1, 7)]
    answers = runs(FragilePipeline("llama"), records)
    look_up(monkeypatch, lambda self: self.tokens[-1:-4:-1])
    for step in (20, 60, 90):
        pipeline = FragilePipeline("llama", [Loss(step, 1, 2)])
        assert pipeline.run(records) == answers
        assert guessed(pipeline)
        pipeline.assert_free()


def test_steps_with_guesses_may_take_as_long_as_reading_them(monkeypatch: pytest.MonkeyPatch):
    """Without fast kernels, a step with 15 guesses takes as long as 16 decode steps."""
    monkeypatch.setattr(StepTimeout, "allowance", lambda _, tokens, _context: 1.0 + tokens)
    pipeline = PatientPipeline("llama", seed=0)
    pipeline.run([wanted(1, [1, 2, 3, 4] * 9, 20, GREEDY)])
    assert pipeline.waits
    assert all(seconds > tokens for tokens, seconds in pipeline.waits)


class PatientPipeline(StaggeredPipeline):
    """Notes the tokens of steps with guesses, and how long the first stage would wait for them."""

    def __init__(self, name: str, seed: int) -> None:
        super().__init__(name, seed)
        self.waits: list[tuple[int, float]] = []

    def _wait(self, seconds: float) -> bool:
        if seconds and (control := next(iter(self.head._pending)).control).has_draft_tokens:
            self.waits.append((control.rows[0][2], seconds))
        return super()._wait(seconds)
