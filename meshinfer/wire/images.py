"""Images in prompts, and the token ids that stand for them. Pure.

    Image ── its size ──▶ ImageLayout ── `place_image` ──▶ token ids, PromptImage
      └──── its pixels, only if they must be computed ──▶ the first stage's vision encoder ──▶ one row of features per position

Each position that receives the encoder's output has an *image id* instead of a token id. The id holds 30 bits of the
image's hash, and lies above every vocabulary's range. The prefix cache, blocks, replicas and failover therefore
distinguish images by comparing token ids alone.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.errors import ProtocolError

FIRST_IMAGE_ID = 2**30
IMAGE_MARK = FIRST_IMAGE_ID - 1
"""The placeholder id for a whole image in a tokenized conversation, until the image's token layout is known."""

MAX_IMAGES = 128
"""Maximum number of images in one prompt."""
MAX_IMAGE_PIXELS = 2048 * 2048
"""Pixel limit above which an image is scaled down when decoded. At this size, Qwen uses 4,096 tokens."""
MAX_IMAGE_BYTES = 16 * 2**20
"""Size limit for an image file. It is enough for a PNG with `MAX_IMAGE_PIXELS` of noise."""
MAX_IMAGE_TOKENS = 2**16
MAX_BIDIRECTIONAL_TOKENS = 1280
"""Maximum number of consecutive image tokens that attend bidirectionally. Gemma 4 has up to 1,120.

Such tokens are computed in one step, even if they exceed the prefill chunk size.
"""

ImageDigest = Annotated[bytes, sized(32, 32)]
Side = Annotated[int, between(1, 2**16)]
_Id = Annotated[int, between(0, IMAGE_MARK - 1)]
_Offset = Annotated[int, between(0, 2**31 - 1)]


@dataclass(frozen=True, slots=True)
class Image:
    """An image that has been validated and normalised: rotated upright, without transparency, as 8-bit RGB."""

    digest: ImageDigest
    """SHA-256 of `data`."""
    width: Side
    height: Side
    data: Annotated[bytes, sized(1, MAX_IMAGE_BYTES)]
    """A PNG or JPEG file without metadata."""


@dataclass(frozen=True, slots=True)
class ImageRun:
    """A run of consecutive positions that receive the vision encoder's output. A tiled image has several runs."""

    start: _Offset
    """The offset of these feature positions from the image's first token."""
    tokens: Annotated[int, between(1, MAX_IMAGE_TOKENS)]
    token_id: _Id
    """The model's own image placeholder token, which stages use to look up per-layer embeddings."""
    columns: Annotated[int, between(0, MAX_IMAGE_TOKENS)] = 0
    """Width of the M-RoPE grid that these image tokens fill row by row. 0 if their positions advance like text."""
    is_bidirectional: bool = False
    """Whether these image tokens attend to each other in both directions, so that one step must compute them all."""

    @property
    def rope_positions(self) -> int:
        """How far these image tokens advance the rotary (RoPE) position of the tokens that follow."""
        return max(self.columns, -(-self.tokens // self.columns)) if self.columns else self.tokens


Runs = Annotated[tuple[ImageRun, ...], sized(1, 1024)]


@dataclass(frozen=True, slots=True)
class ImageLayout:
    """The token layout for an image of a given size. It replaces the chat template's whole output for the image."""

    token_ids: Annotated[tuple[_Id, ...], sized(1, MAX_IMAGE_TOKENS)]
    """All tokens of the image: `ImageRun.token_id` within each run, and marker tokens around and between the runs."""
    runs: Runs
    """The runs of positions that take vision features, in ascending order."""


@dataclass(frozen=True, slots=True)
class PromptImage:
    """Locates one image in a prompt: its hash, its first token position, and the positions of its features."""

    digest: ImageDigest
    start: _Offset
    """The position of the image's first token in the prompt."""
    runs: Runs


PromptImages = Annotated[tuple[PromptImage, ...], sized(0, MAX_IMAGES)]
"""The images of a prompt, in ascending order of position."""


def place_image(digest: bytes, layout: ImageLayout, start: int) -> tuple[list[int], PromptImage]:
    """Return the token ids and the `PromptImage` of an image at `start`. Feature positions get ids from its hash."""
    ids = list(layout.token_ids)
    for run, own in zip(layout.runs, image_ids(digest, layout.runs), strict=True):
        ids[run.start : run.start + run.tokens] = own
    return ids, PromptImage(digest, start, layout.runs)


def image_ids(digest: bytes, runs: tuple[ImageRun, ...]) -> list[list[int]]:
    """Derive pseudo token ids from an image's hash, one list per run, so that the prefix cache tells images apart."""
    end = runs[-1].start + runs[-1].tokens
    noise = struct.unpack(f"<{end}I", hashlib.shake_256(digest + repr(runs).encode()).digest(4 * end))
    return [
        [FIRST_IMAGE_ID | bits % FIRST_IMAGE_ID for bits in noise[run.start : run.start + run.tokens]] for run in runs
    ]


@dataclass(frozen=True, slots=True)
class RunPart:
    """The consecutive tokens of one image (part of an `ImageRun`) that fall within one pipeline step."""

    digest: bytes
    run: ImageRun
    position: int
    """The position of this part's first token in the session."""
    count: int
    skipped: int
    """The number of tokens of `run` that come before this part, in earlier steps."""
    feature_row: int
    """The row of the vision encoder's output for this image that belongs to this part's first token."""


def run_parts(images: Sequence[PromptImage], position: int, count: int) -> Iterator[RunPart]:
    """Yield the parts of image runs that overlap the positions `[position, position + count)`, in ascending order."""
    for image in images:
        row = 0
        for run in image.runs:
            start = image.start + run.start
            first, end = max(start, position), min(start + run.tokens, position + count)
            if first < end:
                yield RunPart(image.digest, run, first, end - first, first - start, row + first - start)
            row += run.tokens


def with_placeholders(ids: Sequence[int], images: Sequence[PromptImage], position: int = 0) -> Sequence[int]:
    """Replace the hash-derived ids of image tokens with the model's placeholder token. `ids` starts at `position`.

    Penalties and speculative decoding need ids within the vocabulary.
    """
    if not images:
        return ids
    plain = list(ids)
    for part in run_parts(images, position, len(ids)):
        plain[part.position - position : part.position - position + part.count] = [part.run.token_id] * part.count
    return plain


def check_ids(ids: Sequence[int], vocab_size: int, images: Sequence[PromptImage], position: int, count: int) -> None:
    """Validate one batch row's ids: `count` tokens that start at `position`, then any padding.

    Raises:
        ProtocolError: a run has anything but image ids, or another id is outside the vocabulary.
    """
    texts, end = list[Sequence[int]](), 0
    for part in run_parts(images, position, count):
        start = part.position - position
        if start < end or min(ids[start : start + part.count]) < FIRST_IMAGE_ID:
            raise ProtocolError(f"the image at position {part.position}", expected="image ids of its own")
        texts += ids[end:start], (part.run.token_id,)
        end = start + part.count
    for text in (*texts, ids[end:]):
        if text and (min(text) < 0 or max(text) >= vocab_size):
            raise ProtocolError(
                f"token ids from {min(text)} to {max(text)}", expected=f"ids of the vocabulary: below {vocab_size}"
            )


def rope_offset(images: Sequence[PromptImage], position: int) -> int:
    """The offset from a token's position to its M-RoPE position, for a text token or the first token of an image run.

    It is at most 0, because an image grid never advances the rotary position by more than its number of tokens.
    """
    ended = (run for image in images for run in image.runs if image.start + run.start + run.tokens <= position)
    return sum(run.rope_positions - run.tokens for run in ended)


def rope_positions(images: Sequence[PromptImage], position: int, count: int) -> list[tuple[int, int, int]]:
    """M-RoPE's (time, row, column) for each of the positions `[position, position + count)`."""
    found: list[tuple[int, int, int]] = []

    def add_text(end: int) -> None:
        offset = rope_offset(images, position + len(found))
        found.extend((at, at, at) for at in range(position + len(found) + offset, end + offset))

    for part in run_parts(images, position, count):
        if columns := part.run.columns:
            add_text(part.position)
            base = part.position - part.skipped + rope_offset(images, part.position)
            cells = range(part.skipped, part.skipped + part.count)
            found.extend((base, base + cell // columns, base + cell % columns) for cell in cells)
    add_text(position + count)
    return found
