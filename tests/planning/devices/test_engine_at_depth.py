"""The planner chooses the engine for the context of recent requests."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import node_card
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.recent_requests import for_recent_requests, recent_sizes
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard, RequestSizes
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import cpu, gguf_model, speeds, with_llama

MODEL = replace(gguf_model(48, 2048, 768, experts=128, used=8), max_context_tokens=262_144)


def laptop(name: str, usable_bytes: int) -> NodeCard:
    """llama.cpp multiplies weights twice as fast as MLX there, but its attention is three times slower."""
    (fast,) = speeds(60, 600)
    llama = replace(fast, speed=replace(fast.speed, attention_flops_per_second=100e9))
    node = node_card(name, usable_bytes, computes_float32=True, keeps_weights=True, speeds=speeds(30, 300))
    return with_llama(node, cpu(usable_bytes, (llama,)))


@pytest.mark.parametrize("names", ["a", "ab"], ids=["whole", "split"])
@pytest.mark.parametrize(
    ("cached_tokens", "first_prompt_tokens", "engine"), [(0, 0, "llama"), (32_768, 0, "mlx"), (0, 32_768, "mlx")]
)
def test_a_long_context_takes_the_engine_with_the_faster_attention(
    names: str, cached_tokens: int, first_prompt_tokens: int, engine: str
):
    recent = (RequestSizes(MODEL.model_id, 32, 256, 256, cached_tokens),) if cached_tokens else ()
    topology = mesh(*(replace(laptop(name, 34 * GIB // len(names)), request_sizes=recent) for name in names))
    query = PlanQuery(topology, MODEL, Workload(40_960, 1), Constraints())
    placement = (
        for_recent_requests(query, recent_sizes(topology, MODEL.model_id, first_prompt_tokens)).plans[0].placement
    )
    assert (placement.engines, len(placement.seats)) == ((engine,), len(names))
