"""Chunks shrink with their position, so that memory goes to the context and not to attention scores."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import node_card
from meshinfer.pipeline.scheduling.chunk_size import ChunkSize
from meshinfer.planning.capacity.memory import activation_bytes
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.costs.chunk_rule import mean_chunk_tokens
from meshinfer.planning.model_card import TensorBytes, VisionCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from tests.tools.households import HOUSEHOLDS

DENSE, EXPERTS = HOUSEHOLDS["Qwen3.6-27B"][1], HOUSEHOLDS["Qwen3.6-35B-A3B"][1]
MACS = [node_card(name, 9 * GIB, platform="Darwin", runner_overhead_bytes=192 * MIB) for name in "abc"]
"""Of 16 GB, with other programs open."""


def plans(nodes: list[NodeCard], tokens: int) -> tuple[Plan, ...]:
    return plan(Topology.of(nodes, ()), DENSE, Workload(tokens, 1), Constraints(kv_cache="q8")).plans


def test_three_small_macs_hold_the_context_of_a_coding_agent() -> None:
    tokens = longest_context(DENSE, MACS, 512, "q8")
    assert tokens >= 131_072
    assert plans(MACS, tokens)


def test_predictions_price_the_smaller_chunks() -> None:
    mesh = Topology.of([node_card("mac", 64 * GIB)], ())
    placement = plan(mesh, EXPERTS, Workload(131_072, 1), Constraints()).plans[0].placement
    whole = replace(placement, shrinks_chunks=False)
    for cached_tokens, chunk_tokens in ((0, 512), (30_000, 256), (100_000, 128)):
        turn = Workload(131_072, 1, 4096, cached_tokens=cached_tokens)
        expected = predict_placement(whole, mesh, EXPERTS, turn, chunk_tokens)
        assert predict_placement(placement, mesh, EXPERTS, turn) == expected


def test_an_indivisible_image_has_its_scores_at_the_end_of_the_pool() -> None:
    card = replace(DENSE, vision=VisionCard("mlx", TensorBytes(), 0, 0, 280, longest_run=280))
    scores = 2 * card.attention_heads * 280 * 65_536 * 2
    for slots in (1, 4):
        assert activation_bytes(card, 65_536 // slots, slots, Arithmetic.AS_STORED, 512, shrinks_chunks=True) > scores


@given(st.sampled_from([100, 512, 4096]), st.integers(4096, 30_000), st.integers(0, 50_000))
def test_scheduled_chunks_stay_within_the_reserve_and_have_the_predicted_size(most: int, end: int, start: int) -> None:
    chunks, positions = ChunkSize(most, most_scores=most * end), range(start, start + 80_000)
    position, count = start, 0
    while position < positions.stop:
        tokens = chunks.tokens(position, positions.stop - position, is_shared=False)
        position, count = position + tokens, count + 1
        assert tokens * position <= most * end
    assert mean_chunk_tokens(most, positions, most * end) == pytest.approx(len(positions) / count, rel=0.15)
