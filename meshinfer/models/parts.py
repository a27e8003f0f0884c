"""The parts of models that this node stores because it runs some of their layers.

    HOME/models/.parts/owner--name@<16 hex digits>/
        index    the model's description and the index of its pieces
        held     the pieces that are stored, as bits
        pulled   the pieces that a user has pulled with `--spread`, as bits
        files/   the model's directory: weight files have their full size, with holes where other layers would be

Each additional GPU runs as a separate node and stores its own parts, with the suffix `.GPU-…`, because only one process
can manage a part.

The engine reads such a directory like a whole model, as long as it reads no hole. `files/stored-ranges` lists the
stored byte ranges, and `engine.mlx.loading.loader` reads nothing else. While pieces arrive, the list is rewritten
several times a second, so that loading can start before the last piece arrives.

A part that is first created for a tensor-parallel rank has `grouped/` instead of `files/`. Its weight files store each
rank's bytes contiguously (`models.divided_tensors`), because holes between short row slices would save no space. GGUF
files are never grouped: llama.cpp may read the same part later.

A piece is *held* once its checksum has been verified; the file `held` lists it after it has been synced. After a kill,
pieces that were written but not listed yet are found again by their checksums, so they are not fetched twice. Listed
pieces are checked once more before a process first uses them, and before each load if their file has changed since.
Damaged ones are fetched again (`models.verification`).
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import xxhash

from meshinfer.base.bounds import between
from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.migrations.renamed_fields import upgraded_manifest
from meshinfer.models.disk import (
    ModelsDirectory,
    directory_name,
    disk_errors,
    free_for_models,
    paths_like,
    require_free,
)
from meshinfer.models.divided_tensors import DividedTensor, write_range
from meshinfer.models.formats.filenames import STORED_RANGES
from meshinfer.models.manifest import check_info, has_gguf
from meshinfer.models.pieces import (
    ENDS,
    EVERY,
    FIRST,
    LAST,
    MAX_INDEX_BYTES,
    MAX_ROW_PARTS,
    PIECE_BYTES,
    Piece,
    PieceIndex,
    bits_of,
    bytes_in,
    check_index,
    is_needed_by,
    numbers_in,
    piece_buffer,
)
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.stored_pieces import StoredRanges, read_piece
from meshinfer.models.verification import VerifiedPieces
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.files import (
    HOLE_BYTES,
    allocated_bytes,
    link,
    move,
    open_descriptor,
    punch_hole,
    read_file,
    remove,
    remove_tree,
    resize,
    sync,
    write_atomically,
)
from meshinfer.topology.card import HeldPart
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ModelInfo

log = logging.getLogger(__name__)

_GROUPED = "grouped"
_LIST_BYTES = 32 * PIECE_BYTES
"""Bytes to verify between updates of `stored-ranges`, the list of what the engine may read.

Frequent updates let the engine load verified pieces while they are still in the page cache.
"""


@dataclass(frozen=True, slots=True)
class _Description:
    """The content of the file `index`."""

    format: Annotated[int, between(1, 1)]
    info: ModelInfo
    index: PieceIndex


def write_description(path: Path, info: ModelInfo, index: PieceIndex) -> None:
    write_atomically(path, encode(_Description(1, info, index)))


def read_description(path: Path) -> tuple[ModelInfo, PieceIndex] | None:
    """Read a file from `write_description`. Returns None if it is missing or invalid."""
    try:
        stored = upgraded_manifest(decode(dict[str, Any], read_file(path), MAX_INDEX_BYTES))
        found = msgspec.convert(stored, _Description, builtin_types=(bytes,))
        check_info(found.info, found.info.card.model_id)
        check_index(found.index, found.info.files)
    except OSError, ProtocolError, msgspec.ValidationError:
        return None
    return found.info, found.index


class ModelPart:
    """The pieces of one model that this node stores. Threads may write different pieces concurrently."""

    def __init__(self, root: Path, info: ModelInfo, index: PieceIndex, *, is_new: bool = False) -> None:
        self.root = root
        self.info = info
        self.index = index
        self.files = _files_in(root)
        """The model's directory for the engine."""
        self._listing, self._syncing = threading.Lock(), threading.Lock()
        self._listed: frozenset[int] | None = None
        """The pieces that were last written to `stored-ranges`, the list of what the engine may read."""
        count = len(index.pieces)
        self._synced = frozenset[int]() if is_new else numbers_in(_read_or_empty(root / "held"), count)
        self._pieces = VerifiedPieces(self._synced, absent=range(count if is_new else 0))
        self._missing: tuple[frozenset[int] | None, frozenset[tuple[int, int]]] = (None, frozenset())
        """Cache for `_missing_uses`: the held pieces at the last call, and its result."""

    def path(self, piece: Piece) -> Path:
        return self.files / piece.file

    def is_grouped(self, piece: Piece) -> bool:
        del piece
        return self.files.name == _GROUPED

    def disk_bytes(self, pieces: Sequence[Piece]) -> int:
        """An upper bound on the additional disk space needed to store these pieces.

        In a file with the original layout, the gaps between narrow column slices are counted too, because they are too
        small to become holes.
        """
        allocated = {name for name in {piece.file for piece in pieces} if _has_no_holes(self.files / name)}
        pieces = [piece for piece in pieces if piece.file not in allocated]
        own = Counter[tuple[str, DividedTensor]]()
        for piece in pieces:
            if piece.divided and not self.is_grouped(piece):
                own[piece.file, piece.divided] += piece.length
        between_rows = (
            min(tensor.end - tensor.begin - length, 2 * HOLE_BYTES * tensor.blocks)
            for (_, tensor), length in own.items()
        )
        return bytes_in(pieces) + sum(between_rows)

    @property
    def held(self) -> frozenset[int]:
        return self._pieces.held

    @property
    def size_bytes(self) -> int:
        held = self.held
        return sum(piece.length for piece in self.index.pieces if piece.number in held)

    @property
    def model_bytes(self) -> int:
        """Size of the whole model."""
        return sum(file.size_bytes for file in self.info.files)

    def layers(self) -> tuple[tuple[int, int], ...]:
        """The ranges of layers for which this node has every piece that a stage needs."""
        return self._layers_of(0, 1)

    def of_ranks(self) -> tuple[HeldPart, ...]:
        """The layers of which only some tensor-parallel ranks' shares are stored, as records to announce to peers."""
        card, whole = self.info.card, set(self.layers())
        found: list[HeldPart] = []
        for ranks in (each for each in card.tensor_degrees if each <= MAX_ROW_PARTS):
            for rank in range(ranks):
                layers = self._layers_of(rank, ranks)
                is_known = any(part.layers == layers and part.has_rank(rank, ranks) for part in found)
                if not is_known and not whole.issuperset(layers):
                    sizes = self.size_bytes, self.model_bytes
                    found.append(HeldPart(card.model_id, card.digest, layers, *sizes, rank, ranks))
        return tuple(found)

    def _layers_of(self, rank: int, ranks: int) -> tuple[tuple[int, int], ...]:
        missing = {use for use, rows in self._missing_uses() if is_needed_by(use, rows, rank, ranks)}
        return tuple(_complete_ranges(missing, self.info.card.layer_count))

    def _missing_uses(self) -> frozenset[tuple[int, int]]:
        """Summarise what the missing pieces are needed for, as distinct (`Piece.use`, `Piece.rows`) pairs."""
        held = self.held
        if self._missing[0] != held:  # cached, because agents poll this every two seconds
            missing = frozenset((piece.use, piece.rows) for piece in self.index.pieces if piece.number not in held)
            self._missing = held, missing
        return self._missing[1]

    def missing(self, pieces: Iterable[Piece], watch: ProgressObserver) -> list[Piece]:
        """Return the pieces that must still be fetched, after verifying any that an earlier process has written."""
        wanted, buffer = list(pieces), piece_buffer()
        unlisted_bytes = 0
        for piece in wanted:
            if self._pieces.is_unchecked(piece):
                watch(f"checking what is here of {self.info.card.model_id}", phase="verifying")
                self._pieces.check(self, piece, buffer)
                unlisted_bytes += piece.length
                if unlisted_bytes >= _LIST_BYTES:
                    self.list_ranges()
                    unlisted_bytes = 0
        held = self.held
        return [piece for piece in wanted if piece.number not in held]

    def drop_damaged(self, pieces: Sequence[Piece], watch: ProgressObserver) -> None:
        """Verify the held pieces among `pieces` again, and drop the damaged ones. Call this before a load."""
        # Recheck only pieces that were verified before. The method `missing` checks the others while the engine loads.
        verified = self._pieces.verified
        for piece in self._pieces.verify(self, (piece for piece in pieces if piece.number in verified), watch):
            log.warning("%s is damaged after byte %d: fetching that piece again", self.path(piece), piece.offset)

    def write(self, piece: Piece, blocks: Iterable[memoryview]) -> bool:
        """Write a piece that arrives in blocks. Returns False, and does not record it, if its checksum is wrong.

        Raises:
            OSError: the disk is full, or does not work.
        """
        state, offset = xxhash.xxh3_128(), piece.offset
        divided = None if self.is_grouped(piece) else piece.divided
        descriptor = open_descriptor(self.files / piece.file, writable=True)
        try:
            for block in blocks:
                state.update(block)
                write_range(descriptor, offset, block, divided)
                offset += len(block)
        finally:
            os.close(descriptor)
        if state.digest() != piece.checksum:
            return False
        self.count_as_held([piece.number])
        return True

    def provide(self, name: str, target: Path) -> None:
        """Create `target` as the model's original file `name`, by linking or copying. All its pieces must be stored.

        Raises NoRoom if the disk is full.
        """
        file = next(file for file in self.index.files if file.name == name)
        if (self.files.name != _GROUPED or not file.divided) and link(self.files / name, target):
            return
        require_free(target.parent, sum(file.lengths), f"storing all of {self.info.card.model_id}")
        buffer = piece_buffer()
        unfinished = target.with_name(f"{target.name}.half")
        with unfinished.open("w+b") as opened:
            for piece in self.index.pieces:
                if piece.file == name:
                    read_piece(self, piece, buffer)
                    write_range(opened.fileno(), piece.offset, buffer[: piece.length], piece.divided)
        move(unfinished, target)

    def list_ranges(self) -> None:
        """Write the list of ranges that the engine may read. The list need not survive a crash: it is renewed before anything is loaded."""
        with self._listing:
            held = self._pieces.verified
            if held != self._listed:
                divided = {file.name: file.divided for file in self.index.files if file.divided}
                listed = StoredRanges(self._ranges(held), divided, self.files.name == _GROUPED)
                listed.write(self.files, self.root / f"{STORED_RANGES}.new")
                self._listed = held

    def _ranges(self, held: Collection[int]) -> dict[str, list[tuple[int, int]]]:
        """The byte ranges of the held pieces, by file."""
        ranges: dict[str, list[tuple[int, int]]] = {}
        for piece in self.index.pieces:
            if piece.number in held:
                known = ranges.setdefault(piece.file, [])
                if known and known[-1][1] == piece.offset:
                    known[-1] = known[-1][0], piece.offset + piece.length
                else:
                    known.append((piece.offset, piece.offset + piece.length))
        return ranges

    def sync(self) -> None:
        """Flush new pieces to disk, then record them in the file `held` so that they survive a restart."""
        # Serialise syncs, so that a slow sync cannot record pieces that were freed in the meantime.
        with self._syncing:
            if (held := self.held) == self._synced:
                return
            for name in {self.index.pieces[number].file for number in held - self._synced}:
                sync(self.files / name)
            # Do not create the directory: that would bring back a part that was deleted during the sync.
            write_atomically(self.root / "held", bits_of(held, len(self.index.pieces)), make_directory=False)
            self._synced = held

    def claim(self, pieces: Iterable[Piece]) -> None:
        """Record that a user has pulled these pieces explicitly, so that `free` does not delete them."""
        numbers = self._pulled() | {piece.number for piece in pieces}
        with disk_errors(self.root):
            write_atomically(self.root / "pulled", bits_of(numbers, len(self.index.pieces)), make_directory=False)

    @property
    def is_share(self) -> bool:
        """Whether a user has pulled any piece of this part, as recorded by `claim`."""
        return any(_read_or_empty(self.root / "pulled"))

    def _pulled(self) -> frozenset[int]:
        """The numbers of the pieces that a user has pulled explicitly.

        Earlier releases did not record this, so all pieces that they stored are treated as pulled.
        """
        path = self.root / "pulled"
        return numbers_in(_read_or_empty(path), len(self.index.pieces)) if path.exists() else self.held

    def free(self, layers: Collection[int]) -> int:
        """Delete these layers' data by punching holes in the weight files, and return the bytes freed.

        Nothing may load or fetch them meanwhile.

        Raises:
            OSError: the file system does not support holes. Pieces that are still intact remain stored.
        """
        uses = set(layers)
        # Free the embedding only together with the last layer, because an MTP head on the last stage may need it.
        if self.info.card.layer_count - 1 in uses:
            uses |= {LAST, FIRST, ENDS} if 0 in uses else {LAST}
        uses -= {self.index.pieces[number].use for number in self._pulled()}
        # Skip files that `provide` has hard-linked into a whole model, which holes would damage.
        own = {file.name for file in self.index.files if (self.files / file.name).stat().st_nlink == 1}
        numbers = {piece.number for piece in self.index.pieces if piece.use in uses and piece.file in own}
        if not (freed := [self.index.pieces[number] for number in numbers & self.held]):
            return 0
        self._pieces.record_freed(numbers)
        try:
            self.sync()
            self.list_ranges()
            for name, spans in self._ranges(numbers).items():
                for span in spans:
                    punch_hole(self.files / name, *span)
        except OSError:
            buffer = piece_buffer()
            for piece in freed:
                self._pieces.check(self, piece, buffer)
            self.sync()
            raise
        return bytes_in(freed)

    def count_as_held(self, numbers: Iterable[int]) -> None:
        """Record that these pieces were stored with the right checksums."""
        self._pieces.record_written(numbers)


class PartStore:
    """The store of partly downloaded models (parts) below `HOME/models`. Methods block on disk I/O."""

    def __init__(self, models: Path, home: Path | None = None, *, gpu: str = "") -> None:
        """If `home` is given, writes are refused while the disk that holds `models` is missing.

        `gpu` is the UUID of an additional GPU. It selects the parts that belong to that GPU's node.
        """
        self.root = models / ".parts"
        self._gpu = gpu
        self._directory = ModelsDirectory(models, home)
        self._open: dict[Path, ModelPart] = {}
        self._lock = threading.Lock()
        self._beginning = threading.Lock()
        """Serialises the creation of parts, so that concurrent fetches of a model share one part."""

    @classmethod
    def of_all_gpus(cls, models: Path) -> list[PartStore]:
        """The stores of all nodes that have parts below `models`."""
        gpus = {_gpu_of(path) for path in paths_like(models / ".parts", "*@*")}
        return [cls(models, gpu=gpu) for gpu in sorted(gpus)]

    def find(self, model_id: ModelId, digest: str = "") -> ModelPart | None:
        """The stored part of the model version with this `digest`, or of the newest version if `digest` is empty."""
        # The event loop calls this for every model of the mesh, so it must not touch the parts of other models.
        found = (part for part in self._read_all(self.directories_of(model_id)) if part.info.card.model_id == model_id)
        fitting = (part for part in found if digest in {"", part.info.card.digest})
        return max(fitting, key=lambda part: part.info.pulled_at_ms, default=None)

    def all(self) -> tuple[ModelPart, ...]:
        """All readable parts, most recently used first."""
        return self._read_all(paths_like(self.root, "*@*"))

    def _read_all(self, roots: Iterable[Path]) -> tuple[ModelPart, ...]:
        own = (root for root in roots if _gpu_of(root) == self._gpu)
        found = sorted(own, key=lambda root: _last_use(root / "index"), reverse=True)
        return tuple(part for root in found if (part := self._read(root)) is not None)

    def announced_parts(self) -> tuple[HeldPart, ...]:
        """The parts that this node announces to its peers. Parts without a complete layer are omitted."""
        found = [
            HeldPart(card.model_id, card.digest, layers, part.size_bytes, part.model_bytes, is_share=part.is_share)
            for part, card in ((part, part.info.card) for part in self.all())
            if (layers := part.layers())
        ]
        return tuple(sorted(found, key=lambda part: (part.model_id, part.digest)))

    def announced_rank_parts(self) -> tuple[HeldPart, ...]:
        """The tensor-parallel shares to announce to peers: layers that this node stores only for some ranks."""
        found = [each for part in self.all() for each in part.of_ranks()]
        return tuple(sorted(found, key=lambda part: (part.model_id, part.digest, part.ranks, part.rank)))

    def begin(self, info: ModelInfo, index: PieceIndex, *, for_rank: bool = False) -> ModelPart:
        """Open or create this model's part. With `for_rank`, a new part is laid out for a rank of a tensor group.

        Raises:
            ProtocolError: `info` or `index` is invalid.
            NoRoom: the disk is full.
        """
        check_info(info, info.card.model_id)
        check_index(index, info.files)
        self._directory.require()
        with self._beginning:
            return self._begin(info, index, for_rank)

    def _begin(self, info: ModelInfo, index: PieceIndex, for_rank: bool) -> ModelPart:
        root = self.root / self._name(info)
        known = self._read(root)
        merged = known.index.merged(index) if known else None
        if known is not None and known.index == merged and info.pulled_at_ms <= known.info.pulled_at_ms:
            os.utime(root / "index")
            return known
        with disk_errors(self.root):
            if known is not None and merged is not None:
                known.sync()
                index = merged
            else:
                remove(root / "held")  # Discard the piece bitmaps, because they refer to the previous index.
                remove(root / "pulled")
                # The previous index may have divided the tensors differently, so the grouped files are unusable.
                remove_tree(root / _GROUPED)
            files = _files_in(root)
            if is_new := not files.exists():
                is_grouped = for_rank and not has_gguf(info) and any(file.divided for file in index.files)
                files = root / (_GROUPED if is_grouped else files.name)
            try:
                for file in info.files:
                    path = files / file.name
                    path.parent.mkdir(parents=True, exist_ok=True)
                    resize(path, file.size_bytes)
            except OSError:
                # Delete the new files: on a file system without sparse files, such as exFAT, they may have filled the
                # disk.
                if is_new:
                    remove_tree(root, ignore_errors=True)
                raise
            if is_new:
                (root / "pulled").touch()
            write_description(root / "index", info, index)
        with self._lock:
            part = self._open[root] = ModelPart(root, info, index, is_new=is_new)
        return part

    def replace_card(self, part: ModelPart, card: ModelCard) -> None:
        """Replace a part's model card with a newer card for the same files."""
        with self._beginning, disk_errors(self.root):
            if self._read(part.root) is part:  # skip a part that was deleted or replaced meanwhile
                info = replace(part.info, card=card)
                write_description(part.root / "index", info, part.index)
                part.info = info

    def free_bytes(self, in_use: Collection[str]) -> int:
        """The free disk space, plus the size of the unused parts that `evict_to_fit` could delete."""
        unused = sum(part.size_bytes for part in self.all() if part.info.card.digest not in in_use)
        try:
            return 0 if self._directory.is_missing() else free_for_models(self._nearest()) + unused
        except OSError:
            return 0

    def disk_bytes(self) -> int:
        """Total size of the disk that holds the parts, or 0 if it cannot be queried."""
        try:
            return shutil.disk_usage(self._nearest()).total
        except OSError:
            return 0

    def _nearest(self) -> Path:
        return next(place for place in (self.root, *self.root.parents) if place.exists())

    def evict_to_fit(self, need_bytes: int, what: str, in_use: Collection[str]) -> None:
        """Delete the least recently used parts until the disk has `need_bytes` free.

        `in_use` are digests of models that must stay.

        Raises:
            NoRoom: too little space is free even after eviction.
        """
        self._directory.require()
        with disk_errors(self.root):
            self.root.mkdir(parents=True, exist_ok=True)
            if free_for_models(self.root) < need_bytes:
                self._delete_remains()
            for part in reversed(self.all()):
                if free_for_models(self.root) >= need_bytes:
                    break
                if part.info.card.digest not in in_use:
                    with suppress(OSError):  # deleting the next part may still free enough space
                        self._delete(part.root)
            require_free(self.root, need_bytes, what)

    def directories_of(self, model_id: ModelId) -> list[Path]:
        """The directories of a model's parts, including other GPUs' parts and half-deleted ones."""
        prefix = f"{directory_name(model_id)}@"  # compared separately, because glob patterns ignore case on Windows
        return [root for root in paths_like(self.root, "*@*") if root.name.startswith(prefix)]

    def remove(self, model_id: ModelId, only: Callable[[ModelInfo], bool] | None = None) -> bool:
        """Delete a model's parts, including those of other GPUs. Returns True if any part was deleted.

        The optional predicate `only` selects the versions to delete.
        """
        roots = self.directories_of(model_id)
        if only:
            roots = [root for root in roots if not (known := read_description(root / "index")) or only(known[0])]
        for root in roots:
            self._delete(root)
        return bool(roots)

    def _delete_remains(self) -> None:
        """Finish deletions that were killed, or that an open file has held up."""
        with self._beginning:
            for root in paths_like(self.root, "*@*"):
                if _gpu_of(root) == self._gpu and not (root / "index").exists():
                    remove_tree(root, ignore_errors=True)

    def _delete(self, root: Path) -> None:
        with self._lock:
            self._open.pop(root, None)
        remove(root / "index")  # removed first, so that an interrupted deletion leaves no valid part
        for _ in range(3):  # Retry, because a piece that arrives during the deletion may leave a file behind.
            try:
                remove_tree(root)
            except OSError as error:
                if error.errno != errno.ENOTEMPTY:
                    raise
            if not root.exists():
                break

    def _read(self, root: Path) -> ModelPart | None:
        with self._lock:
            if known := self._open.get(root):
                if _last_use(root / "index"):
                    return known
                del self._open[root]  # deleted by another process
            found = read_description(root / "index")
            if found is None or root.name != self._name(found[0]):
                return None
            part = self._open[root] = ModelPart(root, *found)
            return part

    def _name(self, info: ModelInfo) -> str:
        name = f"{directory_name(info.card.model_id)}@{digest_hex(info.card.digest.encode(), length_bytes=8)}"
        return f"{name}.{self._gpu}" if self._gpu else name


def _gpu_of(root: Path) -> str:
    return root.name.rpartition("@")[2].partition(".")[2]


def _files_in(root: Path) -> Path:
    """The directory with the files of a part."""
    return root / _GROUPED if (root / _GROUPED).exists() else root / "files"


def _complete_ranges(missing: Collection[int], layer_count: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of layers that lack no pieces. `missing` holds the `Piece.use` values of the missing pieces."""
    if EVERY in missing:
        return
    # The stage with the first layer also needs the embedding, and the stage with the last layer needs the LM head.
    absent = {use for use in missing if use >= 0}
    absent |= {0} if {FIRST, ENDS} & set(missing) else set()
    absent |= {layer_count - 1} if {LAST, ENDS} & set(missing) else set()
    start = 0
    for layer in [*sorted(absent), layer_count]:
        if start < layer:
            yield start, layer
        start = layer + 1


def _has_no_holes(path: Path) -> bool:
    """Whether the file's disk space is fully allocated, as it always is on exFAT."""
    try:
        return allocated_bytes(path) >= path.stat().st_size
    except OSError:
        return False


def _read_or_empty(path: Path) -> bytes:
    try:
        return read_file(path)
    except OSError:
        return b""


def _last_use(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
