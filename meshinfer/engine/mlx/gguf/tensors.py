"""Writes the tensors of a GGUF file into a safetensors file, under mlx-lm's names.

If quantised tensors keep their bytes, the data of the new file is that of the old one from the first tensor to the last:

    GGUF          metadata and tensor infos                 · data
    safetensors   length · tensor infos · spaces            · the same data

So a downloaded file only gets a new header. A file of the user is copied as one piece, so that file systems such as Btrfs and
XFS can let both files share the data. The gaps between the tensors get names, too, because a safetensors file has none.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import itemgetter
from pathlib import Path
from typing import Any, cast

import mlx.core as mx
import numpy as np

from meshinfer.base.errors import CorruptModel
from meshinfer.engine.mlx.gguf.blocks import packing, to_mlx
from meshinfer.engine.mlx.gguf.layers import UNUSED
from meshinfer.models.formats.gguf import BLOCK_SIZES, TENSOR_TYPES, GgufHeader, kind_of
from meshinfer.models.formats.gguf_mlx import BLOCKS, ROPE_FACTORS, Architecture
from meshinfer.models.formats.safetensors import TensorHeader
from meshinfer.system.files import DISK_BLOCK_BYTES, copy_range, sync

_DTYPES = {mx.uint8: "U8", mx.uint32: "U32", mx.bfloat16: "BF16", mx.float16: "F16", mx.float32: "F32"}


@dataclass(frozen=True)
class GgufTensors:
    """The tensors of all parts of a model."""

    parts: Sequence[Path]
    headers: Sequence[GgufHeader]
    """The header of each part."""
    architecture: Architecture
    keep_blocks: bool
    """Quantised tensors keep their bytes. Otherwise they become MLX's own quantisation."""

    @cached_property
    def converted(self) -> Mapping[str, mx.array]:
        """Lazy arrays with the names, types and shapes that the tensors will have.

        Raises:
            CorruptModel: a tensor does not consist of whole blocks.
        """
        arrays = (self._converted(header, name, _stored(header, name)) for _, header, name in self._names())
        return {name: array for tensor in arrays for name, array in tensor.items()}

    def settings(self) -> dict[str, Any]:
        """What the model's config has to say about them."""
        return self._blocks() if self.keep_blocks else self._quantization()

    def rope_factors(self) -> mx.array | None:
        """The factors of the rotary embedding, if the file has some."""
        for part, header in zip(self.parts, self.headers, strict=True):
            if ROPE_FACTORS in header.shapes:
                return _stored(header, ROPE_FACTORS, np.memmap(part, np.uint8, "r"))
        return None

    def write(self, target: Path, *, only_header: bool, take_source: bool = False) -> None:
        """Write the safetensors file.

        Args:
            target: the new file.
            only_header: it has a hole in place of its data.
            take_source: the GGUF files are not needed any more, and may become the new file.
        """
        if only_header:
            self._write_header(target)
            return
        if self.keep_blocks:
            begins = self._take(target) if take_source and len(self.parts) == 1 else None
            begins = begins or self._copy(target)
            changed = [found for found in self._names() if self._is_shifted(found[2])]
        else:
            begins, changed = self._write_header(target), list(self._names())
        with target.open("r+b") as file:
            for part, header, gguf_name in changed:  # one at a time: together they may not fit the memory
                name, source, start = self.architecture.tensor_name(gguf_name), part, None
                if self.keep_blocks:
                    source, start = target, begins[name]
                stored = _stored(header, gguf_name, np.memmap(source, np.uint8, "r"), start)
                for new_name, array in self._converted(header, gguf_name, stored).items():
                    file.seek(begins[new_name])
                    file.write(memoryview(cast("Any", array.view(mx.uint8))))
        sync(target)

    # --- internal ---------------------------------------------------------------------------------

    def _names(self) -> Iterator[tuple[Path, GgufHeader, str]]:
        for part, header in zip(self.parts, self.headers, strict=True):
            yield from ((part, header, name) for name in header.shapes if name != ROPE_FACTORS)

    def _is_shifted(self, gguf_name: str) -> bool:
        return self.architecture.has_shifted_norms and gguf_name.endswith("norm.weight")

    def _converted(self, header: GgufHeader, gguf_name: str, stored: mx.array) -> dict[str, mx.array]:
        """The tensors that take the place of one of the file."""
        name, kind = self.architecture.tensor_name(gguf_name), _kind(header, gguf_name)
        if self._is_shifted(gguf_name):
            return {name: stored - 1}
        if self.keep_blocks or kind not in BLOCK_SIZES:
            return {name: stored}
        path = name.removesuffix(".weight")
        return {f"{path}.{part}": array for part, array in to_mlx(kind, stored).items()}

    def _take(self, target: Path) -> dict[str, int] | None:
        """Turn the GGUF file into the new one by replacing its header. None if the new header does not fit before the data."""
        (source,), (header,) = self.parts, self.headers
        start = min(header.offsets.values())
        text = self._header_text()
        if 8 + len(text) > start:
            return None
        sync(source)  # what remains to be done is quick: a pull that is killed meanwhile has to fetch the file again
        source.rename(target)
        with target.open("r+b") as file:
            file.write((start - 8).to_bytes(8, "little") + text.ljust(start - 8))
            file.truncate(start + self._spans[-1].end)
        return {span.name: start + span.begin for span in self._spans}

    def _copy(self, target: Path) -> dict[str, int]:
        """Copy the data of each part as one piece. Returns where each tensor begins."""
        firsts = [min(header.offsets.values(), default=0) for header in self.headers]
        begins = self._write_header(target, alike=firsts[0])
        to = min(begins.values())
        for part, header, first in zip(self.parts, self.headers, firsts, strict=True):
            length = _end(header) - first
            copy_range(part, first, target, to, length)
            to += length
        return begins

    def _write_header(self, path: Path, alike: int = 0) -> dict[str, int]:
        """Write the file with a hole in place of its data. Returns where each tensor begins.

        The data begins at the same place of a disk block as byte `alike` of another file.
        """
        text = self._header_text()
        text += b" " * ((alike - 8 - len(text)) % DISK_BLOCK_BYTES)
        start = 8 + len(text)
        with path.open("wb") as file:
            file.write(len(text).to_bytes(8, "little") + text)
            file.truncate(start + self._spans[-1].end)
        return {span.name: start + span.begin for span in self._spans}

    def _header_text(self) -> bytes:
        infos = {
            span.name: {"dtype": span.dtype, "shape": span.shape, "data_offsets": (span.begin, span.end)}
            for span in self._spans
        }
        return json.dumps({"__metadata__": {"format": "mlx"}, **infos}).encode()

    @cached_property
    def _spans(self) -> list[TensorHeader]:
        """What the data of the new file consists of, in order."""
        spans: list[TensorHeader] = []
        if not self.keep_blocks:
            for name, array in self.converted.items():
                begin = spans[-1].end if spans else 0
                spans.append(TensorHeader(name, _DTYPES[array.dtype], array.shape, begin, begin + array.nbytes))
            return spans
        end = 0
        for header in self.headers:
            base = end - min(header.offsets.values(), default=0)
            for gguf_name, offset in sorted(header.offsets.items(), key=itemgetter(1)):
                array, begin = _stored(header, gguf_name), base + offset
                if begin > end:
                    spans.append(TensorHeader(f"{UNUSED}{len(spans)}", "U8", (begin - end,), end, begin))
                is_used = gguf_name != ROPE_FACTORS
                name = self.architecture.tensor_name(gguf_name) if is_used else f"{UNUSED}{gguf_name}"
                end = begin + array.nbytes
                spans.append(TensorHeader(name, _DTYPES[array.dtype], array.shape, begin, end))
        return spans

    def _blocks(self) -> dict[str, Any]:
        """The type of each layer's blocks."""
        kinds = {self.architecture.tensor_name(name): _kind(header, name) for _, header, name in self._names()}
        found = {name.removesuffix(".weight"): kind for name, kind in kinds.items() if kind in BLOCK_SIZES}
        return {BLOCKS: found}

    def _quantization(self) -> dict[str, Any]:
        """Each layer's quantisation by MLX, if there is any."""
        packed = {path: packing(kind) for path, kind in self._blocks()[BLOCKS].items()}
        if not packed:
            return {}
        usual = max(packed.values(), key=list(packed.values()).count)
        return {"quantization": usual | {path: entry for path, entry in packed.items() if entry != usual}}


def _kind(header: GgufHeader, name: str) -> str:
    return kind_of(header.tensor_types[name])


def _end(header: GgufHeader) -> int:
    """Where the data of a part ends."""
    return max((offset + _stored(header, name).nbytes for name, offset in header.offsets.items()), default=0)


def _stored(
    header: GgufHeader, name: str, data: np.memmap[Any, Any] | None = None, start: int | None = None
) -> mx.array:
    """A tensor as it is in the file: blocks as rows of bytes. Without the file's `data`, a lazy array of zeros.

    `start` is the tensor's first byte, if `data` is that of another file.
    """
    kind, per_block, block_bytes = TENSOR_TYPES[header.tensor_types[name]]
    shape = header.shapes[name]
    if per_block == 1:
        dtype = {"F32": mx.float32, "F16": mx.float16, "BF16": mx.bfloat16}[kind]
    elif shape and shape[-1] % per_block == 0:
        dtype, shape = mx.uint8, (*shape[:-1], shape[-1] // per_block * block_bytes)
    else:
        raise CorruptModel(
            f"tensor {name[:80]!r} has the shape {shape}", expected=f"rows of whole blocks of {per_block}"
        )
    if data is None:
        return mx.zeros(shape, dtype)
    start = header.offsets[name] if start is None else start
    return mx.array(data[start : start + math.prod(shape) * dtype.size]).view(dtype).reshape(shape)
