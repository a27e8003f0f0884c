"""Where steps and cache hits may end in a prompt with images, and which prompts are valid. Pure.

text │ run ··············· │ text
     ▲    ▲                ▲
     │    │                └ any step or hit may end here,
     │    └ in a causal run: steps anywhere, hits after `LEAST_HIT_TOKENS`; in a bidirectional run: neither
     └ and here
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshinfer.base.errors import ProtocolError
from meshinfer.wire.images import MAX_BIDIRECTIONAL_TOKENS, ImageRun, PromptImage, check_ids, image_ids

LEAST_HIT_TOKENS = 8
"""Minimum number of an image's tokens in a cache hit.

Each token id holds only 30 bits of the image's hash, so this many must match to prove that the images are equal.
"""


def span_of(image: PromptImage) -> range:
    """The range of prompt positions from an image's first feature token to its last, with any markers in between."""
    last = image.runs[-1]
    return range(image.start + image.runs[0].start, image.start + last.start + last.tokens)


def _runs(images: Sequence[PromptImage]) -> Iterator[tuple[int, ImageRun]]:
    return ((image.start + run.start, run) for image in images for run in image.runs)


def indivisible(images: Sequence[PromptImage], position: int) -> range:
    """The bidirectionally attending image tokens that a cut at `position` would split, or an empty range there."""
    for start, run in _runs(images):
        if run.is_bidirectional and start < position < start + run.tokens:
            return range(start, start + run.tokens)
    return range(position, position)


def hit_end(images: Sequence[PromptImage], position: int) -> int:
    """Round `position` down to the start of an image's tokens if a cache hit or a snapshot may not end inside them."""
    for start, run in _runs(images):
        if start < position < start + (run.tokens if run.is_bidirectional else min(run.tokens, LEAST_HIT_TOKENS)):
            return start
    return position


def step_tokens(images: Sequence[PromptImage], position: int, wanted: int) -> int:
    """Return the number of tokens for a step that starts at `position`.

    The result is at most `wanted`, except for a bidirectional run of image tokens, which cannot be split.
    """
    run = indivisible(images, position + wanted)
    return (run.start if run.start > position else run.stop) - position


def check_prompt(token_ids: Sequence[int], vocab_size: int, images: Sequence[PromptImage]) -> None:
    """Check that each image's token ids match its digest, and that all other ids are in the vocabulary.

    Raises:
        ProtocolError: an id or an image's position is invalid, or the prompt does not end with text.
    """
    end = 0
    for start, run in _runs(images):
        if not end <= start < len(token_ids) - run.tokens:
            raise ProtocolError(f"an image at position {start}", expected="images in order, and text after the last")
        if run.is_bidirectional and run.tokens > MAX_BIDIRECTIONAL_TOKENS:
            raise ProtocolError(f"an image of {run.tokens} tokens", expected=f"at most {MAX_BIDIRECTIONAL_TOKENS}")
        end = start + run.tokens
    for image in images:
        for run, ids in zip(image.runs, image_ids(image.digest, image.runs), strict=True):
            start = image.start + run.start
            if list(token_ids[start : start + run.tokens]) != ids:
                raise ProtocolError(f"the image at position {start} has other ids", expected="those of its digest")
    check_ids(token_ids, vocab_size, images, 0, len(token_ids))
