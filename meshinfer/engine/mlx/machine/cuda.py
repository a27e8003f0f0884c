"""Prepares a process for MLX's CUDA build, or for the CPU when that build is installed.

The CUDA build always chooses a GPU, and cannot even be imported without NVIDIA's driver. So a process that has to
compute on the CPU loads the CPU build from the cache instead: `mlx.core` then binds to the already loaded library of
the same name.

`python -m meshinfer.engine.mlx.machine.cuda` installs both builds on a machine with a suitable GPU, and does nothing on
others.
"""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import filelock

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.mlx.cpu.build import spare_mlx
from meshinfer.system.files import cache_directory, move, remove_tree, temporary_directory
from meshinfer.system.hardware import nvidia
from meshinfer.system.installer import free_libraries, install_packages
from meshinfer.system.native.gpu_backends import hide_gpus


def use_cuda() -> bool:
    """Select this process's NVIDIA GPU, and return whether it uses one.

    MLX then sees only that GPU. Call this before MLX is imported.
    """
    if not nvidia.cuda_build():
        return False
    device = os.environ.get(nvidia.DEVICE_VARIABLE) or next((gpu.uuid for gpu in nvidia.choose_gpus().used), nvidia.CPU)
    if device == nvidia.CPU:
        return False
    os.environ.update(nvidia.cuda_variables(), CUDA_VISIBLE_DEVICES=device)
    # MLX compiles each kernel at first use, which takes seconds, and by default caches it in the temporary directory.
    # The file names include neither MLX's version nor the GPU's architecture, so use a directory per version and GPU.
    kernels = cache_directory() / "cuda" / f"{metadata.version('mlx')}-{device}"
    _drop_unfinished(kernels)
    os.environ.setdefault("MLX_PTX_CACHE_DIR", str(kernels))
    # Disable MLX's thrashing check, which raises an error once a cache's total misses reach twice its capacity. That
    # takes 512 attention shapes, 256 convolution shapes or 800 graphs. Normal use would trigger it, because every new
    # length of a prompt or a speculative step is a miss.
    os.environ.setdefault("MLX_ENABLE_CACHE_THRASHING_CHECK", "0")
    return True


def choose_gpus(*, only_cpu: bool) -> None:
    """Select the GPUs that are visible to llama.cpp. Call this before it starts its backends."""
    if only_cpu:
        hide_gpus()
    else:
        use_cuda()  # If the machine runs one node per GPU, this exposes only this node's GPU.


def spare_the_gpu() -> None:
    """Make a job that runs no model use the CPU build, if installed.

    A CUDA context would take GPU memory that is reserved for seats.
    """
    if nvidia.cuda_build() and spare_mlx().exists():
        os.environ[nvidia.DEVICE_VARIABLE] = nvidia.CPU


def _drop_unfinished(kernels: Path) -> None:
    """Delete cached kernel modules whose list of kernel names is missing or empty.

    MLX writes the list after the code, and fails at every use of a module that lacks it.
    """
    for code in kernels.rglob("*.ptx"):
        names = code.with_suffix(".txt")
        with suppress(OSError):
            if not (names.exists() and names.stat().st_size):
                code.unlink()


def provide_cpu_build() -> Path:
    """Return the path of MLX's CPU library in the cache directory, downloading it (10 MB) if necessary.

    Raises:
        MeshinferError: it cannot be downloaded or stored.
    """
    target = spare_mlx().parent
    library = target / nvidia.MLX_LIBRARY
    if library.exists():
        return library
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(f"{target}.lock"), temporary_directory(parent=target.parent) as scratch:
            if not library.exists():
                install_packages("--no-deps", "--target", str(scratch / "new"), f"mlx-cpu=={metadata.version('mlx')}")
                remove_tree(target, ignore_errors=True)
                move(scratch / "new", target)
    except (OSError, MeshinferError) as error:
        raise MeshinferError(
            f"no GPU can be used, and MLX's CPU build cannot be installed in {target}: {error}",
            do="start again when the package index can be reached, or repair NVIDIA's driver",
        ) from error
    return library


def install_cuda_build() -> bool:
    """Install MLX's CUDA build if a GPU could use it, and return whether it is installed.

    Raises:
        MeshinferError: a package cannot be installed.
    """
    if not nvidia.cuda_build():
        package, least_driver = next(iter(nvidia.LEAST_DRIVERS.items()))
        try:
            gpus = nvidia.list_gpus()
        except nvidia.NoDriver:
            return False
        if not any(gpu.driver >= least_driver and not 0 < gpu.capability < nvidia.LEAST_CAPABILITY for gpu in gpus):
            return False
        sys.stderr.write("Installing MLX for NVIDIA GPUs, 2.7 GB on disk\n")
        pinned = f"{package}=={metadata.version('mlx')}"
        free_libraries(nvidia.mlx_library().parent.glob("*.dll"))
        install_packages(pinned)
        if not nvidia.cuda_build():  # the package was already installed, but mlx-cpu overwrote its library
            install_packages("--force-reinstall", "--no-deps", pinned)
    provide_cpu_build()  # fetch the fallback in advance: the machine may be offline when the driver fails
    return True


def main() -> None:
    """Install the MLX builds that this machine's GPUs need, and report any GPU that will not be used."""
    parser = argparse.ArgumentParser(prog="python -m meshinfer.engine.mlx.machine.cuda", description=main.__doc__)
    parser.add_argument("--cpu-build", action="store_true", help="only print the directory of MLX's CPU build")
    try:
        if parser.parse_args().cpu_build:
            provide_cpu_build()
            sys.stdout.buffer.write(os.fsencode(spare_mlx().parent))
            return
        install_cuda_build()
    except MeshinferError as error:
        sys.exit(str(error))
    for unused in nvidia.choose_gpus([nvidia.ALL]).unused:
        sys.stderr.write(f"{unused.text}; {unused.do}\n")


if __name__ == "__main__":
    main()
