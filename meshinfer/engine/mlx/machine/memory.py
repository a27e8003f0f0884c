"""The engine's memory: how much this process uses, how much of it is wired on a Mac, and allocations that fail.

Since macOS 15, a model that fills a Mac runs tens of times slower unless its weights are wired (locked in RAM). MLX
wires every new buffer that fits under its wired limit. Wiring and unwiring KV caches while several sessions run can
panic the kernel (github.com/ml-explore/mlx/issues/3186). So the limit covers the weights that are loaded, and leaves no
room for caches.
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Generator
from contextlib import contextmanager

import mlx.core as mx

from meshinfer.base.errors import OutOfMemory
from meshinfer.base.units import MIB, format_bytes
from meshinfer.engine.interface.arrays import MemoryReading
from meshinfer.system.hardware.memory import resident_bytes

log = logging.getLogger(__name__)

_HEAP_BYTES = MIB
"""Allowance for MLX's heap of tiny Metal buffers, which also counts against the wired limit."""
_FAILED_ALLOCATION = re.compile(
    r"malloc\] "  # MLX's allocators: "[malloc] Unable to allocate", "[metal::malloc] Attempting to allocate"
    r"|insufficient memory|out ?of ?memory"  # errors of Metal command buffers and CUDA calls
    r"|bad_alloc|alloc(ation)?_failed",  # errors of C++ and cuDNN
    re.IGNORECASE,
)
_limit_bytes = math.inf


def read_memory() -> MemoryReading:
    return MemoryReading(
        active=mx.get_active_memory(),
        cached=mx.get_cache_memory(),
        resident=resident_bytes(),
        peak=mx.get_peak_memory(),
    )


def bound_freed_buffers(limit_bytes: int) -> None:
    """Let MLX keep at most this much freed memory for reuse. Its default is nearly all memory of the machine."""
    mx.set_cache_limit(limit_bytes)


def bound_queued_work(limit_bytes: int) -> None:
    """Set MLX's soft memory limit, above which it frees cached buffers and waits for queued GPU work.

    MLX would otherwise queue ten command buffers, which hold the temporary arrays of several layers of a prefill. The
    planner budgets for only one layer's arrays. No allocation fails because of this limit.
    """
    global _limit_bytes  # noqa: PLW0603 - MLX's limit belongs to the process
    mx.set_memory_limit(limit_bytes)
    _limit_bytes = limit_bytes


def spare_bytes() -> float:
    """The memory below the limit of `bound_queued_work` that neither arrays nor queued work hold. It may be negative."""
    return _limit_bytes - mx.get_active_memory()


def wire_weights(weight_bytes: int | None = None) -> None:
    """On a Mac, wire (lock in RAM) the arrays that currently exist, but no later allocations.

    MESHINFER_WIRED_MEMORY=off disables wiring. If arrays other than weights exist, pass `weight_bytes` to limit the
    wired size. In that case, the weights must already be wired.
    """
    most = int(mx.device_info().get("max_recommended_working_set_size", 0))  # only Metal reports this limit
    if not most or os.environ.get("MESHINFER_WIRED_MEMORY", "").lower() in ("off", "0", "false", "no"):
        return
    mx.synchronize()  # wait for queued work, which holds temporary arrays
    mx.clear_cache()
    limit = min(most, (mx.get_active_memory() if weight_bytes is None else weight_bytes) + _HEAP_BYTES)
    try:
        mx.set_wired_limit(limit)
    except (ValueError, RuntimeError) as error:
        log.warning("%s of weights cannot be wired, so they may be slow: %s", format_bytes(limit), error)


@contextmanager
def reporting_out_of_memory() -> Generator[None]:
    """Context manager that converts allocation failures, which MLX raises as RuntimeError, to OutOfMemory."""
    try:
        yield
    except OutOfMemory:
        raise
    except Exception as error:
        cause: BaseException | None = error
        while cause is not None and not _is_failed_allocation(cause):
            cause = cause.__cause__
        if cause is None:
            raise
        reason = " ".join(str(cause).split())[:200] or type(cause).__name__
        failure = OutOfMemory(
            f"the device ran out of memory with {format_bytes(mx.get_active_memory())} in use ({reason})",
            do="close other programs, or use a shorter context or a smaller model",
        )
        failure.peak_bytes = mx.get_peak_memory()
        raise failure from error


def _is_failed_allocation(error: BaseException) -> bool:
    return isinstance(error, MemoryError) or (
        isinstance(error, RuntimeError) and _FAILED_ALLOCATION.search(str(error)) is not None
    )
