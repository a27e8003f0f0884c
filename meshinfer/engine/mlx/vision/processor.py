"""Converts an image to token ids and vision tower inputs, with mlx-vlm's processor for the model."""

from __future__ import annotations

import importlib
import itertools
import warnings
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import PIL.Image

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine.mlx.loading.headers import directory_with
from meshinfer.engine.mlx.vlm import mistral5_images
from meshinfer.engine.mlx.vlm.loading import import_for
from meshinfer.models.formats.config import write_json
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.formats.vision import VISION_FAMILIES, is_bidirectional
from meshinfer.parsers.pixel_process import pixels_of
from meshinfer.text.files import read_object, template_sources
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.text.templates.images import ImageTemplate
from meshinfer.wire.images import MAX_IMAGE_PIXELS, MAX_IMAGE_TOKENS, Image, ImageLayout, ImageRun

Inputs = dict[str, Any]
"""Keyword arguments for an mlx-vlm model: `input_ids`, `pixel_values` and any family-specific inputs."""

LIBRARY_ERRORS = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    RuntimeError,
    ArithmeticError,
    OSError,
    ImportError,
)
"""The exceptions that mlx-vlm and transformers may raise if a model's files are inconsistent."""
_ANY_DAY = datetime(2025, 1, 1, tzinfo=UTC)
"""A fixed date for chat templates that print one. It does not affect the text that stands for an image."""


class ImageProcessor:
    """Wraps mlx-vlm's image processor. Raises CorruptModel if it cannot be built from the files in `directory`."""

    def __init__(self, directory: Path, config: Mapping[str, Any]) -> None:
        self._family = VISION_FAMILIES[config["model_type"]]
        self._is_bidirectional = is_bidirectional(config)
        module, _, name = self._family.processor.rpartition(".")
        try:
            import_for(config)
            processor_class = getattr(importlib.import_module(f"mlx_vlm.models.{module}"), name)
            with directory_with(directory, ()) as chosen, warnings.catch_warnings(action="ignore"):
                # Omit the model type, or transformers would validate the config by its own rules and might reject a
                # conversion.
                write_json(chosen / CONFIG, {key: value for key, value in config.items() if key != "model_type"})
                for template in chosen.glob("chat_template.*"):
                    # Hide the template from mlx-vlm, which would read it in the system's encoding instead of UTF-8.
                    template.unlink()
                # Avoid AutoProcessor, because mlx-vlm allows it to run a repository's code.
                self._processor = (
                    mistral5_images.load_processor(chosen, config)
                    if config["model_type"] == "mistral5"
                    else processor_class.from_pretrained(str(chosen), trust_remote_code=False)
                )
            self.token_id: int = (
                config.get("image_token_index") or config.get("image_token_id") or self._processor.image_token_id
            )
            """Id of the placeholder token whose positions receive image features."""
            self._image_text = _image_text(directory, self._processor.tokenizer, self._family.placeholder)
        except Exception as error:  # the `tokenizers` library raises plain `Exception`
            raise CorruptModel(
                f"the image processor in {directory} cannot be built ({reason_of(error)})",
                do="pull the model again, or take another conversion of it",
            ) from error

    def layout(self, width: int, height: int) -> ImageLayout:
        """Compute `VisionEncoder.layout` by processing a blank image, as the processor has no function for it."""
        _check_size(width, height)
        inputs = self._process(PIL.Image.new("RGB", (width, height)))
        ids: list[int] = inputs["input_ids"][0].tolist()
        if len(ids) > MAX_IMAGE_TOKENS:
            raise BadInput(f"an image of {width}×{height} pixels makes {len(ids)} tokens", do="send a smaller one")
        columns = 0
        if self._family.has_mrope:
            columns = int(inputs["image_grid_thw"][0, 2]) // self._processor.image_processor.merge_size
        runs: list[ImageRun] = []
        start = 0
        for token_id, equal in itertools.groupby(ids):
            count = len(list(equal))
            if token_id == self.token_id:
                runs.append(ImageRun(start, count, token_id, columns, self._is_bidirectional))
            start += count
        if not runs:
            raise CorruptModel(
                f"the model's tokenizer does not give {self._family.placeholder} the image token {self.token_id}",
                do="take another conversion of the model",
            )
        return ImageLayout(tuple(ids), tuple(runs))

    def inputs(self, image: Image, pixels: bytes | None = None) -> Inputs:
        """Preprocess an image.

        If `pixels` is None, the image is decoded by `pixels_of` with an empty cache salt, which may raise BadInput.
        """
        _check_size(image.width, image.height)
        pixels = pixels_of(image, cache_salt="") if pixels is None else pixels
        return self._process(PIL.Image.frombytes("RGB", (image.width, image.height), pixels))

    def _process(self, picture: PIL.Image.Image) -> Inputs:
        try:
            inputs = self._processor(text=[self._image_text], images=[picture], add_special_tokens=False)
        except LIBRARY_ERRORS as error:
            raise BadInput(
                f"the model takes no image of {picture.width}×{picture.height} pixels ({reason_of(error)})",
                do="send it in another size",
            ) from error
        return {
            name: mx.array(value) if name == "input_ids" or isinstance(value, np.ndarray) else value
            for name, value in inputs.items()
            if name != "attention_mask"
        }


def _image_text(directory: Path, tokenizer: Any, placeholder: str) -> str:
    """The text that the chat template writes for an image, or `placeholder` if it does not support images.

    The origin removes this text from the prompt for each image (`text.templates.images`).
    """
    source = template_sources(directory, read_object(directory / "tokenizer_config.json")).chat
    names = {name: token for name, token in tokenizer.special_tokens_map.items() if isinstance(token, str)}
    written = ImageTemplate(ChatTemplate(source, names, lambda: _ANY_DAY), "").image_text if source else ""
    return written if placeholder in written else placeholder


def reason_of(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"


def _check_size(width: int, height: int) -> None:
    if min(width, height) < 1 or width * height > MAX_IMAGE_PIXELS:
        raise BadInput(f"an image of {width}×{height} pixels", expected=f"1 to {MAX_IMAGE_PIXELS} pixels")
