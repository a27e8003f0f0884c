"""A model's MTP head saves steps and changes no token. The models are tiny, with heads that are constructed to predict well."""

from __future__ import annotations

import itertools
import random
import weakref
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.engine.interface.library import find_engine
from meshinfer.engine.mlx.drafting.mtp_head import MlxMtpHead
from meshinfer.pipeline.scheduling.pending_steps import PendingStep
from meshinfer.pipeline.speculation.draft_length import FIRST_PAUSE_TOKENS
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy
from meshinfer.pipeline.speculation.mtp import HeadDrafting
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.records import DraftCounts, Sampling, Token
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.steps import HeadDraft, SampledToken, StepAnswer, StepControl
from tests.engine.mlx.mtp_kit import CONFIGS, write_checkpoint
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.engine.test_conformance import SUBJECTS, Model, Pipeline
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.pipeline_kit import PipelineUnderTest, session
from tests.pipeline.resume_kit import INSTANCE, Origin, wanted

GREEDY = Sampling(seed=0, temperature=0)
SEEDED = Sampling(seed=7, temperature=0.8, top_p=0.95)
PENALISED = Sampling(seed=7, temperature=0.9, repetition_penalty=1.1, frequency_penalty=0.2)
PROMPT = random.Random(0).choices(range(VOCABULARY), k=40)
THREE_STAGES = (2, 4)
slow = pytest.mark.slow

Models = Callable[..., Model]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    @cache
    def model(name: str = "qwen3_5", *, bits: int = 0, predicts: bool = True) -> Model:
        directory: Path = write_checkpoint(tmp_path_factory.mktemp("mtp"), name, bits=bits, predicts=predicts)
        return Model(SUBJECTS["mlx"], directory, 6 if name == "nemotron_h" else 5)

    return model


@pytest.fixture
def three_drafts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the head drafts, whatever the steps take."""
    fix_draft_length(monkeypatch, 3)
    monkeypatch.setattr(PromptLookup, "guess", lambda *_: [])


def decode_steps(pipeline: Pipeline) -> int:
    return sum(step.samples for step in pipeline.steps)


@pytest.mark.usefixtures("three_drafts")
@pytest.mark.parametrize("sampling", [GREEDY, SEEDED, PENALISED], ids=["greedy", "seeded", "penalised"])
@pytest.mark.parametrize("cuts", [(), THREE_STAGES], ids=["whole", "split"])
@pytest.mark.parametrize("gpu_path", ["off", pytest.param("on", marks=slow)])
def test_most_draft_tokens_are_accepted(
    models: Models, cuts: tuple[int, ...], sampling: Sampling, gpu_path: str, monkeypatch: pytest.MonkeyPatch
):
    if gpu_path == "on":
        monkeypatch.setenv("MESHINFER_GPU_PATH", "on")
    record, pipeline = wanted(1, PROMPT, 40, sampling), Pipeline(models(), cuts, mtp=True)
    assert pipeline.run(record) == Pipeline(models(), ()).run(record)
    assert decode_steps(pipeline) <= 20


@slow
@pytest.mark.usefixtures("three_drafts")
@pytest.mark.parametrize("bits", [0, 8], ids=["original", "quantised"])
@pytest.mark.parametrize("name", CONFIGS)
def test_every_family_drafts(models: Models, name: str, bits: int):
    model = models(name, bits=bits)
    record, pipeline = wanted(1, PROMPT, 40, SEEDED), Pipeline(model, THREE_STAGES, mtp=True)
    assert pipeline.run(record) == Pipeline(model, ()).run(record)
    assert decode_steps(pipeline) <= 20


@pytest.mark.usefixtures("three_drafts")
def test_a_head_that_is_always_wrong_changes_no_token(models: Models):
    model = models(predicts=False)
    record, pipeline = wanted(1, PROMPT, 20, GREEDY), Pipeline(model, THREE_STAGES, mtp=True)
    assert pipeline.run(record) == Pipeline(model, ()).run(record)
    assert sum(step.has_draft_tokens for step in pipeline.steps) > 15


@pytest.mark.usefixtures("three_drafts")
@pytest.mark.parametrize("lost", [pytest.param(0, marks=slow), pytest.param(1, marks=slow), 2])
def test_drafting_continues_after_a_failover(models: Models, lost: int):
    record, pipeline = wanted(1, PROMPT, 50, SEEDED), Pipeline(models(), THREE_STAGES, mtp=True)
    pipeline.run(record, until=lambda: decode_steps(pipeline) == 4)
    assert pipeline.fail_over(lost) == Pipeline(models(), ()).run(record)
    assert decode_steps(pipeline) <= 25


@pytest.mark.usefixtures("three_drafts")
def test_the_next_turn_drafts_after_a_prefix_cache_hit(models: Models):
    pipeline = Pipeline(models(), THREE_STAGES, mtp=True)
    (answer,) = pipeline.run(wanted(1, PROMPT, 20, SEEDED))
    second = wanted(2, [*PROMPT, *answer, 1, 2, 3], 20, SEEDED)
    assert pipeline.run(second) == Pipeline(models(), ()).run(second)
    assert pipeline.origin.cached[second.session_id] >= len(PROMPT)
    assert decode_steps(pipeline) <= 20


@pytest.mark.usefixtures("three_drafts")
def test_a_session_drafts_when_the_others_have_ended(models: Models):
    records = [wanted(n, PROMPT[n:], 40 if n == 1 else 6, SEEDED) for n in (1, 2, 3)]
    pipeline = Pipeline(models(), THREE_STAGES, mtp=True)
    assert pipeline.run(*records) == Pipeline(models(), ()).run(*records)
    assert any(step.has_draft_tokens for step in pipeline.steps)


@pytest.mark.usefixtures("three_drafts")
def test_the_origin_learns_the_numbers_of_draft_tokens(models: Models, monkeypatch: pytest.MonkeyPatch):
    hear, counts = Origin.hear, list[DraftCounts]()

    def counting(origin: Origin, peer: str, record: Token) -> bool:
        counts.append(record.drafts or DraftCounts())
        return hear(origin, peer, record)

    monkeypatch.setattr(Origin, "hear", counting)
    pipeline = Pipeline(models(), THREE_STAGES, mtp=True)
    pipeline.run(wanted(1, PROMPT, 30, SEEDED))
    proposed = sum(step.rows[0][2] - 1 for step in pipeline.steps if step.samples)
    assert sum(counts, DraftCounts()) == DraftCounts(proposed, 30 - decode_steps(pipeline), proposed)


@pytest.mark.usefixtures("three_drafts")
def test_measurements_do_not_use_the_head(models: Models):
    pipeline = Pipeline(models(), (), mtp=True)
    pipeline.run(replace(wanted(1, PROMPT, 5, GREEDY), guesses=False))
    assert not any(step.feeds_head for step in pipeline.steps)


@slow
@pytest.mark.parametrize("cuts", [(), (3,)], ids=["tensor", "hybrid"])
def test_the_first_rank_of_a_tensor_group_drafts(tmp_path: Path, cuts: tuple[int, ...]):
    model = Model(SUBJECTS["mlx"], write_checkpoint(tmp_path, "qwen3_5", predicts=True, vocab_size=VOCABULARY + 1), 5)
    in_flight = StepsInFlight(1, 1)
    group = PipelineUnderTest(model.directory, cuts, layers=5, ranks=2, in_flight=in_flight, mtp=True)
    try:
        origin = group.origin()
        record = origin.open(replace(session(PROMPT, 60), sampling=SEEDED))
        tokens = [origin.next_token(record) for _ in range(60)]
    finally:
        group.close()
    assert [[token.token_id for token in tokens]] == Pipeline(model, ()).run(wanted(1, PROMPT, 60, SEEDED))
    assert any(token.drafts and token.drafts.proposed_by_mtp for token in tokens)


@pytest.mark.usefixtures("three_drafts")
def test_an_epoch_without_the_head_frees_it(models: Models):
    engine = find_engine()
    model = replace(models(), subject=replace(SUBJECTS["mlx"], make=lambda: engine))
    pipeline, record = Pipeline(model, (), mtp=True), wanted(1, PROMPT, 12, SEEDED)
    answers, head = pipeline.run(record), weakref.ref(pipeline.stages[0].mtp)
    pipeline.stages[0].keep_sessions()
    seat = Placement(ModelId("tiny"), "digest", 5, "pipeline", DIRECT, 128, 4, (Seat(NodeId("node"), 0, 5),))
    engine.rebind(LoadSeat(str(model.directory), INSTANCE, 2, seat, 0, "127.0.0.1", 8, 0))
    assert head() is None
    assert pipeline.run(record) == answers


def asked_for(steps: int, *, accepts: bool, draft_seconds: float) -> list[int]:
    """The numbers of draft tokens that a first stage wants, if a step takes 0.1 s and each further token 0.01 s."""
    drafting, position = HeadDrafting(VOCABULARY, policy := DraftPolicy()), 10
    numbers: list[int] = []
    for _ in range(steps):
        count = sum(len(each.tokens) for each in drafting.proposed([1]))
        control = drafting.prepare(StepControl(cache=1, rows=((1, position, 1 + count),), samples=True), position + 1)
        tokens = (SampledToken(1, 0),) * (1 + count * accepts)
        seconds = control.wanted_drafts * draft_seconds
        drafted, confidences = (0,) * control.wanted_drafts, (0.95,) * control.wanted_drafts
        answer = StepAnswer(tokens, drafts=(HeadDraft(1, drafted, confidences),) * bool(drafted), draft_seconds=seconds)
        policy.times.observe(count, 0.1 + 0.01 * count, after_rollback=False)
        drafting.verified(PendingStep(1, control, 0.0, 0.0, 0.0), answer, None)
        position += len(tokens)
        numbers.append(control.wanted_drafts)
    return numbers


def test_the_head_drafts_only_while_that_is_faster():
    assert min(asked_for(30, accepts=True, draft_seconds=0.01)[10:]) >= 4
    assert not any(asked_for(FIRST_PAUSE_TOKENS, accepts=False, draft_seconds=0.01)[20:])
    assert not any(asked_for(FIRST_PAUSE_TOKENS, accepts=True, draft_seconds=0.2)[20:])


@pytest.mark.parametrize("drafted", [(1, 2, 3), (VOCABULARY,), (1,)], ids=["too many", "unknown", "no confidence"])
def test_invalid_draft_tokens_are_refused(drafted: tuple[int, ...]):
    control = StepControl(cache=1, rows=((1, 5, 1),), samples=True, feeds_head=True, wanted_drafts=2)
    answer = StepAnswer((SampledToken(1, 0),), drafts=(HeadDraft(1, drafted, ()),))
    with pytest.raises(ProtocolError, match="confidences" if drafted == (1,) else "draft tokens"):
        HeadDrafting(VOCABULARY, DraftPolicy()).verified(PendingStep(1, control, 0.0, 0.0, 0.0), answer, None)


@pytest.mark.usefixtures("three_drafts")
@pytest.mark.parametrize("method", ["_append", "_compute"])
def test_a_head_that_fails_warns_once_and_drafts_again(
    models: Models, method: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    calls, works = itertools.count(), getattr(MlxMtpHead, method)

    def failing(*arguments: object) -> object:
        if next(calls) in {1, 3}:
            raise RuntimeError("[malloc] Unable to allocate")
        return works(*arguments)

    monkeypatch.setattr(MlxMtpHead, method, failing)
    record, pipeline = wanted(1, PROMPT, 30, GREEDY), Pipeline(models(), THREE_STAGES, mtp=True)
    assert pipeline.run(record) == Pipeline(models(), ()).run(record)
    assert caplog.text.count("drafting failed") == 1
    assert any(step.has_draft_tokens for step in pipeline.steps[-5:])
