"""A Llama model of any size for a hub on loopback: config, index and headers of its weight files, but no weights."""

from __future__ import annotations

import json

from meshinfer.models.random_model import Tensors, llama_layout, safetensors_header
from tests.tools.hub_server import Content, OnlyHeader

_SENT_BYTES = 64 * 1024
"""Programs ask for more than the header, because they do not know its length yet."""


def llama_on_hub(
    layers: int = 80,
    hidden: int = 8192,
    inner: int = 28_672,
    heads: int = 64,
    kv_heads: int = 8,
    vocabulary: int = 128_256,
    files: int = 8,
) -> dict[str, Content]:
    """A repository as mlx-lm writes it, with 4-bit weights in groups of 64. The default has the shape of Llama 3.3 70B."""
    config, tensors = llama_layout(layers, hidden, inner, heads, kv_heads, vocabulary)
    names = list(tensors)
    per_file = -(-len(names) // files)
    by_file = {
        f"model-{index + 1:05}-of-{files:05}.safetensors": names[index * per_file : (index + 1) * per_file]
        for index in range(files)
    }
    weight_map = {name: file for file, inside in by_file.items() for name in inside}
    return {
        "config.json": json.dumps(config).encode(),
        "tokenizer.json": b"{}",
        "model.safetensors.index.json": json.dumps({"weight_map": weight_map}).encode(),
        **{file: only_header({name: tensors[name] for name in inside}) for file, inside in by_file.items()},
    }


def only_header(tensors: Tensors) -> OnlyHeader:
    """A safetensors file with these tensors, by name with type and shape."""
    beginning, data_bytes = safetensors_header(tensors)
    return OnlyHeader(beginning.ljust(_SENT_BYTES, b"\0"), len(beginning) + data_bytes)
