"""A conversation with images has the tokens that mlx-vlm's processor makes of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.api.dialect import GenerationInput
from meshinfer.api.images.parts import ImageSource
from meshinfer.api.prompting.prompts import tokenised_prompts
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.vision.encoder import MlxVisionEncoder
from meshinfer.text.model import TextModel
from meshinfer.wire.images import run_parts
from tests.engine.mlx.vision_models import END, RECIPES, VOCABULARY, noise_image, reference_inputs, write_model

pytest.importorskip("mlx_vlm")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:At least one mel filter")
@pytest.mark.parametrize("name", ["idefics3", "smolvlm", "qwen3_5", "gemma4", "gemma3", "mistral3", "deepseek_v41"])
def test_a_prompt_has_the_tokens_of_mlx_vlm(tmp_path: Path, name: str):
    encoder = MlxVisionEncoder(write_model(tmp_path, name), prepare_process(), lambda: False)
    images, source = [noise_image(40, 24), noise_image(24, 56)], ImageSource("", "")
    ask = GenerationInput(ModelId(name), messages=({"role": "user", "content": (source, "and\n", source, "?")},))
    laid_out = [(image, encoder.layout(image.width, image.height)) for image in images]

    (prompt,) = tokenised_prompts(ask, TextModel.load(tmp_path), VOCABULARY, 0, 2048, images=laid_out)

    ids, placeholder = list(prompt.token_ids), RECIPES[name].placeholder
    for part in run_parts(prompt.images, 0, len(ids)):
        ids[part.position : part.position + part.count] = [part.run.token_id] * part.count
    expected = reference_inputs(tmp_path, f"user: {placeholder}and\n{placeholder}?{END}assistant:", images)
    assert ids == expected["input_ids"][0].tolist()
