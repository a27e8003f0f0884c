"""Reads Ollama's store. Nothing in it is ever changed.

ROOT/manifests/HOST/NAMESPACE/NAME/TAG    JSON: the layers of a model, each with a media type and a digest
ROOT/blobs/sha256-HEX                     a layer: the GGUF file, a system prompt, parameters, an adapter, …
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from meshinfer.models.disk import paths_like

_MEDIA_TYPE = "application/vnd.ollama.image."
_DIGEST = re.compile(r"sha256[:-]([0-9a-f]{64})")
_MAX_MANIFEST_BYTES = 1024 * 1024
_SERVICE_ROOTS = ("/usr/share/ollama/.ollama/models", "/var/lib/ollama/.ollama/models", "/var/lib/ollama/models",
                  "/var/lib/ollama", "/var/snap/ollama/common/models")  # fmt: skip
"""The stores of the Linux service: that of Ollama's installer, and those of distributions."""


@dataclass(frozen=True, slots=True)
class OllamaLayer:
    """One file of a model."""

    kind: str
    """`model`, `adapter`, `projector`, `template`, `system`, `params`, `messages`, `license`, …"""
    blob: Path
    size_bytes: int


@dataclass(frozen=True, slots=True)
class OllamaModel:
    """A manifest."""

    manifest: Path
    name: str
    """As `ollama list` shows it."""
    layers: tuple[OllamaLayer, ...]

    def blobs(self, kind: str) -> list[Path]:
        return [layer.blob for layer in self.layers if layer.kind == kind]

    @property
    def problem(self) -> str:
        """Why it cannot run here, according to the manifest; empty if no reason is known."""
        if len(self.blobs("model")) != 1:
            return "it is not stored as one GGUF file"
        if self.blobs("adapter"):
            return "it has a LoRA adapter in GGUF format, which cannot be applied"
        return ""


class _Layer(msgspec.Struct, rename="camel"):
    media_type: str
    digest: str
    size: int = 0


class _Manifest(msgspec.Struct):
    layers: list[_Layer]


def ollama_models() -> Iterator[OllamaModel]:
    """The models in all of Ollama's stores on this machine that this user can read."""
    for root in filter(None, (os.environ.get("OLLAMA_MODELS"), "~/.ollama/models", *_SERVICE_ROOTS)):
        yield from models_in(Path(root).expanduser().absolute())


def models_in(root: Path) -> list[OllamaModel]:
    """The models in one store."""
    return [model for path in paths_like(root, "manifests/*/*/*/*") if (model := read_manifest(path))]


def read_manifest(path: Path) -> OllamaModel | None:
    """The model of a manifest in a store; None if the file is something else, or cannot be read."""
    try:
        if not path.is_file() or path.stat().st_size > _MAX_MANIFEST_BYTES:
            return None
        manifest = msgspec.json.decode(path.read_bytes().removeprefix(b"\xef\xbb\xbf"), type=_Manifest)
    except (OSError, ValueError, RecursionError, msgspec.DecodeError):
        return None
    for place in (path, path.resolve()):
        if len(place.parents) > 4 and place.parents[3].name == "manifests":
            layers = tuple(
                OllamaLayer(
                    layer.media_type.removeprefix(_MEDIA_TYPE),
                    place.parents[4] / "blobs" / f"sha256-{digest[1]}",
                    layer.size,
                )
                for layer in manifest.layers
                if (digest := _DIGEST.fullmatch(layer.digest))
            )
            name = "/".join(place.parts[-4:-1]).removeprefix("registry.ollama.ai/").removeprefix("library/")
            return OllamaModel(place, f"{name}:{place.name}", layers)
    return None
