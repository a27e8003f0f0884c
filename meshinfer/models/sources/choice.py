"""Defines the interface of model sources, and selects the source for a name or a path.

A path's source type is detected from its content. A name is looked up in this order: stored models, other programs'
stores, catalogue aliases, hub repositories. A stored model uses the source from which it was pulled.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Protocol, runtime_checkable

from meshinfer.base.errors import BadInput, UnknownModel
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.models.catalogue import SMOLLM2_ID, parse_model_name, resolve
from meshinfer.models.formats.adapters import ADAPTER_CONFIG, is_adapter_alone
from meshinfer.models.formats.filenames import CONFIG, MANIFEST, SHARD, is_weights
from meshinfer.models.formats.gguf import gguf_models_in, is_gguf, name_of_whole, stored_gguf
from meshinfer.models.formats.gguf_architectures import is_companion_file
from meshinfer.models.formats.safetensors import is_safetensors
from meshinfer.models.hub_copies import HubCopy
from meshinfer.models.manifest import Manifest
from meshinfer.models.ollama_names import in_first_tree, ollama_id
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import MeasuredDownload, ProgressObserver
from meshinfer.models.sources.directory import DirectorySource, FindBase, file_names, no_base
from meshinfer.models.sources.gguf import GgufSource
from meshinfer.models.sources.hub_address import is_path, repository_of
from meshinfer.models.sources.local_files import blob_digest
from meshinfer.models.sources.ollama import OllamaSource
from meshinfer.models.sources.ollama_store import OllamaModel, ollama_models_in, read_ollama_manifest
from meshinfer.models.sources.other_stores import OLLAMA, find_model, has_moved
from meshinfer.models.sources.quantisations import quantisation_of, same_quantisation, split_tag
from meshinfer.models.sources.wheel import SMOLLM2, WheelSource
from meshinfer.models.store import ModelStore
from meshinfer.system.file_names import is_absolute, typed_path

_REVISION = re.compile(r"[/\\]snapshots[/\\][0-9a-f]{40}")


class Source(Protocol):
    """A model that can be pulled from somewhere."""

    @property
    def model_id(self) -> ModelId: ...

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Put the model's files into `staging.files`, resuming an earlier attempt if possible.

        Implementations first call `staging.begin` with the source's name and revision. They return the expected SHA-256
        by file name, where the source provides it. The store then verifies the files.
        """
        ...


@runtime_checkable
class ChangingSource(Source, Protocol):
    """A source whose model can change between two pulls."""

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """A value that changes when the model does. Fast; raises the same errors as `fill`.

        `held` is the version that is stored.
        """
        ...


@runtime_checkable
class SharingSource(Source, Protocol):
    """An internet source whose downloads are shared with other local programs, through the Hugging Face cache."""

    transfer: MeasuredDownload
    """Size and duration of the download of the weights."""

    def share(self, directory: Path) -> HubCopy | None:
        """Share the verified model in `directory` with other programs, without copying it. Returns the added files."""
        ...


def locate(what: str, store: ModelStore, as_id: str | None, *, local: bool) -> tuple[ModelId, str]:
    """Resolve a model name or path to the model's local id and its origin.

    The origin is an absolute path, a hub repository or SmolLM2's id. It is empty for a stored model whose source is
    unknown.

    Raises:
        BadInput, UnknownModel: `what` names no model.
    """
    chosen_id = parse_model_id(as_id) if as_id else None
    if is_path(what) or (local and is_gguf(Path(what))):
        if not local:
            raise BadInput(f"{what[:120]!r} is a path", expected="a name; files of this node are pulled on this node")
        path = Path(typed_path(what)).expanduser().absolute()
        path = _model_at(path.resolve() if ".." in path.parts else path, by_name=chosen_id is None)
        return chosen_id or _id_at(path), str(path)
    held = _held(what, store)
    if held and (other := _other_quantisation(what, held)):
        found = find_model(other)
        return chosen_id or other, str(found.path) if found and not found.is_hub_snapshot else other
    # Prefer the model's current path to the recorded one, because a path in the hub's cache changes with each revision.
    if (found := find_model(what)) and (held is None or is_same_place(held.origin, str(found.path))):
        is_repository = found.is_hub_snapshot and held is None
        return chosen_id or found.model_id, found.model_id if is_repository else str(found.path)
    try:
        model_id = held.info.card.model_id if held else resolve(what, store)
    except UnknownModel as error:
        if local and Path(what).is_dir():
            raise UnknownModel(
                error.what, do=f"for the directory here: `meshinfer models pull ./{what}`", **error.facts
            ) from None
        raise
    except BadInput:
        if ":" in what and "/" not in what and ollama_id(what):
            raise UnknownModel(
                f"neither this node nor Ollama on it has {what!r}",
                do=f"pull `owner/name` from the hub, or run `ollama pull {what}` first",
            ) from None
        raise
    held = store.manifest(model_id)
    if held and (held.origin or not chosen_id) and not held.source.startswith("wheel "):
        return chosen_id or model_id, held.origin
    return chosen_id or model_id, SMOLLM2_ID if held and held.source.startswith("wheel ") else model_id


def source_at(
    model_id: ModelId,
    origin: str,
    wheel: Path | None = None,
    find_base: FindBase = no_base,
    *,
    prefers_cache: bool = False,
    snapshot: Path | None = None,
) -> Source:
    """Create the `Source` for a model id and its origin (a path or a repository), as returned by `locate`.

    Raises:
        BadInput: no source is known for the origin, or `wheel` is given for a model other than SmolLM2.
    """
    if origin == SMOLLM2_ID:
        return WheelSource(model_id, SMOLLM2, wheel)
    if wheel is not None:
        raise BadInput(f"a wheel for {origin or model_id}", expected=f"one only for {SMOLLM2_ID}")
    if is_absolute(origin):
        path = Path(origin)
        if ollama := read_ollama_manifest(path):
            return OllamaSource(model_id, ollama)
        if path.is_dir() or not (path.exists() or path.suffix.casefold() == ".gguf"):
            return DirectorySource(model_id, path, find_base)
        # Resolve a link to a shard, because the other shards are found from its real file name.
        return GgufSource(model_id, path.resolve() if SHARD.fullmatch(path.resolve().name) else path)
    if "/" not in origin:
        raise BadInput(
            f"{origin or model_id} is a local name, for which no source is known",
            expected="`owner/name` of the hub, an alias, or a path",
        )
    from meshinfer.models.sources.hub import HubSource  # noqa: PLC0415 - its library takes 0.6 s to import

    return HubSource(model_id, origin, find_base, prefers_cache, snapshot)


def is_same_place(one: str, other: str) -> bool:
    """Whether two source paths refer to the same model.

    They may differ by symbolic links, by the revision in the hub's cache, by Ollama's `manifests` and `manifests-v2`
    layouts, or because a store has moved.
    """
    if not (is_absolute(one) and is_absolute(other)):
        return False
    # Map to Ollama's `manifests` layout before resolving links. In `manifests-v2`, differently named copies of a model
    # link to one blob and would wrongly compare equal.
    one, other = in_first_tree(one), in_first_tree(other)
    if Path(one).resolve() == Path(other).resolve() or _REVISION.sub("", one) == _REVISION.sub("", other):
        return True
    return has_moved(Path(one), Path(other)) or has_moved(Path(other), Path(one))


def _held(name: str, store: ModelStore) -> Manifest | None:
    """The stored model with exactly this name, alias or name in Ollama."""
    if (own := ollama_id(name)) and ":" in name and (held := store.manifest(own)):
        found = find_model(name)
        is_other = found and found.program == OLLAMA and found.model_id != own
        return None if found and is_other and not is_same_place(held.origin, str(found.path)) else held
    with suppress(BadInput):
        return store.manifest(parse_model_name(name, [model.model_id for model in store.held()]))
    return None


def _other_quantisation(name: str, held: Manifest) -> ModelId | None:
    """A separate model id for `name` if it requests a different quantisation from the stored model `held`.

    For example, `owner/name:Q4_K_M` needs its own id if the stored `owner/name` is Q8_0. Returns None otherwise.
    """
    model_id = repository_of(name.strip())
    repository, tag = split_tag(model_id)
    if held.info.card.model_id != repository:
        return None
    pulled = split_tag(held.info.repository.rpartition("@")[0])[1] or Path(held.origin).name
    wanted, stored = quantisation_of(tag), quantisation_of(pulled)
    return parse_model_id(model_id) if wanted and stored and not same_quantisation(wanted, stored) else None


def _model_at(path: Path, *, by_name: bool) -> Path:
    """Resolve a path to a model directory, a GGUF file or an Ollama manifest.

    With `by_name`, an Ollama blob resolves to the manifest of its model.
    """
    if path.is_dir():
        names = file_names(path)
        if (CONFIG in names and any(map(is_weights, names))) or is_adapter_alone(names):
            return path
        # Import a model from another meshinfer store as a whole directory, since it may include an adapter or a system
        # prompt.
        if MANIFEST in names and stored_gguf(path):
            return path
        files = gguf_models_in(path)
        files = [file for file in files if len(files) == 1 or not is_companion_file(file)] or files
        if len(files) > 1:
            raise BadInput(f"{path} has {len(files)} GGUF models", do=f"name one of them, such as {files[0]}")
        return files[0] if files else path
    if is_gguf(path):
        return model.manifest if by_name and (model := _ollama_model_of(path)) else path
    if path.is_file() and (is_safetensors(path) or path.name in (CONFIG, ADAPTER_CONFIG)):
        return path.parent
    return path


def _ollama_model_of(blob: Path) -> OllamaModel | None:
    """Among the Ollama models whose weights are `blob`, the one with the fewest manifest layers."""
    if blob.suffix or not blob_digest(blob):
        return None
    file = blob.resolve()
    models = [
        each for each in ollama_models_in(file.parent.parent) if each.blobs("model") == [file] and not each.problem
    ]
    return min(models, key=lambda model: len(model.layers), default=None)


def _id_at(path: Path) -> ModelId:
    if (ollama := read_ollama_manifest(path)) and (model_id := ollama_id(ollama.name)):
        return model_id
    place = path if blob_digest(path) else path.resolve()
    name = place.name if place.is_dir() else name_of_whole(place)
    if place.parent.name == "snapshots" and place.parent.parent.name.startswith("models--"):
        name = place.parent.parent.name.removeprefix("models--").replace("--", "/")
    try:
        return parse_model_id(name)
    except BadInput as error:
        raise BadInput(f"{name!r} cannot be the model's id here", do="name it: `--as owner/name`") from error
