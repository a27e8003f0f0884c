"""Loads llama.cpp: `lc` is its Python binding, and `ggml_function` finds the functions that the binding lacks.

Importing this module raises MissingExtra without the extra `llama`. It starts no GPU: the first use of a backend does.

llama.cpp reports a failure as a null pointer or a code, and its reason only in the log. `failure` combines both into an
exception.
"""

from __future__ import annotations

import ctypes
import importlib
import logging
import os
import re
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from typing import Any

from meshinfer.base.errors import EngineFault, MeshinferError, MissingExtra, OutOfMemory
from meshinfer.models.engine_crashes import is_interruption
from meshinfer.system.native.gpu_backends import BACKEND_VARIABLE
from meshinfer.system.native.llama_binding import added_backend, import_binding

log = logging.getLogger(__name__)

_WARNING, _ERROR, _CONTINUED = 3, 4, 5
"""Values of the C enum `ggml_log_level`."""
_DECODE_ERRORS: dict[int, type[MeshinferError]] = {-2: OutOfMemory, -3: EngineFault}
_ALLOCATION_FAILED = re.compile(
    r"(failed|unable) to allocate|allocat\w+ .*failed|out ?of ?(device|host)? ?memory|bad_alloc|insufficient memory",
    re.IGNORECASE,
)

lc: Any = import_binding()


@cache
def _libraries() -> tuple[ctypes.CDLL, ...]:
    """The libraries to search for symbols. On Windows, a library does not expose its dependencies' symbols."""
    loader = importlib.import_module("llama_cpp._ctypes_extensions")
    return (lc._lib, *(loader.load_shared_library(name, lc._base_path) for name in ("ggml-base", "ggml")))  # noqa: SLF001


def ggml_function(name: str, result: Any, *arguments: Any) -> Any:
    """Look up a C function of llama.cpp or ggml, with the given ctypes signature. Raises AttributeError if absent."""
    for library in _libraries():
        if hasattr(library, name):
            return ctypes.CFUNCTYPE(result, *arguments)((name, library))
    raise AttributeError(f"llama.cpp has no function {name}")


class _Log:
    """Joins llama.cpp's log fragments into lines, and forwards them to this process's log."""

    def __init__(self) -> None:
        self.errors: deque[str] = deque(maxlen=8)
        self.listeners: list[list[str]] = []
        self._level, self._line = 0, ""

    def write(self, level: int, text: bytes, _user_data: object) -> None:
        if level != _CONTINUED:
            self._level = level
        *lines, self._line = (self._line + text.decode(errors="replace")).split("\n")
        for line in filter(None, map(str.strip, lines)):
            for listener in self.listeners:
                listener.append(line)
            if self._level == _ERROR:
                self.errors.append(line)
            log.log(logging.INFO if self._level in (_WARNING, _ERROR) else logging.DEBUG, "%s", line)


_log = _Log()
_log_callback = lc.llama_log_callback(_log.write)
lc.llama_log_set(_log_callback, None)


@cache
def load_mtmd() -> Any:
    """Import the Python binding of mtmd, llama.cpp's image encoder. Raises MissingExtra if this build lacks it."""
    try:
        mtmd: Any = importlib.import_module("llama_cpp.mtmd_cpp")
    except ImportError, OSError, RuntimeError, AttributeError:
        raise MissingExtra(
            "llama.cpp was built without mtmd on this node, so it cannot read images",
            do="run `meshinfer engine install` there",
        ) from None
    mtmd.mtmd_helper_log_set(_log_callback, None)
    return mtmd


@cache
def start_backends() -> None:
    """Start llama.cpp and find its devices. Call this before a model is loaded."""
    lc.llama_backend_init()
    is_wanted = os.environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1") and not os.environ.get(BACKEND_VARIABLE)
    if is_wanted and (path := added_backend()):
        # Without NVIDIA's driver this fails, and ggml logs why. The other devices still work.
        ggml_function("ggml_backend_load", ctypes.c_void_p, ctypes.c_char_p)(os.fsencode(path))


@contextmanager
def logged_lines() -> Generator[list[str]]:
    """Collect the lines that llama.cpp logs within the `with` block, at any level.

    Earlier errors are cleared, so that `failure` does not cite them.
    """
    _log.errors.clear()
    _log.listeners.append([])
    try:
        yield _log.listeners[-1]
    finally:
        _log.listeners.pop()


def failure(what: str, kind: type[MeshinferError] = MeshinferError, *, do: str = "") -> MeshinferError:
    """Build the exception for a llama.cpp call that has just failed, quoting the first error in its log.

    The result is OutOfMemory if the log shows a failed allocation, and otherwise of class `kind`.
    """
    errors = [re.sub(r"^(\w+: )+", "", line) for line in _log.errors]
    _log.errors.clear()
    if allocation := next(filter(_ALLOCATION_FAILED.search, errors), None):
        kind, errors = OutOfMemory, [allocation]
    if kind is OutOfMemory:
        do = "close other programs, or use a smaller context"
    # Prefer a line that gives the reason, because Metal logs a bare status first.
    errors = [*filter(is_interruption, errors), *errors]
    return kind(f"{what}: {errors[0]}" if errors else what, do=do)


def check_results() -> None:
    """Check the log after a graph has run: Metal only logs a failure, and leaves stale results.

    Raises:
        EngineFault: the graph failed. If memory ran out, OutOfMemory is raised instead.
    """
    if any("command buffer" in line for line in _log.errors):
        raise failure("the GPU failed to compute a step", EngineFault)


def decode_error(code: int) -> type[MeshinferError]:
    """The exception class for a non-zero return code of `llama_decode`."""
    return _DECODE_ERRORS.get(code, MeshinferError)
