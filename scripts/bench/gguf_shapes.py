"""GGUF files with the layers of real models and random weights: real sizes and speeds without a download."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import gguf
import numpy as np

from scripts.bench.cpu import DIRECTORY, small_gguf
from scripts.bench.gguf_files import add_random_matrix

HIDDEN = 2048
LINEAR_HEADS, LINEAR_WIDTH, TAPS, INTERVAL = 16, 128, 4, 4
"""Of linear attention. Every fourth layer has full attention instead."""
EXPERTS_PER_TOKEN = 8
STREAMS, LOW_RANK, INDEX_HEADS, INDEX_WIDTH, TABLE_HEADS, TABLE_LAYER = 4, 256, 4, 128, 16, 1
"""The sizes of Qwen 4's hyper-connections, indexer and n-gram table."""


class Mixture(NamedTuple):
    """The types in one kind of file."""

    usual: str
    finer: str
    """Of every second layer's values."""
    up: str
    """Of the gate and up projections, except in a shared expert."""
    down: tuple[str, str]
    """Of the down projections, in even and odd layers."""
    head: str = "Q6_K"


TYPES = {
    "Q4_K_M": Mixture("Q4_K", "Q6_K", "Q4_K", ("Q6_K", "Q4_K")),
    "Q3_K_M": Mixture("Q3_K", "Q4_K", "Q3_K", ("Q4_K", "Q4_K")),
    "Q4_0": Mixture("Q4_0", "Q4_0", "Q4_0", ("Q4_0", "Q4_0"), "Q8_0"),
    "IQ4_NL": Mixture("IQ4_NL", "Q5_K", "IQ4_NL", ("IQ4_NL", "IQ4_NL"), "Q8_0"),
    "MXFP4_MOE": Mixture("Q8_0", "Q8_0", "MXFP4", ("MXFP4", "MXFP4"), "Q8_0"),
    "UD-Q4_K_XL": Mixture("Q8_0", "Q8_0", "Q4_K", ("Q5_K", "Q5_K"), "Q8_0"),
    "UD-IQ4_XS": Mixture("Q6_K", "Q6_K", "IQ4_XS", ("IQ4_XS", "IQ4_XS")),
    "UD-Q3_K_XL": Mixture("Q6_K", "Q6_K", "IQ3_XXS", ("IQ3_S", "IQ3_S")),
    "UD-IQ3_XXS": Mixture("Q6_K", "Q6_K", "IQ2_S", ("IQ3_XXS", "IQ3_XXS")),
    "UD-IQ1_S": Mixture("Q5_K", "Q6_K", "IQ1_S", ("IQ2_XXS", "IQ2_XXS")),
}
"""The kinds of GGUF file that the catalogue names. The main type and the head are those of its cards; the rest is typical."""


@dataclass(frozen=True)
class Shape:
    title: str
    architecture: str
    layers: int
    heads: int
    kv_heads: int
    head_width: int
    inner: int
    experts: int = 0
    value_heads: int = 0
    """Of linear attention. 0: it has none."""
    context_tokens: int = 32768
    hidden: int = HIDDEN
    routes_evenly: bool = False
    """Centred weights and a large embedding, so that the token decides the routing. Otherwise all tokens share their experts."""
    table_rows: int = 0
    """The rows of Qwen 4's n-gram table. A model with a table also has hyper-connections and sparse attention."""
    has_mtp: bool = False
    vocabulary: int = 0
    """SmolLM2's vocabulary is padded to this many tokens, so that the LM head and sampling cost what they do in the real model."""


HYBRID_MOE = Shape(
    "Qwen3.6-35B-A3B", "qwen35moe", 40, 16, 2, 256, 512, experts=256, value_heads=32, context_tokens=262144
)
"""A layer has 0.5 GB."""
SHAPES = {
    "dense": Shape("TinyLlama 1.1B", "llama", 22, 32, 4, 64, 5632),
    "moe": Shape("2 layers of Qwen3-30B-A3B", "qwen3moe", 2, 32, 4, 128, 768, experts=128),
    "hybrid": Shape("12 layers of Qwen3.5-2B", "qwen35", 12, 8, 2, 256, 6144, value_heads=LINEAR_HEADS),
    "hybrid-moe": replace(HYBRID_MOE, title="5 layers of Qwen3.6-35B-A3B", layers=5),
    "qwen4": replace(
        HYBRID_MOE,
        title="8 layers of Qwen4-35B-A3B",
        architecture="qwen4exp",
        layers=8,
        routes_evenly=True,
        table_rows=160_000_000,
    ),
}
WHOLE_DEPTH = {
    "hybrid-moe": replace(HYBRID_MOE, experts=32, vocabulary=248_320),
    "moe": replace(SHAPES["moe"], title="Qwen3-30B-A3B", layers=48, experts=32, vocabulary=151_936),
    "dense": SHAPES["dense"],
    "dense-8b": Shape(
        "Llama 3.1 8B", "llama", 32, 32, 8, 128, 14336, context_tokens=131072, hidden=4096, vocabulary=128_256
    ),
}
"""Models with all their layers, but 32 stored experts. A token reads the real model's bytes, except for a smaller router.
Several tokens share more experts than in the real model."""


def whole_depth_gguf(name: str, layers: int = 0, experts: int = 0, kind: str = "Q4_K_M", *, mtp: bool = False) -> Path:
    """The file of one of `WHOLE_DEPTH`, with even routing, or with other `layers` or `experts`. The first call makes it."""
    usual = WHOLE_DEPTH[name]
    shape = replace(
        usual, layers=layers or usual.layers, experts=experts or usual.experts, routes_evenly=True, has_mtp=mtp
    )
    path = DIRECTORY / f"{name}-{shape.layers}-layers-{shape.experts}-experts{'-mtp' * mtp}.{kind}.gguf"
    return path if path.exists() else write_gguf(path, shape, kind)


def shaped_gguf(name: str, kind: str = "Q4_K_M") -> Path:
    """The file of one of `SHAPES`, with SmolLM2's tokenizer. The first call makes it."""
    path = DIRECTORY / f"{name}-{SHAPES[name].layers}-layers.{kind}.gguf"
    return path if path.exists() else write_gguf(path, SHAPES[name], kind)


def write_gguf(path: Path, shape: Shape, kind: str = "Q4_K_M") -> Path:
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    writer = gguf.GGUFWriter(str(path.with_suffix(".part")), shape.architecture)
    fields = gguf.GGUFReader(small_gguf(DIRECTORY)).fields
    known = len(fields["tokenizer.ggml.tokens"].data)
    vocabulary = max(known, shape.vocabulary)
    padding: dict[str, list[Any]] = {
        "tokenizer.ggml.tokens": [f"word{index}" for index in range(known, vocabulary)],
        "tokenizer.ggml.token_type": [int(gguf.TokenType.NORMAL)] * (vocabulary - known),
    }
    for key, field in fields.items():
        if key.startswith("tokenizer."):
            value = field.contents() + padding[key] if key in padding else field.contents()
            writer.add_key_value(key, value, field.types[0], field.types[1] if field.types[1:] else None)
    for key, size in (_sizes(shape) | {"vocab_size": vocabulary}).items():
        writer.add_uint32(f"{shape.architecture}.{key}", size)
    if shape.value_heads:
        writer.add_rope_dimension_sections([11, 11, 10, 0])
    writer.add_layer_norm_rms_eps(1e-6)
    types = TYPES[kind]
    embedding: dict[str, Any] = {"scale": 0.1, "centred": True} if shape.routes_evenly else {}
    add_random_matrix(writer, "token_embd.weight", vocabulary, shape.hidden, types.usual, **embedding)
    add_random_matrix(writer, "output.weight", vocabulary, shape.hidden, types.head)
    if shape.table_rows:
        _add_qwen4_parts(writer, shape, types.usual)
    else:
        writer.add_tensor("output_norm.weight", np.ones(shape.hidden, np.float32))
    for layer in range(shape.layers + shape.has_mtp):
        _add_layer(writer, shape, layer, types)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path.with_suffix(".part").rename(path)


def _sizes(shape: Shape) -> dict[str, int]:
    sizes = {
        "block_count": shape.layers, "context_length": shape.context_tokens, "embedding_length": shape.hidden, "feed_forward_length": shape.inner,
        "attention.head_count": shape.heads, "attention.head_count_kv": shape.kv_heads, "attention.key_length": shape.head_width,
        "attention.value_length": shape.head_width, "rope.dimension_count": shape.head_width,
    }  # fmt: skip
    if shape.has_mtp:
        sizes |= {"block_count": shape.layers + 1, "nextn_predict_layers": 1}
    if shape.experts:
        sizes |= {
            "expert_count": shape.experts,
            "expert_used_count": EXPERTS_PER_TOKEN,
            "expert_feed_forward_length": shape.inner,
        }
    if shape.experts and shape.value_heads:
        sizes["expert_shared_feed_forward_length"] = shape.inner
    if shape.value_heads:
        sizes |= {
            "rope.dimension_count": shape.head_width // 4, "ssm.conv_kernel": TAPS, "ssm.inner_size": shape.value_heads * LINEAR_WIDTH,
            "ssm.state_size": LINEAR_WIDTH, "ssm.group_count": LINEAR_HEADS, "ssm.time_step_rank": shape.value_heads,
            "full_attention_interval": INTERVAL,
        }  # fmt: skip
    return sizes


def _add_layer(writer: Any, shape: Shape, layer: int, types: Mixture) -> None:
    usual, finer = types.usual, types.usual if layer % 2 else types.finer
    is_hybrid, is_moe = bool(shape.value_heads), bool(shape.experts)
    add_matrix = partial(add_random_matrix, writer, centred=shape.routes_evenly)
    queries, linear = shape.heads * shape.head_width, shape.value_heads * LINEAR_WIDTH
    qkv = 2 * LINEAR_HEADS * LINEAR_WIDTH + linear
    norms = () if shape.table_rows else ("attn_norm.weight", f"{'post_attention' if is_hybrid else 'ffn'}_norm.weight")
    ones: dict[str, Any] = dict.fromkeys(norms, shape.hidden)
    if is_hybrid and (layer + 1) % INTERVAL and layer < shape.layers:
        matrices = {
            "attn_qkv": (qkv, shape.hidden),
            "attn_gate": (linear, shape.hidden),
            "ssm_out": (shape.hidden, linear),
        }
        matrices |= dict.fromkeys(("ssm_alpha", "ssm_beta"), (shape.value_heads, shape.hidden))
        ones |= {"ssm_conv1d.weight": (qkv, TAPS), "ssm_dt.bias": shape.value_heads, "ssm_norm.weight": LINEAR_WIDTH}
        writer.add_tensor(f"blk.{layer}.ssm_a", np.full(shape.value_heads, -0.1, np.float32))
    else:
        matrices = {"attn_q": (queries * (2 if is_hybrid else 1), shape.hidden), "attn_output": (shape.hidden, queries)}
        matrices |= dict.fromkeys(("attn_k", "attn_v"), (shape.kv_heads * shape.head_width, shape.hidden))
        if is_hybrid or is_moe:
            ones |= dict.fromkeys(("attn_q_norm.weight", "attn_k_norm.weight"), shape.head_width)
    if layer == shape.layers:
        matrices["nextn.eh_proj"] = shape.hidden, 2 * shape.hidden
        ones |= dict.fromkeys((f"nextn.{each}.weight" for each in ("enorm", "hnorm", "shared_head_norm")), shape.hidden)
    for name, size in matrices.items():
        add_matrix(f"blk.{layer}.{name}.weight", *size, finer if name == "attn_v" else usual)
    for name, size in {
        "gate": (shape.inner, shape.hidden),
        "up": (shape.inner, shape.hidden),
        "down": (shape.hidden, shape.inner),
    }.items():
        tensor = f"blk.{layer}.ffn_{name}{'_exps' if is_moe else ''}.weight"
        add_matrix(
            tensor, *size, types.down[layer % 2] if name == "down" else types.up, (shape.experts,) if is_moe else ()
        )
        if is_moe and is_hybrid:
            add_matrix(tensor.replace("_exps", "_shexp"), *size, finer if name == "down" else usual)
            ones["ffn_gate_inp_shexp.weight"] = shape.hidden
    if is_moe:
        router = np.random.default_rng(layer).normal(0, 0.02, (shape.experts, shape.hidden))
        writer.add_tensor(f"blk.{layer}.ffn_gate_inp.weight", router.astype(np.float32))
    for name, size in ones.items():
        writer.add_tensor(f"blk.{layer}.{name}", np.ones(size, np.float32))


def _add_qwen4_parts(writer: Any, shape: Shape, kind: str) -> None:
    """Add the metadata and tensors in which Qwen 4 differs from Qwen3.5."""
    wide, row_width, head_rows = STREAMS * shape.hidden, shape.hidden // TABLE_HEADS, shape.table_rows // TABLE_HEADS
    attending = range(INTERVAL - 1, shape.layers, INTERVAL)
    for key, size in {
        "hyper_connection.count": STREAMS, "hyper_connection.low_rank": LOW_RANK, "attention.indexer.head_count": INDEX_HEADS,
        "attention.indexer.key_length": INDEX_WIDTH, "attention.indexer.top_k": 2048, "ple.ngram_size": 3, "ple.eos_token_id": 2,
        "ple.heads_per_ngram": TABLE_HEADS // 2, "ple.conv_kernel": TAPS, "embedding_length_per_layer_input": row_width,
    }.items():  # fmt: skip
        writer.add_uint32(f"qwen4exp.{key}", size)
    writer.add_array("qwen4exp.attention.compress_ratios", [4 * (layer in attending) for layer in range(shape.layers)])
    writer.add_array("qwen4exp.ple.layers", [TABLE_LAYER])
    for key, numbers in {
        "layer_multipliers": [3**27, 5**19, 7**15],
        "head_offsets": [head * head_rows for head in range(TABLE_HEADS)],
        "head_vocab_sizes": [head_rows - 2 * head - 1 for head in range(TABLE_HEADS)],
    }.items():
        writer.add_key_value(f"qwen4exp.ple.{key}", numbers, gguf.GGUFValueType.ARRAY, gguf.GGUFValueType.UINT64)

    ple = f"blk.{TABLE_LAYER}.ple"
    matrices = {f"{ple}_key": (wide, shape.hidden), f"{ple}_value": (shape.hidden, shape.hidden)}
    ones: dict[str, Any] = {f"{ple}_norm_{each}": wide for each in ("key", "query", "conv")}
    ones[f"{ple}_conv1d"] = wide, TAPS
    mixers = [f"blk.{layer}.hc_{part}" for layer in range(shape.layers) for part in ("attn", "ffn")]
    matrices |= {f"{mixer}_inject": (STREAMS, wide) for mixer in mixers}
    for mixer in (*mixers, "output_hc"):
        matrices |= {f"{mixer}_down": (LOW_RANK, wide), f"{mixer}_up": (wide, LOW_RANK)}
        ones[f"{mixer}_norm"] = wide
    for layer in attending:
        for side, heads in (("q", INDEX_HEADS), ("k", 1)):
            matrices[f"blk.{layer}.indexer.{side}_proj"] = heads * INDEX_WIDTH, shape.hidden
            ones[f"blk.{layer}.indexer.{side}_norm"] = INDEX_WIDTH
    for name, size in matrices.items():
        add_random_matrix(writer, f"{name}.weight", *size, kind, centred=True)
    for name, size in ones.items():
        writer.add_tensor(f"{name}.weight", np.ones(size, np.float32))
    add_random_matrix(writer, "per_layer_token_embd.weight", shape.table_rows, row_width, "IQ4_NL")
