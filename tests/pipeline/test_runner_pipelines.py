"""Pipelines of one, two and three runner processes: same tokens as the whole model, and all memory is freed."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.wire.records import OpenSession, Prefilled, Sampling
from meshinfer.wire.runner_control import Heartbeat, OriginGone
from tests.engine.mlx.every_model import alone, write_weights
from tests.pipeline.pipeline_kit import VOCABULARY, PipelineUnderTest, plain_greedy, session, write_tiny_llama

pytestmark = pytest.mark.ci

PROMPTS = ([5, 17, 3], [9] * 40, list(range(1, 60)), [42])


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_llama(tmp_path_factory.mktemp("models") / "tiny")


@pytest.fixture(scope="module", params=[(), (3,), (1, 4)], ids=["1 seat", "2 seats", "3 seats"])
def pipeline(request: pytest.FixtureRequest, model: Path) -> Iterator[PipelineUnderTest]:
    pipeline = PipelineUnderTest(model, request.param)
    yield pipeline
    pipeline.close()


def wait_until_free(pipeline: PipelineUnderTest) -> None:
    """Wait until every seat reports that no session uses memory."""
    for runner in pipeline.runners:
        runner.wait_for(Heartbeat, lambda beat: beat.cache_bytes == 0 and beat.sessions == 0)


def test_greedy_tokens_equal_those_of_the_whole_model(pipeline: PipelineUnderTest, model: Path):
    origin = pipeline.origin()
    for prompt in PROMPTS:
        assert origin.ids(origin.open(session(prompt, 12))) == plain_greedy(model, prompt, 12)
    origin.close()
    wait_until_free(pipeline)


def test_concurrent_sessions_do_not_change_tokens(pipeline: PipelineUnderTest, model: Path):
    rng = random.Random(11)
    wanted = [session([rng.randrange(VOCABULARY) for _ in range(rng.randrange(1, 70))], 10) for _ in range(9)]
    origin, other = pipeline.origin(), pipeline.origin()
    for record in wanted[:2]:
        origin.open(record)
    first = origin.next_token(wanted[0])  # the others start while these run, five more than can run at once
    for record in wanted[2:7]:
        origin.open(record)
    for record in wanted[7:]:
        other.open(record)
    got = {r.session_id: origin.ids(r) for r in wanted[:7]} | {r.session_id: other.ids(r) for r in wanted[7:]}
    got[wanted[0].session_id].insert(0, first.token_id)
    for record in wanted:
        assert got[record.session_id] == plain_greedy(model, record.token_ids, 10)
    origin.close()
    other.close()
    wait_until_free(pipeline)


def sampled(prompt: list[int], seed: int, **changed: object) -> OpenSession:
    return session(prompt, 16, sampling=Sampling(seed=seed, temperature=0.9, top_p=0.95, **changed))  # type: ignore[arg-type]


def test_seed_gives_the_same_tokens_alone_and_in_a_batch(pipeline: PipelineUnderTest):
    origin = pipeline.origin()
    settings = {"presence_penalty": 0.5, "repetition_penalty": 1.3, "top_logprobs": 2}
    alone = origin.tokens(origin.open(sampled([7, 8, 9], 123, **settings)))
    crowd = [origin.open(sampled([seed, 2], seed)) for seed in (1, 2, 3)]
    again = origin.open(sampled([7, 8, 9], 123, **settings))
    in_company = origin.tokens(again)
    assert [t.token_id for t in in_company] == [t.token_id for t in alone]
    assert [t.index for t in alone] == list(range(16))
    assert all(len(t.top_logprobs) == 2 and t.logprob is not None for t in alone)
    assert len({tuple(origin.ids(record)) for record in crowd}) == 3
    origin.close()


def test_resumed_session_continues_with_the_same_tokens(pipeline: PipelineUnderTest):
    origin = pipeline.origin()
    settings = {"frequency_penalty": 0.7, "repetition_penalty": 1.2}
    whole = origin.ids(origin.open(sampled([30, 31], 5, **settings)))
    begun = sampled([30, 31], 5, **settings)
    resumed = session([30, 31, *whole[:6]], 10, sampling=begun.sampling, emitted=6)
    tokens = origin.tokens(origin.open(resumed))
    assert [t.token_id for t in tokens] == whole[6:]
    assert [t.index for t in tokens] == list(range(6, 16))
    origin.close()


def test_session_ends_at_stop_token_or_length(pipeline: PipelineUnderTest, model: Path):
    origin = pipeline.origin()
    whole = plain_greedy(model, PROMPTS[0], 12)
    stop = whole[4]
    tokens = origin.tokens(origin.open(session(PROMPTS[0], 12, stop=[stop])))
    assert [t.token_id for t in tokens] == whole[: whole.index(stop) + 1]
    assert tokens[-1].finish == "stop"
    (only,) = origin.tokens(origin.open(session(PROMPTS[0], 1)))
    assert (only.token_id, only.finish) == (whole[0], "length")
    origin.close()
    wait_until_free(pipeline)


def test_prefill_reports_progress(pipeline: PipelineUnderTest):
    origin = pipeline.origin()
    record = origin.open(session(list(range(90)), 1))
    done = []
    while isinstance(got := origin.next_record(record), Prefilled):
        assert got.total == 90
        done.append(got.tokens)
    # Over several stages, the token may overtake the last reports, which take another channel.
    assert done == [16, 32, 48, 64, 80, 89][: len(done)]
    assert len(done) >= 3
    origin.close()


def test_cancelling_frees_all_stages_and_keeps_other_sessions(pipeline: PipelineUnderTest, model: Path):
    origin = pipeline.origin()
    running = [origin.open(session([n, n + 1], 400)) for n in range(4)]
    waiting = origin.open(session([50], 400))
    for record in running:
        origin.next_token(record)
    for runner in pipeline.runners:
        runner.wait_for(Heartbeat, lambda beat: beat.cache_bytes > 0)
    origin.cancel(waiting)
    for record in running[:3]:
        origin.cancel(record)
    kept = origin.open(session(PROMPTS[0], 8))
    assert origin.ids(kept) == plain_greedy(model, PROMPTS[0], 8)
    origin.cancel(running[3])
    wait_until_free(pipeline)
    origin.close()


def test_a_lost_origin_ends_its_own_sessions_only(pipeline: PipelineUnderTest, model: Path):
    lost, kept = pipeline.origin(), pipeline.origin()
    for n in range(3):
        lost.next_token(lost.open(session([n], 400)))
    record = kept.open(session(PROMPTS[1], 20))
    kept.next_token(record)
    lost.close()
    assert kept.ids(record) == plain_greedy(model, PROMPTS[1], 20)[1:]
    wait_until_free(pipeline)
    kept.close()


def test_an_origin_that_has_vanished_is_let_go_and_may_come_back(pipeline: PipelineUnderTest, model: Path):
    """Its channels stay open at its own end: it says nothing."""
    lost, kept = pipeline.origin(), pipeline.origin()
    for n in range(3):
        lost.next_token(lost.open(session([n], 400)))
    record = kept.open(session(PROMPTS[1], 20))
    kept.next_token(record)
    for runner in pipeline.runners:
        runner.send(OriginGone(lost.certificate.der))
    assert kept.ids(record) == plain_greedy(model, PROMPTS[1], 20)[1:]
    wait_until_free(pipeline)
    again = pipeline.origin(lost.certificate)
    assert again.ids(again.open(session(PROMPTS[1], 20))) == plain_greedy(model, PROMPTS[1], 20)
    for origin in (lost, kept, again):
        origin.close()


@pytest.mark.parametrize(
    ("record", "code", "what"),
    [
        (session([1] * 2036, 13), "bad_input", "2036 tokens and 13 new ones are 2049; expected at most 2048"),
        (session([1, VOCABULARY], 5), "bad_input", f"token id {VOCABULARY}"),
        (session([1], 5, sampling=Sampling(0, logit_bias=((2**31 - 1, 1.0),))), "bad_input", "token id 2147483647"),
        (session([1], 5, emitted=2), "bad_input", "2 of 1 tokens"),
        (session([1], 5, epoch=6), "refused", "epoch 6"),
        (session([1], 5, instance_id="f" * 16), "refused", "instance f"),
    ],
    ids=["context", "token id", "bias", "emitted", "epoch", "instance"],
)
def test_invalid_session_is_refused_with_the_numbers(
    pipeline: PipelineUnderTest, record: OpenSession, code: str, what: str
):
    origin = pipeline.origin()
    failed = origin.failure(origin.open(record))
    assert failed.code == code
    assert what in failed.what
    origin.close()


def test_queue_is_limited(pipeline: PipelineUnderTest):
    origin = pipeline.origin()
    records = [origin.open(session([n % VOCABULARY], 300)) for n in range(4 + 64 + 6)]
    assert origin.failure(records[-1]).code == "queue_full"
    for record in records:
        origin.cancel(record)
    wait_until_free(pipeline)
    origin.close()


def test_sessions_of_a_model_that_cannot_batch_run_one_after_the_other(tmp_path: Path) -> None:
    write_weights(tmp_path, "llama4")
    prompts = [[5, 6, 7], list(range(1, 24)), [90, 3]]
    pipeline = PipelineUnderTest(tmp_path, (2,), layers=5)
    try:
        origin = pipeline.origin()
        opened = [origin.open(session(prompt, 6)) for prompt in prompts]
        assert [origin.ids(record) for record in opened] == alone(tmp_path, prompts, 6)
    finally:
        pipeline.close()


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["bf16", "int8"])
def test_stages_understand_encoded_activations(model: Path, encoding: ActivationEncoding):
    pipeline = PipelineUnderTest(model, (1, 4), activations=encoding)
    origin = pipeline.origin()
    try:
        for prompt in PROMPTS:
            assert origin.ids(origin.open(session(prompt, 3))) == plain_greedy(model, prompt, 3)
    finally:
        origin.close()
        pipeline.close()
