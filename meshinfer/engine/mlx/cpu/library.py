"""Loads the CPU kernel library before MLX, and sets its thread count."""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from meshinfer.engine.mlx.cpu.build import CannotBuild, build_library, built_library
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.system.hardware.cpu import prefill_bits, thread_count
from meshinfer.system.host import has_unified_memory, is_linux, system_name

_OFF = ("off", "none", "0")


@dataclass(frozen=True, slots=True)
class KernelStatus:
    """Whether this process computes with our CPU kernels or with MLX's own operations."""

    told: str
    """A human-readable description of the kernels in use."""
    path: Path | None = None
    """Path of the loaded kernel library, or None if MLX uses its own operations."""
    slow_because: str = ""
    """Why the kernels are missing where they would help, and what to do."""


def use_kernels(*, build: bool) -> KernelStatus:
    """Load the CPU kernel library. Call this before the first import of `mlx.core`.

    Args:
        build: compile the library if there is none for this processor. Takes about a minute.
    """
    if has_unified_memory():
        return KernelStatus(f"MLX's own operations: {system_name()} has fast ones")
    if not is_linux():
        return _without_port()
    if os.environ.get("MESHINFER_KERNELS", "").lower() in _OFF:
        return KernelStatus("MLX's own operations: MESHINFER_KERNELS says so")
    if "mlx.core" in sys.modules:
        return KernelStatus("MLX's own operations: MLX was loaded before the CPU kernels could be")
    try:
        path = build_library() if build else built_library()
        if path is None:
            return _slow("the CPU kernels are not built yet; `meshinfer up` builds them")
        threads = thread_count()
        library = ctypes.CDLL(str(path), mode=ctypes.RTLD_GLOBAL)
        library.meshinfer_use_threads(threads)
        library.meshinfer_use_prefill_bits(prefill_bits())
    except CannotBuild as error:
        return _slow(str(error))
    except OSError as error:
        return _slow(f"the CPU kernels cannot be loaded ({error})")
    level = path.name.rpartition("-")[0]
    return KernelStatus(f"CPU kernels for {level}, {threads} thread{'s' if threads > 1 else ''}", path)


def resumer(path: Path) -> Callable[[], None]:
    """Return a function that resets the kernel library at `path` to its full thread count.

    The library temporarily uses fewer threads after another program has occupied a core (`threads.h`). A speed
    measurement during that time would underestimate this machine.
    """
    return partial(ctypes.CDLL(str(path)).meshinfer_use_threads, thread_count())


@contextmanager
def parts_of_step(choices: int) -> Generator[None]:
    """Make expert products in the `with` block choose their input precision by the size of the whole step.

    `choices` is the step's total number of (token, expert) pairs. A product may get only some of them, and would
    otherwise mistake a prefill step for a decode step.
    """
    if not has_function("meshinfer_use_step_choices"):
        yield
        return
    use = ctypes.CDLL(None).meshinfer_use_step_choices
    use(choices)
    try:
        yield
    finally:
        use(0)


def _without_port() -> KernelStatus:
    """Return the status for a system on which MLX cannot use the kernels.

    The kernels replace MLX's functions by ELF symbol interposition, which DLLs lack.
    """
    reason = "only llama.cpp can use the CPU kernels on this system"
    return KernelStatus(
        f"MLX's own operations: {reason}",
        slow_because=f"MLX is about ten times slower on this CPU than llama.cpp, because {reason}. "
        + (
            "Models in GGUF format run at full speed"
            if LLAMA in installed_extras()
            else "Run `meshinfer engine install`, and use models in GGUF format"
        ),
    )


def has_function(name: str) -> bool:
    """Whether the kernel library is loaded and exports the function `name`."""
    return is_linux() and hasattr(ctypes.CDLL(None), name)


def _slow(reason: str) -> KernelStatus:
    return KernelStatus(
        f"MLX's own operations: {reason}",
        slow_because=f"This node computes about ten times slower than it could: {reason}",
    )
