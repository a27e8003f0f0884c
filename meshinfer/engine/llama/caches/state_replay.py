"""Drops rejected draft tokens from recurrent states, without computing the layers again.

    speculative step    the states stay as they were; the inputs of each recurrence are *recorded*
    commit              a small graph advances the states by the accepted tokens, from those inputs

A commit reads no weights, so it costs little even with experts in RAM. The record of 32 tokens takes about as much memory
as one sequence's states. The inputs' own nodes are placed in it, so recording computes nothing.

The recurrences are found by their operations, in any architecture: short convolutions, the gated delta rule and Mamba's
scan. `EngineProfile.rolling_back` lists the architectures for which a test shows that they have no other state.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from meshinfer.base.errors import EngineFault, MeshinferError, OutOfMemory
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.ggml import POINTER, TENSOR_STRIDE, GgmlTensor
from meshinfer.engine.llama.graphs.graph_cut import Graph
from meshinfer.engine.llama.library import failure, ggml_function
from meshinfer.planning.model_card import RECORDED_TOKENS

_CPY, _CONCAT, _DELTA, _SCAN, _GET_ROWS = map(
    ggml.op_number, ("CPY", "CONCAT", "GATED_DELTA_NET", "SSM_SCAN", "GET_ROWS")
)
_INPUTS = {_CONCAT: {1: 0}, _DELTA: {1: 2, 2: 2, 3: 2, 4: 2}, _SCAN: {1: 2, 2: 1, 4: 2}}
"""For each recurrence, the sources that change its state, with their axis of tokens. The others only read the state."""
_ALIGNMENT = 1024
_KEPT_GRAPHS = 64
"""Each sequence needs a graph for each number of accepted tokens. One takes 0.3 MB, and a millisecond to build."""
_TENSORS_PER_UPDATE = 12


class _InitParameters(ctypes.Structure):
    """Mirrors the C struct `ggml_init_params`."""

    _fields_ = (("mem_size", ctypes.c_size_t), ("mem_buffer", POINTER), ("no_alloc", ctypes.c_bool))


_new_context = ggml_function("ggml_init", POINTER, _InitParameters)
_new_graph = ggml_function("ggml_new_graph_custom", POINTER, POINTER, ctypes.c_size_t, ctypes.c_bool)
_graph_bytes = ggml_function("ggml_graph_overhead_custom", ctypes.c_size_t, ctypes.c_size_t, ctypes.c_bool)
_delta_rule = ggml_function("ggml_gated_delta_net", POINTER, *[POINTER] * 7, ctypes.c_int64)
_scan = ggml_function("ggml_ssm_scan", POINTER, *[POINTER] * 8, ctypes.c_int64)
_view = ggml_function("ggml_view_2d", POINTER, POINTER, POINTER, *[ctypes.c_int64] * 2, *[ctypes.c_size_t] * 2)
_copy = ggml_function("ggml_cpy", POINTER, POINTER, POINTER, POINTER)
_place_view = ggml_function("ggml_backend_view_init", ctypes.c_int, POINTER)
_allocate = ggml_function("ggml_backend_buft_alloc_buffer", POINTER, POINTER, ctypes.c_size_t)
_base_of = ggml_function("ggml_backend_buffer_get_base", POINTER, POINTER)
_clear = ggml_function("ggml_backend_buffer_clear", None, POINTER, ctypes.c_uint8)
_new_backend = ggml_function("ggml_backend_dev_init", POINTER, POINTER, ctypes.c_char_p)
_free_backend = ggml_function("ggml_backend_free", None, POINTER)
_compute = ggml_function("ggml_backend_graph_compute_async", ctypes.c_int, POINTER, POINTER)
_synchronize = ggml_function("ggml_backend_synchronize", None, POINTER)


def _at(address: int) -> Any:
    return GgmlTensor.from_address(address)


def _root(address: int) -> int:
    return _at(address).view_src or address


class _Input(NamedTuple):
    """A recorded source of a recurrence."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    axis: int
    start: int
    """The offset in the record of the node that the source is a view of."""
    offset: int
    """The source's offset in each token of that node."""


@dataclass(frozen=True, slots=True)
class _Update:
    """One recurrence of one layer."""

    operation: int
    cache: int
    """The tensor of all sequences' states."""
    offset: int
    """The state's offset in a sequence's row of `cache`."""
    shape: tuple[int, ...]
    inputs: tuple[_Input, ...]
    decays: int
    """The weight of a scan."""


@dataclass(slots=True)
class _Device:
    """The record on one device. It begins with a zero, and ends with room for the result of one update."""

    updates: list[_Update] = field(default_factory=list[_Update])
    recorded_bytes: int = _ALIGNMENT
    result_bytes: int = 0
    buffer: int = 0
    base: int = 0
    backend: int = 0


class StateReplay:
    """Records the recurrences of a context's speculative steps, and commits their accepted tokens.

    It must `survey` a graph with several tokens of each sequence, and then `allocate`.
    """

    def __init__(self) -> None:
        self._devices: dict[int, _Device] = {}
        self._updates: list[tuple[_Device, _Update]] | None = None
        """In the order of the graph."""
        self._graphs: dict[tuple[int, int, int], tuple[Any, list[int]]] = {}
        self._is_running = False
        self.size_bytes = 0
        self.is_supported = True
        """Whether the states' devices compute all recurrences and their inputs. llama.cpp leaves some to the CPU."""

    @property
    def takes_rows(self) -> bool:
        """Whether a step may have several sequences. A scan's state would be lost if it moved to another cell."""
        return all(update.operation != _SCAN for _, update in self._updates or ())

    def survey(self, graph: Graph) -> None:
        """Find the recurrences, unless that is done or the graph is unsuited."""
        if self._updates is not None:
            return
        stores = list(_stores(graph))
        if any(_tokens_of(node) < 2 for _, node in stores):
            return
        self._updates, starts = [], dict[int, int]()
        for store, node in stores:
            device = self._devices.setdefault(ggml.device_of(store.view_src), _Device())
            nodes = ctypes.addressof(node), *(_root(node.src[at]) for at in _INPUTS[node.op])
            self.is_supported &= all(ggml.supports(ggml.device_of(store.view_src), each) for each in nodes)
            inputs = tuple(_input(node.src[at], axis, device, starts) for at, axis in _INPUTS[node.op].items())
            state = _at(node.src[{_DELTA: 5}.get(node.op, 0)])
            shape = (*state.ne[: 2 if node.op == _CONCAT else 3],)
            offset = store.view_offs % _at(store.view_src).nb[1]
            update = _Update(node.op, store.view_src, offset, shape, inputs, node.src[3] * (node.op == _SCAN))
            result_bytes = 4 * int(np.prod(shape)) + RECORDED_TOKENS * max(each.strides[each.axis] for each in inputs)
            device.result_bytes = max(device.result_bytes, result_bytes)
            device.updates.append(update)
            self._updates.append((device, update))

    def allocate(self, resources: ExitStack) -> None:
        """Raises OutOfMemory."""
        assert self._updates is not None, "llama.cpp builds the graph of a prefill chunk with each context"
        for address, device in self._devices.items():
            size = device.recorded_bytes + device.result_bytes
            device.buffer = _allocate(ggml.buffer_type(_at(device.updates[0].cache).buffer), size)
            if not device.buffer:
                raise failure("llama.cpp cannot allocate the record of draft tokens", OutOfMemory)
            resources.callback(ggml.free_buffer, device.buffer)
            _clear(device.buffer, 0)
            device.base, device.backend = _base_of(device.buffer), _new_backend(address, None)
            resources.callback(_free_backend, device.backend)
            self.size_bytes += size
        resources.callback(self.wait)

    def record(self, graph: Graph, first: int) -> None:
        """Make a new graph leave the states unchanged, and record its tokens from the place `first` on."""
        for (store, node), (device, update) in zip(_stores(graph), self._updates or (), strict=True):
            for at, (_, strides, axis, start, _) in zip(_INPUTS[node.op], update.inputs, strict=True):
                root = _at(_root(node.src[at]))
                root.buffer, root.data = device.buffer, device.base + start + first * strides[axis]
                root.flags |= ggml.OUTPUT_FLAG  # or a fused kernel may skip it
            # The state is still stored, because llama.cpp may have moved the sequence to another cell.
            if node.op == _SCAN:
                store.op, store.src[0], store.src[1] = _GET_ROWS, _at(node.src[0]).src[0], node.src[6]
            else:
                store.src[0] = node.src[5 if node.op == _DELTA else 0]
        # ggml keeps its memory plan for a graph of equally many nodes, but a backend may now order them differently.
        ggml.add_to_graph(graph.graph, _view(graph.context, ggml.graph_node(graph.graph, 0), 0, 1, 0, 0))

    def commit(self, cell: int, first: int, count: int) -> None:
        """Advance the states in `cell` by `count` recorded tokens. The step must be finished; `wait` must follow."""
        key = cell, first, count
        if (kept := self._graphs.pop(key, None)) is None:
            kept = self._build(*key)
            if len(self._graphs) == _KEPT_GRAPHS:
                self.wait()
                del self._graphs[next(iter(self._graphs))]
        self._graphs[key], self._is_running = kept, True
        for device, graph in zip(self._devices.values(), kept[1], strict=True):
            if _compute(device.backend, graph):
                raise failure("llama.cpp failed to commit draft tokens", EngineFault)

    def wait(self) -> None:
        if self._is_running:
            self._is_running = False
            for device in self._devices.values():
                _synchronize(device.backend)

    def _build(self, cell: int, first: int, count: int) -> tuple[Any, list[int]]:
        """The memory of a ggml context, and a graph in it for each device."""
        tensors = _TENSORS_PER_UPDATE * len(self._updates or ()) + 1
        memory = np.empty(tensors * TENSOR_STRIDE + len(self._devices) * _graph_bytes(tensors, False) + 64, np.uint8)
        address = memory.ctypes.data + -memory.ctypes.data % 64
        context = _new_context(_InitParameters(len(memory) - 64, address, no_alloc=True))
        graphs: list[int] = []
        for device in self._devices.values():
            graphs.append(_new_graph(context, tensors, False))
            for update in device.updates:
                ggml.add_to_graph(graphs[-1], _advance(context, device, update, cell, range(first, first + count)))
        ggml_function("ggml_free", None, POINTER)(context)  # only its handle, because the memory is ours
        return memory, graphs


def _stores(graph: Graph) -> Iterator[tuple[Any, Any]]:
    """Each node that stores a recurrence's result in the cache, and that recurrence."""
    rows = graph.rows
    is_cached = (rows["view_src"] < graph.first) | (rows["view_src"] >= graph.end)
    for store in map(_at, graph.where((rows["op"] == _CPY) & is_cached & (rows["ne"].min(axis=1) > 0))):
        if (node := _at(_root(store.src[0]))).op in _INPUTS:
            yield store, node


def _tokens_of(node: Any) -> int:
    return _at(node.src[1]).ne[_INPUTS[node.op][1]]


def _input(address: int, axis: int, device: _Device, starts: dict[int, int]) -> _Input:
    """Describe a source. Its node gets a place in the record, unless `starts` has one."""
    source, root = _at(address), _root(address)
    stride, sequence_axis = source.nb[axis], max(axis + 1, 2)
    if ggml.size_of(root) != stride * source.ne[axis] * source.ne[sequence_axis]:
        raise MeshinferError(f"llama.cpp's node {source.name.decode()!r} is not ordered by token")
    if root not in starts:
        starts[root] = device.recorded_bytes
        device.recorded_bytes += -(-RECORDED_TOKENS * stride // _ALIGNMENT) * _ALIGNMENT
    return _Input(tuple(source.ne[:sequence_axis]), tuple(source.nb), axis, starts[root], source.view_offs)


def _advance(context: int, device: _Device, update: _Update, cell: int, tokens: range) -> int:
    """Build the nodes that advance one state, and return the last."""

    def leaf(shape: Sequence[int], buffer: int, address: int, kind: int = ggml.F32) -> int:
        tensor = ggml.new_tensor(context, kind, *shape, *[1] * (4 - len(shape)))
        ggml.bind(tensor, buffer, address)
        return tensor

    def recorded(each: _Input) -> int:
        shape = [len(tokens) if axis == each.axis else size for axis, size in enumerate(each.shape)]
        tensor = leaf(
            shape, device.buffer, device.base + each.start + each.offset + tokens[0] * each.strides[each.axis]
        )
        strides = each.strides[: len(shape)]
        _at(tensor).nb[:] = [*strides, *[len(tokens) * each.strides[each.axis]] * (4 - len(shape))]
        return tensor

    cache, inputs = _at(update.cache), [*map(recorded, update.inputs)]
    state = leaf(update.shape, cache.buffer, cache.data + cell * cache.nb[1] + update.offset)
    if update.operation == _CONCAT:
        result, (kept, channels) = ggml.concatenate(context, state, inputs[0], 0), update.shape
        new_state = _view(context, result, kept, channels, _at(result).nb[1], 4 * len(tokens))
    else:
        # The keys stand in for the queries, whose results are not needed.
        if update.operation == _DELTA:
            result = _delta_rule(context, inputs[0], *inputs, state, 1)
        else:
            zero = leaf((1,), device.buffer, device.base, ggml.I32)
            result = _scan(context, state, *inputs[:2], update.decays, inputs[2], inputs[2], zero, 1)
        size = ggml.size_of(state)
        new_state = _view(context, result, size // 4, 1, size, ggml.size_of(result) - size)
    ggml.bind(result, device.buffer, device.base + device.recorded_bytes)
    stored = _copy(context, new_state, state)
    for view in (new_state, stored):
        _place_view(view)
    return stored
