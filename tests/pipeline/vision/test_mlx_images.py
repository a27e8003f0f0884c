"""Sessions with images on real schedulers, MLX stages and vision encoders answer with the greedy tokens of mlx-vlm."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.engine.mlx.drafting.mtp_head import MlxMtpHead
from meshinfer.engine.mlx.drafting.mtp_layers import open_head
from meshinfer.engine.mlx.loading.loader import open_model
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.wire.frames import Frame
from meshinfer.wire.images import Image
from meshinfer.wire.records import (
    RUNNER_RECORDS,
    DraftCounts,
    ImageFile,
    ImageWanted,
    OpenSession,
    PromptOutline,
    Sampling,
    Token,
)
from tests.engine.block_kit import export_chain, import_chain
from tests.engine.mlx import gpu_path_kit
from tests.engine.mlx.image_prompts import TEXT_TOKENS, Prompt, Reference
from tests.engine.mlx.mtp_kit import write_checkpoint
from tests.engine.mlx.vision_models import VOCABULARY, noise_image, write_model
from tests.pipeline import resume_kit
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted

pytest.importorskip("mlx_vlm")
pytestmark = pytest.mark.slow

WIDE, TALL = noise_image(56, 24), noise_image(24, 40, seed=1)
FILES = {image.digest: image for image in (WIDE, TALL)}
QUESTION = "Here is a picture: ", WIDE, "What is in it?"
COUNT = 10
GREEDY = Sampling(0, temperature=0, logit_bias=tuple((token, -100.0) for token in range(TEXT_TOKENS, VOCABULARY)))


@pytest.fixture(scope="module", params=["qwen3_5", "gemma4"])
def reference(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Reference:
    return Reference(write_model(tmp_path_factory.mktemp(request.param), request.param), request.param)


@pytest.fixture
def model(reference: Reference, monkeypatch: pytest.MonkeyPatch) -> Reference:
    """The kits run this model, and each stage has its vision encoder."""
    for kit in (resume_kit, gpu_path_kit):
        monkeypatch.setattr(kit, "sharp_model", lambda _name: open_model(reference.directory)[0])
        monkeypatch.setattr(kit, "VOCABULARY", VOCABULARY)
    monkeypatch.setattr(MlxStage, "vision", reference.encoder)
    return reference


def file_for(frame: Frame) -> ImageFile | None:
    record = RUNNER_RECORDS.decode(frame.control, 1 << 20)
    return ImageFile(record.session_id, FILES[record.digest]) if isinstance(record, ImageWanted) else None


class Pipeline(FragilePipeline):
    """Its origin sends the files that the first stage asks for."""

    def _link(self, origin: Any) -> None:
        def send(frame: Frame) -> bool:
            if file := file_for(frame):
                self.head.images.arrived(file, origin)
            return True

        origin.send = send
        super()._link(origin)


class Instance(gpu_path_kit.Instance):
    @property
    def drafts(self) -> DraftCounts:
        return sum((each.drafts for each in self.records if isinstance(each, Token) and each.drafts), DraftCounts())

    def _hear(self, frame: Frame) -> None:
        if file := file_for(frame):
            self.send(file)
        super()._hear(frame)


def session(number: int, prompt: Prompt, count: int = COUNT, **options: Any) -> OpenSession:
    return replace(wanted(number, prompt.ids, count, GREEDY), images=prompt.images, **options)


def assert_greedy(model: Reference, prompts: list[Prompt], answers: list[list[int]]) -> None:
    assert answers == [model.greedy(prompt, answer) for prompt, answer in zip(prompts, answers, strict=True)]
    assert min(map(len, answers)) >= COUNT


@pytest.mark.parametrize("loss", [None, Loss(4, 0, 1), Loss(16, 0, 1), Loss(16, 1, 2), Loss(19, 2, 3)])
def test_sessions_survive_the_loss_of_any_stage(model: Reference, loss: Loss | None):
    prompts = [model.prompt(*QUESTION), model.prompt("No picture."), model.prompt(TALL, " and ", WIDE, "?")]
    pipeline = Pipeline("", [loss] if loss else [])
    assert_greedy(model, prompts, pipeline.run([session(number, each) for number, each in enumerate(prompts, 1)]))
    assert pipeline.load.epoch == 1 + bool(loss)


def test_a_branch_continues_from_a_snapshot_after_an_image(model: Reference):
    first, second = (model.prompt(*QUESTION, *rest) for rest in (("Be brief, please.",), ("And in ", TALL, "?")))
    shared, pipeline = len(model.prompt(*QUESTION).ids), Pipeline("")
    pipeline.run([session(1, first, outline=PromptOutline(turns=(shared,)))])
    assert_greedy(model, [second], pipeline.run([session(2, second)]))
    assert list(pipeline.origin.cached.values()) == [shared]


def test_new_stages_continue_from_blocks_without_the_image(model: Reference, monkeypatch: pytest.MonkeyPatch):
    prompt, source, target = model.prompt(*QUESTION), Pipeline("", is_whole=True), Pipeline("")
    (begun,) = source.run([session(1, prompt)])
    cached = [*prompt.ids, *begun[:-1]]
    import_chain(target.stages, target.edges, export_chain(source.stages, cached), cached)
    monkeypatch.delitem(FILES, WIDE.digest)
    (rest,) = target.run([session(2, replace(prompt, ids=[*prompt.ids, *begun]))])
    assert_greedy(model, [prompt], [begun + rest])
    assert list(target.origin.cached.values()) == [len(cached)]


@gpu_path_kit.on_a_cpu
def test_steps_run_ahead_after_an_image(model: Reference):
    prompts, instance = [model.prompt(*QUESTION), model.prompt(TALL, "?")], Instance("", [True])
    records = [session(number, each, 20, guesses=False) for number, each in enumerate(prompts, 1)]
    instance.open(*records)
    instance.work(until=lambda: min(len(instance.tokens(record)) for record in records) == 3)
    batch = instance.steppers[0].caches.of_session(1)
    assert (batch.rows, batch.ahead is not None) == (2, True)
    instance.work()
    assert_greedy(model, prompts, [instance.tokens(record) for record in records])


@pytest.mark.parametrize("gpu", [False, True])
def test_a_draft_model_drafts_after_an_image(model: Reference, gpu: bool, monkeypatch: pytest.MonkeyPatch):
    fix_draft_length(monkeypatch, 3)
    prompt, instance = model.prompt(*QUESTION), Instance("", [gpu])
    instance.use_draft(open_model(model.directory)[0])
    assert_greedy(model, [prompt], instance.run(session(1, prompt, 30)))
    assert instance.drafts.proposed > instance.drafts.accepted, "the draft model cannot see the image"


@pytest.mark.parametrize("reference", ["qwen3_5"], indirect=True)
def test_an_mtp_head_drafts_after_an_image(model: Reference, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    prompt, directory = (
        model.prompt(*QUESTION),
        write_checkpoint(tmp_path, "qwen3_5", predicts=True, vocab_size=VOCABULARY),
    )

    def encode(image: Image) -> Generator[None, None, mx.array]:
        yield
        return mx.tile(prompt.features[image.digest], 2)  # this model is twice as wide

    monkeypatch.setattr(model.encoder, "encode", encode)
    monkeypatch.setattr(gpu_path_kit, "sharp_model", lambda _name: open_model(directory)[0])
    fix_draft_length(monkeypatch, 3)
    instance, layers = Instance("", [False, False]), open_head(directory)
    assert layers is not None
    instance.steppers[-1].mtp = MlxMtpHead(layers, instance.steppers[-1].stage, VOCABULARY)
    instance._load = replace(instance._load, placement=replace(instance._load.placement, mtp=True))
    instance._link()
    assert instance.run(session(1, prompt, 30)) == Instance("", [False]).run(session(1, prompt, 30, guesses=False))
    assert instance.drafts.proposed_by_mtp > 0
