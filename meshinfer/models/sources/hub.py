"""Pulls a model from a repository of the Hugging Face hub.

- The revision is pinned first, so that files of two revisions are never mixed.
- Only the files that are needed are fetched: code only if the model needs it and this node's operator trusts it.
- Whether the model can run here is checked before its weights are fetched.
- Other programs on this machine use the hub's cache, too. Its files are linked, not downloaded again, and the files that
  are downloaded here are linked into it.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from huggingface_hub import constants, snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError

from meshinfer.base.errors import BadInput, CorruptModel, PeerLost
from meshinfer.base.ids import ModelId
from meshinfer.models import engine_jobs
from meshinfer.models.download import open_client
from meshinfer.models.download_rate import MeasuredDownload
from meshinfer.models.filenames import CONFIG, KINDS, TOKENIZER, WEIGHTS_INDEX, is_model_file, is_weights
from meshinfer.models.json_file import read_json
from meshinfer.models.own_code import is_code, needs_code
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.runnable import check_config, check_model, check_names
from meshinfer.models.sources.directory import take_model
from meshinfer.models.sources.hub_errors import ELSEWHERE, endpoint
from meshinfer.models.sources.hub_gguf import fetch_gguf, gguf_files
from meshinfer.models.sources.hub_repository import MAIN, HubFile, HubRepository
from meshinfer.models.store import PartialModel
from meshinfer.models.tensors import read_weight_map
from meshinfer.models.weight_files import weight_files_by_name


@dataclass(slots=True)
class HubSource:
    """A repository, and the id that its model gets here."""

    model_id: ModelId
    repository: str
    transfer: MeasuredDownload = field(default=MeasuredDownload(), init=False, compare=False, repr=False)
    _revision: str = field(default="", init=False, compare=False, repr=False)
    _files: tuple[HubFile, ...] = field(default=(), init=False, compare=False, repr=False)

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Fetch the model's files, from the hub's cache on this machine where possible.

        Raises:
            UnknownModel: there is no such repository.
            BadInput: the repository is gated, or its model cannot run here. This is checked before fetching weights.
            PeerLost: the hub cannot be reached, and its cache does not contain the model.
        """
        repository = HubRepository(self.repository)
        watch(f"asking {endpoint()} for {self.repository}")
        with open_client():  # reports an unusable proxy or certificate by name
            pass
        try:
            revision, listed = repository.list_files(watch)
        except PeerLost as lost:
            return self._from_cache(staging, watch, lost)
        if ggufs := gguf_files(listed, self.repository):
            fetch_gguf(repository, revision, repository.measure(revision, ggufs, watch), staging, watch)
            self.transfer = repository.last_transfer
            return {}
        files = repository.fetch(revision, prepare(repository, revision, listed, staging, watch), staging, watch)
        self._revision, self._files, self.transfer = revision, tuple(files), repository.last_transfer
        return {file.name: file.sha256 for file in files if file.sha256}

    def share(self, directory: Path) -> None:
        """Link the stored model's verified files into the hub's cache, where other programs find them.

        Nothing is copied: if the cache is on another disk or cannot be written, it stays as it is.
        """
        if not self._revision or constants.HF_HUB_DISABLE_SYMLINKS:
            return
        root = Path(constants.HF_HUB_CACHE).expanduser() / f"models--{self.repository.replace('/', '--')}"
        snapshot = root / "snapshots" / self._revision
        with suppress(OSError):
            for path in (root / "blobs", root / "refs", snapshot):
                path.mkdir(parents=True, exist_ok=True)
            for file in self._files:
                blob, name = root / "blobs" / file.etag, snapshot / file.name
                if file.etag.isalnum() and not name.exists() and (directory / file.name).exists():
                    name.parent.mkdir(exist_ok=True)
                    if not blob.exists():
                        os.link(directory / file.name, blob)
                    name.unlink(missing_ok=True)  # a link to a deleted blob
                    name.symlink_to(os.path.relpath(blob, name.parent))
            (root / "refs" / MAIN).write_text(self._revision)

    def _from_cache(self, staging: PartialModel, watch: ProgressObserver, lost: PeerLost) -> dict[str, str]:
        """Without a connection to the hub, use any revision that is complete in its cache."""
        try:
            kinds = [*KINDS, *(["*.py"] if staging.trusts_code else [])]
            directory = Path(snapshot_download(self.repository, local_files_only=True, allow_patterns=kinds))
            check_model(directory, trusts_code=staging.trusts_code)
        except (LocalEntryNotFoundError, BadInput):
            raise lost from None
        except CorruptModel as half:
            raise PeerLost(
                f"{lost.what}; the hub's cache on this machine has only a part: {half.what}", do=lost.do or ELSEWHERE
            ) from None
        staging.begin(f"hub {self.repository}@{directory.name}")  # the cache does not say which hub it is from
        take_model(directory, staging, watch)
        return {}


def prepare(
    repository: HubRepository,
    revision: str,
    listed: Sequence[HubFile],
    staging: PartialModel,
    watch: ProgressObserver,
    *,
    runs_engine: bool = True,
) -> list[HubFile]:
    """Fetch what tells whether the model can run here, and check that. Returns all files that belong to the model.

    Without `runs_engine`, the engine does not try to build the model (`engine_jobs.check_runs`), which takes seconds.

    Raises:
        BadInput: it cannot run here.
    """
    names = [file.name for file in listed]
    check_names(names, where=repository.name)
    staging.begin(f"hub {repository.name}@{revision}", endpoint())
    repository.fetch(revision, [file for file in listed if file.name in (CONFIG, WEIGHTS_INDEX)], staging, watch)
    with _discarded_if_refused(staging):
        config = read_json(staging.files / CONFIG)
        check_config(config, where=repository.name, names=names, trusts_code=staging.trusts_code)
        code = _fetch_code(repository, revision, listed, staging, watch)
        if runs_engine:
            engine_jobs.check_runs(staging.files, watch)
    weights = weight_files_by_name(names, read_weight_map(staging.files))
    files = [
        file for file in listed if is_model_file(file.name) and (file.name in weights or not is_weights(file.name))
    ]
    if TOKENIZER not in names:
        repository.fetch(revision, [file for file in files if not is_weights(file.name)], staging, watch)
        _fetch_code(repository, revision, listed, staging, watch)
        with _discarded_if_refused(staging):
            engine_jobs.complete_tokenizer(staging.files, watch)
    return [*files, *code]


def _fetch_code(
    repository: HubRepository,
    revision: str,
    listed: Sequence[HubFile],
    staging: PartialModel,
    watch: ProgressObserver,
) -> list[HubFile]:
    """Fetch the code among the files if the model needs it and it is trusted. Returns what was fetched."""
    if not (staging.trusts_code and needs_code(staging.files)):
        return []
    code = repository.fetch(revision, [file for file in listed if is_code(file.name)], staging, watch)
    staging.record_trust()
    return code


@contextmanager
def _discarded_if_refused(staging: PartialModel) -> Generator[None]:
    try:
        yield
    except (BadInput, CorruptModel):
        staging.discard()
        raise
