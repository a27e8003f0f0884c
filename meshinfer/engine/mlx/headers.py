"""Checks the safetensors headers of a whole model before MLX maps its files.

MLX does not check them, and files may have changed since the store checked them. So this runs each time that a model is
opened. The checks themselves are in `models.formats.weight_files`, which also tells which files are the model's weights.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Generator
from contextlib import contextmanager
from pathlib import Path

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.config import plain_text
from meshinfer.models.formats.filenames import CONFIG, WEIGHTS_PATTERN, is_weights
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.formats.weight_files import WeightFiles, find_weight_files


def checked_weights(directory: Path) -> WeightFiles:
    """Check the tensor files of the model in `directory`, and tell which of them are its weights.

    Raises:
        CorruptModel: a file is missing, truncated or invalid. The error names it.
        BadInput: there are two different sets of weights.
    """
    if gguf := stored_gguf(directory):  # GGUF headers are checked whenever they are read
        return WeightFiles(tuple(path.name for path in gguf))
    found = find_weight_files(directory)
    if not found.files:
        raise CorruptModel(
            f"{directory} holds no tensors", expected=f"files named {WEIGHTS_PATTERN}", do="pull the model again"
        )
    return found


def checked_weight_files(directory: Path) -> tuple[Path, ...]:
    """As `checked_weights`, but returns every tensor file in `directory`, sorted by name: a model's digest covers all."""
    checked_weights(directory)
    return tuple(sorted({*stored_gguf(directory), *directory.glob(WEIGHTS_PATTERN)}))


@contextmanager
def directory_with(directory: Path, weights: Collection[str]) -> Generator[Path]:
    """A temporary directory of links to the files of `directory`, with these weights only: mlx-lm reads all that it finds.

    MLX keeps files open from which it has not read all tensors, so lazy arrays remain valid afterwards.
    """
    with tempfile.TemporaryDirectory(prefix="meshinfer-weights-") as temporary:
        for path in directory.iterdir():
            if path.name in (CONFIG, "generation_config.json"):  # mlx-lm reads no byte order mark
                (Path(temporary) / path.name).write_bytes(plain_text(path.read_bytes()))
            elif path.name in weights or not is_weights(path.name):
                (Path(temporary) / path.name).symlink_to(path.resolve())
        yield Path(temporary)
