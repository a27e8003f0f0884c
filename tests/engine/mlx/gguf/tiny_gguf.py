"""A tiny llama as a GGUF file, written without any GGUF library."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mlx.core as mx

CONVERTED = Path(__file__).parents[3] / "releases" / "data" / "0.1.0-e20d5b3" / "home" / "models" / "tiny-gguf"
"""A model of this shape that release 0.1.0 converted: safetensors that hold GGUF blocks."""
HIDDEN, HEADS, KV_HEADS, LAYERS = 64, 4, 2, 2
Blocks = tuple[int, bytes]
"""GGUF tensor type and bytes."""


class TinyGguf:
    """Writes a small llama as GGUF, following the specification."""

    def __init__(self) -> None:
        self.words = ["<|endoftext|>", "<|im_start|>", "<|im_end|>", *"abcdefgh", "ab", "Ġ"]
        size = len(self.words)
        self.metadata: dict[str, Any] = {
            "general.architecture": "llama",
            "llama.block_count": LAYERS,
            "llama.context_length": 128,
            "llama.embedding_length": HIDDEN,
            "llama.feed_forward_length": 96,
            "llama.attention.head_count": HEADS,
            "llama.attention.head_count_kv": KV_HEADS,
            "llama.attention.layer_norm_rms_epsilon": 1e-5,
            "llama.rope.freq_base": 10000.0,
            "llama.rope.dimension_count": HIDDEN // HEADS,
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.pre": "smollm",
            "tokenizer.ggml.tokens": self.words,
            "tokenizer.ggml.token_type": [3, 3, 3] + [1] * (size - 3),
            "tokenizer.ggml.merges": ["a b"],
            "tokenizer.ggml.bos_token_id": 1,
            "tokenizer.ggml.eos_token_id": 2,
            "tokenizer.chat_template": "{% for m in messages %}{{ m['content'] }}{% endfor %}",
        }
        kv = KV_HEADS * HIDDEN // HEADS
        shapes = {"attn_q": (HIDDEN, HIDDEN), "attn_k": (kv, HIDDEN), "attn_v": (kv, HIDDEN)}
        shapes |= {"attn_output": (HIDDEN, HIDDEN), "ffn_gate": (96, HIDDEN), "ffn_up": (96, HIDDEN)}
        shapes |= {"ffn_down": (HIDDEN, 96), "attn_norm": (HIDDEN,), "ffn_norm": (HIDDEN,)}
        self.shapes: dict[str, tuple[int, ...]] = {"token_embd.weight": (size, HIDDEN), "output_norm.weight": (HIDDEN,)}
        for layer in range(LAYERS):
            self.shapes |= {f"blk.{layer}.{name}.weight": shape for name, shape in shapes.items()}
        mx.random.seed(4)
        self.values = {name: mx.random.normal(shape) * 0.1 for name, shape in self.shapes.items()}
        self.kinds: dict[str, Callable[[mx.array], tuple[Blocks, mx.array]]] = {}
        """Functions that store a tensor, by name. Default: F32."""

    def write(self, path: Path) -> dict[str, mx.array]:
        """Write the file and return the values that the stored tensors represent."""
        infos, data, stands_for = b"", b"", {}
        for name, shape in self.shapes.items():
            (kind, raw), stands_for[name] = self.kinds.get(name, float32)(self.values[name])
            dims = b"".join(struct.pack("<Q", n) for n in reversed(shape))
            infos += text(name) + struct.pack("<I", len(shape)) + dims + struct.pack("<IQ", kind, len(data))
            data += raw + bytes(-len(raw) % 32)
        entries = b"".join(text(key) + value(item) for key, item in self.metadata.items())
        header = b"GGUF" + struct.pack("<IQQ", 3, len(self.shapes), len(self.metadata)) + entries + infos
        path.write_bytes(header + bytes(-len(header) % 32) + data)
        return stands_for


def text(content: str) -> bytes:
    raw = content.encode()
    return struct.pack("<Q", len(raw)) + raw


def value(item: Any) -> bytes:
    match item:
        case str():
            return struct.pack("<I", 8) + text(item)
        case float():
            return struct.pack("<If", 6, item)
        case int():
            return struct.pack("<II", 4, item)
        case [str(), *_]:
            return struct.pack("<IIQ", 9, 8, len(item)) + b"".join(map(text, item))
        case list():
            return struct.pack(f"<IIQ{len(item)}i", 9, 5, len(item), *item)
    raise AssertionError(item)


def float32(values: mx.array) -> tuple[Blocks, mx.array]:
    return (0, bytes(memoryview(values).cast("B"))), values


def float16(values: mx.array) -> tuple[Blocks, mx.array]:
    half = values.astype(mx.float16)
    return (1, bytes(memoryview(half).cast("B"))), half.astype(mx.float32)


def blocks_of(kind: int) -> Callable[[mx.array], tuple[Blocks, mx.array]]:
    """Store as Q4_0, Q4_1 or Q8_0, in plain Python after llama.cpp's definition of the blocks."""

    def pack(values: mx.array) -> tuple[Blocks, mx.array]:
        raw, meant = b"", []
        for row in values.reshape(-1, 32).tolist():
            low, high = min(row), max(row)
            scale = {2: max(abs(low), abs(high)) / 7, 3: (high - low) / 15, 8: max(abs(low), abs(high)) / 127}[kind]
            (scale,) = struct.unpack("<e", struct.pack("<e", scale))
            (least,) = struct.unpack("<e", struct.pack("<e", low))
            offset = {2: -8 * scale, 3: least, 8: 0.0}[kind]
            top, bottom = {2: (15, 0), 3: (15, 0), 8: (127, -127)}[kind]
            codes = [min(top, max(bottom, round((x - offset) / scale))) for x in row]
            raw += struct.pack("<e", scale) + (struct.pack("<e", least) if kind == 3 else b"")
            raw += (
                struct.pack("<32b", *codes)
                if kind == 8
                else bytes(codes[i] | codes[i + 16] << 4 for i in range(16))  # the halves share the bytes
            )
            meant.append([scale * code + offset for code in codes])
        return (kind, raw), mx.array(meant).reshape(values.shape)

    return pack
