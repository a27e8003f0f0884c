"""The models that are stored on this node.

    HOME/models/owner--name/              a model: an mlx-lm directory or GGUF files, and its manifest, `meshinfer.json`
    HOME/models/.partial/owner--name/     an unfinished model: `files/`, `scratch/`, and a note of its `source`
    HOME/models/.locks/owner--name.lock   locked by the process that creates or removes the model
    HOME/models/.hub-copies               the files that pulls have added to the hub's cache (`hub_copies`)

A model is created in `.partial`, verified, written to disk durably and then renamed to its place. So a model is always
either complete or absent, and an old version stays until the new one is ready. `partial_model` handles the staging, and
`stored_files` detects later damage.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Generator, Hashable, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from meshinfer import __version__
from meshinfer.base.errors import CorruptModel, MeshinferError, Refused, UnknownModel
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.models import engine_jobs
from meshinfer.models.digests import joint_digest
from meshinfer.models.disk import ModelsDirectory, directory_name, disk_errors, paths_like, publish_directory
from meshinfer.models.engine_jobs import Describe
from meshinfer.models.formats import own_code
from meshinfer.models.formats.filenames import MANIFEST, PIECES, TOKENIZER, is_stored_weights
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.hub_copies import LEDGER, HubCopy, update_ledger
from meshinfer.models.lineage import distinct_id, lineage_at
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
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import Piece, PieceIndex
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull_clock import PullClock
from meshinfer.models.stored_files import StoredFiles
from meshinfer.models.stored_pieces import WholeModel, read_index, write_index
from meshinfer.models.verification import VerifiedPieces
from meshinfer.prefix_cache.store import BlockStore, cache_directory
from meshinfer.system.files import (
    entries_of,
    move,
    read_file,
    remove,
    remove_tree,
    sizes_below,
    stamp_of,
    status_of,
    sync,
    write_atomically,
)
from meshinfer.topology.card import HeldModel
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest, ModelInfo

PULL_WAIT_SECONDS = 3600.0
"""How long a pull waits for another process's pull of the same model to finish."""
REMOVE_WAIT_SECONDS = 10.0
_REPLACED = "replaced"
"""The subdirectory of an unfinished model that holds the old version while the new one is moved into place."""


class ModelStore:
    """The models below one directory, which several processes may use at once.

    Methods block on disk I/O, so an event loop must call them in a thread.
    """

    def __init__(self, root: Path, home: Path | None = None) -> None:
        """If `home` is given, writes are refused while the disk that holds `root` is missing."""
        self.root, self._home = root, home
        self.directory = ModelsDirectory(root, home)
        self._clock = PullClock(self.directory)
        self._manifests: dict[Path, tuple[tuple[int, int, int], Manifest]] = {}
        """Cache of parsed manifests, each with its file's status to detect changes.

        Without it, each of a peer's thousands of chunk requests would parse the manifest again.
        """
        self._verified = defaultdict[ModelId, VerifiedPieces](VerifiedPieces)

    # --- reading ----------------------------------------------------------------------------------

    def held(self) -> tuple[HeldModel, ...]:
        """All complete models, sorted by id. A model with a damaged manifest is left out; `verify` reports the damage."""
        self.directory.report_change()
        return tuple(
            HeldModel(each.info.card.model_id, each.info.card.digest, each.size_bytes) for each in self.manifests()
        )

    def manifests(self) -> list[Manifest]:
        """The readable manifests of all complete models, sorted by model id."""
        found: list[Manifest] = []
        for path in paths_like(self.root, f"*/{MANIFEST}"):
            try:
                manifest = self._read(path)
            except CorruptModel, OSError:
                continue  # damaged, or removed in the meantime
            if directory_name(manifest.info.card.model_id) == path.parent.name:
                found.append(manifest)
        return sorted(found, key=lambda manifest: manifest.info.card.model_id)

    def stamp(self) -> Hashable:
        """A value that changes whenever `manifests` does. It takes a few microseconds for each model."""
        return stamp_of([self.root, *(f"{place}{os.sep}{MANIFEST}" for place in entries_of(self.root))])

    def unfinished(self) -> dict[ModelId, int]:
        """The bytes on disk of each model that is incomplete on this node.

        This covers running and interrupted pulls, and models of which the node stores only some layers.
        """
        found: dict[ModelId, int] = {}
        for parts in PartStore.of_all_gpus(self.root):
            for part in parts.all():
                found[part.info.card.model_id] = found.get(part.info.card.model_id, 0) + part.size_bytes
        return found | {each.model_id: sum(sizes_below(each.root)) for each in self.partials()}

    def partials(self) -> list[PartialModel]:
        """The directories of running and interrupted pulls."""
        return [*filter(None, map(PartialModel.found_in, paths_like(self.root / ".partial", "*")))]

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
        # Compare the ids, because a case-insensitive file system also finds `owner--name` for `Owner/Name`.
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
        self._files(model_id).verify(watch or ProgressObserver(), deep=deep)

    def intact_files(self, model_id: ModelId, watch: ProgressObserver) -> dict[str, tuple[Path, str]]:
        """Path and SHA-256 of each file that matches the manifest. Only files newer than the manifest are hashed.

        Raises:
            UnknownModel: the model is not stored here.
        """
        return self._files(model_id).intact(watch)

    def verify_pieces(
        self, model_id: ModelId, choose: Callable[[PieceIndex], Sequence[Piece]], watch: ProgressObserver
    ) -> None:
        """Verify the checksums of the chosen pieces. A piece is checked again only if its file has changed.

        A model without a piece index is skipped. `renew` verifies it when it creates the index.

        Raises:
            CorruptModel: a piece differs.
        """
        whole = self.with_index(model_id)
        if whole is None:
            return
        for piece in self._verified[model_id].verify(whole, choose(whole.index), watch):
            StoredFiles(whole.files, whole.info).reject(f"{whole.path(piece)} is damaged after byte {piece.offset}")

    def read_chunk(self, request: ModelChunkRequest) -> ModelChunk:
        """Read a range of a file for a peer. Only files in the manifest can be read, so a peer cannot choose a path.

        Raises:
            UnknownModel: the model is not stored here, or has another digest.
            BadInput: the model has no such file, or the range is outside it.
            CorruptModel: the file is shorter than it should be.
        """
        return self._files(request.model_id).read_chunk(request)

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
        with disk_errors(self.root, model_id), self.directory.lock(model_id, watch, wait_seconds):
            staging = self.partial(model_id)
            # Recover from a pull that was killed while it swapped the old version for the new one.
            if (staging.root / _REPLACED).exists():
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

        `promised` maps file names to the SHA-256 that the source announced, where known. `as_listed` is for copies from
        a peer: it preserves leftover weight files, because the peer's digest covers every file in its manifest. Code
        from a peer is stored, but not trusted. `copy_of` is the peer's `ModelInfo`, whose pull time and repository the
        copy inherits.

        Raises:
            CorruptModel: a file is damaged. It is deleted, so that the next pull fetches it again.
            BadInput: the model cannot run here.
        """
        model_id = staging.model_id
        self._free_place(staging)  # fail early, before the files are read
        files = staging.finish(promised, watch, as_listed=as_listed)
        repository = staging.source.removeprefix("hub ") if staging.source.startswith("hub ") else ""
        pulled = (
            (copy_of.pulled_at_ms, copy_of.repository) if copy_of else (self.pull_time_ms(model_id), repository[:200])
        )
        # Pass the known digest, so that the engine need not read all files again.
        if describe is engine_jobs.describe and stored_gguf(staging.files):
            weights = sorted((file.name, file.sha256) for file in files if is_stored_weights(file.name))
            card = engine_jobs.describe(staging.files, model_id, watch, digest=joint_digest(staging.files, weights))
        else:
            card = describe(staging.files, model_id, watch)
        earlier = copy_of or (self.info(model_id) if staging.replaces else None)
        lineage = (earlier and earlier.lineage) or lineage_at(staging.provenance.origin, model_id)
        info = ModelInfo(card, tuple(files), *pulled, lineage)
        check_info(info, model_id)
        version = GGUF_FORMAT if has_gguf(info) else FORMAT
        manifest = Manifest(version, f"meshinfer {__version__}", staging.source, info, staging.hub, staging.provenance)
        write_index(staging.files, info.files, watch)
        self.adopt(staging, manifest, watch)
        return info

    def adopt(self, staging: PartialModel, manifest: Manifest, watch: ProgressObserver) -> None:
        """Move a staged model into the store. Its files are already verified, and `manifest` describes them."""
        with suppress(OSError):
            # Touch tokenizer.json, so that agents reload the tokenizer and templates.
            os.utime(staging.files / TOKENIZER)
        (staging.files / MANIFEST).write_bytes(encode_manifest(manifest))
        watch(f"storing {staging.model_id}", manifest.size_bytes, manifest.size_bytes, "storing")
        publish_directory(
            staging.files, self._free_place(staging), staging.root / _REPLACED if staging.replaces else None
        )
        staging.discard()

    def _free_place(self, staging: PartialModel) -> Path:
        """The directory for a new model. Raises Refused if it exists, unless `staging.replaces` is set."""
        if (destination := self._place(staging.model_id)).exists() and not staging.replaces:
            raise Refused(
                f"{destination} is in the way of {staging.model_id}",
                expected="no such directory",
                do=f"`meshinfer models rm {staging.model_id}`, or delete it by hand",
            )
        return destination

    def confirm(self, model_id: ModelId, provenance: Provenance) -> ModelInfo:
        """Record that a stored model is intact and the same as its source. The caller holds the lock of `making`."""
        manifest = self._require(model_id)
        info = replace(manifest.info, pulled_at_ms=self.pull_time_ms(model_id))
        write_atomically(
            self._place(model_id) / MANIFEST, encode_manifest(replace(manifest, info=info, provenance=provenance))
        )
        return info

    def claim(self, model_id: ModelId, watch: ProgressObserver | None = None) -> None:
        """Record that a user has pulled a model that is stored already. It is then no longer an automatic copy.

        Weights that are only symbolic links into Ollama's store are copied. Raises NoRoom.
        """
        held, watch = self.manifest(model_id), watch or ProgressObserver()
        if held and (held.provenance.reason or held.provenance.follows or self._files(model_id).borrowed()):
            self.copy_borrowed(model_id, watch)
            with self.making(model_id, watch):
                held = self._require(model_id)
                self._rewrite(replace(held, provenance=replace(held.provenance, reason="", follows=None)))

    def copy_borrowed(self, model_id: ModelId, watch: ProgressObserver) -> None:
        """Replace a model's symbolic links to Ollama's files with local copies. Raises NoRoom."""
        if self._files(model_id).borrowed():
            with self.making(model_id, watch):
                self._files(model_id).copy_borrowed(watch)

    def make_distinct(self, model_id: ModelId) -> None:
        """Rename a stored model to its `distinct_id`, to resolve an id clash with a different model.

        Raises the errors of `remove`, or Refused if the new id is taken.
        """
        with disk_errors(self.root, model_id), self.directory.lock(model_id, ProgressObserver(), 0.0):
            held = self._require(model_id)
            new_id = parse_model_id(distinct_id(model_id, held.info.lineage))
            with self.directory.lock(new_id, ProgressObserver(), 0.0):
                if self._place(new_id).exists():
                    raise Refused(f"{new_id} is here already", do=f"`meshinfer rm {new_id}`")
                move(self._place(model_id), self._place(new_id))
                self._rewrite(self._require(new_id))

    def store_lineage(self, model_id: ModelId, watch: ProgressObserver) -> None:
        """Save the lineage (source identifier) in a manifest that an earlier release wrote without it.

        Until then, the lineage is recomputed on each read, and can depend on this machine's identity.
        """
        path = self._place(model_id) / MANIFEST
        if self._require(model_id).info.lineage and not decode_manifest(read_file(path), str(path.parent)).info.lineage:
            with self.making(model_id, watch):
                self._rewrite(self._require(model_id))

    def renamed(self, model_id: ModelId) -> Manifest | None:
        """The stored model that was renamed because a different model of the same name kept `model_id`, if any."""
        kept = (each for each in self.manifests() if each.keeps_name)
        return next(
            (each for each in kept if each.info.card.model_id == distinct_id(model_id, each.info.lineage)), None
        )

    def update_hub_copies(self, added: HubCopy | None = None) -> None:
        """Record the files that a pull has added to the hub's cache, and delete recorded files that are no longer used."""
        if added or (self.root / LEDGER).exists():
            with suppress(OSError), self.directory.lock(ModelId(LEDGER), ProgressObserver(), PULL_WAIT_SECONDS):
                update_ledger(self.root, self.manifests(), added)

    def clock_ms(self) -> int:
        """The hybrid logical clock in milliseconds: Unix time, or later if another node's clock is ahead."""
        return self._clock.now_ms()

    def pull_time_ms(self, model_id: ModelId) -> int:
        """A timestamp for a new pull that is later than that of every version this node has seen."""
        held = self.info(model_id)
        return max(self.clock_ms(), held.pulled_at_ms + 1 if held else 0)

    def observe_pull_time(self, pulled_at_ms: int) -> None:
        """Advance the logical clock past another node's pull time, so that future pulls here are ordered after it."""
        self._clock.observe(pulled_at_ms)

    def trust_code(self, model_id: ModelId) -> None:
        """Let the code that came with a stored model run on this node. Does nothing if it needs none.

        Raises:
            UnknownModel: the model is not stored here.
            CorruptModel: its code was changed since it was stored.
        """
        self._files(model_id).verify_code()
        with disk_errors(self.root):
            own_code.trust_code(self._place(model_id))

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
        with disk_errors(self.root), self.directory.lock(model_id, watch, REMOVE_WAIT_SECONDS):
            manifest = self._require(model_id)
            if not is_needed(manifest.info):  # another process has renewed the card meanwhile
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

    def replace_files(self, info: ModelInfo, new: Path) -> None:
        """Update a stored model to match `info`, taking the index and the changed files from the directory `new`.

        The caller holds the lock of `making`.
        """
        manifest, place = self._require(info.card.model_id), self._place(info.card.model_id)
        check_info(info, info.card.model_id)
        changed = [PIECES, *(file.name for file in info.files if file not in manifest.info.files)]
        for name in changed:
            sync(new / name)
        for name in changed:
            move(new / name, place / name)
        with suppress(OSError):
            os.utime(place / TOKENIZER)  # Touch tokenizer.json, so that agents reload the tokenizer and templates.
        self._rewrite(replace(manifest, made_by=f"meshinfer {__version__}", info=info))
        for name in {file.name for file in manifest.info.files} - {file.name for file in info.files}:
            remove(place / name)

    def remove(self, model_id: ModelId) -> None:
        """Delete a model, its parts, the files of its unfinished pull, and its prefix cache in the home.

        The caller ensures that no instance uses it.

        Raises:
            UnknownModel: there is nothing to delete.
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
        with disk_errors(self.root, model_id), self.directory.lock(model_id, ProgressObserver(), REMOVE_WAIT_SECONDS):
            self._remove_place(model_id)
            PartStore(self.root).remove(model_id)
        self._remove_cache(model_id)

    def remove_unfinished(self, model_id: ModelId) -> None:
        """Delete the files of an interrupted pull. A complete copy and parts stay. Raises the errors of `remove`."""
        with self.making(model_id, ProgressObserver(), REMOVE_WAIT_SECONDS) as staging:
            staging.discard()

    def remove_whole(self, model_id: ModelId) -> None:
        """Delete a model's complete copy and the files that it added to the hub's cache.

        Layers that are stored separately for seats (`models.parts`) remain. Raises the errors of `remove`.
        """
        with disk_errors(self.root, model_id), self.directory.lock(model_id, ProgressObserver(), REMOVE_WAIT_SECONDS):
            self._require(model_id)
            self._remove_place(model_id)
        self.update_hub_copies()

    def remove_automatic(self, model_id: ModelId, is_deleted: Callable[[ModelInfo], bool]) -> None:
        """Delete a model's automatically fetched copies, leaving a complete copy that a user has pulled.

        The predicate `is_deleted` selects the versions to delete. Raises the errors of `remove`.
        """
        with disk_errors(self.root, model_id), self.directory.lock(model_id, ProgressObserver(), 0.0):
            with suppress(CorruptModel):
                if (held := self.manifest(model_id)) and held.provenance.is_automatic and is_deleted(held.info):
                    self._remove_place(model_id)
            if (unfinished := self.partial(model_id)).is_automatic:
                unfinished.discard()
            PartStore(self.root).remove(model_id, is_deleted)
        self.update_hub_copies()

    def _remove_cache(self, model_id: ModelId) -> bool:
        """Delete the model's prefix cache on disk. Returns whether anything was cached."""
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

    def _rewrite(self, manifest: Manifest) -> None:
        path = self._place(manifest.info.card.model_id) / MANIFEST
        verified = path.stat()
        write_atomically(path, encode_manifest(manifest))
        with suppress(OSError):  # preserve the mtime, which `intact_files` treats as the time of the last verification
            os.utime(path, ns=(verified.st_atime_ns, verified.st_mtime_ns))

    def _files(self, model_id: ModelId) -> StoredFiles:
        return StoredFiles(self._place(model_id), self._require(model_id).info)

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
        card = manifest.info.card
        origin = card.model_id if manifest.source.startswith("wheel ") else manifest.origin
        lineage = manifest.info.lineage or lineage_at(origin, card.model_id)  # earlier releases stored no lineage
        if path.parent.name == directory_name(new_id := distinct_id(card.model_id, lineage)):
            # Take the new id from the directory's name, so that `make_distinct` renames a model with one atomic move.
            card = replace(card, model_id=new_id)
        manifest = replace(manifest, info=replace(manifest.info, card=card, lineage=lineage))
        self._manifests[path] = (seen, manifest)
        return manifest
