"""A build without OpenMP, like the Linux wheels for GPUs, keeps its threads between steps."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.bench.assets import llama_cpp_source

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="it counts threads with LD_PRELOAD, which needs Linux"),
]

COUNTER = """
#define _GNU_SOURCE
#include <dlfcn.h>
int started_threads;
int pthread_create(void *thread, void *attributes, void *function, void *argument) {
    int (*create)(void *, void *, void *, void *) = dlsym(RTLD_NEXT, "pthread_create");
    started_threads++;
    return create(thread, attributes, function, argument);
}
"""
STEPS = """
import ctypes, pathlib, numpy as np
from meshinfer.engine.llama.layer_range import lc, load_range
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.engine.llama.library import ggml_function
from meshinfer.engine.llama.machine.random_model import Q8_0, LayerShape, transformer
from meshinfer.models.formats.gguf import stored_gguf_names

transformer(LayerShape(64, 64, 1, 1), 1, Q8_0).write(pathlib.Path(*stored_gguf_names(1)))
parameters = lc.llama_context_default_params()
parameters.n_threads = parameters.n_threads_batch = 2
context = RangeContext(load_range(pathlib.Path(), 0, 1), parameters)
started = ctypes.c_int.in_dll(ctypes.CDLL(None), "started_threads")
for first in (0, 10):
    started.value = 0
    for position in range(first, first + 10):
        context.run([0], [position], np.ones((1, 1), np.int32))
    print(started.value)
    ggml_function("llama_detach_threadpool", None, ctypes.c_void_p)(context.context)
context.close()
"""


def test_a_step_starts_no_thread(tmp_path: Path):
    off = ("GGML_OPENMP", "GGML_LLAMAFILE", "GGML_NATIVE", "LLAMA_BUILD_COMMON", "LLAMA_BUILD_APP")
    options = [*(f"-D{name}=OFF" for name in off), "-DCMAKE_BUILD_TYPE=None"]
    subprocess.run(["cmake", "-S", llama_cpp_source() / "vendor/llama.cpp", "-B", tmp_path, *options], check=True)
    subprocess.run(["cmake", "--build", tmp_path, "--target", "ggml-cpu"], check=True)
    subprocess.run(
        ["gcc", "-shared", "-fPIC", "-o", tmp_path / "count.so", "-xc", "-"], input=COUNTER.encode(), check=True
    )
    environment = {**os.environ, "LD_PRELOAD": f"{tmp_path}/count.so {tmp_path}/bin/libggml-cpu.so"}
    with_pool, without = map(
        int, subprocess.check_output([sys.executable, "-c", STEPS], cwd=tmp_path, env=environment).split()
    )
    assert (with_pool, without) == (0, 10)
