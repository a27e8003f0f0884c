"""The GPU path keeps the device busy, and gives the tokens of the CPU path.

With MESHINFER_GPU_PATH=on, all other tests of the engine run on it too.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.cpu_sampling import sample_rows
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.cpu.captured_graph import has_captures
from meshinfer.engine.mlx.drafting.mtp_head import MlxMtpHead
from meshinfer.engine.mlx.drafting.mtp_layers import open_head
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat
from meshinfer.engine.mlx.loading.structure import Structure, arrays_in
from meshinfer.engine.mlx.sampling import SubmittedDraft
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.engine.mlx.steps.graph import LazyGraph
from meshinfer.pipeline.caching.prefix_cache import SessionTable
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import CancelSession, OpenSession, Sampling, SessionFailed
from meshinfer.wire.steps import CacheOperation, StepControl
from tests.engine.mlx.every_model import SKIPPED, model_types, write_weights
from tests.engine.mlx.gpu_path_kit import DeviceLog, Instance, compilation, on_a_cpu, path
from tests.engine.mlx.mtp_kit import write_checkpoint
from tests.engine.mlx.tiny_models import CONFIGS, VOCABULARY, make_model
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.resume_kit import sharp_model, wanted

pytestmark = pytest.mark.ci

GREEDY = Sampling(seed=0, temperature=0)
SEEDED = Sampling(seed=7, temperature=0.9, top_p=0.95, top_k=40)
EVERYTHING = replace(
    SEEDED, min_p=0.01, repetition_penalty=1.1, presence_penalty=0.1, frequency_penalty=0.2, logit_bias=((3, 1.0),),
    top_logprobs=3, typical_p=0.95, top_n_sigma=3.0, xtc_probability=0.5, dry_multiplier=0.8, min_tokens=20,
)  # fmt: skip
PENALISED = replace(SEEDED, presence_penalty=1.5, frequency_penalty=0.5, repetition_penalty=1.3, dry_multiplier=0.8)
KINDS_OF_CACHES = ["llama", "gemma3_text", "mamba2", "falcon_h1", "afm7"]
"""Keys and values, sliding windows, recurrent states, lists of caches, and caches that cannot be batched."""
FAMILIES = [pytest.param(name, marks=() if name in KINDS_OF_CACHES else pytest.mark.slow) for name in CONFIGS]


@pytest.fixture(autouse=True)
def _compiled() -> Iterator[None]:
    with compilation(on=True):
        yield


def request(number: int, prompt_tokens: int, count: int, sampling: Sampling = SEEDED, **changed: Any) -> OpenSession:
    prompt = [(number + 7 * n * number + n * n) % VOCABULARY for n in range(prompt_tokens)]
    record = wanted(number, prompt, count, replace(sampling, seed=number))
    return replace(record, **{"guesses": False} | changed)


def plain_answers(name: str, *records: OpenSession) -> list[list[int]]:
    """The tokens of each session alone, without steps ahead and without the prefix cache."""
    instance = Instance(name, [False])
    instance.steppers[0].prepare_ahead = lambda *_: None  # type: ignore[method-assign]
    return [instance.run(replace(record, shares_caches=False, guesses=False))[0] for record in records]


def stopping(record: OpenSession, answer: list[int], least: int) -> tuple[OpenSession, list[int]]:
    """The session with a stop token that ends it after at least that many tokens, and its answer then."""
    end = next(index for index in range(least, len(answer) - 1) if answer[index] not in answer[:index])
    return replace(record, stop_token_ids=(answer[end],)), answer[: end + 1]


def decoding(instance: Instance, monkeypatch: pytest.MonkeyPatch, *records: OpenSession) -> DeviceLog:
    """The log of ten steps in the middle of the answers."""
    instance.open(*records)
    instance.work(lambda: all(len(instance.tokens(record)) >= 3 for record in records))
    log, end = DeviceLog(instance, monkeypatch), len(instance.tokens(records[0])) + 10
    instance.work(lambda: len(instance.tokens(records[0])) == end)
    return log


class EvenOrOdd:
    """A grammar: each token has the other parity than the one before."""

    def __init__(self) -> None:
        self._latest: dict[Any, int] = {}

    def allowed(self, key: Any, _index: int) -> bytes:
        return (b"\x55" if self._latest.get(key, 1) % 2 else b"\xaa") * (VOCABULARY // 8)

    def expect(self, key: Any, token_ids: Any) -> None: ...

    def advance(self, key: Any, token_id: int) -> None:
        self._latest[key] = token_id

    def forget(self, _key: Any) -> None: ...


# --- waits ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "sessions", "sampling"),
    [
        ("llama", 1, GREEDY),
        ("llama", 1, EVERYTHING),
        ("llama", 3, SEEDED),
        ("gemma3_text", 2, SEEDED),
        ("mamba2", 2, SEEDED),
    ],
)
def test_whole_model_waits_once_per_token_while_the_next_step_runs(
    name: str, sessions: int, sampling: Sampling, monkeypatch: pytest.MonkeyPatch
):
    records = [request(n, 4 * n, 40, sampling) for n in range(1, sessions + 1)]
    log = decoding(Instance(name, [True]), monkeypatch, *records)
    assert (log.waits, log.idle_waits, log.passes) == ([10], 0, 10)


def test_grammar_is_followed_while_the_next_step_runs(monkeypatch: pytest.MonkeyPatch):
    instance, record = Instance("llama", [True], grammars=EvenOrOdd()), request(1, 5, 40, has_grammar=True)
    log = decoding(instance, monkeypatch, record)
    assert (log.waits, log.idle_waits) == ([10], 0)
    assert [token % 2 for token in instance.tokens(record)] == [index % 2 for index in range(13)]


@pytest.mark.parametrize(
    ("name", "dtype", "activations"),
    [
        ("llama", mx.bfloat16, "exact"),
        ("llama", mx.float16, "int8"),
        ("llama", mx.float32, "bfloat16"),
        ("gemma3n", mx.bfloat16, "exact"),  # the batch is not the first axis of its activations
    ],
)
def test_split_model_waits_once_per_step_and_stage(
    name: str, dtype: mx.Dtype, activations: Any, monkeypatch: pytest.MonkeyPatch
):
    stages = 3 if name == "llama" else 2
    with compilation(on=False):  # g++ would take half a minute for the further types
        instance = Instance(name, [True] * stages, dtype=dtype, activations=activations)
        log = decoding(instance, monkeypatch, request(1, 5, 40), request(2, 9, 40, EVERYTHING))
    assert log.waits == [10] * stages
    assert instance.steppers[0].sessions.size_bytes, "it keeps a replay log"


def test_stage_submits_its_first_layer_before_it_builds_the_others(monkeypatch: pytest.MonkeyPatch):
    instance, events = Instance("llama", [True, True]), list[str]()
    attend, submit = mx.fast.scaled_dot_product_attention, mx.async_eval
    monkeypatch.setattr(mx.fast, attend.__name__, lambda *a, **k: events.append("layer") or attend(*a, **k))
    monkeypatch.setattr(mx, "async_eval", lambda *trees: events.append("submit") or submit(*trees))
    instance.run(request(1, 1, 1))
    assert events[2:] == ["layer", "submit", "layer", "layer", "layer", "submit", "submit"]


@pytest.mark.parametrize("sampling", [SEEDED, PENALISED], ids=["plain", "penalties"])
def test_speculative_step_waits_once_for_the_draft_and_once_for_the_model(
    sampling: Sampling, monkeypatch: pytest.MonkeyPatch
):
    record = request(1, 5, 30, sampling, guesses=True)
    (answer,) = plain_answers("llama", record)
    monkeypatch.setattr(PromptLookup, "guess", lambda _: [])
    fix_draft_length(monkeypatch, 3)
    for draft, fewest, most in ((sharp_model("llama"), 1, 7), (make_model("llama", seed=5), 15, 30)):
        instance = Instance("llama", [True])
        instance.use_draft(draft)
        instance.open(record)
        instance.work(lambda instance=instance: bool(instance.tokens(record)))
        with monkeypatch.context() as patches:
            log, before = DeviceLog(instance, patches), instance.steppers[0]._steps
            instance.work(lambda instance=instance: len(instance.tokens(record)) >= 25)
        steps = instance.steppers[0]._steps - before
        assert fewest <= steps <= most
        assert log.waits == [2 * steps]
        instance.work()
        assert instance.tokens(record) == answer


@pytest.mark.parametrize("window", [-1, 0, 2, 5])
def test_draft_tokens_are_penalised_before_they_are_read(window: int):
    sampling = replace(PENALISED, temperature=0, dry_multiplier=0.0, penalty_last_n=window)
    logits, known = mx.random.uniform(shape=(1, 8), key=mx.random.key(0)), [1, 2, 3, 4]
    draft = SubmittedDraft(SampleInput(sampling, 1, tuple(known), 3), 8)
    for index in range(1, 13):
        draft.add(logits)
        (sample,) = sample_rows(np.asarray(logits), [SampleInput(sampling, index, known, 3)], 8)
        known.append(sample.token_id)
    assert [each.token_id for each in draft.read()] == known[4:]


@on_a_cpu
def test_penalties_add_no_waits_to_an_mtp_head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    directory, tokens = write_checkpoint(tmp_path, "qwen3_5", predicts=True), list(range(1, 10))
    seat, layers = (
        load_seat(directory, 0, None, computes_float32=True, keeps_weights=has_captures()),
        open_head(directory),
    )
    assert layers is not None
    head, drafts, sampling = MlxMtpHead(layers, seat.stage, VOCABULARY), {}, replace(PENALISED, dry_multiplier=0.0)
    for gpu in (False, True):
        with path(gpu=gpu), compilation(on=False), monkeypatch.context() as patches:
            seat.stage(mx.array([tokens[:-1]]), (), seat.stage.make_cache())
            head.split(StepControl(feeds_head=True), len(tokens) - 1, None)
            head.forget()
            head.follow(tokens[:-1])
            log = DeviceLog(cast("Any", SimpleNamespace(gpu=[gpu], seat=0)), patches)
            drafts[gpu] = head.propose(tokens, 4, lambda known: SampleInput(sampling, len(known) - 5, known, 5))
            assert log.waits == [1 if gpu else 4]
    assert len(drafts[True]) == 4
    assert drafts[True] == drafts[False]


def test_no_step_is_computed_twice_when_sessions_join_and_stop(monkeypatch: pytest.MonkeyPatch):
    long, short = request(1, 5, 40), request(2, 20, 30)
    long_answer, short_answer = plain_answers("llama", long, short)
    short, short_answer = stopping(short, short_answer, 5)
    instance = Instance("llama", [True])
    log = DeviceLog(instance, monkeypatch)
    instance.open(long)
    instance.work(lambda: len(instance.tokens(long)) == 5)
    assert instance.run(short) == [short_answer]
    assert instance.tokens(long) == long_answer
    assert log.passes == instance.steppers[0]._steps


def test_keys_and_values_are_not_submitted_by_name(monkeypatch: pytest.MonkeyPatch):
    """Metal would hold them until the step has finished, so that the next one would copy them."""
    instance, ranks, submit = Instance("llama", [True]), set[int](), mx.async_eval
    monkeypatch.setattr(mx, "async_eval", lambda *t: ranks.update(array.ndim for array in arrays_in(t)) or submit(*t))
    instance.run(request(1, 5, 4))
    assert max(ranks) == 3


@pytest.mark.skipif(not has_captures(), reason="needs the CPU kernels: elsewhere it depends on timing")
def test_step_ahead_writes_into_the_kv_cache_instead_of_a_copy():
    instance, record = Instance("llama", [True]), request(1, 5, 40)
    instance.open(record)
    instance.work(lambda: len(instance.tokens(record)) == 5)
    (number,) = instance.steppers[0].caches.caches_by_session().values()
    cache, addresses = instance.steppers[0].caches.batch(number).distinct[0], set[int]()
    for count in range(6, 10):
        instance.work(lambda count=count: len(instance.tokens(record)) == count)
        mx.synchronize()
        addresses.add(np.asarray(cache.keys).ctypes.data)
    assert len(addresses) == 1


def test_recurrent_states_are_not_doubled_without_reserved_memory(monkeypatch: pytest.MonkeyPatch):
    log = decoding(Instance("mamba2", [True], concurrency=1), monkeypatch, request(1, 5, 40))
    assert (log.waits, log.idle_waits) == ([10], 10)


# --- masks ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("stages", [1, 2])
@pytest.mark.parametrize("name", ["llama", "gemma3_text"])
def test_only_padded_rows_pass_an_array_mask(name: str, stages: int, monkeypatch: pytest.MonkeyPatch):
    instance, masks = Instance(name, [True] * stages), set[Any]()
    attend = mx.fast.scaled_dot_product_attention

    def recording(*arguments: Any, mask: Any = None, **options: Any) -> mx.array:
        masks.add("array" if isinstance(mask, mx.array) else mask)
        return attend(*arguments, mask=mask, **options)

    monkeypatch.setattr(mx.fast, "scaled_dot_product_attention", recording)
    instance.run(request(1, 5, 20))
    assert masks == {"causal", None}
    stays, leaves = request(2, 2, 30), request(3, 12, 8)
    instance.open(stays, leaves)
    instance.work(lambda: len(instance.tokens(leaves)) == 8)
    assert "array" in masks
    masks.clear()
    instance.work()
    assert masks == {None}


# --- a step too many ------------------------------------------------------------------------------


@pytest.mark.parametrize("name", FAMILIES)
def test_prefix_cache_is_right_after_stops_and_a_cancellation(name: str):
    """Each session ends with a step ahead, in a batch or alone. Its next turn continues without the last token."""
    records = [request(n, 30 + 3 * n, 30, replace(SEEDED, temperature=3.0)) for n in (1, 2, 3)]
    answers = plain_answers(name, *records)
    (records[0], answers[0]), (records[1], answers[1]) = map(stopping, records, answers, (4, 10), strict=False)
    instance = Instance(name, [True], concurrency=8)
    instance.open(*records)
    instance.work(lambda: len(instance.tokens(records[2])) == 27)
    instance.send(CancelSession(records[2].session_id))
    instance.work()
    answers[2] = answers[2][:28]  # with the token of the step in flight
    assert [instance.tokens(record) for record in records] == answers

    texts = [(*record.token_ids, *answer[:-1]) for record, answer in zip(records, answers, strict=True)]
    turns = [replace(request(4 + n, 1, 8), token_ids=(*text, *range(1, 1 + 2**n))) for n, text in enumerate(texts)]
    assert instance.run(*turns) == plain_answers(name, *turns)
    assert [instance.origin.cached[turn.session_id] for turn in turns] == [len(text) for text in texts]


@pytest.mark.parametrize("micro_batches", [1, 2])
@pytest.mark.parametrize("name", ["llama", "gemma3_text", "falcon_h1"])
def test_preemption_and_a_new_epoch_change_no_token(name: str, micro_batches: int, caplog: pytest.LogCaptureFixture):
    caplog.set_level("INFO", "meshinfer.pipeline.scheduling.admission")
    records = [request(n, 3 * n, 24) for n in (1, 2, 3)]
    instance = Instance(name, [True], context=8, concurrency=8, micro_batches=micro_batches)
    instance.open(*records)
    instance.work(lambda: len(instance.tokens(records[0])) == 7)
    instance.next_epoch()
    instance.work()
    assert [instance.tokens(record) for record in records] == plain_answers(name, *records)
    assert "preempted" in caplog.text


def test_cache_grows_between_steps_that_are_ahead():
    record = request(1, 245, 30)
    assert Instance("llama", [True]).run(record) == plain_answers("llama", record)


def test_repeated_text_is_guessed_without_wasting_a_step(monkeypatch: pytest.MonkeyPatch):
    instance = Instance("llama", [True])
    log = DeviceLog(instance, monkeypatch)
    assert instance.run(request(1, 5, 60, replace(GREEDY, logit_bias=((5, 100.0),)), guesses=True)) == [[5] * 60]
    assert log.passes == instance.steppers[0]._steps < 20


def test_row_whose_logits_are_not_numbers_fails_alone():
    good, bad = request(1, 5, 20), request(2, 5, 20)
    (answer,) = plain_answers("llama", good)
    instance = Instance("llama", [True])
    unused = next(token for token in range(VOCABULARY) if token not in (*good.token_ids, *answer, *bad.token_ids))
    model: Any = instance.steppers[0].stage.model
    model.model.embed_tokens.weight[unused] = mx.nan
    bad = replace(bad, sampling=replace(GREEDY, logit_bias=((unused, 100.0),)))
    assert instance.run(good, bad) == [answer, [unused]]
    assert [record.session_id for record in instance.records if isinstance(record, SessionFailed)] == [bad.session_id]


def logits_of_steps(seat: LoadedSeat, *, gpu: bool) -> mx.array:
    """Of a prompt and six decode steps. On the GPU path each is submitted ahead, every second one with a wrong token."""
    with path(gpu=gpu):
        stepper = MlxStage(seat, max_rows=1, max_tokens=16, context_tokens=64)
    operations = (CacheOperation("new", 1), CacheOperation("merge", 2, (1,)))
    stepper.run(StepControl(operations, 2, ((1, 0, 5),)), mx.array([[1, 2, 3, 4, 5]]))
    stepper.run(StepControl((), 2, ((1, 5, 3),)), mx.array([[6, 7, 8]]))
    logits = []
    for position in range(8, 14):
        control = StepControl((), 2, ((1, position, 1),), samples=True)
        logits.append(stepper.run(control, mx.array([[position]])))
        if submit := stepper.prepare_ahead(control):
            submit(mx.array([position + 1 + position % 2]))
    return mx.concatenate(logits)


@on_a_cpu
@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_every_model_type_takes_back_a_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(SessionTable, "make_room", lambda *_: True)
    compared, different = 0, []
    with compilation(on=False):
        for name in sorted({*model_types()} - {*SKIPPED}):
            try:
                write_weights(tmp_path, name)
                seat = load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True)
                expected = logits_of_steps(seat, gpu=False)
            except MeshinferError, LookupError, RuntimeError, SystemExit, TypeError, ValueError:
                continue  # it does not load (test_every_model.py)
            compared += 1
            if not mx.allclose(logits_of_steps(seat, gpu=True), expected, atol=1e-3, rtol=1e-3):
                different.append(name)
    assert not different
    assert compared > 100


# --- mixed meshes ---------------------------------------------------------------------------------


@on_a_cpu
@pytest.mark.parametrize("stages", [1, 2])
def test_seeded_answers_continue_when_the_last_stage_changes_its_path(stages: int):
    records = [request(1, 9, 30, Sampling(seed=0)), request(2, 5, 30), request(3, 7, 30, EVERYTHING)]
    instance = Instance("llama", [False] * stages)
    instance.open(*records)
    for count, gpu in ((8, True), (20, False)):
        instance.work(lambda count=count: len(instance.tokens(records[0])) == count)
        instance.next_epoch(stages - 1, gpu=gpu)
    instance.work()
    assert [instance.tokens(record) for record in records] == plain_answers("llama", *records)


@pytest.mark.parametrize("name", CONFIGS)
def test_cut_points_do_not_depend_on_compilation(name: str):
    model = make_model(name)
    with compilation(on=False):
        plain = Structure.probe(model)
    with compilation(on=True):
        assert Structure.probe(model) == plain


def test_calls_of_a_compiled_function_depend_only_on_their_own_inputs():
    function = mx.compile(lambda array: 2 * mx.exp(array) + 1)
    named = {"one": mx.array([1.0]), "other": mx.array([2.0])}
    graph = LazyGraph(named, [function(array) for array in named.values()])
    assert [graph.read_by([0]), graph.read_by([1])] == [{"one"}, {"other"}]
