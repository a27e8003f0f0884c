"""How many tokens the next prefill chunk has. Pure.

A stage cannot interrupt a step, so a chunk delays every other session, and a cancel, by its duration. Chunks are therefore
sized by the measured time per token. That time grows with the position, because each token attends to all before it.

Sizes are powers of two, and chunks end at multiples of their size: the KV cache then grows in whole blocks.
"""

from __future__ import annotations

ALONE_SECONDS = 2.0
"""Time of a chunk in one stage while nobody decodes. A new request may wait this long for each chunk in flight."""
SHARED_SECONDS = 0.5
"""Time of a chunk in all stages together while others decode: the longest gap between their tokens."""
ALONE_LEAST_TOKENS = 128
MIN_CHUNK_TOKENS = 32
"""Usual lower limits in these two cases. With the CPU kernels, chunks of 128 tokens are as efficient as larger ones; with 64,
a token takes about 8 % longer, and with 32 a quarter."""
LONGEST_SECONDS = 8.0
"""Where even so few tokens take longer than this in one stage, chunks shrink further, down to `LEAST_TOKENS`."""
LEAST_TOKENS = 8
CHUNK_SHARE = 2
"""While others decode, all chunks in flight together have at most 1/CHUNK_SHARE of the largest size. A higher value shortens
the gaps between tokens, and makes prefill less efficient."""

_FIRST_RANGE_TOKENS = 1024
"""Speeds are kept for ranges of positions. Each further range ends at twice the position of the one before."""


class ChunkSize:
    """Sizes the chunks of one instance.

    Args:
        most_tokens: the largest size, for which memory is reserved.
        stages: number of stages.
        shared_in_flight: number of chunks in flight while others decode.
        most_scores: limit for tokens × position, if a stage holds a chunk's attention scores in memory; 0: no limit.
        halvings: how often to halve each size, for a GPU whose long steps the system ends.
    """

    def __init__(
        self, most_tokens: int, stages: int = 1, shared_in_flight: int = 1, most_scores: int = 0, halvings: int = 0
    ) -> None:
        self._halvings = halvings
        self._most_tokens, self._stages, self._most_scores = most_tokens, stages, most_scores
        self.most_shared_tokens = min(
            most_tokens, max(MIN_CHUNK_TOKENS, most_tokens // (CHUNK_SHARE * shared_in_flight))
        )
        """The largest size while others decode."""
        self._expected_seconds = 0.0
        self._token_seconds: dict[int, float] = {}
        """Time of one token in the slowest stage, by range of positions."""

    def expect(self, seconds_per_token: float) -> None:
        """Set an estimate for the first chunk."""
        self._expected_seconds = seconds_per_token

    def observe(self, position: int, tokens: int, seconds: float) -> None:
        """Record that a chunk from `position` on took `seconds` in the slowest stage."""
        if tokens < min(MIN_CHUNK_TOKENS, self._size(position, is_shared=True)):
            return  # the end of a prompt: its time is mostly that of reading the weights
        index, measured = _range_of(position), seconds / tokens
        self._token_seconds[index] = (self._token_seconds.get(index, measured) + measured) / 2

    def tokens(self, position: int, left_tokens: int, *, is_shared: bool) -> int:
        """Size of the chunk from `position` on, of a prompt with `left_tokens` more. `is_shared`: others decode."""
        size = self._size(position, is_shared=is_shared)
        return left_tokens if left_tokens <= size else size - position % size

    def _size(self, position: int, *, is_shared: bool) -> int:
        largest = self.most_shared_tokens if is_shared else self._most_tokens
        size: float = largest
        if seconds := self._seconds_per_token(position):
            wanted = (SHARED_SECONDS / self._stages if is_shared else ALONE_SECONDS) / seconds
            least = min(MIN_CHUNK_TOKENS if is_shared else ALONE_LEAST_TOKENS, LONGEST_SECONDS / seconds)
            size = min(size, max(wanted, least, LEAST_TOKENS))
        if self._most_scores:
            size = min(size, max(1, self._most_scores / (position + size)))
        size = min(size, max(int(size) >> self._halvings, LEAST_TOKENS))
        return largest if size == largest else 1 << (int(size).bit_length() - 1)

    def _seconds_per_token(self, position: int) -> float:
        """As measured there, or else an upper bound. 0: nothing is known."""
        index = _range_of(position)
        if before := [known for known in self._token_seconds if known <= index]:
            return self._token_seconds[max(before)] * 2 ** (index - max(before))
        return min(self._token_seconds.values(), default=self._expected_seconds * 2**index)


def _range_of(position: int) -> int:
    return (position // _FIRST_RANGE_TOKENS).bit_length()
