"""Tiny GGUF vocabularies of each type that llama.cpp has for text models."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import gguf
from tokenizers import pre_tokenizers

from meshinfer.models.formats.gguf import read_header
from meshinfer.text.gguf.files import write_text_files
from tests.tools.text import CHAT_TEMPLATE

NORMAL, UNKNOWN, CONTROL, USER, BYTE = 1, 2, 3, 4, 6
_BYTES = [(f"<0x{byte:02X}>", BYTE) for byte in range(256)]
_LETTERS = [chr(code) for code in range(33, 127)]


def _normal(*texts: str | bytes) -> list[tuple[str | bytes, int]]:
    return [(text, NORMAL) for text in texts]


_BYTE_LEVEL = _normal(*sorted(pre_tokenizers.ByteLevel.alphabet()), "he", "ll", "hell", "Ġa", "12")
_MERGES = {"merges": ["h e", "l l", "he ll", "Ġ a", "1 2"]}
_WORDS = _normal(*_LETTERS, "▁", "he", "▁a")
_WITH_MARKS = {"merges": ["h e", "▁ a"]}
KINDS: Mapping[str, tuple[Mapping[str, Any], Sequence[tuple[str | bytes, int]]]] = {
    "converted": ({"model": "gpt2", "pre": "llama-bpe", **_MERGES}, _BYTE_LEVEL),
    "bpe": ({"model": "gpt2", "pre": "deepseek-v3", **_MERGES}, _BYTE_LEVEL),
    "spm": ({"model": "llama"}, [*_BYTES, *_WORDS]),
    "gemma4": ({"model": "gemma4", **_WITH_MARKS}, [*_BYTES, *_WORDS, *_normal("\n")]),
    "metaspace": (
        {"model": "gpt2", "pre": "domyn-small", "metaspace.prepend_scheme": "first", **_WITH_MARKS},
        [*_BYTES, *_WORDS],
    ),
    "ugm": ({"model": "t5", "add_space_prefix": True}, [*_WORDS, *_normal("\n", "é", "😀", "☺")]),
    "rwkv": ({"model": "rwkv"}, _normal(*(f"\\x{byte:02x}" for byte in range(256)), "he", "\\n\\n")),
    "plamo2": ({"model": "plamo2"}, [*_BYTES, *_normal(*_LETTERS, " ", "he")]),
}
"""For each type, its metadata and its tokens."""


def text_files(
    directory: Path,
    kind: str = "bpe",
    *,
    control: Sequence[str] = ("<|im_start|>", "<|im_end|>"),
    user: Sequence[str] = ("<think>",),
    normal: Sequence[str | bytes] = (),
    keys: Mapping[str, Any] | None = None,
) -> tuple[str, ...]:
    """Write model.gguf and its text files into `directory`, and return the notes. None in `keys` removes a key."""
    settings, words = KINDS[kind]
    tokens = [("<unk>", UNKNOWN), ("<s>", CONTROL), ("</s>", CONTROL), *words, *_normal(*normal)]
    tokens += [*((text, CONTROL) for text in control), *((text, USER) for text in user)]
    own = {
        "tokens": [text if isinstance(text, bytes) else text.encode() for text, _ in tokens],
        "token_type": [token_type for _, token_type in tokens],
        "scores": [-1.0] * len(tokens),
        "unknown_token_id": 0,
        "bos_token_id": 1,
        "eos_token_id": 2,
        **settings,
    }
    metadata = {f"tokenizer.ggml.{key}": value for key, value in own.items()}
    directory.mkdir(exist_ok=True)
    writer = gguf.GGUFWriter(directory / "model.gguf", "llama")
    for key, value in {**metadata, "tokenizer.chat_template": CHAT_TEMPLATE, **(keys or {})}.items():
        if type(value) is int:
            writer.add_uint32(key, value)
        elif value is not None:
            writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    return write_text_files(read_header(directory / "model.gguf"), directory)
