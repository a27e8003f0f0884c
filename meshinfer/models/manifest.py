"""The manifest of a stored model, `meshinfer.json`: its files with sizes and digests, and its model card.

The manifest is written last, so it exists only if all files were verified. Nodes send its content to their peers
(`ModelInfo`). What a peer sends is checked here too: it may be wrong or malicious, and its file names become paths.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from meshinfer.base.bounds import between, sized
from meshinfer.base.errors import CorruptModel, ProtocolError
from meshinfer.base.ids import ModelId, digest_hex, parse_model_id
from meshinfer.migrations.renamed_fields import upgraded_manifest
from meshinfer.models.formats.filenames import (
    CONFIG,
    PROJECTOR,
    TOKENIZER,
    is_gguf_weights,
    is_model_file,
    is_stored_weights,
    is_text_file,
)
from meshinfer.models.formats.own_code import is_code
from meshinfer.wire.messages import ModelFile, ModelInfo

FORMAT = 1
GGUF_FORMAT = 2
"""Manifest format number of models with GGUF files."""
MAX_TEXT_BYTES = 256 * 1024 * 1024
"""Limit for all text files of a model together. The largest tokenizers have 40 MB."""

FOR_SEAT, FOR_ADAPTER = "seat", "adapter"

_SHA256 = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class FollowedSource:
    """The location and recorded state of a model in another program's store."""

    program: str
    root: str
    """A directory that exists as long as the store does."""
    path: str
    state: str
    root_inode: int = field(default=0, compare=False)
    """Inode of `root`, or 0 if unknown.

    A changed inode shows that the other program created a new, empty store while the real store's disk was
    disconnected.
    """


@dataclass(frozen=True, slots=True)
class Provenance:
    """Why a model is stored, and the data by which a later pull detects that the source has changed."""

    origin: str = ""
    """An absolute path, or a repository of the hub."""
    state: str = ""
    """The source's fingerprint at the time of the pull (`ChangingSource.fingerprint`), used to detect changes."""
    base: str = ""
    """The base model of an adapter, if the user named it."""
    base_id: str = ""
    """The stored model whose weights an adapter shares."""
    reason: str = ""
    """Why the model was fetched automatically: to run a seat (FOR_SEAT), or as an adapter's base (FOR_ADAPTER).

    Empty if a user or an earlier release pulled it.
    """
    follows: FollowedSource | None = None
    """The model's source in another program's store, if it was imported from there without a pull."""

    @property
    def is_automatic(self) -> bool:
        """Whether this copy was stored without a user's pull, so that `rm` on another node deletes it too."""
        return self.reason == FOR_SEAT or self.follows is not None


@dataclass(frozen=True, slots=True)
class Manifest:
    """A complete, verified model."""

    format: Annotated[int, between(1, GGUF_FORMAT)]
    made_by: Annotated[str, sized(1, 64)]
    """The version of meshinfer that wrote this manifest."""
    source: Annotated[str, sized(1, 4096)]
    """The source of the model, with its revision if there is one."""
    info: ModelInfo
    hub: Annotated[str, sized(0, 2048)] = ""
    """Address of the hub or mirror that has these weight files; empty if none is known."""
    provenance: Provenance = Provenance()

    @property
    def origin(self) -> str:
        """The path or the hub repository to check for a newer version; empty if none is known."""
        kind, _, place = self.source.partition(" ")
        of_earlier_release = {"directory": place, "gguf": place.rpartition(" of ")[0], "hub": place.rpartition("@")[0]}
        return self.provenance.origin or of_earlier_release.get(kind, self.info.repository.rpartition("@")[0])

    @property
    def keeps_name(self) -> bool:
        """Whether the model was renamed after an id clash, but this node still resolves the original id to it.

        False if this node copied the model from a peer under the new id (see `models.lineage`).
        """
        model_id, lineage = self.info.card.model_id, self.info.lineage
        return bool(lineage) and model_id.endswith(f"-{lineage}") and not self.source.startswith(f"peer {model_id} ")

    @property
    def hub_source(self) -> str:
        """`ADDRESS owner/name@revision` if a hub has these weight files, otherwise empty."""
        kind, _, name = self.source.partition(" ")
        return f"{self.hub} {name}" if kind == "hub" and self.hub else ""

    @property
    def digests(self) -> set[str]:
        return {file.sha256 for file in self.info.files}

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.info.files)


def encode_manifest(manifest: Manifest) -> bytes:
    return msgspec.json.format(msgspec.json.encode(manifest), indent=1)


def decode_manifest(text: bytes, where: str) -> Manifest:
    """Parse a manifest.

    Raises:
        CorruptModel: `text` is not a manifest, or its content is invalid.
    """
    try:
        manifest = msgspec.convert(upgraded_manifest(msgspec.json.decode(text)), Manifest)
        check_info(manifest.info, manifest.info.card.model_id)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError, ProtocolError) as error:
        raise CorruptModel(
            f"the manifest in {where} is damaged: {error}", do=f"delete {where} and pull the model again"
        ) from error
    return manifest


def check_info(info: ModelInfo, model_id: ModelId) -> None:
    """Check the description of a model that came from a peer or from disk.

    Raises:
        ProtocolError: it describes another model, has an invalid, duplicate or missing file, an invalid digest, or too
            many bytes of text files.
    """
    if info.card.model_id != model_id:
        raise ProtocolError(f"the description of model {info.card.model_id!r:.200}", expected=f"that of {model_id!r}")
    parse_model_id(info.card.model_id)
    names = [file.name for file in info.files]
    for file in info.files:
        if not (is_model_file(file.name) or is_gguf_weights(file.name) or is_code(file.name)):
            raise ProtocolError(f"{file.name!r} among the files of {model_id}", expected="a plain name of a model file")
        if not _SHA256.fullmatch(file.sha256):
            raise ProtocolError(f"{file.sha256!r} as the sha256 of {file.name}", expected="64 hex digits")
    # Case is ignored because `A.json` and `a.json` are the same file on a Mac's disk.
    if len({name.casefold() for name in names}) != len(names):
        raise ProtocolError(f"a file listed twice for {model_id}", expected="each once")
    if CONFIG not in names or TOKENIZER not in names or not any(is_stored_weights(name) for name in names):
        raise ProtocolError(f"the files {names[:8]} for {model_id}", expected=f"{CONFIG}, {TOKENIZER} and weights")
    text_bytes = sum(file.size_bytes for file in text_files(info))
    if text_bytes > MAX_TEXT_BYTES:
        raise ProtocolError(f"{text_bytes} bytes of text files for {model_id}", expected=f"at most {MAX_TEXT_BYTES}")


def files_digest(files: Iterable[ModelFile]) -> str:
    """A 16-digit hex digest of all of a model's files. The model card's digest covers only config and weights."""
    return digest_hex(*sorted(f"{file.name} {file.sha256}".encode() for file in files), length_bytes=8)


def has_code(info: ModelInfo) -> bool:
    """Whether the model comes with its own code. Such a model has no index of pieces."""
    return any(is_code(file.name) for file in info.files)


def has_gguf(info: ModelInfo) -> bool:
    """Whether the model's weights are stored as GGUF. False for a GGUF model that an earlier release converted."""
    return any(is_gguf_weights(file.name) for file in info.files)


def has_projector(info: ModelInfo) -> bool:
    return any(file.name == PROJECTOR for file in info.files)


def text_files(info: ModelInfo) -> tuple[ModelFile, ...]:
    """The files that an origin needs: tokenizer, templates and configs."""
    return tuple(file for file in info.files if is_text_file(file.name))
