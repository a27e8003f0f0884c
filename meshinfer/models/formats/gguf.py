"""GGUF files: recognises them, finds the files of a model that llama.cpp's `gguf-split` has split, and reads headers.

A header has the metadata, and the names, types and shapes of the tensors. Every number in it is checked.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import Any, BinaryIO

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.filenames import SHARD, missing_shards, shard_set

GGUF_ARCHITECTURES = frozenset({"gemma2", "gemma3", "gpt-oss", "llama", "phi3", "qwen2", "qwen3", "qwen3moe"})
"""Those that the engine converts. A search needs them without starting it."""

# type number: (name, values per block, bytes per block)
TENSOR_TYPES = {
    0: ("F32", 1, 4), 1: ("F16", 1, 2), 30: ("BF16", 1, 2),
    2: ("Q4_0", 32, 18), 3: ("Q4_1", 32, 20), 6: ("Q5_0", 32, 22), 7: ("Q5_1", 32, 24), 8: ("Q8_0", 32, 34),
    10: ("Q2_K", 256, 84), 11: ("Q3_K", 256, 110), 12: ("Q4_K", 256, 144), 13: ("Q5_K", 256, 176), 14: ("Q6_K", 256, 210),
    20: ("IQ4_NL", 32, 18), 23: ("IQ4_XS", 256, 136), 39: ("MXFP4", 32, 17),
}  # fmt: skip


def kind_of(number: int) -> str:
    """Our name of a tensor's type. MLX has an `mxfp4` of its own."""
    name = TENSOR_TYPES[number][0].lower()
    return f"{name}_gguf" if name == "mxfp4" else name


BLOCK_SIZES = {kind_of(number): (weights, size) for number, (_, weights, size) in TENSOR_TYPES.items() if weights > 1}
"""Weights and bytes of a block, by our names of the quantised types."""

_MAX_COUNT = 2**24
"""Limit for the entries of a metadata array: four times the merges of the largest vocabulary."""
_MAX_TEXT_BYTES = 2**24


@dataclass(frozen=True, slots=True)
class GgufHeader:
    """The header of a GGUF file."""

    metadata: Mapping[str, Any]
    tensor_types: Mapping[str, int]
    shapes: Mapping[str, tuple[int, ...]]
    """Shape of each tensor, the slowest dimension first."""
    offsets: Mapping[str, int] = field(default_factory=dict[str, int])
    """Offset of each tensor's first byte in the file."""

    def tensor_bytes(self) -> int:
        """Size of all tensors together. Tensors of an unknown type count as 0 bytes."""
        kinds = {name: TENSOR_TYPES.get(number, ("", 1, 0)) for name, number in self.tensor_types.items()}
        return sum(prod(shape) // kinds[name][1] * kinds[name][2] for name, shape in self.shapes.items())


def read_header(source: Path, size_bytes: int | None = None) -> GgufHeader:
    """Read the header of a GGUF file and check that all tensors are inside the file.

    `size_bytes` is the size of the whole file, if `source` is only a prefix of it.

    Raises:
        CorruptModel: not a GGUF file, or a truncated one.
    """
    size = size_bytes or source.stat().st_size
    with source.open("rb") as file:
        reader = _Reader(file, source, size)
        if reader.take(4) != b"GGUF" or reader.number("<I") not in (2, 3):
            raise CorruptModel(f"{source} is not a GGUF file of version 2 or 3", expected="a whole GGUF file")
        tensor_count, entry_count = reader.count(), reader.count()
        metadata: dict[str, Any] = {}
        for _ in range(entry_count):
            key = reader.text()
            metadata[key] = reader.value(reader.number("<I"))
        types: dict[str, int] = {}
        shapes: dict[str, tuple[int, ...]] = {}
        spans: list[tuple[str, int, int]] = []
        for _ in range(tensor_count):
            name = reader.text()
            sizes = [reader.number("<Q", at_most=2**40) for _ in range(reader.number("<I", at_most=8))]
            shapes[name], elements = tuple(reversed(sizes)), prod(sizes)
            types[name] = reader.number("<I")
            _, per_block, block_bytes = TENSOR_TYPES.get(types[name], ("", 1, 0))
            spans.append((name, reader.number("<Q"), -(-elements // per_block) * block_bytes))
        alignment = metadata.get("general.alignment", 32)
        if not isinstance(alignment, int) or not 1 <= alignment <= 2**20:
            raise CorruptModel(f"{source} has an alignment of {alignment!r}", expected="a small number")
        data = -(-file.tell() // alignment) * alignment
    for name, offset, length in spans:
        if data + offset + length > size:
            raise CorruptModel(
                f"{source} is cut short: tensor {name!r} ends at byte {data + offset + length} of {size}",
                expected="a whole GGUF file",
                do="fetch it again",
            )
    return GgufHeader(metadata, types, shapes, {name: data + offset for name, offset, _ in spans})


_SCALARS = {
    0: "<B", 1: "<b", 2: "<H", 3: "<h", 4: "<I", 5: "<i", 6: "<f", 7: "<?", 10: "<Q", 11: "<q", 12: "<d",
}  # fmt: skip


class _Reader:
    """Reads numbers and strings of a GGUF header. Every length is checked before it is used."""

    def __init__(self, file: BinaryIO, source: Path, size: int) -> None:
        self._file, self._source, self._size = file, source, size

    def take(self, length: int) -> bytes:
        data = self._file.read(length) if length <= self._size else b""
        if len(data) != length:
            raise CorruptModel(f"{self._source} ends inside its header", expected="a whole GGUF file")
        return data

    def number(self, code: str, at_most: int = 2**63) -> int:
        (value,) = struct.unpack(code, self.take(struct.calcsize(code)))
        if value > at_most:
            raise CorruptModel(f"{self._source} has a {value} in its header", expected=f"at most {at_most}")
        return value

    def count(self) -> int:
        return self.number("<Q", at_most=_MAX_COUNT)

    def text(self) -> str:
        return self.take(self.number("<Q", at_most=_MAX_TEXT_BYTES)).decode("utf-8", errors="replace")

    def value(self, kind: int, depth: int = 0) -> Any:
        if kind == 8:
            return self.text()
        if kind == 9 and depth < 4:
            item, length = self.number("<I"), self.count()
            if item in _SCALARS:
                code = _SCALARS[item]
                data = self.take(length * struct.calcsize(code))
                return list(struct.unpack(f"<{length}{code[1]}", data))
            return [self.value(item, depth + 1) for _ in range(length)]
        if kind not in _SCALARS:
            raise CorruptModel(f"{self._source} has metadata of an unknown type {kind}", expected="a GGUF file")
        return self.number(_SCALARS[kind])


def is_gguf(path: Path) -> bool:
    """Whether `path` is a file that begins like a GGUF file, whatever its name."""
    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            return file.read(4) == b"GGUF"
    except (OSError, ValueError):
        return False


def gguf_models_in(directory: Path) -> list[Path]:
    """One file of each GGUF model in `directory`, without image projectors and unfinished downloads."""
    first: dict[str, Path] = {}
    for path in sorted(directory.iterdir()):
        name = path.name.casefold()
        if "mmproj" not in name and not name.endswith((".part", ".partial", ".incomplete")) and is_gguf(path):
            first.setdefault(name_of_whole(path), path)
    return list(first.values())


def name_of_whole(file: Path) -> str:
    """The file's name without its ending and the number of its part."""
    match = SHARD.fullmatch(file.name)
    return match[1] if match else file.stem if file.suffix[1:].isalpha() else file.name


def gguf_parts(file: Path) -> tuple[Path, ...]:
    """All files of the model of which `file` is one, in order; only `file` if its name has no number.

    Raises:
        CorruptModel: a part is missing.
    """
    _, count = own_set = shard_set(file.name)
    if not count:
        return (file,)
    paths = (path for path in file.parent.iterdir() if path.suffix == file.suffix and shard_set(path.name) == own_set)
    parts = sorted(path.name for path in paths if path.is_file())
    if missing := missing_shards(parts):
        raise CorruptModel(
            f"{file.name} is one of {count} parts, and {file.parent / missing[0]} is missing",
            expected="all parts in one directory",
            do="fetch the missing parts",
        )
    return tuple(file.parent / name for name in parts)
