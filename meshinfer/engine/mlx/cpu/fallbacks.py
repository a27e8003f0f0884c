"""Logs the large operations of a model's steps that the CPU kernels do not compute (`fallbacks.cpp`)."""

from __future__ import annotations

import ctypes
import logging
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager

from meshinfer.engine.mlx.cpu.library import has_function
from meshinfer.wire.runner_control import NOTICES

log = logging.getLogger(NOTICES)

LEAST_WORK = 2**20
"""Elements or multiplications in one step, about a millisecond. Lowering it logs operations of tiny models."""
_STEPS = 2
"""An operation is logged when this many steps have had it. Some models prepare their weights in the first one."""


class FallbackLog:
    """Logs each kind of operation once. Without the kernels it does nothing."""

    def __init__(self, model_name: str) -> None:
        self._model_name = model_name
        self._steps = Counter[str]()
        self._library = ctypes.CDLL(None) if has_function("meshinfer_watch_fallbacks") else None
        if self._library is not None:
            self._library.meshinfer_watch_fallbacks.argtypes = [ctypes.c_double]
            self._library.meshinfer_found_fallbacks.restype = ctypes.c_char_p

    @contextmanager
    def step(self) -> Generator[None]:
        """A context in which this thread evaluates one step."""
        if self._library is None:
            yield
            return
        self._library.meshinfer_watch_fallbacks(LEAST_WORK)
        try:
            yield
        finally:
            found: str = self._library.meshinfer_found_fallbacks().decode()
        for name, operation in {line.partition(" ")[0]: line for line in found.splitlines()}.items():
            self._steps[name] += 1
            if self._steps[name] == _STEPS:
                log.warning(
                    "%s runs slowly on this CPU, because there is no fast kernel for its %s. "
                    "Another quantisation, or its GGUF form, may be faster.",
                    self._model_name,
                    operation,
                )
