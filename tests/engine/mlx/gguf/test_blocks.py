"""Blocks of GGUF files: each type has the values that llama.cpp's own package reads, converted and as the kernels compute."""

from __future__ import annotations

import ctypes
import math

import gguf
import mlx.core as mx
import numpy as np
import pytest
from mlx import nn

from meshinfer.engine.mlx.cpu.library import thread_count
from meshinfer.engine.mlx.distributed.tensor_group import TensorGroup, _patch_all_reduce
from meshinfer.engine.mlx.gguf.blocks import GROUP, converted_bytes, packing, to_mlx
from meshinfer.engine.mlx.gguf.layers import BlockEmbedding, BlockLinear, convert_blocks, use_blocks
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf import BLOCK_SIZES

_patch_all_reduce()
LIBRARY = prepare_process().kernels.path
needs_kernels = pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)
COLUMNS = 512
SCALES = {
    "q4_1": (0, 2),
    "q5_1": (0, 2),
    "q4_k": (0, 2),
    "q5_k": (0, 2),
    "q2_k": (80, 82),
    "q3_k": (108,),
    "q6_k": (208,),
    "mxfp4_gguf": (),
}
"""Where a block has its scale and its minimum as float16; other types begin with a scale."""


def random_blocks(kind: str, *rows: int, columns: int = COLUMNS) -> tuple[mx.array, np.ndarray]:
    """Blocks of random integers, and the weights that they stand for."""
    weights, size = BLOCK_SIZES[kind]
    random = np.random.default_rng(list(kind.encode()))
    blocks = random.integers(0, 256, (math.prod(rows) * columns // weights, size), dtype=np.uint8)
    if kind == "mxfp4_gguf":
        blocks[:, 0] = random.integers(115, 135, len(blocks))  # exponents
    for at in SCALES.get(kind, (0,)):
        blocks[:, at : at + 2] = random.standard_normal((len(blocks), 1)).astype("<f2").view(np.uint8)
    meant = gguf.dequantize(
        blocks.reshape(math.prod(rows), -1), gguf.GGMLQuantizationType[kind.upper().removesuffix("_GGUF")]
    )
    return mx.array(blocks.reshape(*rows, -1)), meant.reshape(*rows, columns)


def assert_product(found: mx.array, x: np.ndarray, weights: np.ndarray) -> None:
    """Compare with x @ weights.T. Up to 16 inputs at once are rounded to 16 bits."""
    x, weights = x.astype(np.float64), weights.astype(np.float64)
    size = np.sqrt(x**2 @ weights.swapaxes(-1, -2) ** 2)  # of a product without cancellation
    assert (np.abs(np.array(found) - x @ weights.swapaxes(-1, -2)) / size).max() < 2e-4


@pytest.mark.parametrize("kind", BLOCK_SIZES)
def test_a_conversion_keeps_the_values(kind: str) -> None:
    blocks, meant = random_blocks(kind, 8)
    converted = to_mlx(kind, blocks).values()
    found = np.array(mx.dequantize(*converted, **packing(kind)).astype(mx.float32))
    if kind in ("q2_k", "q3_k", "q6_k"):  # quantised again, two groups of 16 as one
        groups, steps = meant.reshape(-1, GROUP), 2 ** packing(kind)["bits"] - 1
        off = np.abs(found.reshape(-1, GROUP) - groups).max(axis=1)
        assert (off <= 1.5 / steps * (groups.max(axis=1) - groups.min(axis=1))).all()
    else:
        np.testing.assert_array_equal(found, meant)
    assert converted_bytes(kind, meant.size) == sum(array.nbytes for array in converted)


@needs_kernels
@pytest.mark.parametrize("kind", BLOCK_SIZES)
def test_the_kernels_compute_with_blocks(kind: str) -> None:
    random = np.random.default_rng(0)
    for rows in (1, 7, 75):
        blocks, meant = random_blocks(kind, rows)
        np.testing.assert_allclose(
            np.array(mx.dequantize(blocks, scales=blocks, mode=kind)), meant, atol=1e-6 * np.abs(meant).max()
        )
        for inputs in (1, 2, 3, 5, 16, 17, 40):
            x = random.standard_normal((inputs, COLUMNS), dtype=np.float32)
            found = mx.quantized_matmul(mx.array(x), blocks, scales=blocks, mode=kind)
            assert_product(found, x, meant)


@needs_kernels
@pytest.mark.parametrize("kind", [kind for kind, (weights, _) in BLOCK_SIZES.items() if weights == 32])
def test_rows_need_not_fill_large_blocks(kind: str) -> None:
    for columns in (32, 96, 320, 352):
        blocks, meant = random_blocks(kind, 33, columns=columns)
        for inputs in (1, 7, 33):
            x = np.random.default_rng(0).standard_normal((inputs, columns), dtype=np.float32)
            assert_product(mx.quantized_matmul(mx.array(x), blocks, scales=blocks, mode=kind), x, meant)


@needs_kernels
def test_blocks_of_other_sizes_are_refused() -> None:
    blocks, _ = random_blocks("q4_k", 5)
    for x, mode in ((mx.zeros((1, 256)), "q4_k"), (mx.zeros((1, COLUMNS)), "q5_k"), (mx.zeros((1, 100)), "q4_k")):
        with pytest.raises(ValueError, match=f"not {x.shape[1]} columns in blocks of {mode}"):
            mx.quantized_matmul(x, blocks, scales=blocks, mode=mode)


@needs_kernels
@pytest.mark.parametrize("inputs", [1, 3, 20])
def test_products_of_different_types_share_their_inputs(inputs: int) -> None:
    """As queries, keys and values, or gate and up: computed together, and with the same bits on any number of threads."""
    library = ctypes.CDLL(str(LIBRARY))
    matrices = {kind: random_blocks(kind, 999) for kind in ("q4_k", "q6_k", "q8_0")}
    x = np.random.default_rng(1).standard_normal((inputs, COLUMNS), dtype=np.float32)
    try:
        alone: list[mx.array] = []
        for threads in (1, 2, 3):
            library.meshinfer_use_threads(threads)
            same = mx.array(x)
            found = [mx.quantized_matmul(same, blocks, scales=blocks, mode=k) for k, (blocks, _) in matrices.items()]
            gate, up, _ = found
            found.append(gate * mx.sigmoid(gate) * up)
            mx.eval(found)
            alone = alone or found
            assert all(mx.array_equal(one, other).item() for one, other in zip(alone, found, strict=True))
        for product, (_, meant) in zip(alone, matrices.values(), strict=False):
            assert_product(product, x, meant)
        assert mx.allclose(alone[3], alone[0] * mx.sigmoid(alone[0]) * alone[1], rtol=1e-5).item()
    finally:
        library.meshinfer_use_threads(thread_count())


@needs_kernels
def test_ranks_have_parts_of_a_layer() -> None:
    plain = nn.Linear(COLUMNS, 30)
    blocks, meant = random_blocks("q4_k", 30)
    x = np.random.default_rng(3).standard_normal((2, COLUMNS), dtype=np.float32)
    parts: dict[str, list[mx.array]] = {"all-to-sharded": [], "sharded-to-all": []}
    for sharding, found in parts.items():
        for rank in (0, 1):
            layer = BlockLinear("q4_k", plain)
            layer.weight = blocks
            own = x[:, 256 * rank :][:, :256] if sharding == "sharded-to-all" else x
            found.append(layer.shard(sharding, 1, TensorGroup(rank, 2))(mx.array(own)))
    assert_product(mx.concatenate(parts["all-to-sharded"], axis=-1) - plain.bias, x, meant)
    one, other = parts["sharded-to-all"]  # each adds the bias to the sum of all
    assert_product(one + other - 2 * plain.bias, x, meant)


@needs_kernels
def test_experts_have_blocks() -> None:
    blocks, meant = random_blocks("q5_k", 6, 50)
    x = np.random.default_rng(2).standard_normal((4, 1, 1, COLUMNS), dtype=np.float32)
    chosen = np.array([[0, 5], [3, 3], [1, 0], [5, 2]])
    found = mx.gather_qmm(mx.array(x), blocks, scales=blocks, rhs_indices=mx.array(chosen), mode="q5_k")
    assert_product(found, x, meant[chosen])


@pytest.mark.parametrize("converted", [False, True])
def test_layers_with_blocks_take_the_place_of_others(converted: bool) -> None:
    model = nn.Sequential(nn.Embedding(20, COLUMNS), nn.Linear(COLUMNS, 30))
    use_blocks(model, {"layers.0": "q8_0", "layers.1": "q4_k"})
    embedding, linear = model.layers
    assert isinstance(embedding, BlockEmbedding)
    assert isinstance(linear, BlockLinear)
    assert (embedding.weight_count, linear.weight_count) == (20 * COLUMNS, 30 * COLUMNS)
    (embedding.weight, rows), (linear.weight, meant) = random_blocks("q8_0", 20), random_blocks("q4_k", 30)
    if converted:
        convert_blocks(model)
        assert [type(layer) for layer in model.layers] == [nn.QuantizedEmbedding, nn.QuantizedLinear]
    expected = rows[[3, 19]] @ meant.T + np.array(linear.bias)
    np.testing.assert_allclose(np.array(model(mx.array([3, 19]))), expected, atol=5e-5 * np.abs(expected).max())
    with pytest.raises(ValueError, match=r"the model has no layers\.7"):
        use_blocks(model, {"layers.7": "q4_k"})
