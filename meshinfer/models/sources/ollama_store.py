"""Reads Ollama's store of models, and never changes it.

    ROOT/manifests/HOST/NAMESPACE/NAME/TAG       JSON: the layers of a model, each with a media type and a digest
    ROOT/manifests-v2/HOST/NAMESPACE/NAME/TAG    the same since Ollama 0.40, usually a link to a blob. It takes precedence
    ROOT/blobs/sha256-HEX                        a layer: the GGUF file, a system prompt, parameters, an adapter, …

A manifest may instead list one manifest for each of Ollama's engines. A model moves between `manifests` and
`manifests-v2` when it is pulled again, so its name identifies it, not its path.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from urllib.parse import quote

import msgspec

from meshinfer.models.disk import paths_like
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.ollama_names import DEFAULT_HOSTS
from meshinfer.system.file_names import typed_path

_TREES = ("manifests-v2", "manifests")
_MEDIA_TYPE = "application/vnd.ollama.image."
_DIGEST = re.compile(r"sha256[:-]([0-9a-f]{64})")
_MAX_MANIFEST_BYTES = 1024 * 1024
_RUNNERS = {"llamacpp": 0, "ggml": 1}
"""Preference among the entries of a manifest list, lowest first. "ggml" uses Ollama's own dialect of GGUF."""
_INTERNAL = re.compile(r"llamacpp:[0-9a-f]{12,}")
"""Names under which Ollama keeps the files that it has converted for llama.cpp."""
_SERVICE_ROOTS = ("/usr/share/ollama/.ollama/models", "/var/lib/ollama/.ollama/models", "/var/lib/ollama/models",
                  "/var/lib/ollama", "/var/snap/ollama/common/models")  # fmt: skip
"""Where Ollama's Linux service stores models, if its own installer or a distribution set it up."""


@dataclass(frozen=True, slots=True)
class OllamaLayer:
    """One file of a model."""

    kind: str
    """The layer's type: `model`, `adapter`, `projector`, `template`, `system`, `params`, `messages`, `license`, …"""
    blob: Path
    size_bytes: int


@dataclass(frozen=True, slots=True)
class OllamaConfig:
    """The metadata in the config blob of an Ollama model."""

    model_family: str = ""
    model_type: str = ""
    """The number of weights, such as `8.2B`."""
    file_type: str = ""
    renderer: str = ""
    """The name of a chat template in Ollama's code."""


@dataclass(frozen=True, slots=True)
class OllamaModel:
    """A model in Ollama's store, as its manifest describes it."""

    manifest: Path
    name: str
    """The model's name, as `ollama list` shows it."""
    layers: tuple[OllamaLayer, ...]
    config_blob: Path | None = None

    @property
    def config(self) -> OllamaConfig:
        """Read the model's config with blocking I/O. An unreadable config gives empty fields."""
        return (self.config_blob and _decoded(self.config_blob, OllamaConfig)) or OllamaConfig()

    def blobs(self, kind: str) -> list[Path]:
        return [layer.blob for layer in self.layers if layer.kind == kind]

    def gguf_parts(self) -> list[Path]:
        """The model's GGUF files, ordered by the shard numbers in their headers. Raises CorruptModel or OSError."""
        if len(blobs := self.blobs("model")) == 1:
            return blobs
        return sorted(blobs, key=lambda blob: read_header(blob, vocabulary=False).metadata.get("split.no", 0))

    @property
    def problem(self) -> str:
        """Why the model cannot run here, according to its manifest. Empty if no reason is known."""
        if not self.blobs("model"):
            return "it is not stored in GGUF format"
        if self.blobs("adapter"):
            return "it has a LoRA adapter in GGUF format, which cannot be applied"
        return ""


class _Layer(msgspec.Struct, rename="camel"):
    media_type: str = ""
    digest: str = ""
    size: int = 0


class _Manifest(msgspec.Struct):
    """The JSON of a manifest, a manifest list or a list entry. An entry has layers or the digest of a manifest."""

    layers: list[_Layer] | None = None
    config: _Layer | None = None
    manifests: list[_Manifest] | None = None
    runner: str = ""
    digest: str = ""


def ollama_models() -> Iterator[OllamaModel]:
    """The models in all of Ollama's stores on this machine that this user can read."""
    for root in dict.fromkeys(chain(*ollama_roots())):
        yield from ollama_models_in(root)


def ollama_roots() -> tuple[list[Path], list[Path]]:
    """Ollama's model directories as (user-configured, default), each list in order of precedence."""
    named = typed_path(os.environ.get("OLLAMA_MODELS", ""))
    chosen = [Path(root).expanduser().absolute() for root in (_chosen_in_ollama_app(), named) if root]
    # The Linux service paths are not absolute on Windows, so they are skipped there. Any Windows user could create
    # them.
    services = filter(Path.is_absolute, map(Path, _SERVICE_ROOTS))
    return chosen, [Path("~/.ollama/models").expanduser().absolute(), *services]


def _chosen_in_ollama_app() -> str:
    """The "Model location" in the settings of Ollama's app for Windows; empty if there is none."""
    settings = Path(os.environ.get("LOCALAPPDATA", ""), "Ollama", "db.sqlite")
    if not (settings.is_absolute() and os.path.isfile(settings)):  # noqa: PTH113 - the method of `Path` may raise
        return ""
    import sqlite3  # noqa: PLC0415 - some builds of Python for Linux lack it

    address = f"file:{quote(str(settings))}?mode=ro"
    with suppress(sqlite3.Error), closing(sqlite3.connect(address, timeout=0.1, uri=True)) as database:
        for (folder,) in database.execute("SELECT models FROM settings LIMIT 1"):
            return folder if isinstance(folder, str) else ""
    return ""


def ollama_models_in(root: Path) -> list[OllamaModel]:
    """The models in one store."""
    paths: dict[str, Path] = {}
    for path in (each for tree in _TREES for each in paths_like(root, f"{tree}/*/*/*/*")):
        paths.setdefault(_name_at(path), path)
    named = (path for name, path in sorted(paths.items()) if not _INTERNAL.fullmatch(name))
    return [model for path in named if (model := read_ollama_manifest(path))]


def read_ollama_manifest(path: Path) -> OllamaModel | None:
    """The model of a manifest in a store; None if the file is something else, or cannot be read."""
    if (manifest := _decoded(path, _Manifest)) is None:
        return None
    for place in (path, path.resolve()):
        if len(place.parents) > 4 and place.parents[3].name in _TREES:
            root = place.parents[4]
            models = [_model(place, entry) for entry in _entries(manifest, root)]
            # Prefer an entry whose blobs exist, because Ollama downloads only the entry that it needs.
            usable = (each for each in models if not each.problem and all(map(os.path.exists, each.blobs("model"))))
            return next(usable, models[0] if models else None)
    return None


def present_manifest(earlier: Path) -> Path | None:
    """The current path of a manifest last seen at `earlier`. None if Ollama has removed the model.

    Raises:
        OSError: the store cannot be read, or has an unknown layout.
    """
    root, name = earlier.parents[4], _name_at(earlier)
    host, *rest = earlier.parts[-4:]
    hosts = DEFAULT_HOSTS if host in DEFAULT_HOSTS else (host, host.replace(":", "%3A"), host.replace("%3A", ":"))
    for path in (root.joinpath(tree, each, *rest) for tree in _TREES for each in hosts):
        with suppress(FileNotFoundError):
            path.lstat()  # lstat, because a dangling link means a damaged model, not a removed one
            return path
    if not _is_understood(root):
        raise OSError(f"{root} has an unknown layout, which may hold {name}")
    return None


def _is_understood(root: Path) -> bool:
    """Whether the store's layout is known well enough to conclude that a missing model was removed.

    The store must have a known manifest tree. If it also has unknown entries, known manifests must account for every
    blob.
    """
    entries = [path for path in root.iterdir() if not path.name.startswith(".")]
    if not (trees := [path for path in entries if path.name in _TREES]):
        return False

    def fail(error: OSError) -> None:
        raise error

    walks = (each for tree in trees for each in os.walk(tree, onerror=fail, followlinks=True))
    files = [Path(folder, name) for folder, _, names in walks for name in names if not name.startswith(".")]
    known = [file for file in files if file.parents[3] in trees and read_ollama_manifest(file)]
    if len(known) == len(files) and all(path.name in (*_TREES, "blobs") for path in entries):
        return True
    # Find each manifest's own blob by hashing its content: without symbolic links, as on Windows, the manifest is a
    # copy of that blob.
    used = {f"sha256-{hashlib.sha256(file.read_bytes()).hexdigest()}" for file in known}
    for top in filter(None, (_decoded(file, _Manifest) for file in known)):
        listed = [*(top.manifests or ()), *_entries(top, root)]
        parts = [*listed, *(layer for each in listed for layer in (*(each.layers or ()), each.config) if layer)]
        used |= {part.digest.replace(":", "-") for part in parts}
    return all(blob.name in used for blob in (root / "blobs").iterdir() if _DIGEST.fullmatch(blob.name))


def _name_at(path: Path) -> str:
    host, *rest = path.parts[-4:-1]
    name = "/".join(rest).removeprefix("library/") if host in DEFAULT_HOSTS else "/".join((host, *rest))
    return f"{name.replace('%3A', ':')}:{path.name}"


def _entries(manifest: _Manifest, root: Path) -> list[_Manifest]:
    """Expand a manifest or manifest list into the manifests available on disk, the preferred engine's first."""
    listed = sorted(manifest.manifests or [manifest], key=lambda entry: _RUNNERS.get(entry.runner, len(_RUNNERS)))
    found = (_decoded(blob, _Manifest) if not it.layers and (blob := _blob(root, it.digest)) else it for it in listed)
    return [each for each in found if each and each.layers is not None]


def _model(path: Path, manifest: _Manifest) -> OllamaModel:
    root = path.parents[4]
    layers = tuple(
        OllamaLayer(layer.media_type.removeprefix(_MEDIA_TYPE), blob, layer.size)
        for layer in manifest.layers or ()
        if (blob := _blob(root, layer.digest))
    )
    return OllamaModel(path, _name_at(path), layers, _blob(root, manifest.config.digest) if manifest.config else None)


def _blob(root: Path, digest: str) -> Path | None:
    return root / "blobs" / f"sha256-{found[1]}" if (found := _DIGEST.fullmatch(digest)) else None


def _decoded[Decoded](path: Path, kind: type[Decoded]) -> Decoded | None:
    try:
        if not path.is_file() or path.stat().st_size > _MAX_MANIFEST_BYTES:
            return None
        return msgspec.json.decode(path.read_bytes().removeprefix(b"\xef\xbb\xbf"), type=kind)
    except OSError, ValueError, RecursionError, msgspec.DecodeError:
        return None
