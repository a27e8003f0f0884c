"""Reduces the logits on the GPU, to the maximum of each block of the vocabulary.

The sampler then reads only the few blocks that can matter (`engine.cpu_sampling`), instead of a megabyte for each row. The
reduction is the same for all requests, so a graph serves any mixture of sampling settings. llama.cpp's own GPU samplers
would need a graph for each, and draw other random numbers.
"""

from __future__ import annotations

import ctypes

import numpy as np
from numpy.typing import NDArray

from meshinfer.engine.cpu_sampling import BLOCK
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.ggml import POINTER, GgmlTensor
from meshinfer.engine.llama.graphs.graph_cut import Graph
from meshinfer.engine.llama.library import ggml_function

_MAXIMUM, _MEAN = 0, 1
"""Values of the C enum `ggml_op_pool`."""
_pool = ggml_function("ggml_pool_2d", POINTER, POINTER, POINTER, *[ctypes.c_int] * 5, ctypes.c_float, ctypes.c_float)
_concatenate = ggml_function("ggml_concat", POINTER, POINTER, POINTER, POINTER, ctypes.c_int)


class BlockMaxima:
    """Adds the reduction to a context's graphs, and reads its result."""

    def __init__(self) -> None:
        self._node = self._rows = self._blocks = 0

    def connect(self, graph: Graph) -> None:
        logits = GgmlTensor.from_address(GgmlTensor.from_address(graph.logits).view_src).src[0]  # without their padding
        size = GgmlTensor.from_address(logits).ne
        self._rows, self._blocks = size[1], size[0] // BLOCK
        if not self._blocks:
            return
        # A graph without logits gets the nodes too, because ggml plans its memory again when their number changes. Its
        # API refuses empty ones, so they are emptied afterwards.
        size[1] = max(1, self._rows)
        # A GPU's maximum ignores NaN, and its mean does not.
        pools = [_pool(graph.context, logits, kind, BLOCK, 1, BLOCK, 1, 0, 0) for kind in (_MAXIMUM, _MEAN)]
        self._node = _concatenate(graph.context, *pools, 0)
        for each in (logits, *pools, self._node):
            GgmlTensor.from_address(each).ne[1] = self._rows
        ggml.keep_as_output(self._node)
        ggml.add_to_graph(graph.graph, self._node)

    def read(self, rows: int) -> NDArray[np.float32] | None:
        """The maxima of a finished batch's whole blocks, as [rows, blocks].

        None if a logit is NaN, or if llama.cpp has divided the batch.
        """
        if rows != self._rows or not self._blocks:
            return None
        both = np.empty((rows, 2 * self._blocks), np.float32)
        ggml.read_tensor(self._node, both.ctypes.data, 0, both.nbytes)
        return None if np.isnan(both.max()) else both[:, : self._blocks]
