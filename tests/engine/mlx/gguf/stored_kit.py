"""Tiny GGUF models of the architectures that MLX runs, as stored directories."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import gguf
import numpy as np

from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.gguf_mlx import mlx_config
from tests.engine.llama.tiny_models import tiny_model

VARIANTS = ("llama", "llama+3", "llama+moe", "qwen2", "qwen3", "qwen3moe", "gemma2", "gemma3", "phi3", "gpt-oss")
"""Names of `tiny_model`. `llama+3` has rotary factors, and `llama+moe` is Mixtral."""


def tiny_stored(name: str, directory: Path, **options: Any) -> Path:
    """Make `directory` a stored model. `options` are those of `tiny_model`."""
    file = tiny_model(name, directory, **options)
    rewrite(file, directory / "model.gguf", fuses_attention=name == "phi3")
    file.unlink()
    return with_config(directory)


def rewrite(file: Path, target: Path, *, fuses_attention: bool = False, **options: Any) -> None:
    """Copy a file with the `options` of `GGUFWriter`. Real Phi-3 files have one matrix for queries, keys and values."""
    source = gguf.GGUFReader(file)
    writer = gguf.GGUFWriter(target, source.fields["general.architecture"].contents(), **options)
    for key, field in source.fields.items():
        if not key.startswith(("GGUF.", "general.architecture")):
            writer.add_key_value(key, field.contents(), *field.types)
    data = {tensor.name: tensor.data for tensor in source.tensors}
    for tensor in source.tensors:
        name = tensor.name
        if fuses_attention and name.endswith("attn_q.weight"):
            fused = np.concatenate([data[name.replace("attn_q", f"attn_{part}")] for part in "qkv"])
            writer.add_tensor(name.replace("attn_q", "attn_qkv"), fused, raw_dtype=tensor.tensor_type)
        elif not (fuses_attention and name.endswith(("attn_k.weight", "attn_v.weight"))):
            writer.add_tensor(name, tensor.data, raw_dtype=tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def with_config(directory: Path) -> Path:
    config = mlx_config(read_model_header(stored_gguf(directory), vocabulary=False))
    (directory / "config.json").write_text(json.dumps(config))
    return directory
