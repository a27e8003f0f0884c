"""Markdown tables of measurements. Only tables go to stdout, so that `./scripts/benchmark` can copy it into the docs."""

from __future__ import annotations

import platform
import re
import statistics
import sys
from collections.abc import Iterable
from pathlib import Path


def header(*titles: str) -> None:
    row(*titles)
    print("|---" * len(titles) + "|", flush=True)


def row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def spread(values: Iterable[float], digits: int = 1) -> str:
    """The median and the range, such as `2.0 (1.5 to 3.1)`. A single value has no range, and no value is a dash."""
    ordered = sorted(values)
    if not ordered:
        return "–"
    median = f"{statistics.median(ordered):.{digits}f}"
    return f"{median} ({ordered[0]:.{digits}f} to {ordered[-1]:.{digits}f})" if len(ordered) > 1 else median


def processor() -> str:
    """The processor's name and, on x86, its widest vector instructions."""
    file = Path("/proc/cpuinfo")
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    name = re.search(r"^model name\s*: (.+)$", text, re.MULTILINE)
    levels = {"avx512_vnni": "AVX-512 VNNI", "avx512f": "AVX-512", "avx_vnni": "AVX-VNNI", "avx2": "AVX2"}
    vectors = next((f" ({shown})" for flag, shown in levels.items() if flag in text.split()), "")
    return (name[1] if name else platform.machine()) + vectors


def note(text: str) -> None:
    """Report progress or a detail that is not part of a table."""
    print(text, file=sys.stderr, flush=True)
