"""Faster forms of the recurrences of linear attention and Mamba.

Without Metal, mlx-lm and mlx-vlm compute the gated delta rule with a dozen operations per token, and Mamba's scan with
[tokens, tokens] matrices. This module monkey-patches those functions with faster versions.

| device | gated delta rule | Mamba |
|---|---|---|
| CPU with our kernels (`cpu/recurrent.cpp`) | fused | fused |
| CUDA | fused for heads of width 128 without a mask; other prompts in the chunked matrix form | unchanged |
| Metal, CPU without our kernels | unchanged | unchanged |

The fused operation is `mx.fast.gated_delta_update`. Where MLX's CUDA kernel for it does not apply, MLX loops over the
tokens.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import mlx.core as mx
import numpy as np
from mlx_lm.models.ssm import compute_dt  # pyright: ignore[reportUnknownVariableType]

from meshinfer.engine.mlx.cpu.captured_graph import has_captures

_Function = Callable[..., Any]
_CUDA_KERNEL_WIDTH = 128
_CHUNK_TOKENS = 64
"""Tokens per chunk of the delta rule. Larger chunks need fewer kernel launches but more multiplications per token."""
_LEAST_CHUNKED_TOKENS = 16
"""Minimum step length for the chunked delta rule.

A chunk launches as many kernels as about ten single tokens. Also, shorter steps may verify draft tokens, and should
compute as decode steps do.
"""


def fuse_recurrences() -> None:
    """Patch the recurrence functions of mlx-lm and of the imported mlx-vlm modules. Repeated calls are safe."""
    if has_captures():
        replacements = _ON_CPU
    elif mx.cuda.is_available():
        replacements = _ON_CUDA | _UNFUSED
    else:
        replacements = _UNFUSED
    for (path, name), replacement in replacements.items():
        module = importlib.import_module(path) if path.startswith("mlx_lm") else sys.modules.get(path)
        if module is not None and not isinstance(own := getattr(module, name), partial):
            setattr(module, name, partial(replacement, own))


def _delta_rule(
    own: _Function,
    q: mx.array,
    k: mx.array,
    v: mx.array,
    g: mx.array,
    beta: mx.array,
    state: mx.array | None = None,
    mask: mx.array | None = None,
    state_steps: int | None = None,
) -> tuple[mx.array, ...]:
    # mlx-vlm requests the state after each token, which the fused operation does not return.
    if state_steps is not None:
        return own(q, k, v, g, beta, state, mask, state_steps)
    return tuple(mx.fast.gated_delta_update(q, k, v, g, beta, state, mask))


def cuda_delta_rule(
    own: _Function,
    q: mx.array,
    k: mx.array,
    v: mx.array,
    g: mx.array,
    beta: mx.array,
    state: mx.array | None = None,
    mask: mx.array | None = None,
    *more: Any,
) -> tuple[mx.array, ...]:
    """Compute the gated delta rule with MLX's CUDA kernel if that applies, and otherwise in chunks."""
    has_kernel = mask is None and k.shape[-1] == v.shape[-1] == _CUDA_KERNEL_WIDTH
    if has_kernel and all(option is None for option in more):
        return tuple(mx.fast.gated_delta_update(q, k, v, g, beta, state))
    return chunked_delta_rule(own, q, k, v, g, beta, state, mask, *more)


def chunked_delta_rule(
    own: _Function,
    q: mx.array,
    k: mx.array,
    v: mx.array,
    g: mx.array,
    beta: mx.array,
    state: mx.array | None = None,
    mask: mx.array | None = None,
    *more: Any,
) -> tuple[mx.array, ...]:
    """Compute the gated delta rule in chunks, as matrix products.

    Falls back to the original function `own` for short steps, per-channel gates or extra arguments.
    """
    if q.shape[1] < _LEAST_CHUNKED_TOKENS or g.ndim == 4 or any(option is not None for option in more):
        return own(q, k, v, g, beta, state, mask, *more)
    if mask is not None:
        g, beta = mx.where(mask[..., None], g, 1), mx.where(mask[..., None], beta, 0)
    batch, tokens, heads, width = v.shape
    state = mx.zeros((batch, heads, width, k.shape[-1])) if state is None else state
    results: list[mx.array] = []
    for start in range(0, tokens, _CHUNK_TOKENS):
        parts = (
            each[:, start : start + _CHUNK_TOKENS].astype(mx.float32).swapaxes(1, 2) for each in (q, k, v, g, beta)
        )
        y, state = _chunk(state, *(mx.repeat(part, heads // part.shape[1], axis=1) for part in parts))
        results.append(y.swapaxes(1, 2).astype(q.dtype))
        # Finish this chunk's output before the next chunk starts, so that only one chunk's matrices are in memory.
        state = cast(mx.array, mx.depends(state, results[-1]))
    return mx.concatenate(results, axis=1), state


def _chunk(
    state: mx.array, q: mx.array, k: mx.array, v: mx.array, g: mx.array, beta: mx.array
) -> tuple[mx.array, mx.array]:
    """Compute the delta rule's outputs and new state for one chunk. The axes are sequence, head, token."""
    logs = mx.cumsum(mx.log(mx.maximum(g, 1e-10)), axis=-1)[
        ..., None
    ]  # clamp the gates: smaller ones would make the cumulative sums imprecise
    since_start, between = mx.exp(logs), mx.tril(mx.exp(mx.minimum(logs - logs.swapaxes(2, 3), 0)), 0)
    keys, old, beta = k.swapaxes(2, 3), state.swapaxes(2, 3), beta[..., None]
    updates = _unit_triangular_inverse(beta * (k @ keys) * between) @ (beta * (v - since_start * (k @ old)))
    y = since_start * (q @ old) + ((q @ keys) * between) @ updates
    return y, since_start[:, :, -1:] * state + updates.swapaxes(2, 3) @ (k * between[:, :, -1, :, None])


def _unit_triangular_inverse(a: mx.array) -> mx.array:
    """The inverse of I + A, where A is the part of `a` below the diagonal.

    Each round doubles the size of the inverted diagonal blocks. A power series in A would suffer from cancellation for
    repeated keys.
    """
    size = a.shape[-1]
    inverse, index = mx.eye(size), np.arange(size)
    for level in range((size - 1).bit_length()):
        rows, columns = index[:, None] >> level, index >> level
        inverse = inverse - inverse @ (a * mx.array((rows % 2 == 1) & (columns == rows - 1))) @ inverse  # pyright: ignore[reportArgumentType]
    return inverse


def _token_by_token(own: _Function, *arguments: Any) -> tuple[mx.array, mx.array]:
    """Run the unfused delta rule for one token, and compute its output before the next state.

    MLX would otherwise compute all outputs last, and so hold the state of every token of a chunk.
    """
    y, state = own(*arguments)
    return y, mx.depends(state, y)


def _mamba_scan(
    _own: _Function,
    x: mx.array,
    a_log: mx.array,
    b: mx.array,
    c: mx.array,
    d: mx.array,
    dt: mx.array,
    dt_bias: mx.array,
    state: mx.array | None = None,
    time_step_limit: tuple[float, float] = (0.001, 100.0),
    mask: mx.array | None = None,
    lengths: mx.array | None = None,
) -> tuple[mx.array, mx.array]:
    """Compute Mamba 2's scan as linear attention with queries C, keys B and values dt * x, without the delta rule."""
    steps: Any = compute_dt(dt, dt_bias, time_step_limit)
    if lengths is not None:
        is_real = mx.arange(x.shape[1]) < lengths[:, None]
        mask = is_real if mask is None else mask & is_real
    decays = mx.exp(steps * -mx.exp(a_log.astype(mx.float32)))
    y, state = mx.fast.gated_delta_update(c, b, steps[..., None] * x, decays, mx.array([]), state, mask)
    return y.astype(x.dtype) + x * d.reshape(-1, 1), state


_DELTA_RULES = (
    ("mlx_lm.models.gated_delta", "gated_delta_ops"),
    ("mlx_vlm.models.gated_delta", "gated_delta_ops"),
    ("mlx_vlm.models.qwen3_5.gated_delta", "gated_delta_ops"),
    ("mlx_vlm.models.qwen3_5.gated_delta", "gated_delta_chunked"),
)
_SCANS = (("mlx_lm.models.ssm", "ssm_attn"), ("mlx_vlm.models.ssm", "ssm_attn"))
_ON_CPU: dict[tuple[str, str], _Function] = dict.fromkeys(_DELTA_RULES, _delta_rule) | dict.fromkeys(
    _SCANS, _mamba_scan
)
_ON_CUDA: dict[tuple[str, str], _Function] = {
    key: cuda_delta_rule for key in _DELTA_RULES if key[1] == "gated_delta_ops"
}
_UNFUSED: dict[tuple[str, str], _Function] = {
    (path, "_gated_delta_step_ops"): _token_by_token for path, _ in _DELTA_RULES
}
