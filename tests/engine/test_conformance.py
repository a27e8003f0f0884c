"""What every engine must do. These tests use only `engine.interface`, under the real scheduler and last stage.

A new engine needs an entry in `SUBJECTS` and `WITH_STATE`: a tiny model in its format, and that model's tokens from an independent source.
"""

from __future__ import annotations

import gc
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import mlx.core as mx
import pytest

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.library import Engine, find_engine
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.extras.simulator.exact_answers import exact_token
from meshinfer.extras.simulator.exact_engine import ExactEngine
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.models.formats.gguf import read_model_header
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.pending_steps import PendingStep
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.pipeline.speculation.draft_length import DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy
from meshinfer.pipeline.speculation.mtp import with_draft_tokens
from meshinfer.pipeline.speculation.speculative import Drafting
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.topology.engines import PROFILES
from meshinfer.topology.placement import DIRECT, DeviceLayers, Offload, Placement, Seat
from meshinfer.wire.frames import Tensor, TensorSpec
from meshinfer.wire.records import OpenSession, PromptOutline, Sampling
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.speed_probe import LayerShape
from meshinfer.wire.steps import SampledToken, StepAnswer, StepControl
from tests.engine.block_kit import export_chain, import_chain, of_layers
from tests.engine.llama.stage_kit import LLAMA_VOCABULARY, llama_greedy, write_gguf_model, write_predicting_gguf
from tests.engine.mlx.mtp_kit import write_checkpoint
from tests.engine.mlx.tiny_models import write_model
from tests.pipeline.draft_kit import fix_draft_length, look_up
from tests.pipeline.pipeline_kit import GREEDY, LAYERS, VOCABULARY, plain_greedy, write_tiny_llama
from tests.pipeline.resume_kit import INSTANCE, Origin, wanted

PROMPT = list(range(5, 45))
PROMPTS = ([5, 6, 7], PROMPT, [90], list(range(70, 50, -1)), [3] * 11, [8, 1])
LONG_PROMPT = [7 * index % 89 + index // 89 for index in range(BLOCK_TOKENS + 9)]
CUTS = (2, 4)


@dataclass(frozen=True)
class Subject:
    """An engine under test."""

    make: Callable[[], Any]
    write_model: Callable[[Path], Path]
    """Writes a model of `LAYERS` layers and `vocabulary` tokens."""
    greedy: Callable[[Path, Sequence[int], int], list[int]]
    write_with_head: Callable[[Path], Path] | None = None
    """Writes a model of five layers whose MTP head predicts well. None: the engine runs no such heads."""
    vocabulary: int = VOCABULARY
    allocates_pool: bool = False
    """Whether its KV pool takes the same memory when it is empty."""


def llama_subject(recipe: str, **keys: Any) -> Subject:
    write = partial(write_gguf_model, recipe, layers=LAYERS, keys=keys)
    return Subject(
        partial(find_engine, "llama"), write, llama_greedy, write_predicting_gguf, LLAMA_VOCABULARY, allocates_pool=True
    )


def exact_greedy(_directory: Path, prompt: Sequence[int], count: int) -> list[int]:
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(exact_token(tokens, GREEDY.seed) % VOCABULARY)
    return tokens[len(prompt) :]


SUBJECTS = {
    "mlx": Subject(
        partial(find_engine, "mlx"),
        write_tiny_llama,
        plain_greedy,
        partial(write_checkpoint, name="glm4_moe", predicts=True),
    ),
    "exact": Subject(partial(ExactEngine, VOCABULARY), Path, exact_greedy, Path),
    "llama": llama_subject("llama"),
}


def write_hybrid(directory: Path) -> Path:
    write_model(directory, "nemotron_h", mx.float32)
    return directory


WITH_STATE = {
    "mlx": Subject(partial(find_engine, "mlx"), write_hybrid, plain_greedy),
    "exact": Subject(partial(ExactEngine, VOCABULARY, is_recurrent=True), Path, exact_greedy),
    "llama": llama_subject("qwen35", full_attention_interval=2),
    "llama-window": llama_subject("step35"),
}
"""The same engines with a model that has recurrent states or sliding windows."""


@dataclass(frozen=True)
class Model:
    subject: Subject
    directory: Path
    layers: int = LAYERS
    gpu: str = ""
    """The device of llama.cpp that computes all layers. Empty: the engine's usual one."""

    def greedy(self, prompt: Sequence[int], count: int) -> list[int]:
        return self.subject.greedy(self.directory, prompt, count)


@pytest.fixture(params=SUBJECTS)
def model(request: pytest.FixtureRequest, tmp_path: Path) -> Model:
    subject = SUBJECTS[request.param]
    return Model(subject, subject.write_model(tmp_path / "model"))


@pytest.fixture(
    params=[*SUBJECTS, *(pytest.param(name, marks=pytest.mark.slow) for name in ("llama-state", "llama-window"))]
)
def any_model(request: pytest.FixtureRequest, tmp_path: Path) -> Model:
    """Also with caches that cannot be truncated. MLX's own tests have those for all its families."""
    subject = SUBJECTS.get(request.param) or WITH_STATE[request.param.removesuffix("-state")]
    return Model(subject, subject.write_model(tmp_path / "model"))


slow_on_llama = pytest.mark.parametrize(
    "any_model",
    [
        "mlx",
        "exact",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("llama", "llama-state", "llama-window")),
    ],
    indirect=True,
)


class Pipeline:
    """The stages of a model in one process. Steps pass between them as plain buffers."""

    def __init__(
        self,
        model: Model,
        cuts: Sequence[int] = CUTS,
        *,
        context: int = 128,
        drafts: bool = False,
        snapshots: int = 4,
        mtp: bool = False,
        chunk: int = 8,
        padding: int | None = None,
        gpu: str = "",
    ) -> None:
        edges = enumerate(itertools.pairwise([0, *cuts, model.layers]))
        seats = tuple(Seat(NodeId(f"node{index}"), start, end) for index, (start, end) in edges)
        if gpu := gpu or model.gpu:
            seats = tuple(replace(s, engine="llama", offload=Offload((DeviceLayers(gpu, s.layers),))) for s in seats)
        placement = Placement(
            ModelId("tiny"), "digest", model.layers, "pipeline", DIRECT, context, 4, seats, snapshots=snapshots, mtp=mtp
        )
        placement = replace(placement, kv_cache="f32")  # as in the reference; 16 bits can turn a near tie
        path = str(model.directory)
        self._load = LoadSeat(path, INSTANCE, 1, placement, 0, "127.0.0.1", chunk, 0, draft_path=path if drafts else "")
        in_flight = StepsInFlight(len(seats), len(seats), prompt_padding=padding)
        self._load = replace(self._load, in_flight=in_flight)
        self._model = model
        self.steps: list[StepControl] = []
        self._engines: dict[int, Engine] = {}
        self.stages = [self._stage(index) for index in range(len(seats))]
        self.origin = Origin([])
        self._connect()

    @property
    def epoch(self) -> int:
        return self._load.epoch

    def run(self, *records: OpenSession, until: Callable[[], bool] = lambda: False) -> list[list[int]]:
        self.origin = Origin(records)
        return self._work(until)

    def finish(self) -> list[list[int]]:
        """Continue the sessions that `run` has left running."""
        while self._first.has_work:
            self._first.turn()
        return list(self.origin.emitted.values())

    def cancel(self) -> list[list[int]]:
        """End the sessions that `run` has left running."""
        self._first.origin_lost(cast("Channel", self.origin))
        return self.finish()

    def fail_over(self, lost: int) -> list[list[int]]:
        """Replace a stage, and finish the sessions in the next epoch."""
        self._load = replace(self._load, epoch=self._load.epoch + 1)
        for stage in self.stages:
            stage.keep_sessions()
        self.stages[lost] = self._stage(lost)
        self._connect()
        return self._work(lambda: False)

    def rebind(self, **changes: Any) -> None:
        """Begin an epoch with these fields of the placement, in which all stages keep their layers."""
        self._load = replace(self._load, epoch=self._load.epoch + 1, placement=replace(self._load.placement, **changes))
        for index, stage in enumerate(self.stages):
            stage.keep_sessions()
            self._engines[index].rebind(replace(self._load, seat_index=index))
        self._connect()

    def _stage(self, index: int) -> PipelineStage:
        engine = self._engines[index] = self._model.subject.make()
        load = replace(self._load, seat_index=index, draft_path="" if index else self._load.draft_path)
        stage = engine.load(load, lambda *_: None, lambda: False)
        stage.warm_up(4)
        return stage

    def _connect(self) -> None:
        context, snapshots = self._load.placement.context_tokens, self._load.placement.snapshots
        for index, stage in enumerate(self.stages):
            stage.set_stage(index, len(self.stages))
            stage.set_limits(
                max_rows=4, max_tokens=max_step_tokens(self._load), context_tokens=context, snapshots=snapshots
            )
            stage.sessions.count_down(0.0)
        last = self.stages[-1]
        self._last = LastStage(lambda *sent: self.origin.hear(*sent), last.vocab_size, 4, sampler=last.sampler)  # noqa: PLW0108 - the origin changes
        self._first = FirstStage(self._load, self.stages[0], self._run_step, lambda _: False, self._clock)

    def _clock(self) -> float:
        return 1000 + len(self.steps) / 1000

    def _work(self, until: Callable[[], bool]) -> list[list[int]]:
        for record in self.origin.unfinished(self._load.epoch):
            self._first.open(record, cast("Channel", self.origin))
        while self._first.has_work and not until():
            self._first.turn()
        return list(self.origin.emitted.values())

    def _run_step(self, step: int, control: StepControl, tokens: Array | None) -> None:
        self.steps.append(control)
        ids = () if tokens is None else self.stages[0].to_tensors([tokens])
        control, outputs = self.stages[0].step(control, tokens)
        for before, stage in itertools.pairwise(self.stages):
            tensors = (*ids, *before.to_tensors(outputs))
            assert sum(len(tensor.data) for tensor in tensors) <= stage.max_payload_bytes
            control, outputs = stage.step(control, *stage.accept(control, tensors))
        prepare = partial(self._first.run_ahead, control) if len(self.stages) == 1 else None
        answer = self._last.finish_step(control, [] if tokens is None else tokens.tolist(), outputs, prepare)
        self._first.answered(step, with_draft_tokens(answer, control, self.stages[-1], self._last))
        for stage in self.stages:
            stage.record()
            stage.build_ahead()


def sessions(count: int, sampling: Sampling = GREEDY) -> list[OpenSession]:
    return [wanted(number, prompt, count, sampling) for number, prompt in enumerate(PROMPTS, 1)]


# --- stages ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("cuts", [(), (1,), CUTS])
def test_batched_sessions_get_the_tokens_of_the_whole_model(any_model: Model, cuts: Sequence[int]):
    pipeline = Pipeline(any_model, cuts)
    assert pipeline.run(*sessions(10)) == [any_model.greedy(prompt, 10) for prompt in PROMPTS]
    assert max(len(step.rows) for step in pipeline.steps) > 1


@pytest.mark.parametrize("subject", [*SUBJECTS.values(), WITH_STATE["llama"], WITH_STATE["llama-window"]])
def test_short_prompts_share_a_step_and_get_the_tokens_of_the_whole_model(subject: Subject, tmp_path: Path):
    model = Model(subject, subject.write_model(tmp_path / "model"))
    prompts = [PROMPT[:30], PROMPTS[3], PROMPTS[0], PROMPTS[4]]
    pipeline = Pipeline(model, chunk=256, padding=256)
    records = [wanted(number, prompt, 5, GREEDY) for number, prompt in enumerate(prompts, 1)]
    assert pipeline.run(*records) == [model.greedy(prompt, 5) for prompt in prompts]
    assert [count for _, _, count in pipeline.steps[0].rows] == [len(prompt) - 1 for prompt in prompts]


@slow_on_llama
def test_a_seed_gives_the_same_tokens_alone_and_in_a_split_batch(any_model: Model):
    records, whole = sessions(10, Sampling(seed=7, temperature=2)), Pipeline(any_model, ())
    alone = [whole.run(record)[0] for record in records]
    assert Pipeline(any_model).run(*records) == alone
    assert whole.run(*sessions(10, Sampling(seed=8, temperature=2))) != alone


def test_speculative_decoding_changes_no_token(any_model: Model):
    prompt, pipeline = [1, 2, 3, 4, 5, 6, 7, 8] * 3, Pipeline(any_model)
    assert pipeline.run(wanted(1, prompt, 10, GREEDY)) == [any_model.greedy(prompt, 10)]
    assert any(step.has_draft_tokens for step in pipeline.steps) == pipeline.stages[0].can_speculate


def test_a_model_drafts_its_own_tokens_also_after_a_rejection(any_model: Model):
    draft = Pipeline(any_model, drafts=True).stages[0].draft
    assert draft is not None
    draft.prefill(PROMPT, 30)
    assert draft.uncached(PROMPT) == 10
    drafted = draft.propose(PROMPT, 4, lambda _: SampleInput(GREEDY, 0))
    assert drafted == any_model.greedy(PROMPT, 4)
    corrected = [*PROMPT, drafted[0], (drafted[1] + 1) % VOCABULARY]
    assert draft.uncached(corrected) <= 2  # a state goes back to before the accepted draft token
    assert draft.propose(corrected, 4, lambda _: SampleInput(GREEDY, 0)) == any_model.greedy(corrected, 4)


@pytest.mark.parametrize("name", [name for name, subject in SUBJECTS.items() if subject.write_with_head])
def test_an_mtp_head_saves_steps_and_changes_no_token(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 3)
    write = SUBJECTS[name].write_with_head
    assert write is not None
    model = Model(SUBJECTS[name], write(tmp_path), layers=5)
    record, plain, drafting = wanted(1, PROMPT, 20, Sampling(seed=7)), Pipeline(model), Pipeline(model, mtp=True)
    assert drafting.run(record) == plain.run(record)
    assert sum(step.samples for step in drafting.steps) <= 10


def test_the_prefix_cache_serves_a_prompt_up_to_its_first_other_token(model: Model):
    pipeline, other = Pipeline(model), [*PROMPT[:36], 1, 2, 3]
    pipeline.run(wanted(1, PROMPT, 5, GREEDY))
    assert pipeline.run(wanted(2, other, 5, GREEDY)) == [model.greedy(other, 5)]
    assert list(pipeline.origin.cached.values()) == [36]


@pytest.mark.parametrize("name", WITH_STATE)
def test_a_recurrent_state_is_rolled_back_also_at_a_failover(name: str, tmp_path: Path, monkeypatch: Any):
    subject = WITH_STATE[name]
    model = Model(subject, subject.write_model(tmp_path / "model"))
    text = [*PROMPT, *model.greedy(PROMPT, 12)]
    look_up(monkeypatch, lambda self: [text[len(self.tokens)], 0, 0])
    pipeline = Pipeline(model)
    pipeline.run(wanted(1, PROMPT, 12, GREEDY), until=lambda: sum(s.has_draft_tokens for s in pipeline.steps) == 3)
    assert pipeline.fail_over(1) == [text[len(PROMPT) :]]
    assert pipeline.stages[0].recomputed_tokens <= 1


@pytest.mark.parametrize("name", WITH_STATE)
def test_a_recurrent_state_is_restored_from_a_snapshot(name: str, tmp_path: Path):
    subject = WITH_STATE[name]
    model = Model(subject, subject.write_model(tmp_path / "model"))
    pipeline, other = Pipeline(model), [*PROMPT[:36], 1, 2, 3]
    pipeline.run(replace(wanted(1, PROMPT, 5, GREEDY), outline=PromptOutline(system_end=34)))
    for number, (prompt, cached) in enumerate([(other, 34), (PROMPT, 39), (PROMPT, 39)], 2):
        assert pipeline.run(wanted(number, prompt, 5, GREEDY)) == [model.greedy(prompt, 5)]
        assert list(pipeline.origin.cached.values()) == [cached]


@pytest.mark.parametrize("lost", range(3))
@slow_on_llama
def test_sessions_continue_with_the_same_tokens_after_a_failover(any_model: Model, lost: int):
    pipeline = Pipeline(any_model)
    begun = pipeline.run(*sessions(12), until=lambda: len(pipeline.steps) >= 14)
    assert any(0 < len(tokens) < 12 for tokens in begun)
    assert pipeline.fail_over(lost) == [any_model.greedy(prompt, 12) for prompt in PROMPTS]


@slow_on_llama
def test_preempted_sessions_continue_with_the_same_tokens(any_model: Model):
    pipeline, prompts = Pipeline(any_model, context=80), ([5, 6, 7], [8, 1])
    records = [replace(wanted(number, prompt, 170, GREEDY), guesses=False) for number, prompt in enumerate(prompts, 1)]
    assert pipeline.run(*records) == [any_model.greedy(prompt, 170) for prompt in prompts]
    assert sum(len(step.started) for step in pipeline.steps) > len(records)


def test_ended_sessions_keep_only_their_prefix_cache(model: Model):
    pipeline = Pipeline(model)
    pipeline.run(*sessions(5))
    for stage in pipeline.stages:
        assert (stage.cache_bytes, stage.batched_rows, stage.sessions.positions()) == (0, 0, {})
        assert stage.sessions.usable_length(PROMPT) == len(PROMPT)
        before = stage.read_memory().active
        stage.clear()
        assert stage.sessions.size_bytes == 0
        assert stage.read_memory().active < before + model.subject.allocates_pool


@pytest.fixture(
    params=[
        *SUBJECTS,
        "exact-state",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("mlx-state", "llama-state", "llama-window")),
    ]
)
def exporting(request: pytest.FixtureRequest, tmp_path: Path) -> Model:
    subject = SUBJECTS.get(request.param) or WITH_STATE[request.param.removesuffix("-state")]
    model = Model(subject, subject.write_model(tmp_path / "model"))
    if not Pipeline(model, ()).stages[0].block_format:
        pytest.skip("the engine cannot export this KV cache")
    return model


@pytest.mark.parametrize("is_running", [False, True])
def test_exported_blocks_serve_a_pipeline_with_other_cuts(exporting: Model, is_running: bool):
    source, target = Pipeline(exporting, (2,), chunk=64), Pipeline(exporting, (4,), chunk=64)
    prompts = [LONG_PROMPT, PROMPT]
    records = [replace(wanted(number, prompt, 12, GREEDY), guesses=False) for number, prompt in enumerate(prompts, 1)]
    begun, _ = source.run(*records, until=lambda: is_running and min(map(len, source.origin.emitted.values())) > 0)
    assert bool(source.stages[0].sessions.positions()) == is_running
    text = [*LONG_PROMPT, *begun]
    import_chain(target.stages, (0, 4, LAYERS), export_chain(source.stages, text[:-1]), text[:-1])
    assert len({stage.block_format for stage in (*source.stages, *target.stages)}) == 1
    assert target.run(wanted(1, text, 5, GREEDY)) == [exporting.greedy(text, 5)]
    assert list(target.origin.cached.values()) == [len(text) - 1]
    assert source.finish() == [exporting.greedy(prompt, 12) for prompt in prompts]


@pytest.mark.parametrize("end", [BLOCK_TOKENS, BLOCK_TOKENS + 3])
def test_a_chain_without_states_may_end_before_its_cache(model: Model, end: int):
    source, target = Pipeline(model, (), chunk=64), Pipeline(model, (), chunk=64)
    if not source.stages[0].block_format:
        pytest.skip("the engine cannot export this KV cache")
    source.run(wanted(1, LONG_PROMPT, 1, GREEDY))
    import_chain(target.stages, (0, LAYERS), export_chain(source.stages, LONG_PROMPT[:end]), LONG_PROMPT[:end])
    assert target.run(wanted(1, LONG_PROMPT, 5, GREEDY)) == [model.greedy(LONG_PROMPT, 5)]
    assert list(target.origin.cached.values()) == [end]


def test_invalid_blocks_are_not_imported(exporting: Model):
    pipeline = Pipeline(exporting, (), chunk=64)
    pipeline.run(wanted(1, LONG_PROMPT, 1, GREEDY))
    (stage,) = pipeline.stages
    first, last = export_chain([stage], LONG_PROMPT)
    invalid = {
        "no beginning": [last],
        "a block twice": [first, first, last],
        "incomplete payloads": [first, replace(last, payloads=[each[:-3] for each in last.payloads])],
        "payloads of another length": [first, replace(last, payloads=first.payloads)],
        "fewer layers": of_layers([first, last], 0, LAYERS - 1),
    }
    if stage.needs_snapshots:
        invalid["no state"] = [first]
    for blocks in invalid.values():
        with pytest.raises(ProtocolError):
            stage.import_blocks(iter(blocks))
    stage.clear()
    import_chain([stage], (0, LAYERS), [first, last], LONG_PROMPT)
    text = [*LONG_PROMPT, 1]
    assert pipeline.run(wanted(2, text, 3, GREEDY)) == [exporting.greedy(text, 3)]


@pytest.mark.parametrize("damage", ["no activations", "other shape", "unknown token", "wrong position"])
def test_an_invalid_step_is_refused(model: Model, damage: str):
    pipeline = Pipeline(model)
    pipeline.run(wanted(1, PROMPT, 5, GREEDY), until=lambda: bool(pipeline.steps))
    first, second, _ = pipeline.stages
    control = StepControl(cache=pipeline.steps[0].cache, rows=((1, 8, 4),))
    tokens = first.token_array([PROMPT[8:12]])
    ids, *carried = first.to_tensors([tokens, *first.step(control, tokens)[1]])
    second.accept(control, [ids, *carried])
    match damage:
        case "no activations":
            carried = []
        case "other shape":
            ids = Tensor(TensorSpec("int32", (2, 2)), ids.data)
        case "unknown token":
            (ids,) = first.to_tensors([first.token_array([[1, 2, 3, model.subject.vocabulary]])])
        case _:
            control = replace(control, rows=((1, 9, 4),))
    with pytest.raises(ProtocolError):
        second.step(control, *second.accept(control, [ids, *carried]))


# --- engines of the product -----------------------------------------------------------------------


@pytest.mark.parametrize("name", PROFILES)
def test_a_card_has_the_sizes_and_cut_points_of_the_model(name: str, tmp_path: Path):
    directory = SUBJECTS[name].write_model(tmp_path / "model")
    card, uses = find_engine(name).describe(directory, ModelId("tiny/model"))
    assert (card.layer_count, card.vocab_size) == (LAYERS, SUBJECTS[name].vocabulary)
    assert set(CUTS) <= set(card.cut_points)
    assert uses
    assert all((directory / file).is_file() for file, _ in uses)


@pytest.mark.parametrize("name", PROFILES)
def test_a_model_is_accepted_before_its_weights_are_there(name: str, tmp_path: Path):
    directory = SUBJECTS[name].write_model(tmp_path / "model")
    engine = find_engine(name)
    files = {file for file, _ in engine.describe(directory, ModelId("tiny/model"))[1]}
    gc.collect()  # MLX's lazy arrays keep their files open, and Windows deletes no open file
    for file in files:
        if file.endswith(".gguf"):  # its header is a part of the config
            path, tensors = directory / file, read_model_header([directory / file]).tensors.values()
            path.write_bytes(
                path.read_bytes()[: min(each.offset for each in tensors)].ljust(path.stat().st_size, b"\0")
            )
        else:
            (directory / file).unlink()
    assert engine.check(directory) is None


@pytest.mark.parametrize("name", PROFILES)
def test_an_engine_names_its_device_and_measures_it(name: str):
    engine = find_engine(name)
    assert engine.prepare().name
    measured, trial = engine.measure([("float32", LayerShape(64, 128, 2, 2, 256))], 0.0, 0)
    assert ([each.kind for each in measured], trial) == (["float32"], None)


def test_mlx_is_not_measured_in_place_of_another_engines_device() -> None:
    with pytest.raises(BadInput, match="no device 'CPU'"):
        find_engine("mlx").measure([], 0.0, 0, "CPU")


def test_an_unknown_engine_is_refused():
    with pytest.raises(BadInput, match="unknown engine 'other'"):
        find_engine("other")


def test_drafting_goes_on_after_a_draft_that_was_cut_short(model: Model, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 4)
    draft, prompt = Pipeline(model, (), drafts=True).stages[0].draft, PROMPT[:8]
    assert draft is not None
    drafting, record, expected = (
        Drafting(draft, is_alone=True, policy=DraftPolicy()),
        wanted(1, prompt, 20, GREEDY),
        model.greedy(prompt, 6),
    )
    assert drafting.guess(1, record, prompt).tokens == expected[:4]
    control = StepControl(cache=1, rows=((1, len(prompt) - 1, 2),), samples=True)  # room for only one draft token
    answer = StepAnswer(tuple(SampledToken(1, token) for token in expected[:2]))
    drafting.verified(PendingStep(1, control, 0.0, 0.0, 0.0), answer, None)
    assert drafting.guess(1, record, [*prompt, *expected[:2]]).tokens == expected[2:]


@pytest.mark.parametrize("method", ["uncached", "prefill", "propose"])
def test_a_draft_model_that_fails_pauses(
    method: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    def fail(*_: object) -> None:
        raise RuntimeError("[malloc] Unable to allocate")

    draft, prompt = Pipeline(Model(SUBJECTS["exact"], Path()), (), drafts=True).stages[0].draft, PROMPT[:12]
    assert draft is not None
    fix_draft_length(monkeypatch, 4)
    monkeypatch.setattr(draft, method, fail)
    for _ in range(2):
        drafting = Drafting(draft, is_alone=False, policy=DraftPolicy())
        drafting.read(1, prompt)
        assert not drafting.guess(1, wanted(1, prompt, 20, GREEDY), prompt).tokens
        assert drafting.is_pausing
    assert caplog.text.count("drafting failed") == 1


def test_catching_up_after_a_pause_does_not_count_as_drafting(monkeypatch: pytest.MonkeyPatch):
    draft = Pipeline(Model(SUBJECTS["exact"], Path()), (), drafts=True).stages[0].draft
    assert draft is not None
    prompt, seconds = PROMPT[:12], list[float]()
    clock = SimpleNamespace(perf_counter=lambda: -draft.uncached(prompt))  # a token takes a second
    monkeypatch.setattr("meshinfer.pipeline.speculation.speculative.time", clock)
    fix_draft_length(monkeypatch, 1)
    monkeypatch.setattr(DraftLength, "drafted", lambda *args: seconds.append(args[-1]))
    assert Drafting(draft, is_alone=False, policy=DraftPolicy()).guess(1, wanted(1, prompt, 20, GREEDY), prompt).tokens
    assert seconds == [1]
