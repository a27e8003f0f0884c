"""Connects the graph of a slice to the stages before and after it.

    embedding ─▶ entry ─▶ layers ─▶ exit ─▶ final norm, LM head (stubs, except on the last stage)
                   ▲                  │
     hidden states ┘                  └▶ hidden states

llama.cpp shows each new graph to its backend samplers, before it allocates the graph's memory. `GraphCut` is such a sampler, for a
sequence that never occurs. It turns the entry into a copy of our input, and marks the exit as an output. So no Python runs while
a graph is computed or reused, and a GPU is waited for once per step. An evaluation callback would be called for every node.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from contextlib import ExitStack
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.ggml import POINTER, TENSOR_STRIDE, Tensor
from meshinfer.engine.llama.library import ggml_function, lc
from meshinfer.engine.llama.slices import EMBEDDING, Slice

_GET_ROWS, _CONT, _SCALE, _RESHAPE = map(ggml.op_number, ("GET_ROWS", "CONT", "SCALE", "RESHAPE"))
_NO_SEQUENCE = -1
_EXIT_NAMES = ("l_out-{}", "l_last-{}")


class Graph:
    """The tensors of a graph that is being built, in the order of their creation. Weights and caches are not among them."""

    def __init__(self, context: int, graph: int) -> None:
        self.context, self.graph = context, graph
        self.first: int = ggml.first_tensor(context)
        self.end: int = ggml.new_tensor(context, ggml.F32, 1, 1, 1, 1)
        memory = (ctypes.c_char * (self.end - self.first)).from_address(self.first)
        self.rows: NDArray[Any] = np.frombuffer(memory, ggml.TENSOR_ROW)
        self._memory = memory

    def where(self, mask: NDArray[np.bool_]) -> list[int]:
        """The addresses of these rows."""
        return [self.first + TENSOR_STRIDE * row for row in np.flatnonzero(mask).tolist()]

    def named(self, name: str) -> list[int]:
        text = name.encode() + b"\0"
        names = np.ndarray(len(self.rows), f"S{len(text)}", self._memory, Tensor.name.offset, (TENSOR_STRIDE,))
        return self.where(names == text)

    def readers(self, tensor: int) -> list[int]:
        return self.where((self.rows["src"] == tensor).any(axis=1))

    def add_leaf(self, kind: int, shape: tuple[int, ...], buffer: int, address: int) -> int:
        """A tensor in our own memory. `shape` has the fastest axis first."""
        leaf = ggml.new_tensor(self.context, kind, *shape, *[1] * (4 - len(shape)))
        ggml.bind(leaf, buffer, address)
        ggml.add_to_graph(self.graph, leaf)
        return leaf


def _at(address: int) -> Any:
    return Tensor.from_address(address)


class GraphHook:
    """Calls `on_graph` with each graph that a context builds. `install` it before the context is created."""

    def __init__(self, on_graph: Callable[[Graph], None], resources: ExitStack) -> None:
        self._on_graph = on_graph
        self._error: Exception | None = None
        self._name = ctypes.create_string_buffer(b"stage")
        self._functions = lc.llama_sampler_i(
            name=ctypes.cast(
                ctypes.CFUNCTYPE(POINTER, POINTER)(lambda _: ctypes.addressof(self._name)), lc.llama_sampler_i_name
            ),
            apply=lc.llama_sampler_i_apply(lambda *_: None),  # pyright: ignore[reportUnknownLambdaType]
            backend_init=lc.llama_sampler_i_backend_init(lambda *_: True),  # pyright: ignore[reportUnknownLambdaType]
            backend_apply=lc.llama_sampler_i_backend_apply(self._apply),
        )
        chain = lc.llama_sampler_chain_init(lc.llama_sampler_chain_default_params())
        resources.callback(lc.llama_sampler_free, chain)
        lc.llama_sampler_chain_add(chain, lc.llama_sampler_init(ctypes.pointer(self._functions), None))
        self._config = lc.llama_sampler_seq_config(_NO_SEQUENCE, ctypes.cast(chain, POINTER))

    def install(self, parameters: Any) -> None:
        parameters.samplers, parameters.n_samplers = ctypes.pointer(self._config), 1
        parameters.n_outputs_max_per_seq = 1  # it is called that often for each graph

    def check(self) -> None:
        """Raise what `on_graph` has raised."""
        if self._error is not None:
            raise self._error

    def _apply(self, _sampler: object, context: int, graph: int, data: Any) -> None:
        is_model = _at(data[0].logits).op != 0  # llama.cpp first tries a sampler on an empty graph
        if not is_model:
            for _ in range(_SPARE_TENSORS):  # it adds room for as many as it finds here
                ggml.new_tensor(context, ggml.F32, 1, 1, 1, 1)
            return
        data[0].logits = None
        try:
            self._on_graph(Graph(context, graph))
        except Exception as error:  # noqa: BLE001 - it cannot pass through C
            self._error = self._error or error


_SPARE_TENSORS = 64
_mix_streams = ggml_function("ggml_dsv4_hc_pre", POINTER, POINTER, POINTER, POINTER)


class GraphCut:
    """Cuts the graphs of one context, which computes at most `most_tokens` at a time.

    Args:
        layers: the slice.
        architecture: its name in the file.
        embedding: the bytes of `layers.embedding`.
        most_tokens: the size of a micro-batch.
        resources: to be closed after the context is freed.
    """

    def __init__(
        self, layers: Slice, architecture: str, embedding: NDArray[np.uint8], most_tokens: int, resources: ExitStack
    ) -> None:
        self._layers, self._architecture = layers, architecture
        self._tokens = np.zeros(most_tokens, np.int32)
        self._input = np.zeros(most_tokens * layers.input_width + 1, np.float32)
        self._embedding = embedding
        self._token_buffer, self._input_buffer, self._embedding_buffer = buffers = [
            ggml.host_buffer(array.ctypes.data, array.nbytes, holds_weights=array is embedding)
            for array in (self._tokens, self._input, embedding)
        ]
        for buffer in buffers:
            resources.callback(ggml.free_buffer, buffer)
        self._entry_distance: int | None = None
        self._exits: list[int] = []
        self._graph_tokens = 0
        self.hook = GraphHook(self._cut, resources)

    def feed(self, tokens: NDArray[np.int32], hidden: NDArray[np.float32] | None) -> None:
        """Set the input of the next micro-batch: its token ids, and a row of `hidden` for each."""
        self._tokens[: tokens.size] = tokens
        if hidden is not None:
            self._input[: hidden.size] = hidden.reshape(-1)

    def check(self, tokens: int) -> None:
        """After a micro-batch of that many tokens: raise an error if it did not run on one cut graph."""
        self.hook.check()
        if self._graph_tokens != tokens:
            raise MeshinferError(f"llama.cpp divided a batch of {tokens} tokens, which mixes up a stage's rows")

    def output(self) -> NDArray[np.float32]:
        """The hidden states of the micro-batch that was computed last: a row for each token."""
        parts = [
            np.empty((self._graph_tokens, prod(_at(each).ne) // self._graph_tokens), np.float32) for each in self._exits
        ]
        for tensor, part in zip(self._exits, parts, strict=True):
            ggml.read_tensor(tensor, part.ctypes.data, 0, part.nbytes)
        return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)

    def _cut(self, graph: Graph) -> None:
        layers = self._layers
        lookup = embedding_lookup(graph)
        self._graph_tokens = tokens = _at(lookup).ne[1]
        # llama.cpp sets the inputs of all kinds of layers, and aborts if one has no memory because no layer reads it.
        for each in graph.where(graph.rows["flags"] & ggml.INPUT_FLAG != 0):
            ggml.add_to_graph(graph.graph, each)
        if layers.query_scale:
            factors = graph.rows["op_params"][:, 0]
            wrong, right = np.array(layers.query_scale, np.float32)
            factors[(graph.rows["op"] == _SCALE) & np.isclose(factors.view(np.float32), wrong)] = right.view(np.int32)
        if not layers.is_last:
            self._exits = self._find_exits(graph)
            if sum(prod(_at(each).ne) for each in self._exits) != tokens * layers.output_width and self._is_full(graph):
                raise self._unknown("output")
            for each in self._exits:
                ggml.keep_as_output(each)
        if layers.embedding is not None:
            table, shape = layers.embedding, layers.embedding.shape[::-1]
            _at(lookup).src[0] = graph.add_leaf(table.type, shape, self._embedding_buffer, self._embedding.ctypes.data)
            _at(lookup).src[1] = graph.add_leaf(ggml.I32, (tokens,), self._token_buffer, self._tokens.ctypes.data)
        if not layers.is_first:
            if self._entry_distance is None:
                self._entry_distance = find_entry(graph, lookup) - lookup
            self._enter(graph, lookup + self._entry_distance, tokens)

    def _is_full(self, graph: Graph) -> bool:
        """Whether all rows pass the last layer. That may be false in graphs that only reserve memory."""
        return all(_at(each).ne[0] == self._graph_tokens for each in graph.named("out_ids"))

    def _unknown(self, what: str) -> MeshinferError:
        return MeshinferError(
            f"the {what} of a {self._architecture} stage is not where it is expected", do="run this model on one node"
        )

    def _find_exits(self, graph: Graph) -> list[int]:
        last = self._layers.end - self._layers.start - 1
        exits = [find_exit(graph, last)]
        if self._architecture == "deepseek41":
            exits += graph.named(f"hc_pre-{last}")[-1:]
        if not all(each and _at(each).type == ggml.F32 and ggml.is_contiguous(each) for each in exits):
            raise self._unknown("output")
        return exits

    def _enter(self, graph: Graph, entry: int, tokens: int) -> None:
        width, shape = self._layers.input_width, tuple(_at(entry).ne)
        mixes = shape[1] if self._architecture == "deepseek41" else 0
        if _at(entry).type != ggml.F32 or prod(shape) != tokens * (width - mixes):
            raise self._unknown("input")
        leaf = graph.add_leaf(ggml.F32, shape, self._input_buffer, self._input.ctypes.data)
        _become(entry, _CONT, leaf)


def _become(tensor: int, op: int, *sources: int) -> None:
    """Make a node the contiguous result of another operation."""
    node = _at(tensor)
    node.op, node.view_src, node.view_offs = op, 0, 0
    node.op_params[:] = [0] * len(node.op_params)
    node.src[:] = [*sources, *[0] * (len(node.src) - len(sources))]
    for axis in range(1, 4):
        node.nb[axis] = node.nb[axis - 1] * node.ne[axis - 1]


def embedding_lookup(graph: Graph) -> int:
    """The node that reads the token embedding."""
    lookups = graph.where(graph.rows["op"] == _GET_ROWS)
    return next(each for each in lookups if _at(_at(each).src[0]).name == EMBEDDING.encode())


def find_entry(graph: Graph, lookup: int) -> int:
    """The input of the first layer: the earliest value from the embedding that is read after a layer's weight was."""
    derived = [lookup]
    for address in range(lookup + TENSOR_STRIDE, graph.end, TENSOR_STRIDE):
        sources = [each for each in _at(address).src if each]
        if any(each in derived for each in sources):
            if any(_at(each).name.startswith(b"blk.") for each in sources):
                return next(each for each in derived if graph.readers(each)[-1:] >= [address])
            derived.append(address)
    return lookup


def find_exit(graph: Graph, layer: int) -> int:
    """The output of the last layer, or 0. Without a name of its own, it is the input of the final norm."""
    for name in _EXIT_NAMES:
        if found := graph.named(name.format(layer)):
            return found[-1]
    return 0
