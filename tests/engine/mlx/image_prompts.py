"""Prompts with images for tiny models, and mlx-vlm's logits for them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx_lm.models.base import create_causal_mask

from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.vision.encoder import MlxVisionEncoder
from meshinfer.wire.images import Image, PromptImage, place_image
from tests.engine.mlx.vision_models import RECIPES, reference_inputs

TEXT_TOKENS = 256
"""mlx-vlm would take a later token in an answer for a part of an image."""


@dataclass(frozen=True)
class Prompt:
    ids: list[int]
    images: tuple[PromptImage, ...]
    features: dict[bytes, mx.array]
    inputs: dict[str, Any]
    """For mlx-vlm."""


class Reference:
    """A model in mlx-vlm alone. The ids and features of its prompts come from our vision encoder."""

    def __init__(self, directory: Path, name: str) -> None:
        from mlx_vlm.utils import load_model

        self.directory, self._name = directory, name
        self.encoder = MlxVisionEncoder(directory, prepare_process())
        self.model: Any = load_model(directory)
        self.model.set_dtype(mx.float32)
        if name == "gemma4":
            _keep_global_layers_causal(self.model.language_model.model)

    def prompt(self, *pieces: str | Image) -> Prompt:
        pictures = [piece for piece in pieces if isinstance(piece, Image)]
        text = "".join(piece if isinstance(piece, str) else RECIPES[self._name].placeholder for piece in pieces)
        inputs = reference_inputs(self.directory, text, pictures)
        inputs.pop("attention_mask", None)
        ids, images, at = inputs["input_ids"][0].tolist(), [], 0
        for picture in pictures:
            layout = self.encoder.layout(picture.width, picture.height)
            count = len(layout.token_ids)
            at = next(at for at in range(at, len(ids)) if tuple(ids[at : at + count]) == layout.token_ids)
            ids[at : at + count], image = place_image(picture.digest, layout, at)
            images.append(image)
        return Prompt(ids, tuple(images), {picture.digest: self._features(picture) for picture in pictures}, inputs)

    def _features(self, image: Image) -> mx.array:
        slices = self.encoder.encode(image)
        try:
            while True:
                next(slices)
        except StopIteration as end:
            return end.value

    def logits(self, prompt: Prompt, further: Sequence[int]) -> mx.array:
        """[1 + len(further), vocabulary]: after the prompt, and after each further token. All run in one step."""
        inputs, more = dict(prompt.inputs), mx.array([list(further)], mx.int32)
        ids = mx.concatenate([inputs.pop("input_ids"), more], axis=1)
        for name in inputs.keys() & {"mm_token_type_ids", "token_type_ids"}:
            inputs[name] = mx.concatenate([mx.array(inputs[name]), mx.zeros_like(more)], axis=1)
        language = self.model.language_model
        if hasattr(language, "_position_ids"):  # those of the previous call
            language._position_ids = language._rope_deltas = None
        outputs = self.model(ids, inputs.pop("pixel_values", None), mask=None, **inputs)
        return outputs.logits[0, len(prompt.ids) - 1 :]

    def greedy(self, prompt: Prompt, answer: Sequence[int]) -> list[int]:
        """The likeliest text token in the place of each token of `answer`. They are equal if that is the greedy answer."""
        tokens: Any = self.logits(prompt, answer[:-1])[:, :TEXT_TOKENS].argmax(axis=-1).tolist()
        return tokens


def _keep_global_layers_causal(text_model: Any) -> None:
    """Give Gemma 4 the masks of transformers: causal in global layers, and bidirectional only within the sliding window."""
    make_masks = text_model._make_masks

    def masks(hidden: mx.array, *args: Any) -> list[Any]:
        causal, places = create_causal_mask(hidden.shape[1]), mx.arange(hidden.shape[1])
        in_window = places > places[:, None] - text_model.window_size
        own = zip(text_model.layers, make_masks(hidden, *args), strict=True)
        return [
            causal
            if layer.layer_type == "full_attention"
            else (mask if isinstance(mask, mx.array) else causal) & in_window
            for layer, mask in own
        ]

    vars(text_model)["_make_masks"] = masks
