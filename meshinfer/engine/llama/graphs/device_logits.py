"""Keeps a step's logits on the GPU, and has the graph select each row's likeliest tokens.

A row has a megabyte, and a speculative step has up to 31. The sampler nearly always decides among the selected tokens
(`engine.cpu_sampling.RowSampler.pick_among`), and otherwise downloads that one row. The selection is the same for all
requests, so a graph serves any mixture of sampling settings, grammars and penalties.
"""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.cpu_sampling import BLOCK
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.ggml import POINTER, GgmlTensor
from meshinfer.engine.llama.graphs.graph_cut import Graph
from meshinfer.engine.llama.graphs.kept_graph import KeptGraph
from meshinfer.engine.llama.library import ggml_function, lc

CANDIDATES = 128
"""Twice the largest top-k that models recommend, which leaves room for tokens that penalties or a grammar remove."""

_top_k = ggml_function("ggml_top_k", POINTER, POINTER, POINTER, ctypes.c_int)
_soft_max = ggml_function("ggml_soft_max", POINTER, POINTER, POINTER)
_reshape = ggml_function("ggml_reshape_3d", POINTER, POINTER, POINTER, *[ctypes.c_int64] * 3)
_get_rows = ggml_function("ggml_get_rows", POINTER, POINTER, POINTER, POINTER)
_cast = ggml_function("ggml_cast", POINTER, POINTER, POINTER, ctypes.c_int)
_pool = ggml_function("ggml_pool_2d", POINTER, POINTER, POINTER, *[ctypes.c_int] * 5, ctypes.c_float, ctypes.c_float)
_POOL_MAXIMUM = 0


class DeviceLogits:
    """Reads the logits of a context's finished batch. Without `connect`, llama.cpp downloads them itself."""

    def __init__(self, model: int, kept: KeptGraph) -> None:
        self._kept = kept
        self._columns: int = lc.llama_vocab_n_tokens(lc.llama_model_get_vocab(model))
        self._logits = self._selection = self._rows = 0
        """The latest graph's nodes, or 0 if its logits are downloaded, and their number of rows."""

    def connect(self, graph: Graph, rows: int) -> None:
        """Change a new graph. `rows` is the number of the batch's tokens that get logits."""
        logits = GgmlTensor.from_address(GgmlTensor.from_address(graph.logits).view_src).src[0]  # without their padding
        self._logits, self._selection, self._rows = 0, 0, rows
        columns, own_rows = GgmlTensor.from_address(logits).ne[:2]
        if columns < BLOCK or (device := _device_of_head(logits)) == ggml.cpu_device():
            return
        # A graph without logits gets the nodes too, because ggml plans its memory again when their number changes.
        context = graph.context
        ids, probabilities = _top_k(context, logits, CANDIDATES), _soft_max(context, logits)
        chosen = [
            _get_rows(context, _reshape(context, each, 1, columns, own_rows), ids) for each in (logits, probabilities)
        ]
        numbers = _cast(context, _reshape(context, ids, 1, CANDIDATES, own_rows), ggml.F32)
        selection, maxima = numbers, _block_maxima(context, logits)
        for part in (*chosen, _reshape(context, maxima, 1, columns // BLOCK, own_rows)):
            selection = ggml.concatenate(context, selection, part, 1)
        nodes = ids, probabilities, *chosen, numbers, maxima, selection
        if own_rows and not all(ggml.supports(device, each) for each in nodes):
            return
        ggml.keep_as_output(selection)
        ggml.add_to_graph(graph.graph, selection)
        # If llama.cpp divides a batch, only its own buffer collects all rows.
        if own_rows == rows and self._kept.skip_download(logits):
            ggml.keep_as_output(logits)
            self._logits, self._selection = logits, selection

    def candidates(self, rows: int) -> NDArray[np.float32] | None:
        """For each row: the selected tokens' ids, logits and probabilities, then the blocks' maxima. None without a selection."""
        if not self._selection:
            return None
        self._check(rows)
        table = np.empty((rows, GgmlTensor.from_address(self._selection).ne[1]), np.float32)
        ggml.read_tensor(self._selection, table.ctypes.data, 0, table.nbytes)
        return table

    def download(self, context: Any, rows: int, wanted: range) -> NDArray[np.float32]:
        """A view of the `wanted` of the batch's `rows`, in llama.cpp's output buffer, which a GPU fills fastest."""
        row_bytes = 4 * self._columns
        offset, size = wanted.start * row_bytes, len(wanted) * row_bytes
        address = ctypes.addressof(lc.llama_get_logits(context).contents) + offset
        if self._logits:
            self._check(rows)
            ggml.read_tensor(self._logits, address, offset, size)
        return np.frombuffer(ggml.memory_at(address, size), np.float32).reshape(-1, self._columns)

    def _check(self, rows: int) -> None:
        if rows != self._rows:
            raise MeshinferError(f"llama.cpp divided a batch with {rows} rows of logits")


def _block_maxima(context: int, logits: int) -> int:
    size = GgmlTensor.from_address(logits).ne
    rows, size[1] = size[1], max(1, size[1])  # ggml refuses to pool an empty tensor
    maxima = _pool(context, logits, _POOL_MAXIMUM, BLOCK, 1, BLOCK, 1, 0, 0)
    size[1] = GgmlTensor.from_address(maxima).ne[1] = rows
    return maxima


def _device_of_head(logits: int) -> int:
    """The device of the LM head: of the first weight that the logits derive from."""
    while not (node := GgmlTensor.from_address(logits)).buffer:
        if not (logits := node.src[0]):
            return ggml.cpu_device()
    return ggml.device_of(logits)
