"""Checkpoints as their makers publish them give transformers' tokens, and stay on the CPU kernels."""

from __future__ import annotations

import json
from itertools import takewhile
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx_lm.utils import quantize_model, save_model

from meshinfer.engine.mlx.cpu import fallbacks
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat, open_model
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.wire.runner_control import NOTICES
from tests.engine.mlx.makers.checkpoints import CLEAR_TOKENS, TOKENS, recorded, write_checkpoint
from tests.engine.mlx.vlm_models import REAL_WIDTHS, write_model
from tests.pipeline.local_pipeline import LocalPipeline, stepper_of

PLATFORM = prepare_process()
needs_kernels = pytest.mark.skipif(not PLATFORM.keeps_weights, reason=PLATFORM.kernels.told)

NEAR_TIE = 0.02 if PLATFORM.is_cpu else 0.3
"""Of logits that are some units large. A GPU computes in bfloat16."""
PACKINGS = {"affine": (4, 32), "mxfp4": (4, 32), "mxfp8": (8, 32), "nvfp4": (4, 16)}


@pytest.fixture(autouse=True)
def tiny_models_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """In these tiny models, an operation is large by its share of a step."""
    monkeypatch.setattr(fallbacks, "LEAST_WORK", 1000)


def written(directory: Path, family: str) -> Path:
    return write_checkpoint(directory / family, recorded()[family]["config"], recorded()[family]["tensors"])


def loaded(directory: Path, start: int = 0, end: int | None = None) -> LoadedSeat:
    return load_seat(
        directory, start, end, computes_float32=PLATFORM.computes_float32, keeps_weights=PLATFORM.keeps_weights
    )


def greedy_tokens(family: str, *seats: LoadedSeat) -> list[int]:
    pipeline = LocalPipeline([stepper_of(seat) for seat in seats])
    pipeline.batcher.insert(1, recorded()[family]["prompt"])
    while len(pipeline.answers.get(1, ())) < TOKENS:
        pipeline.batcher.advance()
    return pipeline.answers[1]


def notices(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == NOTICES]


@pytest.mark.ci
@pytest.mark.parametrize("family", recorded())
def test_a_checkpoint_gives_the_tokens_of_transformers_without_a_fallback(
    family: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    directory, expected = written(tmp_path, family), recorded()[family]
    for seats in ([loaded(directory)], [loaded(directory, 0, 1), loaded(directory, 1)]):
        tokens = greedy_tokens(family, *seats)
        assert tokens[:CLEAR_TOKENS] == expected["tokens"][:CLEAR_TOKENS]
        same = len(list(takewhile(lambda pair: pair[0] == pair[1], zip(tokens, expected["tokens"], strict=True))))
        assert same == TOKENS or expected["margins"][same] < NEAR_TIE, f"{tokens} instead of {expected['tokens']}"
    assert notices(caplog) == []


@pytest.mark.parametrize(("family", "was_wrong"), [("granitemoe", True), ("qwen3_5_moe", False)])
def test_only_blocks_with_another_base_of_rope_are_outdated(family: str, was_wrong: bool, tmp_path: Path) -> None:
    assert stepper_of(loaded(written(tmp_path, family))).block_format.endswith(" rope") == was_wrong


@pytest.mark.ci
@needs_kernels
@pytest.mark.parametrize("mode", PACKINGS)
@pytest.mark.parametrize("family", ["granitemoe", "deepseek_v3"])
def test_a_conversion_has_no_fallback(family: str, mode: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    bits, group = PACKINGS[mode]
    has_global_scales = (family, mode) == ("deepseek_v3", "nvfp4")
    model, config = quantize_model(*open_model(written(tmp_path, family)), group, bits, mode, has_global_scales)
    save_model(tmp_path / mode, model)
    (tmp_path / mode / "config.json").write_text(json.dumps(config), encoding="utf-8")
    greedy_tokens(family, loaded(tmp_path / mode))
    assert notices(caplog) == []


@needs_kernels
@pytest.mark.parametrize("family", ["granitemoe", "llama4", "qwen3_vl_moe", "gpt2"])
def test_views_of_a_checkpoint_are_copied_layer_by_layer(family: str, tmp_path: Path) -> None:
    directory = written(tmp_path, family)
    size = (directory / "model.safetensors").stat().st_size
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    seat = loaded(directory)
    assert mx.get_peak_memory() - before < size * (1.05 + 1 / seat.stage.structure.layer_count)
    assert mx.get_active_memory() - before < size * 1.05


@needs_kernels
def test_a_fallback_is_logged_once_with_its_shape(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    seat = loaded(written(tmp_path, "granitemoe"))
    model: Any = seat.stage.model
    experts = model.layers[0].block_sparse_moe.switch_mlp.up_proj
    experts.weight = mx.concatenate([experts.weight, experts.weight], axis=1)[:, :128]
    mx.eval(experts.weight)
    greedy_tokens("granitemoe", seat)
    (notice,) = notices(caplog)
    assert notice.startswith("granitemoe runs slowly")
    assert "AsType of bfloat16 [4, 256, 128]" in notice


@pytest.mark.slow
@needs_kernels
@pytest.mark.parametrize("name", REAL_WIDTHS)
def test_real_widths_have_no_fallback(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fallbacks, "LEAST_WORK", 2**20 // 20)  # a real model has 20 times these layers
    write_model(tmp_path, name, mx.bfloat16, 4, **REAL_WIDTHS[name])
    stage, log = loaded(tmp_path).stage, fallbacks.FallbackLog(name)
    caches = stage.make_cache()
    for length in (128, 128, 1, 1, 3, 3):
        with log.step():
            stage.warm_up(length, caches)
    assert notices(caplog) == []
