"""Writes a runnable Llama with random 4-bit weights, without using MLX.

The weights are scaled so that the model is as sensitive as a trained one: its tokens depend on the context and on every
layer, but rounding changes a token only if the best logits are nearly tied.

Token 17 is the word `w17`, and so on. There is no end-of-sequence token.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import astuple, dataclass
from math import prod, sqrt
from pathlib import Path

import numpy as np
import numpy.typing as npt

GROUP = 64
"""Quantisation group size: the number of weights that share a scale and a bias."""
_BYTES = {"U32": 4, "BF16": 2}

Tensors = Mapping[str, tuple[str, tuple[int, ...]]]

_GAINS = {"q_proj": 1.2, "k_proj": 1.2, "o_proj": 0.5, "down_proj": 0.5, "lm_head": 3.0}
"""Target standard deviation of each matrix's outputs, given normalised inputs; 1 for unlisted matrices.

Higher values would sharpen attention or enlarge each layer's contribution, and both amplify rounding errors.
"""
_NIBBLE_MEAN, _NIBBLE_DEVIATION = 7.5, 4.61
"""Mean and standard deviation of uniform integers from 0 to 15."""


@dataclass(frozen=True, slots=True)
class LlamaShape:
    """The sizes of a Llama."""

    layers: int
    hidden: int
    inner: int
    heads: int
    kv_heads: int
    vocabulary: int

    @property
    def weight_count(self) -> int:
        _, tensors = llama_layout(*astuple(self))
        return sum(8 * prod(shape) for dtype, shape in tensors.values() if dtype == "U32")


def write_random_model(directory: Path, shape: LlamaShape) -> Path:
    """Write an mlx-lm directory. The same shape gives the same files."""
    config, tensors = llama_layout(*astuple(shape))
    words = {f"w{token}": token for token in range(shape.vocabulary)}
    tokenizer = {
        "version": "1.0",
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "model": {"type": "WordLevel", "vocab": words, "unk_token": "w0"},
    }
    directory.mkdir()
    for name, content in (("config", config), ("tokenizer", tokenizer), ("tokenizer_config", {})):
        (directory / f"{name}.json").write_text(json.dumps(content), encoding="utf-8")
    with (directory / "model.safetensors").open("wb") as file:
        file.write(safetensors_header(tensors)[0])
        file.writelines(_data(tensors))
    return directory


def write_random_gguf(file: Path, shape: LlamaShape) -> Path:
    """Write a GGUF file with float32 weights and a vocabulary of bytes, for llama.cpp. Its name gets the suffix."""
    import gguf  # noqa: PLC0415 - slow to import

    writer = gguf.GGUFWriter(file := file.with_suffix(".gguf"), "llama")
    sizes = {"block_count": shape.layers, "embedding_length": shape.hidden, "feed_forward_length": shape.inner}
    sizes |= {"attention.head_count": shape.heads, "attention.head_count_kv": shape.kv_heads, "context_length": 4096}
    for key, size in sizes.items():
        writer.add_uint32(f"{writer.arch}.{key}", size)
    writer.add_layer_norm_rms_eps(1e-5)
    tokens = {"<unk>": gguf.TokenType.UNKNOWN} | dict.fromkeys(("<s>", "</s>"), gguf.TokenType.CONTROL)
    tokens |= {f"<0x{byte:02X}>": gguf.TokenType.BYTE for byte in range(256)}
    tokens |= {f"w{token}": gguf.TokenType.NORMAL for token in range(len(tokens), shape.vocabulary)}
    writer.add_tokenizer_model("llama")
    writer.add_token_list([*tokens])
    writer.add_token_types([*tokens.values()])
    writer.add_token_scores([0.0] * len(tokens))
    names, dice = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, shape.layers), np.random.default_rng(0)
    for name, (dtype, size) in llama_layout(*astuple(shape))[1].items():
        if name.endswith(".weight"):
            values = dice.normal(0, 0.1, (size[0], 8 * size[1])) if dtype == "U32" else np.ones(size)
            writer.add_tensor(str(names.get_name(name, (".weight",))), values.astype(np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return file


def token_ids(text: str) -> list[int]:
    """Parse the token ids from a response of the random model, whose words have the form `w17`."""
    return [int(digits) for digits in text.split("w")[1:]]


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


def safetensors_header(tensors: Tensors) -> tuple[bytes, int]:
    """Encode the safetensors header for `tensors`, and return it with the total size of the data that must follow."""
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


def _data(tensors: Tensors) -> Iterator[bytes]:
    dice = np.random.default_rng(0)
    scales = np.zeros(0)
    for name, (dtype, shape) in tensors.items():
        matrix, kind = name.split(".")[-2:]
        if dtype == "U32":
            yield dice.bytes(4 * prod(shape))
        elif kind == "scales":
            inputs = 1 if matrix == "embed_tokens" else shape[1] * GROUP
            scales = dice.uniform(0.5, 1.5, shape) * _GAINS.get(matrix, 1.0) / (_NIBBLE_DEVIATION * sqrt(inputs))
            yield _bfloat16(scales)
        elif kind == "biases":
            yield _bfloat16(-_NIBBLE_MEAN * scales)
        else:  # the weights of a normalisation layer
            yield _bfloat16(dice.uniform(0.8, 1.2, shape))


def _bfloat16(values: npt.NDArray[np.float64]) -> bytes:
    return ((values.astype(np.float32).view(np.uint32) + 0x8000) >> 16).astype("<u2").tobytes()
