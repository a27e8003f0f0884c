"""Pulls a model from a repository of the Hugging Face hub.

- The revision is pinned first, so that files of two revisions are never mixed.
- Only the files that are needed are fetched: code only if the model needs it and this node's operator trusts it.
- Whether the model can run here is checked before its weights are fetched.
- Other programs on this machine use the hub's cache, too. Cached weights are linked instead of downloaded again, and
  newly downloaded weights are linked into the cache.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from huggingface_hub import constants, snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError, NoRoom, PeerLost
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.models import engine_jobs
from meshinfer.models.digests import joint_digest, sha256_of
from meshinfer.models.formats.adapters import (
    ADAPTER_CONFIG,
    ADAPTER_FILES,
    LoraAdapter,
    base_named_by,
    has_adapter,
    is_adapter_alone,
    read_adapter,
)
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.embedders import ENCODERS, embedder_settings
from meshinfer.models.formats.filenames import (
    CONFIG,
    JINJA_FILE,
    KINDS,
    MODULES,
    MTP_HEAD,
    PROJECTOR,
    TOKENIZER,
    WEIGHTS_INDEX,
    is_model_file,
    is_stored_weights,
    is_text_file,
    is_weights,
)
from meshinfer.models.formats.gguf_architectures import is_companion_file
from meshinfer.models.formats.own_code import is_code, needs_code
from meshinfer.models.formats.projector import is_projector
from meshinfer.models.formats.runnable import check_config, check_model, check_names, named_files
from meshinfer.models.formats.safetensors import read_weight_map
from meshinfer.models.formats.vision import PROCESSOR_CONFIGS, VISION_FAMILIES
from meshinfer.models.formats.weight_files import weight_files_by_name
from meshinfer.models.hub_copies import HubCopy, main_revision
from meshinfer.models.manifest import Manifest, has_gguf, has_projector
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import MeasuredDownload, ProgressObserver
from meshinfer.models.sources.consolidated import PARAMS, TEKKEN, check_params, consolidated_weights, derive_small_files
from meshinfer.models.sources.directory import FindBase, file_names, no_base, note_unused, take_adapter, take_directory
from meshinfer.models.sources.gguf import require_memory, take_gguf
from meshinfer.models.sources.hub_errors import ELSEWHERE, endpoint
from meshinfer.models.sources.hub_gguf import fetch_gguf, gguf_files, tagged_id
from meshinfer.models.sources.hub_repository import MAIN, HubFile, HubRepository, missing_of_safetensors
from meshinfer.models.sources.local_files import blob_digest, state_of
from meshinfer.models.sources.other_stores import newest_snapshot
from meshinfer.models.sources.quantisations import is_model, is_mtp_head, may_be_companion, split_tag
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.file_names import is_refused
from meshinfer.system.files import HAS_SYMLINKS, clone, move, remove, temporary_directory


@dataclass(slots=True)
class HubSource:
    """A source that pulls a Hugging Face repository and stores its model under the id `model_id`."""

    model_id: ModelId
    repository: str
    """The repository's `owner/name`, optionally with a tag that selects a GGUF quantisation."""
    find_base: FindBase = field(default=no_base, compare=False, repr=False)
    prefers_cache: bool = field(default=False, compare=False, repr=False)
    """Whether to use a complete revision from the hub's cache without querying the hub."""
    snapshot: Path | None = field(default=None, compare=False, repr=False)
    """A snapshot directory in the hub's cache to import. If set, nothing is downloaded, even if files are missing."""
    transfer: MeasuredDownload = field(default=MeasuredDownload(), init=False, compare=False, repr=False)
    _revision: str = field(default="", init=False, compare=False, repr=False)
    _listed: Sequence[HubFile] = field(default=(), init=False, compare=False, repr=False)
    _cached: Path | None = field(default=None, init=False, compare=False, repr=False)
    """The directory in the hub's cache from which the files are imported instead of being downloaded."""
    _files: tuple[HubFile, ...] = field(default=(), init=False, compare=False, repr=False)

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """A value that changes when the model's files do, but not for a new revision alone. See `ChangingSource`."""
        pulled, _, pulled_revision = (
            held.info.repository or held.source.removeprefix("hub ") if held else ""
        ).rpartition("@")
        if split_tag(pulled)[0] == self.repository:
            self.repository = pulled  # stay with the stored model's quantisation tag
        repository = HubRepository(self.repository)
        if self.snapshot:
            self._cached = self.snapshot
            files = [self.snapshot / file.name for file in self._gguf_in(self.snapshot)] or named_files(self.snapshot)
            return self.snapshot.name + state_of(files)
        if self.prefers_cache:
            with suppress(MeshinferError):
                self._cached = self._in_cache(PeerLost("not in the cache"))
                return self._cached.name
        watch(f"asking {endpoint()} for {repository.name}")
        try:
            self._revision, self._listed = repository.list_files(watch)
        except PeerLost as lost:
            if held and not _has_newer(repository.cache, held):
                raise
            self._cached = self._in_cache(lost)
            return self._cached.name
        names = [file.name for file in self._listed]
        is_held = (split_tag(pulled)[0], pulled_revision) == (repository.name, self._revision)
        if (
            held
            and is_held
            and self._revision != MAIN
            and not has_adapter(names)
            and not _may_lack_companion(held, names)
        ):
            return held.provenance.state
        files = gguf_files(self._listed, self.repository) or [
            file
            for file in self._listed
            if is_model_file(file.stored_name) or is_code(file.name) or file.name in ADAPTER_FILES
        ]
        # This mirror reports no commit hash, so request each file's digest to detect changes.
        if self._revision == MAIN:
            files = repository.measure(MAIN, files, watch)
        state = digest_hex(*(f"{file.name} {file.etag or self._revision}".encode() for file in files))
        if is_adapter_alone(names) and not repository.tag:
            state += self.find_base(base_on_hub(repository, self._revision, self._listed, watch), None).state
        return state

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Fetch the model's files, from the hub's cache on this machine where possible.

        Raises:
            UnknownModel: there is no such repository.
            BadInput: the repository is gated, or its model cannot run here. This is checked before fetching weights.
            PeerLost: the hub cannot be reached, and its cache does not contain the model.
        """
        if not (self._revision or self._cached):
            self.fingerprint(watch, None)
        if self._cached:
            return self._from_cache(self._cached, staging, watch)
        repository = HubRepository(self.repository, outlasts_outages=True)
        revision, listed = self._revision, self._listed
        names = [file.name for file in listed]
        if is_adapter_alone(names) and not repository.tag:
            with temporary_directory("meshinfer-adapter-") as temporary:
                adapter = self._fetch_adapter(temporary, watch)
                base = self.find_base(adapter.base, None)
                take_directory(adapter.file.parent, base, f"hub {self.repository}@{revision}", staging, watch)
            return {}
        if ggufs := gguf_files(listed, self.repository):
            ggufs = repository.measure(revision, ggufs, watch)
            self._files = tuple(fetch_gguf(repository, revision, ggufs, staging, watch))
            self.transfer = repository.last_transfer
            return {file.stored_name: file.sha256 for file in self._files if file.sha256}
        wanted = prepare(repository, revision, listed, staging, watch, runs_engine=not staging.checks_headers)
        try:
            require_memory(sum(file.size_bytes or 0 for file in wanted if is_weights(file.stored_name)), staging)
        except NoRoom:
            if not (any(staging.scratch.iterdir()) or any(map(is_weights, file_names(staging.files)))):
                staging.discard()  # an empty attempt would otherwise be listed as an interrupted download
            raise
        if staging.checks_headers:
            wanted = repository.measure(revision, wanted, watch)
            with _discarded_if_refused(staging):
                _check_headers(repository, revision, wanted, staging, watch)
        adapter = self._fetch_adapter(staging.scratch, watch) if has_adapter(names) else None
        files = repository.fetch(revision, wanted, staging, watch)
        self._files, self.transfer = tuple(files), repository.last_transfer
        if adapter:
            # Call `begin` again to clear the recorded hub address: with the adapter, the stored files differ from the
            # hub's.
            staging.begin(staging.source)
            take_adapter(adapter, None, staging, watch)
            self._files = tuple(file for file in files if file.name not in (CONFIG, WEIGHTS_INDEX))
        note_unused(names, staging)
        return {file.stored_name: file.sha256 for file in self._files if file.sha256}

    def share(self, directory: Path) -> HubCopy | None:
        """Link the stored model's verified weights into the hub's cache, where other programs find them.

        If the cache is on another disk or cannot be written, the model is not added. Text files are copied, because
        people edit them. Without symbolic links, the files are placed in the snapshot itself, where the hub's library
        puts them too.
        """
        names = [self._revision, *(part for file in self._files for part in file.name.split("/"))]
        if any(map(is_refused, names)) or constants.HF_HUB_DISABLE_SYMLINKS:
            return None
        root = HubRepository(self.repository).cache
        snapshot, added = root / "snapshots" / self._revision, HubCopy(str(root.absolute()), {}, main_revision(root))
        with suppress(OSError):
            for path in (root / "blobs", root / "refs", snapshot):
                path.mkdir(parents=True, exist_ok=True)
            for file in sorted(self._files, key=lambda file: not is_stored_weights(file.stored_name)):
                blob, name, own = root / "blobs" / file.etag, snapshot / file.name, directory / file.stored_name
                if file.etag.isalnum() and not name.exists() and own.exists():
                    name.parent.mkdir(parents=True, exist_ok=True)
                    remove(name)  # there may be a dangling link to a deleted blob
                    data = blob if HAS_SYMLINKS else name
                    if is_new := not data.exists():
                        remove(data)  # there may be a dangling link into the hub library's shared store
                    if is_new and not is_stored_weights(file.stored_name):
                        move(Path(shutil.copyfile(own, blob.with_suffix(".meshinfer"))), data)
                    elif is_new and not clone(own, data):
                        os.link(own, data)
                    if HAS_SYMLINKS:
                        if is_new:
                            added.add(blob)
                        name.symlink_to(os.path.relpath(blob, name.parent))
                    added.add(name, file.sha256 or sha256_of(own, ProgressObserver()))
            (root / "refs" / MAIN).write_text(self._revision, encoding="utf-8")
        return added

    def _fetch_adapter(self, scratch: Path, watch: ProgressObserver) -> LoraAdapter:
        """Download the repository's adapter and text files to a directory below `scratch`, and read the adapter."""
        names = (ADAPTER_CONFIG, *ADAPTER_FILES)
        files = [file for file in self._listed if file.name in names or is_text_file(file.name)]
        own = PartialModel(self.model_id, scratch / "adapter")
        directory = HubRepository(self.repository).fetch_verified(self._revision, files, own, watch)
        return read_adapter(directory, self.repository)

    def _in_cache(self, lost: PeerLost) -> Path:
        """A revision that is complete in the hub's cache. Raises `lost` if there is none."""
        repository = HubRepository(self.repository)
        cache = repository.cache
        try:
            if (snapshot := newest_snapshot(cache)) and self._gguf_in(snapshot):
                return snapshot
            directory = None if (cache / "refs" / MAIN).exists() else newest_snapshot(cache)
            directory = directory or Path(
                snapshot_download(repository.name, local_files_only=True, allow_patterns=list(KINDS))
            )
            if not is_adapter_alone(file_names(directory)):
                check_model(directory, trusts_code=True)
        except LocalEntryNotFoundError, BadInput:
            raise lost from None
        except CorruptModel as error:
            raise PeerLost(
                f"{lost.what}; the hub's cache on this machine has only a part: {error.what}", do=lost.do or ELSEWHERE
            ) from None
        return directory

    def _gguf_in(self, snapshot: Path) -> list[HubFile]:
        """The model's GGUF files in a directory of the hub's cache. Raises as `gguf_files`."""
        names = [path.relative_to(snapshot).as_posix() for path in snapshot.rglob("*") if path.is_file()]
        doubtful = (name for name in filter(is_model, names) if may_be_companion(self.repository, name, names))
        names = sorted({*names} - {name for name in doubtful if is_companion_file(snapshot / name)})
        return gguf_files([HubFile(name, None, "") for name in names], self.repository)

    def _from_cache(self, directory: Path, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        if ggufs := self._gguf_in(directory):
            staging.begin(f"hub {tagged_id(HubRepository(self.repository), ggufs[0].name)}@{directory.name}")
            paths = {file.stored_name: directory / file.name for file in ggufs}
            projector, head = paths.pop(PROJECTOR, None), paths.pop(MTP_HEAD, None)
            return take_gguf(list(paths.values()), staging, watch, projector, head)
        names = file_names(directory)
        base = self.find_base(read_adapter(directory, self.repository).base, None) if is_adapter_alone(names) else None
        # No hub address is recorded, because the cache does not say which hub its files came from.
        take_directory(directory, base, f"hub {self.repository}@{directory.name}", staging, watch)
        return {name: digest for name in names if is_weights(name) and (digest := blob_digest(directory / name))}


def _may_lack_companion(held: Manifest, names: Sequence[str]) -> bool:
    """Whether the repository has a projector or an MTP head that an earlier release may have left out."""
    lacks_projector = not has_projector(held.info) and any(map(is_projector, names))
    lacks_head = not held.info.card.any_head and any(map(is_mtp_head, names))
    return has_gguf(held.info) and (lacks_projector or lacks_head)


def _has_newer(cache: Path, held: Manifest) -> bool:
    """Whether another program has downloaded another revision into the hub's cache since `held` was pulled."""
    main = cache / "refs" / MAIN
    try:
        is_later = main.stat().st_mtime * 1000 > held.info.pulled_at_ms > 0
        return is_later and main.read_text(encoding="utf-8").strip() != held.info.repository.rpartition("@")[2]
    except OSError, UnicodeDecodeError:
        return False


def base_on_hub(repository: HubRepository, revision: str, listed: Sequence[HubFile], watch: ProgressObserver) -> str:
    """Fetch a hub adapter's config and return the name of its base model; empty if the config has none."""
    with temporary_directory("meshinfer-adapter-") as temporary:
        config = [file for file in listed if file.name == ADAPTER_CONFIG]
        own = PartialModel(ModelId(repository.name), temporary / "adapter")
        return base_named_by(read_json(repository.fetch_verified(revision, config, own, watch) / ADAPTER_CONFIG))


def prepare(
    repository: HubRepository,
    revision: str,
    listed: Sequence[HubFile],
    staging: PartialModel,
    watch: ProgressObserver,
    *,
    runs_engine: bool = True,
) -> list[HubFile]:
    """Fetch the small files, and check with them that the model can run here.

    Returns all files that belong to the model.

    Without `runs_engine`, the engine does not try to build the model (`engine_jobs.check_runs`), which takes seconds.

    Raises:
        BadInput: the model cannot run here.
    """

    def fetch_code() -> list[HubFile]:
        """Fetch and return the repository's Python files, if the model needs them and the operator trusts them."""
        if not (staging.trusts_code and needs_code(staging.files)):
            return []
        code = repository.fetch(revision, [file for file in listed if is_code(file.name)], staging, watch)
        staging.record_trust()
        return code

    names = [file.stored_as or file.name for file in listed]
    check_names(names, where=repository.name)
    staging.begin(f"hub {repository.name}@{revision}", endpoint())
    repository.fetch(revision, [file for file in listed if file.name in (CONFIG, WEIGHTS_INDEX)], staging, watch)
    if is_consolidated := bool(consolidated_weights([file.name for file in listed])):
        _derive_from_params(repository, revision, listed, staging, watch)
    with _discarded_if_refused(staging):
        config = read_json(staging.files / CONFIG)
        check_config(config, where=repository.name, names=names, trusts_code=staging.trusts_code)
        code = fetch_code()
        if runs_engine:
            engine_jobs.check_runs(staging.files, watch)
    weights = weight_files_by_name(names, read_weight_map(staging.files))
    files = [
        file
        for file in listed
        if is_model_file(file.stored_name) and (file.stored_name in weights or not is_weights(file.stored_name))
    ]
    if is_consolidated:
        return files
    if MODULES in names or config["model_type"] in ENCODERS:
        settings = [
            file for file in files if file.name == MODULES or file.name.endswith((CONFIG, "_transformers.json"))
        ]
        repository.fetch(revision, settings, staging, watch)
        with _discarded_if_refused(staging):
            embedder_settings(staging.files, repository.name)
    if config["model_type"] in VISION_FAMILIES:  # the vision card needs the image processor's settings
        repository.fetch(revision, [file for file in files if file.name in PROCESSOR_CONFIGS], staging, watch)
    if TOKENIZER not in names:
        repository.fetch(revision, [file for file in files if not is_weights(file.name)], staging, watch)
        fetch_code()
        with _discarded_if_refused(staging):
            engine_jobs.complete_tokenizer(staging.files, watch)
    return [*files, *code]


def _derive_from_params(
    repository: HubRepository, revision: str, listed: Sequence[HubFile], staging: PartialModel, watch: ProgressObserver
) -> None:
    repository.fetch(revision, [file for file in listed if file.name == PARAMS], staging, watch)
    with _discarded_if_refused(staging):
        check_params(staging.files, repository.name)
    repository.fetch(revision, [file for file in listed if file.name in (TEKKEN, JINJA_FILE)], staging, watch)
    with _discarded_if_refused(staging):
        derive_small_files(staging.files, repository.name, watch)


def describe_headers(
    repository: HubRepository, revision: str, files: Sequence[HubFile], directory: Path, watch: ProgressObserver
) -> ModelCard:
    """Fetch the weight files' headers and build the model's card. `directory` must already hold the config.

    Raises:
        BadInput, CorruptModel: the engine cannot build the model from its config and these tensors.
    """
    weights = sorted((file for file in files if is_weights(file.stored_name)), key=lambda file: file.stored_name)
    repository.fetch_headers(revision, weights, directory, watch, missing_of_safetensors)
    # If a mirror lists no file digests, this model digest differs from the one that a pull computes.
    digest = joint_digest(directory, ((file.stored_name, file.sha256 or revision) for file in weights))
    try:
        return engine_jobs.describe(directory, repository.model_id, watch, digest=digest)
    except (BadInput, CorruptModel) as error:
        engine_jobs.check_runs(directory, watch)  # if this check fails too, its error is clearer
        what = error.what.replace(str(directory), repository.model_id)
        raise type(error)(what, expected=error.expected, do=error.do, **error.facts) from error


def _check_headers(
    repository: HubRepository, revision: str, files: Sequence[HubFile], staging: PartialModel, watch: ProgressObserver
) -> None:
    """Refuse tensors and quantisations that the engine lacks, before the download of the weights begins."""
    weights = [file for file in files if is_weights(file.stored_name)]
    names = [file.stored_name for file in weights]
    if any((staging.files / name).exists() or staging.partial_file(name).exists() for name in names):
        return  # an earlier attempt checked the headers before it began the download
    stored = {sha256 for _, sha256 in staging.reusable.values()}
    are_here = all(file.sha256 in stored or repository.is_cached(revision, file) for file in weights)
    may_read_tensors = needs_code(staging.files)
    if are_here or may_read_tensors or any(file.size_bytes is None for file in weights):
        engine_jobs.check_runs(staging.files, watch)
        return
    # Fetch all other files first, because the engine may read any of them while it builds the model.
    repository.fetch(revision, [file for file in files if file not in weights], staging, watch)
    with temporary_directory("meshinfer-headers-") as temporary:
        shutil.copytree(staging.files, temporary / "model", copy_function=shutil.copyfile)
        describe_headers(repository, revision, weights, temporary / "model", watch)


@contextmanager
def _discarded_if_refused(staging: PartialModel) -> Generator[None]:
    try:
        yield
    except BadInput, CorruptModel:
        staging.discard()
        raise
