"""Requests for embeddings are spread over the mesh, survive lost nodes, and give way to chats."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
import trio

from meshinfer.base.errors import BadInput, NoRoom, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_embedder import FAILING_TOKEN, embedder_card, exact_vectors
from meshinfer.placement.demand import SPARE_SECONDS
from meshinfer.planning.embedders import EMBEDDER_WORKLOAD
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import SMALL_MODEL, simulate

pytestmark = pytest.mark.ci

EMBEDDER = embedder_card()
SPEED = FakeSpeed(start_seconds=0.2, load_seconds=0.3, step_seconds=0.1)
PER_SECOND = 20
"""Inputs of `texts` on one node."""


def texts(count: int, tokens: int = 100) -> list[EmbedderInput]:
    """Different inputs, of about this length."""
    return [EmbedderInput((n % 900, n // 900) + (1,) * (tokens - 6 + n % 9)) for n in range(count)]


class Mesh(Cluster):
    """Counts the inputs that each node computes."""

    def __init__(self, memory_bytes: int = 48 * MIB, **more: Any) -> None:
        given = {"model": SMALL_MODEL, "others": (EMBEDDER,), "speed": SPEED} | more
        super().__init__(random.Random(1), memory_bytes=memory_bytes, **given)
        self.computed = Counter[NodeId]()
        self.steps = 0
        self.fabric.embedded = self._count

    def _count(self, node_id: NodeId, inputs: Sequence[EmbedderInput]) -> None:
        self.computed[node_id] += len(inputs)
        self.steps += 1

    async def index(self, origin: SimNode, inputs: Sequence[EmbedderInput], client: str = "") -> float:
        """Check the vectors, and return the virtual seconds that they took."""
        began = trio.current_time()
        assert await self.embed(origin, EMBEDDER.model_id, inputs, client) == exact_vectors(inputs)
        return trio.current_time() - began

    async def chat(self, origin: SimNode, tokens: int, **more: Any) -> None:
        assert await self.ask(origin, self.request((5,), tokens, **more)) == exact_answer((5,), 7, tokens)

    def serving(self, model_id: str = EMBEDDER.model_id) -> list[SimNode]:
        """The nodes with a ready instance of the model."""
        ready = (each.placement for each in self.live()[0].instances() if each.state == "ready")
        nodes = [node_id for each in ready if each.model_id == model_id for node_id in each.node_ids]
        return [node for node in self.live() for node_id in nodes if node.node_id == node_id]

    async def load_on(self, node: SimNode) -> None:
        ask = Place(EMBEDDER.model_id, EMBEDDER_WORKLOAD, Constraints(nodes=(node.node_id,)))
        await self.nodes[0].services.placer.client.place(ask)
        await self.until(lambda: node in self.serving())


def play(mesh: Mesh, scenario: Callable[[Mesh], Awaitable[None]], count: int) -> None:
    async def once_started(_: Cluster) -> None:
        await trio.sleep(0.1)
        await scenario(mesh)

    simulate(mesh, once_started, count)


def test_queries_use_one_instance_without_standby() -> None:
    async def scenario(mesh: Mesh) -> None:
        for _ in range(8):
            await mesh.index(mesh.nodes[0], texts(1, 10))
            await trio.sleep(1)
        assert len(mesh.serving()) == 1, "and the keep-alive has noticed the queries"
        assert mesh.serving()[0].instances()[0].epoch == 1
        assert not any(card.backups for card in mesh.nodes[0].mesh.topology().nodes)
        await mesh.until(lambda: not mesh.serving(), 8)

    play(Mesh(settings={"keep_alive_seconds": 3.0}), scenario, 2)


def test_a_large_request_is_shared_by_speed() -> None:
    async def scenario(mesh: Mesh) -> None:
        fast, half, crawling = mesh.nodes
        mesh.fabric.slowdowns = {half.node_id: 2.0, crawling.node_id: 40.0}
        await mesh.load_on(fast)
        await mesh.index(fast, texts(10 * PER_SECOND))
        assert mesh.serving() == mesh.nodes
        mesh.computed.clear()
        assert await mesh.index(fast, texts(9 * PER_SECOND)) < 1.08 * 9 / 1.5
        assert mesh.computed[fast.node_id] / mesh.computed[half.node_id] == pytest.approx(2, rel=0.15)
        assert mesh.computed.total() < 1.03 * 9 * PER_SECOND

    play(Mesh(), scenario, 3)


def test_a_stream_of_small_requests_is_spread_and_extra_instances_go_when_idle() -> None:
    async def scenario(mesh: Mesh) -> None:
        origin, first = mesh.nodes
        await mesh.load_on(first)
        seconds = [await mesh.index(origin, texts(16)) for _ in range(10)]
        assert seconds[0] / seconds[-1] > 1.8
        for _ in range(int(SPARE_SECONDS) // 10 + 1):
            await trio.sleep(10)
            await mesh.index(origin, texts(1, 10))
        assert mesh.serving() == [first]

    play(Mesh(), scenario, 2)


def test_hundreds_of_single_inputs_at_once_share_steps() -> None:
    async def scenario(mesh: Mesh) -> None:
        async with trio.open_nursery() as clients:
            for each in texts(200, 10):
                clients.start_soon(mesh.index, mesh.nodes[0], [each])
        assert mesh.steps < 30

    play(Mesh(), scenario, 1)


@pytest.mark.parametrize("client", ["indexer", "another"])
def test_a_query_passes_a_large_request(client: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        first, second = mesh.nodes
        await mesh.load_on(first)
        async with trio.open_nursery() as clients:
            clients.start_soon(mesh.index, second, texts(30 * PER_SECOND), "indexer")
            await trio.sleep(3)
            assert await mesh.index(second if client == "indexer" else first, texts(1, 10), client) < 0.4
            clients.cancel_scope.cancel()
        await trio.sleep(0.4)
        before = mesh.steps
        await trio.sleep(2)
        assert mesh.steps == before, "the rest was cancelled"

    play(Mesh(settings={"instances_per_model": 1}), scenario, 2)


@pytest.mark.parametrize(
    ("bad", "why"),
    [((1, FAILING_TOKEN), "cannot be embedded"), ((1, 1000), "token id 1000"), ((1,) * 513, "513 tokens")],
)
def test_a_bad_input_fails_only_its_request(bad: tuple[int, ...], why: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        (node,) = mesh.nodes
        await mesh.load_on(node)
        async with trio.open_nursery() as clients:
            for each in texts(6, 10):
                clients.start_soon(mesh.index, node, [each])
            with pytest.raises(BadInput, match=why):
                await mesh.embed(node, EMBEDDER.model_id, [EmbedderInput(bad)])
        assert node.instances()[0].epoch == 1

    play(Mesh(), scenario, 1)


@pytest.mark.parametrize("fault", ["kill", "stop", "crash", "leave"])
@pytest.mark.parametrize("instances", [1, 2])
def test_a_request_survives_the_loss_of_a_node(fault: str, instances: int) -> None:
    async def scenario(mesh: Mesh) -> None:
        origin, lost = mesh.nodes
        for node in (lost, origin)[:instances]:
            await mesh.load_on(node)

        async def strike() -> None:
            await mesh.until(lambda: mesh.computed[lost.node_id] >= PER_SECOND)
            if fault == "crash":
                mesh.fabric.runners_of(lost.node_id)[0].die("killed")
            elif fault == "leave":
                await lost.services.leave("it was stopped")
            else:
                getattr(mesh, fault)(lost)

        async with trio.open_nursery() as faults:
            faults.start_soon(strike)
            assert await mesh.index(origin, texts(5 * PER_SECOND)) < (4.6 if instances == 2 else 10)
        assert mesh.computed.total() < 5.6 * PER_SECOND, "it has kept its vectors"

    play(Mesh(settings={"instances_per_model": 1}), scenario, 2)


def test_an_unload_ends_a_request() -> None:
    async def scenario(mesh: Mesh) -> None:
        (node,) = mesh.nodes

        async def unload() -> None:
            await mesh.until(lambda: mesh.steps > 2)
            await node.services.placer.client.delete(node.instances()[0].instance_id)

        async with trio.open_nursery() as users:
            users.start_soon(unload)
            with pytest.raises(Refused, match="was unloaded"):
                await mesh.index(node, texts(9 * PER_SECOND))

    play(Mesh(), scenario, 1)


def test_indexing_gives_way_to_a_chat_and_does_not_starve() -> None:
    async def scenario(mesh: Mesh) -> None:
        origin = mesh.nodes[0]
        await mesh.chat(origin, 1)
        (chatting,) = mesh.serving(SMALL_MODEL.model_id)
        (other,) = (node for node in mesh.nodes if node is not chatting)
        async with trio.open_nursery() as clients:
            clients.start_soon(mesh.index, origin, texts(90 * PER_SECOND))
            await mesh.until(lambda: len(mesh.computed) == 2)
            await trio.sleep(3)
            mesh.computed.clear()
            await mesh.chat(origin, 100)
            assert mesh.computed[other.node_id] > 9.5 * PER_SECOND
            assert 0.5 * PER_SECOND < mesh.computed[chatting.node_id] < 2 * PER_SECOND
            await trio.sleep(3)
            mesh.computed.clear()
            await trio.sleep(3)
            assert mesh.computed[chatting.node_id] > 2.5 * PER_SECOND
            clients.cancel_scope.cancel()

    play(Mesh(), scenario, 2)


def test_a_chat_takes_the_memory_of_a_busy_extra_instance() -> None:
    async def scenario(mesh: Mesh) -> None:
        origin = mesh.nodes[0]
        async with trio.open_nursery() as clients:
            clients.start_soon(mesh.index, origin, texts(12 * PER_SECOND))
            await mesh.until(lambda: len(mesh.computed) == 2)
            await mesh.chat(origin, 3)
            assert mesh.computed.total() < 10 * PER_SECOND, "it did not wait for the end"
        assert len(mesh.serving(SMALL_MODEL.model_id)) == 1, "it is not split for their sake"
        assert len(mesh.serving()) == 1

    play(Mesh(36 * MIB), scenario, 2)


def test_rag_keeps_both_models_if_a_smaller_pool_makes_room() -> None:
    async def scenario(mesh: Mesh) -> None:
        (node,) = mesh.nodes
        await mesh.chat(node, 2, workload=Workload(4096, 4))
        (runner,) = mesh.fabric.runners
        for _ in range(3):
            await mesh.index(node, texts(1, 10))
            await mesh.chat(node, 2, workload=Workload(4096, 4))
        assert runner.is_alive
        assert len(mesh.fabric.runners) == 2

    play(Mesh(56 * MIB, model=model_card((8 * MIB,) * 4, kv_elements_per_token=128)), scenario, 1)


def test_a_model_that_fits_no_node_is_refused() -> None:
    async def scenario(mesh: Mesh) -> None:
        with pytest.raises(NoRoom, match=r"runs whole on one node, and needs 8\S* MiB; the largest, node., has 7"):
            await mesh.index(mesh.nodes[0], texts(1))

    play(Mesh(7 * MIB), scenario, 2)
