"""Decode steps on copies of the KV cache give the same bits, within the same compute buffer."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.engine.llama import layer_range, range_context
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.graphs import cpu_attention
from meshinfer.engine.llama.library import logged_lines
from meshinfer.topology.kv_format import KvFormat
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.tiny_recipes import HEAD_SIZE, HEADS, KV_HEADS

STEPS = ([0], 128), ([0], 126), ([1], 70), ([0], 1), ([0], 1), ([0], 1), ([1], 4), ([0, 1], 1), ([1], 128), ([0], 1)
"""Sequences and tokens. The first sequence passes 256 cells, where its graph is built again."""


def run(directory: Path, layers: range, kv_format: KvFormat) -> tuple[list[bytes], list[str]]:
    """The results of `STEPS`, and the final size of the compute buffer."""
    random, results, size = np.random.default_rng(0), list[bytes](), ContextSize(512, 2, 128, 4, kv_format)
    with (
        logged_lines() as lines,
        closing(layer_range.load_range(directory, layers.start, layers.stop)) as loaded,
        closing(Context(loaded, size)) as context,
    ):
        for rows, count in STEPS:
            tokens = random.integers(3, 288, (len(rows), count), np.int32)
            hidden = random.standard_normal((*tokens.shape, loaded.input_width), np.float32) if layers.start else None
            results.append(context.run(rows, [context.length(row) for row in rows], tokens, hidden, "last").tobytes())
    return results, re.findall(r"compute buffer size (?:is|of) +([\d.]+)", "\n".join(lines))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("recipe", "layers", "kv_format"),
    [
        ("qwen3moe", range(8), "f16"),
        ("qwen35", range(4, 8), "q8"),
        ("gpt-oss", range(2, 4), "f16"),
        *(
            pytest.param(name, range(8), "f16", marks=pytest.mark.slow)
            for name in ("gemma3", "glm4moe", "llama4", "qwen3next")
        ),
    ],
)
def test_copies_change_neither_results_nor_memory(
    recipe: str, layers: range, kv_format: KvFormat, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_gguf_model(recipe, tmp_path, layers=8, keys=HEAD_SIZE | {HEADS: 16, KV_HEADS: 2})
    copies: list[int] = []

    def counted(*arguments: Any) -> None:
        copies.append(cpu_attention.copy_by_head(*arguments))

    monkeypatch.setattr(range_context, "copy_by_head", counted)
    results, buffers = run(tmp_path, layers, kv_format)
    assert buffers
    assert not any(copies)
    monkeypatch.setattr(cpu_attention, "LEAST_CELLS", 0)
    assert run(tmp_path, layers, kv_format) == (results, buffers)
    assert any(copies)
