"""Pulls a model from any source except peers: an alias, a hub repository, a path, an export, or another program's store.

A pull of a stored model checks its source for changes:

| source | stored files | result |
|---|---|---|
| unchanged | intact | nothing is read or fetched |
| changed | any | the new version replaces the old one, once it is complete and verified |
| unchanged | damaged | repaired; a model that was converted from a GGUF file is replaced by that file |
| unreachable | intact | kept, with a note |

The command line and the API both use `pull`. It blocks for minutes, so an event loop must run it in a thread. It reports
its progress after each chunk and can be stopped there; the next pull continues. Pulling from peers is asynchronous and
therefore separate (`transfer.whole_files`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError, PeerLost, UnknownModel
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.models.catalogue import SMOLLM2_ID, name_for_mlx
from meshinfer.models.digests import sha256_of
from meshinfer.models.disk import paths_like
from meshinfer.models.engine_jobs import Describe, describe
from meshinfer.models.exports import ExportedModel, exports_in, import_model, is_export, read_export
from meshinfer.models.formats.adapters import has_adapter
from meshinfer.models.formats.filenames import CONFIG, MTP_HEAD, PROJECTOR, is_gguf_weights
from meshinfer.models.formats.own_code import code_files, is_trusted
from meshinfer.models.manifest import (
    FOR_ADAPTER,
    FollowedSource,
    Manifest,
    Provenance,
    files_digest,
    has_projector,
)
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import Progress, ProgressObserver, Stopped, noted, remember_rate
from meshinfer.models.sources import choice
from meshinfer.models.sources.choice import ChangingSource, SharingSource, Source
from meshinfer.models.sources.directory import BaseModel, file_names, no_base
from meshinfer.models.sources.followed import followed_source, snapshot_of, source_now
from meshinfer.models.sources.hub_address import is_path
from meshinfer.models.sources.other_stores import find_model
from meshinfer.models.store import ModelStore
from meshinfer.system.file_names import is_absolute, is_network_path, typed_path
from meshinfer.system.files import is_readable, sizes_below
from meshinfer.wire.messages import ModelInfo


def pull(
    what: str,
    store: ModelStore,
    progress: Callable[[Progress], None],
    as_id: str | None = None,
    *,
    should_stop: Callable[[], bool] = lambda: False,
    wheel: Path | None = None,
    local: bool = True,
    describe: Describe = describe,
    trust_code: bool = False,
    base: str = "",
    check_for_update: bool = True,
    notify: Callable[[str], None] = lambda _: None,
    mesh_extras: Collection[str] = (),
    mesh_memory_bytes: int = 0,
) -> ModelInfo:
    """Store the model `what`, complete and verified.

    Args:
        what: an alias, `owner/name`, a name in another program's store, or a path (see `is_path`).
        store: where the model is stored.
        progress: called with the progress.
        as_id: the id that the model gets here, instead of the id derived from `what`.
        should_stop: whether the pull should stop now.
        wheel: a local copy of the wheel that contains SmolLM2, the starter model.
        local: whether `what` may be a path. False for callers from the network, who must not read this node's files.
        describe: creates the model card.
        trust_code: whether code that comes with the model may run on this node. Only its operator may decide that, so
            callers never take this from a request.
        base: for an adapter, its base model, instead of the one that its config names.
        check_for_update: if False, the hub is not asked for a newer version than one that is stored or in its cache.
            A model imported by name from another program then tracks that program's updates (`follow`).
        notify: called with each sentence that the user should read.
        mesh_extras: the mesh's optional packages. A GGUF model that needs one is stored even if this node lacks it.
        mesh_memory_bytes: if the model is to run at once, all memory of the mesh. A larger model is refused.

    Raises:
        BadInput, UnknownModel: there is no such model, or it cannot run here.
        CorruptModel: a file is damaged.
        PeerLost: the source cannot be reached.
        NoRoom: the disk is full, or the model is larger than `mesh_memory_bytes`.
        Stopped: `should_stop` returned True.
    """
    watch = ProgressObserver(progress, should_stop)
    if local and (export := export_at(what)):
        info = import_model(export, store, watch, parse_model_id(as_id) if as_id else None, trust_code=trust_code)
        store.claim(info.card.model_id, watch)
        try:
            if export.draft:
                import_model(read_export(export.draft), store, watch)
        except MeshinferError as error:
            notify(f"{info.card.model_id} is stored without its draft model: {error}")
        return info
    model_id, origin = choice.locate(what, store, as_id, local=local)
    if origin not in ("", model_id) and (renamed := store.renamed(model_id)):
        model_id = renamed.info.card.model_id
    if trust_code and as_id is None and not is_path(what) and (held := store.info(model_id)):
        directory = store.path(model_id)
        # Trust the stored code, which the user has read, and not a newer version.
        if code_files(directory) and not is_trusted(directory):
            store.trust_code(model_id)
            return held
    if not check_for_update and not is_path(origin) and (held := store.info(model_id)):
        return held
    job = _Pull(store, watch, describe, trust_code, check_for_update, notify, mesh_extras, mesh_memory_bytes)
    found = None if check_for_update or as_id or is_path(what) else find_model(what)
    if found and not found.problem and origin in {found.model_id, str(found.path)}:
        with suppress(OSError):  # the pull itself reports an unreadable source
            job = replace(job, follows=followed_source(found))
    info = job.run(model_id, origin, wheel, base)
    if check_for_update:
        store.claim(model_id, watch)
    return info


def export_at(what: str) -> ExportedModel | None:
    """The export that `what` names by its folder or by one of its files. Raises as `read_export`."""
    if not is_path(what):
        return None
    path = Path(typed_path(what)).expanduser().absolute()
    folder = path.parent if os.path.isfile(path) else path  # noqa: PTH113 - never raises
    inside = exports_in(folder) or exports_in(folder / "models")
    if inside and folder == path and not paths_like(folder, CONFIG) and not is_export(folder):
        raise BadInput(f"{folder} holds exported models in its subfolders", do=f"name one of them, such as {inside[0]}")
    export = read_export(folder) if is_export(folder) else None
    return export if export and (folder == path or export.has_file(path.name)) else None


def follow(
    model_id: ModelId,
    store: ModelStore,
    watch: ProgressObserver,
    mesh_extras: Collection[str] = (),
    describe: Describe = describe,
) -> None:
    """Update a model that was imported from another program to the version that this program currently has.

    Downloads nothing. Raises the same errors as `pull`.
    """
    held = store.manifest(model_id)
    if held and held.provenance.follows and (source := source_now(held.provenance.follows, held.digests)):
        job = _Pull(store, watch, describe, False, False, lambda _: None, mesh_extras, 0, source, only_updates=True)
        job.run(model_id, source.path if is_absolute(held.origin) else held.origin)


@dataclass(frozen=True, slots=True)
class _Pull:
    """One pull of a model. If the model is an adapter, its base model is pulled too."""

    store: ModelStore
    watch: ProgressObserver
    describe: Describe
    trust_code: bool
    check_for_update: bool
    notify: Callable[[str], None]
    mesh_extras: Collection[str]
    mesh_memory_bytes: int
    follows: FollowedSource | None = None
    only_updates: bool = False
    bases: dict[str, BaseModel] = field(default_factory=dict[str, BaseModel])

    def run(
        self, model_id: ModelId, origin: str, wheel: Path | None = None, base: str = "", *, is_base: bool = False
    ) -> ModelInfo:
        store = self.store

        def find_base(named: str, directory: Path | None) -> BaseModel:
            return self._base(base or named, Path() if base else directory, model_id, is_chosen=bool(base))

        with store.making(model_id, self.watch) as made:
            held = store.manifest(model_id)
            if self.only_updates and not (held and held.provenance.follows):
                raise Stopped(f"{model_id} was deleted or pulled during its update")
            if held and not self.only_updates:
                _require_same(origin, held)
            base = _absolute(base) or (held.provenance.base if held else "")
            intact = store.intact_files(model_id, self.watch) if held else {}
            is_intact = held is not None and len(intact) == len(held.info.files)
            if held and (not origin or (is_absolute(origin) and _is_gone(Path(origin)))):
                why = f"its source {origin} is not there" if origin else "it was copied from another node"
                return self._keep(held, why, is_intact=is_intact)
            is_pinned = self.only_updates and not is_absolute(origin)
            source = choice.source_at(
                model_id,
                origin,
                wheel,
                no_base if is_base else find_base,
                prefers_cache=not self.check_for_update,
                snapshot=snapshot_of(Path(self.follows.path)) if self.follows and is_pinned else None,
            )
            try:
                state = source.fingerprint(self.watch, held) if isinstance(source, ChangingSource) else ""
            except (MeshinferError, PermissionError) as error:
                is_unreachable = isinstance(error, PeerLost | UnknownModel | PermissionError) or not is_path(origin)
                if held and is_unreachable and not isinstance(error, Stopped):
                    why = error.what if isinstance(error, MeshinferError) else f"{error.filename} cannot be read"
                    return self._keep(held, why, is_intact=is_intact)
                if isinstance(error, PermissionError):
                    raise BadInput(f"{error.filename} cannot be read", do="check its permissions") from error
                raise
            provenance = self._provenance(held, origin, state, base, is_base=is_base)
            is_unchanged = held is not None and state == held.provenance.state
            if held and origin != held.origin and (not is_intact or any(at.is_symlink() for at, _ in intact.values())):
                # Treat a local source that has moved as changed, because the stored files still link to its old
                # location.
                is_unchanged &= not is_absolute(origin)
            if held and is_intact and is_unchanged:
                if self.trust_code:
                    store.trust_code(model_id)
                return store.confirm(model_id, provenance)
            staging = replace(
                made,
                trusts_code=self.trust_code,
                provenance=provenance,
                replaces=held is not None,
                reusable=intact,
                mesh_extras=self.mesh_extras,
                mesh_memory_bytes=self.mesh_memory_bytes,
                # Skip the engine's header check with a custom `describe`, which may accept tensors that the engine
                # rejects.
                checks_headers=self.describe is describe,
            )
            info = self._store(source, staging, held.info if held and is_unchanged else None)
        if base and not self.bases:
            self.notify(f"{model_id} is not an adapter alone, so --base has no effect.")
        if (
            held
            and {file.name for file in {*info.files} ^ {*held.info.files}} == {PROJECTOR}
            and has_projector(info) > has_projector(held.info)
        ):
            self.notify(f"{model_id} now has its image projector.")
        elif held and info.card.any_head and [file.name for file in {*info.files} ^ {*held.info.files}] == [MTP_HEAD]:
            self.notify(f"{model_id} now has its MTP head.")
        elif held and held.info.files != info.files and not is_unchanged:
            self.notify(f"The source of {model_id} has changed; the new version replaces the stored one.")
        elif held and not is_intact:
            self.notify(f"{model_id} was damaged and is repaired.")
        return info

    def _provenance(self, held: Manifest | None, origin: str, state: str, base: str, *, is_base: bool) -> Provenance:
        """Build the provenance to store. A model that a user has pulled never becomes an automatic copy."""
        new = Provenance("" if origin == SMOLLM2_ID else origin, state, base)
        is_pulled = held is not None and not (held.provenance.reason or held.provenance.follows)
        if is_base:
            follows = held.provenance.follows if held else None
            return replace(new, reason="" if is_pulled or follows else FOR_ADAPTER, follows=follows)
        return replace(new, base_id=self._base_id(), follows=None if is_pulled else self.follows)

    def _base_id(self) -> str:
        return next((each.name for each in self.bases.values() if each.stored), "")

    def _keep(self, held: Manifest, why: str, *, is_intact: bool) -> ModelInfo:
        """Keep a stored model that cannot be compared with its source."""
        model_id = held.info.card.model_id
        if self.only_updates:
            raise UnknownModel(why)
        if not is_intact:
            raise CorruptModel(
                f"{model_id} is damaged and cannot be repaired: {why}",
                do=f"pull it again when its source is there, or `meshinfer models rm {model_id}` and pull it again",
            )
        if self.trust_code:
            self.store.trust_code(model_id)
        if model_id != SMOLLM2_ID:  # SmolLM2 has only one version, so there is no skipped update to report.
            self.notify(f"{model_id} stays as it is stored, without a check for a newer version: {why}.")
        return held.info

    def _store(self, source: Source, staging: PartialModel, damaged: ModelInfo | None) -> ModelInfo:
        """Fetch the files from `source` and publish the model. `damaged` is the stored version if this is a repair."""
        watch = replace(self.watch, progress=noted(source.model_id, staging.root, self.watch.progress))
        try:
            promised = source.fill(staging, watch)
            if damaged and is_absolute(staging.provenance.origin):
                _require_repaired(damaged, staging, watch)
            # Set the base model's id again, because `source.fill` may only just have resolved it.
            provenance = replace(staging.provenance, base_id=self._base_id())
            # Files were downloaded because the Hugging Face cache was incomplete, so the model must not track that
            # cache.
            if staging.hub:
                provenance = replace(provenance, follows=None)
            info = self.store.publish(replace(staging, provenance=provenance), promised, self.describe, watch)
        except BadInput, CorruptModel:
            if is_absolute(staging.provenance.origin) or self.bases or self.only_updates:
                # Discard the staged files: they are cheap to copy again, and would otherwise use disk space unnoticed.
                staging.discard()
            raise
        finally:
            if not any((*sizes_below(staging.files), *sizes_below(staging.scratch))):
                staging.discard()  # nothing has arrived, so there is nothing to continue or to list
        if isinstance(source, SharingSource):
            self.store.update_hub_copies(source.share(self.store.path(source.model_id)))
            remember_rate(self.store.root, source.transfer)
        for note in staging.notes:
            self.notify(note)
        return info

    def _base(self, name: str, directory: Path | None, adapter_id: ModelId, *, is_chosen: bool) -> BaseModel:
        """Locate an adapter's base model. Unless the base is a local directory, pull it first as a separate model.

        Only a local adapter (with a `directory`) may give its base as a path. An adapter from the hub must not read
        this machine's files. A network path is allowed only if the user named the base (`is_chosen`), because the
        adapter's config is untrusted.
        """
        if name in self.bases:
            return self.bases[name]
        # The base's path may be relative to the directory where training ran. That is usually a parent of the adapter's
        # directory, so try the parents first.
        starts = (*directory.absolute().parents, Path.cwd(), directory) if directory and name else ()
        paths = (start / Path(name).expanduser() for start in starts if is_chosen or not is_network_path(name, start))
        path = next((each for each in paths if each.is_file() or (each / "config.json").is_file()), None)
        try:
            if path is None and (not name or is_path(name)):
                raise UnknownModel(f"{name[:200]!r} is not on this machine" if name else "its config names none")  # noqa: TRY301
            if path and path.is_dir() and not has_adapter(file_names(path)):
                found = BaseModel(str(path), path)
            else:
                held = [model.model_id for model in self.store.held()]
                named = str(path or name_for_mlx(name, held))  # only MLX applies adapters
                model_id, origin = choice.locate(named, self.store, None, local=path is not None)
                if model_id == adapter_id:
                    raise UnknownModel(f"the adapter would replace {model_id}; choose another id with --as")  # noqa: TRY301
                info = self.run(model_id, origin, is_base=True)
                found = BaseModel(model_id, self.store.path(model_id), files_digest(info.files))
        except UnknownModel as error:
            raise UnknownModel(
                f"the base model of this adapter was not found: {error.what}", do="name it: `--base MODEL`"
            ) from error
        self.bases[name] = found
        return found


def _require_repaired(damaged: ModelInfo, staging: PartialModel, watch: ProgressObserver) -> None:
    """Raise CorruptModel if replaced GGUF files are still damaged, as when a link or clone shares the source's data."""
    for file in damaged.files:
        is_replaced = is_gguf_weights(file.name) and file.name not in staging.reusable
        if is_replaced and sha256_of(staging.files / file.name, watch) != file.sha256:
            raise CorruptModel(
                f"{staging.model_id} cannot be repaired: its source {staging.provenance.origin} is damaged too",
                do="download that again, then pull again",
            )


def _absolute(name: str) -> str:
    """Make a path absolute, so that a later pull from another directory finds it. A model name is unchanged."""
    return str(Path(name).expanduser().resolve()) if is_path(name) else name


def _is_gone(path: Path) -> bool:
    """Whether a source was deleted, or its disk is not connected."""
    try:
        return not any(path.iterdir()) if path.is_dir() else not is_readable(path)
    except OSError:
        return True


def _require_same(origin: str, held: Manifest) -> None:
    """Refuse a pull if the id already belongs to a model from elsewhere."""
    known, model_id = held.origin, held.info.card.model_id
    if origin == known or (origin == SMOLLM2_ID and not known):
        return
    if not choice.is_same_place(origin, known):
        raise BadInput(
            f"{model_id} is here already, from {known or held.source}",
            expected="another id for another model",
            do=f"pull it `--as owner/name`, or `meshinfer models rm {model_id}` first",
        )
