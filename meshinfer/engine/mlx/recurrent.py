"""Routes the recurrences of linear attention and Mamba to one fused operation, `mx.fast.gated_delta_update`.

Without Metal, mlx-lm and mlx-vlm compute the gated delta rule with a dozen operations per token, and Mamba's scan with
matrices of tokens by tokens. The functions that do so are replaced here, in their modules.

| device | gated delta rule | Mamba |
|---|---|---|
| CPU with our kernels (`cpu/recurrent.cpp`) | fused | fused |
| CUDA | MLX's operation, for one gate per head and no padding | unchanged |
| Metal, CPU without our kernels | unchanged | unchanged |
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import mlx.core as mx
from mlx_lm.models.ssm import compute_dt  # pyright: ignore[reportUnknownVariableType]

from meshinfer.engine.mlx.cpu.captured_graph import has_captures

_Function = Callable[..., Any]


def fuse_recurrences() -> None:
    """Replace the functions of mlx-lm, and of those modules of mlx-vlm that are imported. It may be called again."""
    if has_captures():
        replacements = _ON_CPU
    elif mx.cuda.is_available():
        replacements = _ON_CUDA
    else:
        return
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
    if state_steps is not None:  # mlx-vlm asks for the state after each token
        return own(q, k, v, g, beta, state, mask, state_steps)
    return tuple(mx.fast.gated_delta_update(q, k, v, g, beta, state, mask))


def delta_rule_on_cuda(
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
    """MLX's operation where it applies, else the model's `own` function."""
    if g.ndim == 4 or mask is not None or any(option is not None for option in more):
        return own(q, k, v, g, beta, state, mask, *more)
    return _delta_rule(own, q, k, v, g, beta, state)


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
    """Mamba 2 is linear attention with queries C, keys B and values dt * x, without the delta rule."""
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
_ON_CUDA: dict[tuple[str, str], _Function] = dict.fromkeys(_DELTA_RULES, delta_rule_on_cuda)
