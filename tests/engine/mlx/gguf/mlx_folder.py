"""Writes the weights of a GGUF file as a folder that mlx-lm itself loads, for comparisons with it.

python -m tests.engine.mlx.gguf.mlx_folder FILE FOLDER
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import mlx.core as mx

from meshinfer.engine.gguf_model import derive_files
from meshinfer.engine.mlx.gguf.blocks import packing
from meshinfer.engine.mlx.gguf.layers import convert_blocks
from meshinfer.engine.mlx.loading.loader import open_model, parameters_of
from meshinfer.models.formats.config import write_json
from meshinfer.models.formats.gguf_mlx import BLOCKS


def write_mlx_folder(file: Path, folder: Path) -> Path:
    """Fill the existing `folder`, and return it. Blocks become MLX's affine quantisation, with the same values."""
    stored = Path(shutil.copyfile(file, folder / "model.gguf"))
    derive_files([stored], folder)
    model, config = open_model(folder)
    convert_blocks(model)
    mx.save_safetensors(str(folder / "model.safetensors"), parameters_of(model), metadata={"format": "mlx"})
    if packed := {path: packing(kind) for path, kind in config.pop(BLOCKS).items()}:
        config["quantization"] = next(iter(packed.values())) | packed
    write_json(folder / "config.json", config)
    stored.unlink()
    return folder


if __name__ == "__main__":
    write_mlx_folder(Path(sys.argv[1]), Path(sys.argv[2]))
