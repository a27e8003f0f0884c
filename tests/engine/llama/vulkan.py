"""llama.cpp's Vulkan backend on a software renderer, built once in the cache directory.

Only the backend is compiled, without optimisation and optional shaders: that takes eight minutes of one core. The installed CPU build
loads it by GGML_BACKEND_PATH.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import filelock
import pytest

from meshinfer.models.formats.extras import LLAMA_VERSION
from meshinfer.system.files import cache_directory
from meshinfer.system.native.gpu_backends import BACKEND_VARIABLE, VULKAN_VARIABLE
from scripts.bench.assets import llama_cpp_source

PACKAGES = ("mesa-lavapipe", "shaderc", "libvulkan-headers", "libvulkan-loader", "spirv-headers")
GLSLC = """#!/bin/sh
# Reports every optional extension as missing, and skips the optimiser. Unrolled, one shader takes the renderer minutes to compile.
case "$*" in *feature-tests*) grep -ho 'GL_[A-Za-z0-9_]*' "$5" | sed 's/^/extension not supported: /' >&2; exit 1;; esac
for each; do shift; [ "$each" = -O ] || set -- "$@" "$each"; done
exec "$(dirname "$0")/tools/bin/glslc" -Dunroll=dont_unroll "$@"
"""
ON = ("GGML_VULKAN", "GGML_BACKEND_DL", "BUILD_SHARED_LIBS")
OFF = (
    "GGML_CPU",
    "GGML_NATIVE",
    *(f"LLAMA_BUILD_{part}" for part in ("COMMON", "TESTS", "TOOLS", "EXAMPLES", "SERVER", "APP")),
)


def vulkan_environment(gpus: int = 1) -> dict[str, str]:
    """The variables that give llama.cpp this many software GPUs. Skips the test if the backend cannot be built here."""
    if sys.platform != "linux":
        pytest.skip("conda-forge has Mesa's software renderer only for Linux")
    directory = cache_directory() / "vulkan"
    directory.mkdir(parents=True, exist_ok=True)
    library = directory / f"libggml-vulkan-{LLAMA_VERSION}.so"
    with filelock.FileLock(directory / "lock"):
        if not library.exists():
            _build(directory).rename(library)
            shutil.rmtree(directory / "build")
    return {
        BACKEND_VARIABLE: str(library),
        VULKAN_VARIABLE: ",".join("0" * gpus),
        "VK_DRIVER_FILES": str(next(directory.glob("tools/share/vulkan/icd.d/lvp_icd*.json"))),
        "MESA_SHADER_CACHE_DIR": str(directory / "shaders"),
        "LP_NUM_THREADS": "1",
    }


def _build(directory: Path) -> Path:
    if missing := [tool for tool in ("micromamba", "cmake", "ninja", "c++") if not shutil.which(tool)]:
        pytest.skip(f"building the Vulkan backend needs {', '.join(missing)}")
    tools, glslc, build = directory / "tools", directory / "glslc", directory / "build"
    if not (tools / "bin" / "glslc").exists():
        subprocess.run(["micromamba", "create", "-y", "-q", "-p", tools, "-c", "conda-forge", *PACKAGES], check=True)
    glslc.write_text(GLSLC)
    glslc.chmod(0o755)
    options = {
        **dict.fromkeys(ON, "ON"),
        **dict.fromkeys(OFF, "OFF"),
        **dict.fromkeys(("CMAKE_C_FLAGS_RELEASE", "CMAKE_CXX_FLAGS_RELEASE"), "-O0 -DNDEBUG"),
        "CMAKE_BUILD_TYPE": "Release",
        "CMAKE_PREFIX_PATH": tools,
        "Vulkan_GLSLC_EXECUTABLE": glslc,
    }
    defined = [f"-D{name}={value}" for name, value in options.items()]
    source = llama_cpp_source() / "vendor" / "llama.cpp"
    subprocess.run(["cmake", "-S", source, "-B", build, "-G", "Ninja", *defined], check=True)
    subprocess.run(["cmake", "--build", build, "-j", "2", "--target", "ggml-vulkan"], check=True)
    return build / "bin" / "libggml-vulkan.so"
