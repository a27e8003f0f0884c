"""Prepares a process for MLX. All differences between platforms are handled here.

`prepare_process` must run before anything else imports MLX:
- Linux with MLX's CUDA build: it chooses the GPU, or loads the CPU build instead (`engine.mlx.machine.cuda`).
- Linux on a CPU: it loads the CPU kernels before MLX (`engine.mlx.cpu`).
- CPU: it disables `mx.compile`, which calls g++ at run time and is slower (21 instead of 14 ms per token).
  Compilation stays enabled if the GPU path is selected (`uses_gpu_path`).
- CPU: activations are float32. Without the CPU kernels, parameters are also converted to float32. A 4-bit model would
  otherwise run 7 times slower with bfloat16 scales, and 40 times slower with float16 scales.
- CPU and CUDA: linear attention and Mamba use a fused operation (`engine.mlx.steps.recurrent`).
- Importing mlx-lm would lower the process's limit of open files permanently (to 4096); this is prevented.
- Windows: MLX can open paths with any characters, and a missing file does not abort the process (`system.native.c_runtime`).
- Linux: freed arrays go back to the system.
- mlx-lm imports transformers and huggingface_hub, which no runner needs. With stubs in their place, a runner starts 1.6
  s sooner and takes 34 MiB less.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.mlx.cpu.library import KernelStatus, use_kernels
from meshinfer.engine.mlx.machine.cuda import provide_cpu_build, spare_the_gpu, use_cuda
from meshinfer.system.files import fixed_resource_limits, raise_open_files_limit
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.memory import map_large_blocks
from meshinfer.system.host import gpu_api, is_linux
from meshinfer.system.native.c_runtime import prepare_c_runtime, with_unicode_paths

_METAL_VARIABLES = {
    # Stops macOS from aborting long kernels while the display is on (ml-explore/mlx#3267).
    "AGX_RELAX_CDM_CTXSTORE_TIMEOUT": "1",
    "MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS": "1000",  # stops macOS from unwiring weights while the GPU idles
}
"""Environment defaults for MLX on Metal. llama.cpp applies both workarounds itself."""


@dataclass(frozen=True, slots=True)
class Platform:
    """The device on which this process computes."""

    computes_float32: bool
    """Activations are float32."""
    accelerator: str
    """Name to display: `Apple M3 Max`, `NVIDIA …`, or the processor."""
    device_memory_bytes: int
    """Memory that one process can get now, as the device reports it. 0 if MLX reports none (CPU)."""
    blas: str
    """A sentence for display that says which implementation of the operations is in use, and why."""
    kernels: KernelStatus = field(default_factory=lambda: KernelStatus(""))

    @property
    def is_cpu(self) -> bool:
        return self.computes_float32

    @property
    def keeps_weights(self) -> bool:
        """Whether float parameters keep the type in which they are stored, although activations are float32."""
        return self.computes_float32 and self.kernels.path is not None

    @property
    def timer(self) -> Callable[[], float]:
        """The clock that best measures a computation as if nothing else ran on this machine.

        With the CPU kernels, this is the CPU time of the calling thread, which computes a share of each operation.
        Single-threaded readings vary by only 4 %, even if the cores are oversubscribed threefold. Multi-threaded
        readings rise when the worker threads have to wait for a core. The node's card reports the load from other
        programs separately.

        Without the kernels, MLX computes in its own threads while the caller sleeps, so the clock counts all threads.

        On a GPU, on macOS and on Windows, this is wall-clock time.
        """
        if not (self.is_cpu and is_linux()):
            return time.perf_counter
        return time.thread_time if self.kernels.path else _BusyClock()


class _BusyClock:
    """A clock that advances by the CPU time of all threads, but never faster than wall-clock time."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._processor, self._wall = time.process_time(), time.perf_counter()

    def __call__(self) -> float:
        processor, wall = time.process_time(), time.perf_counter()
        self._seconds += min(processor - self._processor, wall - self._wall)
        self._processor, self._wall = processor, wall
        return self._seconds


def prepare_process(*, build: bool = False, only_models: bool = False) -> Platform:
    """Prepare this process and import MLX.

    Call this before anything imports `mlx` or `mlx_lm`. Later calls change nothing.

    Args:
        build: compile the CPU kernels if they are not built yet, which takes half a minute. On a GPU, run the self-test
            `try_device`.
        only_models: this process uses neither mlx-lm's tokenizers nor its downloads.

    Raises:
        MeshinferError: no GPU can be used, and MLX's CPU build cannot be installed.
    """
    if not _prepared:
        prepare_c_runtime()
        if gpu_api() == "metal":
            for name, value in _METAL_VARIABLES.items():
                os.environ.setdefault(name, value)
        _prepared.append(_prepare(_load_libraries(build=build), only_models))
        if build and not _prepared[0].is_cpu:
            from meshinfer.engine.mlx.machine.trial import try_device  # noqa: PLC0415 - the libraries must be loaded first

            try_device()
    return _prepared[0]


_prepared: list[Platform] = []


def choose_reference(*, without_kernels: bool) -> None:
    """Make `prepare_process` choose the CPU, so that this process computes the layer check's reference results.

    The reference for a GPU may use our CPU kernels. Pass `without_kernels` to check those kernels themselves.

    Raises:
        MeshinferError: only MLX's CUDA build is installed. The CPU build is not downloaded, because a load is waiting.
    """
    spare_the_gpu()
    if nvidia.cuda_build() and os.environ.get(nvidia.DEVICE_VARIABLE) != nvidia.CPU:
        raise MeshinferError("MLX's CPU build is not installed beside its CUDA build")
    os.environ[nvidia.DEVICE_VARIABLE] = nvidia.CPU
    os.environ.pop("MESHINFER_GPU_PATH", None)
    if without_kernels:
        os.environ["MESHINFER_KERNELS"] = "off"


def uses_gpu_path() -> bool:
    """Whether to use the GPU code path, which submits steps in advance and samples within the MLX graph.

    MESHINFER_GPU_PATH=on also selects this path on a CPU, where it is slower and meant for tests. Call
    `prepare_process` first.
    """
    import mlx.core as mx  # noqa: PLC0415 - the kernels must be loaded first

    is_selected = os.environ.get("MESHINFER_GPU_PATH", "").lower() in ("on", "1", "true", "yes")
    return is_selected or mx.default_device().type != mx.DeviceType.cpu


def _load_libraries(*, build: bool) -> KernelStatus:
    if use_cuda():
        return KernelStatus("MLX's own operations for CUDA")
    cpu_build = provide_cpu_build() if nvidia.cuda_build() else None
    kernels = use_kernels(build=build)
    if cpu_build is not None:
        ctypes.CDLL(str(cpu_build))  # load after the CPU kernels, so that MLX's calls resolve to them
    return kernels


def _prepare(kernels: KernelStatus, only_models: bool) -> Platform:
    import mlx.core as mx  # noqa: PLC0415 - the kernels must be loaded first

    mx.load = with_unicode_paths(vars(mx)["load"])  # MLX opens files with `CreateFileA`
    if os.environ.get(nvidia.DEVICE_VARIABLE) == nvidia.CPU:
        # Select the CPU explicitly, because a Mac has one MLX build for both CPU and GPU.
        mx.set_default_device(mx.Device(mx.cpu))
    if is_linux():
        # Make malloc use mmap for blocks of 128 KiB or more. With a threshold of 512 KiB, a small model's growing KV
        # caches leave 15 MiB of holes in the heap.
        map_large_blocks(128 * 1024)
    if kernels.path is not None:
        from meshinfer.engine.mlx.cpu.gelu import use_plain_gelu  # noqa: PLC0415 - it imports MLX

        use_plain_gelu()
    with _stand_ins(_NOT_FOR_MODELS if only_models else ()):
        _import_mlx_lm()
    from meshinfer.engine.mlx.steps.cuda_attention import keep_attention_on_cudnn  # noqa: PLC0415 - it imports mlx-lm
    from meshinfer.engine.mlx.steps.recurrent import fuse_recurrences  # noqa: PLC0415 - it imports mlx-lm

    fuse_recurrences()
    keep_attention_on_cudnn()
    on_cpu = mx.default_device().type == mx.DeviceType.cpu
    if not uses_gpu_path():
        mx.disable_compile()
    info: dict[str, Any] = dict(mx.device_info())
    name = str(info.get("device_name") or info.get("architecture") or mx.default_device())
    return Platform(
        computes_float32=on_cpu,
        accelerator=f"CPU ({name})" if on_cpu else name,
        # Metal reports how much one process may keep resident, CUDA how much of the GPU's memory is free.
        device_memory_bytes=int(info.get("max_recommended_working_set_size") or info.get("free_memory") or 0),
        blas=kernels.told,
        kernels=kernels if on_cpu else KernelStatus(kernels.told),
    )


def _import_mlx_lm() -> None:
    """Import mlx-lm without letting it lower the limit on open files.

    It would set (2048, 4096), and a hard limit cannot be raised again.
    """
    raise_open_files_limit()
    with fixed_resource_limits():
        importlib.import_module("mlx_lm.utils")


_NOT_FOR_MODELS = ("transformers", "transformers.tokenization_utils_base", "huggingface_hub")
"""Modules that mlx-lm imports for tokenizers and downloads."""


class _StandIn(ModuleType):
    """A stub module in which every attribute is an empty class."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return type(name, (), {"register": staticmethod(_ignore)})


def _ignore(*_arguments: object, **_options: object) -> None: ...


@contextmanager
def _stand_ins(names: Sequence[str]) -> Generator[None]:
    """Temporarily stub the named modules, unless already imported. Later imports find the real modules."""
    added = {name: _StandIn(name) for name in names if name not in sys.modules}
    sys.modules.update(added)
    try:
        yield
    finally:
        for name in added:
            del sys.modules[name]
