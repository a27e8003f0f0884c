"""Predictions of the planner against the engine's steps, for recurrent layers, sliding windows and plain attention.

    python -m scripts.bench.layer_predictions [--only qwen3_5 lfm2] [--runs 3] [--context 8192] [--kv-cache q8]

Each model has the layer sizes of a published one, fewer layers, and random 4-bit weights. It runs as one stage in this process.
A speed probe runs before each run, because the speed of a shared machine changes within a minute.
MESHINFER_KERNELS=off shows a node without fused kernels.
"""

from __future__ import annotations

import argparse
import importlib
import json
import statistics
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, get_args

from meshinfer.engine.mlx.machine.platform import Platform, prepare_process

prepare_process(build=True)  # before MLX is imported

# ruff: noqa: E402
import mlx.core as mx
import numpy as np
from mlx import nn
from mlx.utils import tree_flatten

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine.speed import RUNNER_GRAPHS, measure_speeds
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps
from meshinfer.machine.speed_process import MEASURING_SECONDS
from meshinfer.planning.costs.cost import StageSpeed, decode_time, prefill_time
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT, KvFormat
from meshinfer.wire.speed_probe import LayerShape
from scripts.bench.tables import header, row, spread

CHUNK, ROWS, STEPS = 256, 4, 9
_COMMON = {"vocab_size": 16384, "max_position_embeddings": 131072, "rms_norm_eps": 1e-5, "tie_word_embeddings": True}
CONFIGS: dict[str, dict[str, Any]] = {
    "qwen3_5": {  # Qwen3.5-2B
        "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 8, "num_attention_heads": 8, "head_dim": 256,
        "num_key_value_heads": 2, "linear_num_value_heads": 16, "linear_num_key_heads": 16, "linear_key_head_dim": 128,
    },
    "nemotron_h": {  # Nemotron-H 4B
        "hidden_size": 3072, "intermediate_size": 12288, "hybrid_override_pattern": list("M-M*-M*"), "head_dim": 128,
        "num_attention_heads": 32, "num_key_value_heads": 8, "mamba_num_heads": 112, "mamba_head_dim": 64, "n_groups": 8,
        "ssm_state_size": 128, "conv_kernel": 4, "attention_bias": False, "mamba_proj_bias": False, "mlp_bias": False,
        "use_bias": False, "use_conv_bias": True, "layer_norm_epsilon": 1e-5,
    },
    "gemma4_text": {  # Gemma 4 E2B
        "num_hidden_layers": 15, "num_kv_shared_layers": 5, "vocab_size_per_layer_input": 16384, "hidden_size": 1536,
        "intermediate_size": 6144, "num_attention_heads": 8, "num_key_value_heads": 1,
    },
    "lfm2": {  # LFM2-1.2B
        "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 6, "full_attn_idxs": [2, 5], "norm_eps": 1e-5,
        "num_attention_heads": 32, "num_key_value_heads": 8, "conv_bias": False, "conv_L_cache": 3, "block_dim": 2048,
        "block_multiple_of": 256, "block_ffn_dim_multiplier": 1.0, "block_auto_adjust_ff_dim": False,
    },
    "llama": {  # Llama 3.2 1B
        "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 4, "num_attention_heads": 32,
        "num_key_value_heads": 8,
    },
}  # fmt: skip


def write_model(directory: Path, model_type: str) -> None:
    config = {**_COMMON, "model_type": model_type, **CONFIGS[model_type], "quantization": {"group_size": 64, "bits": 4}}
    module = importlib.import_module(f"mlx_lm.models.{model_type}")
    model = module.Model(module.ModelArgs.from_dict(config))
    nn.quantize(model, 64, 4)
    random, weights = np.random.default_rng(0), dict[str, mx.array]()
    for name, array in tree_flatten(model.parameters()):
        if array.dtype == mx.uint32:
            weights[name] = mx.array(random.integers(0, 2**32, array.shape, np.uint32))
        elif name.endswith((".scales", ".biases")):
            weights[name] = mx.full(array.shape, 0.004 if name.endswith(".scales") else -0.03, mx.bfloat16)
        else:
            weights[name] = array.astype(mx.bfloat16)
    mx.save_safetensors(str(directory / "model.safetensors"), weights, {"format": "mlx"})
    (directory / "config.json").write_text(json.dumps(config))


def measured_seconds(stage: Stage, platform: Platform, context: int) -> list[float]:
    """Times of a first chunk, of a step of one and of several sessions, and of a chunk and a step after `context` tokens."""
    random = np.random.default_rng(0)

    def timed(run: Callable[[], object]) -> float:
        before = platform.timer()
        run()
        return platform.timer() - before

    def prefill(cache: list[Any]) -> None:
        stage(mx.array(random.integers(0, 1000, (1, CHUNK), np.int32)), (), cache)
        mx.eval(stage.state_arrays(cache))

    def decode(single: list[Any], rows: int) -> float:
        cache, captured = [entry.merge([entry] * rows) for entry in single], CapturedSteps(stage)
        tokens = mx.array(random.integers(0, 1000, (rows, 1), np.int32))

        def step() -> None:
            if captured.run(1, tokens, (), cache) is None:
                mx.eval(stage(tokens, (), cache), stage.state_arrays(cache))

        return statistics.median([timed(step) for _ in range(3 + STEPS)][3:])

    cache = stage.make_cache()
    short = [timed(partial(prefill, cache)), decode(cache, 1), decode(cache, ROWS)]
    # Only the length matters, so the keys and values of the first chunk are repeated.
    for entry in (each for each in cache if hasattr(each, "keys")):
        keys, values = entry.keys[:, :, :CHUNK], entry.values[:, :, :CHUNK]
        for _ in range(context // CHUNK - 1):
            mx.eval(entry.update_and_fetch(keys, values))
    return [*short, timed(partial(prefill, cache)), decode(cache, 1)]


def predicted_seconds(card: ModelCard, platform: Platform, context: int) -> list[float]:
    """The same times from a new probe, without sampling and the runner's own work."""
    (probed,) = measure_speeds([(card.weight_kind, LayerShape.of(card))], platform, MEASURING_SECONDS)
    speed = probed.speed
    work = model_work(card, Arithmetic.of(platform.computes_float32, platform.keeps_weights))
    stage = StageSpeed(0, card.layer_count, (speed,))

    def decode(rows: int, tokens: int) -> float:
        elsewhere = rows * speed.sampling_seconds + RUNNER_GRAPHS * speed.graph_seconds
        return decode_time(work, stage, rows, tokens).seconds - elsewhere

    first, later = (prefill_time(work, stage, CHUNK, before + CHUNK / 2).seconds for before in (0, context))
    return [first, decode(1, CHUNK), decode(ROWS, CHUNK), later, decode(1, context + CHUNK)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", default=list(CONFIGS), choices=list(CONFIGS))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--context", type=int, default=8192)
    parser.add_argument("--kv-cache", default=DEFAULT_KV_FORMAT, choices=get_args(KvFormat))
    options = parser.parse_args()
    platform, after = prepare_process(), f"after {options.context}"
    cases = {"prefill": CHUNK, "decode": 1, f"{ROWS} sessions": ROWS, f"prefill {after}": CHUNK, f"decode {after}": 1}
    header("measured tokens/s, and the error of the prediction", *cases)
    for model_type in options.only:
        with tempfile.TemporaryDirectory() as name:
            write_model(Path(name), model_type)
            card, _ = describe_with_uses(Path(name), ModelId(f"random/{model_type}"), digest="0")
            card = with_kv_format(card, options.kv_cache)
            floats = {"computes_float32": platform.computes_float32, "keeps_weights": platform.keeps_weights}
            stage = load_seat(Path(name), 0, None, **floats).stage
            stage.kv_format = card.kv_format
            stage.warm_up(CHUNK // 8, stage.make_cache())
            runs = [
                (predicted_seconds(card, platform, options.context), measured_seconds(stage, platform, options.context))
                for _ in range(options.runs)
            ]
        cells = []
        for index, tokens in enumerate(cases.values()):
            error = statistics.median(measured[index] / predicted[index] - 1 for predicted, measured in runs)
            cells.append(f"{spread([tokens / measured[index] for _, measured in runs])}, {error:+.0%}")
        row(model_type, *cells)


if __name__ == "__main__":
    main()
