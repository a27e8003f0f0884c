"""Markdown tables of measurements. Only tables go to stdout, so that `./scripts/benchmark` can copy it into the docs."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterable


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


def note(text: str) -> None:
    """Report progress or a detail that is not part of a table."""
    print(text, file=sys.stderr, flush=True)
