"""Rules that size a prefill chunk by its time and memory, shared by the scheduler and the planner. Pure.

Without a fused kernel, a chunk's attention scores take memory in proportion to chunk size × position × heads. The
reservation covers full-size chunks only up to `full_chunk_end`, so chunks later in the prompt must shrink.
"""

from __future__ import annotations

ALONE_SECONDS = 2.0
"""Target time of a prefill chunk in one stage while no session decodes.

A new request may wait this long for each chunk in flight.
"""
ALONE_LEAST_TOKENS = 128
"""Usual minimum size of a prefill chunk while no session decodes.

The CPU kernels take about 8 % longer per token with chunks of 64 tokens, and 25 % longer with 32.
"""
ALONE_WORK = 8
"""A prefill chunk should spend this many times as long on its tokens as on its fixed overhead.

Rounding the size to a power of two may halve the ratio.
"""
LONGEST_SECONDS = 8.0
"""If a chunk of the usual minimum size takes longer than this in one stage, chunks shrink further, down to `LEAST_TOKENS`."""
LEAST_TOKENS = 8
SHARED_CHUNK_BYTES = 8 * 2**20
"""Maximum size of one chunk's float32 activations in a shared prefill.

Copying this much blocks the origin's event loop for about 10 ms, and a higher limit would block it for longer.
"""
_FULL_CHUNK_PARTS = 5
"""With few slots, prefill chunks keep their full size only up to the KV pool's size divided by this number.

Later chunks shrink from 512 tokens to 128, and to 64 in the last fifth of the pool. Raising the value leaves more
memory for context, but slows the prefill of a mixture of experts.
"""
_FEW_SLOTS = 3
"""Maximum number of slots for which `_FULL_CHUNK_PARTS` applies.

With more slots, chunks keep their full size for one slot's context, which is already a small part of the pool.
"""
_LEAST_FULL_CHUNK_END = 4096
"""Chunks keep their full size at least up to this position, where their attention scores take about 200 MB."""


def full_chunk_end(context_tokens: int, concurrency: int, shrinks_chunks: bool) -> int:
    """The last prompt position at which the attention scores of a full-size prefill chunk fit the reserved memory."""
    if not shrinks_chunks or concurrency > _FEW_SLOTS:
        return context_tokens
    return min(context_tokens, max(_LEAST_FULL_CHUNK_END, context_tokens * concurrency // _FULL_CHUNK_PARTS))


def within_scores(tokens: int, position: int, most_scores: int) -> int:
    """Shrink a chunk of `tokens` by powers of two until its attention scores fit.

    They fit if chunk size × end position is at most `most_scores`. A limit of 0 means no limit.
    """
    while tokens > 1 and 0 < most_scores < tokens * (position + tokens):
        tokens = 1 << ((tokens - 1).bit_length() - 1)
    return tokens


def mean_chunk_tokens(tokens: int, positions: range, most_scores: int) -> int:
    """The mean size of the chunks for `positions`, if `within_scores` shrinks them from `tokens`."""
    if not positions or not 0 < most_scores < tokens * positions.stop:
        return tokens
    position, chunks = positions.start, 0.0
    while position < positions.stop:
        tokens = within_scores(tokens, position, most_scores)
        end = min(positions.stop, most_scores // tokens) if tokens > 1 else positions.stop
        position, chunks = end, chunks + (end - position) / tokens
    return round(len(positions) / chunks)


def timely_tokens(token_seconds: float, seconds: float = ALONE_SECONDS, least: int = ALONE_LEAST_TOKENS) -> float:
    """The size of a prefill chunk that takes `seconds`, raised to the minimum chunk size if necessary."""
    return max(seconds / token_seconds, min(least, LONGEST_SECONDS / token_seconds), LEAST_TOKENS)


def longest_tokens(token_seconds: float, fixed_seconds: float) -> float:
    """The largest size to which a chunk may grow in order to amortise its fixed overhead."""
    return max(LONGEST_SECONDS, 2 * fixed_seconds) / token_seconds


def rounded_tokens(size: float, largest: int) -> int:
    """Round `size` down to a power of two, unless it equals `largest`."""
    return largest if size == largest else 1 << (int(size).bit_length() - 1)


def scheduled_chunk_tokens(
    token_seconds: float, most_tokens: int, fixed_seconds: float = 0.0, full_tokens: int = 0
) -> int:
    """The chunk size for a prompt that runs alone, given a stage's time per token and fixed time per chunk."""
    if not token_seconds:
        return most_tokens
    efficient = min(
        max(ALONE_WORK * fixed_seconds / token_seconds, full_tokens), longest_tokens(token_seconds, fixed_seconds)
    )
    return rounded_tokens(min(max(timely_tokens(token_seconds), efficient), most_tokens), most_tokens)
