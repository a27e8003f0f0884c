"""Imports llama.cpp's Python binding, for the engine and for the tokenizer. Either may be the first in its process."""

from __future__ import annotations

import ctypes
import importlib.util
import os
import sys
from contextlib import suppress
from ctypes.util import find_library
from pathlib import Path
from typing import Any

from meshinfer.base.errors import MissingExtra
from meshinfer.base.ids import digest_hex
from meshinfer.system.files import cache_directory
from meshinfer.system.hardware.cpu import AVX512_VNNI_FLAGS, cpu_flags
from meshinfer.system.hardware.nvidia import cuda_variables, packaged_cuda_libraries
from meshinfer.system.host import is_macos, is_windows
from meshinfer.system.native.c_runtime import prepare_c_runtime, runtime_advice, set_variables
from meshinfer.system.native.llama_release import ADDED_LIBRARY

_ENVIRONMENT = {
    "GGML_NO_BACKTRACE": "1",  # otherwise an abort would start a debugger, whose backtrace would bury the error message
    # Limit the spinning of idle OpenMP threads to 1 ms. The default of 3 to 200 ms would slow other stages on the same
    # cores.
    "GOMP_SPINCOUNT": "20000",
    "KMP_BLOCKTIME": "1",
}


def vnni_library(directory: Path) -> Path | None:
    """The path of the AVX-512 VNNI library for the build in `directory`. None without VNNI or a Linux build."""
    portable = directory / "libggml-cpu.so"
    if not (cpu_flags() >= AVX512_VNNI_FLAGS and portable.is_file()):
        return None
    return cache_directory() / "llama-vnni" / f"libggml-cpu-{digest_hex(portable.read_bytes(), length_bytes=8)}.so"


def _preload_libraries() -> None:
    """Load llama.cpp's libraries before the binding does, preferring the AVX-512 VNNI build of the CPU library.

    Linux reuses a loaded library of the same name, so the VNNI library replaces the build's own.
    """
    spec, deep = importlib.util.find_spec("llama_cpp"), getattr(os, "RTLD_DEEPBIND", 0)
    if not (deep and spec and spec.origin):
        return
    directory = Path(os.environ.get("LLAMA_CPP_LIB_PATH") or Path(spec.origin).with_name("lib"))
    # MLX also defines `gguf_get_key`, and with its CPU kernels that symbol is global. Without deep binding, llama.cpp
    # would call it and crash.
    mode = deep if hasattr(ctypes.CDLL(None), "gguf_get_key") else ctypes.RTLD_LOCAL
    with suppress(OSError):  # the build's own CPU library still works
        if (faster := vnni_library(directory)) and faster.is_file():
            for library in (directory / "libggml-base.so", faster):
                ctypes.CDLL(str(library), mode=mode)
    if mode == deep:
        ctypes.CDLL(str(directory / "libllama.so"), mode=mode)


def _own_libraries(pattern: str) -> list[Path]:
    spec = importlib.util.find_spec("llama_cpp")
    return list(Path(spec.origin).with_name("lib").glob(pattern)) if spec and spec.origin else []


def added_backend() -> Path | None:
    """The CUDA backend from llama.cpp's release, if the installed build has one. ggml must be told to load it."""
    return next(iter(_own_libraries(f"*{ADDED_LIBRARY}.*")), None)


def preload_cuda() -> None:
    """Preload the libraries of NVIDIA's Python packages for a CUDA build of llama.cpp.

    Linux does not search those packages, but reuses a loaded library of the same name.
    """
    if _own_libraries("libggml-cuda.*") and not _own_libraries("libcublas.*"):
        for path in packaged_cuda_libraries():
            with suppress(OSError):  # the system may have its own copy of the library
                ctypes.CDLL(str(path))


def preload_openmp() -> None:
    """Preload the OpenMP runtime that came with Python, as in a kit, if the system has none."""
    if (library := Path(sys.base_prefix, "lib", "libgomp.so.1")).exists() and not find_library("gomp"):
        with suppress(OSError):  # loading llama.cpp then names the missing library
            ctypes.CDLL(str(library))


def _interpreter_sdk() -> int:
    """The major version of the macOS SDK against which this Python was linked. 0 if unknown."""
    ask = getattr(ctypes.CDLL(None), "dyld_get_program_sdk_version", None)
    return ask() >> 16 if ask else 0


def binding_variables() -> dict[str, str]:
    """The changes of the environment with which the binding is loaded. An empty value removes a variable."""
    changes = {name: value for name, value in _ENVIRONMENT.items() if name not in os.environ}
    if is_macos() and _interpreter_sdk() < 14:
        # Metal takes its language version from the executable's SDK. Below 3.1, ggml's shaders lack the BF16 kernels,
        # but the device still claims them, and the first BF16 matrix crashes. This moves only those to the CPU.
        changes["GGML_METAL_BF16_DISABLE"] = "1"
    if is_windows():
        # Unset these variables if their directory lacks `bin` or `lib`. Otherwise importing the binding fails, even for
        # a CPU build.
        for name in ("CUDA_PATH", "HIP_PATH"):
            if not (os.environ.get(name) and all(Path(os.environ[name], each).is_dir() for each in ("bin", "lib"))):
                changes[name] = ""
    return changes | cuda_variables()


def import_binding() -> Any:
    """The binding's module of C functions. Raises MissingExtra if it is not installed, or cannot be loaded."""
    prepare_c_runtime()
    set_variables(binding_variables())
    try:
        preload_openmp()
        preload_cuda()
        _preload_libraries()
        return importlib.import_module("llama_cpp.llama_cpp")
    except ImportError:
        raise MissingExtra("llama.cpp is not installed on this node", do="run `meshinfer engine install`") from None
    except (OSError, RuntimeError, AttributeError) as error:  # a missing driver, or a version mismatch
        do = runtime_advice() or "run `meshinfer engine install`"
        raise MissingExtra(f"llama.cpp cannot be loaded: {error}", do=do) from None
