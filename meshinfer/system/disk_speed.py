"""Measures how fast memory-mapped files are read from a disk."""

from __future__ import annotations

import mmap
import os
import random
import sys
import tempfile
import time
from pathlib import Path

from meshinfer.base.units import MIB

FILE_BYTES = 64 * MIB
EXTENT_BYTES = 2 * MIB
"""About one matrix of an expert, which is read in one go."""
LONGEST_SECONDS = 0.5


def mapped_read_rate(directory: Path) -> float:
    """Bytes per second for extents in random order that are not in the page cache. 0 if that cannot be measured. Blocks."""
    if sys.platform == "win32":  # it cannot evict one file
        return 0.0
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            if sys.platform == "darwin":
                import fcntl  # noqa: PLC0415 - not on Windows

                fcntl.fcntl(file, fcntl.F_NOCACHE, 1)
            for _ in range(FILE_BYTES // EXTENT_BYTES):
                file.write(os.urandom(EXTENT_BYTES))  # a file system may compress
            os.fsync(file.fileno())
            if sys.platform == "linux":
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
                return _read(mapped)
    except OSError:
        return 0.0


def _read(mapped: mmap.mmap) -> float:
    starts = range(0, len(mapped), EXTENT_BYTES)
    began, read_bytes = time.perf_counter(), 0
    for start in random.sample(starts, len(starts)):
        read_bytes += len(mapped[start : start + EXTENT_BYTES : mmap.PAGESIZE]) * mmap.PAGESIZE
        if time.perf_counter() > began + LONGEST_SECONDS:
            break
    return read_bytes / (time.perf_counter() - began)
