"""Models of real sizes on home networks: what a coding agent's conversation moves, sends and writes."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from tests import slow_except
from tests.tools.households import HOUSEHOLDS, Household
from tests.tools.timed_mesh import SimLan

pytestmark = pytest.mark.ci

SPARE_GB = {"Qwen3.6-35B-A3B": 8, "gpt-oss-120b": 25, "DeepSeek-V4-Flash": 0, "Qwen3.6-27B": 16, "Llama-70B": 25}
"""At most. The first household's origin would go on from its disk. Two others cannot spare their largest machine."""


def converse(name: str, first_tokens: int, turn_tokens: int, turns: int) -> Household:
    """Check the bounds on what is moved, sent and written."""
    mesh = Household(name)

    async def run() -> None:
        async with mesh.serving():
            began = trio.current_time()
            await mesh.turn(first_tokens, 4)
            for _ in range(turns):
                await mesh.turn(turn_tokens, 4)
                assert len(mesh.conversation) > 64_000 or not mesh.moved_bytes()
            seconds, tokens, model = trio.current_time() - began, len(mesh.conversation), mesh.model
            assert mesh.spare_bytes() <= SPARE_GB[name] * 1e9
            assert bool(mesh.spare_bytes()) == bool(SPARE_GB[name])
        sizes = mesh.cache_sizes(range(model.layer_count))
        kv_bytes = tokens * sum(each.token_bytes for each in sizes if not each.window_tokens)
        assert mesh.background_bytes <= 0.27 * seconds * mesh.lan.mbit * 1e6 / 8
        # The budget may be overdrawn by two states, which counts in a run of a minute.
        overdraft_bytes = 2 * model.state_bytes(0, model.layer_count)
        assert max(mesh.state_bytes.values(), default=0) <= 20e9 * seconds / 3600 + overdraft_bytes
        if not mesh.moved_bytes():
            hops = len(mesh.placements[-1].seats) - 1
            assert mesh.urgent_bytes <= 1.05 * hops * tokens * 4 * model.activation_elements_per_token
            assert bool(mesh.background_bytes) == bool(SPARE_GB[name])
            assert mesh.block_bytes.total() <= (2.1 if SPARE_GB[name] else 1.05) * kv_bytes

    run_repeatably(run, 1)
    return mesh


@pytest.mark.parametrize("name", slow_except(HOUSEHOLDS, ["Qwen3.6-35B-A3B"]))
def test_outgrowing_the_first_pool_moves_no_layer(name: str) -> None:
    converse(name, 16_000, 1000, 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", HOUSEHOLDS)
def test_64_000_tokens_move_no_layer(name: str) -> None:
    converse(name, 30_000, 8480, 4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Qwen3.6-35B-A3B", "DeepSeek-V4-Flash"])
def test_128_000_tokens_move_few_layers(name: str) -> None:
    mesh = converse(name, 31_000, 32_400, 3)
    assert mesh.moved_bytes() <= 2e9
    assert len({each.node_ids for each in mesh.placements}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", HOUSEHOLDS)
def test_replicas_leave_a_slow_link_to_the_prefill(name: str) -> None:
    seconds: list[float] = []

    async def run() -> None:
        for disk_cache in (True, False):
            async with Household(name, SimLan(30, 0.005), disk_cache=disk_cache).serving() as mesh:
                seconds.append((await mesh.turn(4000, 1)).first_seconds)

    run_repeatably(run, 1)
    assert 0.9 * seconds[0] <= seconds[1]


@pytest.mark.slow
@pytest.mark.parametrize("name", HOUSEHOLDS)
def test_a_response_about_doubles_the_time_of_a_prefill(name: str) -> None:
    async def run() -> None:
        async with Household(name, disk_cache=False).serving() as mesh, trio.open_nursery() as nursery:
            alone = await mesh.respond(mesh.text(4000), 1)
            nursery.start_soon(mesh.respond, mesh.text(20), 6000)
            await trio.sleep(3)
            mesh.decoded_at.clear()
            began = trio.current_time()
            beside = await mesh.respond(mesh.text(4000), 1)
            nursery.cancel_scope.cancel()
            assert beside.seconds <= 2.1 * alone.seconds  # Llama-70B takes 1.91 or 2.07, by the order of its stages
            assert max(after - before for before, after in pairwise([began, *mesh.decoded_at])) < 5

    run_repeatably(run, 1)


@pytest.mark.parametrize("name", slow_except(HOUSEHOLDS, ["gpt-oss-120b"]))
def test_a_long_prefill_takes_the_predicted_time(name: str) -> None:
    async def run() -> None:
        async with Household(name, disk_cache=False).serving() as mesh:
            response = await mesh.turn(30_000, 1)
            asked = Workload(30_000, 4, 30_000, 1, has_chosen_sizes=True)
            predicted = predict_placement(mesh.placements[-1], mesh.nodes[0].mesh.topology(), mesh.model, asked)
            assert predicted.ttft_seconds == pytest.approx(response.first_seconds, rel=0.25)
            assert name != "gpt-oss-120b" or mesh.placements[-1].chunk_tokens >= 2048

    run_repeatably(run, 1)
