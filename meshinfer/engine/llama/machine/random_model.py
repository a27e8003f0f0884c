"""Small GGUF models with random weights, for the speed probe and for testing devices.

They have a small vocabulary and no tokenizer.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import prod
from pathlib import Path

import numpy as np

from meshinfer.models.formats.gguf import GGML_TYPES, GgufTensor, GgufValueType, encode_header, kind_of
from meshinfer.wire.speed_probe import LayerShape

VOCABULARY = 256
F32, F16, BF16, Q8_0, MXFP4 = 0, 1, 30, 8, 39
"""ggml's type numbers, which are the keys of `GGML_TYPES`."""
TYPES = {kind_of(number): number for number in GGML_TYPES} | {"float32": F32, "float16": F16, "bfloat16": BF16}
"""The ggml type number of each weight format."""
NARROW_WIDTH = 64
_PATTERN_BLOCKS = 4099
"""Number of random quantisation blocks in the pattern that is repeated to fill a tensor."""
_SMALL = 1e-3
"""The constant that fills norm weights and other vectors.

It is small so that activations stay finite, even though the random weights have a non-zero mean.
"""

Tensors = Mapping[str, tuple[int, ...]]
"""Tensor shapes by name, with the outermost dimension first."""


@dataclass(frozen=True, slots=True)
class RandomModel:
    """A model with random weights whose layers all have the same shape."""

    architecture: str
    hidden: int
    layers: int
    keys: Mapping[str, int | list[int]]
    matrices: Tensors
    """Each layer's matrices, named without `blk.N.` and `.weight`."""
    vectors: Tensors = field(default_factory=dict[str, tuple[int, ...]])
    """Each layer's tensors other than its matrices, such as norms, in float32."""
    type: int = Q8_0
    state_elements: int = 0
    """Number of elements in the state of one recurrent layer."""
    attention: RandomModel | None = None
    """An extra attention layer at the end, without which llama.cpp does not run a hybrid model."""
    vocabulary: int = VOCABULARY
    is_centred: bool = False
    """Use zero-mean weights and norms of 1, so that the logits depend on every operation.

    Supports float16, Q8_0 and Q4_K.
    """

    @property
    def layer_weights(self) -> int:
        return sum(map(prod, self.matrices.values()))

    @property
    def layer_bytes(self) -> int:
        _, weights, size = GGML_TYPES[self.type]
        return self.layer_weights // weights * size

    def write(self, path: Path) -> None:
        final_norm = "token_embd_norm" if self.architecture == "lfm2" else "output_norm"
        tensors = {
            "token_embd.weight": (Q8_0, (self.vocabulary, self.hidden)),
            f"{final_norm}.weight": (F32, (self.hidden,)),
        }
        layers = [self] * self.layers + ([self.attention] if self.attention else [])
        for index, layer in enumerate(layers):
            tensors |= {f"blk.{index}.{name}.weight": (self.type, shape) for name, shape in layer.matrices.items()}
            vectors = {"attn_norm.weight": (self.hidden,), **layer.vectors}
            tensors |= {f"blk.{index}.{name}": (F32, shape) for name, shape in vectors.items()}
        keys = {
            "block_count": len(layers),
            "context_length": 2**15,
            "embedding_length": self.hidden,
            "vocab_size": self.vocabulary,
            "attention.layer_norm_rms_epsilon": 1e-5,
            **self.keys,
        }
        metadata = {f"{self.architecture}.{key}": value for key, value in keys.items()}
        general = {"general.architecture": self.architecture, "tokenizer.ggml.model": "none"}
        _write(path, {**general, **metadata}, tensors, is_centred=self.is_centred)


def transformer(shape: LayerShape, layers: int, type_: int, hidden: int = 0) -> RandomModel:
    """Build a Llama model. If `hidden` is set, the layers have that width and only attention follows `shape`."""
    hidden, inner = (hidden, hidden) if hidden else (shape.hidden, shape.intermediate)
    keys = {
        "feed_forward_length": inner,
        "attention.head_count": shape.heads,
        "attention.head_count_kv": shape.kv_heads,
        "attention.key_length": shape.head_width,
        "attention.value_length": shape.head_width,
        "rope.dimension_count": shape.head_width,
    }
    matrices = _attention(hidden, shape.hidden, shape.kv_heads * shape.head_width) | _mlp(hidden, inner)
    return RandomModel("llama", hidden, layers, keys, matrices, {"ffn_norm.weight": (hidden,)}, type_)


def _attention(hidden: int, queries: int, keys: int) -> dict[str, tuple[int, ...]]:
    return {"attn_q": (queries, hidden), "attn_k": (keys, hidden), "attn_v": (keys, hidden), "attn_output": (hidden, queries)}  # fmt: skip


def _mlp(hidden: int, inner: int) -> dict[str, tuple[int, ...]]:
    return {"ffn_gate": (inner, hidden), "ffn_up": (inner, hidden), "ffn_down": (hidden, inner)}


def recurrent(name: str, layers: int, *, is_narrow: bool) -> RandomModel:
    """Build a model with the recurrence `name` (see `RECURRENCES`) and as few weights as possible.

    Its states have a typical size, unless `is_narrow` is set.
    """
    build = {"delta": _delta_rule, "ssm": _mamba2, "conv": _convolution, "scan": _mamba}[name]
    return build(layers, is_narrow)


def _ssm_keys(inner: int, state: int, rank: int, groups: int) -> dict[str, int]:
    sizes = {"conv_kernel": 4, "inner_size": inner, "state_size": state, "time_step_rank": rank, "group_count": groups}
    return {f"ssm.{key}": size for key, size in sizes.items()}


def _narrow_attention(hidden: int, norm: str, *, is_gated: bool = False) -> RandomModel:
    matrices = _attention(hidden, hidden, NARROW_WIDTH) | _mlp(hidden, NARROW_WIDTH)
    matrices["attn_q"] = ((1 + is_gated) * hidden, hidden)
    vectors = {
        f"{norm}.weight": (hidden,),
        "attn_q_norm.weight": (NARROW_WIDTH,),
        "attn_k_norm.weight": (NARROW_WIDTH,),
    }
    return RandomModel("", hidden, 1, {}, matrices, vectors)


def _delta_rule(layers: int, is_narrow: bool) -> RandomModel:
    hidden, (heads, width) = NARROW_WIDTH, (2, 32) if is_narrow else (32, 128)
    inner, channels = heads * width, 2 * heads * width
    keys = {
        **_ssm_keys(inner, width, heads, heads // 2),
        "feed_forward_length": hidden,
        "attention.head_count": 1,
        "attention.head_count_kv": 1,
        "rope.dimension_sections": [11, 11, 10, 0],
        "full_attention_interval": layers + 1,
    }
    matrices = {
        "attn_qkv": (channels, hidden), "attn_gate": (inner, hidden), "ssm_out": (hidden, inner),
        "ssm_alpha": (heads, hidden), "ssm_beta": (heads, hidden), **_mlp(hidden, hidden),
    }  # fmt: skip
    vectors = {
        "post_attention_norm.weight": (hidden,), "ssm_conv1d.weight": (channels, 4),
        "ssm_a": (heads,), "ssm_dt.bias": (heads,), "ssm_norm.weight": (width,),
    }  # fmt: skip
    last = _narrow_attention(hidden, "post_attention_norm", is_gated=True)
    state = inner * width + 3 * channels
    return RandomModel("qwen35", hidden, layers, keys, matrices, vectors, state_elements=state, attention=last)


def _mamba2(layers: int, is_narrow: bool) -> RandomModel:
    hidden, (heads, state, groups) = NARROW_WIDTH, (2, 32, 1) if is_narrow else (64, 128, 4)
    inner = 64 * heads
    channels = inner + 2 * groups * state
    matrices = {"ssm_in": (inner + channels + heads, hidden), "ssm_out": (hidden, inner)}
    vectors = {
        "ssm_conv1d.weight": (channels, 4), "ssm_conv1d.bias": (channels,), "ssm_dt.bias": (heads,),
        "ssm_a": (heads, 1), "ssm_d": (heads, 1), "ssm_norm.weight": (groups, inner // groups),
    }  # fmt: skip
    keys = _ssm_keys(inner, state, heads, groups)
    return RandomModel("mamba2", hidden, layers, keys, matrices, vectors, state_elements=inner * state + 3 * channels)


def _mamba(layers: int, is_narrow: bool) -> RandomModel:
    hidden, state, rank = NARROW_WIDTH if is_narrow else 512, 16, 32
    inner = 2 * hidden
    matrices = {
        "ssm_in": (2 * inner, hidden), "ssm_x": (rank + 2 * state, inner), "ssm_dt": (inner, rank), "ssm_out": (hidden, inner),
    }  # fmt: skip
    vectors = {
        "ssm_conv1d.weight": (inner, 4), "ssm_conv1d.bias": (inner,), "ssm_dt.bias": (inner,),
        "ssm_a": (inner, state), "ssm_d": (inner,),
    }  # fmt: skip
    keys = _ssm_keys(inner, state, rank, 0)
    return RandomModel("mamba", hidden, layers, keys, matrices, vectors, state_elements=inner * (state + 3))


def _convolution(layers: int, is_narrow: bool) -> RandomModel:
    hidden = NARROW_WIDTH if is_narrow else 512
    keys = {
        "shortconv.l_cache": 3,
        "feed_forward_length": NARROW_WIDTH,
        "attention.head_count": hidden // NARROW_WIDTH,
        "attention.head_count_kv": [0] * layers + [1],
    }
    matrices = {"shortconv.in_proj": (3 * hidden, hidden), "shortconv.out_proj": (hidden, hidden)}
    matrices |= _mlp(hidden, NARROW_WIDTH)
    vectors = {"ffn_norm.weight": (hidden,), "shortconv.conv.weight": (hidden, 3)}
    last = _narrow_attention(hidden, "ffn_norm")
    return RandomModel("lfm2", hidden, layers, keys, matrices, vectors, state_elements=2 * hidden, attention=last)


def _pattern(type_: int) -> bytes:
    """Return random bytes that form valid weight blocks of the ggml type `type_`.

    Quantised formats get bytes from 0x10 to 0x1F. Any two such bytes are a small, normal float16, so a block's scales
    are valid wherever the format stores them. Quantising real numbers would take seconds for the IQ formats, and speed
    does not depend on the values.
    """
    rng = np.random.default_rng(0)
    if type_ in (F32, F16, BF16):
        floats = rng.normal(0, 0.02, _PATTERN_BLOCKS).astype(np.float16 if type_ == F16 else np.float32)
        return (floats.view(np.uint16)[1::2] if type_ == BF16 else floats).tobytes()
    blocks = rng.integers(0x10, 0x20, (_PATTERN_BLOCKS, GGML_TYPES[type_][2]), np.uint8)
    if type_ == MXFP4:
        blocks[:, 0] = 120  # An MXFP4 block begins with its scale, which is an 8-bit exponent.
    return blocks.tobytes()


def _centred(type_: int, size_bytes: int, rng: np.random.Generator) -> bytes:
    """Return a tensor's bytes: ones for a float32 norm, otherwise zero-mean weights (deviation about 0.05)."""
    if type_ == F32:
        return np.ones(size_bytes // 4, np.float32).tobytes()
    if type_ == F16:
        return rng.normal(0, 0.05, size_bytes // 2).astype(np.float16).tobytes()
    # Overwrite the start of each block with fixed scales. For Q4_K these are a scale, a minimum, and the sub-blocks'
    # 6-bit multipliers for both, which are all set to 63.
    scales = struct.pack("<e", 7e-4) if type_ == Q8_0 else struct.pack("<ee", 1.7e-4, 7.5 * 1.7e-4) + b"\xff" * 12
    blocks = rng.integers(-127, 128, size_bytes, np.int8).reshape(-1, GGML_TYPES[type_][2])
    blocks[:, : len(scales)] = np.frombuffer(scales, np.int8)
    return blocks.tobytes()


def _types_of(value: str | float | list[int]) -> tuple[GgufValueType, ...]:
    if isinstance(value, str):
        return (GgufValueType.STRING,)
    if isinstance(value, list):
        return GgufValueType.ARRAY, GgufValueType.INT32
    return (GgufValueType.UINT32 if isinstance(value, int) else GgufValueType.FLOAT32,)


def _write(
    path: Path,
    metadata: Mapping[str, str | float | list[int]],
    tensors: Mapping[str, tuple[int, tuple[int, ...]]],
    *,
    is_centred: bool,
) -> None:
    header, offsets = encode_header(
        {key: (value, _types_of(value)) for key, value in metadata.items()},
        [GgufTensor(name, type_, shape, path, 0) for name, (type_, shape) in tensors.items()],
    )
    patterns = {type_: _pattern(type_) for type_ in {type_ for type_, _ in tensors.values()}}
    with path.open("wb") as file:
        file.write(header)
        for (name, (type_, shape)), end in zip(tensors.items(), offsets[1:], strict=True):
            size = end - file.tell()
            is_vector = type_ == F32 and (len(shape) == 1 or "ssm_" in name or "conv." in name)
            if is_centred:
                file.write(_centred(type_, size, np.random.default_rng(file.tell())))
                continue
            value = -1.0 if name.endswith("ssm_a") else _SMALL  # A negative `ssm_a` makes the recurrent state decay.
            pattern = struct.pack("<f", value) * (size // 4) if is_vector else patterns[type_]
            for start in range(0, size, len(pattern)):
                file.write(pattern[: size - start])
