"""Models of the hub in GGUF format: their files, their description from the headers, and their download."""

from __future__ import annotations

import os
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel, NoRoom
from meshinfer.base.ids import parse_model_id
from meshinfer.models import engine_jobs
from meshinfer.models.digests import joint_digest
from meshinfer.models.formats.filenames import CONFIG, MTP_HEAD, PROJECTOR
from meshinfer.models.formats.gguf import (
    stored_gguf,
    stored_gguf_names,
)
from meshinfer.models.formats.projector import chosen_projector
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.gguf import accepts_head, accepts_projector, derive_files
from meshinfer.models.sources.hub_errors import endpoint
from meshinfer.models.sources.hub_repository import HubFile, HubRepository, missing_of_gguf
from meshinfer.models.sources.quantisations import (
    bits_of,
    chosen_files,
    chosen_head,
    models_among,
    quantisation_of,
    split_tag,
    tags_in,
    with_tag,
)
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.files import remove, temporary_directory
from meshinfer.wire.messages import MAX_SMALLER_MODELS, SmallerModel


def gguf_files(listed: Sequence[HubFile], where: str) -> list[HubFile]:
    """Select a GGUF model's files from a repository listing: its shards, then any projector and MTP head.

    `where` is the model's id, optionally with a quantisation tag. The result is empty if this is not a GGUF repository.
    Raises the errors of `quantisations.chosen_files`.
    """
    repository, tag = split_tag(where)
    files = {file.name: file for file in listed}
    has_gguf = any(name.casefold().endswith(".gguf") for name in files)
    if not tag and (not has_gguf or (CONFIG in files and any(name.endswith(".safetensors") for name in files))):
        return []
    names = chosen_files(files, tag, repository)
    stored = dict(zip(names, stored_gguf_names(len(names)), strict=True))
    if projector := chosen_projector(files, names[0]):
        stored[projector] = PROJECTOR
    if head := chosen_head(files, names[0], models_among(files)):
        stored[head] = MTP_HEAD
    return [replace(files[name], stored_as=own) for name, own in stored.items()]


def smaller_quantisations(
    repository: HubRepository, revision: str, listed: Sequence[HubFile], watch: ProgressObserver
) -> tuple[SmallerModel, ...]:
    """The quantisations of 1 to 4 bits that are smaller than the repository's default, largest first.

    Empty if the model id has a tag, which already selects a quantisation.
    """
    if repository.tag or not (usual := gguf_files(listed, repository.name)):
        return ()

    def size_of(files: Sequence[HubFile]) -> int:
        weights = [file for file in files if file.stored_name not in (PROJECTOR, MTP_HEAD)]
        return sum(file.size_bytes or 0 for file in repository.measure(revision, weights, watch))

    usual_bytes, found = size_of(usual), list[SmallerModel]()
    for tag in tags_in([file.name for file in listed]):
        if quantisation_of(tag) == tag and 1 <= bits_of(tag) <= 4:
            with suppress(BadInput, CorruptModel):  # an incomplete upload is not offered
                model_id = parse_model_id(with_tag(repository.name, tag))
                if (size_bytes := size_of(gguf_files(listed, model_id))) < usual_bytes:
                    found.append(SmallerModel(model_id, size_bytes / usual_bytes))
    return tuple(sorted(found, key=lambda each: -each.size_share)[:MAX_SMALLER_MODELS])


def tagged_id(repository: HubRepository, first_file: str) -> str:
    """The GGUF model's id with its quantisation tag. If no tag was given, it is derived from `first_file`."""
    return with_tag(repository.name, repository.tag or quantisation_of(first_file))


@contextmanager
def gguf_headers(
    repository: HubRepository, revision: str, files: Sequence[HubFile], watch: ProgressObserver
) -> Generator[tuple[Path, ModelCard, list[HubFile]]]:
    """Yield a temporary model directory with holes in place of tensor data, the model's card and its files.

    Raises:
        BadInput: no engine runs the model. CorruptModel: a file is damaged.
    """
    with temporary_directory("meshinfer-headers-") as temporary:
        staging = PartialModel(repository.model_id, temporary / "model")
        staging.begin(revision)
        with _named_as_on_hub(repository, files, staging.files):
            files = _check_headers(repository, revision, files, staging.files, staging, watch, runs=False)
            # If a mirror lists no file digests, this model digest differs from the one that a pull computes.
            digest = joint_digest(staging.files, sorted((file.stored_name, file.sha256 or revision) for file in files))
            card = engine_jobs.describe(staging.files, repository.model_id, watch, digest=digest)
        yield staging.files, card, files


def _check_headers(
    repository: HubRepository,
    revision: str,
    files: Sequence[HubFile],
    directory: Path,
    staging: PartialModel,
    watch: ProgressObserver,
    *,
    runs: bool = True,
) -> list[HubFile]:
    """Fetch the GGUF headers into `directory`, validate them, and derive the config and tokenizer.

    Returns `files` minus an unusable projector or MTP head.
    """
    parts = [file for file in files if file.stored_name not in (PROJECTOR, MTP_HEAD)]
    repository.fetch_headers(revision, parts, directory, watch, missing_of_gguf)
    paths, useful = [directory / file.stored_name for file in parts], list(parts)
    derive_files(paths, staging, watch, runs=runs)
    for file in files[len(parts) :]:
        path = directory / file.stored_name
        try:
            repository.fetch_headers(revision, [file], directory, watch, missing_of_gguf)
        except CorruptModel:
            remove(path)
        if file.stored_name == MTP_HEAD:
            is_useful = accepts_head(paths, path, staging, file.name)
        else:
            is_useful = accepts_projector(paths[0], path, staging, file.name)
        if is_useful:
            useful.append(file)
    return useful


def fetch_gguf(
    repository: HubRepository,
    revision: str,
    files: Sequence[HubFile],
    staging: PartialModel,
    watch: ProgressObserver,
) -> list[HubFile]:
    """Download a model, and return its files. A model that cannot run is refused before its weights are fetched.

    Raises as `gguf.derive_files`, or as a download does.
    """
    source = f"hub {tagged_id(repository, files[0].name)}@{revision}"
    staging.begin(source, endpoint())
    with (
        temporary_directory("meshinfer-headers-") as temporary,
        _named_as_on_hub(repository, files, temporary),
    ):
        try:
            files = _check_headers(repository, revision, files, temporary, staging, watch)
        except BadInput, NoRoom:
            if not (stored_gguf(staging.files) or any(staging.scratch.iterdir())):  # no download has begun
                staging.discard()
            raise
    return repository.fetch(revision, files, staging, watch)


@contextmanager
def _named_as_on_hub(repository: HubRepository, files: Sequence[HubFile], directory: Path) -> Generator[None]:
    """Rewrite errors so that they name the files on the hub instead of the header copies in `directory`."""
    try:
        yield
    except (BadInput, CorruptModel) as error:
        what = error.what.replace(f"{directory}{os.sep}", "").replace(str(directory), repository.model_id)
        for file in files:
            what = what.replace(file.stored_name, f"{file.name} of {repository.name}")
        is_damaged = isinstance(error, CorruptModel)  # the hub's own file is damaged, so a new download would not help
        do = "choose another quantisation or repository" if is_damaged else error.do
        raise type(error)(what, expected=error.expected, do=do, reason=error.reason) from error
