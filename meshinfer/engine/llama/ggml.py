"""ctypes bindings for the ggml structures and functions that are needed to load and run a range of layers.

The structure layouts match the pinned ggml version.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cache
from itertools import count, takewhile
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import MissingExtra
from meshinfer.engine.llama.library import failure, ggml_function, lc

POINTER = ctypes.c_void_p
F32, I32 = 0, 26
INPUT_FLAG, OUTPUT_FLAG, COMPUTE_FLAG = 1, 2, 16
_WEIGHTS_USAGE = 1


class GgmlTensor(ctypes.Structure):
    """Mirrors the C struct `ggml_tensor`."""

    _fields_ = (
        ("type", ctypes.c_int),
        ("buffer", POINTER),
        ("ne", ctypes.c_int64 * 4),
        ("nb", ctypes.c_size_t * 4),
        ("op", ctypes.c_int),
        ("op_params", ctypes.c_int32 * 16),
        ("flags", ctypes.c_int32),
        ("src", ctypes.c_size_t * 10),
        ("view_src", ctypes.c_size_t),
        ("view_offs", ctypes.c_size_t),
        ("data", POINTER),
        ("name", ctypes.c_char * 64),
        ("extra", POINTER),
        ("padding", ctypes.c_char * 8),
    )


TENSOR_STRIDE: int = ggml_function("ggml_tensor_overhead", ctypes.c_size_t)()
"""Bytes between consecutive tensors in a ggml context without tensor data. Each tensor has a 32-byte header."""
if ctypes.sizeof(GgmlTensor) + 32 != TENSOR_STRIDE:
    raise MissingExtra("this version of llama.cpp has other tensors", do="run `meshinfer engine install`")

_COLUMNS = {"ne": "4i8", "nb": "4u8", "op": "i4", "op_params": "16i4", "flags": "i4", "src": "10u8", "view_src": "u8"}
TENSOR_ROW = np.dtype(
    {
        "names": list(_COLUMNS),
        "formats": list(_COLUMNS.values()),
        "offsets": [getattr(GgmlTensor, name).offset for name in _COLUMNS],
        "itemsize": TENSOR_STRIDE,
    }
)
"""NumPy dtype of a `ggml_tensor`, for vectorised searches over all tensors of a context."""

first_tensor = ggml_function("ggml_get_first_tensor", POINTER, POINTER)
new_tensor = ggml_function("ggml_new_tensor_4d", POINTER, POINTER, ctypes.c_int, *[ctypes.c_int64] * 4)
add_to_graph = ggml_function("ggml_build_forward_expand", None, POINTER, POINTER)
graph_node = ggml_function("ggml_graph_node", POINTER, POINTER, ctypes.c_int)
keep_as_output = ggml_function("ggml_set_output", None, POINTER)
read_tensor = ggml_function("ggml_backend_tensor_get", None, POINTER, POINTER, ctypes.c_size_t, ctypes.c_size_t)
is_contiguous = ggml_function("ggml_is_contiguous", ctypes.c_bool, POINTER)
row_bytes = ggml_function("ggml_row_size", ctypes.c_size_t, ctypes.c_int, ctypes.c_int64)
free_buffer = ggml_function("ggml_backend_buffer_free", None, POINTER)
fopen = ggml_function("ggml_fopen", POINTER, ctypes.c_char_p, ctypes.c_char_p)
concatenate = ggml_function("ggml_concat", POINTER, POINTER, POINTER, POINTER, ctypes.c_int)
size_of = ggml_function("ggml_nbytes", ctypes.c_size_t, POINTER)
buffer_type = ggml_function("ggml_backend_buffer_get_type", POINTER, POINTER)
_device_of = ggml_function("ggml_backend_buft_get_device", POINTER, POINTER)
_device_by_type = ggml_function("ggml_backend_dev_by_type", POINTER, ctypes.c_int)
_op_name = ggml_function("ggml_op_name", ctypes.c_char_p, ctypes.c_int)
_wrap = ggml_function("ggml_backend_cpu_buffer_from_ptr", POINTER, POINTER, ctypes.c_size_t)
_set_usage = ggml_function("ggml_backend_buffer_set_usage", None, POINTER, ctypes.c_int)
_ALIGNMENT = 64


def op_number(name: str) -> int:
    """The value of `GGML_OP_<name>`."""
    number = 0
    while _op_name(number) != name.encode():
        number += 1
    return number


def cpu_device() -> int:
    return _device_by_type(0)


def supports(device: int, node: int) -> bool:
    return ggml_function("ggml_backend_dev_supports_op", ctypes.c_bool, POINTER, POINTER)(device, node)


def device_of(tensor: int) -> int:
    """The device in whose memory an allocated tensor lies."""
    return _device_of(buffer_type(GgmlTensor.from_address(tensor).buffer)) or cpu_device()


def memory_at(address: int, size_bytes: int) -> memoryview:
    return memoryview((ctypes.c_char * size_bytes).from_address(address))


@cache
def name_function(name: bytes) -> Any:
    """Return a C callback that takes one pointer and returns `name`."""
    text = ctypes.create_string_buffer(name)

    def address(_owner: int) -> int:
        return ctypes.addressof(text)

    return ctypes.CFUNCTYPE(POINTER, POINTER)(address)


def host_buffer(address: int, size_bytes: int, *, holds_weights: bool = False) -> int:
    """Wrap memory that the caller owns in a ggml CPU buffer.

    With `holds_weights`, ggml runs operations on the buffer's device instead of copying its data.
    """
    buffer = _wrap(address - address % _ALIGNMENT, size_bytes + address % _ALIGNMENT)
    if holds_weights:
        _set_usage(buffer, _WEIGHTS_USAGE)
    return buffer


def bind(tensor: int, buffer: int, address: int) -> None:
    """Point a tensor at `address`, which lies in `buffer`."""
    fields = GgmlTensor.from_address(tensor)
    fields.buffer, fields.data = buffer, address


AllocateTensors = ctypes.CFUNCTYPE(POINTER, POINTER, ctypes.POINTER(POINTER), ctypes.c_int)


class BufferType(ctypes.Structure):
    """Mirrors the C struct `ggml_backend_buffer_type`. Loading calls only two of its functions."""

    _fields_ = (
        ("get_name", ctypes.CFUNCTYPE(POINTER, POINTER)),
        ("alloc_buffer", POINTER),
        ("alloc_buffer_n", AllocateTensors),
        ("rest", POINTER * 7),
    )


def override_buffer_type(parameters: Any, patterns: Sequence[bytes], kind: BufferType) -> None:
    """Assign `kind` to the tensors whose names match `patterns`, ahead of other overrides in `parameters`."""
    texts = [ctypes.create_string_buffer(each) for each in patterns]
    words = [ctypes.addressof(each) for text in texts for each in (text, kind)]
    if given := ctypes.cast(parameters.tensor_buft_overrides, ctypes.POINTER(POINTER)):
        words += takewhile(bool, (given[index] for index in count()))
    overrides = (POINTER * (len(words) + 2))(*words)
    parameters.tensor_buft_overrides = ctypes.addressof(overrides)
    # Keep references, because the C struct holds only raw pointers.
    parameters.arrays = getattr(parameters, "arrays", None), texts, kind, overrides


class _PoolParameters(ctypes.Structure):
    """Mirrors the C struct `ggml_threadpool_params`."""

    _fields_ = (
        ("cpumask", ctypes.c_bool * 512),
        ("n_threads", ctypes.c_int),
        ("prio", ctypes.c_int),
        ("poll", ctypes.c_uint32),
        ("strict_cpu", ctypes.c_bool),
        ("paused", ctypes.c_bool),
    )


def copy_of_floats(pointer: Any, shape: tuple[int, ...]) -> NDArray[np.float32]:
    """Copy the array at one of llama.cpp's `float *` outputs, which the next batch would overwrite."""
    memory = memory_at(ctypes.addressof(pointer.contents), prod(shape) * 4)
    return np.frombuffer(memory, np.float32).reshape(shape).copy()


def new_context(model: int, parameters: Any, resources: ExitStack) -> int:
    """A `llama_context` that lives as long as `resources`. Raises OutOfMemory if an allocation fails."""
    pool = None
    # Use a persistent thread pool. Without OpenMP, as in the Linux GPU wheels, ggml would otherwise start and join its
    # threads for each CPU part of a graph.
    if b"OPENMP = 1" not in lc.llama_print_system_info():
        # Idle threads do not poll: even the lowest polling level spins for milliseconds, on cores that other stages
        # need.
        wanted = _PoolParameters(n_threads=max(parameters.n_threads, parameters.n_threads_batch), poll=0)
        pool = cpu_function(b"ggml_threadpool_new", POINTER)(ctypes.addressof(wanted))
        resources.callback(cpu_function(b"ggml_threadpool_free", None), pool)
    if not (context := lc.llama_init_from_model(model, parameters)):
        raise failure("llama.cpp cannot create a context")
    resources.callback(lc.llama_free, context)
    if pool:
        ggml_function("llama_attach_threadpool", None, POINTER, POINTER, POINTER)(context, pool, pool)
    return context


def cpu_function(name: bytes, result: Any, *further: Any) -> Any:
    """Look up a function of the CPU backend, which is a separate library. Its first argument is a pointer."""
    backend = ggml_function("ggml_backend_reg_by_name", POINTER, ctypes.c_char_p)(b"CPU")
    address = ggml_function("ggml_backend_reg_get_proc_address", POINTER, POINTER, ctypes.c_char_p)(backend, name)
    return ctypes.CFUNCTYPE(result, POINTER, *further)(address)
