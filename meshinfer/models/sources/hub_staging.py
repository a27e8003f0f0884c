"""Fetches some weight files of a model of the hub, for `models.staged_files`.

All are of the revision that was the newest one at the beginning, so that two revisions are never mixed.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection

from meshinfer.base.errors import BadInput, Refused
from meshinfer.base.ids import ModelId
from meshinfer.models.digests import sha256_of, verify_download
from meshinfer.models.formats.adapters import has_adapter
from meshinfer.models.formats.filenames import TOKENIZER, is_weights, stored_name
from meshinfer.models.formats.own_code import is_code
from meshinfer.models.formats.runnable import named_files
from meshinfer.models.parts import read_description, write_description
from meshinfer.models.pieces import PieceIndex, divide, with_checksums
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.hub_errors import endpoint
from meshinfer.models.sources.hub_gguf import gguf_files
from meshinfer.models.sources.hub_headers import headers_of
from meshinfer.models.sources.hub_repository import HubFile, HubRepository
from meshinfer.models.staged_files import INDEX, SOURCE
from meshinfer.models.store import ModelStore, PartialModel
from meshinfer.models.stored_pieces import read_uses
from meshinfer.wire.messages import ModelFile, ModelInfo


def stage(model_id: ModelId, store: ModelStore, names: Collection[str], watch: ProgressObserver) -> None:
    """Fetch and verify these weight files; without names, only the description and the text files.

    Raises Refused if the model can only be pulled as a whole, otherwise as a pull. What has arrived is kept, and the next call continues.
    """
    repository = HubRepository(model_id)
    with store.making(model_id, watch) as staging:
        known = read_description(staging.root / INDEX) if staging.source.startswith(SOURCE) else None
        if known is None:
            known = _begin(repository, staging, watch, store.pull_time_ms(model_id))
        info, index = known
        revision = staging.source.rpartition("@")[2]
        wanted = [file for file in info.files if file.name in names]
        for file in info.files:
            if is_weights(file.name) and file not in wanted:
                (staging.files / file.name).unlink(missing_ok=True)
        listed = [HubFile(file.name, file.size_bytes, file.sha256) for file in wanted]
        repository.fetch(revision, listed, staging, watch)
        for file in wanted:
            verify_download(staging.files / file.name, f"{file.name} of {model_id}", file.sha256, watch)
        new = {file.name: with_checksums(staging.files, file, watch) for file in index.files if file.name in names}
        index = PieceIndex(tuple(new.get(file.name, file) for file in index.files))
        write_description(staging.root / INDEX, info, index)


def _begin(
    repository: HubRepository, staging: PartialModel, watch: ProgressObserver, pulled_at_ms: int
) -> tuple[ModelInfo, PieceIndex]:
    revision, listed = repository.list_files(watch)
    if gguf_files(listed, repository.name):
        raise Refused(f"{repository.name} is in GGUF format", do="pull it without --spread")
    if has_adapter([file.name for file in listed]):
        raise Refused(f"{repository.name} has an adapter", do="pull it without --spread")
    staging.begin(f"{SOURCE}{repository.name}@{revision}")
    with headers_of(repository, revision, listed, watch) as (headers, card, files):
        if any(is_code(file.name) for file in files):
            raise BadInput(f"{repository.name} needs its own code", do="pull it without --spread")
        if unknown := [file.name for file in files if is_weights(file.name) and not file.sha256]:
            raise Refused(f"{endpoint()} does not report the digest of {unknown[0]}", do="pull it without --spread")
        uses = read_uses(headers)
        repository.fetch(revision, [file for file in files if not is_weights(file.name)], staging, watch)
        if not (staging.files / TOKENIZER).exists():  # it was made from other files
            shutil.copyfile(headers / TOKENIZER, staging.files / TOKENIZER)
        weights = [ModelFile(file.name, file.size_bytes or 0, file.sha256) for file in files if is_weights(file.name)]
        texts = [
            ModelFile(stored_name(path), path.stat().st_size, sha256_of(path, watch))
            for path in named_files(staging.files)
            if not is_weights(path.name)
        ]
        stored = tuple(sorted((*weights, *texts), key=lambda file: file.name))
        info = ModelInfo(card, stored, pulled_at_ms, f"{repository.name}@{revision}"[:200])
        index = PieceIndex(  # in the same order as that of a complete model
            tuple(
                divide(headers, file, uses)
                if is_weights(file.name)
                else with_checksums(staging.files, divide(staging.files, file, uses), watch)
                for file in info.files
            )
        )
    write_description(staging.root / INDEX, info, index)
    return info, index
