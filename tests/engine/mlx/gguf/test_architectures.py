"""MLX computes each architecture of GGUF files as llama.cpp does, and either engine continues the other's hidden states.

The architectures that pass are `models.formats.gguf_mlx.MIXING`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.engine.llama.activations import from_tensors, to_tensors
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading.cuts import legal_cuts
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.engine.mlx.distributed.activations import decode_activations, encode_activations
from meshinfer.engine.mlx.distributed.buffers import from_bytes
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.stepping import as_tensors
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.formats.gguf_mlx import MIXING
from meshinfer.topology.activation_encoding import ActivationEncoding
from tests.engine.mlx.gguf.stored_kit import HYBRIDS, VARIANTS, tiny_stored

TOKENS = np.random.default_rng(1).integers(3, 288, (1, 40), np.int32)
"""Longer than the sliding windows."""
LINEAR = {"rope.scaling.type": "linear", "rope.scaling.factor": 4.0}
YARN = {"rope.scaling.type": "yarn", "rope.scaling.factor": 4.0, "rope.scaling.original_context_length": 64}
QWEN35 = {
    "attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e7, "rope.dimension_count": 16,
    "rope.dimension_sections": np.array([3, 3, 2, 0], np.int32),
}  # fmt: skip
"""As in published files."""
MODELS: dict[str, tuple[str, dict[str, Any]]] = {name: (name, {}) for name in VARIANTS} | {
    "gemma2, 27B": ("gemma2+27b", {}),
    "gemma3, 27B": ("gemma3+27b", {}),
    "gemma3, rounded embedding scale": ("gemma3", {"embedding_length": 96}),
    "llama, linear": ("llama", LINEAR),
    "llama, only a factor": ("llama", {"rope.scaling.factor": 2.0}),
    "llama, yarn": ("llama", YARN),
    "qwen2, yarn": ("qwen2", YARN),
    "qwen3, yarn": ("qwen3", YARN),
    "gemma3, linear": ("gemma3", LINEAR | {"rope.freq_base": 1e6}),
    "gpt-oss, yarn": ("gpt-oss", YARN),
    "phi3, partial rotation": ("phi3", {"rope.dimension_count": 8}),
    "qwen35": ("qwen35", QWEN35),
    "qwen35, three value heads a key": ("qwen35+mtp", QWEN35 | {"ssm.time_step_rank": 6, "ssm.inner_size": 192}),
    "qwen35, one value head a key": ("qwen35", QWEN35 | {"ssm.group_count": 4}),
    "qwen35moe": ("qwen35moe", QWEN35),
    "qwen35moe+mtp": ("qwen35moe+mtp", QWEN35 | {"feed_forward_length": None}),
}


def on_mlx(directory: Path, start: int, end: int, hidden: Any) -> Any:
    stage = load_seat(directory, start, end, computes_float32=True, keeps_weights=prepare_process().keeps_weights).stage
    outputs = stage(mx.array(TOKENS), None if hidden is None else [mx.array(hidden)], stage.make_cache())
    return np.array(outputs[0])


def on_llama_cpp(directory: Path, start: int, end: int, hidden: Any) -> Any:
    parameters = lc.llama_context_default_params()
    parameters.n_ctx, parameters.n_threads, parameters.n_threads_batch = 64, 1, 1
    parameters.type_k = parameters.type_v = lc.GGML_TYPE_F32
    parameters.flash_attn_type = lc.LLAMA_FLASH_ATTN_TYPE_DISABLED
    with closing(load_range(directory, start, end)) as layers, closing(RangeContext(layers, parameters)) as context:
        return context.run([0], [0], TOKENS, hidden, "all")


def logits(directory: Path, engines: Sequence[Any], bounds: Sequence[int]) -> Any:
    result = None
    for engine, start, end in zip(engines, bounds, bounds[1:], strict=False):
        result = engine(directory, start, end, result)
    return result


@pytest.mark.ci
@pytest.mark.parametrize(
    "name", [name if name in ("llama+3", *HYBRIDS) else pytest.param(name, marks=pytest.mark.slow) for name in MODELS]
)
def test_both_engines_give_the_same_logits_alone_and_at_every_cut(name: str, tmp_path: Path) -> None:
    variant, keys = MODELS[name]
    header = read_header(tiny_stored(variant, tmp_path, keys=keys) / "model.gguf")
    layers = header.get("block_count") - header.get("nextn_predict_layers", 0)
    expected = logits(tmp_path, [on_llama_cpp], [0, layers])
    cuts = legal_cuts(header)[:: 1 if layers <= 8 else layers // 2]  # two cuts of the large Gemmas
    assert cuts
    orders = (on_mlx, on_llama_cpp), (on_llama_cpp, on_mlx)
    splits = [([on_mlx], [0, layers]), *((order, [0, cut, layers]) for cut in cuts for order in orders)]
    errors = [float(np.abs(logits(tmp_path, *split) - expected).max() / expected.std()) for split in splits]
    # For Gemma, llama.cpp rounds GELU to 16 bits, and MLX the scale of the embedding.
    assert max(errors) < (0.01 if "gemma" in name else 1e-4), errors
    assert header.architecture in MIXING


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["exact", "bf16", "int8"])
@pytest.mark.parametrize("name", VARIANTS)
def test_a_stage_that_computes_in_bfloat16_mixes_too(name: str, encoding: ActivationEncoding, tmp_path: Path) -> None:
    """As on a Mac, between two stages of llama.cpp."""
    header = read_header(tiny_stored(name, tmp_path, layers=8) / "model.gguf")
    start, end = legal_cuts(header)[:2]
    stage = load_seat(tmp_path, start, end, computes_float32=False).stage
    sent = to_tensors([on_llama_cpp(tmp_path, 0, start, None)], encoding)
    received = decode_activations([from_bytes(each.spec, each.data) for each in sent])
    outputs: Any = stage(mx.array(TOKENS), received, stage.make_cache())
    assert outputs[0].dtype == mx.bfloat16
    (hidden,) = from_tensors(as_tensors(encode_activations(outputs, encoding)))
    expected = on_llama_cpp(tmp_path, 0, 8, None)
    limit = 0.05 if name in HYBRIDS else 0.03  # measured: up to 0.034
    # The median, because rounding may choose another expert for some token.
    assert np.median(np.abs(on_llama_cpp(tmp_path, end, 8, hidden) - expected)) < limit * expected.std()


def test_every_architecture_that_mixes_is_tested() -> None:
    assert {variant.partition("+")[0] for variant, _ in MODELS.values()} >= MIXING
