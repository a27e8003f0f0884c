"""The staging directory of a model that is being pulled, with the state needed to resume the pull.

An interrupted pull is resumed by the next attempt. If the source or its revision has changed meanwhile, only weight
files with an unchanged SHA-256 are reused, so that two versions are never mixed.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.models.digests import verify_download
from meshinfer.models.disk import directory_name
from meshinfer.models.formats import own_code
from meshinfer.models.formats.filenames import stored_name
from meshinfer.models.formats.runnable import check_model, model_files, named_files
from meshinfer.models.manifest import Provenance
from meshinfer.models.progress import ProgressObserver
from meshinfer.system.files import is_link, link, move, read_state, remove, remove_tree, write_atomically
from meshinfer.wire.messages import ModelFile

_HUB = "hub"
_STATE = "state"
_AUTOMATIC = "automatic"
_WEIGHTS = "weights"
"""Name of the JSON file that maps each weight file being downloaded to its SHA-256."""
_EARLIER = "earlier"
"""A directory in `scratch` with the weights of earlier revisions, whole or partial, each named by its SHA-256."""
_NOTE = "source"
"""A file in the directory of an unfinished model. It contains the model id, a line feed and the source."""


@dataclass(frozen=True, slots=True)
class PartialModel:
    """The directory of an unfinished model. Only the holder of the model's lock may use it."""

    model_id: ModelId
    root: Path
    trusts_code: bool = False
    """Whether the operator has allowed, for this pull, the model's own code to run on this node."""
    provenance: Provenance = field(default_factory=Provenance)
    replaces: bool = False
    """Whether the model takes the place of a stored version."""
    reusable: Mapping[str, tuple[Path, str]] = field(default_factory=dict[str, tuple[Path, str]], compare=False)
    """Path and SHA-256 of each intact file of the stored version, by file name."""
    template_notes: list[str] = field(default_factory=list[str], compare=False)
    """Warnings that the GGUF file has no chat template. They are removed from `notes` if one is found elsewhere."""
    notes: list[str] = field(default_factory=list[str], compare=False)
    """Messages about the model for the user. Sources add them."""
    mesh_extras: Collection[str] = ()
    """The extras installed in the mesh. A GGUF model that needs one of them is stored even if this node lacks it."""
    mesh_memory_bytes: int = 0
    """The mesh's total memory, above which a model is refused.

    0 (no limit) unless the model is to run after the pull.
    """
    only_describes: bool = False
    """Whether the model is not going to be stored, so that the headers of its weights are enough."""
    checks_headers: bool = False
    """Whether the engine describes safetensors from their headers before they are downloaded."""

    @classmethod
    def found_in(cls, root: Path) -> PartialModel | None:
        """The model that a pull has begun in this directory, if any."""
        model_id = ModelId(_read_note(root)[0])
        return cls(model_id, root) if model_id and directory_name(model_id) == root.name else None

    @property
    def is_automatic(self) -> bool:
        """Whether the latest attempt was started automatically rather than by a user's pull."""
        return (self.root / _AUTOMATIC).exists()

    @property
    def files(self) -> Path:
        """The directory that becomes the model's directory."""
        return self.root / "files"

    @property
    def scratch(self) -> Path:
        """Temporary files of the source. They are kept for the next attempt and deleted when the model is published."""
        return self.root / "scratch"

    @property
    def source(self) -> str:
        """The source that this pull reads from, as recorded by `begin`; empty until `begin` is called."""
        return _read_note(self.root)[1]

    @property
    def hub(self) -> str:
        """The address of the hub or mirror that this pull downloads from; empty for other sources."""
        note = self.root / _HUB
        return note.read_text(encoding="utf-8") if note.exists() else ""

    def begin(self, source: str, hub: str = "") -> None:
        """Continue an earlier attempt from the same source, or start again. A changed hub source keeps its weights."""
        state = self.root / _STATE
        has_changed = state.exists() and state.read_text(encoding="utf-8") != self.provenance.state
        if _read_note(self.root) != (self.model_id, source) or has_changed:
            if hub and self.hub:
                self._keep_only_weights()
            else:
                remove_tree(self.root)
                self.root.mkdir(parents=True)
            (self.root / _NOTE).write_bytes(f"{self.model_id}\n{source}".encode())
            if self.provenance.state:
                state.write_text(self.provenance.state, encoding="utf-8")
        if self.provenance.is_automatic:
            (self.root / _AUTOMATIC).touch()
        else:
            remove(self.root / _AUTOMATIC)
        remove(self.root / _HUB)
        if hub:
            (self.root / _HUB).write_text(hub, encoding="utf-8")
        self.files.mkdir(exist_ok=True)
        self.scratch.mkdir(exist_ok=True)
        remove(self.files / own_code.DECISION)  # discard an earlier attempt's decision to trust the code

    def partial_file(self, name: str) -> Path:
        """The temporary path of a file until its download is complete."""
        return self.scratch / f"{name}.part"

    def expect_weights(self, digests: Mapping[str, str]) -> None:
        """Record the SHA-256 of each weight file, and reuse an earlier revision's downloads with the same digest."""
        if not (digests and self.hub):
            return
        known = {name: digest for name, digest in digests.items() if digest.isalnum()}
        write_atomically(self.root / _WEIGHTS, json.dumps(known).encode())
        for name, digest in known.items():
            with suppress(FileNotFoundError):
                move(self.scratch / _EARLIER / digest, self.partial_file(name))
        remove_tree(self.scratch / _EARLIER, ignore_errors=True)

    def _keep_only_weights(self) -> None:
        earlier = self.scratch / _EARLIER
        with suppress(FileNotFoundError, ValueError):
            for name, digest in (read_state(self.root / _WEIGHTS, dict[str, str]) or {}).items():
                for path in filter(Path.is_file, (self.partial_file(name), self.files / name)):
                    earlier.mkdir(exist_ok=True)
                    move(path, earlier / digest)
        _delete_others(
            self.root, {_NOTE, _HUB, *(path.relative_to(self.root).as_posix() for path in earlier.glob("*"))}
        )

    def reuse(self, name: str, sha256: str) -> bool:
        """Link or copy a file from the stored version if its digest matches. Returns whether the file was reused."""
        stored, known = self.reusable.get(name, (None, ""))
        if stored is None or known != sha256:
            return False
        target = self.files / name
        target.parent.mkdir(exist_ok=True)
        remove(target)
        if not link(stored, target):
            move(Path(shutil.copyfile(stored, self.scratch / "reused")), target)
        return True

    def record_trust(self) -> None:
        """Record that the downloaded code is trusted, if the operator allowed it for this pull."""
        if self.trusts_code:
            own_code.trust_code(self.files)

    def finish(self, promised: Mapping[str, str], watch: ProgressObserver, *, as_listed: bool) -> list[ModelFile]:
        """Verify and list the model's files, and delete all others. See `ModelStore.publish`."""
        files: list[ModelFile] = []
        for path in named_files(self.files):
            name = stored_name(path)
            found = verify_download(path, f"{name} of {self.model_id}", promised.get(name), watch)
            files.append(ModelFile(name, path.stat().st_size, found))
        if not as_listed:
            belonging = {stored_name(path) for path in model_files(self.files)}
            files = [file for file in files if file.name in belonging]
        _delete_others(self.files, {file.name for file in files})
        self.record_trust()
        check_model(self.files, trusts_code=self.trusts_code or as_listed)
        return files

    def discard(self) -> None:
        """Delete everything, so that the next attempt starts from the beginning."""
        remove_tree(self.root, ignore_errors=True)


def _delete_others(directory: Path, names: Collection[str]) -> None:
    """Delete everything below `directory` except the files with these names."""
    for path in sorted(directory.rglob("*"), reverse=True):  # contents before their directory
        if path.is_dir() and not is_link(path):
            if not any(path.iterdir()):
                remove_tree(path)
        elif path.relative_to(directory).as_posix() not in names:
            remove(path)


def _read_note(root: Path) -> tuple[str, str]:
    """The id and source of an unfinished model; both empty if there is none."""
    try:
        model_id, _, source = (root / _NOTE).read_text(encoding="utf-8").partition("\n")
    except OSError, UnicodeDecodeError:
        return "", ""
    return model_id, source
