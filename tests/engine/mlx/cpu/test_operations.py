"""The CPU kernels compute what MLX computes: every operation that they replace, in all its forms."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from collections.abc import Iterator
from itertools import product

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.engine.mlx.cpu.library import thread_count
from meshinfer.engine.mlx.machine.platform import prepare_process
from tests.engine.mlx.cpu import operations_kit
from tests.engine.mlx.cpu.operations_kit import CASES, Inputs, Results, results_of

LIBRARY = prepare_process().kernels.path
pytestmark = pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)

TOLERANCES = {mx.float32: 1e-4, mx.float16: 1e-2, mx.bfloat16: 5e-2}
"""Of the largest number in a result. In half precision, MLX adds up in half precision, too; the kernels do not."""
ROUNDED = 3e-4
"""The same for products with packed integers: the inputs are rounded to 16 bits."""
NO_TRANSPOSE, TRANSPOSE = 111, 112
ROW_MAJOR, COLUMN_MAJOR = 101, 102


@pytest.fixture(scope="session")
def plain_results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    """What MLX's own code computes, in a process without the kernels."""
    file = tmp_path_factory.mktemp("plain") / "results.safetensors"
    command = [sys.executable, operations_kit.__file__, str(file)]
    subprocess.run(command, env=os.environ | {"MESHINFER_KERNELS": "off"}, timeout=280, check=True)
    return mx.load(str(file))


@pytest.fixture
def library() -> Iterator[ctypes.CDLL]:
    """The loaded library; afterwards it has its usual threads."""
    loaded = ctypes.CDLL(str(LIBRARY))
    yield loaded
    loaded.meshinfer_use_threads(thread_count())


def difference(ours: mx.array, plain: mx.array, least_tolerance: float = 0.0) -> str:
    """What is wrong with a result; empty if nothing is."""
    if (ours.shape, ours.dtype) != (plain.shape, plain.dtype):
        return f"{ours.dtype} {ours.shape} instead of {plain.dtype} {plain.shape}"
    if ours.size == 0:
        return ""
    size = max(1.0, mx.abs(plain).max().item())
    error = mx.abs(ours.astype(mx.float32) - plain.astype(mx.float32)).max().item() / size
    return "" if error < max(least_tolerance, TOLERANCES[ours.dtype]) else f"off by {error:.1e}"  # NaN is not less


@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_an_operation_gives_what_mlx_gives(case: str, plain_results: Results) -> None:
    least = ROUNDED if case.startswith("quantized_matmul, ") else 0.0
    found = {
        name: difference(array, plain_results[f"{case}: {name}"], least) for name, array in results_of(case).items()
    }
    assert {name: wrong for name, wrong in found.items() if wrong} == {}


@pytest.mark.parametrize("order", [ROW_MAJOR, COLUMN_MAJOR], ids=["rows", "columns"])
@pytest.mark.parametrize("right", [NO_TRANSPOSE, TRANSPOSE], ids=["b", "bT"])
@pytest.mark.parametrize("left", [NO_TRANSPOSE, TRANSPOSE], ids=["a", "aT"])
def test_sgemm_keeps_to_the_interface_of_blas(library: ctypes.CDLL, order: int, left: int, right: int) -> None:
    random = np.random.default_rng(0)
    for (m, n, k), (alpha, beta) in product(
        [(1, 1, 1), (5, 7, 33), (16, 75, 300), (40, 33, 257), (3, 4, 0)], [(1.0, 0.0), (2.0, 0.5), (0.0, 1.0)]
    ):
        a, b, c = (random.standard_normal(shape).astype(np.float32) for shape in ((m, k), (k, n), (m, n)))
        expected = alpha * (a @ b) + beta * c
        if beta == 0:
            c[:] = np.nan  # must not be read
        stored = [a.T if left == TRANSPOSE else a, b.T if right == TRANSPOSE else b, c]
        padded = [_with_gaps(matrix if order == ROW_MAJOR else matrix.T) for matrix in stored]
        (a_at, a_step), (b_at, b_step), (c_at, c_step) = ((p.ctypes.data, p.shape[1]) for p in padded)
        library.cblas_sgemm(
            order, left, right, m, n, k,
            ctypes.c_float(alpha), ctypes.c_void_p(a_at), a_step, ctypes.c_void_p(b_at), b_step,
            ctypes.c_float(beta), ctypes.c_void_p(c_at), c_step,
        )  # fmt: skip
        result, gap = padded[2][:, :-3], padded[2][:, -3:]
        np.testing.assert_allclose(
            result if order == ROW_MAJOR else result.T, expected, atol=1e-4, err_msg=f"{m, n, k}"
        )
        assert (gap == 9).all(), "what lies between the rows of c is not c's"


def _with_gaps(matrix: np.ndarray) -> np.ndarray:
    return np.ascontiguousarray(np.pad(matrix, ((0, 0), (0, 3)), constant_values=9))


@pytest.mark.parametrize(("length", "context"), [(3, 2), (40, 5), (40, 30)])
@pytest.mark.parametrize("mask", ["causal", "boolean", "added"])
def test_a_query_that_sees_no_key_gives_finite_numbers(mask: str, length: int, context: int) -> None:
    """The first queries see nothing where keys are fewer."""
    inputs = Inputs(mask)
    q, k, v = inputs.normal(1, 4, length, 64), inputs.normal(1, 2, context, 64), inputs.normal(1, 2, context, 64)
    nothing = {"boolean": mx.zeros((length, context), mx.bool_), "added": mx.full((length, context), -mx.inf)}
    result = mx.fast.scaled_dot_product_attention(q, k, v, scale=0.125, mask=nothing.get(mask, mask))
    assert mx.isfinite(result).all().item()


@pytest.mark.parametrize("rows", [1, 3, 40])
def test_results_do_not_depend_on_the_number_of_threads(library: ctypes.CDLL, rows: int) -> None:
    """Bit for bit, with matrices that are large enough to be shared."""
    inputs = Inputs(f"threads {rows}")
    w, x = inputs.normal(999, 512), inputs.normal(rows, 512)
    packed = {bits: mx.quantize(w, group_size=64, bits=bits) for bits in (3, 4, 8)}
    q, k, v = inputs.normal(1, 8, rows, 64), inputs.normal(1, 2, 700, 64), inputs.normal(1, 2, 700, 64)

    def compute(threads: int) -> Results:
        library.meshinfer_use_threads(threads)
        results = {f"{bits} bits": mx.quantized_matmul(x, *part, bits=bits) for bits, part in packed.items()}
        results |= {"parameters": x @ w.T, "BLAS": x @ mx.contiguous(w.T), "BLAS, transposed": x @ (w + 0).T}
        results["attention"] = mx.fast.scaled_dot_product_attention(q, k, v, scale=0.125)
        mx.eval(results)
        return results

    alone = compute(1)
    for threads in (3, 2, 3):
        shared = compute(threads)
        assert [name for name in alone if not mx.array_equal(alone[name], shared[name]).item()] == []
