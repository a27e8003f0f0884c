"""Images on llama.cpp: stages give the logits of mtmd's own helper, split or not, and their KV caches stay usable."""

from __future__ import annotations

import ctypes
import hashlib
import io
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image as Pillow

from meshinfer.base.errors import BadInput, CorruptModel, MissingExtra, ProtocolError
from meshinfer.base.ids import ModelId
from meshinfer.engine.llama.library import lc, load_mtmd
from meshinfer.engine.llama.loading import cuts as llama_cuts
from meshinfer.engine.llama.loading.describe import describe
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.stored_pieces import StoredRanges
from meshinfer.parsers import pixel_process
from meshinfer.planning.model_card import TYPICAL_IMAGE_SIZE
from meshinfer.wire.images import Image, ImageLayout, ImageRun, PromptImage, place_image
from meshinfer.wire.steps import CacheOperation, StepControl
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.test_blocks import Stages, slow, text_of
from tests.engine.llama.tiny_projectors import FAMILIES, write_vision_model

BEFORE, BETWEEN, AFTER, FURTHER = text_of(1, 7), text_of(2, 3), text_of(3, 5), text_of(4, 3)
NEEDS_MTMD = pytest.mark.not_wine("the cross-compiled llama.cpp has no mtmd")


def noise(seed: int, width: int, height: int) -> Image:
    file = io.BytesIO()
    Pillow.fromarray(np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)).save(file, "PNG")
    return Image(hashlib.sha256(file.getvalue()).digest(), width, height, file.getvalue())


PICTURES = noise(1, 56, 40), noise(2, 24, 64)


def encoded(encoder: Any, image: Image) -> tuple[Any, int]:
    """The features, and how often the encoder has yielded."""
    steps, yields = encoder.encode(image), 0
    try:
        while True:
            next(steps)
            yields += 1
    except StopIteration as end:
        return end.value, yields


@dataclass
class Prompt:
    ids: list[int]
    images: list[PromptImage]

    @classmethod
    def of(cls, stages: Stages, pictures: Sequence[Image] = PICTURES) -> Prompt:
        """Text around two images. The first stage gets their features."""
        first, prompt = stages.stages[0], cls(list(BEFORE), [])
        assert first.vision
        for picture, text in zip(pictures, (BETWEEN, AFTER), strict=True):
            first.image_features[picture.digest], _ = encoded(first.vision, picture)
            prompt.add(picture.digest, first.vision.layout(picture.width, picture.height), text)
        return prompt

    def add(self, digest: bytes, layout: ImageLayout, text: Sequence[int]) -> None:
        ids, placed = place_image(digest, layout, len(self.ids))
        self.ids += [*ids, *text]
        self.images.append(placed)

    def logits(self, stages: Stages, session: int = 1, ends: Sequence[int] = ()) -> Any:
        """Of the prompt's last token and of `FURTHER`. Its steps end at `ends` too."""
        if session not in stages.lengths:
            stages.start(session, images=self.images)
        for end in (*ends, len(self.ids) - 1):
            stages.run(session, self.ids[stages.lengths[session] : end])
        return stages.logits(session, [self.ids[-1], *FURTHER])


def logits_of_mtmd(directory: Path) -> Any:
    """The same as `Prompt.logits`, with none of the engine's code."""
    mtmd, found = load_mtmd(), list[Any]()
    model = lc.llama_model_load_from_file(bytes(directory / "model.gguf"), lc.llama_model_default_params())
    parameters, settings = lc.llama_context_default_params(), mtmd.mtmd_context_params_default()
    parameters.n_threads = parameters.n_threads_batch = settings.n_threads = 1
    parameters.n_ctx, parameters.type_k, parameters.type_v = 1024, lc.GGML_TYPE_F32, lc.GGML_TYPE_F32
    parameters.flash_attn_type, settings.warmup = lc.LLAMA_FLASH_ATTN_TYPE_DISABLED, False
    context = lc.llama_init_from_model(model, parameters)
    encoder = mtmd.mtmd_init_from_file(bytes(directory / "mmproj.gguf"), model, settings)
    size, position = lc.llama_vocab_n_tokens(lc.llama_model_get_vocab(model)), ctypes.c_int32()

    def add_text(ids: Sequence[int]) -> None:
        tokens = (ctypes.c_int32 * len(ids))(*ids)
        batch = lc.llama_batch_get_one(tokens, len(ids))
        batch.pos = (ctypes.c_int32 * len(ids))(*range(position.value, position.value + len(ids)))
        assert lc.llama_decode(context, batch) == 0
        position.value += len(ids)
        found.append(np.ctypeslib.as_array(lc.llama_get_logits_ith(context, -1), (size,)).copy())

    add_text(BEFORE)
    for picture, text in zip(PICTURES, (BETWEEN, AFTER), strict=True):
        pixels, chunks = Pillow.open(io.BytesIO(picture.data)).tobytes(), mtmd.mtmd_input_chunks_init()
        bitmap = mtmd.mtmd_bitmap_init(
            picture.width, picture.height, ctypes.cast(ctypes.c_char_p(pixels), ctypes.POINTER(ctypes.c_uint8))
        )
        marker = mtmd.mtmd_input_text(mtmd.mtmd_default_marker(), len(mtmd.mtmd_default_marker()), False, True)
        assert mtmd.mtmd_tokenize(encoder, chunks, ctypes.byref(marker), (ctypes.c_void_p * 1)(bitmap), 1) == 0
        assert not mtmd.mtmd_helper_eval_chunks(
            encoder, context, chunks, position, 0, 512, False, ctypes.byref(position)
        )
        mtmd.mtmd_input_chunks_free(chunks)
        mtmd.mtmd_bitmap_free(bitmap)
        add_text(text)
    for token in FURTHER:
        add_text([token])
    mtmd.mtmd_free(encoder)
    lc.llama_free(context)
    lc.llama_model_free(model)
    return np.stack(found[-1 - len(FURTHER) :])


def stages_of(directory: Path, cuts: Sequence[int] = ()) -> Stages:
    return Stages(directory, cuts, "f32", vision=True)


def all_cuts(directory: Path) -> list[int]:
    return list(llama_cuts.legal_cuts(read_header(directory / "model.gguf")))


def assert_close(found: Any, expected: Any) -> None:
    np.testing.assert_allclose(found, expected, atol=2e-3 * expected.std())


@pytest.mark.ci
@pytest.mark.parametrize("family", [name if name == "qwen35" else slow(name) for name in FAMILIES])
@NEEDS_MTMD
def test_stages_give_the_logits_of_mtmd_split_or_not(family: str, tmp_path: Path):
    write_vision_model(family, tmp_path)
    whole, split = stages_of(tmp_path), stages_of(tmp_path, all_cuts(tmp_path))
    expected = Prompt.of(whole).logits(whole)
    assert_close(expected, logits_of_mtmd(tmp_path))
    assert len(split.stages) > 2
    np.testing.assert_array_equal(Prompt.of(split).logits(split), expected)
    other = Prompt.of(whole, (noise(3, 56, 40), PICTURES[1])).logits(whole, 2)
    assert np.abs(other - expected).max() > 0.01 * expected.std()


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["bailingmoe3", "cohere2", "cohere2moe", "deepseek2", "deepseek41", "dots3note", "exaone4", "gemma3n", "gemma4+e4b", "gemma4+moe", "glm4", "glm4moe", "glm5-next", "granite", "inkling2", "kimi-k3", "lfm2", "lfm3", "llama4", "mimo2", "minimax-m3", "mistral3", "mistral4", "muse-glimmer", "nemotron_h", "nemotron_h_moe", "paddleocr", "phi3", "qwen2", "qwen2vl", "qwen3", "qwen35moe", "qwen3vlmoe", "qwen4exp", "step35"])  # fmt: skip
def test_other_architectures_take_features_at_every_cut(recipe: str, tmp_path: Path):
    keys = {"rope.dimension_sections": [4, 2, 2, 0]} if recipe in ("glm4", "glm4moe") else {}
    write_gguf_model(recipe, tmp_path, keys=keys)
    width, found = llama_cuts.input_width(read_header(tmp_path / "model.gguf")), list[Any]()
    for cuts, seed in (((), 1), (all_cuts(tmp_path), 1), ((), 2)):
        stages, prompt = stages_of(tmp_path, cuts), Prompt(list(BEFORE), [])
        has_grid = lc.llama_model_rope_type(stages.models[0]) in (lc.LLAMA_ROPE_TYPE_MROPE, lc.LLAMA_ROPE_TYPE_IMROPE)
        prompt.add(bytes(32), ImageLayout((0,) * 12, (ImageRun(0, 12, 0, 4 * has_grid),)), AFTER)
        stages.stages[0].image_features[bytes(32)] = np.random.default_rng(seed).standard_normal(
            (12, width), np.float32
        )
        found.append(prompt.logits(stages))
    np.testing.assert_array_equal(found[1], found[0])
    assert not np.array_equal(found[2], found[0])


@NEEDS_MTMD
def test_a_cache_with_mrope_is_cut_and_continued_within_an_image(tmp_path: Path):
    stages = stages_of(write_vision_model("qwen3vl", tmp_path), (3,))
    prompt = Prompt.of(stages)
    expected, inside = prompt.logits(stages), prompt.images[0].start + 10
    for stage in stages.stages:
        stage.truncate(1, inside)
    stages.lengths[1] = inside
    assert_close(prompt.logits(stages, ends=[inside + 3]), expected)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen35", "gemma4", "qwen3vl"])
def test_blocks_with_images_are_restored_under_other_cuts(family: str, tmp_path: Path):
    write_vision_model(family, tmp_path)
    whole, split = stages_of(tmp_path), stages_of(tmp_path, all_cuts(tmp_path)[:1])
    prompt = Prompt.of(whole)
    end = len(prompt.ids) - 3
    whole.start(1, images=prompt.images)
    whole.run(1, prompt.ids[:end])
    split.restore(1, whole.export(1, prompt.ids[:end]), prompt.images)
    assert_close(prompt.logits(split), prompt.logits(whole))


@pytest.mark.ci
@NEEDS_MTMD
def test_sessions_with_and_without_images_decode_in_one_batch(tmp_path: Path):
    stages = stages_of(write_vision_model("qwen3vl", tmp_path), (3,))
    prompt, text_only = Prompt.of(stages), Stages(tmp_path, (), "f32")
    stages.start(2, images=prompt.images)
    for each, session, ids in ((stages, 2, prompt.ids[:-1]), (stages, 1, BEFORE), (text_only, 1, BEFORE)):
        each.run(session, ids)
    together = stages.decode({2: prompt.ids[-1], 1: 5})
    alone = stages_of(tmp_path)
    assert_close(together, np.stack([Prompt.of(alone).logits(alone)[0], text_only.logits(1, [5])[0]]))


@pytest.mark.slow
def test_accepted_draft_tokens_run_again_at_their_positions_after_an_image(tmp_path: Path):
    stages = stages_of(write_vision_model("qwen35", tmp_path))
    (stage,), prompt = stages.stages, Prompt.of(stages)
    stages.start(1, images=prompt.images)
    stages.run(1, prompt.ids[:-1])
    end, lengths = len(prompt.ids), {1: len(prompt.ids) + 3}
    draft = StepControl(cache=1, rows=((1, end - 1, 4),), samples=True)
    stage.forward(draft, stage.token_array([[prompt.ids[-1], FURTHER[0], 9, 9]]), ())
    stage.detach(StepControl(operations=(CacheOperation("trim", 1, rows=(2,)),)), lengths, ())
    stages.lengths = lengths
    assert_close(stages.logits(1, FURTHER[1:]), logits_of_mtmd(tmp_path)[2:])


@pytest.mark.slow
def test_a_step_with_a_part_of_a_bidirectional_run_is_refused(tmp_path: Path):
    stages = stages_of(write_vision_model("gemma3", tmp_path))
    prompt = Prompt.of(stages)
    with pytest.raises(ProtocolError, match="bidirectional"):
        prompt.logits(stages, ends=[prompt.images[0].start + 5])


@NEEDS_MTMD
def test_the_encoder_pauses_after_each_layer_and_can_be_stopped_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pixel_process, "_SLICE_SECONDS", None)  # yield only in the encoder
    encoder = stages_of(write_vision_model("qwen35", tmp_path)).stages[0].vision
    assert encoder
    features, yields = encoded(encoder, PICTURES[0])
    assert yields > 3
    stopped = encoder.encode(PICTURES[1])
    next(stopped)
    next(stopped)
    assert encoder.layout(56, 40).runs[0].tokens == len(features)
    stopped.close()
    np.testing.assert_array_equal(encoded(encoder, PICTURES[0])[0], features)
    for wrong in (replace(PICTURES[0], width=57), replace(PICTURES[0], data=PICTURES[0].data[:200])):
        with pytest.raises(BadInput, match="an image"):
            encoded(encoder, wrong)


@NEEDS_MTMD
def test_a_projector_that_has_not_arrived_is_not_loaded(tmp_path: Path):
    encoder = stages_of(write_vision_model("idefics3", tmp_path)).stages[0].vision
    StoredRanges({"model.gguf": [(0, 2**40)]}).write(tmp_path, tmp_path / "new")
    assert encoder
    with pytest.raises(CorruptModel, match=r"mmproj\.gguf has no data"):
        encoder.layout(10, 10)


@pytest.mark.parametrize("family", [name if name == "gemma4" else slow(name) for name in FAMILIES])
@NEEDS_MTMD
def test_the_card_predicts_the_tokens_and_bounds_them(family: str, tmp_path: Path):
    card, _ = describe(write_vision_model(family, tmp_path), ModelId("tiny/model"))
    encoder = stages_of(tmp_path).stages[0].vision
    assert card.vision
    assert encoder
    tokens = sum(run.tokens for run in encoder.layout(*TYPICAL_IMAGE_SIZE).runs)
    assert card.vision.image_tokens == pytest.approx(tokens, rel=0.1)
    assert card.vision.first_layers == FAMILIES[family].deepstack + 1
    for size in ((1, 1), (1, 2048), (28_000, 140), (2048, 2048)):
        assert all(0 < run.tokens <= (card.vision.longest_run or 4096) for run in encoder.layout(*size).runs)
    with pytest.raises(BadInput, match="no image of 65536"):
        encoder.layout(65536, 1)


@pytest.mark.slow
def test_an_epoch_can_add_and_drop_the_encoder(tmp_path: Path):
    stages, expected = Stages(write_vision_model("qwen35", tmp_path), (), "f32"), logits_of_mtmd(tmp_path)
    (stage,) = stages.stages
    for session, vision in enumerate((True, False, True), 1):
        stage.keep_sessions()
        stage.set_vision(replace(stages.load, placement=replace(stages.load.placement, vision=vision)))
        stage.resize(2, 512)
        assert (stage.vision is not None) == vision
        if vision:
            assert_close(Prompt.of(stages).logits(stages, session), expected)


def test_a_build_without_mtmd_names_the_remedy(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "llama_cpp.mtmd_cpp", None)
    with pytest.raises(MissingExtra, match=r"without mtmd.*meshinfer engine install"):
        load_mtmd.__wrapped__()
