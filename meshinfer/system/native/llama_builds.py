"""Chooses the builds of llama.cpp that suit a machine, best first.

Each build has a backend. If a prebuilt wheel suits the machine, the build also has that wheel's folder in the package
index of llama-cpp-python. The wheels' requirements come from that project's README.
"""

from __future__ import annotations

import os
import platform
import shlex
import shutil
from collections.abc import Iterator
from contextlib import suppress
from ctypes.util import find_library
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.cpu import cpu_flags
from meshinfer.system.host import AMD, INTEL, NVIDIA, display_vendors, is_windows, system_name
from meshinfer.system.native import llama_release
from meshinfer.system.native.llama_release import ReleaseBackend


class LlamaBackend(StrEnum):
    """What llama.cpp computes on. Every build includes the CPU."""

    CUDA = "cuda"
    ROCM = "rocm"
    VULKAN = "vulkan"
    METAL = "metal"
    CPU = "cpu"


LIBRARIES = {
    LlamaBackend.CUDA: "cuda",
    LlamaBackend.ROCM: "hip",
    LlamaBackend.VULKAN: "vulkan",
    LlamaBackend.METAL: "metal",
}
"""ggml's name for each GPU backend, as used in its library's name and, in upper case, in its CMake option."""
COMPILERS = {LlamaBackend.CUDA: "nvcc", LlamaBackend.ROCM: "hipcc", LlamaBackend.VULKAN: "glslc"}
"""The compiler for each GPU backend's kernels. Metal's kernels are compiled at run time."""
WHEEL_FLAGS = frozenset({"avx2", "bmi2", "f16c", "fma"})
"""The x86 instruction sets that ggml's portable build requires. Processors have had them since 2013."""

_CUDA_WHEELS = (("cu132", 13, 595, 7.5), ("cu130", 13, 580, 7.5), ("cu124", 12, 550, 6.0), ("cu121", 12, 530, 6.0),
                ("cu118", 11, 520, 6.0))  # fmt: skip
"""For each CUDA wheel: its index folder, CUDA major version, minimum driver and minimum compute capability."""
_NEWEST_FOR_CUDA_11 = 8.9
_COMPILER = "a C++ compiler"
_COMPILER_SOURCES = {
    "darwin": "`xcode-select --install`",
    "linux": "Debian: `apt-get install g++`",
    "win32": "Visual Studio's Build Tools, with the workload for C++",
}


@dataclass(frozen=True, slots=True)
class LlamaBuild:
    """A build of llama.cpp: its backend, and the location of its prebuilt wheel in the package index."""

    backend: LlamaBackend
    folder: str
    """The folder of the wheel index that has this build; empty if no wheel runs on the machine."""
    older_folders: tuple[str, ...] = ()
    """Index folders of older compatible wheels, to try if the newest fails.

    A CUDA wheel can fail because it needs CPU instructions that only its build machine has.
    """
    from_release: tuple[ReleaseBackend, ...] = ()
    """The suitable backends of llama.cpp's own release, to try after the wheels."""


@dataclass(frozen=True, slots=True)
class BuildHost:
    """The properties of a machine that decide which builds of llama.cpp suit it."""

    system: str
    is_arm: bool = False
    runs_wheels: bool = True
    """Whether the CPU can run prebuilt wheels: False for an x86 processor without `WHEEL_FLAGS`."""
    nvidia_gpus: tuple[nvidia.Gpu, ...] = ()
    cuda_runtimes: frozenset[int] = frozenset()
    """The major versions of the installed cuBLAS libraries, which CUDA wheels need and the driver does not include."""
    has_rocm: bool = False
    has_gpu: bool = False
    """Whether the machine has an AMD, Intel or NVIDIA GPU, discrete or integrated."""
    has_vulkan: bool = False
    """Whether Vulkan's loader is installed."""
    glibc: tuple[int, ...] = ()


def this_machine() -> BuildHost:
    """Detect this machine's CPU features, GPUs and GPU libraries. Blocks."""
    gpus: tuple[nvidia.Gpu, ...] = ()
    with suppress(nvidia.NoDriver):
        gpus = nvidia.list_gpus()
    vendors, flags = display_vendors(), cpu_flags()
    has_vulkan = bool(find_library("vulkan") or find_library("vulkan-1"))
    is_arm = platform.machine().lower() in {"arm64", "aarch64"}
    return BuildHost(
        system_name(),
        is_arm=is_arm,
        runs_wheels=is_arm or not flags or flags >= WHEEL_FLAGS,
        nvidia_gpus=gpus,
        cuda_runtimes=_cuda_runtimes() if gpus else frozenset(),
        has_rocm=(vendors is None or AMD in vendors) and bool(find_library("hipblas") or os.environ.get("HIP_PATH")),
        has_gpu=bool(gpus)
        or (has_vulkan and is_windows() if vendors is None else bool(vendors & {AMD, INTEL, NVIDIA})),
        has_vulkan=has_vulkan,
        glibc=tuple(int(part) for part in platform.libc_ver()[1].split(".") if part.isdecimal()),
    )


def _cuda_runtimes() -> frozenset[int]:
    names = [
        find_library("cublas") or "",
        *(path.name for path in nvidia.packaged_cuda_libraries() if "cublas." in path.name),
    ]
    names += [path.name for directory in nvidia.cuda_directories() for path in directory.glob("cublas64_*.dll")]
    return frozenset(
        major for major in (11, 12, 13) for name in names if f".so.{major}" in name or f"_{major}.dll" in name
    )


def builds_for(machine: BuildHost) -> list[LlamaBuild]:
    """The builds that may run on `machine`, best first. The last one needs no GPU driver."""
    if machine.system == "darwin":
        return [build_of(LlamaBackend.METAL if machine.is_arm else LlamaBackend.CPU, machine)]
    fits = {
        LlamaBackend.CUDA: bool(machine.nvidia_gpus and (machine.cuda_runtimes or _release_backends(machine))),
        LlamaBackend.VULKAN: machine.has_gpu and machine.has_vulkan,
        # ROCm ranks below Vulkan: its wheels do not support most integrated GPUs, and compute the CPU's layers without
        # AVX.
        LlamaBackend.ROCM: machine.has_rocm,
        LlamaBackend.CPU: True,
    }
    return [build_of(backend, machine) for backend, is_fit in fits.items() if is_fit]


def build_of(backend: LlamaBackend, machine: BuildHost) -> LlamaBuild:
    """The build with this backend for `machine`."""
    if not machine.runs_wheels:
        return LlamaBuild(backend, "")
    if backend is LlamaBackend.ROCM:
        return LlamaBuild(backend, "hip-radeon" if machine.system == "win32" else "rocm72")
    if backend is LlamaBackend.CUDA:
        folders = _cuda_folders(machine)
        return LlamaBuild(backend, next(folders, ""), tuple(folders), _release_backends(machine))
    return LlamaBuild(backend, backend.value)


def _release_backends(machine: BuildHost) -> tuple[ReleaseBackend, ...]:
    if machine.is_arm or (machine.system == "linux" and machine.glibc < llama_release.LEAST_GLIBC):
        return ()
    return tuple(
        each
        for each in llama_release.BACKENDS
        if each.system == machine.system
        and (each.runtime or each.major in machine.cuda_runtimes)
        and all(each.supports(gpu.driver, gpu.capability) for gpu in machine.nvidia_gpus)
    )


def _cuda_folders(machine: BuildHost) -> Iterator[str]:
    """The wheels that the runtime, the driver and all GPUs support, newest first. Unknown capabilities are ignored."""
    capabilities = [gpu.capability for gpu in machine.nvidia_gpus if gpu.capability]
    for folder, major, driver, least in _CUDA_WHEELS:
        most = _NEWEST_FOR_CUDA_11 if major == 11 else float("inf")
        if (
            major in machine.cuda_runtimes
            and all(gpu.driver >= driver for gpu in machine.nvidia_gpus)
            and all(least <= each <= most for each in capabilities)
        ):
            yield folder


def missing_tool(backend: LlamaBackend) -> str:
    """Name the compiler that is missing to build `backend`, or return "". pip installs CMake and Ninja itself."""
    has_compiler = os.environ.get("CXX") or any(map(shutil.which, ("c++", "g++", "clang++")))
    if not (has_compiler or (is_windows() and _has_visual_studio())):
        return _COMPILER
    compiler = COMPILERS.get(backend, "")
    return compiler if compiler and not shutil.which(compiler) else ""


def _has_visual_studio() -> bool:
    """Whether Visual Studio's C++ compiler is installed. CMake finds it even if it is not on the PATH."""
    roots = filter(None, map(os.environ.get, ("ProgramFiles", "ProgramFiles(x86)")))
    return bool(shutil.which("cl")) or any(
        any(Path(root).glob("Microsoft Visual Studio/*/*/VC/Tools/MSVC")) for root in roots
    )


def cmake_options() -> list[str]:
    """The user's options in CMAKE_ARGS. On Windows, a backslash is part of a path."""
    text = os.environ.get("CMAKE_ARGS", "")
    return shlex.split(text.replace("\\", "/") if is_windows() else text)


def tool_advice(backend: LlamaBackend) -> str:
    """Name the tool that is missing to compile `backend`, and how to install it if that is known."""
    tool = missing_tool(backend)
    if tool == _COMPILER:
        return f"{tool} ({_COMPILER_SOURCES.get(system_name(), _COMPILER_SOURCES['linux'])})"
    if backend is LlamaBackend.VULKAN:  # CMake also needs headers, which `missing_tool` does not look for
        if is_windows():
            return "Vulkan's tools (`winget install KhronosGroup.VulkanSDK`)"
        return "Vulkan's tools (Debian: `apt-get install glslc libvulkan-dev spirv-headers`)"
    return tool


def driver_advice(machine: BuildHost) -> str:
    """Name what the user must install for a GPU to support Vulkan."""
    if is_windows() or machine.nvidia_gpus:
        return "the current driver from its maker"
    return "its driver's Vulkan package (Debian: mesa-vulkan-drivers)"


def backend_of(files: list[str]) -> LlamaBackend:
    """Detect the backend of a llama.cpp package from the names of its files."""
    found = (backend for backend, name in LIBRARIES.items() if any(f"ggml-{name}." in file for file in files))
    return next(found, LlamaBackend.CPU)
