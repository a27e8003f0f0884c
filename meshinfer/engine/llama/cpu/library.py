"""Loads the kernel library, and connects it to ggml's CPU device."""

from __future__ import annotations

import ctypes
import logging
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path

from meshinfer.engine.llama.cpu.build import usable_library
from meshinfer.engine.llama.ggml import POINTER, GgmlTensor, op_number
from meshinfer.engine.llama.library import ggml_function, start_backends
from meshinfer.models.formats.gguf import grid_of

log = logging.getLogger(__name__)

_OPERATIONS = (
    "NONE", "VIEW", "RESHAPE", "PERMUTE", "TRANSPOSE", "CUSTOM", "MUL_MAT", "MUL_MAT_ID", "GLU", "FLASH_ATTN_EXT",
    "GATED_DELTA_NET", "SSM_CONV", "CONCAT", "GET_ROWS", "CPY", "MUL",
)  # fmt: skip
"""In the order of `Operations` in `ggml_types.h`."""
_CPU_DEVICE_TYPE = 0


class GgmlKernels:
    """A loaded kernel library. It affects only graphs that read a weight assigned to it (see `weights.py`)."""

    def __init__(self, path: Path) -> None:
        self.path, library = path, ctypes.CDLL(str(path))
        of_type, of_node = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_int), ctypes.CFUNCTYPE(ctypes.c_bool, POINTER)
        self.takes_type: Callable[[int], bool] = of_type(("meshinfer_takes_type", library))
        self.takes_attention: Callable[[int], bool] = of_node(("meshinfer_takes_attention", library))
        self._set_grid = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p)(("meshinfer_set_grid", library))
        self._adopt = ctypes.CFUNCTYPE(None, POINTER)(("meshinfer_adopt", library))
        self._lock, self._prepared_types = threading.Lock(), set[int]()
        start_backends()
        cpu = ggml_function("ggml_backend_dev_by_type", POINTER, ctypes.c_int)(_CPU_DEVICE_TYPE)
        library.meshinfer_wrap_device(POINTER(cpu), (ctypes.c_int * len(_OPERATIONS))(*map(op_number, _OPERATIONS)))

    def adopt(self, tensor: int) -> None:
        """Make the kernels compute the products with a loaded weight. Several threads may call this."""
        with self._lock:
            if (type_ := GgmlTensor.from_address(tensor).type) not in self._prepared_types:
                self._set_grid(type_, grid_of(type_))
                self._prepared_types.add(type_)
        self._adopt(tensor)


def loaded_kernels() -> GgmlKernels | None:
    """The kernels for this processor. None if they are switched off, or no build has passed its self-test."""
    path = usable_library()
    return path and _load(path)


@cache
def _load(path: Path) -> GgmlKernels | None:
    try:
        return GgmlKernels(path)
    except OSError as error:
        log.warning("llama.cpp computes with its own, slower kernels, because ours cannot be loaded: %s", error)
        return None
