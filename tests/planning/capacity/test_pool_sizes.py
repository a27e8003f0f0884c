"""Which KV cache pools are tried, and the longest conversation that nodes hold."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.capacity.pool_sizes import longest_context, pool_sizes
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology

MODEL = model_card((8 * MIB,) * 8, kv_elements_per_token=512)


def shapes(workload: Workload, tokens: int, limit: int) -> list[tuple[int, int]]:
    return [(each.context_tokens, each.concurrency) for each in pool_sizes(workload, tokens, limit)]


def test_a_smaller_pool_keeps_its_slots() -> None:
    assert shapes(Workload(), 30, 131_072) == [(4096, 4), (2048, 4), (1024, 4), (4096, 1), (512, 4), (256, 4), (256, 1)]


def test_a_pool_grows_to_twice_the_need_but_not_beyond_the_model() -> None:
    assert shapes(Workload(), 20_480, 131_072)[0] == (10_240, 4)
    assert shapes(Workload(), 20_480, 32_768)[0] == (8192, 4)


@given(st.integers(1, 10_000), st.integers(1, 16), st.integers(1, 50_000), st.integers(0, 50_000))
def test_every_size_holds_the_tokens_and_suits_the_model(context: int, slots: int, tokens: int, more: int) -> None:
    limit = max(context, tokens) + more
    sizes = pool_sizes(Workload(context, slots), tokens, limit)
    assert all(each.pool_tokens >= tokens and each.context_tokens <= limit for each in sizes)
    assert sizes[-1].pool_tokens < tokens + 256 * sizes[-1].concurrency
    assert sizes[0] == Workload(context, slots) or tokens > context * slots


def test_the_longest_context_is_what_the_planner_can_place() -> None:
    nodes = [node_card("ada", 60 * MIB), node_card("bob", 100 * MIB)]
    longest = longest_context(MODEL, nodes, 512)
    topology = Topology.of(nodes, ())
    assert plan(topology, MODEL, Workload(longest, 1), Constraints()).plans
    assert not plan(topology, MODEL, Workload(longest + 512, 1), Constraints()).plans


def test_the_longest_context_ends_at_the_limit_of_the_model() -> None:
    assert longest_context(model_card(max_context_tokens=1000), [node_card("ada", GIB)], 512) == 1000
    assert longest_context(MODEL, [node_card("ada", MIB)], 512) == 0
