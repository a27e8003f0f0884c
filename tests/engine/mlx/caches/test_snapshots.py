"""A cache that is restored from a snapshot gives the logits that it gave when the snapshot was taken."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.engine.mlx.caches.cache_entry import Entry
from meshinfer.engine.mlx.caches.kv_cache import CacheTable
from meshinfer.engine.mlx.caches.snapshots import take_snapshot
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.stage import Stage
from tests.engine.mlx.every_model import tiny_config
from tests.engine.mlx.tiny_models import VOCABULARY, model_of


def run(stage: Stage, entry: Entry, *counts: int, seed: int = 1) -> mx.array:
    """The logits of steps with that many tokens."""
    logits: list[Any] = []
    for count in counts:
        tokens = (seed * mx.arange(entry.length, entry.length + count, dtype=mx.int32))[None] % VOCABULARY
        logits.append(stage(tokens, (), entry.full()))
        mx.eval(logits, stage.state_arrays(entry.full()))
        entry.length += count
    return mx.concatenate(logits, axis=1)


def snapshot_sizes(stage: Stage) -> list[tuple[int, int]]:
    """Check restores before and after windows have wrapped. Returns the bytes of each snapshot and of its cache."""
    entry, sizes = CacheTable(stage, 1).fresh(), []
    for counts in ((3,), (1, 1), (9, 9), (1,)):
        run(stage, entry, *counts)
        snapshot = take_snapshot(entry, entry.length)
        sizes.append((snapshot.size_bytes, entry.size_bytes))
        expected = run(stage, entry.copy(), 1, 4, 1)
        for shortens in (False, True):
            run(stage, entry, 1, 7, 1, seed=5)
            snapshot.restore(entry)
            if shortens:
                entry.shorten(entry.length)
            # A restored window is in temporal order, so attention adds in another order.
            assert mx.allclose(run(stage, entry.copy(), 1, 4, 1), expected, atol=1e-4).item()
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3_5", "gemma4_text", "llama4", "falcon_h1", "baichuan_m1", "recurrent_gemma"])
def test_caches_of_mlx_lm_are_restored(name: str):
    model = model_of(tiny_config(name))
    stage = Stage(model, 0, len(model.layers))
    sizes = snapshot_sizes(stage)
    assert sizes[2][0] == sizes[3][0] < sizes[2][1]


@pytest.mark.ci
def test_a_cache_of_a_model_s_own_class_is_restored():
    model = model_of(tiny_config("deepseek_v41"))
    snapshot_sizes(Stage(model, 0, len(model.layers)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["qwen4_exp", "qwen4_moe", "glm5_next", "deepseek_v4", "deepseek_v41", "inkling2_loop", "mistral5"]
)
def test_caches_of_mlx_vlm_are_restored(name: str, tmp_path: Path):
    pytest.importorskip("mlx_vlm")
    from tests.engine.mlx.vlm_models import CONFIGS, write_model

    write_model(tmp_path, name)
    layers = CONFIGS[name].get("text_config", CONFIGS[name])["num_hidden_layers"]
    snapshot_bytes, cache_bytes = snapshot_sizes(load_seat(tmp_path, 0, layers, computes_float32=True).stage)[-1]
    assert snapshot_bytes < cache_bytes


@pytest.mark.slow
def test_a_snapshot_of_mlx_vlm_s_caches_holds_no_prefill_chunk(tmp_path: Path):
    pytest.importorskip("mlx_vlm")
    from tests.engine.mlx.vlm_models import write_model

    write_model(tmp_path, "inkling2_loop")
    stage = load_seat(tmp_path, 0, None, computes_float32=True).stage
    run(stage, entry := CacheTable(stage, 1).fresh(), 384)  # MLX copies a view only if that frees 16 KB
    snapshot = take_snapshot(entry, entry.length)
    run(stage, entry, 1, 1)
    mx.synchronize()
    counted, before = snapshot.size_bytes, mx.get_active_memory()
    del snapshot
    assert 0 < before - mx.get_active_memory() < 2 * counted
