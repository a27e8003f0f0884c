"""Recognises GGUF files by their content, and finds the other files of a model that was split, as llama.cpp's `gguf-split` names them."""

from __future__ import annotations

from pathlib import Path

from meshinfer.base.errors import CorruptModel
from meshinfer.models.filenames import SHARD, missing_shards


def is_gguf(path: Path) -> bool:
    """Whether `path` is a file that begins like a GGUF file, whatever its name."""
    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            return file.read(4) == b"GGUF"
    except (OSError, ValueError):
        return False


def gguf_models_in(directory: Path) -> list[Path]:
    """One file of each GGUF model in `directory`, without image projectors and unfinished downloads."""
    first: dict[str, Path] = {}
    for path in sorted(directory.iterdir()):
        name = path.name.casefold()
        if "mmproj" not in name and not name.endswith((".part", ".partial", ".incomplete")) and is_gguf(path):
            first.setdefault(name_of_whole(path), path)
    return list(first.values())


def name_of_whole(file: Path) -> str:
    """The file's name without its ending and the number of its part."""
    match = SHARD.fullmatch(file.name)
    return match[1] if match else file.stem if file.suffix[1:].isalpha() else file.name


def gguf_parts(file: Path) -> tuple[Path, ...]:
    """All files of the model of which `file` is one, in order; only `file` if its name has no number.

    Raises:
        CorruptModel: a part is missing.
    """
    match = SHARD.fullmatch(file.name)
    if match is None:
        return (file,)
    stem, _, count, kind = match.groups()
    names = sorted(path.name for path in file.parent.iterdir() if path.name.startswith(f"{stem}-") and path.is_file())
    parts = [
        name for name in names if (one := SHARD.fullmatch(name)) and (one[1], one[3], one[4]) == (stem, count, kind)
    ]
    if missing := missing_shards(parts):
        raise CorruptModel(
            f"{file.name} is one of {int(count)} parts, and {file.parent / missing[0]} is missing",
            expected="all parts in one directory",
            do="fetch the missing parts",
        )
    return tuple(file.parent / name for name in parts)
