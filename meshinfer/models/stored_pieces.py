"""Reads the pieces of a model that is on this node, as a whole or in part, and stores the index of a whole model.

When the engine describes a model, it records which layers and stages need each tensor. The piece index is built
immediately afterwards, while the files are verified and in the page cache.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import msgspec

from meshinfer.base.errors import CorruptModel, ProtocolError
from meshinfer.models.divided_tensors import DividedTensor, read_range
from meshinfer.models.formats.filenames import PIECES, STORED_RANGES, TENSOR_USES
from meshinfer.models.pieces import MAX_INDEX_BYTES, Piece, PieceIndex, TensorUse, check_index, make_index
from meshinfer.models.progress import ProgressObserver
from meshinfer.system.files import move, read_file, remove, write_atomically
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ModelFile, ModelInfo


class StoredPieces(Protocol):
    """A model whose files are on this node, all of them or some."""

    @property
    def info(self) -> ModelInfo: ...

    @property
    def index(self) -> PieceIndex: ...

    @property
    def held(self) -> Collection[int]: ...

    def path(self, piece: Piece) -> Path:
        """The file that has this piece."""
        ...

    def is_grouped(self, piece: Piece) -> bool:
        """Whether the piece's file has the grouped layout for tensor ranks (`models.divided_tensors`)."""
        ...


@dataclass(frozen=True, slots=True)
class WholeModel:
    """The `StoredPieces` of a complete model."""

    files: Path
    info: ModelInfo
    index: PieceIndex

    @property
    def held(self) -> Collection[int]:
        return range(len(self.index.pieces))

    def path(self, piece: Piece) -> Path:
        return self.files / piece.file

    def is_grouped(self, piece: Piece) -> bool:
        del piece
        return False


def read_piece(stored: StoredPieces, piece: Piece, buffer: memoryview) -> None:
    """Read a piece into the beginning of `buffer`, without checking it.

    Raises:
        CorruptModel: the file is missing or too short.
    """
    divided = None if stored.is_grouped(piece) else piece.divided
    read_range(stored.path(piece), piece.offset, buffer[: piece.length], divided)


def is_intact(stored: StoredPieces, piece: Piece, buffer: memoryview) -> bool:
    """Whether the piece's bytes on the disk have its checksum."""
    try:
        read_piece(stored, piece, buffer)
    except CorruptModel:
        return False
    return not piece.is_damaged(buffer[: piece.length])


def write_index(directory: Path, files: Sequence[ModelFile], watch: ProgressObserver) -> None:
    """Build and write the piece index of the verified files in `directory`.

    Does nothing unless the engine has written the file `tensor-uses`, which says which stages need each tensor.
    """
    try:
        uses = read_uses(directory)
    except FileNotFoundError:
        return
    index = make_index(directory, files, uses, watch)
    write_atomically(directory / PIECES, encode(index))
    remove(directory / TENSOR_USES)


def read_uses(directory: Path) -> dict[tuple[str, str], TensorUse]:
    """Read the engine's record of which layers and stages need each tensor, keyed by (file name, tensor name)."""
    listed = json.loads((directory / TENSOR_USES).read_bytes())
    return {(file, tensor): TensorUse(*use) for file, tensor, *use in listed}


def read_index(directory: Path, info: ModelInfo) -> PieceIndex | None:
    """The index of the model in `directory`; None if it has none that fits its files."""
    try:
        index = decode(PieceIndex, read_file(directory / PIECES), MAX_INDEX_BYTES)
        check_index(index, info.files)
    except OSError, ProtocolError:
        return None
    return index


@dataclass(frozen=True, slots=True)
class StoredRanges:
    """The byte ranges that are present in a partly stored model (`models.parts`). The engine reads only these."""

    ranges: Mapping[str, Sequence[tuple[int, int]]]
    """Sorted byte ranges by file name, with offsets in the grouped layout (`models.divided_tensors`)."""
    divided: Mapping[str, Sequence[DividedTensor]] = field(default_factory=dict)
    is_grouped: bool = False
    """Whether the files on disk have the grouped layout for tensor ranks (`models.divided_tensors`)."""

    def write(self, directory: Path, new: Path) -> None:
        """Atomically replace the `stored-ranges` file in `directory`. `new` is a path for a temporary file."""
        new.write_bytes(msgspec.json.encode(self))
        move(new, directory / STORED_RANGES)


def read_stored_ranges(directory: Path) -> StoredRanges | None:
    """Read which byte ranges `directory` holds. Returns None if it holds the whole model."""
    try:
        return msgspec.json.decode(read_file(directory / STORED_RANGES), type=StoredRanges)
    except FileNotFoundError:
        return None
