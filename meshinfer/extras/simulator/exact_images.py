"""The exact engine's vision encoder, and prompts with images for it.

The encoder's features are image ids: token ids derived from the image file's hash. The first stage uses them as its
input tokens. A response therefore equals `exact_answer` only if each position received the right feature row of the
right image.

An image of width × height has `height` runs of `width` tokens. The runs use bidirectional attention if the width is
odd.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from meshinfer.base.errors import BadInput
from meshinfer.engine.interface.arrays import Features
from meshinfer.planning.model_card import TensorBytes, VisionCard
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.wire.images import Image, ImageLayout, ImageRun, PromptImage, image_ids, place_image, run_parts
from meshinfer.wire.requests import GenerateRequest

SMALL_ENCODER = VisionCard(DEFAULT_ENGINE, TensorBytes(2**19), 2**18, image_flops=10**6, image_tokens=40)
MOST_WIDTH = 2000
BROKEN = b"broken"
"""An image with this content fails in the last slice of its encoding."""
_MARKER, _PLACEHOLDER = 250, 251


def exact_image(content: bytes, width: int = 20, height: int = 2) -> Image:
    data = b"%d %d %s" % (width, height, content)
    return Image(hashlib.sha256(data).digest(), width, height, data)


def exact_layout(width: int, height: int) -> ImageLayout:
    if width > MOST_WIDTH:
        raise BadInput(f"an image is {width} pixels wide", expected=f"at most {MOST_WIDTH}")
    starts = range(1, height * (width + 1), width + 1)
    runs = tuple(ImageRun(start, width, _PLACEHOLDER, is_bidirectional=width % 2 == 1) for start in starts)
    return ImageLayout((_MARKER, *(*[_PLACEHOLDER] * width, _MARKER) * height), runs)


def exact_prompt(*parts: Sequence[int] | Image) -> tuple[tuple[int, ...], tuple[PromptImage, ...]]:
    """Build a prompt from token sequences and images, and return its token ids and its placed images."""
    ids, images = list[int](), list[PromptImage]()
    for part in parts:
        if isinstance(part, Image):
            own, image = place_image(part.digest, exact_layout(part.width, part.height), len(ids))
            images.append(image)
            ids += own
        else:
            ids += part
    return tuple(ids), tuple(images)


def with_prompt(request: GenerateRequest, *parts: Sequence[int] | Image) -> GenerateRequest:
    ids, images = exact_prompt(*parts)
    files = tuple(dict.fromkeys(part for part in parts if isinstance(part, Image)))
    return replace(request, prompt_ids=ids, images=images, image_files=files)


def with_features(
    ids: Sequence[int], images: Sequence[PromptImage], position: int, features: Mapping[bytes, Features]
) -> list[int]:
    """Return `ids`, which start at `position`, with each image token replaced by its feature."""
    inputs = list(ids)
    for part in run_parts(images, position, len(ids)):
        start, rows = part.position - position, features[part.digest][part.feature_row :]
        inputs[start : start + part.count] = rows[: part.count].tolist()
    return inputs


class ExactEncoder:
    """The exact engine's vision encoder, which encodes one run of image tokens per slice.

    It calls `compute` with the image and the index of each slice.
    """

    def __init__(self, compute: Callable[[Image, int], None] = lambda _image, _index: None) -> None:
        self._compute = compute

    def layout(self, width: int, height: int) -> ImageLayout:
        return exact_layout(width, height)

    def encode(self, image: Image, cache_salt: str = "") -> Generator[None, None, Features]:  # noqa: ARG002
        for index in range(image.height):
            self._compute(image, index)
            yield
        if image.data.endswith(BROKEN):
            raise BadInput("the image cannot be decoded")
        runs = exact_layout(image.width, image.height).runs
        return np.array(image_ids(hashlib.sha256(image.data).digest(), runs), np.int32).ravel()
