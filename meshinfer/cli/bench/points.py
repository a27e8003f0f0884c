"""Benchmark points (prompt length, output length, concurrency) and sweeps over them. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

from meshinfer.base.errors import BadInput
from meshinfer.base.units import parse_tokens

MAX_TOKENS = 2**22
MAX_POINTS = 1000
"""Maximum number of combinations in a sweep. More would take days, so they are probably a typo."""


@dataclass(frozen=True, slots=True, order=True)
class Point:
    """One benchmark workload: a combination of prompt length, output length and concurrency."""

    prompt_tokens: int
    output_tokens: int
    concurrency: int = 1

    @property
    def label(self) -> str:
        """A short label: `512+128` for prompt and output tokens, or `512+128 ×4` for four concurrent requests."""
        at_once = f" ×{self.concurrency}" if self.concurrency > 1 else ""
        return f"{self.prompt_tokens}+{self.output_tokens}{at_once}"

    @property
    def context_tokens(self) -> int:
        return self.prompt_tokens + self.output_tokens


DEFAULT_POINTS = (Point(512, 128),)
DEFAULT_REPEATS = 3


def parse_counts(text: str, most: int = MAX_TOKENS) -> tuple[int, ...]:
    """Parse comma-separated counts such as `128,512,2048`, keeping their order and dropping duplicates.

    Raises:
        BadInput: a value is not an integer from 1 to `most`.
    """
    counts: list[int] = []
    for part in text.split(","):
        digits = part.strip()
        if not (re.fullmatch("[0-9]{1,9}[kKmM]?", digits) and 1 <= parse_tokens(digits) <= most):
            raise BadInput(
                f"{digits[:32]!r} is not a count", expected=f"whole numbers from 1 to {most}, such as 128,512"
            )
        counts.append(parse_tokens(digits))
    return tuple(dict.fromkeys(counts))


def sweep(prompts: Sequence[int], outputs: Sequence[int], concurrencies: Sequence[int]) -> tuple[Point, ...]:
    """All combinations of the given values. Prompt length varies fastest, and concurrency slowest.

    Raises:
        BadInput: more than MAX_POINTS.
    """
    count = len(prompts) * len(outputs) * len(concurrencies)
    if count > MAX_POINTS:
        raise BadInput(f"the sweep has {count} combinations", expected=f"at most {MAX_POINTS}")
    return tuple(Point(*reversed(each)) for each in product(concurrencies, outputs, prompts))
