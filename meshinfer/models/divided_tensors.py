"""Reads and writes tensors that tensor parallelism splits within every row, or within every expert.

One rank's part of a row is often smaller than a disk block. So a model's pieces (`models.pieces`) reorder the bytes to
make each rank's parts contiguous. With two parts a and b, and three rows:

    in the file      a0 b0  a1 b1  a2 b2
    in the pieces    a0 a1 a2  b0 b1 b2

Files in this order are called *grouped*. A grouped file has the same length as the original, and all data outside these
tensors keeps its offset. The offsets of pieces always refer to the grouped file.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from meshinfer.base.bounds import between
from meshinfer.base.errors import CorruptModel
from meshinfer.system.files import locked, open_descriptor, read_at, read_into_at, write_at

_TOGETHER_BYTES = 256 * 1024
"""Neighbouring rows are read and written together, up to this size, which stays in the processor's cache."""


@dataclass(frozen=True, slots=True)
class DividedTensor:
    """A tensor in bytes `[begin, end)` of a file. Each of its equal `blocks` (usually rows) is split into `parts`."""

    begin: Annotated[int, between(0, 2**53)]
    end: Annotated[int, between(0, 2**53)]
    blocks: Annotated[int, between(1, 2**40)]
    parts: Annotated[int, between(2, 64)]

    def span(self, rank: int, ranks: int) -> tuple[int, int]:
        """The byte range that holds this rank's share of the tensor, in the file layout that is grouped by rank."""
        length = (self.end - self.begin) // self.parts
        first, last = rank * self.parts // ranks, -(-(rank + 1) * self.parts // ranks)
        return self.begin + first * length, self.begin + last * length

    @property
    def row_bytes(self) -> int:
        return (self.end - self.begin) // self.blocks

    def places(self, offset: int, length: int) -> Iterator[tuple[int, int, int]]:
        """Map a byte range of the rank-grouped layout to ranges in the original file.

        Each result (offset, width, count) stands for `count` ranges of `width` bytes, at intervals of `row_bytes`.
        """
        own, together = self.row_bytes // self.parts, max(1, _TOGETHER_BYTES // self.row_bytes)
        position = offset - self.begin
        while length:
            part, in_part = divmod(position, own * self.blocks)
            row, skipped = divmod(in_part, own)
            count = 0 if skipped else min(together, length // own, self.blocks - row)
            width = own if count else min(own - skipped, length)
            yield self.begin + row * self.row_bytes + part * own + skipped, width, count or 1
            position, length = position + width * (count or 1), length - width * (count or 1)


def tensors_of_pieces(
    lengths: Sequence[int], divided: Sequence[DividedTensor]
) -> Iterator[tuple[int, int, DividedTensor | None]]:
    """Yield each piece's offset and length, and the tensor in `divided` that contains the piece (or None)."""
    offset, number = 0, 0
    for length in lengths:
        while number < len(divided) and divided[number].end <= offset:
            number += 1
        is_inside = number < len(divided) and divided[number].begin <= offset
        yield offset, length, divided[number] if is_inside else None
        offset += length


def read_range(path: Path, offset: int, buffer: memoryview, tensor: DividedTensor | None) -> None:
    """Fill `buffer` from a file.

    With `tensor`, `offset` refers to the rank-grouped layout, while the file has the original layout.

    Raises:
        CorruptModel: the file is missing or too short.
    """
    try:
        descriptor = open_descriptor(path)
        try:
            is_whole = read_open_range(descriptor, offset, buffer, tensor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise CorruptModel(f"{path} cannot be read ({error.strerror})", expected="a file") from error
    if not is_whole:
        raise CorruptModel(f"{path} ends early", expected=f"at least {offset + len(buffer)} bytes")


def read_open_range(descriptor: int, offset: int, buffer: memoryview, tensor: DividedTensor | None) -> bool:
    """Like `read_range`, but from an open file. Returns False if the file is too short."""
    return read_into_at(descriptor, offset, buffer) if tensor is None else _gather(descriptor, tensor, offset, buffer)


def write_range(descriptor: int, offset: int, data: memoryview, tensor: DividedTensor | None) -> None:
    """Write `data` to a file that is open for reading and writing. `offset` and `tensor` as for `read_range`."""
    if tensor is None:
        write_at(descriptor, offset, data)
        return
    done = 0
    # Lock the file: whole rows are rewritten, and another thread or process may be writing other parts of them.
    with locked(descriptor):
        for place, width, count in tensor.places(offset, len(data)):
            new = data[done : done + width * count]
            done += len(new)
            if count > 1:
                new = _with_parts(
                    read_at(descriptor, place, tensor.row_bytes * (count - 1) + width), new, width, tensor
                )
            write_at(descriptor, place, new)


def _gather(descriptor: int, tensor: DividedTensor, offset: int, buffer: memoryview) -> bool:
    """Read a range of the rank-grouped layout from a file in the original layout. Returns False if it is too short."""
    done = 0
    for place, width, count in tensor.places(offset, len(buffer)):
        data = read_at(descriptor, place, tensor.row_bytes * (count - 1) + width)
        # Join the slices and copy them once. Copying each into the buffer would take three to eight times as long.
        found = b"".join([data[start : start + width] for start in range(0, len(data), tensor.row_bytes)])
        if len(found) != width * count:
            return False
        buffer[done : done + len(found)] = found
        done += len(found)
    return True


def _with_parts(rows: bytes, parts: memoryview, width: int, tensor: DividedTensor) -> memoryview:
    """A copy of `rows` in which each row's first `width` bytes are replaced by the next `width` bytes of `parts`."""
    new, step = bytes(parts), tensor.row_bytes
    rows = rows.ljust(step * (len(new) // width - 1) + width, b"\0")
    starts = range(0, len(new), width)
    between = [rows[start + width : start + step] for start in range(0, len(rows), step)]
    return memoryview(
        b"".join(
            [data for start, rest in zip(starts, between, strict=True) for data in (new[start : start + width], rest)]
        )
    )
