"""Writes a llama with almost nothing to compute, so that a server's own work can be measured (`http_api.py --url`).

    python -m scripts.bench.tiny_llama DIRECTORY
    llama-server -m DIRECTORY/tiny.gguf --port 8080 -np 256 -c 131072 -t 1 --no-webui
    mlx_lm.server --model DIRECTORY --port 8080 --log-level ERROR

Its answers are letters and never end by themselves.
"""

from __future__ import annotations

import sys
from pathlib import Path

import mlx.core as mx
from tokenizers import pre_tokenizers

from tests.engine.mlx.gguf.mlx_folder import write_mlx_folder
from tests.engine.mlx.gguf.tiny_gguf import TinyGguf


def main() -> None:
    directory = Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    tiny = TinyGguf()
    letters = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "ab"]
    words = [*tiny.words[:3], *letters]
    tiny.metadata |= {
        "llama.context_length": 1024,
        "tokenizer.ggml.tokens": words,
        "tokenizer.ggml.token_type": [3] * 3 + [1] * len(letters),
    }
    name = "token_embd.weight"
    shape = tiny.shapes[name] = len(words), tiny.shapes[name][1]
    # The other tokens have a logit of 0, and some letter always has a higher one.
    is_letter = mx.array([[float(word.isascii() and word.isalpha())] for word in words])
    tiny.values[name] = mx.random.normal(shape) * is_letter
    tiny.write(directory / "tiny.gguf")
    write_mlx_folder(directory / "tiny.gguf", directory)


if __name__ == "__main__":
    main()
