"""A step prefetches its rows of an n-gram table, and reads nothing else of it from the disk."""

from __future__ import annotations

import ctypes
import mmap
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.engine.mlx.loading.loader import parameters_read_by
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.mlx.vision.test_vlm import CLOSE, SHORT, difference, expected_logits, logits_of, stages_of
from tests.engine.mlx.vlm_models import write_model

TOKENS, HEADS, ROWS = 32, 4, 100_003
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it evicts files from Linux's page cache")


def cached_pages(path: Path) -> int:
    """How many of a file's pages are in the page cache."""
    content = np.memmap(path, np.uint8, "r")
    pages = np.zeros(-(-content.size // mmap.PAGESIZE), np.uint8)
    assert ctypes.CDLL(None).mincore(content.ctypes, ctypes.c_size_t(content.size), pages.ctypes) == 0
    return int((pages & 1).sum())


def assert_reads_only_rows(directory: Path, step: Callable[[int], object], rows_per_token: int = HEADS) -> None:
    """Only the model's pages count. The process also reads code, whenever that is not in the page cache."""
    import resource

    from scripts.bench.disk_failover import evict

    def counters() -> np.ndarray:
        pages = sum(map(cached_pages, directory.glob("model*")))
        return np.array([pages, resource.getrusage(resource.RUSAGE_SELF).ru_majflt])

    def evict_model() -> None:
        for path in directory.glob("model*"):
            evict(path)

    evict_model()
    step(2)  # loads the code that a step needs
    evict_model()
    before = counters()
    step(TOKENS)
    read_pages, faults = counters() - before
    if not read_pages:  # tmpfs keeps its files in memory, so no row can be cold.
        pytest.skip("this file system does not count its reads")
    assert read_pages <= 2 * TOKENS * rows_per_token, "a row lies in at most two pages"
    assert faults < TOKENS * HEADS / 2, "without a prefetch, each row has a fault of its own"


@pytest.mark.ci
@on_linux
@pytest.mark.parametrize("end", [2, 4], ids=["slice", "whole"])
def test_llama_cpp_reads_only_the_rows(tmp_path: Path, end: int) -> None:
    sizes, offsets = np.full(HEADS, ROWS, np.uint64), np.arange(HEADS, dtype=np.uint64) * ROWS
    keys = {"ple.head_vocab_sizes": sizes, "ple.head_offsets": offsets}
    keys["ple.layer_multipliers"] = np.array([3**17, 5**13, 7**11], np.uint64)
    directory = write_gguf_model("qwen4exp", tmp_path, layers=4, keys=keys)
    with (
        closing(load_range(directory, 0, end)) as layers,
        closing(Context(layers, ContextSize(256, 2, 64, 1, "f16"))) as context,
    ):

        def step(length: int) -> None:
            context.run([int(length == TOKENS)], [0], np.arange(10, 10 + length, dtype=np.int32)[None], None, "last")

        assert_reads_only_rows(directory, step)


@pytest.mark.ci
@on_linux
@pytest.mark.parametrize("bits", [4, 0])
def test_mlx_reads_only_the_rows(tmp_path: Path, bits: int) -> None:
    write_model(tmp_path, "qwen4_moe", bits=bits, ngram_vocab_size_base=ROWS)
    stages = stages_of(tmp_path, ())
    assert_reads_only_rows(tmp_path, lambda length: mx.eval(logits_of(stages, [length])), HEADS * (3 if bits else 1))


@pytest.mark.ci
def test_a_table_in_fp8_stays_on_the_disk(tmp_path: Path) -> None:
    write_model(tmp_path, "qwen4_moe")
    tensors = mx.load(file := str(tmp_path / "model.safetensors"))
    for name in [each for each in tensors if ".shards." in each]:
        tensors[name.replace(".shards.", ".shard_")] = mx.to_fp8(tensors.pop(name) * 4)
        tensors[name.partition("shards")[0] + "weight_scale"] = mx.array([0.25], mx.float32)
    mx.eval(tensors)
    mx.save_safetensors(file, tensors)

    stages = stages_of(tmp_path, ())
    assert not any(".shards." in path for path in parameters_read_by(stages[0]))
    assert difference(logits_of(stages, SHORT), expected_logits(tmp_path, SHORT)) < CLOSE
    _, uses = describe_with_uses(tmp_path, ModelId("tests/tiny"))
    assert {use.layer for (_, name), use in uses.items() if ".ngram_embedding." in name} == {1}


@pytest.mark.ci
@on_linux
def test_deepseek_reads_only_the_rows(tmp_path: Path) -> None:
    sizes = {"engram_layer_ids": [1], "engram_vocab_size": ROWS, "engram_num_embeddings": [7 * ROWS]}
    write_model(tmp_path, "deepseek_v41", **sizes)
    stages = stages_of(tmp_path, ())
    rows_per_token = 2 * 3  # two heads for each n-gram of 2, 3 and 4 tokens
    assert_reads_only_rows(tmp_path, lambda length: mx.eval(logits_of(stages, [length])), rows_per_token)
