"""Divides a step into the micro-batches that llama.cpp computes with one graph each. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.llama.pending_array import Floats
from meshinfer.wire.images import PromptImage, RunPart, run_parts

MicroBatch = tuple[list[int], int, int, RunPart | None]
"""A micro-batch as (row indices, start token, end token, the span of image tokens that it lies in or None)."""


@dataclass(frozen=True, slots=True)
class ImageBatch:
    """The images of a step's sessions."""

    by_row: Sequence[Sequence[PromptImage]]
    features: Mapping[bytes, Floats]
    """Encoded features by image digest. Only the first stage reads them."""


@dataclass(frozen=True, slots=True)
class DividedStep:
    """The arguments of `RangeContext.run`, checked."""

    sequences: Sequence[int]
    positions: Sequence[int]
    ids: list[list[int]]
    hidden: Floats | None
    images: ImageBatch | None
    counts: Sequence[int]
    kept: int
    """How many of each row's last tokens have a result."""
    micro_batches: list[MicroBatch]

    @property
    def places(self) -> list[int]:
        """Each row's place in the only micro-batch."""
        chosen = self.micro_batches[0][0]
        return sorted(range(len(chosen)), key=chosen.__getitem__)

    def ends(self, micro_batch: MicroBatch) -> dict[int, int]:
        """The end of each row's tokens in a micro-batch. Rows that have only padding there are left out."""
        chosen, begin, end, _ = micro_batch
        counts = self.counts
        return {row: min(end, counts[row]) if counts else end for row in chosen if not counts or counts[row] > begin}


def micro_batches(
    sequences: Sequence[int], length: int, most_tokens: int, *, takes_any_order: bool
) -> Iterator[MicroBatch]:
    """Split a step into micro-batches that llama.cpp computes with one graph each, without reordering rows."""
    groups: list[list[int]] = []
    for row in sorted(range(len(sequences)), key=sequences.__getitem__):
        fits = groups and (len(groups[-1]) + 1) * length <= most_tokens
        if fits and (takes_any_order or sequences[groups[-1][-1]] + 1 == sequences[row]):
            groups[-1].append(row)
        else:
            groups.append([row])
    for group in groups:
        for begin in range(0, length, most_tokens):
            yield group, begin, min(begin + most_tokens, length), None


def image_parts(
    images: ImageBatch, positions: Sequence[int], ids: list[list[int]], most_tokens: int
) -> list[list[RunPart]]:
    """Return the spans of image tokens in each row, and replace their ids in `ids` with placeholder tokens."""
    found: list[list[RunPart]] = []
    for own, position, row in zip(images.by_row, positions, ids, strict=True):
        found.append(list(run_parts(own, position, len(row))))
        for part in found[-1]:
            run, first = part.run, part.position - position
            if run.is_bidirectional and not run.tokens - part.skipped == part.count <= most_tokens:
                raise ProtocolError(
                    f"a step with {part.count} of an image's {run.tokens} bidirectional tokens",
                    expected=f"all of them, and at most {most_tokens}",
                )
            row[first : first + part.count] = [run.token_id] * part.count
    return found


def image_micro_batches(
    parts: Sequence[Sequence[RunPart]], positions: Sequence[int], length: int, most_tokens: int
) -> Iterator[MicroBatch]:
    """Yield single-row micro-batches of either text or an image: not all architectures can mix the two."""
    for row, (own, position) in enumerate(zip(parts, positions, strict=True)):
        starts = {part.position - position: part for part in own}
        edges = sorted({0, length, *starts, *(start + part.count for start, part in starts.items())})
        for first, last in pairwise(edges):
            for begin in range(first, last, most_tokens):
                yield [row], begin, min(begin + most_tokens, last), starts.get(first)
