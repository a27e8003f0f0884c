"""llama.cpp's steps overlap with the host's work on a GPU, and that changes no token.

The test's own GPU computes a graph only when the host waits for it.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.engine.cpu_sampling import BLOCK
from meshinfer.engine.interface.library import find_engine
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.engine.llama.drafting import mtp_head
from meshinfer.engine.llama.graphs.device_logits import CANDIDATES
from meshinfer.engine.llama.library import lc
from meshinfer.pipeline.caching import rolling_snapshots
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.placement import DIRECT, DeviceLayers, Offload, Placement, Seat
from meshinfer.wire.records import CancelSession, DraftCounts, OpenSession, Sampling, Token
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.steps import SessionStart, StepControl
from tests.engine.llama.faulty_gpu import linux_only
from tests.engine.llama.stage_kit import LLAMA_VOCABULARY, write_gguf_model, write_predicting_gguf
from tests.pipeline.draft_kit import fix_draft_length, look_up
from tests.pipeline.resume_kit import INSTANCE, wanted
from tests.pipeline.seat_loops import SeatLoops

pytestmark = [pytest.mark.gpu, linux_only]

LAYERS, CHUNK_TOKENS = 4, 64
SEEDED = Sampling(seed=0, temperature=2, top_k=20, top_p=0.95)
RECIPES: dict[str, dict[str, Any]] = {"llama": {}, "qwen35": {"full_attention_interval": 2}, "step35": {}}
"""With only attention, with recurrent states, and with sliding windows."""


class Instance(SeatLoops):
    waits = True

    def __init__(
        self,
        directory: Path,
        gpu: str,
        cuts: Sequence[int] = (),
        micro_batches: int = 1,
        context: int = 512,
        **fields: Any,
    ) -> None:
        seats = tuple(
            Seat(NodeId(f"node{start}"), start, end, engine="llama", offload=Offload((DeviceLayers(gpu, end - start),)))
            for start, end in itertools.pairwise([0, *cuts, LAYERS])
        )
        placement = Placement(ModelId("tiny"), "digest", LAYERS, "pipeline", DIRECT, context, 4, seats, snapshots=16)
        placement, in_flight = replace(placement, kv_cache="f32", **fields), StepsInFlight(micro_batches, len(seats))
        self.store = BlockStore(None)
        super().__init__(
            LoadSeat(str(directory), INSTANCE, 1, placement, 0, "127.0.0.1", CHUNK_TOKENS, 0, in_flight=in_flight)
        )

    def _stepper(self, seat: int) -> Any:
        load = replace(self._load, seat_index=seat)
        stage: Any = find_engine("llama").load(load, lambda *_: None, lambda: False)
        stage.use_disk(DiskCache.of_seat(self.store, load, stage.block_format))
        return stage


class Model:
    def __init__(self, directory: Path, gpu: str) -> None:
        self._where = directory, gpu
        self._plain = self.instance()
        self._plain.steppers[0].is_asynchronous = False

    def instance(self, *arguments: Any, **options: Any) -> Instance:
        return Instance(*self._where, *arguments, **options)

    def answers(self, *records: OpenSession) -> list[list[int]]:
        """The tokens of each session alone, with each step collected at once."""
        return [self._plain.run(replace(record, shares_caches=False, guesses=False))[0] for record in records]


@pytest.fixture(scope="module", params=RECIPES)
def model(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, gpu: str) -> Model:
    directory = tmp_path_factory.mktemp("model")
    return Model(write_gguf_model(request.param, directory, layers=LAYERS, keys=RECIPES[request.param]), gpu)


@pytest.fixture(scope="module", params=["qwen35+mtp", "glm4moe"])
def with_head(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, gpu: str) -> Model:
    directory, keys = tmp_path_factory.mktemp("model"), RECIPES.get(request.param.removesuffix("+mtp"), {})
    return Model(write_gguf_model(request.param, directory, layers=LAYERS, keys=keys), gpu)


def request(number: int, prompt_tokens: int, count: int, sampling: Sampling = SEEDED, **changed: Any) -> OpenSession:
    prompt = [(number + 7 * n * number + n * n) % LLAMA_VOCABULARY for n in range(prompt_tokens)]
    record = wanted(number, prompt, count, replace(sampling, seed=number))
    return replace(record, **{"guesses": False, "stores_cache": True} | changed)


def events_of(instance: Instance, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """A log of the calls that submit to the GPU or wait for it, of tokens that are sent, and of stored blocks."""
    events: list[str] = []
    for owner, name, event in (
        (lc, "llama_decode", "submit"),
        (lc, "llama_synchronize", "wait"),
        (lc, "llama_state_seq_get_data_ext", "wait"),
        (instance.store, "put", "block"),
    ):
        call = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, call=call, event=event, **k: events.append(event) or call(*a, **k))
    hear = instance.origin.hear
    monkeypatch.setattr(
        instance.origin, "hear", lambda *a: events.extend(["token"] * isinstance(a[1], Token)) or hear(*a)
    )
    return events


@pytest.mark.parametrize(("sessions", "micro_batches"), [(1, 1), (3, 1), (2, 2)])
def test_tokens_are_sent_while_the_next_step_runs(
    model: Model, sessions: int, micro_batches: int, monkeypatch: pytest.MonkeyPatch
):
    samplings = SEEDED, replace(SEEDED, presence_penalty=1.0, top_logprobs=2), Sampling(seed=0, temperature=0)
    records = [request(n, 5 * n, 24, samplings[n - 1], stores_cache=False) for n in range(1, sessions + 1)]
    answers, instance = model.answers(*records), model.instance(micro_batches=micro_batches)
    instance.open(*records)
    instance.work(lambda: all(len(instance.tokens(record)) >= 4 for record in records))
    events, step = events_of(instance, monkeypatch), ["wait", "submit", *["token"] * (sessions // micro_batches)]
    instance.work(lambda: len(events) >= 8 * len(step))
    assert events == 8 * step
    instance.work()
    assert [instance.tokens(record) for record in records] == answers


def test_blocks_are_copied_while_the_next_chunk_runs(model: Model, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(rolling_snapshots, "BYTES_PER_SECOND", 1)  # a snapshot waits for the GPU
    record, instance = request(1, 3 * BLOCK_TOKENS + 9, 8), model.instance()
    answers, events = model.answers(record), events_of(instance, monkeypatch)
    assert instance.run(record) == answers
    assert events[:7] == ["submit", "submit", "submit", "block", "submit", "submit", "block"]
    restarted = model.instance()
    restarted.steppers[0].use_disk(instance.steppers[0].disk)
    assert restarted.run(record) == answers
    assert restarted.origin.cached[record.session_id] >= 3 * BLOCK_TOKENS


@pytest.mark.parametrize("cuts", [(), (2,)])
def test_blocks_and_states_that_are_stored_between_long_drafts_are_right(
    model: Model, cuts: Sequence[int], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(rolling_snapshots, "BYTES_PER_SECOND", 1e15)
    record = request(1, BLOCK_TOKENS - 30, BLOCK_TOKENS + 50, guesses=True)
    text = [*record.token_ids, *model.answers(record)[0]]

    def guess(lookup: PromptLookup) -> list[int]:
        known = len(lookup.tokens)
        return [*text[known : known + known % 23], *[0] * 20][:20]

    look_up(monkeypatch, guess)
    instance, restarted = model.instance(cuts), model.instance(cuts)
    assert instance.run(record) == [text[len(record.token_ids) :]]
    for old, new in zip(instance.steppers, restarted.steppers, strict=True):
        new.use_disk(old.disk)
    turn = replace(request(2, 1, 8), token_ids=(*text[:-1], 1, 2))
    assert restarted.run(turn) == model.answers(turn)
    assert restarted.origin.cached[turn.session_id] >= 2 * BLOCK_TOKENS


def test_the_gpu_selects_the_likeliest_tokens(model: Model):
    stage, start = model.instance().steppers[0], SessionStart(1, "0" * 32, "origin", 1, 0, 1, (), SEEDED)
    control = StepControl(cache=1, rows=((1, 0, 1),), samples=True, started=(start,))
    logits = stage.run(control, stage.token_array([[5]]))
    (ids, values, probabilities, maxima), row = logits.candidates(0), logits.row(0)
    assert maxima.tolist() == row[: maxima.size * BLOCK].reshape(-1, BLOCK).max(axis=1).tolist() != []
    assert sorted(values) == sorted(row[ids.astype(int)]) == sorted(row)[-CANDIDATES:]
    np.testing.assert_allclose(probabilities, np.exp(values) / np.exp(row).sum(), rtol=1e-4)


def test_sessions_stop_and_are_cancelled_with_a_step_in_flight(model: Model):
    records = [request(n, 30 + 3 * n, 30) for n in (1, 2, 3)]
    answers = model.answers(*records)
    end = next(index for index in range(5, 20) if answers[0][index] not in answers[0][:index])
    records[0], answers[0] = replace(records[0], stop_token_ids=(answers[0][end],)), answers[0][: end + 1]
    instance = model.instance()
    instance.open(*records)
    instance.work(lambda: len(instance.tokens(records[2])) == 25)
    instance.send(CancelSession(records[2].session_id))
    instance.work()
    answers[2] = answers[2][:26]  # with the token of the step in flight
    assert [instance.tokens(record) for record in records] == answers

    texts = [(*record.token_ids, *answer[:-1]) for record, answer in zip(records, answers, strict=True)]
    turns = [replace(request(4 + n, 1, 8), token_ids=(*text, 1, 2)) for n, text in enumerate(texts)]
    assert instance.run(*turns) == model.answers(*turns)
    assert [instance.origin.cached[turn.session_id] for turn in turns] == [len(text) for text in texts]


@pytest.mark.parametrize("cuts", [(), (2,)])
def test_sessions_are_preempted_with_a_step_in_flight(
    model: Model, cuts: Sequence[int], caplog: pytest.LogCaptureFixture
):
    caplog.set_level("INFO", "meshinfer.pipeline.scheduling.admission")
    records = [request(n, 5, 50) for n in (1, 2)] if cuts else [request(n, 3 * n, 40) for n in (1, 2, 3)]
    assert model.instance(cuts, 1, 24).run(*records) == model.answers(*records)
    assert "preempted" in caplog.text


@pytest.mark.parametrize(("cuts", "lost"), [((), None), ((2,), None), ((2,), 0), ((2,), 1)])
def test_the_pool_grows_and_stages_fail_over_with_a_step_in_flight(model: Model, cuts: Sequence[int], lost: int | None):
    decoding, prefilling = request(1, 40, 30), request(2, 5 * CHUNK_TOKENS, 8)
    instance = model.instance(cuts)
    instance.open(decoding)
    instance.work(lambda: len(instance.tokens(decoding)) == 9 and instance.has_step_in_flight)
    instance.next_epoch(lost, context_tokens=640)
    instance.work()
    assert lost is not None or not instance.steppers[0].recomputed_tokens
    instance.open(prefilling)
    instance.work(lambda: max(instance.steppers[0].sessions.positions().values(), default=0) >= 2 * CHUNK_TOKENS)
    assert instance.has_step_in_flight
    instance.next_epoch(lost, context_tokens=768)
    instance.work()
    assert [instance.tokens(decoding), instance.tokens(prefilling)] == model.answers(decoding, prefilling)


def drafts_of(instance: Instance, record: OpenSession) -> DraftCounts:
    tokens = [each for each in instance.records if isinstance(each, Token) and each.session_id == record.session_id]
    return sum((each.drafts for each in tokens if each.drafts), DraftCounts())


def test_a_head_drafts_well_for_each_of_several_sessions(gpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 3)
    model = Model(write_predicting_gguf(tmp_path, layers=LAYERS, keys=RECIPES["qwen35"]), gpu)
    records = [request(n, 9 + 4 * n, 24, Sampling(seed=0), guesses=True) for n in (1, 2, 3)]
    instance = model.instance(mtp=True)
    assert instance.run(*records) == model.answers(*records)
    counts = [drafts_of(instance, record) for record in records]
    assert min(each.accepted for each in counts) >= 10, counts


@pytest.mark.parametrize(("cuts", "sessions", "micro_batches"), [((), 4, 1), ((2,), 3, 1), ((2,), 2, 2)])
def test_parallel_drafts_are_rejected_cancelled_and_interrupted(
    with_head: Model, cuts: Sequence[int], sessions: int, micro_batches: int, monkeypatch: pytest.MonkeyPatch
):
    records = [request(n, 19 + 4 * n, 40 + n, guesses=True) for n in range(1, sessions + 1)]
    answers = with_head.answers(*records)

    def mostly_right(given: SampleInput, *_logits: Any) -> Sample:
        is_right = (given.index + given.sampling.seed) % 6 and given.sampling.seed <= sessions
        return Sample(answers[given.sampling.seed - 1][given.index] if is_right else 0)

    fix_draft_length(monkeypatch, 3)
    monkeypatch.setattr(mtp_head, "draft_sample", mostly_right)
    instance = with_head.instance(cuts, micro_batches, mtp=True)
    instance.open(*records)
    instance.work(lambda: all(len(instance.tokens(record)) >= 16 for record in records))
    for counts in (drafts_of(instance, record) for record in records):
        assert 4 < counts.accepted < counts.proposed == counts.proposed_by_mtp

    instance.work(lambda: instance.has_step_in_flight)
    instance.send(CancelSession(records[0].session_id))
    instance.work(lambda: len(instance.tokens(records[1])) >= 28 and instance.has_step_in_flight)
    cancelled = instance.origin.records.pop(records[0].session_id)
    instance.next_epoch(context_tokens=640)
    instance.work()
    assert [instance.tokens(record) for record in records[1:]] == answers[1:]

    texts = [(*record.token_ids, *instance.tokens(record)[:-1]) for record in (cancelled, *records[1:])]
    turns = [replace(request(9 + n, 1, 8), token_ids=(*text, 1, 2)) for n, text in enumerate(texts)]
    assert instance.run(*turns) == with_head.answers(*turns)
    missed = [len(text) - instance.origin.cached[turn.session_id] for turn, text in zip(turns, texts, strict=True)]
    assert max(missed) <= 4, missed
