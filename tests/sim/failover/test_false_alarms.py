"""Starved agents take each other for lost. That delays requests, but fails none. Whole agents in virtual time."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_embedder import embedder_card, exact_vectors
from meshinfer.failover.absences import STALL_SECONDS, NodeAway
from meshinfer.mesh.patience import MOST_SECONDS, Patience
from meshinfer.node.election import elect
from meshinfer.seats.channels import SeatChannels
from meshinfer.sessions.runner_channels import CONNECT_SECONDS, IDLE_SECONDS
from meshinfer.topology.card import NodeCard
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.messages import MODEL_INFO, ChannelOffer, ModelInfo, ModelInfoRequest, OpenChannel
from tests.sim.failover.test_waiting import OTHER, disconnect, room
from tests.sim.whole_agents import SMALL_MODEL, three_of

BEFORE_THE_STATUS_SECONDS = 7


async def starve(cluster: Cluster, node: SimNode, seconds: float) -> None:
    """Its agent answers nothing for this long."""
    cluster.network.stop(node.node_id)
    await trio.sleep(seconds)
    cluster.network.resume(node.node_id)


@asynccontextmanager
async def second_stall(cluster: Cluster, seconds: float = 15) -> AsyncGenerator[None]:
    """Enters when the second node counts as lost, after an earlier false alarm."""
    await starve(cluster, cluster.nodes[1], 2.5)
    await trio.sleep(5)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(starve, cluster, cluster.nodes[1], seconds)
        await cluster.until(lambda: cluster.nodes[1].node_id not in cluster.nodes[0].sees())
        yield
        nursery.cancel_scope.cancel()


async def chat(cluster: Cluster, deadline_seconds: float = 120, origin: SimNode | None = None) -> None:
    request = cluster.request((5,), 3, 7, deadline_seconds)
    assert await cluster.ask(origin or cluster.nodes[0], request) == exact_answer((5,), 7, 3)


@pytest.mark.ci
async def test_a_new_request_outwaits_a_stall_of_the_last_other_node(autojump_clock: MockClock) -> None:
    async with room(3) as cluster:
        cluster.kill(cluster.nodes[2])
        async with second_stall(cluster):
            await chat(cluster)


@pytest.mark.ci
async def test_a_channel_to_an_overloaded_node_may_open_slowly(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with room(3) as cluster:
        await chat(cluster)
        await trio.sleep(2 * IDLE_SECONDS)
        ask = SeatChannels.ask

        async def ask_slowly(channels: SeatChannels, node: NodeId, request: OpenChannel) -> ChannelOffer:
            await trio.sleep(CONNECT_SECONDS + 1)
            return await ask(channels, node, request)

        monkeypatch.setattr(SeatChannels, "ask", ask_slowly)
        monkeypatch.setattr(Patience, "seconds", lambda *_: MOST_SECONDS)
        await trio.sleep(5)
        await chat(cluster)


async def test_a_request_outwaits_a_planner_that_has_lost_another_node(autojump_clock: MockClock) -> None:
    async with three_of(3) as cluster:
        planner, other, origin = elect(cluster.model.model_id, (node.node_id for node in cluster.nodes))
        cluster.network.cut([planner], [other])
        await trio.sleep(4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(chat, cluster, 120, cluster.node_of(origin))
            await trio.sleep(20)
            cluster.network.heal()


async def test_a_request_outwaits_a_starved_node_that_has_closed_its_connection(autojump_clock: MockClock) -> None:
    async with room() as cluster, trio.open_nursery() as nursery:
        own, other = cluster.nodes
        await starve(cluster, other, 4)
        await trio.sleep(5)
        cluster.network.disconnect(own.node_id, other.node_id)
        nursery.start_soon(starve, cluster, other, 15)
        await cluster.until(lambda: other.node_id in own.mesh.hung_up() - own.sees())
        await chat(cluster)


async def test_embeddings_outwait_a_stall(autojump_clock: MockClock) -> None:
    def equip(card: NodeCard) -> NodeCard:
        return replace(card, memory_usable_bytes=MIB) if card.name == "node0" else card

    embedder, inputs = embedder_card(), [EmbedderInput((1, 2, 3))]
    async with room(on=[1], model=SMALL_MODEL, others=[embedder], equip=equip) as cluster, second_stall(cluster):
        assert await cluster.embed(cluster.nodes[0], embedder.model_id, inputs) == exact_vectors(inputs)


async def test_embeddings_outwait_a_stall_of_the_only_node_with_the_files(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def equip(card: NodeCard) -> NodeCard:
        return replace(card, memory_usable_bytes=MIB) if card.name == "node0" else card

    embedder, inputs = embedder_card(), [EmbedderInput((1, 2, 3))]
    async with room(on=[1], model=SMALL_MODEL, others=[embedder], equip=equip) as cluster, second_stall(cluster):
        origin = cluster.nodes[0]
        cards = origin.services.this_node.model_cards
        monkeypatch.setattr(cards, "_local", lambda _: None)
        monkeypatch.setattr(cards, "_topology", lambda: origin.mesh.topology().without({origin.node_id}))
        await cluster.until(lambda: not cards.holders(embedder.model_id))
        assert await cluster.embed(origin, embedder.model_id, inputs) == exact_vectors(inputs)


async def test_reading_files_outwaits_a_stall_of_their_node(autojump_clock: MockClock) -> None:
    async with room() as cluster, second_stall(cluster):
        own, other = cluster.nodes

        async def read(model_id: ModelId) -> ModelInfo:
            return decode(
                ModelInfo, await own.mesh.call(other.node_id, MODEL_INFO, encode(ModelInfoRequest(model_id)), 60)
            )

        cluster.network.disconnect(own.node_id, other.node_id)
        info = await own.services.placer.node_waits.briefly(cluster.model.model_id, read)
        assert info.card == cluster.model


@pytest.mark.ci
async def test_a_node_that_stays_silent_is_named(autojump_clock: MockClock) -> None:
    async with room() as cluster, second_stall(cluster, 600):
        with pytest.raises(NodeAway, match="node1"):
            await chat(cluster, STALL_SECONDS + 2)


async def test_a_steady_mesh_refuses_before_a_stream_has_its_status(autojump_clock: MockClock) -> None:
    async with room() as cluster:
        disconnect(cluster, cluster.nodes[1])
        await trio.sleep(5)
        with pytest.raises(NodeAway):
            await chat(cluster, BEFORE_THE_STATUS_SECONDS)


async def test_a_stall_does_not_delay_the_refusal_of_a_model_that_never_fits(autojump_clock: MockClock) -> None:
    huge = replace(model_card((GIB,) * 8), model_id=OTHER.model_id, digest=OTHER.digest)
    async with room(others=[huge]) as cluster, second_stall(cluster):
        request = cluster.request((5,), 1, 7, BEFORE_THE_STATUS_SECONDS, model_id=huge.model_id)
        with pytest.raises(NoRoom):
            await cluster.ask(cluster.nodes[0], request)


async def test_a_dead_node_lengthens_no_timeout_of_the_others(autojump_clock: MockClock) -> None:
    async with three_of(3) as cluster:
        own, other, _ = cluster.nodes
        await starve(cluster, other, 4)
        await cluster.until(lambda: own.mesh.timeouts.extended(1) > 10)
        cluster.kill(other)
        await cluster.until(lambda: other.node_id not in own.sees())
        assert own.mesh.timeouts.extended(1) == 1
        assert own.mesh.timeouts.of_handshake(1) > 10
