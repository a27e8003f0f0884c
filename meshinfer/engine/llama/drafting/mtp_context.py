"""The llama.cpp context that runs an MTP head.

It is a second context on the last stage's model, and has a KV cache only for the head's own layer.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np

from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.context import logged_buffer_bytes, step_threads
from meshinfer.engine.llama.ggml import GgmlTensor
from meshinfer.engine.llama.graphs.device_logits import DeviceLogits
from meshinfer.engine.llama.graphs.graph_cut import Graph, GraphHook, drop_nodes, make_copy_of
from meshinfer.engine.llama.graphs.kept_graph import KeptGraph
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.library import check_results, failure, lc, logged_lines
from meshinfer.engine.llama.loading.slice_file import read_stored
from meshinfer.engine.llama.pending_array import BatchLogits, Floats, PendingLogits
from meshinfer.engine.llama.token_batch import TokenBatch
from meshinfer.models.formats.gguf import GgufTensor
from meshinfer.models.formats.gguf_mtp import own_mixer
from meshinfer.planning.capacity.offload_memory import MTP_CHUNK_TOKENS, MTP_TOKENS
from meshinfer.planning.model_card import CACHE_BLOCK_TOKENS, MTP_SESSIONS

_NONE, _SET_ROWS, _MUL = map(ggml.op_number, ("NONE", "SET_ROWS", "MUL"))


class Entries(NamedTuple):
    """Consecutive entries of one sequence's KV cache. Each is computed from a hidden state and the next token."""

    sequence: int
    position: int
    tokens: Sequence[int]
    hidden: Floats


class MtpContext:
    """Runs the MTP head.

    Raises:
        OutOfMemory: an allocation failed.
    """

    def __init__(self, layers: LayerRange) -> None:
        parameters = lc.llama_context_default_params()
        parameters.ctx_type, parameters.no_perf = lc.LLAMA_CONTEXT_TYPE_MTP, True
        parameters.n_ctx = MTP_TOKENS + CACHE_BLOCK_TOKENS  # with room for draft tokens
        parameters.n_batch = parameters.n_ubatch = MTP_CHUNK_TOKENS
        parameters.n_seq_max = parameters.n_outputs_max = MTP_SESSIONS
        parameters.kv_unified = True
        parameters.n_threads = parameters.n_threads_batch = step_threads().pool_size
        self._batch, self._vocab_size, self._width = TokenBatch(MTP_CHUNK_TOKENS), layers.vocab_size, layers.final_width
        self._kept, self._states = KeptGraph(layers.model), 0
        self._logits = DeviceLogits(layers.model, self._kept)
        self._joins_streams = layers.header.architecture == "qwen4exp"
        with ExitStack() as resources, logged_lines() as lines:
            self._weights = [_OwnWeight(tensor, resources) for tensor in own_mixer(layers.header)]
            self._hook = GraphHook(self._change, resources)
            self._hook.install(parameters)
            self._kept.install(parameters)
            self._context: Any = ggml.new_context(layers.model, parameters, resources)
            self._kept.locate(self._context)
            lc.llama_set_embeddings_nextn(self._context, True, True)
            self.buffer_bytes = logged_buffer_bytes(lines)
            self._resources = resources.pop_all()

    def close(self) -> None:
        self._resources.close()
        self._context = None

    def _change(self, graph: Graph) -> None:
        if self._joins_streams:
            _normalise_streams_together(graph)
        if any(GgmlTensor.from_address(each).ne[0] == 0 for each in graph.named("out_ids")):
            _end_at_cache(graph)
        else:
            self._logits.connect(graph, self._batch.outputs)
            self._states = next(reversed(graph.named("h_nextn")), 0)
        for weight in self._weights:
            weight.connect(graph)

    def use_threads(self, count: int) -> None:
        lc.llama_set_n_threads(self._context, count, count)

    def truncate(self, sequence: int, entries: int) -> None:
        lc.llama_memory_seq_rm(lc.llama_get_memory(self._context), sequence, entries or -1, -1)

    def extend(self, entries: Entries) -> None:
        """Append entries. Only their keys and values are computed."""
        sequence, position, tokens, hidden = entries
        for first in range(0, len(tokens), MTP_CHUNK_TOKENS):
            chunk = slice(first, first + MTP_CHUNK_TOKENS)
            self._decode([Entries(sequence, position + first, tokens[chunk], hidden[chunk])], with_logits=0)

    def predict(self, rows: Sequence[Entries]) -> tuple[PendingLogits, Floats]:
        """Append equally many entries to each sequence. Returns the logits and the head's hidden state after each.

        The logits are valid until the next call.
        """
        self._decode(rows, with_logits=1)
        batch = BatchLogits(self._logits, self._context, len(rows), lambda: None)
        return PendingLogits(batch, range(len(rows)), self._vocab_size), self._read_states(len(rows))

    def _read_states(self, rows: int) -> Floats:
        """llama.cpp copies the first rows of the node `h_nextn`, although most architectures have all entries in it."""
        if not self._states:  # Qwen 4 has another name for it, and only the entries with logits
            return ggml.copy_of_floats(lc.llama_get_embeddings_nextn(self._context), (rows, self._width))
        states = np.empty((rows, ggml.size_of(self._states) // (4 * self._width * rows), self._width), np.float32)
        ggml.read_tensor(self._states, states.ctypes.data, 0, states.nbytes)
        return states[:, -1]

    def _decode(self, rows: Sequence[Entries], with_logits: int) -> None:
        self._batch.clear()
        for row in rows:
            self._batch.add(row.sequence, row.position, list(row.tokens), with_logits)
        hidden = np.concatenate([row.hidden for row in rows])
        assert hidden.shape == (self._batch.size, self._width)
        self._batch.fields.embd = hidden.ctypes.data_as(ctypes.POINTER(ctypes.c_float))
        self._kept.adopt(self._batch.sequences)
        if lc.llama_decode(self._context, self._batch.fields):
            raise failure(f"llama.cpp failed to compute the MTP head for {self._batch.size} tokens")
        lc.llama_synchronize(self._context)
        check_results()
        self._hook.check()


class _OwnWeight:
    """A small weight that replaces the model's weight of the same name in the head's graphs."""

    def __init__(self, tensor: GgufTensor, resources: ExitStack) -> None:
        self._tensor, self._data = tensor, np.empty(tensor.size_bytes, np.uint8)
        read_stored(tensor, self._data.data)
        self._buffer = ggml.host_buffer(self._data.ctypes.data, tensor.size_bytes)
        resources.callback(ggml.free_buffer, self._buffer)

    def connect(self, graph: Graph) -> None:
        sources = graph.rows["src"]
        for address in filter(None, np.unique(sources).tolist()):
            if (original := GgmlTensor.from_address(address)).name == self._tensor.name.encode():
                own = ggml.new_tensor(graph.context, self._tensor.type, *original.ne)
                ggml.bind(own, self._buffer, self._data.ctypes.data)
                ggml.add_to_graph(graph.graph, own)
                sources[sources == address] = own


def _normalise_streams_together(graph: Graph) -> None:
    """Normalise the input of Qwen 4's head over all residual streams, as it was trained. llama.cpp normalises each apart.

    The two nodes exchange their roles, because a new node could not be inserted into the graph's order:

        hidden ─▶ split into streams ─▶ RMS norm ─▶ × weight     becomes     hidden ─▶ RMS norm ─▶ split ─▶ × weight
    """
    at = GgmlTensor.from_address
    products = map(at, graph.where(graph.rows["op"] == _MUL))
    (second,) = (each.src[0] for each in products if at(each.src[1]).name.endswith(b".nextn.hnorm.weight"))
    norm, split = at(second), at(first := at(second).src[0])
    hidden = at(split.src[0])
    split.op, split.op_params, split.ne, split.nb = norm.op, norm.op_params, hidden.ne, hidden.nb
    split.view_src = split.view_offs = 0
    make_copy_of(second, first)


def _end_at_cache(graph: Graph) -> None:
    """Drop all nodes after the KV cache update, from a graph that outputs no logits.

    This skips attention and the MLP, which are most of the layer's work.
    """
    rows = graph.rows
    for row in reversed(np.flatnonzero(rows["op"] == _SET_ROWS).tolist()):
        if GgmlTensor.from_address(int(rows["view_src"][row])).name.startswith(b"cache_"):
            is_later, is_leaf = np.arange(len(rows)) > row, rows["op"] == _NONE
            # Mark unused leaves as inputs, or ggml would assign them no device.
            rows["flags"][is_later & is_leaf] |= ggml.INPUT_FLAG
            drop_nodes(graph, is_later & ~is_leaf)
            return
