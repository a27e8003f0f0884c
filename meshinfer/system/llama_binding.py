"""Imports llama.cpp's Python binding, for the engine and for the tokenizer. Either may be the first in its process."""

from __future__ import annotations

import ctypes
import importlib.util
import os
from pathlib import Path
from typing import Any

from meshinfer.base.errors import MissingExtra

_ENVIRONMENT = {
    "GGML_NO_BACKTRACE": "1",  # an abort would start a debugger, and bury its message under the stack
    # Idle OpenMP threads spin for at most 1 ms instead of 3 to 200 ms, in which they would slow other stages on these cores.
    "GOMP_SPINCOUNT": "20000",
    "KMP_BLOCKTIME": "1",
}


def _prefer_own_symbols() -> None:
    """MLX has another `gguf_get_key`. With its CPU kernels that symbol is global, and llama.cpp would crash in it."""
    spec, deep = importlib.util.find_spec("llama_cpp"), getattr(os, "RTLD_DEEPBIND", 0)
    if deep and spec and spec.origin and hasattr(ctypes.CDLL(None), "gguf_get_key"):
        directory = Path(os.environ.get("LLAMA_CPP_LIB_PATH") or Path(spec.origin).with_name("lib"))
        ctypes.CDLL(str(directory / "libllama.so"), mode=deep)


def import_binding() -> Any:
    """The binding's module of C functions. Raises MissingExtra if it is not installed, or cannot be loaded."""
    for name, value in _ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    try:
        _prefer_own_symbols()
        return importlib.import_module("llama_cpp.llama_cpp")
    except ImportError:
        raise MissingExtra("llama.cpp is not installed on this node", do="run `meshinfer engine install`") from None
    except (OSError, RuntimeError, AttributeError) as error:  # a driver is missing, or it is another version
        raise MissingExtra(f"llama.cpp cannot be loaded: {error}", do="run `meshinfer engine install`") from None
