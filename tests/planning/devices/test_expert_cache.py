"""llama.cpp's expert cache follows a node's setting, counts in its memory, and never makes a placement impossible."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB, MIB
from meshinfer.config import Settings
from meshinfer.planning.capacity.memory import seat_memory
from meshinfer.planning.devices.expert_cache import cache_sizes, with_cache_sizes
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan_for, validate_placement
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.settling import Settling, settled
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from tests.tools.machine_cards import gaming_pc, gguf_model

EXPERTS = gguf_model(48, 2048, 768, experts=128, used=8)
PC = replace(gaming_pc(), prefill_chunk_tokens=512, expert_cache_bytes=Settings().expert_cache_bytes)
SIZE = 2 * GIB


def placed(size: int, *others: NodeCard, card: ModelCard = EXPERTS, previous: Placement | None = None) -> Placement:
    mesh = Topology.of([replace(PC, expert_cache_bytes=size), *others], ())
    query = PlanQuery(mesh, card, Workload(), Constraints())
    return settled(query, plan_for(query), Settling(previous)).plans[0].placement


def test_the_cache_replaces_experts_on_the_gpu() -> None:
    plain, cached = placed(0), placed(SIZE)
    assert (PC.expert_cache_bytes, cache_sizes(plain), cache_sizes(cached)) == (0, [0], [SIZE])
    assert cached.seats[0].offload.cpu_expert_layers > plain.seats[0].offload.cpu_expert_layers
    assert cached.chunk_tokens == plain.chunk_tokens
    emptied = with_cache_sizes(cached, [0])
    memory, without = (seat_memory(EXPERTS, each, 0, PC, 512) for each in (cached, emptied))
    assert not memory.shortfall_bytes
    assert memory.needs[PC.devices_of("llama")[1].pool] - without.needs[PC.devices_of("llama")[1].pool] == SIZE
    assert cached.placement_id != emptied.placement_id
    assert "expert_cache_bytes" not in plain.to_json()["seats"][0]["offload"]


@pytest.mark.parametrize("size", [100 * MIB, 100 * GIB])
def test_an_unusable_size_changes_nothing(size: int) -> None:
    assert placed(size) == placed(0)


def test_there_is_no_cache_without_experts_in_ram() -> None:
    for card in (gguf_model(64, 5120, 27_648), gguf_model(8, 2048, 768, experts=128, used=8)):
        assert placed(SIZE, card=card) == placed(0, card=card)


@pytest.mark.parametrize(("before", "after"), [(0, SIZE), (SIZE, 0), (SIZE, SIZE), (3 * GIB, SIZE)])
def test_the_next_load_follows_a_changed_setting(before: int, after: int) -> None:
    assert placed(after, previous=placed(before)) == placed(after)


@pytest.mark.parametrize(("before", "posted", "after"), [(0, SIZE, SIZE), (SIZE, SIZE, SIZE), (SIZE, 1, 0)])
def test_a_posted_cache_is_fitted(before: int, posted: int, after: int) -> None:
    found = validate_placement(with_cache_sizes(placed(before), [posted]), Topology.of([PC], ()), EXPERTS)
    assert isinstance(found, Plan)
    assert found.placement == placed(after)
