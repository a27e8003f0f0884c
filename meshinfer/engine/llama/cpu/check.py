"""Tests a kernel library against ggml's own operations: `python -m meshinfer.engine.llama.cpu.check LIBRARY`.

It runs in a process of its own, so that an illegal instruction crashes only this test.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.units import MIB
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.cpu.library import GgmlKernels
from meshinfer.engine.llama.ggml import POINTER, GgmlTensor
from meshinfer.engine.llama.library import ggml_function
from meshinfer.engine.llama.machine.random_model import F16, Q8_0
from meshinfer.models.formats.gguf import GGML_TYPES, grid_of, kind_of

TOLERANCE = 0.05
"""The largest accepted relative error.

Both ggml and our kernels round a matrix product's inputs to 8 bits. After the three products of an expert, their
results differ by 2 %.
"""
_WIDTH, _ROWS, _EXPERTS = 256, 75, 3
_TOKENS = (1, 7, 40)
"""Token counts that exercise the kernels for decode, for a batch and for prefill."""


class _ContextParameters(ctypes.Structure):
    _fields_ = (("mem_size", ctypes.c_size_t), ("mem_buffer", POINTER), ("no_alloc", ctypes.c_bool))


class TrialGraph:
    """Builds small graphs of random tensors. Shapes are in ggml's order, with the innermost dimension first."""

    def __init__(self, size_bytes: int = 64 * MIB) -> None:
        self._context = ggml_function("ggml_init", POINTER, _ContextParameters)(_ContextParameters(size_bytes))
        self._weights, self._random = list[int](), np.random.default_rng(0)

    def close(self) -> None:
        ggml_function("ggml_free", None, POINTER)(self._context)

    def constant(self, type_: int, values: NDArray[Any]) -> int:
        tensor = ggml.new_tensor(self._context, type_, *(*values.shape[::-1], 1, 1, 1)[:4])
        if type_ == ggml.I32:
            ctypes.memmove(_data(tensor), values.astype(np.int32).tobytes(), 4 * values.size)
        elif grid_of(type_):  # quantising to these types takes seconds, and any bytes are valid
            _, weights, size = GGML_TYPES[type_]
            blocks = self._random.integers(0, 256, (values.size // weights, size), np.uint8)
            blocks[:, -1 if kind_of(type_) == "iq1_m" else 1] = 0x10  # the upper bits of the scale
            ctypes.memmove(_data(tensor), blocks.tobytes(), blocks.size)
        else:
            quantise_into(_data(tensor), type_, values)
        return tensor

    def random(self, *shape: int, type_: int = ggml.F32, scale: float = 1.0) -> int:
        return self.constant(type_, scale * self._random.standard_normal(shape[::-1], np.float32))

    def weight(self, type_: int, *shape: int) -> int:
        self._weights.append(self.random(*shape, type_=type_, scale=shape[0] ** -0.5))
        return self._weights[-1]

    def node(self, name: str, *arguments: float) -> int:
        """Call `ggml_<name>`. Tensors and integers are both passed in 64 bits."""
        types = (ctypes.c_float if isinstance(each, float) else POINTER for each in arguments)
        return ggml_function(f"ggml_{name}", POINTER, POINTER, *types)(self._context, *arguments)

    def error(self, kernels: GgmlKernels, results: list[int], threads: int = 2) -> float:
        """Compute `results` without the kernels and with them, and return the largest relative difference."""
        graph = self.node("new_graph")
        for each in results:
            ggml.add_to_graph(graph, each)
        expected = _computed(graph, results, 1)
        for each in self._weights:
            kernels.adopt(each)
        pairs = zip(_computed(graph, results, threads), expected, strict=True)
        return float(np.max([np.linalg.norm(ours - right) / np.linalg.norm(right) for ours, right in pairs]))


def quantise_into(address: int, type_: int, values: NDArray[Any]) -> None:
    """Write `values` to `address` in one of ggml's types."""
    floats, arguments = np.ascontiguousarray(values, np.float32), (POINTER, POINTER, *[ctypes.c_int64] * 3, POINTER)
    quantise = ggml_function("ggml_quantize_chunk", ctypes.c_size_t, ctypes.c_int, *arguments)
    quantise(type_, floats.ctypes.data, address, 0, prod(values.shape[:-1]), values.shape[-1], None)


def _data(tensor: int) -> int:
    return GgmlTensor.from_address(tensor).data


def _computed(graph: int, results: list[int], threads: int) -> list[NDArray[np.float32]]:
    memories = (ggml.memory_at(_data(each), 4 * prod(GgmlTensor.from_address(each).ne)) for each in results)
    arrays = [np.frombuffer(each, np.float32) for each in memories]
    for each in arrays:
        each.fill(np.nan)
    compute(graph, threads)
    return [each.copy() for each in arrays]


def compute(graph: int, threads: int) -> None:
    backend = ggml_function("ggml_backend_init_by_name", POINTER, ctypes.c_char_p, POINTER)(b"CPU", None)
    ggml.cpu_function(b"ggml_backend_set_n_threads", None, ctypes.c_int)(backend, threads)
    ggml_function("ggml_backend_graph_compute", ctypes.c_int, POINTER, POINTER)(backend, graph)
    ggml_function("ggml_backend_free", None, POINTER)(backend)


def _products(type_: int, graph: TrialGraph) -> list[int]:
    weight = graph.weight(type_, 2 * _WIDTH, _ROWS)
    return [graph.node("mul_mat", weight, graph.random(2 * _WIDTH, tokens)) for tokens in _TOKENS]


def _experts(type_: int, graph: TrialGraph) -> list[int]:
    gate, up, down = (graph.weight(type_, _WIDTH, rows, _EXPERTS) for rows in (_WIDTH, _WIDTH, _ROWS))
    results = list[int]()
    for tokens in _TOKENS:
        x, ids = graph.random(_WIDTH, 1, tokens), graph.constant(ggml.I32, np.arange(2 * tokens).reshape(-1, 2) % 4 - 1)
        hidden = graph.node("swiglu_split", *(graph.node("mul_mat_id", each, x, ids) for each in (gate, up)))
        results.append(graph.node("mul_mat_id", down, hidden, ids))
    return results


def _attention(type_: int, graph: TrialGraph) -> list[int]:
    """Build attention cases over consecutive, scattered and padding KV cells, with a sliding window."""
    cells, results = np.r_[:1100, 1400:1100:-2, [-1] * 30], list[int]()
    keys, values = (graph.random(64, 1401, 2, type_=type_) for _ in range(2))
    for tokens in _TOKENS:
        ages = np.arange(1250 - tokens, 1250)[:, None] - np.arange(len(cells))
        mask = graph.constant(F16, np.where((ages >= 0) & (ages < 1100), 0, -np.inf))
        inputs = graph.weight(ggml.F32, 64, tokens, 4), keys, values, mask, graph.constant(ggml.I32, cells)
        results.append(graph.node("flash_attn_ext_rows", *inputs, 2.0, 0.0, 0.0))
    return results


def _delta_rule(graph: TrialGraph) -> list[int]:
    queries, keys, values = (graph.weight(ggml.F32, 64, heads, 9, 2) for heads in (2, 2, 4))
    decays, beta = (graph.random(1, 4, 9, 2, scale=0.3) for _ in range(2))
    state = graph.random(64, 64, 4, 2, scale=0.01)
    return [graph.node("gated_delta_net", queries, keys, values, decays, beta, state, 1)]


def trial_errors(kernels: GgmlKernels, threads: int = 2) -> Iterator[tuple[str, float]]:
    """The name and the relative error of each operation."""
    cases: dict[str, Callable[[TrialGraph], list[int]]] = {"the delta rule": _delta_rule}
    cases |= {f"attention in {kind_of(each)}": partial(_attention, each) for each in (F16, Q8_0)}
    for each in filter(kernels.takes_type, GGML_TYPES):
        cases[f"products with {kind_of(each)}"] = partial(_products, each)
        cases[f"experts in {kind_of(each)}"] = partial(_experts, each)
    for name, build in cases.items():
        with closing(TrialGraph()) as graph:
            yield name, graph.error(kernels, build(graph), threads)


if __name__ == "__main__" and (
    wrong := [name for name, error in trial_errors(GgmlKernels(Path(sys.argv[1]))) if not error < TOLERANCE]
):
    sys.exit(f"wrong results of {', '.join(wrong)}")
