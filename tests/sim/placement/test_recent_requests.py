"""Plans follow the sizes of real requests, and an added node slows nothing down. All times are virtual."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshinfer.api.admin.previews import preview_to_json
from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import MODEL_ID, node_card
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.pipeline.scheduling.chunk_size import ChunkSize
from meshinfer.planning.costs.chunk_rule import scheduled_chunk_tokens
from meshinfer.planning.recent_requests import STALE_SECONDS, RequestWindow
from meshinfer.planning.workload import Constraints
from meshinfer.topology.graph import Topology
from meshinfer.wire.requests import Generated
from scripts.bench import added_nodes
from tests.tools.timed_mesh import CABLE, DENSE, SimLaptop, TimedMesh

TOO_SMALL = (SimLaptop(1.0, 8 * GIB), SimLaptop(0.7, 8 * GIB))


def fast_layers(mesh: TimedMesh) -> int:
    (instance,) = mesh.nodes[0].instances()
    return next(seat.layers for seat in instance.placement.seats if seat.node_id == mesh.nodes[0].node_id)


@pytest.mark.ci
@pytest.mark.parametrize("origin", [0, 1])
def test_a_long_first_prompt_gets_stages_of_equal_time(origin: int) -> None:
    async def main() -> None:
        mesh = TimedMesh(TOO_SMALL, CABLE, disk_cache=False)
        async with mesh.running(2):
            await trio.sleep(10)
            await mesh.respond(mesh.text(4000), 1, mesh.nodes[origin])
            assert 17 <= fast_layers(mesh) <= 20

    run_repeatably(main, 1)


@pytest.mark.ci
@pytest.mark.parametrize("origin", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_documents_between_chats_change_the_cuts_once(origin: int) -> None:
    async def main() -> None:
        short = replace(DENSE, max_context_tokens=8192)  # room for a long context would balance the first cut already
        async with TimedMesh(TOO_SMALL, CABLE, short, disk_cache=False).serving() as mesh:
            assert fast_layers(mesh) > 25
            for _ in range(10):  # the move has paid for itself after eight
                await mesh.respond(mesh.text(5000), 2, mesh.nodes[origin])
                await mesh.respond(mesh.text(20), 40, mesh.nodes[origin])
            assert 17 <= fast_layers(mesh) <= 20
            assert mesh.nodes[0].instances()[0].epoch == 2

    run_repeatably(main, 1)


@pytest.mark.ci
def test_a_model_that_fits_stays_whole_and_every_node_knows_its_workload() -> None:
    async def main() -> None:
        mesh = TimedMesh((SimLaptop(1.6), SimLaptop(2.0)), CABLE, disk_cache=False)
        async with mesh.running(2):
            await trio.sleep(10)
            (origin, fast), text = mesh.nodes, mesh.text(3000)
            await mesh.respond(text, 1)
            async with origin.services.sessions.generate(mesh.request(text + mesh.text(3000), 500)) as events:
                async for event in events:
                    if isinstance(event, Generated):
                        break  # as at a stop string
            await trio.sleep(10)

            preview = await fast.services.planner.previews.preview(MODEL_ID, mesh.workload, Constraints())

            assert fast.instances()[0].placement.node_ids == preview.plans[0].placement.node_ids == (fast.node_id,)
            sizes = preview.recent_workload
            assert (sizes.prompt_tokens, sizes.cached_tokens, sizes.output_tokens) == (2048, 1024, 96)
            shown = preview_to_json(MODEL_ID, preview, fast.mesh.topology())
            assert {each["prediction"]["prompt_tokens"] for each in shown if not each["error"]} == {2048}
            chosen = replace(mesh.workload, has_chosen_sizes=True)
            assert (
                await fast.services.planner.previews.preview(MODEL_ID, chosen, Constraints())
            ).recent_workload is None

    run_repeatably(main, 1)


@pytest.mark.parametrize("token_seconds", [0, 0.001, 0.005, 0.03, 0.1, 5])
def test_plans_assume_the_chunks_of_the_scheduler(token_seconds: float) -> None:
    chunks = ChunkSize(512)
    chunks.expect(token_seconds)
    assert scheduled_chunk_tokens(token_seconds, 512) == chunks.tokens(0, 4096, is_shared=False)


def test_stale_sizes_give_way_only_to_another_origin() -> None:
    window = RequestWindow()
    window.add(MODEL_ID, 4000, 10, 0, now=0)
    here, there = (node_card(name, request_sizes=window.announced()) for name in ("here", "there"))

    assert not window.expire(Topology.of([here], ()), NodeId("here"), STALE_SECONDS)
    assert not window.expire(Topology.of([here, there], ()), NodeId("here"), STALE_SECONDS - 1)
    assert window.expire(Topology.of([here, there], ()), NodeId("here"), STALE_SECONDS)
    assert window.announced() == ()


@pytest.mark.ci
def test_a_weak_third_node_does_not_slow_down_a_split_model() -> None:
    runs, faults = added_nodes.compare("split", "300", "chat", [2, 3])
    assert not faults, runs
