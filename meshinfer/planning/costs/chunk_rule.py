"""The size of a prefill chunk, from its time. The scheduler applies this rule, and the planner predicts with it. Pure."""

from __future__ import annotations

ALONE_SECONDS = 2.0
"""Time of a chunk in one stage while nobody decodes. A new request may wait this long for each chunk in flight."""
ALONE_LEAST_TOKENS = 128
"""Smallest usual chunk while nobody decodes. The CPU kernels take about 8 % longer per token at 64, and 25 % at 32."""
ALONE_WORK = 8
"""A chunk's tokens should take this many times its fixed part. Rounding to a power of two may halve that."""
LONGEST_SECONDS = 8.0
"""Where the lower limit takes longer than this in one stage, chunks shrink further, down to `LEAST_TOKENS`."""
LEAST_TOKENS = 8


def timely_tokens(token_seconds: float, seconds: float = ALONE_SECONDS, least: int = ALONE_LEAST_TOKENS) -> float:
    """The tokens that take `seconds`, or the lower limit."""
    return max(seconds / token_seconds, min(least, LONGEST_SECONDS / token_seconds), LEAST_TOKENS)


def longest_tokens(token_seconds: float, fixed_seconds: float) -> float:
    """How far a chunk may grow to outweigh its fixed part."""
    return max(LONGEST_SECONDS, 2 * fixed_seconds) / token_seconds


def rounded_tokens(size: float, largest: int) -> int:
    """`size` if it is the `largest`, or else the power of two below it."""
    return largest if size == largest else 1 << (int(size).bit_length() - 1)


def scheduled_chunk_tokens(token_seconds: float, most_tokens: int, fixed_seconds: float = 0.0) -> int:
    """The size of a lone prompt's chunks, with these times of a stage."""
    if not token_seconds:
        return most_tokens
    efficient = min(ALONE_WORK * fixed_seconds / token_seconds, longest_tokens(token_seconds, fixed_seconds))
    return rounded_tokens(min(max(timely_tokens(token_seconds), efficient), most_tokens), most_tokens)
