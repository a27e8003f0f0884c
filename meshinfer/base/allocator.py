"""Settings of glibc's memory allocator."""

from __future__ import annotations

import ctypes
from contextlib import suppress

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def map_large_blocks(least_bytes: int = 512 * 1024) -> None:
    """Have glibc map each large block separately: it then grows without a copy, and returns to the system when it is freed.

    By default glibc soon takes blocks of up to 32 MiB from its heaps. A runner with four sessions then holds 20 to 50 MiB of
    freed memory between arrays, and an agent copies a growing request body in its event loop.
    """
    with suppress(AttributeError):  # another libc
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, least_bytes)
        ctypes.CDLL(None).mallopt(_M_TRIM_THRESHOLD, 8 * 1024**2)
