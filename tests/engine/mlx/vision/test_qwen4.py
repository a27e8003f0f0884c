"""Qwen 4 on MLX: checkpoints that would compute wrongly, and steps at its real widths."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.cpu import fallbacks
from meshinfer.engine.mlx.loading.loader import open_model
from meshinfer.engine.mlx.loading.tensor_uses import tensor_places
from meshinfer.engine.mlx.vlm import qwen4_attention
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.makers.test_checkpoints import loaded, needs_kernels, notices
from tests.engine.mlx.vision.test_vlm import difference, logits_of, stages_of
from tests.engine.mlx.vlm_models import REAL_WIDTHS, write_model

LONG_CONTEXT = 100_000


def write_without(directory: Path, name: str, **settings: Any) -> None:
    write_model(directory, "qwen4_moe", **settings)
    config = json.loads((directory / "config.json").read_bytes())
    del config["text_config"][name]
    (directory / "config.json").write_text(json.dumps(config), encoding="utf-8")


def test_an_assumed_gate_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    write_without(tmp_path, "output_gate_type")
    open_model(tmp_path)
    (notice,) = notices(caplog)
    assert "runs with output_gate_type = silu." in notice


@pytest.mark.parametrize("name", ["num_experts", "hc_lowrank", "indexer_head_dim"])
def test_a_default_size_that_the_weights_contradict_is_refused(tmp_path: Path, name: str):
    write_without(tmp_path, name)
    with pytest.raises(CorruptModel):
        open_model(tmp_path)


def test_a_setting_that_mlx_vlm_ignores_is_refused(tmp_path: Path):
    write_without(tmp_path, "rope_parameters", rope_theta=500)
    with pytest.raises(BadInput, match="sets rope_theta to 500"):
        open_model(tmp_path)


def test_shifted_norms_are_refused_also_if_they_arrive_late(tmp_path: Path):
    write_model(tmp_path, "qwen4_moe", mx.bfloat16)
    (stage,), file = stages_of(tmp_path, ()), tmp_path / "model.safetensors"
    weights: Any = mx.load(str(file))
    with file.open("r+b") as opened:
        for name, begin, _ in tensor_places(file):
            if name.endswith("hc_norm.weight"):
                opened.seek(begin)
                opened.write(bytes((weights[name] + 1).view(mx.uint8)))
    for use in (stage.make_cache, lambda: describe_model(tmp_path, ModelId("tests/tiny"))):
        with pytest.raises(BadInput, match="added 1 to the weights of its norms"):
            use()


def test_gathered_keys_give_the_logits_of_a_mask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    write_model(tmp_path, "qwen4_moe")
    stages, steps = stages_of(tmp_path, ()), (245, 9, 1, 1, 1, 1)
    gathered = logits_of(stages, steps)
    for name in ("_DECODE_SPARSITY", "_PREFILL_SPARSITY"):
        monkeypatch.setattr(qwen4_attention, name, 1000)
    assert difference(gathered, logits_of(stages, steps)) < 1e-4


@pytest.mark.slow
@needs_kernels
def test_a_long_context_has_no_fallback_and_is_not_copied(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(fallbacks, "LEAST_WORK", fallbacks.LEAST_WORK // 10)  # the real model has ten such layers
    write_model(tmp_path, "qwen4_moe", mx.bfloat16, 4, **REAL_WIDTHS["qwen4_moe"])
    stage, log = loaded(tmp_path).stage, fallbacks.FallbackLog("qwen4")
    caches = stage.make_cache()
    caches[1].inner.update_and_fetch(*(mx.ones((1, 2, LONG_CONTEXT, 256)) for _ in range(2)))
    caches[1].inner.update_indexer(mx.ones((1, LONG_CONTEXT, 128)), mx.arange(LONG_CONTEXT)[None])
    caches[1].offset = LONG_CONTEXT
    stage.warm_up(1, caches)
    for length in (32, 32, 1, 1):
        mx.synchronize()
        mx.reset_peak_memory()
        with log.step():
            stage.warm_up(length, caches)
    assert notices(caplog) == []
    assert mx.get_peak_memory() - mx.get_active_memory() < caches[1].inner.index_keys.nbytes / 2
