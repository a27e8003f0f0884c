"""Gives the real llama.cpp of child processes a GPU that fails on demand (`faulty_gpu.c`)."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from ctypes import c_char_p, c_void_p
from functools import cache
from importlib import metadata
from pathlib import Path

import pytest

from meshinfer.engine.llama.library import ggml_function
from meshinfer.engine.llama.machine import devices
from meshinfer.engine.llama.machine.devices import find_devices
from meshinfer.models.formats.extras import LLAMA_PACKAGE
from meshinfer.system.native.gpu_backends import BACKEND_VARIABLE
from meshinfer.topology.devices import CPU_DEVICE
from scripts.bench.assets import llama_cpp_source
from tests.outside_tools import required_program

GPU = "Faulty0"
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="the test's GPU is built for Linux")


def build_backend(source: Path, directory: Path, *options: str) -> Path:
    """Compile a backend that includes `emulated_gpu.h`, and return its library."""
    ggml, library = llama_cpp_source() / "vendor/llama.cpp/ggml", directory / f"{source.stem}.so"
    installed = metadata.distribution(LLAMA_PACKAGE).locate_file("llama_cpp/lib")
    folders = f"-I{Path(__file__).parent}", f"-I{ggml}/include", f"-I{ggml}/src", f"-L{installed}"
    command = required_program("gcc"), "-shared", "-fPIC", *options, source, "-o", library
    subprocess.run([*command, *folders, "-lggml-base", "-lggml-cpu", "-lm"], check=True)
    return library


def plug_in(directory: Path, patch: pytest.MonkeyPatch) -> Path:
    """Returns the file for its fault, which is empty."""
    fault = directory / "fault"
    fault.touch()
    patch.setenv(BACKEND_VARIABLE, str(build_backend(Path(__file__).with_suffix(".c"), directory)))
    patch.setenv("FAULTY_GPU", str(fault))
    return fault


def real_gpu() -> str:
    """The id of llama.cpp's first GPU, or an empty string. The tests see one only through `./scripts/test --gpu`."""
    return next((each.device_id for each in find_devices() if each.device_id != CPU_DEVICE), "")


@contextmanager
def any_gpu(directory: Path) -> Generator[str]:
    """The id of a GPU for this process and its children: a real one, or else the test's own."""
    if device_id := real_gpu():
        yield device_id
        return
    with pytest.MonkeyPatch.context() as patch:
        plug_in(directory, patch)
        patch.setattr(devices, "_handles", cache(devices._handles.__wrapped__))
        yield real_gpu()
    registry = ggml_function("ggml_backend_reg_by_name", c_void_p, c_char_p)(b"Faulty")
    ggml_function("ggml_backend_unload", None, c_void_p)(registry)
