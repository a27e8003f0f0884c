"""A Llama model of any size for a hub on loopback: config, index and headers of its weight files, but no weights."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from math import prod

from meshinfer.testing.hub_server import Content, OnlyHeader

GROUP = 64
"""Weights that share a scale and a bias."""
_SENT_BYTES = 64 * 1024
"""Programs ask for more than the header, because they do not know its length yet."""
_BYTES = {"U32": 4, "BF16": 2}

Tensors = Mapping[str, tuple[str, tuple[int, ...]]]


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


def llama_layout(
    layers: int, hidden: int, inner: int, heads: int, kv_heads: int, vocabulary: int
) -> tuple[dict[str, object], Tensors]:
    """The config and the tensors of a Llama with 4-bit weights."""
    config: dict[str, object] = {
        "model_type": "llama",
        "hidden_size": hidden,
        "intermediate_size": inner,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "vocab_size": vocabulary,
        "max_position_embeddings": 131_072,
        "rms_norm_eps": 1e-5,
        "tie_word_embeddings": False,
        "quantization": {"group_size": GROUP, "bits": 4},
    }
    kv = hidden // heads * kv_heads
    matrices = {
        "self_attn.q_proj": (hidden, hidden),
        "self_attn.o_proj": (hidden, hidden),
        "self_attn.k_proj": (kv, hidden),
        "self_attn.v_proj": (kv, hidden),
        "mlp.gate_proj": (inner, hidden),
        "mlp.up_proj": (inner, hidden),
        "mlp.down_proj": (hidden, inner),
    }
    norm = ("BF16", (hidden,))
    tensors = dict(_quantised("model.embed_tokens", vocabulary, hidden))
    for layer in range(layers):
        for name, shape in matrices.items():
            tensors |= _quantised(f"model.layers.{layer}.{name}", *shape)
        for name in ("input_layernorm", "post_attention_layernorm"):
            tensors[f"model.layers.{layer}.{name}.weight"] = norm
    tensors |= {"model.norm.weight": norm, **dict(_quantised("lm_head", vocabulary, hidden))}
    return config, tensors


def only_header(tensors: Tensors) -> OnlyHeader:
    """A safetensors file with these tensors, by name with type and shape."""
    beginning, data_bytes = safetensors_header(tensors)
    return OnlyHeader(beginning.ljust(_SENT_BYTES, b"\0"), len(beginning) + data_bytes)


def safetensors_header(tensors: Tensors) -> tuple[bytes, int]:
    """The beginning of a file with these tensors, and the size of their data, which follows in the same order."""
    header: dict[str, object] = {}
    end = 0
    for name, (dtype, shape) in tensors.items():
        begin, end = end, end + _BYTES[dtype] * prod(shape)
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (begin, end)}
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text, end


def _quantised(name: str, rows: int, columns: int) -> Iterator[tuple[str, tuple[str, tuple[int, ...]]]]:
    yield f"{name}.weight", ("U32", (rows, columns // 8))
    yield f"{name}.scales", ("BF16", (rows, columns // GROUP))
    yield f"{name}.biases", ("BF16", (rows, columns // GROUP))
