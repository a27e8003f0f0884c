"""Who is admitted into a KV pool, and how large a prefill chunk is."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.pipeline.scheduling.chunk_size import LEAST_TOKENS, ChunkSize
from meshinfer.planning.capacity.kv_pool import KvPool, PoolClaim

POOL = KvPool(16_384)


def claim(arrival: int, tokens: int, held_tokens: int = 0) -> PoolClaim:
    """An open-ended session."""
    return PoolClaim((1, arrival), tokens, POOL.tokens - tokens, held_tokens)


def test_open_ended_sessions_run_together():
    assert POOL.fits(claim(4, 3000), [claim(arrival, 4000, 4000) for arrival in (1, 2, 3)])


def test_one_session_may_take_the_whole_pool():
    assert POOL.fits(claim(1, 16_383), [])
    assert not POOL.fits(claim(2, 16_383), [claim(1, 5)])


def test_only_a_short_session_borrows_from_an_unfinished_prompt():
    long = claim(1, 16_200, held_tokens=2000)
    assert POOL.fits(claim(2, 100), [long])
    assert not POOL.fits(claim(2, 3000), [long])
    assert not POOL.fits(replace(claim(2, 100), was_preempted=True), [long])


def test_later_sessions_pass_only_while_older_ones_are_in_the_way():
    waiting = [claim(2, 12_000), claim(4, 100)]
    assert POOL.next_admitted(waiting, [claim(1, 8000, 8000)]) == 1
    assert POOL.next_admitted(waiting, [claim(3, 8000, 8000)]) is None
    assert POOL.next_admitted(waiting, []) == 0


def test_tokens_are_reserved_for_interrupted_sessions():
    new = claim(1, 8000)
    assert POOL.next_admitted([new], [], reserved_tokens=10_000) is None
    assert POOL.next_admitted([replace(new, age=(0, 1))], [], reserved_tokens=10_000) == 0


@given(st.integers(0, 16_383), st.integers(1, 20_000), st.floats(0, 10), st.booleans())
def test_attention_scores_stay_within_the_counted_memory(position: int, left: int, seconds: float, is_shared: bool):
    chunks = ChunkSize(512, most_scores=512 * 4096)
    chunks.expect(round(seconds, 4))
    tokens = chunks.tokens(position, left, is_shared=is_shared)
    assert 1 <= tokens <= min(left, 512)
    assert tokens * (position + tokens) <= 512 * 4096


def test_chunks_follow_the_measured_speed():
    def size(token_seconds: float, *, is_shared: bool = False) -> int:
        chunks = ChunkSize(512)
        chunks.observe(0, 64, 64 * token_seconds)
        return chunks.tokens(512, 10_000, is_shared=is_shared)

    assert [size(seconds) for seconds in (0.001, 0.005, 0.05, 0.2, 5.0)] == [512, 256, 128, 32, LEAST_TOKENS]
    assert [size(seconds, is_shared=True) for seconds in (0.001, 0.005, 0.05)] == [256, 64, 32]
