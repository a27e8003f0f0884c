"""Stages with images give the logits of mlx-vlm: split or not, in batches, and on each path of a decode step."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import SessionId
from meshinfer.engine.mlx.cpu.captured_graph import has_captures
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat
from meshinfer.engine.mlx.stepping import MlxStage, as_tensors
from meshinfer.engine.mlx.steps import captured_steps, next_step
from meshinfer.wire.images import run_parts
from meshinfer.wire.records import Sampling
from meshinfer.wire.steps import CacheOperation, SessionStart, StepControl
from tests.engine.mlx.gpu_path_kit import on_a_cpu, path
from tests.engine.mlx.image_prompts import Prompt, Reference
from tests.engine.mlx.rank_threads import Meeting, load_rank, on_all_ranks
from tests.engine.mlx.vision_models import RECIPES, noise_image, write_model

pytest.importorskip("mlx_vlm")

MAIN = ("qwen3_5", "gemma4")
CLOSE = 1e-4
FURTHER = (7, 50, 3, 77, 21)
WIDE, TALL = noise_image(56, 24), noise_image(24, 40, seed=1)

Models = Callable[..., Reference]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    return cache(lambda name: Reference(write_model(tmp_path_factory.mktemp(name), name), name))


@cache
def two_images(model: Reference) -> Prompt:
    return model.prompt("Compare ", WIDE, " to ", TALL, "?")


@cache
def three_prompts(model: Reference) -> list[Prompt]:
    return [two_images(model), model.prompt("Only text, and more."), model.prompt("A", TALL, "What?")]


def stepper_of(seat: LoadedSeat) -> MlxStage:
    return MlxStage(seat, max_rows=4, max_tokens=256, context_tokens=512)


def stages_of(model: Reference, cuts: Sequence[int] = (), **options: Any) -> list[MlxStage]:
    edges = itertools.pairwise([0, *cuts, None])
    return [stepper_of(load_seat(model.directory, *edge, computes_float32=True, **options)) for edge in edges]


def run(stages: Sequence[MlxStage], control: StepControl, rows: Sequence[Sequence[int]]) -> Any:
    outputs: Any = ()
    for stage in stages:
        outputs = stage.run(control, *stage.accept(control, as_tensors([mx.array(rows, mx.int32), *outputs])))
        stage.record()
        stage.build_ahead()
    return outputs


def start(number: int, prompt: Prompt) -> SessionStart:
    session_id = SessionId(f"{number:032x}")
    return SessionStart(number, session_id, "origin", len(prompt.ids), 0, 99, (), Sampling(0), images=prompt.images)


def prefill(stages: Sequence[MlxStage], number: int, prompt: Prompt, chunk: int) -> None:
    """Into the cache `number`, up to the last token. Chunks cut all runs but bidirectional ones."""
    if stages[0].leads:
        stages[0].image_features.update(prompt.features)
    created = CacheOperation("new", 99), CacheOperation("merge", number, (99,)), CacheOperation("free", 99)
    control, position = StepControl(created, number, started=(start(number, prompt),)), 0
    while position < len(prompt.ids) - 1:
        end = min(position + chunk, len(prompt.ids) - 1)
        for part in run_parts(prompt.images, end - 1, 1):
            end += (part.run.tokens - part.skipped - 1) * part.run.is_bidirectional
        run(stages, replace(control, rows=((number, position, end - position),)), [prompt.ids[position:end]])
        control, position = StepControl(cache=number), end


def logits_of(stages: Sequence[MlxStage], prompts: Sequence[Prompt], chunk: int = 7) -> Any:
    """[prompts, 1 + len(FURTHER), vocabulary]. The prompts decode in one padded batch."""
    joins: list[CacheOperation] = []
    for number, prompt in enumerate(prompts, 1):
        prefill(stages, number, prompt, chunk)
        joins += [CacheOperation("extend", 1, (number,)), CacheOperation("free", number)] * (number > 1)
    found = []
    for index in range(1 + len(FURTHER)):
        rows = tuple((number, len(prompt.ids) - 1 + index, 1) for number, prompt in enumerate(prompts, 1))
        tokens = [[[prompt.ids[-1], *FURTHER][index]] for prompt in prompts]
        found.append(run(stages, StepControl(() if index else tuple(joins), 1, rows, samples=True), tokens))
    return mx.stack(found, axis=1) if stages[-1].leads else None


def error_of(model: Reference, prompts: Sequence[Prompt], logits: mx.array) -> float:
    return float(mx.abs(logits - mx.stack([model.logits(prompt, FURTHER) for prompt in prompts])).max())


@pytest.mark.ci
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in MAIN else pytest.mark.slow) for name in RECIPES]
)
def test_split_and_unsplit_give_the_logits_of_mlx_vlm(models: Models, name: str):
    model = models(name)
    prompts = [two_images(model)]
    whole = logits_of(stages := stages_of(model), prompts)
    cuts = stages[0].stage.structure.cut_points[-2:]
    assert error_of(model, prompts, whole) < (5 * CLOSE if name == "mistral5" else CLOSE)  # it squares activations
    if name != "gemma4-e":
        assert mx.array_equal(logits_of(stages_of(model, cuts), prompts), whole)


@pytest.mark.parametrize(("name", "ignored"), [("qwen3_5", {"columns": 0}), ("gemma4", {"is_bidirectional": False})])
def test_ignoring_positions_or_masks_would_be_noticed(models: Models, name: str, ignored: dict[str, Any]):
    model = models(name)
    prompt = two_images(model)
    plain = tuple(replace(image, runs=(replace(image.runs[0], **ignored),)) for image in prompt.images)
    assert error_of(model, [prompt], logits_of(stages_of(model), [replace(prompt, images=plain)])) > 50 * CLOSE


@on_a_cpu
@pytest.mark.parametrize("way", ["captured", "built ahead", "gpu"])
@pytest.mark.parametrize("name", ["qwen3_5", pytest.param("gemma4", marks=pytest.mark.slow)])
def test_a_batch_decodes_on_the_fast_paths(models: Models, monkeypatch: pytest.MonkeyPatch, name: str, way: str):
    if way == "captured" and not has_captures():
        pytest.skip("needs the CPU kernels")
    fast_steps: list[Any] = []
    for owner, method in ((captured_steps._CapturedStep, "results"), (next_step.NextStep, "fill")):
        original = getattr(owner, method)
        monkeypatch.setattr(owner, method, lambda *args, call=original: fast_steps.append(call) or call(*args))
    monkeypatch.setattr(captured_steps, "has_captures", lambda: way == "captured")
    model = models(name)
    with path(gpu=way == "gpu"):
        logits = logits_of(stages_of(model, (2,)), three_prompts(model))
    assert error_of(model, three_prompts(model), logits) < CLOSE
    first_steps = 2 * (way == "captured")  # are captured too if the caches have room
    assert len(fast_steps) in ({0} if way == "gpu" else {2 * len(FURTHER), 2 * len(FURTHER) + first_steps})


@pytest.mark.slow
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("name", MAIN)
def test_rows_of_several_sessions_share_a_prefill_step(models: Models, name: str, gpu: bool):
    model = models(name)
    prompts = [model.prompt("A", TALL, "x" * 40), model.prompt("Another one: ", WIDE, "y" * 40)]
    length = min(len(prompt.ids) for prompt in prompts)
    with path(gpu=gpu):
        stages = stages_of(model, (3,))
        stages[0].image_features.update(prompts[0].features | prompts[1].features)
        created = CacheOperation("new", 8), CacheOperation("new", 9), CacheOperation("merge", 1, (8, 9))
        control = StepControl(created, 1, ((1, 0, length - 1), (2, 0, length - 1)))
        started = start(1, prompts[0]), start(2, prompts[1])
        run(stages, replace(control, started=started), [prompt.ids[: length - 1] for prompt in prompts])
        control = StepControl((), 1, ((1, length - 1, 1), (2, length - 1, 1)), samples=True)
        logits = run(stages, control, [[prompt.ids[length - 1]] for prompt in prompts])
    for row, prompt in enumerate(prompts):
        assert mx.abs(logits[row] - model.logits(replace(prompt, ids=prompt.ids[:length]), ())[0]).max() < CLOSE


@pytest.mark.slow
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("name", MAIN)
def test_draft_tokens_after_an_image_are_rolled_back(models: Models, name: str, gpu: bool):
    model = models(name)
    prompt = two_images(model)
    last = len(prompt.ids) - 1
    with path(gpu=gpu):
        stages = stages_of(model, (3,))
        prefill(stages, 1, prompt, 64)
        drafted = run(stages, StepControl((), 1, ((1, last, 4),), samples=True), [[prompt.ids[-1], FURTHER[0], 1, 2]])
        rejection = CacheOperation("trim", 1, rows=(2,))
        after = run(stages, StepControl((rejection,), 1, ((1, last + 2, 1),), samples=True), [[FURTHER[1]]])
    assert mx.abs(mx.concatenate([drafted[:2], after]) - model.logits(prompt, FURTHER[:2])).max() < CLOSE


@pytest.mark.slow
@pytest.mark.parametrize(("kv_format", "close"), [("f16", 0.01), ("q8", 0.1)])
def test_runs_are_bidirectional_in_every_kv_format(models: Models, kv_format: str, close: float):
    model = models("gemma4")
    prompt = model.prompt("A", TALL, "?")
    causal = replace(
        prompt,
        images=tuple(replace(each, runs=(replace(each.runs[0], is_bidirectional=False),)) for each in prompt.images),
    )
    errors = [
        error_of(model, [prompt], logits_of(stages_of(model, (3,), kv_format=kv_format), [each]))
        for each in (prompt, causal)
    ]
    assert errors[0] < close < errors[1]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3_5", "idefics3"])
def test_only_the_first_tensor_rank_needs_the_features(models: Models, name: str):
    model = models(name)
    prompt = two_images(model)
    mx.eval(prompt.features)

    def work(rank: int, meeting: Meeting) -> Any:
        logits = logits_of([stepper_of(load_rank(model.directory, 0, None, rank, meeting))], [prompt])
        mx.eval(logits)
        return logits

    assert error_of(model, [prompt], on_all_ranks(2, work)[0]) < CLOSE


def test_an_image_without_features_is_refused(models: Models):
    model = models("gemma4")
    prompt = two_images(model)
    with pytest.raises(ProtocolError, match="has no features"):
        prefill(stages_of(model), 1, replace(prompt, features={}), 64)


@pytest.mark.slow
def test_per_layer_embeddings_need_the_features_on_their_stage(models: Models):
    model = models("gemma4-e")
    with pytest.raises(ProtocolError, match="an image on a later stage"):
        prefill(stages_of(model, (1,)), 1, two_images(model), 64)
