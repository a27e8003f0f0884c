"""What is installed of each engine: versions, channels and CPU kernels. The agent learns that without loading it."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Final

import trio

from meshinfer.models.formats.extras import LLAMA_PACKAGE, LLAMA_VERSION
from meshinfer.system.async_processes import run_job
from meshinfer.system.hardware.nvidia import mlx_library
from meshinfer.system.native import llama_kernels
from meshinfer.system.native.c_runtime import has_mlx_ring
from meshinfer.system.native.kernel_compiler import ARITHMETIC
from meshinfer.system.network.rdma import has_rdma
from meshinfer.topology.engines import DEFAULT_ENGINE, LLAMA_ENGINE
from meshinfer.topology.placement import JACCL, RING, ChannelKind

log = logging.getLogger(__name__)

_KERNEL_BUILD_SECONDS = 900.0
"""Time limit for building llama.cpp's CPU kernels. The CPU's speed probe waits for the build."""


@dataclass(frozen=True, slots=True)
class InstalledEngine:
    """The entry points to one engine's installation. All but `build_kernels` may block."""

    packages: tuple[str, ...]
    kernel_sources: Path
    version: Callable[[], str]
    """The version for which verdicts on devices hold."""
    describe: Callable[[str], str]
    """The engine's versions for a bug report, given the digest of its build."""
    backend: Callable[[], list[str]] = list
    """Identifies a backend that is installed apart from `packages`."""
    channels: Callable[[], tuple[ChannelKind, ...]] = tuple
    """The engine's own channels that a tensor group can use here."""
    build_kernels: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Builds the CPU kernels if needed, unless the engine does that when it starts."""
    built_kernels: Callable[[], Path | None] = lambda: None
    """The library of `build_kernels`, if it has passed its test run."""


def _mlx_backend() -> list[str]:
    # MLX's backend is a separate package, such as mlx-cuda-13.
    packages = Path(str(metadata.distribution("mlx").locate_file("")))
    found = sorted(path.name for path in packages.glob("mlx_*.dist-info"))
    # Include the library's size: MLX's CPU and CUDA backends install the same file, and reinstalling either replaces
    # it.
    with suppress(OSError):
        found.append(str(mlx_library().stat().st_size))
    return found


def _mlx_channels() -> tuple[ChannelKind, ...]:
    if not has_mlx_ring():
        return ()
    return (RING, JACCL) if has_rdma() else (RING,)  # RDMA needs Thunderbolt ports


async def _build_llama_kernels() -> None:
    """Build llama.cpp's CPU kernels if needed, as after an update. Models that load meanwhile run without them."""
    if await trio.to_thread.run_sync(llama_kernels.is_build_due):
        log.info("preparing the CPU kernels for llama.cpp")
        with suppress(OSError):
            await run_job(llama_kernels.build_command("--background"), _KERNEL_BUILD_SECONDS)
        if problem := await trio.to_thread.run_sync(llama_kernels.problem):
            log.info("%s", problem)


INSTALLED: Final = {
    DEFAULT_ENGINE: InstalledEngine(
        ("mlx", "mlx-lm"),
        ARITHMETIC.parent / "mlx" / "cpu",
        version=lambda: metadata.version("mlx"),
        describe=lambda _: f"MLX {metadata.version('mlx')}, mlx-lm {metadata.version('mlx-lm')}",
        backend=_mlx_backend,
        channels=_mlx_channels,
    ),
    LLAMA_ENGINE: InstalledEngine(
        (LLAMA_PACKAGE,),
        llama_kernels.SOURCES,
        version=lambda: LLAMA_VERSION,
        describe=lambda build: f"{LLAMA_PACKAGE} {LLAMA_VERSION}, build {build[:8]}",
        build_kernels=_build_llama_kernels,
        built_kernels=llama_kernels.tried_library,
    ),
}


def installed(engine: str) -> InstalledEngine:
    """An engine without CPU kernels or channels of ours needs no entry in `INSTALLED`."""
    return INSTALLED.get(engine) or InstalledEngine((), ARITHMETIC, str, lambda build: f"{engine}, build {build[:8]}")
