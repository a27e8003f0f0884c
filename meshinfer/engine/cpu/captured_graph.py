"""A computation that can run again without building and scheduling its graph (`capture.cpp`)."""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Callable, Sequence
from functools import cache

import mlx.core as mx


class CannotCapture(Exception):
    """The computation has to run as usual. The text says why."""


def has_captures() -> bool:
    """Whether this process computes with the CPU kernels."""
    return mx.default_device().type == mx.DeviceType.cpu and hasattr(ctypes.CDLL(None), "meshinfer_capture_begin")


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
        try:
            self.outputs = tuple(build())
            """Each run overwrites them."""
            library.meshinfer_capture_next_eval()
            mx.eval(self.outputs)
        finally:
            refusal = library.meshinfer_capture_end()
        if refusal:
            raise CannotCapture(refusal.decode())

    def run(self) -> None:
        """Compute the outputs from what the memory of the inputs contains now."""
        if error := _library().meshinfer_capture_run(self._handle):
            raise (MemoryError if error == b"std::bad_alloc" else RuntimeError)(error.decode())


@cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(None)  # `use_kernels` has loaded it into the global scope
    library.meshinfer_capture_begin.restype = ctypes.c_void_p
    library.meshinfer_capture_end.restype = library.meshinfer_capture_run.restype = ctypes.c_char_p
    return library
