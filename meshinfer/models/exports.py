"""Exports a stored model to a folder of ordinary files, and imports such a folder into the model store.

    FOLDER/config.json, …      the model's files. One that is too large for FAT32 may be split into `NAME.part1of3`, …
    FOLDER/meshinfer.json      its manifest, without this laptop's paths and addresses
    FOLDER/pieces              its index of byte ranges, by which nodes fetch single layers (`models.pieces`)
    FOLDER/meshinfer-export    a checksum of each block of those files, and the model's names and settings
    FOLDER/draft/              its draft model or MTP head, as another export

An export verifies the SHA-256 of each file. An import checks the blocks with XXH3, which is as fast as any disk. It
takes the model card and the index as they are, so it reads each byte once, and needs no engine.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec
import xxhash

from meshinfer.base.bounds import between
from meshinfer.base.errors import BadInput, CorruptModel, NoRoom, Refused, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.models.disk import paths_like, require_free
from meshinfer.models.formats.filenames import MANIFEST, PIECES
from meshinfer.models.formats.runnable import check_model
from meshinfer.models.manifest import Manifest, Provenance, decode_manifest, encode_manifest, files_digest
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import CHUNK_BYTES, ProgressObserver
from meshinfer.models.store import PULL_WAIT_SECONDS, ModelStore
from meshinfer.models.stored_files import StoredFiles
from meshinfer.system.file_names import is_absolute
from meshinfer.system.files import move, remove, sync, write_at
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.model_records import ModelRecord

DESCRIPTION, DRAFT = "meshinfer-export", "draft"
_FORMAT = 1
_BLOCK_BYTES = 256 * MIB
"""The size of a block, which has one checksum. An interrupted import repeats only its incomplete block."""
_PART_BLOCKS = 15
"""Blocks in each part of a split file. That is 3.75 GiB, because a file on FAT32 must be smaller than 4 GiB."""
_UNFINISHED = b"unfinished\n"
"""The first line of the `meshinfer-export` file until all other files are written. The model's id follows it."""
_EXPORT_AGAIN = "export the model again, which rewrites only what differs"


@dataclass(frozen=True, slots=True)
class _File:
    name: str
    size_bytes: Annotated[int, between(0, 2**53)]
    checksums: tuple[str, ...]
    is_cut: bool = False


@dataclass(frozen=True, slots=True)
class _Description:
    format: int
    files: tuple[_File, ...]
    records: tuple[ModelRecord, ...] = ()
    has_draft: bool = False


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """A complete export."""

    directory: Path
    manifest: Manifest
    records: tuple[ModelRecord, ...]
    """The names under which the model was pulled, and the user-created models that were exported with it."""
    draft: Path | None
    files: tuple[_File, ...]

    @property
    def name(self) -> str:
        """The name by which it was exported."""
        return self.records[0].key if self.records else self.manifest.info.card.model_id

    def has_file(self, name: str) -> bool:
        return name in (DESCRIPTION, MANIFEST) or any(name.partition(".part")[0] == file.name for file in self.files)


def is_export(directory: Path) -> bool:
    """Whether an export has begun in this folder."""
    return os.path.isfile(directory / DESCRIPTION)  # noqa: PTH113 - never raises


def exports_in(directory: Path) -> list[Path]:
    """The subfolders in which an export has begun."""
    return [path.parent for path in paths_like(directory, f"*/{DESCRIPTION}")]


def holds_other_files(directory: Path, model_id: ModelId) -> bool:
    """Whether a folder has anything but an export of this model, which may be unfinished or damaged."""
    if not is_export(directory):
        return any(not each.name.startswith(".") for each in directory.iterdir())
    if (content := (directory / DESCRIPTION).read_bytes()).startswith(_UNFINISHED):
        return content != _UNFINISHED + model_id.encode()
    with suppress(OSError, CorruptModel):
        return decode_manifest((directory / MANIFEST).read_bytes(), "").info.card.model_id != model_id
    return False


def _checksums(content: bytes) -> tuple[str, ...]:
    starts = range(0, len(content), _BLOCK_BYTES)
    return tuple(xxhash.xxh3_128_hexdigest(content[at : at + _BLOCK_BYTES]) for at in starts)


def _part_paths(path: Path, size_bytes: int) -> list[Path]:
    count = math.ceil(size_bytes / (_PART_BLOCKS * _BLOCK_BYTES))
    return [path.with_name(f"{path.name}.part{number + 1}of{count}") for number in range(count)]


# --- exporting ------------------------------------------------------------------------------------


def export_model(
    store: ModelStore,
    model_id: ModelId,
    directory: Path,
    watch: ProgressObserver,
    *,
    records: Sequence[ModelRecord] = (),
    draft: ModelId | None = None,
    always_cuts: bool = False,
) -> list[str]:
    """Write a stored model into `directory`, which must be empty or an export. Returns the files that were split.

    An existing file is rewritten only from its first difference on. `records` holds the model's names and settings,
    and is merged with those of an earlier export in the folder. A large file is split into parts if the file system
    refuses its size, or if `always_cuts` is set because the folder may be copied to FAT32 later.

    Raises:
        CorruptModel: the stored model is damaged. OSError: `directory` cannot be written.
    """
    with store.directory.lock(model_id, watch, PULL_WAIT_SECONDS):  # so that no pull replaces the files meanwhile
        if (manifest := store.manifest(model_id)) is None:
            raise UnknownModel(f"{model_id} was deleted meanwhile", do=f"`meshinfer pull {model_id}`")
        store.verify(model_id)
        directory.mkdir(exist_ok=True)
        stored, public = StoredFiles(store.path(model_id), manifest.info), encode_manifest(_public(manifest))
        try:
            earlier = read_export(directory)
        except BadInput, CorruptModel, Refused:
            earlier = None
        identities = {each.identity for each in records}
        records = (
            *records,
            *(each for each in (earlier.records if earlier else ()) if each.identity not in identities),
        )
        if not (earlier and earlier.manifest.info.files == manifest.info.files):
            _write_small(directory / DESCRIPTION, _UNFINISHED + model_id.encode())
            for file in earlier.files if earlier else ():
                if file.name not in {each.name for each in manifest.info.files} or file.is_cut:
                    _remove_file(directory / file.name, file.size_bytes)
        files, done_bytes = list[_File](), 0
        for file in manifest.info.files:

            def report(size_bytes: int, before: int = done_bytes) -> None:
                watch(f"exporting {model_id}", before + size_bytes, manifest.size_bytes, "copying")

            copy = _FileExport(stored.directory / file.name, directory / file.name, file.size_bytes, report)
            written, sha256 = copy.run(file.name, always_cuts=always_cuts)
            if sha256 != file.sha256:
                _write_small(directory / DESCRIPTION, _UNFINISHED + model_id.encode())
                stored.reject(f"{stored.directory / file.name} is damaged")
            files.append(written)
            done_bytes += file.size_bytes
        index = stored.directory / PIECES
        for name, content in {MANIFEST: public, **({PIECES: index.read_bytes()} if index.exists() else {})}.items():
            _write_small(directory / name, content)
            files.append(_File(name, len(content), _checksums(content)))
    if draft:
        export_model(store, draft, directory / DRAFT, watch, always_cuts=always_cuts)
    text = msgspec.json.encode(_Description(_FORMAT, tuple(files), tuple(records), draft is not None))
    _write_small(directory / DESCRIPTION, xxhash.xxh3_128_hexdigest(text).encode() + b"\n" + text)
    sync(directory)
    return [file.name for file in files if file.is_cut]


def _public(manifest: Manifest) -> Manifest:
    """The manifest without paths, and without the hub's address, which may contain a login."""
    origin, has_source = manifest.provenance.origin, manifest.source.startswith(("hub ", "wheel "))
    is_public = has_source and not (is_absolute(origin) or manifest.provenance.base or manifest.provenance.base_id)
    provenance = Provenance(origin, manifest.provenance.state) if is_public else Provenance()
    return replace(manifest, source=manifest.source if is_public else "export", hub="", provenance=provenance)


def _write_small(path: Path, content: bytes) -> None:
    with suppress(FileNotFoundError):
        if path.read_bytes() == content:
            return
    path.write_bytes(content)
    sync(path)


def _remove_file(path: Path, size_bytes: int) -> None:
    for each in (path, *_part_paths(path, size_bytes)):
        remove(each)


@dataclass(frozen=True, slots=True)
class _FileExport:
    source: Path
    target: Path
    size_bytes: int
    report: Callable[[int], None]

    def run(self, name: str, *, always_cuts: bool) -> tuple[_File, str]:
        """Bring the target up to date. Returns its description and the source's SHA-256."""
        parts, part_bytes = _part_paths(self.target, self.size_bytes), _PART_BLOCKS * _BLOCK_BYTES
        self.target.parent.mkdir(exist_ok=True)
        if len(parts) < 2 or not (always_cuts or parts[0].exists()):
            try:
                checksums, sha256 = self._copy([self.target], self.size_bytes)
                return _File(name, self.size_bytes, checksums), sha256
            except OSError:
                # The error for FAT32's size limit varies by system, so split on any error. A full disk fails again.
                if not (len(parts) > 1 and self.target.exists() and self.target.stat().st_size >= part_bytes):
                    raise
        if self.target.exists():
            move(self.target, parts[0])
        checksums, sha256 = self._copy(parts, part_bytes)
        return _File(name, self.size_bytes, checksums, is_cut=True), sha256

    def _copy(self, targets: Sequence[Path], target_bytes: int) -> tuple[tuple[str, ...], str]:
        sha256, block, checksums, done_bytes = hashlib.sha256(), xxhash.xxh3_128(), list[str](), 0
        with self.source.open("rb") as source, ThreadPoolExecutor(1) as hashing:
            for path in targets:
                path.touch()
                with path.open("r+b") as target:
                    end, is_same = min(self.size_bytes, done_bytes + target_bytes), True
                    while chunk := source.read(min(CHUNK_BYTES, end - done_bytes)):
                        hashed = hashing.submit(sha256.update, chunk)
                        at = target.tell()
                        if not (is_same := is_same and target.read(len(chunk)) == chunk):
                            target.seek(at)
                            target.write(chunk)
                        block.update(chunk)
                        done_bytes += len(chunk)
                        if done_bytes % _BLOCK_BYTES == 0 or done_bytes == self.size_bytes:
                            checksums.append(block.hexdigest())
                            block.reset()
                            _flush(target)  # the progress would otherwise run gigabytes ahead of a slow stick
                        hashed.result()
                        self.report(done_bytes)
                    if os.fstat(target.fileno()).st_size > target.tell():
                        target.truncate()
                        _flush(target)
        return tuple(checksums), sha256.hexdigest()


def _flush(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())


# --- importing ------------------------------------------------------------------------------------


def read_export(directory: Path) -> ExportedModel:
    """Read an export's description.

    Raises:
        CorruptModel: it is unfinished or damaged. BadInput: a later release wrote it. Refused: its disk is gone.
    """
    with _reading(path := directory / DESCRIPTION):
        content = path.read_bytes()
    checksum, _, text = content.partition(b"\n")
    if checksum != xxhash.xxh3_128_hexdigest(text).encode():
        raise CorruptModel(
            f"the export in {directory} is unfinished" if content.startswith(_UNFINISHED) else f"{path} is damaged",
            do=_EXPORT_AGAIN,
        )
    try:
        description = msgspec.json.decode(text, type=_Description)
    except msgspec.MsgspecError:
        description = None
    if description is None or description.format > _FORMAT:
        raise BadInput(f"a later release of meshinfer has written {directory}", do="update meshinfer")
    by_name = {file.name: file for file in description.files}
    with _reading(directory / MANIFEST):
        content = (directory / MANIFEST).read_bytes()
    if MANIFEST not in by_name or by_name[MANIFEST].checksums != _checksums(content):
        raise _damaged(directory / MANIFEST)
    manifest = decode_manifest(content, str(directory))
    # Take file names only from the manifest, because those are validated not to point outside the folder.
    sizes = {file.name: file.size_bytes for file in manifest.info.files}
    sizes |= {PIECES: by_name[PIECES].size_bytes} if PIECES in by_name else {}
    for name, size_bytes in sizes.items():
        file = by_name.get(name)
        if not file or (file.size_bytes, len(file.checksums)) != (size_bytes, math.ceil(size_bytes / _BLOCK_BYTES)):
            raise _damaged(path)
    draft = directory / DRAFT if description.has_draft else None
    return ExportedModel(directory, manifest, description.records, draft, tuple(by_name[name] for name in sizes))


def import_model(
    export: ExportedModel,
    store: ModelStore,
    watch: ProgressObserver,
    as_id: ModelId | None = None,
    *,
    trust_code: bool = False,
) -> ModelInfo:
    """Store an exported model, unless it is stored and intact. An interrupted import continues at its last block.

    Raises:
        CorruptModel: a file is damaged. Refused: its disk is gone. NoRoom: this disk is full.
        BadInput: another model has its id.
    """
    info = export.manifest.info
    info = replace(info, card=replace(info.card, model_id=as_id or info.card.model_id))
    if not as_id and (renamed := store.renamed(info.card.model_id)) and renamed.info.lineage == info.lineage:
        info = replace(info, card=replace(info.card, model_id=renamed.info.card.model_id))
    model_id = info.card.model_id
    with store.making(model_id, watch) as made:
        held = store.manifest(model_id)
        is_same = held is not None and held.info.files == info.files
        if held and not is_same and held.info.lineage != info.lineage:
            raise BadInput(
                f"{model_id} is here already, from {held.origin or held.source}",
                expected="another id for another model",
                do=f"pull it `--as owner/name`, or `meshinfer models rm {model_id}` first",
            )
        if held and is_same and len(store.intact_files(model_id, watch)) == len(info.files):
            info = held.info
        else:
            # Date the import after the version that it replaces, or the mesh would prefer that one.
            if held and not is_same:
                info = replace(info, pulled_at_ms=max(info.pulled_at_ms, held.info.pulled_at_ms + 1))
            staging = replace(made, provenance=Provenance(state=files_digest(info.files)), replaces=held is not None)
            staging.begin("export")
            _stage(export, staging, watch)
            check_model(staging.files, trusts_code=True)  # accept custom code here; running it needs `trust_code`
            store.adopt(staging, replace(export.manifest, info=info), watch)
    if trust_code:
        store.trust_code(model_id)
    return info


def _stage(export: ExportedModel, staging: PartialModel, watch: ProgressObserver) -> None:
    total_bytes, done_bytes = sum(file.size_bytes for file in export.files), 0
    there_bytes = sum(path.stat().st_size for file in export.files if (path := staging.files / file.name).exists())
    try:
        require_free(staging.root, total_bytes - there_bytes, staging.model_id)
    except NoRoom:
        if not there_bytes:
            staging.discard()
        raise
    for file in export.files:
        (path := staging.files / file.name).parent.mkdir(exist_ok=True)
        path.touch()
        with path.open("r+b", buffering=0) as target:
            for size_bytes in _copy_blocks(export.directory, file, target):
                done_bytes += size_bytes
                watch(f"copying {staging.model_id}", done_bytes, total_bytes, "copying")


def _copy_blocks(directory: Path, file: _File, target: BinaryIO) -> Iterator[int]:
    """Complete `target`, and yield the size of each chunk. Blocks of an earlier attempt stay if they are intact."""
    buffer, there_bytes = memoryview(bytearray(CHUNK_BYTES)), os.fstat(target.fileno()).st_size
    paths = _part_paths(directory / file.name, file.size_bytes) if file.is_cut else [directory / file.name]
    for number, checksum in enumerate(file.checksums):
        start = number * _BLOCK_BYTES
        length = min(_BLOCK_BYTES, file.size_bytes - start)
        if start + length <= there_bytes:
            digest = xxhash.xxh3_128()
            for chunk in _chunks(Path(target.name), start, length, buffer):
                digest.update(chunk)
            if digest.hexdigest() == checksum:
                yield length
                continue
        part, block = divmod(number, _PART_BLOCKS) if file.is_cut else (0, number)
        digest = xxhash.xxh3_128()
        for chunk in _chunks(paths[part], block * _BLOCK_BYTES, length, buffer):
            digest.update(chunk)
            write_at(target.fileno(), start, chunk)
            start += len(chunk)
            yield len(chunk)
        if digest.hexdigest() != checksum:
            raise _damaged(paths[part])
    target.truncate(file.size_bytes)


def _chunks(path: Path, start: int, length: int, buffer: memoryview) -> Iterator[memoryview]:
    with _reading(path), path.open("rb", buffering=0) as source:
        source.seek(start)
        while length:
            if not (size_bytes := source.readinto(buffer[: min(length, len(buffer))])):
                raise _damaged(path)
            length -= size_bytes
            yield buffer[:size_bytes]


@contextmanager
def _reading(path: Path) -> Generator[None]:
    """Report read errors as faults of the export's disk, so that they are not attributed to the model store's disk."""
    try:
        yield
    except OSError as error:
        if isinstance(error, FileNotFoundError) and (is_export(path.parent) or is_export(path.parent.parent)):
            raise CorruptModel(f"{path} is missing", do=_EXPORT_AGAIN) from error
        raise Refused(
            f"{path} cannot be read ({error.strerror})", do="connect its disk, and run the same command to continue"
        ) from error


def _damaged(path: Path) -> CorruptModel:
    return CorruptModel(f"{path} is damaged", do=_EXPORT_AGAIN)
