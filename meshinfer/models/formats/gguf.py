"""Recognises GGUF files, finds the shards of a split model, and reads and encodes GGUF headers.

A header has the metadata, and the names, types and shapes of the tensors. Every number in it is checked. A single
file's header is returned as stored. A whole model's header is translated to llama.cpp's dialect (`ollama_dialect`).

A stored GGUF model is a directory with the unchanged file as `model.gguf`, or its shards as `model-00001-of-00003.gguf`
and so on. Its other files are small, and derived from the header.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property
from itertools import accumulate
from math import prod
from pathlib import Path
from typing import Any, BinaryIO

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.adapters import STORED_ADAPTER
from meshinfer.models.formats.filenames import (
    GGUF_VOCABULARY,
    SHARD,
    WEIGHTS_PATTERN,
    is_gguf_weights,
    missing_shards,
    shard_set,
)
from meshinfer.models.formats.ollama_dialect import translation

# type number: (name, values per block, bytes per block)
TENSOR_TYPES = {
    0: ("F32", 1, 4), 1: ("F16", 1, 2), 30: ("BF16", 1, 2),
    2: ("Q4_0", 32, 18), 3: ("Q4_1", 32, 20), 6: ("Q5_0", 32, 22), 7: ("Q5_1", 32, 24), 8: ("Q8_0", 32, 34),
    10: ("Q2_K", 256, 84), 11: ("Q3_K", 256, 110), 12: ("Q4_K", 256, 144), 13: ("Q5_K", 256, 176), 14: ("Q6_K", 256, 210),
    20: ("IQ4_NL", 32, 18), 23: ("IQ4_XS", 256, 136), 39: ("MXFP4", 32, 17),
}  # fmt: skip
"""The ggml tensor types that the MLX engine reads."""
GGML_TYPES = TENSOR_TYPES | {
    9: ("Q8_1", 32, 36), 15: ("Q8_K", 256, 292), 41: ("Q1_0", 128, 18), 42: ("Q2_0", 64, 18),
    19: ("IQ1_S", 256, 50), 29: ("IQ1_M", 256, 56), 16: ("IQ2_XXS", 256, 66), 17: ("IQ2_XS", 256, 74), 22: ("IQ2_S", 256, 82),
    18: ("IQ3_XXS", 256, 98), 21: ("IQ3_S", 256, 110), 34: ("TQ1_0", 256, 54), 35: ("TQ2_0", 256, 66),
    40: ("NVFP4", 64, 36), 43: ("F8_E4M3", 1, 1),
    24: ("I8", 1, 1), 25: ("I16", 1, 2), 26: ("I32", 1, 4), 27: ("I64", 1, 8), 28: ("F64", 1, 8),
}  # fmt: skip
"""All tensor types of the pinned llama.cpp."""

NEEDS_LLAMA = "needs_llama"
"""A key of a stored tokenizer_config.json, set if tokenizer.json has no vocabulary and llama.cpp must tokenize."""
CORRECTED = "has_corrections"
"""A key of the stored tokenizer_config.json that marks the config and tokenizer as up to date.

`migrations.gguf_text` skips models that have it.
"""


def kind_of(number: int) -> str:
    """Our name for a ggml tensor type. `mxfp4` and `nvfp4` get a suffix, as MLX has its own formats of those names."""
    name = GGML_TYPES[number][0].lower()
    return f"{name}_gguf" if name in ("mxfp4", "nvfp4") else name


def grid_of(number: int) -> bytes:
    """The table that the blocks of an IQ1, IQ2 or IQ3 type index, as signed bytes. Empty for other types."""
    if not (name := GGML_TYPES[number][0]).startswith(("IQ1", "IQ2", "IQ3")):
        return b""
    import gguf  # noqa: PLC0415 - the import takes 0.1 s

    (quantisation := getattr(gguf.quants, name)).init_grid()
    return quantisation.grid.astype("int8").tobytes()


BLOCK_SIZES = {kind_of(number): (weights, size) for number, (_, weights, size) in TENSOR_TYPES.items() if weights > 1}
"""The (weight count, size in bytes) of one block, for each quantised type that MLX reads."""

_MAX_COUNT = 2**24
"""Limit for the entries of all metadata arrays together: ten times what the largest vocabulary needs."""
_MAX_ENTRIES = 2**16
"""Limit on each of a file's counts of tensors, metadata keys and arrays.

The largest models have a few thousand tensors.
"""
MAX_HEADER_BYTES = 256 * 1024**2
_MAX_TEXT_BYTES = 2**24
_CHUNK_BYTES = 256 * 1024


class IncompleteHeader(CorruptModel):
    """A GGUF file ends inside its header. For a partial download, fetching more bytes may complete the header."""


class GgufValueType(IntEnum):
    """The types of metadata, with their numbers in the file."""

    UINT8, INT8, UINT16, INT16, UINT32, INT32, FLOAT32, BOOL, STRING, ARRAY, UINT64, INT64, FLOAT64 = range(13)


SCALAR_FORMATS = {
    0: "<B", 1: "<b", 2: "<H", 3: "<h", 4: "<I", 5: "<i", 6: "<f", 7: "<?", 10: "<Q", 11: "<q", 12: "<d",
}  # fmt: skip
"""The `struct` format of each `GgufValueType` with a fixed size."""


@dataclass(frozen=True, slots=True)
class GgufTensor:
    """A tensor's name, type and shape, and the location of its bytes."""

    name: str
    type: int
    """The ggml type number. It is a key of `GGML_TYPES`, unless the file is newer than the pinned llama.cpp."""
    shape: tuple[int, ...]
    """The dimensions, outermost first, as in numpy. ggml has the opposite order."""
    file: Path
    offset: int
    """Byte offset of the tensor's data from the start of `file`."""

    @property
    def size_bytes(self) -> int:
        """The tensor's size, or 0 if its type is unknown."""
        _, per_block, block_bytes = GGML_TYPES.get(self.type, ("", 1, 0))
        return -(-prod(self.shape) // per_block) * block_bytes

    @property
    def end(self) -> int:
        return self.offset + self.size_bytes


@dataclass(frozen=True)
class GgufHeader:
    """The header of a GGUF file, or of all files of a split model (`read_model_header`)."""

    metadata: Mapping[str, Any]
    tensor_types: Mapping[str, int]
    shapes: Mapping[str, tuple[int, ...]]
    """Shape of each tensor, outermost dimension first, as in numpy."""
    offsets: Mapping[str, int] = field(default_factory=dict[str, int])
    """Offset of each tensor's first byte in its file."""
    value_types: Mapping[str, tuple[GgufValueType, ...]] = field(default_factory=dict[str, tuple[GgufValueType, ...]])
    """The type of each metadata value: `(UINT32,)`, or `(ARRAY, STRING)` for an array."""
    files: Mapping[str, Path] = field(default_factory=dict[str, Path])
    """The file of each tensor."""
    header_bytes: int = 0
    """Length of the (first) file's header, without the padding after it."""
    stored: GgufHeader | None = None
    """The header as stored on disk, if it was translated from Ollama's GGUF dialect; otherwise None.

    llama.cpp cannot read that dialect without the translation.
    """

    @cached_property
    def tensors(self) -> Mapping[str, GgufTensor]:
        """All tensors by name, in the header's order."""
        return {
            name: GgufTensor(
                name, self.tensor_types[name], shape, self.files.get(name, Path()), self.offsets.get(name, 0)
            )
            for name, shape in self.shapes.items()
        }

    @property
    def has_translated_layers(self) -> bool:
        """Whether the translation from Ollama's dialect changed more than the tokenizer."""

        def of_layers(header: GgufHeader) -> tuple[object, ...]:
            return header.shapes, {key: it for key, it in header.metadata.items() if not key.startswith("tokenizer.")}

        return self.stored is not None and of_layers(self.stored) != of_layers(self)

    @property
    def hidden(self) -> tuple[GgufTensor, ...]:
        """The tensors on disk that the translation from Ollama's dialect omits, such as a vision encoder's."""
        own = {(each.file, each.offset) for each in self.tensors.values()}
        stored = self.stored.tensors.values() if self.stored else ()
        return tuple(each for each in stored if (each.file, each.offset) not in own)

    @property
    def architecture(self) -> str:
        """The value of `general.architecture`, or empty if the file has none."""
        name = self.metadata.get("general.architecture")
        return name if isinstance(name, str) else ""

    def get(self, key: str, default: Any = None) -> Any:
        """The value of `ARCHITECTURE.key`, such as `block_count`."""
        return self.metadata.get(f"{self.architecture}.{key}", default)

    def tensor_bytes(self) -> int:
        """Size of all tensors together. Tensors of an unknown type count as 0 bytes."""
        return sum(tensor.size_bytes for tensor in self.tensors.values())


def encode_header(
    metadata: Mapping[str, tuple[Any, tuple[GgufValueType, ...]]], tensors: Sequence[GgufTensor] = ()
) -> tuple[bytes, list[int]]:
    """Encode a new file's padded header, and return it with the offsets of each tensor and of the file's end.

    `metadata` maps each key to its value and type.
    """
    offsets = [0, *accumulate(_padded(tensor.size_bytes) for tensor in tensors)]
    parts = [b"GGUF", struct.pack("<IQQ", 3, len(tensors), len(metadata))]
    for key, (value, types) in metadata.items():
        parts += _encoded_text(key), struct.pack("<I", types[0]), _encoded([value], *types)
    for tensor, offset in zip(tensors, offsets, strict=False):
        axes = len(tensor.shape)
        parts += _encoded_text(tensor.name), struct.pack(f"<I{axes}QIQ", axes, *tensor.shape[::-1], tensor.type, offset)
    start = _padded(sum(map(len, parts)))
    return b"".join(parts).ljust(start, b"\0"), [start + offset for offset in offsets]


def _padded(size: int) -> int:
    return size + -size % 32  # 32 is the default of `general.alignment`


def _encoded(values: Sequence[Any], kind: GgufValueType, *inner: GgufValueType) -> bytes:
    if kind == GgufValueType.STRING:
        return b"".join(map(_encoded_text, values))
    if kind == GgufValueType.ARRAY:
        return b"".join(struct.pack("<IQ", inner[0], len(each)) + _encoded(each, *inner) for each in values)
    return struct.pack(f"<{len(values)}{SCALAR_FORMATS[kind][1]}", *values)


def _encoded_text(text: str) -> bytes:
    data = text.encode("utf-8", "surrogateescape")
    return len(data).to_bytes(8, "little") + data


def stored_gguf(directory: Path) -> tuple[Path, ...]:
    """The GGUF files of a fully or partly stored model, in shard order. Empty for a model in another format."""
    # Safetensors take precedence in a user's folder that holds both formats.
    if any(path.name != STORED_ADAPTER for path in directory.glob(WEIGHTS_PATTERN)):
        return ()
    return tuple(sorted(path for path in directory.glob("model*.gguf") if is_gguf_weights(path.name)))


def stored_gguf_names(count: int) -> tuple[str, ...]:
    """The stored file names of a model with `count` shards. llama.cpp finds the other shards by this pattern."""
    return ("model.gguf",) if count == 1 else tuple(f"model-{n:05}-of-{count:05}.gguf" for n in range(1, count + 1))


def read_model_header(files: Sequence[Path], *, vocabulary: bool = True) -> GgufHeader:
    """The header of a model in one or more files: the first file's metadata, and the tensors of all.

    Raises:
        CorruptModel: a file is not a whole GGUF file, or the files are not the shards of one model.
    """
    return joined_headers([read_header(file, vocabulary=vocabulary) for file in files], files[0].name)


def joined_headers(headers: Sequence[GgufHeader], name: str) -> GgufHeader:
    """Merge the headers of a model's shards, and translate Ollama's dialect. `name` is used in errors.

    Raises:
        CorruptModel: the files are not a complete set of one model's shards.
    """
    first = headers[0]
    whole = replace(
        first,
        tensor_types={key: value for header in headers for key, value in header.tensor_types.items()},
        shapes={key: value for header in headers for key, value in header.shapes.items()},
        offsets={key: value for header in headers for key, value in header.offsets.items()},
        files={key: value for header in headers for key, value in header.files.items()},
    )
    count = first.metadata.get("split.count") or 1
    if count != len(headers):
        raise CorruptModel(
            f"{name} belongs to a model of {count} files, but {len(headers)} of them were found",
            do="fetch all parts, and keep their names",
        )
    found = sum(len(header.shapes) for header in headers)
    if not found == len(whole.shapes) == first.metadata.get("split.tensors.count", found):
        raise CorruptModel(f"the parts of {name} belong to different models", do="fetch all parts again")
    return _translated(whole)


def _translated(header: GgufHeader) -> GgufHeader:
    if (model := translation(header.metadata, header.shapes)) is None:
        return header
    names, metadata = model.stored_names.items(), model.metadata
    return GgufHeader(
        metadata,
        {name: header.tensor_types[stored] for name, stored in names},
        model.shapes,
        {name: header.offsets[stored] for name, stored in names},
        {
            key: header.value_types[key] if header.metadata.get(key) is value else _value_type(value)
            for key, value in metadata.items()
        },
        {name: header.files[stored] for name, stored in names},
        header.header_bytes,
        header,
    )


def _value_type(value: Any) -> tuple[GgufValueType, ...]:
    """The GGUF metadata type that llama.cpp expects for this Python value."""
    types = GgufValueType
    scalars = {str: types.STRING, bool: types.BOOL, float: types.FLOAT32}
    if isinstance(value, bytes):
        return types.ARRAY, types.UINT8
    if isinstance(value, list):
        return types.ARRAY, scalars.get(type(next(iter(value), 0)), types.INT32)
    if type(value) is int:
        return (types.UINT32 if 0 <= value < 2**32 else types.INT64,)
    return (scalars[type(value)],)


def read_header(source: Path, size_bytes: int | None = None, *, vocabulary: bool = True) -> GgufHeader:
    """Read the header of a GGUF file and check that all tensors are inside the file.

    `size_bytes` is the size of the whole file, if `source` is only a prefix of it. Without `vocabulary`, the tokenizer's
    arrays are left out of the metadata, which saves half of the time and up to 100 MB.

    Raises:
        CorruptModel: not a GGUF file, or a truncated one.
    """
    size = size_bytes or source.stat().st_size
    with source.open("rb") as file:
        reader = _Reader(file, source, size)
        if reader.take(4) != b"GGUF" or reader.number("<I") not in (2, 3):
            raise CorruptModel(f"{source} is not a GGUF file of version 2 or 3", expected="a whole GGUF file")
        tensor_count, entry_count = (reader.number("<Q", at_most=_MAX_ENTRIES) for _ in range(2))
        metadata: dict[str, Any] = {}
        value_types: dict[str, tuple[GgufValueType, ...]] = {}
        for _ in range(entry_count):
            key, kind = reader.text(), reader.value_type()
            if not vocabulary and kind == GgufValueType.ARRAY and key.startswith("tokenizer."):
                reader.skip_array()
            else:
                metadata[key], value_types[key] = reader.value(kind)
        types: dict[str, int] = {}
        shapes: dict[str, tuple[int, ...]] = {}
        offsets: dict[str, int] = {}
        for _ in range(tensor_count):
            name = reader.text()
            sizes = [reader.number("<Q", at_most=2**40) for _ in range(reader.number("<I", at_most=8))]
            shapes[name], types[name], offsets[name] = tuple(reversed(sizes)), reader.number("<I"), reader.number("<Q")
        header_bytes = file.tell()
    alignment = metadata.get("general.alignment", 32)
    if not isinstance(alignment, int) or not 1 <= alignment <= 2**20:
        raise CorruptModel(f"{source} has an alignment of {alignment!r}", expected="a small number")
    data = -(-header_bytes // alignment) * alignment
    offsets = {name: data + offset for name, offset in offsets.items()}
    header = GgufHeader(metadata, types, shapes, offsets, value_types, dict.fromkeys(shapes, source), header_bytes)
    end = 0
    for tensor in sorted(header.tensors.values(), key=lambda tensor: (tensor.offset, tensor.end)):
        if tensor.offset < end:
            raise CorruptModel(f"{source} has tensors that overlap, such as {tensor.name[:80]!r}", do="fetch it again")
        end = tensor.end
    if end > size:
        raise CorruptModel(f"{source} is cut short: it has {size:,} of {end:,} bytes", do="fetch it again")
    return header


class _Reader:
    """Reads numbers and strings of a GGUF header. Every length is checked before it is used."""

    def __init__(self, file: BinaryIO, source: Path, size: int) -> None:
        self._file, self._source, self._size = file, source, size
        self._arrays = self._values = 0

    def take(self, length: int) -> bytes:
        self._check_length(length)
        data = self._file.read(length) if length <= self._size else b""
        if len(data) != length:
            raise self._incomplete()
        return data

    def _check_length(self, more: int) -> None:
        if self._size >= self._file.tell() + more > MAX_HEADER_BYTES:
            raise self._too_large()

    def _too_large(self) -> CorruptModel:
        return CorruptModel(f"{self._source} has a header that is larger than any model's", do="fetch it again")

    def _incomplete(self) -> IncompleteHeader:
        return IncompleteHeader(f"{self._source} is cut short: it ends inside its header", do="fetch it again")

    def number(self, code: str, at_most: int = 2**63) -> int:
        (value,) = struct.unpack(code, self.take(struct.calcsize(code)))
        if value > at_most:
            raise CorruptModel(f"{self._source} has a {value} in its header", expected=f"at most {at_most}")
        return value

    def count(self) -> int:
        """Read an array's length, and enforce the header's limits on the total number of arrays and entries."""
        count = self.number("<Q", at_most=_MAX_COUNT)
        self._arrays, self._values = self._arrays + 1, self._values + count
        if self._arrays > _MAX_ENTRIES or self._values > _MAX_COUNT:
            raise self._too_large()
        return count

    def text(self) -> str:
        return self.take(self.number("<Q", at_most=_MAX_TEXT_BYTES)).decode("utf-8", errors="replace")

    def value_type(self) -> GgufValueType:
        kind = self.number("<I")
        if kind >= len(GgufValueType):
            raise CorruptModel(f"{self._source} has metadata of an unknown type {kind}", expected="a GGUF file")
        return GgufValueType(kind)

    def value(self, kind: GgufValueType, depth: int = 0) -> tuple[Any, tuple[GgufValueType, ...]]:
        """A value, and its type as in `GgufHeader.value_types`."""
        if kind == GgufValueType.STRING:
            return self.text(), (kind,)
        if kind != GgufValueType.ARRAY:
            return self._scalars(kind, 1)[0], (kind,)
        if depth == 4:
            raise CorruptModel(f"{self._source} has arrays that are nested too deeply", expected="a GGUF file")
        item, length = self.value_type(), self.count()
        if item == GgufValueType.STRING:
            return self._texts(length), (kind, item)
        if item == GgufValueType.ARRAY:
            return [self.value(item, depth + 1)[0] for _ in range(length)], (kind, item)
        return self._scalars(item, length), (kind, item)

    def skip_array(self) -> None:
        begin = self._file.tell()
        if self.value_type() != GgufValueType.STRING:
            self._file.seek(begin)
            self.value(GgufValueType.ARRAY)
            return
        count = self.count()
        length_at = struct.Struct("<Q").unpack_from
        while count:
            chunk, position = self.take(8) + self._file.read(_CHUNK_BYTES), 0
            last = len(chunk) - 8
            while count and position <= last:
                position += 8 + length_at(chunk, position)[0]
                count -= 1
            self._file.seek(min(position - len(chunk), self._size), os.SEEK_CUR)

    def _scalars(self, kind: GgufValueType, count: int) -> list[Any]:
        code = SCALAR_FORMATS[kind]
        return list(struct.unpack(f"<{count}{code[1]}", self.take(count * struct.calcsize(code))))

    def _texts(self, count: int) -> list[str]:
        """Read `count` strings, three times as fast as calling `text` for each.

        The speed matters because a vocabulary with its merges has up to a million strings.
        """
        read, texts = self._file.read, list[str]()
        for _ in range(count):
            length = int.from_bytes(prefix := read(8), "little")
            if len(prefix) < 8 or length > _MAX_TEXT_BYTES or len(data := read(length)) < length:
                raise self._incomplete()
            # Check the header size only after long strings. The limit on array entries bounds the total size of short
            # strings.
            if length > 256:
                self._check_length(0)
            texts.append(data.decode("utf-8", "surrogateescape"))  # tokens that are not UTF-8 must stay distinct
        return texts


def is_gguf(path: Path) -> bool:
    """Whether `path` is a file that begins like a GGUF file, whatever its name."""
    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            return file.read(4) == b"GGUF"
    except OSError, ValueError:
        return False


def gguf_models_in(directory: Path) -> list[Path]:
    """One file of each GGUF model in `directory`, without image projectors and unfinished downloads."""
    first: dict[str, Path] = {}
    for path in sorted(directory.iterdir()):
        name = path.name.casefold()
        is_other = "mmproj" in name or name == GGUF_VOCABULARY or name.endswith((".part", ".partial", ".incomplete"))
        if not is_other and is_gguf(path):
            first.setdefault(name_of_whole(path), path)
    return list(first.values())


def name_of_whole(file: Path) -> str:
    """The file's name without its extension and shard number."""
    match = SHARD.fullmatch(file.name)
    return match[1] if match else file.stem if file.suffix[1:].isalpha() else file.name


def gguf_parts(file: Path) -> tuple[Path, ...]:
    """All shards of the model that `file` belongs to, in order; only `file` if the model is not sharded.

    Raises:
        CorruptModel: a shard is missing.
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
