"""Deletes the copies of a model in one home, and describes what stays. All functions block.

copy                                                 deleted here   deleted through another node
───────────────────────────────────────────────────  ─────────────  ────────────────────────────
pulled by a user, or stored by an earlier release    deleted        stays
copied for a seat, or taken from another program     deleted        deleted
parts, and the tokenizer from a peer                 deleted        deleted
what a pull has added to the hub's cache             deleted        stays with that pull
the files of other programs, and the user's source   stay           stay
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import CorruptModel, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes
from meshinfer.models.disk import directory_name, paths_like
from meshinfer.models.hub_copies import read_ledger
from meshinfer.models.manifest import FOR_ADAPTER, Manifest
from meshinfer.models.parts import PartStore
from meshinfer.models.sources.hub_address import hf_command
from meshinfer.models.sources.other_stores import HUB_CACHE, OLLAMA, found_models
from meshinfer.models.sources.quantisations import split_tag
from meshinfer.models.store import ModelStore
from meshinfer.system.file_names import is_absolute
from meshinfer.system.files import remove_tree
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.model_copies import CopiesReport, DeletionReports
from meshinfer.wire.model_records import OWN_KINDS, ModelRecord

TEXT_DIRECTORY = "text"
"""The subdirectory of the home that holds the `TextCache`."""


def deletion_time_ms(store: ModelStore, model_id: ModelId, known_ms: Iterable[int]) -> int:
    """A deletion timestamp later than every stored version and all of `known_ms`, even if a clock is wrong."""
    manifest = readable_manifest(store, model_id)
    stored = [*_parts_of(store, model_id), *([manifest.info] if manifest else [])]
    return max([store.clock_ms(), *(each.pulled_at_ms + 1 for each in stored), *(each + 1 for each in known_ms)])


def delete_here(store: ModelStore, home: Path, model_id: ModelId) -> CopiesReport:
    """Delete all files of a model from this agent's home. Raises the errors of `ModelStore.remove`."""
    manifest = readable_manifest(store, model_id)
    linked = _linked_repository(store, manifest) if manifest else ""
    delete_texts(home, model_id)
    try:
        store.remove(model_id)
    finally:  # Clean up the hub's cache even if `remove` fails, which also completes an earlier, interrupted deletion.
        store.update_hub_copies()
    remains = remains_of(store, model_id, manifest) or ((_in_hub_cache(linked),) if linked else ())
    return CopiesReport(deletes=True, remains=remains)


def has_automatic_copy(store: ModelStore, model_id: ModelId, is_deleted: Callable[[ModelInfo], bool]) -> bool:
    """Whether `ModelStore.remove_automatic` has anything to delete."""
    manifest = readable_manifest(store, model_id)
    whole = [manifest.info] if manifest and manifest.provenance.is_automatic else []
    return any(map(is_deleted, [*whole, *_parts_of(store, model_id)])) or store.partial(model_id).is_automatic


def delete_texts(home: Path, model_id: ModelId) -> None:
    """Delete the tokenizer that came from a peer, or from another program."""
    for path in paths_like(home / TEXT_DIRECTORY, "**/*@*"):
        if path.name.partition("@")[0] == directory_name(model_id):
            remove_tree(path, ignore_errors=True)


def unneeded_base(store: ModelStore, adapter_id: ModelId, records: Collection[ModelRecord]) -> ModelId | None:
    """The adapter's base model, if it was pulled only for an adapter and nothing else needs it; otherwise None."""
    stored = {each.info.card.model_id: each.provenance for each in store.manifests()}
    base_id = ModelId(stored.pop(adapter_id).base_id if adapter_id in stored else "")
    is_needed = any(each.base_id == base_id for each in stored.values()) or has_own_models(base_id, records)
    return base_id if base_id in stored and stored[base_id].reason == FOR_ADAPTER and not is_needed else None


def has_own_models(model_id: ModelId, records: Iterable[ModelRecord]) -> bool:
    """Whether any user-defined model (from the commands `create` or `cp`) uses the weights of `model_id`."""
    return any(each.kind in OWN_KINDS and each.model_id == model_id for each in records)


def readable_manifest(store: ModelStore, model_id: ModelId) -> Manifest | None:
    with suppress(CorruptModel, OSError):
        return store.manifest(model_id)
    return None


def remains_of(store: ModelStore, model_id: ModelId, deleted: Manifest | None = None) -> tuple[str, ...]:
    """Describe the files of a model that remain on this machine, for `CopiesReport.remains`."""
    remedy = f"`meshinfer rm {model_id}` there deletes it"
    if kept := readable_manifest(store, model_id):
        return (f"the copy that was pulled there ({format_bytes(kept.size_bytes)}); {remedy}",)
    remains = [f"an incomplete download; {remedy}"] if store.partial(model_id).source else []
    users = [
        each.info.card.model_id
        for each in store.manifests()
        if each.provenance.base_id == model_id or (deleted and each.hub and each.source == deleted.source)
    ]
    if users:
        return (*remains, f"its weights, as part of {', '.join(users[:8])}")
    return (*remains, *_of_others(model_id, deleted))


def nothing_to_delete(model_id: ModelId, reports: DeletionReports) -> UnknownModel:
    """The error for a deletion that has found no copy which it may delete."""
    if places := [f"On {name}: {what}" for name, report in reports for what in report.remains]:
        return UnknownModel(f"this node has no copy of {model_id} to delete", do=". ".join(places))
    return UnknownModel(f"no model {model_id} is stored", do="`meshinfer models list` shows the stored models")


def _of_others(model_id: ModelId, deleted: Manifest | None) -> Iterator[str]:
    origin, repository = (deleted.origin, deleted.info.repository.rpartition("@")[0]) if deleted else ("", "")
    found = [each for each in found_models() if each.model_id in {model_id, repository} or str(each.path) == origin]
    for each in found:
        if each.program == HUB_CACHE:
            yield _in_hub_cache(split_tag(each.model_id)[0])
        elif each.program == OLLAMA:
            yield f"Ollama's own files; `ollama rm {each.name}` deletes them"
        else:
            yield f"{each.program}'s own files, in {each.path}"
    if not found and is_absolute(origin) and os.path.exists(origin):  # noqa: PTH110 - the method of `Path` may raise
        yield f"its source, {origin}"


def _in_hub_cache(repository: str) -> str:
    command = f"{hf_command()} cache rm model/{repository}"
    return f"files in Hugging Face's cache that other programs may use; `{command}` deletes them"


def _linked_repository(store: ModelStore, manifest: Manifest) -> str:
    """The model's hub repository, if its files are hard-linked to another program's Hugging Face cache.

    Returns an empty string otherwise. That cache may be under a different HF_HOME.
    """
    repository = split_tag(manifest.origin)[0]
    is_ours = any(each.root.endswith(f"--{repository.replace('/', '--')}") for each in read_ledger(store.root))
    if is_ours or manifest.provenance.base_id or not manifest.source.startswith("hub "):
        return ""
    paths = [store.path(manifest.info.card.model_id) / file.name for file in manifest.info.files]
    return repository if any(path.exists() and path.stat().st_nlink > 1 for path in paths) else ""


def _parts_of(store: ModelStore, model_id: ModelId) -> list[ModelInfo]:
    if not PartStore(store.root).directories_of(model_id):  # saves reading the indexes of other models
        return []
    found = (part.info for parts in PartStore.of_all_gpus(store.root) for part in parts.all())
    return [info for info in found if info.card.model_id == model_id]
