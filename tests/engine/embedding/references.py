"""Recorded results of sentence-transformers and transformers, and the models that they belong to.

`record.py` writes `references.json`. This module imports neither MLX nor torch, so both sides can use it.
"""

from __future__ import annotations

import base64
import json
import zlib
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file
from tokenizers import Tokenizer, models

FILE = Path(__file__).with_name("references.json")
EMBEDDER, RERANKER = "sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2"
VOCABULARY = 96
YES, NO = 7, 11
TINY_INPUTS = [[3 + (n * n + 5 * row) % 90 for n in range(length)] for row, length in enumerate((9, 40, 2, 9, 23, 38))]
"""With equal lengths, and longer than the windows of the tiny models. No id is that of padding."""


@cache
def recorded() -> dict[str, Any]:
    """`texts` and `vectors` of EMBEDDER, `pairs` and `logits` of RERANKER, and `tiny` models by name."""
    return json.loads(FILE.read_bytes())


def packed(vectors: Any) -> str:
    return base64.b64encode(np.asarray(vectors, "<f2").tobytes()).decode()


def unpacked(text: str, rows: int) -> Any:
    return np.frombuffer(base64.b64decode(text), "<f2").astype(np.float32).reshape(rows, -1)


def second_start(token_ids: list[int]) -> int:
    return len(token_ids) // 2


def random_tensor(name: str, shape: list[int]) -> Any:
    """The same in every version of NumPy. Vectors are near 1 if they scale, and near 0 if they shift."""
    values = np.random.RandomState(zlib.crc32(name.encode())).standard_normal(shape).astype(np.float32)
    if len(shape) > 1:
        return values / np.float32(shape[-1] ** 0.5 / 1.5)
    return values / 5 + np.float32(not name.endswith("bias"))


def write_json(path: Path, value: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value), encoding="utf-8")


def write_tiny(directory: Path, name: str) -> Path:
    """A tiny model with random weights, as its repository has it."""
    for file, content in recorded()["tiny"][name]["files"].items():
        if file.endswith(".json"):
            write_json(directory / file, content)
        else:
            (directory / file).parent.mkdir(parents=True, exist_ok=True)
            save_file({key: random_tensor(key, shape) for key, shape in content.items()}, directory / file)
    words = {{YES: "yes", NO: "no"}.get(index, f"w{index}"): index for index in range(VOCABULARY)}
    Tokenizer(models.WordLevel(words, "w3")).save(str(directory / "tokenizer.json"))
    return directory
