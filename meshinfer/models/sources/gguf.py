"""Pulls a model from a GGUF file or its shards, storing them unchanged with any projector and MTP head.

Config, tokenizer and chat template are derived from the header, before any weights are copied or downloaded. A Jinja
template beside a local file replaces the header's.
"""

from __future__ import annotations

import codecs
import filecmp
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel, NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes
from meshinfer.models import engine_jobs
from meshinfer.models.catalogue import instead_of
from meshinfer.models.formats.extras import require_extra
from meshinfer.models.formats.filenames import JINJA_FILE, MTP_HEAD, PROJECTOR
from meshinfer.models.formats.gguf import (
    gguf_parts,
    name_of_whole,
    read_header,
    read_model_header,
    stored_gguf_names,
)
from meshinfer.models.formats.gguf_mtp import lacks_head, with_separate_head
from meshinfer.models.formats.projector import Projector, chosen_projector, other_models
from meshinfer.models.manifest import Manifest
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.local_files import blob_digest, make_plain, state_of, take_file
from meshinfer.models.sources.ollama_store import ollama_models_in
from meshinfer.models.sources.quantisations import chosen_head, models_among, typed_name
from meshinfer.system.file_names import is_absolute
from meshinfer.system.files import is_readable, remove, remove_tree

_SETTINGS = ("chat_template.json", "tokenizer_config.json", "generation_config.json")


@dataclass(frozen=True, slots=True)
class GgufSource:
    """A source that imports a local GGUF file under the id `model_id`."""

    model_id: ModelId
    file: Path
    """Absolute path of the GGUF file."""

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """A value that changes when the GGUF file or a companion file changes. See `ChangingSource`."""
        del watch
        version = self._version()
        texts = texts_beside(self.file)
        # Release 0.2.0 stored an empty fingerprint, and recorded the file's size and time in `source`. If those still
        # match, return an empty fingerprint too, so that the model is seen as unchanged.
        if held and not (held.provenance.state or texts) and held.source.endswith(version):
            return ""
        companions = filter(None, [_projector_beside(self.file), _head_beside(self.file)])
        return state_of([*gguf_parts(self.file), *companions, *texts])

    def _version(self) -> str:
        if not self.file.is_file():
            raise BadInput(f"there is no file {self.file}", expected="a GGUF file")
        status = self.file.stat()
        return f" of {status.st_size} bytes, {status.st_mtime_ns}"

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Put the GGUF model into `staging`. Raises the errors of `take_gguf`, or BadInput if the file is missing."""
        staging.begin(f"gguf {self.file}{self._version()}")
        promised = take_gguf(
            gguf_parts(self.file), staging, watch, _projector_beside(self.file), _head_beside(self.file)
        )
        _take_template(self.file, staging, watch)
        return promised


def _names_beside(file: Path) -> list[str]:
    try:
        return sorted(path.name for path in file.parent.iterdir() if path.is_file() and is_readable(path))
    except OSError:
        return []


def _projector_beside(file: Path) -> Path | None:
    if file.name.startswith("sha256-"):  # Ollama names blobs by digest, so the projector is found through the manifests
        models = (each for each in ollama_models_in(file.parent.parent) if each.blobs("model") == [file])
        return next((blob for each in models for blob in each.blobs("projector") if blob.exists()), None)
    names = _names_beside(file)
    name = chosen_projector(names, file.name, others=models_among(names))
    return file.with_name(name) if name else None


def _head_beside(file: Path) -> Path | None:
    names = _names_beside(file)
    names += (f"MTP/{name}" for name in _names_beside(file.parent / "MTP" / file.name))
    name = chosen_head(names, file.name, others=models_among(names))
    return file.parent / name if name else None


def texts_beside(file: Path) -> list[Path]:
    """The templates and settings in a GGUF file's folder, which a user may expect to apply."""
    return [file.with_name(name) for name in _names_beside(file) if name in _SETTINGS or ".jinja" in name.casefold()]


def _take_template(file: Path, staging: PartialModel, watch: ProgressObserver) -> None:
    """Apply a chat template found beside the GGUF file, and add a note about unused text files.

    `NAME.jinja` is preferred. `chat_template.jinja` applies only if the folder has no other model.
    """
    names, own = _names_beside(file), f"{name_of_whole(file)}.jinja"
    is_alone = not other_models(file.name, models_among(names))
    # Normalise the names: Notepad adds `.txt`, and Windows and macOS ignore case.
    texts = {path.name.casefold().removesuffix(".txt"): path for path in texts_beside(file)}
    template = texts.pop(own.casefold(), None) or (texts.pop(JINJA_FILE, None) if is_alone else None)
    if template and not template.read_bytes().removeprefix(codecs.BOM_UTF8).strip():
        staging.notes.append(f"Not used: {template.name}, which is empty.")
    elif template:
        take_file(template, JINJA_FILE, staging, watch)
        make_plain(staging.files / JINJA_FILE)
        try:
            engine_jobs.check_template(staging.files / JINJA_FILE, watch)
        except BadInput as error:
            raise BadInput(f"{template}: {error.what}", do="correct or remove the file") from error
        staging.notes[:] = [note for note in staging.notes if note not in staging.template_notes]
        staging.notes.append(f"The chat template is {template.name}, instead of the GGUF file's.")
    derived = {path.name: path for path in staging.files.iterdir() if path.name in _SETTINGS}
    unused = [
        path.name
        for name, path in texts.items()
        if (is_alone or name == JINJA_FILE)
        and not (name in derived and filecmp.cmp(path, derived[name], shallow=False))
    ]
    if unused:
        hint = "" if template else f" To replace the GGUF file's chat template, save one as {own}."
        staging.notes.append(f"Not used: {', '.join(unused[:5])}.{hint}")


def take_gguf(
    parts: Sequence[Path],
    staging: PartialModel,
    watch: ProgressObserver,
    projector: Path | None,
    head: Path | None = None,
) -> dict[str, str]:
    """Put a model's GGUF files into `staging`. Returns the SHA-256 of each blob that is named by its digest.

    Raises as `derive_files`, or NoRoom if the disk has too little space for a copy.
    """
    try:
        derive_files(parts, staging, watch)
    except BadInput as error:
        kind, _, name = staging.source.partition(" ")
        if kind != "ollama" or error.reason != "unsupported_file":
            raise
        header = read_model_header(parts, vocabulary=False)
        do = instead_of(name, header.architecture, header.tensor_bytes())
        raise BadInput(error.what.replace(parts[0].name, f"Ollama's {name}", 1), do=do, reason=error.reason) from error
    names = dict(zip(parts, stored_gguf_names(len(parts)), strict=True))
    if projector and accepts_projector(parts[0], projector, staging, projector.name if projector.suffix else ""):
        names[projector] = PROJECTOR
    if head and accepts_head(parts, head, staging, head.name):
        names[head] = MTP_HEAD
    for part, name in names.items():
        take_file(part, name, staging, watch)
    return {name: digest for part, name in names.items() if (digest := blob_digest(part))}


def accepts_projector(model: Path, projector: Path, staging: PartialModel, name: str) -> bool:
    """Whether the model can use this projector, judged by their headers. If not, add a note with the reason.

    `name` is the projector's name in that note.
    """
    try:
        refusal = Projector(read_header(projector)).refusal(read_header(model, vocabulary=False))
    except CorruptModel, OSError:
        refusal = "is damaged or incomplete"
    if refusal:
        staging.notes.append(f"The model takes no images: {name or 'its projector'} {refusal}.")
        remove(staging.files / PROJECTOR)
    return not refusal


def accepts_head(parts: Sequence[Path], head: Path, staging: PartialModel, name: str) -> bool:
    """Whether the model can use this separate MTP head. If not, add a note, unless the model needs no head."""
    model = read_model_header(parts, vocabulary=False)
    try:
        if with_separate_head(model, read_header(head, vocabulary=False)):
            return True
        refusal = "does not match the model"
    except CorruptModel, OSError:
        refusal = "is damaged or incomplete"
    if lacks_head(model):
        staging.notes.append(f"The MTP head {name} is not used: it {refusal}.")
    remove(staging.files / MTP_HEAD)
    return False


def derive_files(parts: Sequence[Path], staging: PartialModel, watch: ProgressObserver, *, runs: bool = True) -> None:
    """Check the GGUF headers, and derive config, tokenizer and template into `staging`. Reads no tensors.

    Raises:
        CorruptModel: a file is truncated or not in GGUF format, or a shard is missing.
        BadInput: no engine runs the model.
        NoRoom: its weights are larger than `staging.mesh_memory_bytes`.
        MissingExtra: `runs` is true, and no known node has the extra that the model needs.
    """
    header = read_model_header(parts, vocabulary=False)  # detects damage before a child process is started
    weights = stored_gguf_names(len(parts))
    # Remove leftovers of an earlier attempt, such as an older release's converted files.
    for left in staging.files.iterdir():
        if left.name not in (*weights, PROJECTOR, MTP_HEAD):
            remove_tree(left) if left.is_dir() else remove(left)
    derived = engine_jobs.derive_from_gguf(parts, staging.files, watch)
    require_memory(derived.weight_bytes, staging, may_use_disk=bool(header.get("expert_count")))
    if runs and derived.extra not in staging.mesh_extras:
        require_extra(derived.extra, typed_name(staging.model_id))
    staging.notes.extend(derived.notes)
    staging.template_notes.extend(derived.template_notes)


def require_memory(weight_bytes: int, staging: PartialModel, *, may_use_disk: bool = False) -> None:
    """Raise NoRoom if the weights are larger than `staging.mesh_memory_bytes`."""
    if 0 < staging.mesh_memory_bytes < weight_bytes:
        name = typed_name(staging.model_id)
        do = "choose a smaller quantisation or add a node"
        if may_use_disk:
            do += ", or let it run slowly with --experts-on-disk"
        if not is_absolute(staging.provenance.origin):  # `meshinfer plan` does not accept paths
            do += f"; `meshinfer plan {name}` shows what else helps"
        raise NoRoom(
            f"{name} needs {format_bytes(weight_bytes)} for its weights, "
            f"but this mesh has {format_bytes(staging.mesh_memory_bytes)} of memory",
            do=do,
            reason="memory",
        )
