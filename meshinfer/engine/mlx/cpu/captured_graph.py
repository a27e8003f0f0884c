"""A computation that can run again without building and scheduling its graph (`capture.cpp`)."""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import cache
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np


class CannotCapture(Exception):
    """The computation has to run as usual. The text says why."""


def has_captures() -> bool:
    """Whether this process computes with the CPU kernels."""
    return mx.default_device().type == mx.DeviceType.cpu and hasattr(ctypes.CDLL(None), "meshinfer_capture_begin")


class _HostCall(NamedTuple):
    function: Callable[[mx.array], mx.array]
    argument: mx.array
    result: Any
    """NumPy's view of the array that receives the result."""


_host_calls: ContextVar[list[_HostCall] | None] = ContextVar("host_calls", default=None)
"""The host calls of the graph that this thread is building."""


def host_call(function: Callable[[mx.array], mx.array], argument: mx.array, shape: Sequence[int]) -> mx.array:
    """`function(argument)`, which has this `shape`. A captured graph calls the function in each run, and never before."""
    calls = _host_calls.get()
    if calls is None:
        return function(argument)
    if argument.dtype != mx.float32:
        raise CannotCapture(f"it calls Python with {argument.dtype}")
    result = mx.array(np.zeros(shape, np.float32))
    calls.append(_HostCall(function, argument, np.asarray(result)))
    return result * 1  # lazy, so that the capture notices a model that decides by its content


class CapturedGraph:
    """Evaluates the lazy arrays that `build` returns, and keeps all arrays that they depend on.

    Inside `build`, `mx.slice_update(cache, token, index, axes=(2,))` writes into the memory of `cache`, and attention over
    its result ends at that token.

    Raises:
        CannotCapture: the arrays are not evaluated.
    """

    def __init__(self, build: Callable[[], Sequence[mx.array]]) -> None:
        library = _library()
        self._handle = ctypes.c_void_p(library.meshinfer_capture_begin())
        weakref.finalize(self, library.meshinfer_capture_free, self._handle).atexit = False
        self._calls: list[_HostCall] = []
        building = _host_calls.set(self._calls)
        try:
            self.outputs = tuple(build())
            """Each run overwrites them."""
            library.meshinfer_capture_next_eval()
            # This only collects tasks. Arguments come first, so that `run` can stop after each one for its call.
            mx.eval([call.argument for call in self._calls], self.outputs)
        finally:
            _host_calls.reset(building)
            refusal = library.meshinfer_capture_end()
        if refusal:
            raise CannotCapture(refusal.decode())
        self.run()

    def run(self) -> None:
        """Compute the outputs from what the memory of the inputs contains now."""
        for index, call in enumerate(self._calls):
            self._compute(index, 1)
            call.result[...] = call.function(call.argument)
        self._compute(len(self._calls), len(self.outputs))

    def _compute(self, first: int, count: int) -> None:
        if error := _library().meshinfer_capture_run(self._handle, first, first + count):
            raise (MemoryError if error == b"std::bad_alloc" else RuntimeError)(error.decode())


@cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(None)  # `use_kernels` has loaded it into the global scope
    library.meshinfer_capture_begin.restype = ctypes.c_void_p
    library.meshinfer_capture_end.restype = library.meshinfer_capture_run.restype = ctypes.c_char_p
    return library
