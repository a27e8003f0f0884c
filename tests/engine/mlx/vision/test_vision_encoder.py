"""The vision encoder gives the tokens and features of mlx-vlm, and its card prices it."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import BadInput
from meshinfer.engine.mlx.cpu.library import KernelStatus
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.vision import tower
from meshinfer.engine.mlx.vision.encoder import MlxVisionEncoder
from meshinfer.models.formats.vision import VISION_FAMILIES
from meshinfer.parsers import pixel_process
from meshinfer.wire.images import Image
from tests.engine.mlx import vision_models
from tests.engine.mlx.gpu_path_kit import compilation, path
from tests.engine.mlx.vision_models import RECIPES, noise_image, reference_inputs, write_model

vlm_utils = pytest.importorskip("mlx_vlm.utils")

Models = Callable[[str], Path]
NAMES = [
    pytest.param(name, marks=() if name == "qwen3_5" else pytest.mark.slow)
    for name, recipe in RECIPES.items()
    if recipe.config["model_type"] in VISION_FAMILIES
]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    root = tmp_path_factory.mktemp("vision")
    return lambda name: root / name if (root / name).exists() else write_model(root / name, name)


def encoder_of(directory: Path, still_come: Callable[[], bool] = lambda: False) -> MlxVisionEncoder:
    return MlxVisionEncoder(directory, prepare_process(), still_come)


def finish(encoding: Generator[None, None, mx.array]) -> tuple[mx.array, int]:
    """The features, and how often it yielded."""
    yields = 0
    try:
        while True:
            next(encoding)
            yields += 1
    except StopIteration as end:
        return end.value, yields


def reference(directory: Path, name: str, image: Image, token_id: int) -> tuple[list[int], mx.array]:
    """mlx-vlm's ids and features, from the whole model in float32."""
    inputs = reference_inputs(directory, RECIPES[name].placeholder, [image])
    inputs.pop("attention_mask", None)
    model = vlm_utils.load_model(directory)
    model.set_dtype(mx.float32)
    found: Any = model.get_input_embeddings(**inputs)
    ids = inputs["input_ids"][0].tolist()
    features = found.inputs_embeds[0, mx.array([at for at, token in enumerate(ids) if token == token_id])]
    if name == "gemma3":
        features *= mx.array(features.shape[-1] ** 0.5, mx.bfloat16)
    deepstack = () if found.deepstack_visual_embeds is None else found.deepstack_visual_embeds
    return ids, mx.concatenate([features, *deepstack], axis=-1)


def assert_as_mlx_vlm(directory: Path, name: str, image: Image, encoder: MlxVisionEncoder) -> None:
    layout = encoder.layout(image.width, image.height)
    features, _ = finish(encoder.encode(image))
    ids, expected = reference(directory, name, image, layout.runs[0].token_id)
    assert list(layout.token_ids) == ids
    assert features.shape == expected.shape
    assert sum(run.tokens for run in layout.runs) == len(features)
    assert mx.abs(features - expected).max().item() < 1e-4 * mx.abs(expected).max().item()


def test_every_family_has_a_tiny_model():
    assert VISION_FAMILIES.keys() <= {recipe.config["model_type"] for recipe in RECIPES.values()}


@pytest.mark.parametrize("name", NAMES)
def test_layouts_and_features_are_those_of_mlx_vlm(models: Models, name: str):
    encoder = encoder_of(models(name))
    for size in (50, 30), (23, 90), (1, 1), (40, 3), (200, 150):
        assert_as_mlx_vlm(models(name), name, noise_image(*size), encoder)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_weights_of_half_precision_give_features_of_full_precision(name: str, tmp_path: Path):
    write_model(tmp_path, name, mx.bfloat16, bits=4)
    assert_as_mlx_vlm(tmp_path, name, noise_image(50, 30), encoder_of(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["idefics3", "qwen3_vl", "gemma4"])
def test_a_quantised_tower_works_with_and_without_the_cpu_kernels(name: str, tmp_path: Path, monkeypatch):
    def can_be_quantised(_path: str, module: Any) -> bool:
        return hasattr(module, "to_quantized") and module.weight.shape[-1] % 32 == 0

    monkeypatch.setattr(vision_models, "_can_be_quantised", can_be_quantised)
    write_model(tmp_path, name, mx.bfloat16, bits=4)
    for platform in prepare_process(), replace(prepare_process(), kernels=KernelStatus("")):
        assert_as_mlx_vlm(tmp_path, name, noise_image(50, 30), MlxVisionEncoder(tmp_path, platform))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_the_path_of_a_gpu_computes_in_half_precision(name: str, tmp_path: Path):
    image = noise_image(50, 30)
    expected, _ = finish(encoder_of(write_model(tmp_path, name, mx.bfloat16)).encode(image))
    with compilation(on=True), path(gpu=True):  # in the other order, compilation stays on
        encoder = MlxVisionEncoder(tmp_path, replace(prepare_process(), computes_float32=False))
        features, yields = finish(encoder.encode(image))
    assert (features.dtype, yields > 2) == (mx.bfloat16, True)
    assert mx.abs(features - expected).max() < 0.1 * mx.abs(expected).max()


@pytest.mark.parametrize("name", NAMES)
def test_attention_in_parts_yields_more_often(models: Models, name: str, monkeypatch: pytest.MonkeyPatch):
    encoder, image = encoder_of(models(name)), noise_image(50, 30)
    monkeypatch.setattr(pixel_process, "_SLICE_SECONDS", None)  # count only the yields of the tower
    whole, yields = finish(encoder.encode(image))
    monkeypatch.setattr(tower, "SCORES_AT_ONCE", 100)
    parts, more_yields = finish(encoder.encode(image))
    assert 2 < yields < more_yields
    assert mx.allclose(whole, parts, atol=1e-4)


def test_two_images_can_be_encoded_in_turns(models: Models, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pixel_process, "_SLICE_SECONDS", None)  # yield only in the tower
    encoder, images = encoder_of(models("qwen3_5")), [noise_image(50, 30), noise_image(30, 30)]
    first, second = map(encoder.encode, images)
    for each in first, second, first, second, first:
        next(each)
    for each, image in zip((first, second), images, strict=True):
        assert mx.array_equal(finish(each)[0], finish(encoder.encode(image))[0])


def test_runs_have_the_grid_of_m_rope(models: Models):
    (run,) = encoder_of(models("qwen3_5")).layout(48, 32).runs
    assert (run.start, run.tokens, run.columns, run.is_bidirectional) == (1, 24, 6, False)


def test_bad_images_are_refused(models: Models):
    encoder, image = encoder_of(models("qwen3_5")), noise_image(50, 30)
    with pytest.raises(BadInput, match="aspect ratio"):
        encoder.layout(1000, 2)
    with pytest.raises(BadInput, match="60000×60000"):
        encoder.layout(60_000, 60_000)
    with pytest.raises(BadInput, match="has 50×30"):
        finish(encoder.encode(replace(image, width=51)))
    with pytest.raises(BadInput, match="cannot be decoded"):
        finish(encoder.encode(replace(image, data=image.data[:200])))
    assert finish(encoder.encode(image))[0].shape == (24, 32)
