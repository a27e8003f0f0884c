"""The models that are stored on this node.

    HOME/models/owner--name/              a model: an mlx-lm directory or GGUF files, and its manifest, `meshinfer.json`
    HOME/models/.partial/owner--name/     an unfinished model: `files/`, `scratch/`, and a note of its `source`
    HOME/models/.locks/owner--name.lock   locked by the process that creates or removes the model
    HOME/models/.hub-copies               the files that pulls have added to the hub's cache (`hub_copies`)

A model is created in `.partial`, verified, written to disk durably and then renamed to its place. So it is complete or
absent, and the next pull continues one that was killed. A new version replaces the old one only then. If the source has changed (another revision is another source),
the pull starts from the beginning, so that two versions are never mixed.

Files can still be damaged later. `verify` compares their sizes, which is cheap and is done before each load; with `deep`
it compares their digests too. `verify_pieces` compares the checksums of the layers that are about to be loaded.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from filelock import FileLock, Timeout

from meshinfer import __version__
from meshinfer.base.errors import BadInput, CorruptModel, DeadlineExceeded, MeshinferError, Refused, UnknownModel
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.caches.store import BlockStore, cache_directory
from meshinfer.models import engine_jobs
from meshinfer.models.digests import joint_digest, sha256_of, verify_download
from meshinfer.models.disk import ModelsDirectory, directory_name, disk_errors, paths_like, publish_directory
from meshinfer.models.engine_jobs import Describe
from meshinfer.models.formats import own_code
from meshinfer.models.formats.filenames import MANIFEST, TOKENIZER, is_stored_weights, stored_name
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.formats.runnable import check_model, model_files, named_files
from meshinfer.models.hub_copies import LEDGER, HubCopy, update_ledger
from meshinfer.models.manifest import (
    FORMAT,
    GGUF_FORMAT,
    Manifest,
    Provenance,
    check_info,
    decode_manifest,
    encode_manifest,
    has_gguf,
)
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import Piece, PieceIndex
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.stored_pieces import WholeModel, read_index, write_index
from meshinfer.models.verification import VerifiedPieces
from meshinfer.system.files import (
    changed_at_ns,
    error_number,
    is_link,
    is_readable,
    link,
    move,
    open_without_links,
    read_at,
    read_file,
    remove,
    remove_tree,
    sizes_below,
    status_of,
    write_atomically,
)
from meshinfer.system.host import user_id
from meshinfer.topology.card import HeldModel
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest, ModelFile, ModelInfo

PULL_WAIT_SECONDS = 3600.0
"""How long a pull waits for another pull of the same model. Afterwards the model usually exists."""
REMOVE_WAIT_SECONDS = 10.0
_LOCK_POLL_SECONDS = 0.5
_LONG_AGO = 946_684_800
"""The year 2000. FAT has no times before 1980."""
_NO_LOCKS = (errno.ENOLCK, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL)
_HUB = "hub"
_STATE = "state"
_AUTOMATIC = "automatic"
_LATEST_PULL = ".latest-pull"
_REPLACED = "replaced"
"""In the directory of an unfinished model: the old version, for the moment in which the new one takes its place."""
_NOTE = "source"
"""A file in the directory of an unfinished model. It contains the model id, a line feed and the source."""


@dataclass(frozen=True, slots=True)
class PartialModel:
    """The directory of an unfinished model. Only the holder of the model's lock may use it."""

    model_id: ModelId
    root: Path
    trusts_code: bool = False
    """Whether the operator has allowed, for this pull, the model's own code to run on this node."""
    provenance: Provenance = field(default_factory=Provenance)
    replaces: bool = False
    """Whether the model takes the place of a stored version."""
    reusable: Mapping[str, tuple[Path, str]] = field(default_factory=dict[str, tuple[Path, str]], compare=False)
    """The intact files of that version by name, with their SHA-256."""
    notes: list[str] = field(default_factory=list[str], compare=False)
    """Messages about the model for the user. Sources add them."""
    mesh_extras: Collection[str] = ()
    """The extras of the mesh's nodes. A GGUF model that needs one of them is stored also if this node lacks it."""
    mesh_memory_bytes: int = 0
    """If the model is pulled in order to run now: all memory of the mesh. A larger GGUF model is refused."""
    only_describes: bool = False
    """Whether the model is not going to be stored, so that the headers of its weights are enough."""

    @property
    def is_automatic(self) -> bool:
        """Whether the latest attempt was for an automatic copy."""
        return (self.root / _AUTOMATIC).exists()

    @property
    def files(self) -> Path:
        """The directory that becomes the model's directory."""
        return self.root / "files"

    @property
    def scratch(self) -> Path:
        """Temporary files of the source. They are kept for the next attempt and deleted when the model is published."""
        return self.root / "scratch"

    @property
    def source(self) -> str:
        """The source that was passed to `begin`; empty before that."""
        return _read_note(self.root)[1]

    @property
    def hub(self) -> str:
        """The address that was passed to `begin`: see `Manifest.hub`."""
        note = self.root / _HUB
        return note.read_text(encoding="utf-8") if note.exists() else ""

    def begin(self, source: str, hub: str = "") -> None:
        """Continue an earlier attempt from the same source, or start with empty directories."""
        state = self.root / _STATE
        has_changed = state.exists() and state.read_text(encoding="utf-8") != self.provenance.state
        if _read_note(self.root) != (self.model_id, source) or has_changed:
            remove_tree(self.root)
            self.root.mkdir(parents=True)
            (self.root / _NOTE).write_bytes(f"{self.model_id}\n{source}".encode())
            if self.provenance.state:
                state.write_text(self.provenance.state, encoding="utf-8")
        if self.provenance.is_automatic:
            (self.root / _AUTOMATIC).touch()
        else:
            remove(self.root / _AUTOMATIC)
        remove(self.root / _HUB)
        if hub:
            (self.root / _HUB).write_text(hub, encoding="utf-8")
        self.files.mkdir(exist_ok=True)
        self.scratch.mkdir(exist_ok=True)
        remove(self.files / own_code.DECISION)  # of an earlier attempt

    def rename_source(self, source: str) -> None:
        """Let `begin` continue this attempt under another name of its source."""
        write_atomically(self.root / _NOTE, f"{self.model_id}\n{source}".encode())

    def reuse(self, name: str, sha256: str) -> bool:
        """Take a file from the stored version if it has this digest there. Returns whether it has."""
        stored, known = self.reusable.get(name, (None, ""))
        if stored is None or known != sha256:
            return False
        target = self.files / name
        target.parent.mkdir(exist_ok=True)
        remove(target)
        if not link(stored, target):
            move(Path(shutil.copyfile(stored, self.scratch / "reused")), target)
        return True

    def record_trust(self) -> None:
        """Record that the downloaded code is trusted, if the operator allowed it for this pull."""
        if self.trusts_code:
            own_code.trust_code(self.files)

    def discard(self) -> None:
        """Delete everything, so that the next attempt starts from the beginning."""
        remove_tree(self.root, ignore_errors=True)


class ModelStore:
    """The models below one directory, which several processes may use at once.

    Methods block on disk I/O, so an event loop must call them in a thread.
    """

    def __init__(self, root: Path, home: Path | None = None) -> None:
        """With the `home` that `root` belongs to, nothing is written while its disk is missing."""
        self.root, self._home = root, home
        self.directory = ModelsDirectory(root, home)
        self._manifests: dict[Path, tuple[tuple[int, int, int], Manifest]] = {}
        """Cached manifests with the status of their files, because a peer requests thousands of chunks."""
        self._verified = defaultdict[ModelId, VerifiedPieces](VerifiedPieces)

    # --- reading ----------------------------------------------------------------------------------

    def held(self) -> tuple[HeldModel, ...]:
        """All complete models, sorted by id. A model with a damaged manifest is left out; `verify` reports the damage."""
        self.directory.report_change()
        return tuple(
            HeldModel(each.info.card.model_id, each.info.card.digest, each.size_bytes) for each in self.manifests()
        )

    def manifests(self) -> list[Manifest]:
        """The manifests of the models that `held` lists."""
        found: list[Manifest] = []
        for path in paths_like(self.root, f"*/{MANIFEST}"):
            try:
                manifest = self._read(path)
            except (CorruptModel, OSError):
                continue  # damaged, or removed in the meantime
            if directory_name(manifest.info.card.model_id) == path.parent.name:
                found.append(manifest)
        return sorted(found, key=lambda manifest: manifest.info.card.model_id)

    def unfinished(self) -> dict[ModelId, int]:
        """Models that are not complete here, with their bytes on disk: interrupted and running pulls, and models of which
        this node runs some layers.
        """
        found: dict[ModelId, int] = {}
        for parts in PartStore.of_all_gpus(self.root):
            for part in parts.all():
                found[part.info.card.model_id] = found.get(part.info.card.model_id, 0) + part.size_bytes
        for root in paths_like(self.root / ".partial", "*"):
            name, _ = _read_note(root)
            if name and directory_name(ModelId(name)) == root.name:
                found[ModelId(name)] = sum(sizes_below(root))
        return found

    def manifest(self, model_id: ModelId) -> Manifest | None:
        """The manifest of a stored model; None if it is not stored here.

        Raises:
            CorruptModel: the manifest is damaged.
        """
        path = self._place(model_id) / MANIFEST
        try:
            manifest = self._read(path)
        except OSError as error:
            if isinstance(error, FileNotFoundError) or self.directory.is_missing():
                return None
            raise
        # A file system that ignores case finds `owner--name` for `Owner/Name`.
        return manifest if manifest.info.card.model_id == model_id else None

    def info(self, model_id: ModelId) -> ModelInfo | None:
        """The description of a stored model for peers; None if it is not stored here."""
        manifest = self.manifest(model_id)
        return manifest.info if manifest else None

    def with_index(self, model_id: ModelId) -> WholeModel | None:
        """A stored model with its index of pieces. None if it is not stored here, or not indexed yet."""
        info = self.info(model_id)
        index = read_index(self._place(model_id), info) if info else None
        return WholeModel(self._place(model_id), info, index) if info and index else None

    def path(self, model_id: ModelId) -> Path:
        """The directory of a stored model.

        Raises:
            UnknownModel: it is not stored here.
        """
        self._require(model_id)
        return self._place(model_id)

    def verify(self, model_id: ModelId, deep: bool = False, watch: ProgressObserver | None = None) -> None:
        """Compare the model's files with its manifest: their sizes, and with `deep` also their digests.

        Raises:
            UnknownModel: the model is not stored here.
            CorruptModel: a file differs; the text names the first one.
        """
        directory = self._place(model_id)
        for file in self._require(model_id).info.files:
            path = directory / file.name
            try:
                status = path.stat()
            except FileNotFoundError:
                raise _damaged(model_id, f"{path} is missing", f"{file.size_bytes} bytes") from None
            if not stat.S_ISREG(status.st_mode) or status.st_size != file.size_bytes:
                raise _damaged(model_id, f"{path} has {status.st_size} bytes", f"{file.size_bytes}")
            if not is_readable(path):
                raise _damaged(model_id, f"{path} cannot be read", "a readable file")
            if deep and (found := sha256_of(path, watch or ProgressObserver())) != file.sha256:
                raise _damaged(model_id, f"{path} has sha256 {found}", file.sha256)

    def intact_files(self, model_id: ModelId, watch: ProgressObserver) -> dict[str, tuple[Path, str]]:
        """The files that match the manifest, by name, with their SHA-256. Reads only those that changed after it did.

        Raises:
            UnknownModel: the model is not stored here.
        """
        directory, intact = self._place(model_id), dict[str, tuple[Path, str]]()
        files, verified_ns = self._require(model_id).info.files, (directory / MANIFEST).stat().st_mtime_ns
        for file in files:
            path = directory / file.name
            with suppress(OSError):
                status = path.stat()
                # A new hard link changes ctime, too.
                changed_ns = max(status.st_mtime_ns, changed_at_ns(path) if status.st_nlink == 1 else 0)
                is_whole = status.st_size == file.size_bytes and is_readable(path)
                if is_whole and (changed_ns < verified_ns or sha256_of(path, watch) == file.sha256):
                    intact[file.name] = path, file.sha256
        return intact

    def verify_pieces(
        self, model_id: ModelId, choose: Callable[[PieceIndex], Sequence[Piece]], watch: ProgressObserver
    ) -> None:
        """Compare the chosen pieces with their checksums, once as long as their file is unchanged.

        A model without an index is left out: it is verified when it gets one (`renew`).

        Raises:
            CorruptModel: a piece differs.
        """
        whole = self.with_index(model_id)
        if whole is None:
            return
        for piece in self._verified[model_id].verify(whole, choose(whole.index), watch):
            with suppress(OSError):
                os.utime(whole.files / MANIFEST, (_LONG_AGO, _LONG_AGO))  # so that the next pull reads all files
            raise _damaged(
                model_id, f"{whole.path(piece)} is damaged after byte {piece.offset}", "the file that was pulled"
            )

    def read_chunk(self, request: ModelChunkRequest) -> ModelChunk:
        """Read a range of a file for a peer. Only files in the manifest can be read, so a peer cannot choose a path.

        Raises:
            UnknownModel: the model is not stored here, or has another digest.
            BadInput: the model has no such file, or the range is outside it.
            CorruptModel: the file is shorter than it should be.
        """
        info = self._require(request.model_id).info
        if info.card.digest != request.digest:
            raise UnknownModel(
                f"{request.model_id} with digest {request.digest[:16]}…",
                expected=f"{info.card.digest[:16]}…, which this node holds",
                do="ask what this node holds now",
            )
        file = next((file for file in info.files if file.name == request.name), None)
        if file is None:
            raise BadInput(f"{request.model_id} has no file {request.name!r}", expected="one that its manifest lists")
        length = min(request.length, file.size_bytes - request.offset)
        if length < 0:
            raise BadInput(
                f"offset {request.offset} in {file.name}", expected=f"at most {file.size_bytes}, the file's size"
            )
        path = self._place(request.model_id) / file.name
        try:
            descriptor = open_without_links(path)
        except OSError as error:
            raise _damaged(request.model_id, f"{path} cannot be opened ({error.strerror})", "a file") from error
        try:
            data = read_at(descriptor, request.offset, length)
        finally:
            os.close(descriptor)
        if len(data) != length:
            raise _damaged(request.model_id, f"{path} ends before byte {request.offset + length}", f"{file.size_bytes}")
        return ModelChunk(data)

    def partial(self, model_id: ModelId) -> PartialModel:
        """The directory for the model while it is unfinished. It may not exist."""
        return PartialModel(model_id, self.root / ".partial" / directory_name(model_id))

    # --- changing ---------------------------------------------------------------------------------

    @contextmanager
    def making(
        self, model_id: ModelId, watch: ProgressObserver, wait_seconds: float = PULL_WAIT_SECONDS
    ) -> Generator[PartialModel]:
        """Lock the model while it is created. Other processes wait for the lock.

        Raises:
            DeadlineExceeded: another process still has the lock after `wait_seconds`.
            NoRoom: the disk is full. The files so far are kept for the next attempt.
        """
        with disk_errors(self.root, model_id), self._lock(model_id, watch, wait_seconds):
            staging = self.partial(model_id)
            if (staging.root / _REPLACED).exists():  # a pull was killed between two renames, or just after them
                if self._place(model_id).exists():
                    staging.discard()
                else:
                    move(staging.root / _REPLACED, self._place(model_id))
            yield staging

    def publish(
        self,
        staging: PartialModel,
        promised: Mapping[str, str],
        describe: Describe,
        watch: ProgressObserver,
        *,
        as_listed: bool = False,
        copy_of: ModelInfo | None = None,
    ) -> ModelInfo:
        """Verify a finished model, describe it and move it to its place.

        `promised` maps file names to the SHA-256 that the source announced, if it did. `as_listed` keeps leftover weights
        too: a peer's digest includes every file that its manifest lists. Code from a peer is stored, but not trusted.
        `copy_of` is that peer's description, from which the copy takes the time and the repository of its pull.

        Raises:
            CorruptModel: a file is damaged. It is deleted, so that the next pull fetches it again.
            BadInput: the model cannot run here.
        """
        model_id, destination = staging.model_id, self._place(staging.model_id)
        if destination.exists() and not staging.replaces:
            raise Refused(
                f"{destination} is in the way of {model_id}",
                expected="no such directory",
                do=f"`meshinfer models rm {model_id}`, or delete it by hand",
            )
        files: list[ModelFile] = []
        for path in named_files(staging.files):
            name = stored_name(path)
            found = verify_download(path, f"{name} of {model_id}", promised.get(name), watch)
            files.append(ModelFile(name, path.stat().st_size, found))
        if not as_listed:
            belonging = {stored_name(path) for path in model_files(staging.files)}
            files = [file for file in files if file.name in belonging]
        _delete_others(staging.files, {file.name for file in files})
        staging.record_trust()
        check_model(staging.files, trusts_code=staging.trusts_code or as_listed)
        repository = staging.source.removeprefix("hub ") if staging.source.startswith("hub ") else ""
        pulled = (
            (copy_of.pulled_at_ms, copy_of.repository) if copy_of else (self.pull_time_ms(model_id), repository[:200])
        )
        if describe is engine_jobs.describe and stored_gguf(staging.files):  # saves the engine reading all files again
            weights = sorted((file.name, file.sha256) for file in files if is_stored_weights(file.name))
            card = engine_jobs.describe(staging.files, model_id, watch, digest=joint_digest(staging.files, weights))
        else:
            card = describe(staging.files, model_id, watch)
        info = ModelInfo(card, tuple(files), *pulled)
        check_info(info, model_id)
        version = GGUF_FORMAT if has_gguf(info) else FORMAT
        manifest = Manifest(version, f"meshinfer {__version__}", staging.source, info, staging.hub, staging.provenance)
        write_index(staging.files, info.files, watch)
        with suppress(OSError):
            os.utime(staging.files / TOKENIZER)  # agents load the text files again when this time changes
        (staging.files / MANIFEST).write_bytes(encode_manifest(manifest))
        watch(f"storing {model_id}", manifest.size_bytes, manifest.size_bytes)
        publish_directory(staging.files, destination, staging.root / _REPLACED if staging.replaces else None)
        staging.discard()
        return info

    def confirm(self, model_id: ModelId, provenance: Provenance) -> ModelInfo:
        """Record that a stored model is intact and the same as its source. The caller holds the lock of `making`."""
        manifest = self._require(model_id)
        info = replace(manifest.info, pulled_at_ms=self.pull_time_ms(model_id))
        write_atomically(
            self._place(model_id) / MANIFEST, encode_manifest(replace(manifest, info=info, provenance=provenance))
        )
        return info

    def claim(self, model_id: ModelId) -> None:
        """Record that a user has pulled a model that is stored already. It is then no longer an automatic copy."""
        held = self.manifest(model_id)
        if held and (held.provenance.reason or held.provenance.follows):
            with self.making(model_id, ProgressObserver()):
                held = self._require(model_id)
                claimed = replace(held, provenance=replace(held.provenance, reason="", follows=None))
                path = self._place(model_id) / MANIFEST
                verified = path.stat()
                write_atomically(path, encode_manifest(claimed))
                with suppress(OSError):  # `intact_files` takes this time for that of the last verification
                    os.utime(path, ns=(verified.st_atime_ns, verified.st_mtime_ns))

    def update_hub_copies(self, added: HubCopy | None = None) -> None:
        """Record what a pull has added to the hub's cache, and delete our files there that no stored model has."""
        if added or (self.root / LEDGER).exists():
            with suppress(OSError), self._lock(ModelId(LEDGER), ProgressObserver(), PULL_WAIT_SECONDS):
                update_ledger(self.root, self.manifests(), added)

    def clock_ms(self) -> int:
        """Unix time, or more if another node's clock is ahead."""
        return max(_wall_clock_ms(), self._latest_observed_ms() + 1)

    def pull_time_ms(self, model_id: ModelId) -> int:
        """The time of a pull, as a hybrid logical clock: later than every version that this node has seen."""
        held = self.info(model_id)
        return max(self.clock_ms(), held.pulled_at_ms + 1 if held else 0)

    def observe_pull_time(self, pulled_at_ms: int) -> None:
        """Record the time of another node's pull if its clock is ahead, so that later pulls here count as later."""
        if pulled_at_ms > _wall_clock_ms() and pulled_at_ms > self._latest_observed_ms():
            with suppress(OSError, Refused):
                self.directory.create()
                write_atomically(self.root / _LATEST_PULL, str(min(pulled_at_ms, 2**52)).encode())

    def _latest_observed_ms(self) -> int:
        try:
            return int((self.root / _LATEST_PULL).read_bytes())
        except (OSError, ValueError):
            return 0

    def trust_code(self, model_id: ModelId) -> None:
        """Let the code that came with a stored model run on this node. Does nothing if it needs none.

        Raises:
            UnknownModel: the model is not stored here.
            CorruptModel: its code was changed since it was stored.
        """
        directory = self._place(model_id)
        for file in self._require(model_id).info.files:
            if own_code.is_code(file.name) and sha256_of(directory / file.name, ProgressObserver()) != file.sha256:
                raise _damaged(model_id, f"{directory / file.name} was changed", "the file that was pulled")
        with disk_errors(self.root):
            own_code.trust_code(directory)

    def require_trusted(self, model_id: ModelId) -> None:
        """Check that a stored model needs no code, or only code that is trusted on this node.

        Raises:
            UnknownModel: the model is not stored here.
            BadInput: its code is not trusted. The text has the command that trusts it.
        """
        code = own_code.code_files(self.path(model_id))
        if code and not own_code.is_trusted(self.path(model_id)):
            raise own_code.untrusted(model_id, [path.name for path in code])

    def renew(
        self,
        model_id: ModelId,
        describe: Describe,
        watch: ProgressObserver,
        is_needed: Callable[[ModelInfo], bool] = lambda _: True,
    ) -> ModelInfo:
        """Replace the card of a stored model, and its index of pieces, with a new description of the same files.

        Raises:
            UnknownModel: the model is not stored here.
            CorruptModel: its files have changed.
        """
        with disk_errors(self.root), self._lock(model_id, watch, REMOVE_WAIT_SECONDS):
            manifest = self._require(model_id)
            if not is_needed(manifest.info):  # another process was faster
                return manifest.info
            known = manifest.info.card
            card = describe(self._place(model_id), model_id, watch)
            if card.digest != known.digest:
                raise CorruptModel(
                    f"the files of {model_id} have digest {card.digest[:16]}…",
                    expected=f"{known.digest[:16]}…",
                    do=f"`meshinfer models rm {model_id}`, then pull it again",
                )
            renewed = replace(manifest, made_by=f"meshinfer {__version__}", info=replace(manifest.info, card=card))
            write_index(self._place(model_id), manifest.info.files, watch)
            write_atomically(self._place(model_id) / MANIFEST, encode_manifest(renewed))
            return renewed.info

    def remove(self, model_id: ModelId) -> None:
        """Delete a model, its parts, the files of its unfinished pull, and its prefix cache in the home.

        The caller ensures that no instance uses it.

        Raises:
            UnknownModel: there is none of these.
            DeadlineExceeded: the model is being pulled.
            FileInUse: a process has one of its files open, on Windows.
        """
        place, partial = self._place(model_id), self.partial(model_id).root
        self.directory.require()
        has_parts = PartStore(self.root).directories_of(model_id)
        if not place.exists() and not partial.exists() and not has_parts:
            if self._remove_cache(model_id):
                return
            raise self._unknown(model_id)
        with disk_errors(self.root, model_id), self._lock(model_id, ProgressObserver(), REMOVE_WAIT_SECONDS):
            self._remove_place(model_id)
            PartStore(self.root).remove(model_id)
        self._remove_cache(model_id)

    def remove_whole(self, model_id: ModelId) -> None:
        """Delete a complete model, also from the hub's cache, and keep its parts. Raises as `remove`."""
        with disk_errors(self.root, model_id), self._lock(model_id, ProgressObserver(), REMOVE_WAIT_SECONDS):
            self._require(model_id)
            self._remove_place(model_id)
        self.update_hub_copies()

    def remove_automatic(self, model_id: ModelId, is_deleted: Callable[[ModelInfo], bool]) -> None:
        """Delete the copies that no user has pulled, of the versions that `is_deleted` accepts. Raises as `remove`."""
        with disk_errors(self.root, model_id), self._lock(model_id, ProgressObserver(), 0.0):
            with suppress(CorruptModel):
                if (held := self.manifest(model_id)) and held.provenance.is_automatic and is_deleted(held.info):
                    self._remove_place(model_id)
            if (unfinished := self.partial(model_id)).is_automatic:
                unfinished.discard()
            PartStore(self.root).remove(model_id, is_deleted)
        self.update_hub_copies()

    def _remove_cache(self, model_id: ModelId) -> bool:
        """Returns whether there was one."""
        with closing(BlockStore(self._home and cache_directory(self._home))) as cache:
            return cache.clear(model_id) > 0

    def _remove_place(self, model_id: ModelId) -> None:
        """Delete the complete and the unfinished copy of a model."""
        place, partial = self._place(model_id), self.partial(model_id).root
        remove_tree(partial)
        if place.exists():
            # Moved away first, so that a removal that is killed does not leave an incomplete model in place.
            partial.parent.mkdir(exist_ok=True)
            move(place, partial)
            remove_tree(partial)

    # --- internal ---------------------------------------------------------------------------------

    def _place(self, model_id: ModelId) -> Path:
        return self.root / directory_name(model_id)

    def _require(self, model_id: ModelId) -> Manifest:
        manifest = self.manifest(model_id)
        if manifest is None:
            raise self._unknown(model_id)
        return manifest

    def _unknown(self, model_id: ModelId) -> MeshinferError:
        held = ", ".join(model.model_id for model in self.held()[:8]) or "none"
        return UnknownModel(
            f"no model {model_id} in {self.root}",
            expected=f"one that is held here: {held}",
            do=f"`meshinfer models pull {model_id}`",
        )

    def _read(self, path: Path) -> Manifest:
        seen = status_of(path)
        if (known := self._manifests.get(path)) and known[0] == seen:
            return known[1]
        manifest = decode_manifest(read_file(path), str(path.parent))
        self._manifests[path] = (seen, manifest)
        return manifest

    @contextmanager
    def _lock(self, model_id: ModelId, watch: ProgressObserver, wait_seconds: float) -> Generator[None]:
        self.directory.create()
        path = self.root / ".locks" / f"{directory_name(model_id)}.lock"
        # thread_local=False: an async caller may acquire and release the lock in different worker threads.
        lock = FileLock(path, thread_local=False)
        deadline = time.monotonic() + wait_seconds
        while True:
            try:
                lock.acquire(timeout=max(0.0, min(_LOCK_POLL_SECONDS, deadline - time.monotonic())))
                break
            except Timeout:
                watch(f"waiting for another pull of {model_id}")
                if time.monotonic() >= deadline:
                    raise DeadlineExceeded(
                        f"another process has been changing {model_id} for {wait_seconds:.0f} s",
                        do="wait for it, or end it, and try again",
                    ) from None
            except (OSError, NotImplementedError) as error:
                name = f"meshinfer-{user_id()}-{digest_hex(os.fsencode(path.resolve()))}.lock"
                local = Path(tempfile.gettempdir(), name)
                number = error_number(error) if isinstance(error, OSError) else errno.ENOSYS
                if number not in _NO_LOCKS or lock.lock_file == str(local):
                    raise
                lock = FileLock(local, thread_local=False)  # a network disk without locks: exclude this machine's pulls
        try:
            yield
        finally:
            lock.release()


def _wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000


def _delete_others(directory: Path, names: Collection[str]) -> None:
    """Delete everything below `directory` except the files with these names."""
    for path in sorted(directory.rglob("*"), reverse=True):  # contents before their directory
        if path.is_dir() and not is_link(path):
            if not any(path.iterdir()):
                remove_tree(path)
        elif path.relative_to(directory).as_posix() not in names:
            remove(path)


def _read_note(root: Path) -> tuple[str, str]:
    """The id and source of an unfinished model; both empty if there is none."""
    try:
        model_id, _, source = (root / _NOTE).read_text(encoding="utf-8").partition("\n")
    except (OSError, UnicodeDecodeError):
        return "", ""
    return model_id, source


def _damaged(model_id: ModelId, what: str, expected: str) -> CorruptModel:
    return CorruptModel(
        what,
        expected=expected,
        do=f"`meshinfer models pull {model_id}` repairs it from its source; to copy it from another node instead, "
        f"`meshinfer models rm {model_id}`, then `meshinfer models pull {model_id}`",
    )
