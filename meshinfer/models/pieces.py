"""Divides a model's files into pieces, so that a node can fetch those of its layers and verify each by itself.

A piece is a byte range of a file that a seat needs either entirely or not at all: neighbouring tensors of one layer,
the header of a weight file, a whole text file. Large ranges are divided, so that a damaged piece costs little to fetch
again.

A tensor group divides matrices by their rows or columns. The pieces of such a matrix are aligned with the boundaries
between the ranks' shares. If a tensor is divided by columns, or by the rows of each expert, a rank needs many small
ranges. The pieces group these ranges (`models.divided_tensors`).

A model's index records each piece's checksum and its *use*: the layer or stage that needs it. A node that stores the
whole model computes the index once, from verified files, and other nodes fetch it from that node. The checksums find
damage on disks and in memory. They need not resist forgery: pieces travel over authenticated connections between
members of the mesh, which trust each other.
"""

from __future__ import annotations

import mmap
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, groupby, pairwise, zip_longest
from operator import itemgetter
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import xxhash

from meshinfer.base.bounds import between, sized
from meshinfer.base.errors import ProtocolError
from meshinfer.base.units import MIB
from meshinfer.models.divided_tensors import DividedTensor, read_range, tensors_of_pieces
from meshinfer.models.formats import gguf
from meshinfer.models.formats.filenames import is_gguf_weights, is_weights
from meshinfer.models.formats.safetensors import read_header, read_tensor_headers
from meshinfer.models.progress import ProgressObserver
from meshinfer.planning.model_card import MtpCard
from meshinfer.wire.messages import ModelFile

EVERY, FIRST, LAST, ENDS, UNUSED = -1, -2, -3, -4, -5
"""Values of `Piece.use` for pieces outside the layers.

In order, they mean that a piece is needed by every stage, the first stage, the last stage, the first and last stages,
or no stage.
"""

PIECE_BYTES = 8 * MIB
"""Largest piece. Raising it makes the index smaller, and each fetch of a damaged piece longer: 8 MiB take 75 ms at
1 Gbit/s. Nodes with different values fetch nothing from each other until one of them has indexed the model again."""
MAX_INDEX_BYTES = 64 * MIB
"""Size limit of an encoded index, which takes about 25 bytes per piece. The largest models have some 100,000 pieces."""
MAX_ROW_PARTS = 8
"""Most parts into which a matrix is divided. In a larger tensor group, several ranks fetch the same part."""
_CHECKSUM_BYTES = 16
UNKNOWN = bytes(_CHECKSUM_BYTES)


class TensorUse(NamedTuple):
    """Which seats need a tensor."""

    layer: int
    """The layer that needs the tensor, or one of EVERY, FIRST, LAST, ENDS and UNUSED."""
    row_parts: int = 1
    """Number of equal parts into which the rows or columns are divided among tensor ranks. 1 if undivided."""
    blocks: int = 1
    """Number of equal blocks, such as experts, each divided into `row_parts`.

    In a column split, each row is a block.
    """


@dataclass(frozen=True, slots=True)
class FilePieces:
    """The pieces of one file, in order."""

    name: Annotated[str, sized(1, 200)]
    lengths: Annotated[tuple[Annotated[int, between(1, PIECE_BYTES)], ...], sized(0, 2**20)]
    uses: Annotated[tuple[Annotated[int, between(UNUSED, 1023)], ...], sized(0, 2**20)]
    """For each piece, the layer that needs it, or one of EVERY, FIRST, LAST, ENDS and UNUSED."""
    checksums: Annotated[bytes, sized(0, 2**24)]
    """The pieces' 128-bit XXH3 checksums, concatenated.

    A checksum is UNKNOWN (all zeros) until some node has downloaded that piece (see `staged_files`).
    """
    rows: Annotated[tuple[Annotated[int, between(0, 127)], ...], sized(0, 2**20)] | msgspec.UnsetType = msgspec.UNSET
    """For each piece, the tensor-parallel slice that it holds, as MAX_ROW_PARTS × slice count + slice index.

    0 marks an undivided piece. The field is unset if all pieces are undivided, so that a new index has the same
    checksum as a stored one. Nodes exchange pieces only if the checksums match.
    """
    divided: Annotated[tuple[DividedTensor, ...], sized(0, 2**16)] | msgspec.UnsetType = msgspec.UNSET
    """The tensors that are split among ranks within each row or expert, in file order. Unset if there are none.

    The offsets of their pieces refer to the grouped file layout (`models.divided_tensors`).
    """


class Piece(NamedTuple):
    """A byte range of a model file with its checksum. `number` is its position among all pieces of the model."""

    number: int
    file: str
    offset: int
    length: int
    use: int
    checksum: bytes
    rows: int = 0
    """Which part of a divided tensor this piece holds, encoded as in `FilePieces.rows`. 0 if undivided."""
    divided: DividedTensor | None = None
    """The tensor that contains this piece, if it is split among ranks within each row or expert."""

    def is_needed_by(self, rank: int, ranks: int) -> bool:
        """Whether `rank` reads this piece when a tensor group of `ranks` serves the piece's layer."""
        return is_needed_by(self.use, self.rows, rank, ranks)

    def is_damaged(self, data: bytes | bytearray | memoryview) -> bool:
        return len(data) != self.length or checksum_of(data) != self.checksum


@dataclass(frozen=True)
class PieceIndex:
    """All pieces of a model."""

    files: Annotated[tuple[FilePieces, ...], sized(1, 1024)]

    @cached_property
    def pieces(self) -> tuple[Piece, ...]:
        found: list[Piece] = []
        for file in self.files:
            all_rows = file.rows or (0,) * len(file.lengths)
            places = tensors_of_pieces(file.lengths, file.divided or ())
            for index, ((offset, length, tensor), use, rows) in enumerate(
                zip(places, file.uses, all_rows, strict=True)
            ):
                checksum = file.checksums[_CHECKSUM_BYTES * index : _CHECKSUM_BYTES * (index + 1)]
                found.append(Piece(len(found), file.name, offset, length, use, checksum, rows, tensor))
        return tuple(found)

    def merged(self, other: PieceIndex) -> PieceIndex | None:
        """Combine the known checksums of two indexes. Returns None if the indexes describe different files."""
        files: list[FilePieces] = []
        for one, two in zip_longest(self.files, other.files):
            if one is None or two is None or replace(one, checksums=b"") != replace(two, checksums=b""):
                return None
            if one.checksums == two.checksums:
                files.append(one)
                continue
            pairs = list(zip(_each_checksum(one), _each_checksum(two), strict=True))
            if any(first != second and UNKNOWN not in (first, second) for first, second in pairs):
                return None
            # UNKNOWN is all zeros, so `max` picks the known checksum.
            files.append(replace(one, checksums=b"".join(map(max, pairs))))
        return PieceIndex(tuple(files))

    @property
    def common(self) -> tuple[Piece, ...]:
        """The pieces that every stage needs: text files, and the headers of weight files."""
        return tuple(piece for piece in self.pieces if piece.use == EVERY)

    def needed_by(self, start: int, end: int, layer_count: int, rank: int = 0, ranks: int = 1) -> tuple[Piece, ...]:
        """The pieces that a seat with layers `[start, end)` needs, in the order in which it loads them."""
        outside = {EVERY}
        outside |= {FIRST, ENDS} if start == 0 else set()
        outside |= {LAST, ENDS} if end == layer_count else set()
        needed = [
            piece
            for piece in self.pieces
            if (piece.use in outside or start <= piece.use < end) and piece.is_needed_by(rank, ranks)
        ]
        return tuple(sorted(needed, key=lambda piece: (piece.use, piece.number)))


def _each_checksum(file: FilePieces) -> list[bytes]:
    return [file.checksums[at : at + _CHECKSUM_BYTES] for at in range(0, len(file.checksums), _CHECKSUM_BYTES)]


def needed_by_head(index: PieceIndex, head: MtpCard | None) -> tuple[Piece, ...]:
    """The additional pieces that the last stage needs to run an MTP head.

    These are the token embedding and, if the model has a built-in `head`, that head's tensors.
    """
    embedding = (piece for piece in index.pieces if piece.use == FIRST)
    return tuple(sorted({*embedding, *pieces_in(index, head.spans if head else ())}, key=lambda piece: piece.number))


def pieces_in(index: PieceIndex, spans: Sequence[tuple[str, int, int]]) -> tuple[Piece, ...]:
    """The pieces that overlap any of the byte ranges in `spans`, each given as (file, begin, end)."""
    files = {file for file, _, _ in spans}

    def overlaps(piece: Piece) -> bool:
        stop = piece.offset + piece.length
        return any(piece.file == file and piece.offset < end and begin < stop for file, begin, end in spans)

    return tuple(piece for piece in index.pieces if piece.file in files and overlaps(piece))


def check_index(index: PieceIndex, files: Collection[ModelFile]) -> None:
    """Check the index of a model, which came from another node or from disk, against the model's files.

    Raises:
        ProtocolError: its pieces do not cover these files.
    """
    sizes = {file.name: file.size_bytes for file in files}
    if {file.name: sum(file.lengths) for file in index.files} != sizes or len(index.files) != len(sizes):
        raise ProtocolError("an index of other files", expected=f"one of {', '.join(sorted(sizes)[:8])}")
    for file in index.files:
        if not len(file.lengths) == len(file.uses) == len(file.checksums) / _CHECKSUM_BYTES:
            raise ProtocolError(f"an incomplete index of {file.name}", expected="a use and a checksum for each piece")
        if file.rows and len(file.rows) != len(file.lengths):
            raise ProtocolError(
                f"an index of {file.name} with {len(file.rows)} parts of rows", expected="one per piece"
            )
        if file.divided and not _are_in_pieces(file.divided, file.lengths):
            raise ProtocolError(f"an index of {file.name} with tensors of other pieces", expected="whole pieces")


def _are_in_pieces(divided: Sequence[DividedTensor], lengths: Sequence[int]) -> bool:
    """Whether the tensors are in file order, start and end at piece boundaries, and divide evenly among ranks."""
    ends = {0, *accumulate(lengths)}
    return all(one.end <= two.begin for one, two in pairwise(divided)) and all(
        tensor.begin < tensor.end
        and {tensor.begin, tensor.end} <= ends
        and (tensor.end - tensor.begin) % (tensor.blocks * tensor.parts) == 0
        for tensor in divided
    )


def make_index(
    directory: Path, files: Sequence[ModelFile], uses: Mapping[tuple[str, str], TensorUse], watch: ProgressObserver
) -> PieceIndex:
    """Index the verified files of a model.

    Args:
        directory: the files' directory.
        files: all files of the model.
        uses: which seats need each tensor, keyed by (file name, tensor name). Every stage needs an unlisted tensor.
        watch: called after each piece.

    Raises:
        CorruptModel: a file is not as long as its pieces.
    """
    total, done = sum(file.size_bytes for file in files), 0
    indexed: list[FilePieces] = []
    for file in files:
        divided = divide(directory, file, uses)
        indexed.append(with_checksums(directory, divided, watch, done, total))
        done += file.size_bytes
    return PieceIndex(tuple(indexed))


def divide(directory: Path, file: ModelFile, uses: Mapping[tuple[str, str], TensorUse]) -> FilePieces:
    """The pieces of a file without their checksums. Reads only the header of a weight file."""
    path = directory / file.name
    if is_gguf_weights(file.name):
        ranges = [
            (each.name, each.offset, each.end) for each in gguf.read_header(path, vocabulary=False).tensors.values()
        ]
    elif is_weights(file.name):
        start = 8 + len(read_header(path)[1])
        ranges = [(each.name, start + each.begin, start + each.end) for each in read_tensor_headers(path)]
    else:
        ranges = []
    spans, divided = _spans(file, sorted(ranges, key=itemgetter(1, 2)), uses)
    lengths, its_uses = tuple(length for length, _, _ in spans), tuple(use for _, use, _ in spans)
    rows = tuple(rows for _, _, rows in spans)
    return FilePieces(
        file.name,
        lengths,
        its_uses,
        UNKNOWN * len(spans),
        rows if any(rows) else msgspec.UNSET,
        divided or msgspec.UNSET,
    )


def with_checksums(
    directory: Path,
    file: FilePieces,
    watch: ProgressObserver,
    done_before: int = 0,
    total: int = 0,
    window: Sequence[int] = (0, 2**63),
) -> FilePieces:
    """Compute the checksums of a file's pieces. `window` limits this to the pieces that start in a byte range.

    Raises:
        CorruptModel: the file is too short.
    """
    checksums, buffer = _each_checksum(file) or [UNKNOWN] * len(file.lengths), piece_buffer()
    path = directory / file.name
    for number, (offset, length, tensor) in enumerate(tensors_of_pieces(file.lengths, file.divided or ())):
        if window[0] <= offset < window[1]:
            read_range(path, offset, buffer[:length], tensor)
            checksums[number] = checksum_of(buffer[:length])
            watch(f"indexing {file.name}", done_before + offset + length, total or sum(file.lengths), "indexing")
    return replace(file, checksums=b"".join(checksums))


def joined(use: int, other: int) -> int:
    """Combine two `Piece.use` values of one tensor into a value that covers both."""
    if other in (use, UNUSED):
        return use
    if use == UNUSED:
        return other
    return ENDS if {use, other} <= {FIRST, LAST, ENDS} else EVERY


def bytes_in(pieces: Iterable[Piece]) -> int:
    return sum(piece.length for piece in pieces)


def piece_buffer() -> memoryview:
    """Map a buffer for one piece. Zero-filling a bytearray would block all threads for up to 0.1 s in a VM."""
    return memoryview(mmap.mmap(-1, PIECE_BYTES, access=mmap.ACCESS_COPY))


def checksum_of(data: bytes | bytearray | memoryview) -> bytes:
    return xxhash.xxh3_128_digest(data)


def is_needed_by(use: int, rows: int, rank: int, ranks: int) -> bool:
    """Whether rank `rank` of a tensor group of `ranks` needs a piece, given its `Piece.use` and `Piece.rows`."""
    if use == LAST and rank:  # only the first rank has the LM head
        return False
    parts, part = divmod(rows, MAX_ROW_PARTS)
    return not parts or (part * ranks < (rank + 1) * parts and rank * parts < (part + 1) * ranks)


def _spans(
    file: ModelFile, ranges: Sequence[tuple[str, int, int]], uses: Mapping[tuple[str, str], TensorUse]
) -> tuple[list[tuple[int, int, int]], tuple[DividedTensor, ...]]:
    """Divide a file into pieces.

    Returns each piece's (length, use, rows), and the tensors that are split within each row or expert. `ranges` holds
    each tensor's (name, begin, end), in file order. Padding is assigned to the tensor before it.
    """
    begins = [*(begin for _, begin, _ in ranges), file.size_bytes]
    spans, divided = _divided(begins[0], EVERY), list[DividedTensor]()
    tensors: list[tuple[int, int, int]] = []
    for (name, begin, end), following in zip(ranges, begins[1:], strict=True):
        use, parts, blocks = uses.get((file.name, name), TensorUse(EVERY))
        if parts == 1:
            tensors.append((following - begin, use, 0))
            continue
        tensors += [((end - begin) // parts, use, MAX_ROW_PARTS * parts + part) for part in range(parts)]
        if following > end:
            tensors.append((following - end, use, 0))
        if blocks > 1:
            divided.append(DividedTensor(begin, end, blocks, parts))
    for (use, rows), run in groupby(tensors, key=itemgetter(1, 2)):
        spans += _divided(sum(length for length, _, _ in run), use, rows)
    return spans, tuple(divided)


def _divided(length: int, use: int, rows: int = 0) -> list[tuple[int, int, int]]:
    return [(min(PIECE_BYTES, length - offset), use, rows) for offset in range(0, length, PIECE_BYTES)]


def bits_of(numbers: Iterable[int], count: int) -> bytes:
    """Encode a set of piece numbers as a bitmap of `count` bits, least significant bit first."""
    bits = bytearray(-(-count // 8))
    for number in numbers:
        bits[number // 8] |= 1 << number % 8
    return bytes(bits)


def numbers_in(bits: bytes, count: int) -> frozenset[int]:
    """Decode a bitmap from `bits_of` into a set of piece numbers."""
    return frozenset(number for number in range(min(count, 8 * len(bits))) if bits[number // 8] >> number % 8 & 1)
