"""A split model gives a prompt the log-probabilities of the whole model, also after a failover and with a warm prefix cache."""

from __future__ import annotations

from dataclasses import replace

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.llama.pending_array import LlamaSampler
from meshinfer.pipeline.caching.prefix_cache import HOLD_SECONDS
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.wire.records import LOWEST_LOGPROB, Sampling, SessionFailed
from meshinfer.wire.steps import SessionStart, StepControl
from tests.engine.mlx import vlm_models
from tests.engine.mlx.gpu_path_kit import path
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.caching.test_snapshots import FAMILIES, OTHER_CACHES, slow, text
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted

PROMPT = text(50, 7)
PENALISED = Sampling(seed=0, top_logprobs=2, repetition_penalty=2, logit_bias=((PROMPT[3], 50),))


def scores(pipeline: FragilePipeline) -> list[float]:
    record = replace(wanted(pipeline.steps + 1, PROMPT, 1, PENALISED), epoch=pipeline.load.epoch, scores_from=1)
    pipeline.run([record])
    return pipeline.origin.scores[record.session_id]


@pytest.mark.parametrize("victim", [slow(0), slow(1), 2])
@pytest.mark.parametrize(
    "name", ["llama", FAMILIES[0], *map(slow, (*FAMILIES[1:], *OTHER_CACHES, *vlm_models.ROLLED_BACK))]
)
def test_scores_equal_those_of_the_whole_model(name: str, victim: int) -> None:
    pipeline = FragilePipeline(name, [Loss(6, victim, 2)])
    whole = pipeline.load_layers(0, pipeline.edges[-1]).stage
    cache = whole.make_cache()
    logits = mx.concatenate([whole(mx.array([[token]]), (), cache)[0, :, :VOCABULARY] for token in PROMPT[:-1]])
    expected = np.array(logits - mx.logsumexp(logits, axis=-1, keepdims=True))[range(len(logits)), PROMPT[1:]]
    assert scores(pipeline) == pytest.approx(expected, abs=0.02)
    assert pipeline.load.epoch == 2
    # No session claims a cache that cannot roll back to the first missing score, so its hold has to expire.
    for stage in pipeline.stages:
        stage.sessions.lapse(HOLD_SECONDS)
    assert scores(pipeline) == pytest.approx(expected, abs=0.02)
    pipeline.assert_free()


def test_the_gpu_path_gives_the_same_scores() -> None:
    expected = scores(FragilePipeline("llama"))
    with path(gpu=True):
        assert scores(FragilePipeline("llama")) == pytest.approx(expected, abs=0.02)


@pytest.mark.parametrize("ids", [(1,), (VOCABULARY,) * 8])
def test_a_stage_refuses_ids_that_do_not_match_the_chunk(ids: tuple[int, ...]) -> None:
    pipeline = FragilePipeline("llama")
    pipeline.meddle = lambda control: replace(control, scored_ids=ids)
    with pytest.raises(ProtocolError, match="scores of"):
        scores(pipeline)


def test_an_impossible_token_gets_the_lowest_score_and_nan_fails_the_session() -> None:
    records = []
    last = LastStage(lambda _, record: not records.append(record), 2, 1, sampler=LlamaSampler())
    start = SessionStart(1, "0" * 32, "origin", 3, 0, 1, (), Sampling(seed=0))
    last.finish_step(StepControl(rows=((1, 0, 1),), started=(start,), scored_ids=(1,)), [[0]], np.array([[0, -np.inf]]))
    last.finish_step(StepControl(rows=((1, 1, 1),), scored_ids=(1,)), [[1]], np.array([[0, np.nan]]))
    answer = last.finish_step(StepControl(rows=((1, 2, 1),), samples=True), [[1]], np.zeros((1, 2)))
    scored, failed = records
    assert scored.scores == ((LOWEST_LOGPROB, ()),)
    assert isinstance(failed, SessionFailed)
    assert answer.tokens[0].finish == "failed"
