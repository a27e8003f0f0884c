"""Runs tiny random models on one of llama.cpp's devices, and compares their logits with the CPU's."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import EngineFault
from meshinfer.engine.cpu_sampling import BLOCK
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.machine.random_model import TYPES, transformer
from meshinfer.engine.llama.pending_array import PendingLogits
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.engine.trial import DECODE_TOKENS, PROMPT_TOKENS, compare_with_cpu
from meshinfer.models.formats.gguf import stored_gguf_names
from meshinfer.system.files import temporary_directory
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.placement import DeviceLayers, Offload
from meshinfer.wire.speed_probe import LayerShape

_SHAPE, _LAYERS = LayerShape(256, 512, heads=4, kv_heads=2), 2
_VOCABULARY = 80 * BLOCK + BLOCK // 2
"""GPUs select among fewer logits with other kernels. As in Qwen3, the half block exposes a wrong stride between rows."""


def try_device(device_id: str) -> None:
    """Raises EngineFault if the device computes wrong results. The CPU passes if its logits are finite."""
    for kind in ("q4_k", "float16"):
        with temporary_directory("meshinfer-trial-") as directory:
            model = replace(transformer(_SHAPE, _LAYERS, TYPES[kind]), vocabulary=_VOCABULARY, is_centred=True)
            model.write(directory.joinpath(*stored_gguf_names(1)))
            expected = _logits(directory, Offload())
            on_gpu = Offload((DeviceLayers(device_id, _LAYERS),))
            compare_with_cpu(expected if device_id == CPU_DEVICE else _logits(directory, on_gpu), expected)


def _logits(directory: Path, offload: Offload) -> NDArray[np.float32]:
    tokens = np.arange(PROMPT_TOKENS + DECODE_TOKENS, dtype=np.int32)[None]
    parameters = lc.llama_context_default_params()
    parameters.n_ctx = parameters.n_batch = 2 * PROMPT_TOKENS
    parameters.n_threads = parameters.n_threads_batch = 1
    with (
        closing(load_range(directory, 0, _LAYERS, offload)) as layers,
        closing(RangeContext(layers, parameters, is_lazy=True)) as context,
    ):
        rows = [_checked(context.run([0], [0], tokens[:, :PROMPT_TOKENS], logits="all"))]
        rows += [_checked(context.run([0], [at], tokens[:, at : at + 1])) for at in range(PROMPT_TOKENS, tokens.size)]
        return np.concatenate(rows)


def _checked(result: PendingLogits | NDArray[np.float32]) -> NDArray[np.float32]:
    """The logits, after a check of the GPU's candidates, on which the sampler relies."""
    logits = np.asarray(result)
    for index, row in enumerate(logits if np.isfinite(logits).all() else ()):
        if isinstance(result, PendingLogits) and (found := result.candidates(index)):
            ids, weights = found.ids.astype(np.intp) % len(row), np.exp(row - row.max())
            is_top = np.array_equal(np.sort(found.logits), np.sort(row)[-len(ids) :]) and len({*ids}) == len(ids)
            is_right = np.allclose(found.probabilities, weights[ids] / weights.sum(), rtol=1e-3, atol=1e-6)
            if not (
                is_top
                and is_right
                and np.array_equal(found.maxima, row[: len(row) // BLOCK * BLOCK].reshape(-1, BLOCK).max(axis=1))
                and np.array_equal(found.logits, row[ids])
            ):
                raise EngineFault("it selects wrong tokens")
    return logits
