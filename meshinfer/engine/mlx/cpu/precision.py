"""Decides whether decode and speculative steps round their activations to 8 bits, as prefill does.

That rounding can amplify a last-bit difference enough to change a token. So by default only *batch-invariant* models
use it. For such a model, a token's results are bit-identical in prefill, speculative, batched and plain decode steps.
"""

from __future__ import annotations

import ctypes

from mlx import nn
from mlx.nn.layers.distributed import QuantizedAllToShardedLinear, QuantizedShardedToAllLinear
from mlx_lm.models.cache import ArraysCache, KVCache, make_prompt_cache
from mlx_lm.models.switch_layers import QuantizedSwitchLinear

from meshinfer.engine.mlx.cpu.library import has_function
from meshinfer.engine.mlx.gguf.layers import BlockLayer
from meshinfer.engine.mlx.loading.structure import layers_of
from meshinfer.system.hardware.cpu import prefill_bits

_MOST_INVARIANT_ROWS = 512
"""Maximum number of rows of a float matrix whose products are bit-identical in prefill and decode.

Larger matrices use different kernels in the two phases (`in_threads.h`).
"""
_PACKED = (nn.QuantizedLinear, QuantizedAllToShardedLinear, QuantizedShardedToAllLinear, QuantizedSwitchLinear)


def choose_decode_precision(model: nn.Module) -> None:
    """Set this process's decode precision to suit its main model. Does nothing without the CPU kernels."""
    if has_function("meshinfer_use_narrow_decode"):
        bits = prefill_bits()
        is_narrow = bits != 16 and any(map(_is_quantised, model.modules())) and (bits == 8 or is_batch_invariant(model))
        ctypes.CDLL(None).meshinfer_use_narrow_decode(is_narrow)


def is_batch_invariant(model: nn.Module) -> bool:
    """Whether the kernels give each token bit-identical results for any step length and batch.

    That requires all large matrices in the layers to be quantised, and no sliding window, which would reorder the keys.
    """
    products = [each for layer in layers_of(model) for each in layer.modules() if _is_product(each)]
    has_plain_caches = all(type(each) in (KVCache, ArraysCache) for each in make_prompt_cache(model))
    return has_plain_caches and all(_is_quantised(each) or _is_small_float(each) for each in products)


def _is_product(module: nn.Module) -> bool:
    return "weight" in module and module["weight"].ndim > 1 and not isinstance(module, nn.Conv1d)


def _is_quantised(module: nn.Module) -> bool:
    """Whether its products are computed in integers."""
    return isinstance(module, BlockLayer) or (isinstance(module, _PACKED) and module.mode in ("affine", "mxfp4"))


def _is_small_float(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) and len(module.weight) <= _MOST_INVARIANT_ROWS
