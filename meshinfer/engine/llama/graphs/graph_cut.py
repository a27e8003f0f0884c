"""Connects the compute graph of a slice (a range of layers) to the stages before and after it.

    embedding ─▶ entry ─▶ layers ─▶ exit ─▶ final norm, LM head (stubs, except on the last stage)
                   ▲                  │
     hidden states ┘                  └▶ hidden states

llama.cpp passes each new graph to its backend samplers before it allocates the graph's memory. `GraphHook` registers as
such a sampler, for an unused sequence id, to get access to the graph. `GraphCut` then turns the entry node into a copy
of our input, and marks the exit node as an output.

As a result, no Python runs while a graph is computed or reused, and a step synchronises with the GPU only once. The
alternative, an evaluation callback, would be called for every node.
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
from meshinfer.engine.llama.ggml import POINTER, TENSOR_STRIDE, GgmlTensor
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading.cuts import EMBEDDING, CarriedStream
from meshinfer.engine.llama.loading.slices import ENTRY, EXIT, Slice

_NONE, _GET_ROWS, _CONT, _SCALE, _MUL_MAT, *_NORMS = map(
    ggml.op_number, ("NONE", "GET_ROWS", "CONT", "SCALE", "MUL_MAT", "NORM", "RMS_NORM")
)
_NO_SEQUENCE = -1
_OF_TOKENS = ("engram_rows",)
"""Values passed between stages that derive from token ids, and so are absent from an image batch's graph."""
_SPARE_TENSORS = 128
"""Number of tensor slots reserved in each graph for the tensors that meshinfer adds.

It needs one for each value passed between stages, one for each n-gram lookup, and six more.
"""


class Graph:
    """The tensors of a graph that is being built, in the order of their creation. Weights and caches are not among them."""

    def __init__(self, context: int, graph: int, logits: int) -> None:
        self.context, self.graph, self.logits = context, graph, logits
        self.first: int = ggml.first_tensor(context)
        self.end: int = ggml.new_tensor(context, ggml.F32, 1, 1, 1, 1)
        memory = ggml.memory_at(self.first, self.end - self.first)
        self.rows: NDArray[Any] = np.frombuffer(memory, ggml.TENSOR_ROW)
        self._memory = memory

    def where(self, mask: NDArray[np.bool_]) -> list[int]:
        """Return the addresses of the tensors that `mask` selects."""
        return [self.first + TENSOR_STRIDE * row for row in np.flatnonzero(mask).tolist()]

    def named(self, name: str) -> list[int]:
        text = name.encode() + b"\0"
        names = np.ndarray(len(self.rows), f"S{len(text)}", self._memory, GgmlTensor.name.offset, (TENSOR_STRIDE,))
        return self.where(names == text)

    def readers(self, tensor: int) -> list[int]:
        return self.where((self.rows["src"] == tensor).any(axis=1))


def _at(address: int) -> Any:
    return GgmlTensor.from_address(address)


def _accept(*_arguments: object) -> bool:
    return True


class GraphHook:
    """Calls `on_graph` with each graph that a context builds. `install` it before the context is created."""

    def __init__(self, on_graph: Callable[[Graph], object], resources: ExitStack) -> None:
        self._on_graph = on_graph
        self._error: Exception | None = None
        self._functions = lc.llama_sampler_i(
            name=ctypes.cast(ggml.name_function(b"stage"), lc.llama_sampler_i_name),
            apply=lc.llama_sampler_i_apply(_accept),
            backend_init=lc.llama_sampler_i_backend_init(_accept),
            backend_apply=lc.llama_sampler_i_backend_apply(self._apply),
        )
        chain = lc.llama_sampler_chain_init(lc.llama_sampler_chain_default_params())
        # The callback keeps `self` alive, because the sampler points to its functions.
        resources.callback(lambda: (lc.llama_sampler_free(chain), self))
        lc.llama_sampler_chain_add(chain, lc.llama_sampler_init(ctypes.pointer(self._functions), None))
        self._config = lc.llama_sampler_seq_config(_NO_SEQUENCE, ctypes.cast(chain, POINTER))

    def install(self, parameters: Any) -> None:
        parameters.samplers, parameters.n_samplers = ctypes.pointer(self._config), 1
        parameters.n_outputs_max_per_seq = 1  # llama.cpp calls the sampler this many times for each graph.

    def check(self) -> None:
        """Re-raise the first exception of `on_graph`, which could not cross the C callback."""
        if self._error is not None:
            raise self._error

    def _apply(self, _sampler: object, context: int, graph: int, data: Any) -> None:
        logits = data[0].logits
        if _at(logits).op == _NONE:  # llama.cpp first tries a sampler on an empty graph
            for _ in range(_SPARE_TENSORS):  # llama.cpp enlarges each graph by the number of tensors created here.
                ggml.new_tensor(context, ggml.F32, 1, 1, 1, 1)
            return
        data[0].logits = None
        try:
            self._on_graph(Graph(context, graph, logits))
        except Exception as error:  # noqa: BLE001 - an exception cannot cross a C callback
            self._error = self._error or error


class GraphCut:
    """Rewires a context's graphs to take the previous stage's output and to expose the next stage's input.

    Args:
        layers: the loaded slice of the model.
        embedding: the bytes of `layers.embedding`.
        absent: the addresses of the tensors of the slice's placeholder layers.
        most_tokens: the maximum number of tokens in a micro-batch.
        resources: to be closed after the context is freed.
    """

    def __init__(
        self,
        layers: Slice,
        embedding: NDArray[np.uint8],
        absent: frozenset[int],
        most_tokens: int,
        resources: ExitStack,
    ) -> None:
        self._layers, self._embedding, self._absent = layers, embedding, absent
        self._tokens = np.zeros(most_tokens, np.int32)
        self._inputs = {stream: np.zeros((most_tokens, stream.width), np.float32) for stream in layers.inputs}
        self._buffers: dict[int, int] = {}
        for array in (self._tokens, embedding, *self._inputs.values()):
            buffer = ggml.host_buffer(array.ctypes.data, array.nbytes, holds_weights=array is embedding)
            resources.callback(ggml.free_buffer, buffer)
            self._buffers[array.ctypes.data] = buffer
        self._entry_distances: dict[bool, int] = {}
        """Byte offset of the entry node from the embedding lookup, keyed by whether the graph is for an image."""
        self._exits: dict[CarriedStream, int] = {}
        """The graph node of each output stream that this stage computes. An image's graph lacks some, which are sent as zeros."""
        self._graph_tokens = 0

    def feed(self, first: int, tokens: list[int], hidden: NDArray[np.float32] | None) -> None:
        """Write the next micro-batch's input from row `first` on: the rows of `hidden` or, if it is None, `tokens`."""
        rows, column = slice(first, first + len(tokens)), 0
        if hidden is None:
            self._tokens[rows] = tokens
            return
        for stream, array in self._inputs.items():
            array[rows] = hidden[:, column : column + stream.width]
            column += stream.width

    def feed_entry(self, features: NDArray[np.float32], width: int) -> None:
        """For an image micro-batch, copy the previous stage's hidden states into `features`, if they are `width` wide.

        Many architectures pass image features directly to their first layer. The entry node is then a graph input,
        which cannot be rewired, so the hidden states must arrive as features.
        """
        for stream, node in self._layers.inputs.items():
            if node == ENTRY and stream.width == width:
                features[:, :width] = self._inputs[stream][: len(features)]

    def check(self, tokens: int) -> None:
        """Raise an error unless the latest graph is for a whole micro-batch of `tokens` tokens."""
        if self._graph_tokens != tokens:
            raise MeshinferError(f"llama.cpp divided a batch of {tokens} tokens, which mixes up a stage's rows")

    def read(self, first: int, hidden: NDArray[np.float32]) -> None:
        """Fill `hidden` with the output of the finished micro-batch, from its row `first` on."""
        column = 0
        for stream in self._layers.outputs:
            own = hidden[:, column : column + stream.width]
            column += stream.width
            if stream in self._inputs:
                own[:] = self._inputs[stream][first : first + len(own)]
            elif stream not in self._exits:
                own[:] = 0
            elif prod(_at(self._exits[stream]).ne) != self._graph_tokens * stream.width:
                raise _unexpected(stream)
            else:
                target = own if own.flags.c_contiguous else np.empty_like(own)
                ggml.read_tensor(self._exits[stream], target.ctypes.data, 4 * first * stream.width, target.nbytes)
                if target is not own:
                    own[:] = target

    def cut(self, graph: Graph) -> list[int]:
        """Connect a new graph to the neighbouring stages. Returns the nodes that receive the input streams."""
        layers, lookup = self._layers, embedding_lookup(graph)
        self._graph_tokens = tokens = _at(lookup).ne[1]
        # Add every input tensor to the graph, so that it is allocated even if no layer of this slice reads it.
        # llama.cpp writes all inputs, and aborts if one has no memory.
        for each in graph.where(graph.rows["flags"] & ggml.INPUT_FLAG != 0):
            ggml.add_to_graph(graph.graph, each)
        if layers.rescaled:
            factors = graph.rows["op_params"][:, 0]
            wrong, right = np.array(layers.rescaled, np.float32)
            factors[(graph.rows["op"] == _SCALE) & np.isclose(factors.view(np.float32), wrong)] = right.view(np.int32)
        features = _features(lookup)
        lacking = _OF_TOKENS if features else ()
        made = [stream for stream in layers.outputs if stream not in layers.inputs]
        self._exits = exits = {
            each: self._find(graph, lookup, each, layers.outputs[each]) for each in made if each.node not in lacking
        }
        taken = {stream: node for stream, node in layers.inputs.items() if node and stream.node not in lacking}
        entries = {stream: self._find(graph, lookup, stream, node) for stream, node in taken.items()}
        for stream, entry in entries.items():
            if prod(shape := tuple(_at(entry).ne)) != tokens * stream.width:
                raise _unexpected(stream)
            if entry != features:  # An entry that is the image input cannot be replaced: `feed_entry` fills it instead.
                make_copy_of(entry, self._leaf(graph, self._inputs[stream], ggml.F32, shape))
        if layers.embedding is not None:
            _at(lookup).src[0] = self._leaf(graph, self._embedding, layers.embedding.type, layers.embedding.shape[::-1])
            _at(lookup).src[1] = self._leaf(graph, self._tokens, ggml.I32, (tokens,))
        if self._absent:
            _drop_readers(graph, self._absent)
        for stream, each in exits.items():
            if (_at(each).op == _NONE and each != features) or not ggml.is_contiguous(each):
                raise _unexpected(stream)
            ggml.keep_as_output(each)
        return list(entries.values())

    def _leaf(self, graph: Graph, array: NDArray[Any], kind: int, shape: tuple[int, ...]) -> int:
        leaf = ggml.new_tensor(graph.context, kind, *shape, *[1] * (4 - len(shape)))
        ggml.bind(leaf, self._buffers[array.ctypes.data], array.ctypes.data)
        ggml.add_to_graph(graph.graph, leaf)
        return leaf

    def _find(self, graph: Graph, lookup: int, stream: CarriedStream, node: str) -> int:
        if node == ENTRY:
            features = _features(lookup)
            if bool(features) not in self._entry_distances:
                self._entry_distances[bool(features)] = _find_entry(graph, features or lookup) - lookup
            found = [lookup + self._entry_distances[bool(features)]]
        elif node != EXIT:
            found = graph.named(node) or graph.named(node.replace("l_out", "l_last"))
        elif stream.width == _at(lookup).ne[0]:
            found = _final_norm_input(graph)
        else:  # several residual streams, which are mixed before the final norm
            last = len(self._layers.layers) - 1
            found = graph.named(f"l_out-{last}") or graph.named(f"l_last-{last}") or graph.named("h_nextn")
        if not found or _at(found[-1]).type != ggml.F32:
            raise _unexpected(stream)
        return found[-1]


def _unexpected(stream: CarriedStream) -> MeshinferError:
    return MeshinferError(
        f"llama.cpp's graph of this model has no {stream.node} of layer {stream.layer} to pass between stages",
        do="run the model on one node",
    )


def make_copy_of(tensor: int, source: int) -> None:
    node = _at(tensor)
    node.op, node.view_src, node.view_offs = _CONT, 0, 0
    node.op_params[:] = [0] * len(node.op_params)
    node.src[:] = [source, *[0] * (len(node.src) - 1)]
    for axis in range(1, 4):
        node.nb[axis] = node.nb[axis - 1] * node.ne[axis - 1]


def _drop_readers(graph: Graph, absent: frozenset[int]) -> None:
    """Drop all nodes that depend on these tensors."""
    dropped = set(absent)
    mask = np.zeros(len(graph.rows), np.bool_)
    for row, sources in enumerate(graph.rows["src"].tolist()):
        if not dropped.isdisjoint(sources):
            dropped.add(graph.first + row * TENSOR_STRIDE)
            mask[row] = True
    drop_nodes(graph, mask)


def drop_nodes(graph: Graph, mask: NDArray[np.bool_]) -> None:
    """Turn the nodes that `mask` selects into empty nodes.

    They stay in the graph, because llama.cpp disables flash attention for all layers if any layer's attention node has
    no device.
    """
    for column in ("op", "src", "view_src", "ne"):
        graph.rows[column][mask] = 0


def embedding_lookup(graph: Graph) -> int:
    """The node that reads the token embedding."""
    lookups = graph.where(graph.rows["op"] == _GET_ROWS)
    return next(each for each in lookups if _at(_at(each).src[0]).name == EMBEDDING.encode())


def _features(lookup: int) -> int:
    """Return the input tensor for image features, which follows the token id input. 0 in a text graph."""
    return 0 if _at(lookup).flags & ggml.COMPUTE_FLAG else _at(lookup).src[1] + TENSOR_STRIDE


def _find_entry(graph: Graph, lookup: int) -> int:
    """Find the graph node that is the input of the first layer.

    The search follows the values derived from the embedding until a node combines one with a layer's weight. The result
    is the earliest of those values that this node or a later node reads.
    """
    derived = [lookup]
    for address in range(lookup + TENSOR_STRIDE, graph.end, TENSOR_STRIDE):
        sources = [each for each in _at(address).src if each]
        if any(each in derived for each in sources):
            if any(_at(each).name.startswith(b"blk.") for each in sources):
                return next(each for each in derived if graph.readers(each)[-1:] >= [address])
            derived.append(address)
    return lookup


def _final_norm_input(graph: Graph) -> list[int]:
    """Find the last layer's output through the final norm. Returns an empty list without such a norm.

    A search by name would fail: many architectures leave this node unnamed, or rename it.
    """
    node = graph.logits
    while node and _at(node).op not in _NORMS:
        node = _at(node).src[_at(node).op == _MUL_MAT]
    return [without_selection(_at(node).src[0])] if node else []


def without_selection(node: int) -> int:
    """Return the source of `node` if `node` only selects the rows that get logits, and otherwise `node`."""
    is_selection = _at(node).op == _GET_ROWS and _at(_at(node).src[1]).name == b"out_ids"
    return _at(node).src[0] if is_selection else node
