"""Finds the models that other programs hold on this machine: Ollama, LM Studio, and the cache of the Hugging Face hub.

Only names, sizes and configs are read, so a search takes milliseconds. An unreadable store is treated as empty.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError
from meshinfer.base.ids import ModelId, digest_hex, parse_model_id
from meshinfer.models.catalogue import forms_named, parse_model_name
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.extras import LLAMA
from meshinfer.models.formats.filenames import CONFIG, compatible_paths, is_weights, missing_shards
from meshinfer.models.formats.gguf import gguf_models_in, gguf_parts, is_gguf, name_of_whole, read_model_header
from meshinfer.models.formats.gguf_architectures import Pooling, gguf_pooling, is_companion_file, llama_refusal
from meshinfer.models.formats.gguf_mlx import mlx_refusal
from meshinfer.models.formats.runnable import check_config, check_names, named_files
from meshinfer.models.lineage import distinct_id, lineage_at
from meshinfer.models.ollama_names import LATEST, id_part, in_first_tree, ollama_id, without_host
from meshinfer.models.sources.ollama_store import ollama_models, ollama_roots, read_ollama_manifest
from meshinfer.models.sources.quantisations import (
    chosen_files,
    is_model,
    may_be_companion,
    quantisation_of,
    split_tag,
    with_tag,
)
from meshinfer.models.store import ModelStore
from meshinfer.system.file_names import typed_path
from meshinfer.system.files import entries_of

OLLAMA, LM_STUDIO, HUB_CACHE = "Ollama", "LM Studio", "Hugging Face cache"
_COMPARED_CHARS = 32
"""Number of leading characters compared when matching a repository's name to a model id.

Only a prefix is compared, because a long name is truncated when a suffix is added to its id.
"""
_DRAFTERS = ("Draft", "Eagle3", "LMEagle", "Speculator")
"""Parts of the class names of draft heads. Their configs often have the `model_type` of a whole model."""


@dataclass(frozen=True, slots=True)
class FoundModel:
    """A model in another program's store."""

    name: str
    """The model's name in the other program."""
    model_id: ModelId
    """The id that the model gets in meshinfer."""
    program: str
    path: Path
    """The model's directory, GGUF file or Ollama manifest."""
    size_bytes: int
    problem: str = ""
    """Why the model cannot run here, if that is known without reading its weights."""
    extra: str = ""
    """The optional package (extra) that the model needs. Empty until `judged` has read the GGUF header."""
    capability: str = ""
    """One of `completion`, `embedding` and `rerank`. Empty until the GGUF header has been read."""

    @property
    def distinct_id(self) -> ModelId:
        """The id that this model gets if a different model in the mesh already has `model_id`."""
        return distinct_id(self.model_id, lineage_at(str(self.path), self.model_id))

    @property
    def is_hub_snapshot(self) -> bool:
        """Whether this model is in the hub's cache under its hub name, so that the hub can be checked for updates."""
        return self.program == HUB_CACHE and "/" in self.model_id and (self.path.is_dir() or ":" in self.name)


def found_models() -> tuple[FoundModel, ...]:
    """List the models of all other programs, with blocking I/O. If several share an id, the first is returned."""
    return _found(None)


def _found(wanted: Collection[str] | None) -> tuple[FoundModel, ...]:
    found: dict[ModelId, FoundModel] = {}
    for model in (*_of_ollama(), *_of_lm_studio(wanted), *_of_hub_cache(wanted)):
        found.setdefault(model.model_id, model)
    return tuple(found.values())


def not_stored(store: ModelStore, *, reads_headers: bool = True) -> tuple[FoundModel, ...]:
    """The other programs' models that have not been imported into `store` under any id. Does blocking I/O."""
    manifests = store.manifests()
    known = {each.info.card.model_id for each in manifests} | {in_first_tree(each.origin) for each in manifests}
    known |= {each.info.repository.rpartition("@")[0] for each in manifests}
    others = (each for each in found_models() if known.isdisjoint((each.model_id, in_first_tree(str(each.path)))))
    return tuple(map(judged, others) if reads_headers else others)


def judged(model: FoundModel) -> FoundModel:
    """Fill in `problem`, `extra` and `capability` from the GGUF header. Blocks for up to 0.1 s the first time."""
    ollama = read_ollama_manifest(model.path)
    try:
        if model.problem or not (ollama or is_gguf(model.path)):
            return model
        statuses = [(part, part.stat()) for part in (ollama and ollama.gguf_parts()) or gguf_parts(model.path)]
        return replace(model, **_verdict(*((part, each.st_size, each.st_mtime_ns) for part, each in statuses)))
    except CorruptModel, OSError:
        return replace(model, problem="its file is incomplete or damaged")


@lru_cache(maxsize=1024)
def _verdict(*files: tuple[Path, int, int]) -> dict[str, str]:
    """The `FoundModel` fields that follow from a GGUF header. Each file's size and mtime serve only as cache keys."""
    header = read_model_header([path for path, _, _ in files], vocabulary=False)
    if not header.architecture:
        return {}
    if refusal := llama_refusal(header):
        return {"problem": f"it {refusal}"}
    pooling = gguf_pooling(header)
    capability = "completion" if pooling is None else "rerank" if pooling is Pooling.RANK else "embedding"
    return {"extra": LLAMA if mlx_refusal(header) else "", "capability": capability}


def installed_models() -> list[FoundModel]:
    """The models that the user has installed in Ollama or LM Studio. Does blocking I/O.

    The hub's cache is excluded, because programs also fill it automatically.
    """
    return list({each.model_id: each for each in (*_of_ollama(), *_of_lm_studio())}.values())


def find_model(name: str) -> FoundModel | None:
    """Find another program's model by its name in that program or by its meshinfer id. Does blocking I/O."""
    wanted = [plain := without_host(name.strip()), f"{plain}{LATEST}", (":" in name and ollama_id(name)) or ""]
    with suppress(BadInput):
        wanted.append(parse_model_name(name))
    models = _found({each.casefold() for each in (*wanted, *(form.model_id for form in forms_named(name)))})
    for text in wanted:
        for model in models:
            if text.casefold() in (model.name.casefold(), model.model_id.casefold()):
                return model
    if namesake := next((each for each in models if each.distinct_id == name), None):
        return replace(namesake, model_id=namesake.distinct_id)
    with suppress(MeshinferError):
        return _best_of(*split_tag(parse_model_name(name)), models)
    for form in forms_named(name)[1:]:  # an alias also means its GGUF form
        with suppress(MeshinferError):
            return _best_of(*split_tag(form.model_id), models)
    return None


def ollama_namesakes(model_ids: Collection[ModelId]) -> list[tuple[FoundModel, Path]]:
    """Ollama's usable models with these ids, each with the file of its weights. Blocks."""
    found = (each for each in _of_ollama() if each.model_id in model_ids and not each.problem)
    return [(each, blob) for each in found if (read := read_ollama_manifest(each.path)) for blob in read.blobs("model")]


def _best_of(repository: str, tag: str, models: Iterable[FoundModel]) -> FoundModel:
    """The model among `models` that best matches `tag`, which may be empty or abbreviated. Raises BadInput if none."""
    prefix = f"{repository}:".casefold()
    files = {
        f"{each.name[len(prefix) :]}.gguf": each
        for each in models
        if each.program != OLLAMA and each.name.casefold().startswith(prefix)
    }
    found = files[chosen_files(files, tag, repository)[0]]
    return replace(found, model_id=ModelId(with_tag(split_tag(found.model_id)[0], tag)))


def hub_cache() -> Path:
    """Where the hub's library keeps its cache. Importing the library to ask would take 0.6 s."""
    home = typed_path(os.environ.get("HF_HOME", "")) or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    cache = os.environ.get("HF_HUB_CACHE") or os.environ.get("HUGGINGFACE_HUB_CACHE") or f"{home}/hub"
    return Path(typed_path(cache)).absolute()


def store_roots(program: str) -> tuple[list[Path], list[Path]]:
    """Where a program keeps its models now: the folders that the user has chosen, and its default ones."""
    if program == OLLAMA:
        return ollama_roots()
    if program == HUB_CACHE:
        usual = [Path.home() / ".cache" / "huggingface" / "hub"]
        return [root for root in [hub_cache()] if root not in usual], usual
    usual = [home / "models" for home in _lm_studio_homes()]
    return [root for root in lm_studio_folders() if root not in usual], usual


def has_moved(old: Path, new: Path) -> bool:
    """Whether a model is gone from `old`, and a program's store has it under the same name at `new`."""
    if os.path.lexists(old):
        return False
    roots = (root for program in (OLLAMA, LM_STUDIO, HUB_CACHE) for root in chain(*store_roots(program)))
    names = (new.relative_to(root).parts for root in roots if root in new.parents)
    return any(old.parts[-len(name) :] == name for name in names)


def newest_snapshot(repository: Path) -> Path | None:
    """The snapshot of a cached repository's main branch, or else its most recently downloaded snapshot."""
    with suppress(OSError, UnicodeDecodeError):
        revision = (repository / "refs" / "main").read_text(encoding="utf-8").strip()
        if (main := repository / "snapshots" / revision).is_dir():
            return main
    return max(_directories(repository / "snapshots"), key=lambda path: path.stat().st_mtime, default=None)


def _of_ollama() -> Iterator[FoundModel]:
    models = [model for model in ollama_models() if model.layers]  # models hosted in Ollama's cloud have no layers
    names_per_id = Counter(map(ollama_id, {model.name for model in models}))
    for model in models:
        if model_id := ollama_id(model.name):
            if names_per_id[model_id] > 1:  # names such as `clerk:7b` and `clerk-7b` would get the same id
                model_id = ModelId(f"{model_id[:96]}_{digest_hex(model.name.encode(), length_bytes=3)}")
            size_bytes = sum(layer.size_bytes for layer in model.layers)
            yield FoundModel(model.name, model_id, OLLAMA, model.manifest, size_bytes, model.problem)


def _lm_studio_homes() -> list[Path]:
    homes = [Path.home() / ".lmstudio", Path.home() / ".cache" / "lm-studio"]
    with suppress(OSError, UnicodeDecodeError):
        homes.insert(0, Path((Path.home() / ".lmstudio-home-pointer").read_text(encoding="utf-8-sig").strip()))
    return homes


def lm_studio_folders() -> Iterator[Path]:
    """The folders in which LM Studio may keep its models."""
    for home in _lm_studio_homes():
        with suppress(MeshinferError, OSError):
            if isinstance(chosen := read_json(home / "settings.json").get("downloadsFolder"), str):
                yield Path(chosen).expanduser()
        yield home / "models"


def _of_lm_studio(wanted: Collection[str] | None = None) -> Iterator[FoundModel]:
    for owner in (each for root in lm_studio_folders() for each in _directories(root)):
        for directory in _directories(owner):
            if _may_hold(owner.name, directory.name, directory, wanted):
                yield from _in_repository(owner.name, directory.name, directory, LM_STUDIO)


def _of_hub_cache(wanted: Collection[str] | None) -> Iterator[FoundModel]:
    for directory in _directories(hub_cache()):
        kind, _, repository = directory.name.partition("--")
        owner, _, name = repository.rpartition("--")  # the oldest repositories have no owner
        snapshot = kind == "models" and name and _has_owner(owner, wanted) and newest_snapshot(directory)
        if snapshot and _may_hold(owner, name, snapshot, wanted):
            yield from _in_repository(owner, name, snapshot, HUB_CACHE)


def _has_owner(owner: str, wanted: Collection[str] | None) -> bool:
    return wanted is None or any(each.startswith(id_part(owner).casefold()) for each in wanted)


def _may_hold(owner: str, name: str, directory: Path, wanted: Collection[str] | None) -> bool:
    """Whether a repository may contain a model with one of the lower-case `wanted` names.

    This pre-filter avoids reading the whole repository, which takes 2 ms. It relies on a model's id beginning with the
    name of its repository or GGUF file.
    """
    if wanted is None:
        return True
    if not _has_owner(owner, wanted):
        return False
    files = (name_of_whole(Path(path)) for entry in entries_of(directory) for path in (entry, *entries_of(entry)))
    stems = (id_part(each)[:_COMPARED_CHARS].rstrip("-").casefold() for each in chain([name], files))
    return any(each.rpartition("/")[2].startswith(stem) for stem in stems for each in wanted)


def _in_repository(owner: str, name: str, directory: Path, program: str) -> list[FoundModel]:
    """The language models in a repository's directory. Other kinds of model and stray files are ignored."""
    found: list[FoundModel] = []
    with suppress(MeshinferError, OSError):
        model_id = _id_of(owner, name)
        with suppress(MeshinferError):
            names = [path.name for path in directory.iterdir() if path.is_file()]
            check_names([*names, *compatible_paths(directory)], name)
            check_config(config := read_json(directory / CONFIG), name, names=names, trusts_code=True, runs_here=False)
            if any(each in str(config.get("architectures")) for each in _DRAFTERS):
                return []
            size_bytes = sum(path.stat().st_size for path in named_files(directory))
            is_whole = not missing_shards([each for each in names if is_weights(each)]) or "model.safetensors" in names
            problem = "" if is_whole else "its download is incomplete"
            return [FoundModel(model_id, model_id, program, directory, size_bytes, problem)]
        files = [file for place in (directory, *_directories(directory)) for file in gguf_models_in(place)]
        owns = {file: file.relative_to(directory).with_suffix(".gguf").as_posix() for file in files}
        kinds = {
            file: quantisation_of(own)
            for file, own in owns.items()
            if is_model(own) and not (may_be_companion(name, own, owns.values()) and _is_companion(file, _stamp(file)))
        }
        for file, kind in kinds.items():
            with suppress(MeshinferError):  # skip a model with missing shards
                size_bytes = sum(part.stat().st_size for part in gguf_parts(file))
                if kind and owner and list(kinds.values()).count(kind) == 1:
                    called, own_id = f"{model_id}:{kind}", parse_model_id(with_tag(model_id, kind))
                else:
                    called = own_id = model_id if len(kinds) == 1 else _id_of(owner, name_of_whole(file))
                found.append(FoundModel(called, own_id, program, file, size_bytes))
    return found


def _stamp(file: Path) -> tuple[int, int]:
    status = file.stat()
    return status.st_size, status.st_mtime_ns


@lru_cache(maxsize=1024)
def _is_companion(file: Path, _stamp: tuple[int, int]) -> bool:
    return is_companion_file(file)


def _id_of(owner: str, name: str) -> ModelId:
    return parse_model_id(f"{id_part(owner)}/{id_part(name)}".removeprefix("/"))


def _directories(root: Path) -> list[Path]:
    try:
        return sorted(path for path in root.iterdir() if not path.name.startswith(".") and path.is_dir())
    except OSError:
        return []
