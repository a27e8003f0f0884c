"""Builds the MTP head of a GGUF file for MLX, as a model that has only the head's layer. Only Qwen 3.5's family has one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.models import qwen3_5

from meshinfer.engine.mlx.gguf.layers import use_blocks
from meshinfer.engine.mlx.gguf.qwen35 import TiledQwen35
from meshinfer.engine.mlx.gguf.weights import set_weights, unfused
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, gguf_tensors, recorded_tensors
from meshinfer.models.formats.gguf import BLOCK_SIZES, TENSOR_TYPES, GgufHeader, kind_of, read_model_header, stored_gguf
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES, is_hybrid, mlx_config, tensor_parts
from meshinfer.models.formats.gguf_mtp import head_tensors, with_stored_head

_NAMES = (
    (r"blk\.\d+\.nextn\.shared_head_norm\.weight", "model.norm.weight"),
    (r"blk\.\d+\.nextn\.(.+)", r"model.\1"),
)
_COPIES = ("nextn.embed_tokens.weight", "nextn.shared_head_head.weight")
"""Of the model's embedding and LM head, which the head uses instead."""


def header_with_head(directory: Path) -> GgufHeader | None:
    """The header of the GGUF model in `directory`, if it has a head that MLX can run."""
    if not (files := stored_gguf(directory)):
        return None
    header = with_stored_head(read_model_header(files, vocabulary=False), directory)
    tensors = head_tensors(header) if is_hybrid(header) else ()
    has_norm = any(each.name.endswith("shared_head_norm.weight") for each in tensors)
    return header if has_norm and all(each.type in TENSOR_TYPES for each in tensors) else None


def build_head(
    header: GgufHeader, with_head_modules: Callable[[nn.Module], nn.Module]
) -> tuple[nn.Module, dict[FileTensor, mx.array]]:
    """The head with lazy parameters, and its tensors as they are in the files."""
    parts = {name: own for name, own in tensor_parts(header, of_head=True).items() if not name.endswith(_COPIES)}
    parts = {name: [f"blk.0.{each.split('.', 2)[2]}" for each in own] for name, own in parts.items()}
    architecture = ARCHITECTURES[header.architecture]
    architecture = replace(architecture, names=(*_NAMES, *architecture.names))
    config: Any = mlx_config(header) | {"num_hidden_layers": 1, "full_attention_interval": 1}
    model = with_head_modules(TiledQwen35(qwen3_5.TextModelArgs.from_dict(config)))
    kinds = {part: kind_of(header.tensor_types[name]) for name, own in parts.items() for part in own}
    paths = {architecture.tensor_name(name).removesuffix(".weight"): kind for name, kind in kinds.items()}
    use_blocks(model, {path: kind for path, kind in paths.items() if kind in BLOCK_SIZES})
    with recorded_tensors() as tensors:
        arrays = gguf_tensors(header)
    set_weights(model, architecture, unfused(model, architecture, arrays, parts))
    return model, {key: array for key, array in tensors.items() if key[1] in parts}
