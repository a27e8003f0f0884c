"""The scheduler with images, on the exact engine. That asserts that no step divides a bidirectional run."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_images import ExactEncoder, exact_image, exact_prompt
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.pipeline.vision.feature_cache import LEAST_BYTES, FeatureCache
from meshinfer.pipeline.vision.image_positions import LEAST_HIT_TOKENS
from meshinfer.wire.frames import Frame
from meshinfer.wire.images import FIRST_IMAGE_ID, MAX_BIDIRECTIONAL_TOKENS, Image
from meshinfer.wire.records import RUNNER_RECORDS, ImageFile, ImageWanted, OpenSession, Sampling, SessionFailed
from meshinfer.wire.steps import SessionStart, StepControl
from tests import slow_except
from tests.pipeline.caching.test_disk_lookup import BOTH, StoringPipeline, tamper
from tests.pipeline.resume_kit import Loss, wanted

TEXT = tuple(range(100))
CAT, DOG = exact_image(b"cat"), exact_image(b"dog")
WHOLE = exact_image(b"whole", 301, 1)
"""One bidirectional run, which is longer than the largest step of text."""
Parts = Sequence[Sequence[int] | Image]


class ImagePipeline(StoringPipeline):
    """An origin's files arrive when the first stage has nothing else to do."""

    def __init__(self, *, is_recurrent: bool = False, context_tokens: int = 4096, draft: str = "") -> None:
        self.files: dict[bytes, Image] = {}
        self.sent: list[Image] = []
        self.encoded: list[Image] = []
        self.failures: list[SessionFailed] = []
        self._numbers = itertools.count(1)
        super().__init__(is_recurrent=is_recurrent)
        placement = replace(self.load.placement, vision=True, context_tokens=context_tokens)
        self.load = replace(self.load, placement=placement, draft_path=draft)
        self.stages = [self.new_stage(seat) for seat in range(3)]

    def new_stage(self, seat: int) -> Any:
        stage = super().new_stage(seat)
        context = self.load.placement.context_tokens
        stage.set_limits(max_rows=2, max_tokens=max_step_tokens(self.load), context_tokens=context, snapshots=8)
        if stage.vision:
            stage.vision = ExactEncoder(lambda image, index: None if index else self.encoded.append(image))
        return stage

    def record(self, *parts: Sequence[int] | Image, count: int = 4, **options: Any) -> OpenSession:
        self.files |= {part.digest: part for part in parts if isinstance(part, Image)}
        ids, images = exact_prompt(*parts)
        record = wanted(next(self._numbers), ids, count, Sampling(seed=7, repetition_penalty=1.1))
        return replace(record, epoch=self.load.epoch, images=images, **options)

    def check(self, *records: OpenSession) -> int:
        """Check the responses. Returns the cached tokens of the first."""
        self.log.clear()
        assert self.run(records) == [list(exact_answer(each.token_ids, 7, each.max_new_tokens)) for each in records]
        return self.origin.cached[records[0].session_id]

    def _link(self, origin: Any) -> None:
        super()._link(origin)
        asked: list[ImageWanted] = []

        def send(frame: Frame) -> bool:
            record = RUNNER_RECORDS.decode(frame.control)
            if isinstance(record, ImageWanted):
                asked.append(record)
            elif isinstance(record, SessionFailed):
                self.failures.append(record)
            return True

        def wait(_seconds: float) -> bool:
            record = asked.pop(0)
            self.sent.append(self.files[record.digest])
            self.head.images.arrived(ImageFile(record.session_id, self.sent[-1]), origin)
            return True

        origin.send = send
        self.head = FirstStage(self.load, self.stages[0], self._run_step, wait, self.clock)


def test_an_encoder_gets_the_cache_salt():
    salts: list[str | None] = []

    class Salted(ExactEncoder):
        def encode(self, image: Image, cache_salt: str = "") -> Any:
            salts.append(cache_salt)
            return super().encode(image)

    pipeline = ImagePipeline()
    pipeline.stages[0].vision = Salted()
    pipeline.check(pipeline.record(TEXT, CAT, TEXT, cache_salt="guest"))
    assert salts == ["guest"]


@BOTH
def test_a_second_turn_neither_sends_nor_encodes_its_image(is_recurrent: bool):
    pipeline = ImagePipeline(is_recurrent=is_recurrent)
    first = pipeline.record(TEXT, CAT, WHOLE, TEXT)
    pipeline.check(first)
    pipeline.stages[0].feature_cache.forget_all()
    assert pipeline.check(pipeline.record(TEXT, CAT, WHOLE, TEXT, TEXT, DOG, TEXT)) >= len(first.token_ids) - 1
    assert pipeline.sent == pipeline.encoded == [CAT, WHOLE, DOG]


def test_only_a_bidirectional_run_exceeds_the_chunk_size():
    pipeline = ImagePipeline()
    pipeline.check(pipeline.record(TEXT, WHOLE, exact_image(b"causal", 300, 1), TEXT))
    assert [(position, count) for step in pipeline.log for _, position, count in step.rows if count > 128] == [
        (101, 301)
    ]


@pytest.mark.parametrize(("victim", "times"), [(0, 2), (1, 1), (2, 1)])
def test_only_a_new_first_stage_encodes_again(victim: int, times: int):
    pipeline = ImagePipeline()
    pipeline.losses = {10: Loss(10, victim, 0)}
    pipeline.check(pipeline.record(TEXT, WHOLE, TEXT, count=20, shares_caches=False))
    assert pipeline.load.epoch == 2
    assert pipeline.sent == pipeline.encoded == [WHOLE] * times


@pytest.mark.parametrize(
    ("width", "stored", "cached"),
    [(300, LEAST_HIT_TOKENS - 1, 0), (300, LEAST_HIT_TOKENS, LEAST_HIT_TOKENS), (301, 300, 0), (301, 301, 301)],
)
@pytest.mark.parametrize("where", ["memory", "disk"])
def test_a_hit_ends_neither_early_in_a_run_nor_in_a_bidirectional_one(width: int, stored: int, cached: int, where: str):
    pipeline, start = ImagePipeline(), len(TEXT) + 1
    record = pipeline.record(TEXT, exact_image(b"", width, 1), TEXT)
    if where == "disk":
        pipeline.put(*[[start + stored]] * 3, tokens=record.token_ids)
    else:
        pipeline.check(record)
        for stage in pipeline.stages:
            stage.sessions.entries[0].shorten(start + stored)
    assert pipeline.check(record) == start + cached


def test_a_private_session_neither_uses_nor_leaves_features():
    pipeline = ImagePipeline()
    pipeline.check(pipeline.record(CAT, TEXT))
    pipeline.check(pipeline.record(DOG, CAT, TEXT, shares_caches=False))
    assert pipeline.encoded == [CAT, DOG, CAT]
    assert DOG.digest not in pipeline.stages[0].image_features


def test_clearing_drops_features_and_those_of_running_sessions_later():
    pipeline = ImagePipeline()
    pipeline.check(pipeline.record(CAT, TEXT))

    def clear(control: StepControl) -> StepControl:
        if pipeline.encoded[-1] == WHOLE:
            pipeline.head.images.forget_all()
        return control

    pipeline.meddle = clear
    pipeline.check(pipeline.record(WHOLE, DOG, TEXT))
    assert pipeline.encoded == [CAT, WHOLE, DOG]
    assert pipeline.stages[0].image_features == {}


def test_features_take_the_memory_of_two_images():
    features: dict[bytes, Any] = {}
    cache, large = FeatureCache(features), np.broadcast_to(np.int8(0), LEAST_BYTES)
    first, second, third = exact_prompt(CAT, DOG, WHOLE)[1]
    cache.add(1, first, large, is_shared=True)
    cache.add(2, second, large, is_shared=True)
    assert not cache.has_room
    cache.hold(2, None)
    assert cache.has_room
    cache.make_room()
    cache.add(2, third, large, is_shared=True)
    assert [*features] == [CAT.digest, WHOLE.digest]


def changed(record: OpenSession, position: int, token_id: int) -> OpenSession:
    return replace(record, token_ids=(*record.token_ids[:position], token_id, *record.token_ids[position + 1 :]))


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda record: changed(record, 5, FIRST_IMAGE_ID), "has other ids"),
        (lambda record: changed(record, 50, 2**31 - 1), "ids of the vocabulary"),
        (lambda record: replace(record, token_ids=record.token_ids[:42]), "text after the last"),
        (lambda record: replace(record, images=record.images * 2), "images in order"),
    ],
)
def test_a_prompt_that_contradicts_its_images_is_refused(change: Callable[[OpenSession], OpenSession], text: str):
    pipeline = ImagePipeline()
    assert pipeline.run([change(pipeline.record(CAT, TEXT))]) == [[]]
    assert [(each.code, text in each.what) for each in pipeline.failures] == [("bad_input", True)]


def test_a_bidirectional_run_beyond_the_limit_is_refused():
    pipeline = ImagePipeline()
    assert pipeline.run([pipeline.record(exact_image(b"", MAX_BIDIRECTIONAL_TOKENS + 1, 1), TEXT)]) == [[]]
    assert "at most 1280" in pipeline.failures[0].what


@pytest.mark.parametrize("file", [replace(CAT, data=DOG.data), replace(CAT, height=1)], ids=["content", "size"])
def test_another_file_than_the_prompt_names_fails_only_its_session(file: Image):
    pipeline = ImagePipeline()
    records = pipeline.record(CAT, TEXT), pipeline.record(DOG, TEXT)
    pipeline.files[CAT.digest] = file
    assert [len(tokens) for tokens in pipeline.run(records)] == [0, 4]
    assert ([each.code for each in pipeline.failures], pipeline.encoded) == (["bad_input"], [DOG])


@pytest.mark.parametrize(("error", "code"), [(MemoryError, "out_of_memory"), (ValueError, "internal")])
def test_an_error_of_the_encoder_fails_only_its_session(error: type[Exception], code: str):
    def compute(image: Image, index: int) -> None:
        if (image, index) == (CAT, 1):
            raise error

    pipeline = ImagePipeline()
    pipeline.stages[0].vision = ExactEncoder(compute)
    assert [len(tokens) for tokens in pipeline.run([pipeline.record(CAT, TEXT), pipeline.record(DOG, TEXT)])] == [0, 4]
    assert [each.code for each in pipeline.failures] == [code]


@pytest.mark.parametrize(
    ("position", "count", "shift", "text"),
    [
        (0, 200, 0, "part of the image"),
        (5, 200, 0, "part of the image"),
        (0, 1, 1, "vocabulary"),
        (1, 301, 1, "its own"),
    ],
)
def test_a_later_stage_refuses_image_ids_out_of_place(position: int, count: int, shift: int, text: str):
    pipeline = ImagePipeline()
    stage, record = pipeline.stages[1], pipeline.record(WHOLE, TEXT)
    stage.vocab_size = 1000
    start = SessionStart(1, record.session_id, "origin", 403, 0, 4, (), record.sampling, images=record.images)
    ids = stage.to_tensors([stage.token_array([record.token_ids[position + shift :][:count]])])
    with pytest.raises(ProtocolError, match=text):
        stage.accept(StepControl(cache=1, rows=((1, position, count),), started=(start,)), ids)


def test_prompt_lookup_drafts_no_image_id():
    lookup = PromptLookup(exact_prompt(TEXT[:9], CAT, TEXT[:5])[0])
    lookup.extend(TEXT[5:8])
    assert lookup.guess() == [8, 250]


@pytest.mark.parametrize("seed", slow_except(range(100), range(4)))
def test_responses_are_exact_despite_losses_preemption_and_damaged_blocks(seed: int):
    rng = random.Random(seed)
    pipeline = ImagePipeline(is_recurrent=seed % 2 == 1, context_tokens=700, draft="draft" * (seed % 3 == 0))
    images = [exact_image(b"", rng.randrange(1, 100), rng.randrange(1, 4)) for _ in range(3)]
    choices: Parts = (*images, WHOLE, TEXT, TEXT[:3], TEXT[:40])
    common = rng.choices(choices, k=2)

    def lose_midway(control: StepControl) -> StepControl:
        if rng.random() < 0.01:
            raise PipelineBroken("activations", rng.randrange(3), "lost")
        return control

    pipeline.meddle = lose_midway
    for _ in range(3):
        prompts = [(*common[: rng.randrange(3)], *rng.choices(choices, k=2), (1,)) for _ in range(3)]
        records = [pipeline.record(*parts, count=30, shares_caches=rng.random() < 0.8) for parts in prompts]
        if not pipeline.is_recurrent:
            ids = records[0].token_ids
            pipeline.put(*([rng.randrange(1, len(ids) + 1)] for _ in range(3)), tokens=ids)
            tamper(rng.choice(pipeline.stages), rng.choice((128, 256, 384)))
        pipeline.check(*records)
    assert pipeline.failures == []
