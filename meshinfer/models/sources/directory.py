"""Pulls a model from a directory on this machine: an mlx-lm model, a LoRA adapter, or both.

Symbolic links are followed, because the hub's cache consists of them. `local_files` decides what is copied.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.models.engine_jobs import complete_tokenizer
from meshinfer.models.formats.adapters import (
    ADAPTER,
    ADAPTER_CONFIG,
    ADAPTER_FILES,
    STORED_ADAPTER,
    LoraAdapter,
    has_adapter,
    is_adapter_alone,
    read_adapter,
    record_adapter,
)
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.filenames import (
    CONFIG,
    TEMPLATES,
    TOKENIZER,
    WEIGHTS_INDEX,
    flat_name,
    is_model_file,
    is_pickle,
    is_stored_weights,
    is_text_file,
    is_weights,
    stored_name,
)
from meshinfer.models.formats.runnable import check_model, model_files, named_files
from meshinfer.models.formats.safetensors import is_safetensors
from meshinfer.models.manifest import Manifest
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.consolidated import consolidated_weights, derive_small_files
from meshinfer.models.sources.local_files import make_plain, state_of, take_file
from meshinfer.system.files import alias, remove, remove_tree, temporary_directory


@dataclass(frozen=True, slots=True)
class BaseModel:
    """The model that an adapter is applied to."""

    name: str
    directory: Path
    stored: str = ""
    """Digest of the model's files if it is in this node's store, else empty.

    Stored files never change and can be linked.
    """

    @property
    def state(self) -> str:
        return self.stored or state_of(_files_of(self.directory))


FindBase = Callable[[str, Path | None], BaseModel]
"""A function that locates an adapter's base model.

Its arguments are the base's name from the adapter's config, and the adapter's directory (None for an adapter from the
hub).
"""


def no_base(name: str, directory: Path | None) -> BaseModel:
    """A `FindBase` that always raises BadInput, for sources that must contain a whole model."""
    del directory
    raise BadInput(f"this is an adapter for {name[:120]!r}", expected="a whole model")


@dataclass(frozen=True, slots=True)
class DirectorySource:
    """A source that imports the model in a local directory under the id `model_id`."""

    model_id: ModelId
    directory: Path
    """Absolute path of the model's directory."""
    find_base: FindBase = field(default=no_base, compare=False, repr=False)

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """A value that changes when the directory's files or the base model change. See `ChangingSource`."""
        del watch, held
        base = self._base()
        return state_of(_files_of(self.directory)) + (base.state if base else "")

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Copy or link the model's files into `staging`.

        Raises:
            BadInput: there is no such directory, or mlx-lm cannot run the model without additional code.
            CorruptModel: a file is damaged.
            NoRoom: the disk has too little space for a copy.
        """
        base = self._base()
        with _with_usual_names(self.directory, watch) as directory:
            take_directory(directory, base, f"directory {self.directory}", staging, watch)
        return {}

    def _base(self) -> BaseModel | None:
        if not self.directory.is_dir():
            raise BadInput(f"{self.directory} is not a directory", expected="an mlx-lm directory")
        if not is_adapter_alone(file_names(self.directory)) or _weights_by_content(self.directory):
            return None
        return self.find_base(read_adapter(self.directory, str(self.directory)).base, self.directory)


def take_directory(
    directory: Path, base: BaseModel | None, source: str, staging: PartialModel, watch: ProgressObserver
) -> None:
    """Fill `staging` with the model in `directory`, or with `base` plus the adapter in `directory`.

    `source` is passed to `staging.begin`. Everything is checked before anything is copied. Raises the same errors as
    `DirectorySource.fill`.
    """
    names, weights = file_names(directory), base.directory if base else directory
    adapter = read_adapter(directory, str(directory)) if has_adapter(names) else None
    check_model(weights, trusts_code=staging.trusts_code)
    if adapter and ADAPTER in read_json(weights / CONFIG):
        raise BadInput(f"{weights} has an adapter already", expected="one adapter", do="name its base model: `--base`")
    staging.begin(source)
    take_model(weights, staging, watch, is_immutable=bool(base and base.stored))
    if adapter:
        take_adapter(adapter, base, staging, watch)
    note_unused([*names, *(f"{each.parent.name}/{each.name}" for each in directory.glob("*/adapter*"))], staging)


def take_model(directory: Path, staging: PartialModel, watch: ProgressObserver, *, is_immutable: bool) -> None:
    """Put a model's files into `staging`. A legacy tokenizer is converted before the weights are copied.

    Raises:
        BadInput: its tokenizer cannot be converted.
        NoRoom: the disk has too little space for a copy.
    """
    files = model_files(directory)
    if not (directory / TOKENIZER).exists():
        # Remove a tokenizer.json that an earlier attempt converted, because its input files may have changed.
        remove(staging.files / TOKENIZER)
    _take_texts([path for path in files if not is_stored_weights(stored_name(path))], staging, watch)
    staging.record_trust()
    complete_tokenizer(staging.files, watch)
    for path in files:
        if is_stored_weights(stored_name(path)):
            take_file(path, path.name, staging, watch, is_immutable=is_immutable)


def take_files(paths: list[Path], staging: PartialModel, watch: ProgressObserver) -> None:
    """Copy the missing files into `staging.files`, byte for byte.

    Raises:
        NoRoom: the disk has too little space for a copy.
    """
    for path in paths:
        take_file(path, stored_name(path), staging, watch)


def take_adapter(adapter: LoraAdapter, base: BaseModel | None, staging: PartialModel, watch: ProgressObserver) -> None:
    """Add an adapter to the model in `staging`. `base` is None if the weights came from the adapter's directory.

    Trainers save the tokenizer and the chat template that they used with the adapter. These replace the base model's.
    """
    directory = adapter.file.parent
    if base:
        texts = [path for path in named_files(directory) if is_text_file(stored_name(path)) and path.name != CONFIG]
        settings = directory / "tokenizer_config.json"
        if settings in texts and read_json(settings).get("chat_template"):
            remove_tree(staging.files / TEMPLATES)
            # The base model's template file would override the adapter's template.
            remove(staging.files / "chat_template.jinja")
        elif settings in texts and not (directory / "chat_template.jinja").exists():
            texts.remove(settings)  # keep the base model's tokenizer config, which may hold the only template
        for path in texts:
            remove(staging.files / stored_name(path))
        _take_texts(texts, staging, watch)
    take_file(adapter.file, STORED_ADAPTER, staging, watch)
    record_adapter(staging.files, adapter.settings)
    staging.notes.append(
        f"The adapter {adapter.file.name} is applied to {base.name if base else 'the weights beside it'}."
    )


def note_unused(names: Collection[str], staging: PartialModel) -> None:
    """Add a note for the user that lists the source's ignored weight and adapter files."""
    unused = [
        name
        for name in sorted(names)
        if name.endswith((".safetensors", ".gguf", "adapter_model.bin"))
        and not is_weights(name)
        and flat_name(name) == name  # an embedder's Dense weights are used, so do not report them
        and not name.startswith(("consolidated", "original/", "."))  # skip duplicate weights meant for other programs
        and not (has_adapter(names) and ("adapter" in name))  # skip the adapter and its training checkpoints
    ]
    if ADAPTER_CONFIG in names and not has_adapter(names):
        unused.append(f"{ADAPTER_CONFIG} (the adapter's tensors are missing)")
    if unused:
        more = f" and {len(unused) - 5} more" if len(unused) > 5 else ""
        hint = " To apply an adapter, pull its own directory." if any("/adapter" in name for name in unused) else ""
        staging.notes.append(f"Not used: {', '.join(unused[:5])}{more}.{hint}")


def file_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if path.is_file())


def _files_of(directory: Path) -> list[Path]:
    adapters = [directory / name for name in ADAPTER_FILES if (directory / name).is_file()]
    consolidated = [directory / name for name in consolidated_weights(file_names(directory))]
    return [*named_files(directory), *adapters, *consolidated, *_weights_by_content(directory)]


def _weights_by_content(directory: Path) -> list[Path]:
    """Find weight files by content if none has a usual name. Early mlx-lm wrote `weights.00.safetensors`."""
    names = file_names(directory)
    if CONFIG not in names or any(map(is_weights, names)):
        return []
    own = (name for name in names if "adapter" not in name and not name.startswith((".", "consolidated")))
    return [directory / name for name in own if not is_pickle(name) and is_safetensors(directory / name)]


@contextmanager
def _with_usual_names(directory: Path, watch: ProgressObserver) -> Generator[Path]:
    """Yield `directory`, or a temporary directory of links that gives the weights the names that mlx-lm expects."""
    if renamed := consolidated_weights(file_names(directory)):
        with temporary_directory() as temporary:
            for name in file_names(directory):
                if name in renamed:
                    alias(directory / name, temporary / renamed[name])
                elif is_model_file(name) and not (is_weights(name) or name.endswith(".index.json")):
                    shutil.copyfile(directory / name, temporary / name)  # a link would let derived files change them
            derive_small_files(temporary, str(directory), watch)
            yield temporary
        return
    if not (weights := _weights_by_content(directory)):
        yield directory
        return
    numbered = [f"model-{number + 1:05}-of-{len(weights):05}.safetensors" for number in range(len(weights))]
    names = dict(zip(weights, numbered if len(weights) > 1 else ["model.safetensors"], strict=True))
    with temporary_directory() as temporary:
        for path in directory.iterdir():
            if path.name != WEIGHTS_INDEX:
                alias(path, temporary / names.get(path, path.name))
        yield temporary


def _take_texts(paths: list[Path], staging: PartialModel, watch: ProgressObserver) -> None:
    take_files(paths, staging, watch)
    for path in paths:
        make_plain(staging.files / stored_name(path))
