"""Step sizes and result check shared by the MLX and llama.cpp trials of a device.

A driver can list a GPU on which the engine's build cannot compute, so each GPU is tried before its first use.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import EngineFault

PROMPT_TOKENS, DECODE_TOKENS = 64, 2
"""Tokens that a trial prefills and decodes. It does both, because a GPU uses different kernels for them."""
TOLERANCE = 0.2
"""Largest accepted relative error of a token's outputs.

Activations in 8 or 16 bits cause about 0.03, and a broken kernel about 1.
"""


def compare_with_cpu(result: NDArray[Any], expected: NDArray[Any]) -> None:
    """Raise EngineFault unless each row of `result` matches `expected` within `TOLERANCE`."""
    if not np.isfinite(result).all():
        raise EngineFault("it computed NaN or infinity")
    error = float(np.max(np.linalg.norm(result - expected, axis=-1) / np.linalg.norm(expected, axis=-1)))
    if not error <= TOLERANCE:
        raise EngineFault(f"its results differ from the CPU's by {error:.0%}")
