"""With `prefill_activations` int8, a prompt's products are close to float32, and shorter steps stay as they are."""

from __future__ import annotations

import ctypes
from collections.abc import Callable

import mlx.core as mx
import numpy as np
import pytest
from mlx import nn

from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf import BLOCK_SIZES
from tests.engine.mlx.gguf.test_blocks import random_blocks

LIBRARY = prepare_process().kernels.path
pytestmark = pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)


def in_bits(bits: int, compute: Callable[[], mx.array]) -> np.ndarray:
    library = ctypes.CDLL(str(LIBRARY))
    library.meshinfer_use_prefill_bits(bits)
    try:
        return np.array(compute())
    finally:
        library.meshinfer_use_prefill_bits(16)


def assert_close(compute: Callable[[], mx.array], expected: np.ndarray) -> None:
    error = np.linalg.norm(in_bits(8, compute) - expected) / np.linalg.norm(expected)
    assert 1e-3 <= error < 1.5e-2


def normal(*shape: int) -> mx.array:
    return mx.array(np.random.default_rng(shape).standard_normal(shape, np.float32))


@pytest.mark.parametrize(("tokens", "rows"), [(32, 1), (37, 75), (131, 33)])
@pytest.mark.parametrize("kind", BLOCK_SIZES)
def test_blocks_of_every_type(kind: str, tokens: int, rows: int) -> None:
    columns = 608 if BLOCK_SIZES[kind][0] == 32 else 768
    (blocks, meant), x = random_blocks(kind, rows, columns=columns), normal(tokens, columns)
    assert_close(
        lambda: mx.quantized_matmul(x, blocks, scales=blocks, mode=kind),
        np.array(x) @ meant.T,
    )


@pytest.mark.parametrize(
    ("bits", "group", "mode"),
    [*((bits, group, "affine") for bits in (1, 2, 3, 4, 5, 6, 8) for group in (32, 64, 128)), (4, 32, "mxfp4")],
)
def test_packed_weights(bits: int, group: int, mode: str) -> None:
    options, x = {"bits": bits, "group_size": group, "mode": mode}, normal(37, 4096 + 3 * group)
    packed = mx.quantize(normal(75, x.shape[1]), **options)
    meant = np.array(mx.dequantize(*packed, **options, dtype=mx.float32))
    assert_close(lambda: mx.quantized_matmul(x, *packed, **options), np.array(x) @ meant.T)


@pytest.mark.parametrize("up_kind", ["q6_k", "q8_0"])
def test_a_gated_layer_whose_matrices_differ(up_kind: str) -> None:
    (gate, gate_meant), (up, up_meant) = (random_blocks(kind, 75, columns=512) for kind in ("q4_k", up_kind))
    x = normal(137, 512)

    def compute() -> mx.array:
        left, right = (mx.quantized_matmul(x, w, scales=w, mode=kind) for w, kind in ((gate, "q4_k"), (up, up_kind)))
        return nn.silu(left) * right

    expected = np.array(nn.silu(mx.array(np.array(x) @ gate_meant.T))) * (np.array(x) @ up_meant.T)
    assert_close(compute, expected)


def test_experts_that_get_few_rows_of_a_prompt() -> None:
    (blocks, meant), x = random_blocks("q4_k", 16, 33, columns=256), normal(320, 1, 256)
    chosen = np.arange(320) % 16
    assert_close(
        lambda: mx.gather_qmm(x, blocks, scales=blocks, rhs_indices=mx.array(chosen), mode="q4_k"),
        np.array(x) @ meant[chosen].swapaxes(1, 2),
    )


@pytest.mark.parametrize("tokens", [1, 4, 17])
def test_decode_and_speculative_steps_keep_their_bits_unless_the_model_chooses_8(tokens: int) -> None:
    (blocks, _), x = random_blocks("q4_k", 75, columns=512), normal(tokens, 512)
    narrow, usual = (
        in_bits(bits, lambda: mx.quantized_matmul(x, blocks, scales=blocks, mode="q4_k")) for bits in (8, 16)
    )
    np.testing.assert_array_equal(narrow, usual)
