"""How many tokens the next prefill chunk has. Pure.

A stage cannot interrupt a step, so a chunk delays every other session, and any cancellation, by its duration. Chunks
are therefore sized by their time, which has two parts:

    per token   measured. It grows with the position, because each token attends to all before it.
    fixed       reading the weights. The planner predicts it (`planning.costs.chunks`), and measurements may raise it.

Chunks never shrink to where the fixed part dominates. Sizes are powers of two, and each chunk ends at a multiple of its
size (or of PREFILL_CHUNK_TOKENS, if that is smaller), so that the KV cache grows in whole blocks.
"""

from __future__ import annotations

from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.costs.chunk_rule import (
    ALONE_LEAST_TOKENS,
    ALONE_WORK,
    LEAST_TOKENS,
    LONGEST_SECONDS,
    longest_tokens,
    rounded_tokens,
    timely_tokens,
    within_scores,
)
from meshinfer.topology.speed import ChunkCost

SHARED_SECONDS = 0.5
"""Target time for a chunk through all stages while other sessions decode. It bounds the gap between their tokens."""
MIN_CHUNK_TOKENS = 32
"""The usual minimum number of tokens in a prefill chunk while other sessions decode."""
CHUNK_SHARE = 2
"""While other sessions decode, the prefill tokens in flight are limited to the largest chunk size divided by this.

A higher value shortens the gaps between those sessions' tokens, but makes prefill less efficient.
"""
_SHARED_WORK = 4
"""While other sessions decode, a prefill chunk should compute this many times as long as it reads the weights.

`ALONE_WORK` is the corresponding ratio for a prompt that runs alone.
"""
_FIT_RATIO = 4
"""Two chunks must differ in size by this factor before their times are used to estimate the fixed cost."""
_TRIAL_SECONDS = 4 * LONGEST_SECONDS
"""Time limit for a single large prefill chunk that is run once, to measure the speed of a mixture of experts.

Such a model's small chunks are slow per token, so they do not predict the time of a large chunk.
"""

_FIRST_RANGE_TOKENS = 1024
"""Prefill speed is tracked separately for ranges of positions: up to 1024, up to 2048, up to 4096 and so on."""


class ChunkSize:
    """Chooses the size of an instance's prefill chunks.

    Args:
        most_tokens: the largest size, for which memory is reserved.
        stages: number of stages.
        shared_in_flight: number of chunks in flight while others decode.
        most_scores: limit for tokens × position, if a stage holds a chunk's attention scores in memory; 0: no limit.
        halvings: how often to halve each size, for a GPU on which the system aborts long steps.
        predicted: the planner's cost of a chunk.
    """

    def __init__(
        self,
        most_tokens: int,
        stages: int = 1,
        shared_in_flight: int = 1,
        most_scores: int = 0,
        halvings: int = 0,
        predicted: ChunkCost | None = None,
    ) -> None:
        self._halvings = halvings
        self._most_tokens, self._stages, self._most_scores = most_tokens, stages, most_scores
        self.most_shared_tokens = min(
            most_tokens, max(MIN_CHUNK_TOKENS, most_tokens // (CHUNK_SHARE * shared_in_flight))
        )
        """The largest chunk size while other sessions decode."""
        self._predicted = predicted or ChunkCost()
        self.fixed_seconds = self._predicted.fixed_seconds
        self._full_tokens = min(most_tokens, self._predicted.full_tokens)
        self._has_large_chunks = most_tokens > PREFILL_CHUNK_TOKENS or bool(self._full_tokens)
        self._has_tried_long_chunk = False
        self._expected_seconds = 0.0
        self._token_seconds: dict[int, float] = {}
        """Measured prefill time per token in the slowest stage, for each range of positions (`_range_of`)."""
        self._fastest: dict[int, tuple[int, float]] = {}
        """The (tokens, seconds) of the fastest prefill chunk so far of each size, keyed by the size's bit length.

        Slower chunks are ignored, because they ran cold or competed with other work.
        """

    @property
    def most_resumed_tokens(self) -> int:
        """The maximum number of tokens in one step that recomputes a lost KV cache."""
        return max(self.most_shared_tokens, self._size(0, is_shared=True))

    def expect(self, seconds_per_token: float) -> None:
        """Set the initial estimate of the time per token, from the warm-up's measurement.

        With large chunks the planner's prediction is preferred, because the short warm-up mostly measures the fixed
        cost.
        """
        self._expected_seconds = (self._has_large_chunks and self._predicted.token_seconds) or seconds_per_token

    def observe(self, position: int, tokens: int, seconds: float) -> None:
        """Record that a prefill chunk that started at `position` took `seconds` in the slowest stage."""
        is_short = tokens < self._size(position, is_shared=True)
        self._has_tried_long_chunk |= tokens >= self._full_tokens or seconds > _TRIAL_SECONDS / 2
        if self._has_large_chunks and tokens >= ALONE_LEAST_TOKENS:
            self._fit_fixed_part(tokens, seconds)
        if is_short and (tokens < MIN_CHUNK_TOKENS or seconds < 2 * self.fixed_seconds):
            return  # ignore a prompt's short final chunk, whose time is mostly spent reading the weights
        index = _range_of(position + tokens // 2)
        measured = max(seconds - self.fixed_seconds, seconds / ALONE_WORK) / tokens
        self._token_seconds[index] = (self._token_seconds.get(index, measured) + measured) / 2

    def _fit_fixed_part(self, tokens: int, seconds: float) -> None:
        known = self._fastest.get(tokens.bit_length())
        if known is None or seconds < known[1]:
            self._fastest[tokens.bit_length()] = tokens, seconds
        (few, short), (many, long) = min(self._fastest.values()), max(self._fastest.values())
        if many >= _FIT_RATIO * few and long > short:
            fixed = max(self._predicted.fixed_seconds, short - few * (long - short) / (many - few))
            if fixed > 2 * self.fixed_seconds:  # reset the times per token, which wrongly included the fixed cost
                self._token_seconds = {0: (long - fixed) / many}
            self.fixed_seconds = fixed

    def tokens(self, position: int, left_tokens: int, *, is_shared: bool, prompt_tokens: int = 0) -> int:
        """Size of the chunk from `position` on. `is_shared` means that other sessions are decoding.

        `prompt_tokens` is the total number of tokens to prefill, and `left_tokens` is the number that remain.
        """
        overlapping = max(PREFILL_CHUNK_TOKENS, self._predicted.overlapping_tokens(prompt_tokens))
        size = min(self._size(position, is_shared=is_shared), overlapping)
        return left_tokens if left_tokens <= size else size - position % min(size, PREFILL_CHUNK_TOKENS)

    def largest_tokens(self, position: int, *, is_shared: bool) -> int:
        """The token budget of a step that prefills several prompts together, each starting near `position`."""
        return min(self._size(position, is_shared=is_shared), PREFILL_CHUNK_TOKENS)

    def unsplit_tokens(self, position: int, seconds: float) -> int:
        """How many tokens of a large chunk take at most `seconds`. 0 if chunks are small, and so cheap to split."""
        token_seconds = self._seconds_per_token(position)[0]
        if not (token_seconds and self._most_tokens > PREFILL_CHUNK_TOKENS):
            return 0
        return min(self._most_tokens, int(seconds / token_seconds))

    def _size(self, position: int, *, is_shared: bool) -> int:
        largest = self.most_shared_tokens if is_shared else self._most_tokens
        size: float = largest
        nearest, seconds = self._seconds_per_token(position)
        if seconds:
            timely = (
                timely_tokens(seconds, SHARED_SECONDS / self._stages, MIN_CHUNK_TOKENS)
                if is_shared
                else timely_tokens(seconds)
            )
            efficient = (_SHARED_WORK if is_shared else ALONE_WORK) * self.fixed_seconds / nearest
            # The fixed time per chunk is still unknown. Run chunks of two very different sizes, so that it can be
            # fitted.
            if self._has_large_chunks and len(self._fastest) < 2 and not self.fixed_seconds:
                efficient = max(
                    (2 * _FIT_RATIO * size for size, _ in self._fastest.values()), default=ALONE_LEAST_TOKENS
                )
            longest = longest_tokens(seconds, self.fixed_seconds)
            efficient = min(efficient, longest)
            if not is_shared:
                allowed = longest if self._has_tried_long_chunk else max(longest, _TRIAL_SECONDS / seconds)
                efficient = max(efficient, min(self._full_tokens, allowed))
            size = max(min(size, timely), min(efficient, self._most_tokens))
        size = within_scores(rounded_tokens(size, largest), position, self._most_scores)
        size = min(size, max(int(size) >> self._halvings, LEAST_TOKENS))
        return rounded_tokens(size, largest)

    def _seconds_per_token(self, position: int) -> tuple[float, float]:
        """The time per token measured nearest to `position`, and an upper bound at `position`.

        Both are 0 if unknown.
        """
        index = _range_of(position)
        if before := [known for known in self._token_seconds if known <= index]:
            nearest = self._token_seconds[max(before)]
            return nearest, nearest * 2 ** (index - max(before))
        if self._token_seconds:
            return (nearest := min(self._token_seconds.values())), nearest
        return self._expected_seconds, self._expected_seconds * 2**index


def _range_of(position: int) -> int:
    return (position // _FIRST_RANGE_TOKENS).bit_length()
