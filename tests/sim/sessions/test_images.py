"""Requests with images on whole agents. The exact engine's tokens depend on the features of each image."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest
import trio
import trio.testing

from meshinfer.base.errors import BadInput, NoRoom
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_images import BROKEN, SMALL_ENCODER, exact_image, exact_layout, with_prompt
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED
from meshinfer.planning.model_card import MtpCard, TensorBytes, VisionCard
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.sessions.answering import SILENCE_SECONDS
from meshinfer.sessions.image_layouts import version_of
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.topology.placement import Placement
from meshinfer.wire.images import Image
from meshinfer.wire.messages import ModelFile, Place
from meshinfer.wire.requests import Generated, GenerateRequest, Waiting

slow = pytest.mark.slow

WORKLOAD = Workload(context_tokens=512, concurrency=2)
TEXT = tuple(range(40))
CAT, DOG = exact_image(b"cat"), exact_image(b"dog")


@asynccontextmanager
async def mesh_of(
    nodes: int, layers: int = 8, encoder: VisionCard | None = SMALL_ENCODER, kv_elements: int = 0
) -> AsyncGenerator[Cluster]:
    """A node holds three layers."""
    model = model_card((8 * MIB,) * layers, vision=encoder, kv_elements_per_token=kv_elements)
    cluster = Cluster(random.Random(1), memory_bytes=NODE_BYTES, speed=SPEED, model=model)
    async with cluster.running(nodes):
        await trio.testing.wait_all_tasks_blocked()
        yield cluster
    assert cluster.network.failures == []


def request_of(cluster: Cluster, *parts: Sequence[int] | Image, tokens: int = 6) -> GenerateRequest:
    return with_prompt(cluster.request((), tokens, deadline_seconds=0, workload=WORKLOAD), *parts)


async def ask(cluster: Cluster, origin: SimNode, *parts: Sequence[int] | Image, tokens: int = 6) -> int:
    """Check the response. Returns the number of cached tokens."""
    request = request_of(cluster, *parts, tokens=tokens)
    async with origin.services.sessions.generate(request) as events:
        generated = [event async for event in events if isinstance(event, Generated)]
    assert tuple(each.token_id for each in generated) == exact_answer(request.prompt_ids, 7, tokens)
    return generated[0].cached_tokens


def encoded(cluster: Cluster) -> list[Image]:
    return [image for _, image in cluster.fabric.encoded]


def placement_of(cluster: Cluster) -> Placement:
    (instance,) = cluster.live()[0].instances()
    return instance.placement


def node_at(cluster: Cluster, seat: int) -> SimNode:
    node = cluster.node_of(placement_of(cluster).seats[seat].node_id)
    assert node is not None
    return node


def bystander(cluster: Cluster) -> SimNode:
    return next(node for node in cluster.live() if node.node_id not in placement_of(cluster).node_ids)


async def test_two_images_share_no_cache_and_a_second_turn_encodes_nothing(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with mesh_of(3) as cluster:
        origin = cluster.nodes[0]
        assert await ask(cluster, origin, TEXT, CAT, TEXT) == 0
        assert await ask(cluster, origin, TEXT, DOG, TEXT) == len(TEXT) + 1
        assert await ask(cluster, cluster.nodes[1], TEXT, CAT, TEXT, TEXT) >= 2 * len(TEXT) + 43
        assert await ask(cluster, origin, (99,), CAT, DOG, CAT, TEXT) == 0
        assert encoded(cluster) == [CAT, DOG]


async def test_layouts_place_the_model_with_its_usual_pool_and_are_kept(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(2, layers=4) as cluster:
        sessions, model_id = cluster.nodes[0].services.sessions, cluster.model.model_id
        sizes = [(20, 2), (5, 1), (20, 2)]
        assert await sessions.image_layouts(model_id, WORKLOAD, sizes) == [exact_layout(*size) for size in sizes]
        assert placement_of(cluster).pool_tokens == WORKLOAD.pool_tokens
        with pytest.raises(BadInput, match="3000 pixels wide"):
            await sessions.image_layouts(model_id, WORKLOAD, [(7, 1), (3000, 1)])
        cluster.kill(cluster.nodes[1])
        assert await sessions.image_layouts(model_id, WORKLOAD, [(7, 1)]) == [exact_layout(7, 1)]


async def test_layouts_are_not_shared_with_equal_weights_under_another_processor(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with mesh_of(1, layers=2) as cluster:
        info = await cluster.nodes[0].services.this_node.model_cards.get(cluster.model.model_id)
    processors = (ModelFile("preprocessor_config.json", 1, digit * 64) for digit in "ab")
    assert len({version_of(replace(info, files=(*info.files, each))) for each in processors}) == 2


async def test_a_model_without_an_encoder_has_no_layouts(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(1, layers=2, encoder=None) as cluster:
        with pytest.raises(BadInput, match="does not accept images"):
            await cluster.nodes[0].services.sessions.image_layouts(cluster.model.model_id, WORKLOAD, [(20, 2)])


@slow
@pytest.mark.parametrize("fault", ["kill", "stop"])
async def test_layouts_outlast_the_loss_of_the_first_stage(autojump_clock: trio.testing.MockClock, fault: str) -> None:
    async with mesh_of(4) as cluster:
        await ask(cluster, cluster.nodes[0], TEXT)
        sessions = bystander(cluster).services.sessions
        await sessions.image_layouts(cluster.model.model_id, WORKLOAD, [(4, 1)])
        getattr(cluster, fault)(node_at(cluster, 0))
        assert await sessions.image_layouts(cluster.model.model_id, WORKLOAD, [(20, 2)]) == [exact_layout(20, 2)]


@slow
async def test_a_late_layout_is_not_taken_for_another_size(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh_of(3, layers=4) as cluster, trio.open_nursery() as nursery:
        await ask(cluster, cluster.nodes[0], (1,))
        origin, first = bystander(cluster), node_at(cluster, 0)
        cluster.fabric.speed = replace(SPEED, slice_seconds=5.0)
        nursery.start_soon(ask, cluster, first, exact_image(b"cat", 20, 1), TEXT)
        await cluster.until(lambda: bool(encoded(cluster)))
        # A short false alarm, so that the origin asks for the first size twice.
        due, alarm = trio.current_time() + SILENCE_SECONDS, frozenset([first.node_id])
        monkeypatch.setattr(
            origin.mesh, "doubtful", lambda: alarm if due <= trio.current_time() < due + 0.1 else frozenset()
        )
        sizes = [(4, 1), (6, 1), (8, 1)]
        layouts = await origin.services.sessions.image_layouts(cluster.model.model_id, WORKLOAD, sizes)
        assert layouts == [exact_layout(*size) for size in sizes]


@slow
async def test_an_impossible_encoder_does_not_wait_for_chats(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(2, layers=4, encoder=replace(SMALL_ENCODER, extra="vlm")) as cluster:
        origin = cluster.nodes[0]
        async with origin.services.sessions.generate(request_of(cluster, TEXT, tokens=900)):
            await cluster.until(lambda: any(each.sessions for each in origin.instances()))
            with trio.fail_after(1), pytest.raises(NoRoom, match="extras install vlm"):
                await origin.services.sessions.image_layouts(cluster.model.model_id, WORKLOAD, [(4, 1)])


@pytest.mark.ci
@pytest.mark.parametrize("seat", [0, pytest.param(1, marks=slow), pytest.param(2, marks=slow)])
@pytest.mark.parametrize("moment", ["encoding", pytest.param("decode", marks=slow)])
async def test_a_response_continues_whichever_stage_is_lost(
    autojump_clock: trio.testing.MockClock, seat: int, moment: str
) -> None:
    large = exact_image(b"large", 21, 10)
    async with mesh_of(4) as cluster, trio.open_nursery() as nursery:
        await ask(cluster, cluster.nodes[0], (1,))
        origin, victim = bystander(cluster), node_at(cluster, seat)
        request = request_of(cluster, TEXT, CAT, large, TEXT, tokens=20)

        async def kill_while_encoding() -> None:
            await cluster.until(lambda: large in encoded(cluster))
            cluster.kill(victim)

        def on_token(index: int) -> None:
            if moment == "decode" and index == 5:
                cluster.kill(victim)

        if moment == "encoding":
            nursery.start_soon(kill_while_encoding)
        assert await cluster.ask(origin, request, on_token) == exact_answer(request.prompt_ids, 7, 20)
        assert victim not in cluster.live()
        assert seat == 0 or encoded(cluster).count(CAT) == 1


@slow
async def test_others_decode_while_an_image_is_encoded(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(2, layers=4) as cluster, trio.open_nursery() as nursery:
        origin, times = cluster.nodes[0], list[float]()
        await ask(cluster, origin, (1,))
        nursery.start_soon(ask, cluster, origin, exact_image(b"large", 4, 30), TEXT)
        await cluster.until(lambda: bool(encoded(cluster)))
        began = trio.current_time()
        await cluster.ask(origin, request_of(cluster, (2,), tokens=40), lambda _: times.append(trio.current_time()))
        assert times[-1] - began < 30 * SPEED.slice_seconds
        assert max(b - a for a, b in pairwise(times)) < 2 * SPEED.slice_seconds


@slow
async def test_a_slow_encoder_is_no_hang(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(2, layers=4) as cluster, trio.open_nursery() as nursery:
        origin = cluster.nodes[0]
        await ask(cluster, origin, (1,))
        cluster.fabric.speed = replace(SPEED, slice_seconds=40.0)
        nursery.start_soon(lambda: ask(cluster, origin, (2,), tokens=100))
        async with origin.services.sessions.generate(request_of(cluster, CAT, TEXT)) as events:
            phases = [event.phase async for event in events if isinstance(event, Waiting)]
        assert set(phases) == {"prefill"}
        assert [each.epoch for each in origin.instances()] == [1]


@slow
@pytest.mark.parametrize(("slice_seconds", "is_kept"), [(40.0, True), (90.0, False)])
async def test_a_repair_waits_a_minute_for_a_slice_and_then_replaces_the_runner(
    autojump_clock: trio.testing.MockClock, slice_seconds: float, is_kept: bool
) -> None:
    async with mesh_of(3, layers=4) as cluster:
        await ask(cluster, cluster.nodes[0], (1,))
        cluster.fabric.speed = replace(SPEED, slice_seconds=slice_seconds)
        first = node_at(cluster, 0)
        (runner,) = cluster.fabric.runners_of(first.node_id)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, cluster, bystander(cluster), exact_image(b"cat", 20, 1), TEXT)
            await cluster.until(lambda: bool(encoded(cluster)))
            cluster.kill(node_at(cluster, 1))
        assert node_at(cluster, 0) is first
        assert runner.is_alive == is_kept


@slow
async def test_clearing_the_cache_drops_features(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(2, layers=4) as cluster:
        origin = cluster.nodes[0]
        await ask(cluster, origin, CAT, TEXT)
        assert origin.services.cache is not None
        await origin.services.cache.clear(ALL_MODELS, None)
        assert await ask(cluster, origin, CAT, TEXT) == 0
        assert encoded(cluster) == [CAT, CAT]


@slow
async def test_an_mtp_head_drafts_after_an_image(autojump_clock: trio.testing.MockClock) -> None:
    model = model_card((8 * MIB,) * 4, vision=SMALL_ENCODER, mtp=MtpCard(TensorBytes(MIB), 0))
    cluster = Cluster(random.Random(1), memory_bytes=NODE_BYTES, model=model, equip=partial(replace, uses_mtp=True))
    async with cluster.running(2):
        request = request_of(cluster, TEXT, CAT, TEXT, tokens=30)
        async with cluster.nodes[0].services.sessions.generate(request) as events:
            generated = [event async for event in events if isinstance(event, Generated)]
    assert tuple(each.token_id for each in generated) == exact_answer(request.prompt_ids, 7, 30)
    assert any(each.drafts and each.drafts.proposed_by_mtp for each in generated)


async def test_a_broken_or_cancelled_image_ends_only_its_session(autojump_clock: trio.testing.MockClock) -> None:
    endless = exact_image(b"endless", 2, 150)
    async with mesh_of(2, layers=4) as cluster, trio.open_nursery() as nursery:
        origin = cluster.nodes[0]
        nursery.start_soon(lambda: ask(cluster, origin, (2,), tokens=50))
        with pytest.raises(BadInput, match="cannot be decoded"):
            await ask(cluster, origin, TEXT, exact_image(BROKEN), TEXT)
        async with origin.services.sessions.generate(request_of(cluster, endless, TEXT)):
            await cluster.until(lambda: endless in encoded(cluster))
        with trio.fail_after(10 * SPEED.slice_seconds):
            await ask(cluster, origin, TEXT, CAT, TEXT)
        assert [each.epoch for each in origin.instances()] == [1]


LARGE_ENCODER = replace(SMALL_ENCODER, weights=TensorBytes(12 * MIB))
"""It does not fit on a node with three layers."""


@slow
async def test_an_instance_gets_a_missing_encoder_also_after_a_repair(autojump_clock: trio.testing.MockClock) -> None:
    async with mesh_of(2, layers=3, encoder=LARGE_ENCODER) as cluster:
        await ask(cluster, cluster.nodes[0], TEXT)
        assert not placement_of(cluster).vision
        async with trio.open_nursery() as both:
            both.start_soon(lambda: ask(cluster, cluster.nodes[1], (2,), tokens=200))
            await trio.sleep(0.5)
            await ask(cluster, cluster.nodes[0], TEXT, CAT, TEXT)
        assert placement_of(cluster).vision
        assert placement_of(cluster).pool_tokens == WORKLOAD.pool_tokens

        origin, lost = cluster.nodes
        cluster.kill(lost)
        await ask(cluster, origin, TEXT)
        with pytest.raises(NoRoom):
            await ask(cluster, origin, TEXT, DOG, TEXT)
        await cluster.restart(lost)
        await cluster.settle(cluster.live())
        await ask(cluster, origin, TEXT, DOG, TEXT)


@slow
async def test_a_request_with_images_prefers_the_instance_with_an_encoder(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with mesh_of(3, layers=3, encoder=LARGE_ENCODER) as cluster:
        origin, (one, *others) = cluster.nodes[0], [node.node_id for node in cluster.nodes]
        for nodes, images in ((one,), False), (tuple(others), True):
            place = Place(cluster.model.model_id, replace(WORKLOAD, images=images), Constraints(nodes=nodes))
            await origin.services.placer.client.place(place)
        await cluster.until(lambda: [each.state for each in origin.instances()] == ["ready"] * 2)
        await ask(cluster, origin, TEXT, TEXT)
        await ask(cluster, origin, TEXT, TEXT, CAT, TEXT)
        assert [each.epoch for each in origin.instances()] == [1, 1]


@slow
async def test_an_idle_pool_shrinks_for_the_encoder(autojump_clock: trio.testing.MockClock) -> None:
    encoder = replace(SMALL_ENCODER, weights=TensorBytes(8 * MIB))
    async with mesh_of(1, layers=2, encoder=encoder, kv_elements=512) as cluster:
        origin = cluster.nodes[0]
        await ask(cluster, origin, CAT, TEXT)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: ask(cluster, origin, tuple(range(3000)), tokens=300))
            await cluster.until(lambda: not placement_of(cluster).vision)
            await ask(cluster, origin, DOG, TEXT)
        assert [each.epoch for each in origin.instances()] == [3]
