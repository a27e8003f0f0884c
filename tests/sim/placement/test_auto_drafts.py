"""A stored model drafts without a flag, in memory that nothing else needs. Whole agents on virtual time."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.planning.capacity.memory import seat_memory
from meshinfer.planning.capacity.room import checked
from meshinfer.planning.companions.auto_draft import priced, suitable_drafts, with_auto_draft
from meshinfer.planning.model_card import EmbedderCard, LayerCard, ModelCard, MtpCard, TensorBytes, with_draft
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.workload import Constraints
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import Generated
from tests import slow_except
from tests.sim.whole_agents import simulate

pytestmark = pytest.mark.ci


def named(name: str, mib: int, **more: Any) -> ModelCard:
    return model_card((mib * MIB // 2,) * 2, model_id=ModelId(f"phantom/{name}"), digest=name, **more)


LARGE = model_card((1000 * MIB,) * 8)
SMALL = named("small", 400)
HEAD = named("head", 100, mtp=MtpCard(TensorBytes(100 * MIB), 0, separate_for=("phantom",)))


def mesh(mib: int, *others: ModelCard, model: ModelCard = LARGE, **card: Any) -> Cluster:
    def equip(node: NodeCard) -> NodeCard:
        return replace(node, **{"speculates": True, "uses_mtp": True, **card})

    return Cluster(random.Random(1), memory_bytes=mib * MIB, model=model, others=others, equip=equip)


async def served(cluster: Cluster, tokens: int = 2, **how: Any) -> Placement:
    await trio.sleep(1)  # a lone node has only just started
    origin, request = cluster.live()[0], cluster.request((1,) * tokens, 5, **how)
    assert await cluster.ask(origin, request) == exact_answer((1,) * tokens, 7, 5)
    return next(each.placement for each in origin.instances() if each.placement.model_id == request.model_id)


def runners(cluster: Cluster) -> set[int]:
    return {pid for node in cluster.live() for pid in node.services.seats.runners.pids().values()}


def test_sizes_count_by_the_bytes_that_a_token_reads() -> None:
    tiny, embedder = named("tiny", 20), named("embedder", 200, embedder=EmbedderCard("embed", 8))
    stored = [LARGE, named("big", 2000), tiny, SMALL, embedder]
    assert suitable_drafts(LARGE, stored) == [SMALL, tiny]
    sparse = LayerCard(TensorBytes(1000 * MIB), 0, experts=100, experts_per_token=8, expert=TensorBytes(10 * MIB))
    assert suitable_drafts(replace(LARGE, layers=(sparse,) * 8), stored) == [tiny]


@pytest.mark.parametrize(
    ("cluster", "draft", "mtp"),
    [
        (mesh(5500, SMALL, named("foreign", 200, vocab_size=1001)), SMALL.model_id, False),
        (mesh(5100, SMALL), SMALL.model_id, False),
        (mesh(5500, SMALL, HEAD), HEAD.model_id, True),
        (mesh(5500, SMALL, HEAD, uses_mtp=False), SMALL.model_id, False),
        (mesh(5500, SMALL, model=replace(LARGE, mtp=MtpCard(TensorBytes(MIB), 0))), "", True),
        (mesh(4100, SMALL), "", False),
        (mesh(5500, SMALL, speculates=False), "", False),
    ],
    ids=["roomy", "tight", "separate head", "mtp off", "own head", "no third node", "off"],
)
def test_plans_and_requests_get_the_same_source(cluster: Cluster, draft: str, mtp: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        preview = await cluster.nodes[0].services.planner.previews.preview(LARGE.model_id, WORKLOAD, Constraints())
        for each in (preview.plans[0].placement, await served(cluster)):
            assert (each.as_run.draft, each.as_run.mtp, each.draft, len(each.seats)) == (draft, mtp, "", 2)

    simulate(cluster, scenario, 3)


@pytest.mark.parametrize("speculates", [True, False])
def test_the_setting_also_stops_a_named_draft_model(speculates: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        services = cluster.nodes[0].services
        await services.placer.loader.load(Place(LARGE.model_id, replace(WORKLOAD, draft=SMALL.model_id), Constraints()))
        async with services.sessions.generate(cluster.request((1, 2), 40)) as events:
            counts = [each.drafts async for each in events if isinstance(each, Generated) and each.drafts]
        assert any(each.proposed for each in counts) == speculates

    simulate(mesh(5500, SMALL, speculates=speculates), scenario, 2)


def test_it_takes_spare_pool_and_gives_way_to_needed_context() -> None:
    async def scenario(cluster: Cluster) -> None:
        assert (await served(cluster)).auto_draft
        before = runners(cluster)
        assert (await served(cluster, 4000)).auto_draft
        assert not (await served(cluster, 7000)).auto_draft
        assert runners(cluster) == before

    model = model_card((1000 * MIB,) * 8, kv_elements_per_token=8192)
    simulate(mesh(9350, SMALL, model=model), scenario, 1)


@pytest.mark.parametrize("victim", [0, 1], ids=["first stage", "last stage"])
def test_a_repair_uses_the_standby_and_loads_no_draft_model(victim: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        before = await served(cluster)
        await trio.sleep(20)
        cards = cluster.nodes[0].mesh.topology().nodes
        (standby,) = (it.standby for card in cards for it in card.backups if it.seat == before.seats[0])
        cluster.kill(next(node for node in cluster.nodes if node.node_id == before.node_ids[victim]))
        survivors, after = runners(cluster), await served(cluster)
        assert before.auto_draft
        assert (after.seats[0], after.auto_draft) == (
            (before.seats[0], before.auto_draft) if victim else (standby, None)
        )
        assert survivors < runners(cluster)

    simulate(mesh(6500, SMALL), scenario, 4)


@pytest.mark.parametrize("may_shift", [True, False])
def test_only_a_first_cut_makes_room(may_shift: bool) -> None:
    topology = Topology.of([node_card("a", 4100 * MIB), node_card("b", 5500 * MIB)], ())
    query = PlanQuery(topology, LARGE, WORKLOAD, Constraints())
    seats = Seat(NodeId("a"), 0, 4), Seat(NodeId("b"), 4, 8)
    full = Placement(LARGE.model_id, LARGE.digest, 8, "pipeline", DIRECT, 256, 1, seats)
    plan, auto = checked(query, full), priced(query, full, SMALL)
    assert plan
    assert auto
    found = with_auto_draft(query, plan, auto, 256, may_shift=may_shift)
    assert (found and found.placement.seats[0].end) == (3 if may_shift else None)


def test_a_named_draft_model_is_priced_with_its_window() -> None:
    card = with_draft(LARGE, named("small", 400, kv_elements_per_token=64))
    long = Placement(LARGE.model_id, LARGE.digest, 8, "pipeline", DIRECT, 32_768, 1, (Seat(NodeId("a"), 0, 8),))
    sizes = (seat_memory(card, replace(long, context_tokens=it), 0, node_card("a"), 512) for it in (2048, 32_768))
    window, whole = (each.cache_bytes for each in sizes)
    assert whole == window > 0


def test_it_goes_before_a_model_is_evicted() -> None:
    other = named("other", 2000)

    async def scenario(cluster: Cluster) -> None:
        assert (await served(cluster)).auto_draft
        before = runners(cluster)
        await served(cluster, model_id=other.model_id)
        assert not (await served(cluster)).auto_draft
        assert before < runners(cluster)

    simulate(mesh(10_200, SMALL, other), scenario, 1)


def test_a_load_waits_for_the_freed_draft_and_not_for_a_fixed_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshinfer.placement.eviction.NEWS_SECONDS", 1000.0)
    monkeypatch.setattr("meshinfer.placement.eviction.ANNOUNCE_SECONDS", 1000.0, raising=False)
    other = named("other", 2000)

    async def scenario(cluster: Cluster) -> None:
        assert (await served(cluster)).auto_draft
        with trio.fail_after(100):
            await served(cluster, model_id=other.model_id)

    simulate(mesh(10_200, SMALL, other), scenario, 1)


def test_a_load_does_not_wait_for_a_long_copy() -> None:
    async def scenario(cluster: Cluster) -> None:
        here, there = (node.services.this_node for node in cluster.nodes)
        large, small = here.own_card().models
        here.announce(models=(large,))
        there.announce(models=(replace(small, file_bytes=GIB),), memory_usable_bytes=0)
        await trio.sleep(5)
        assert not (await served(cluster)).auto_draft

    simulate(mesh(9000, SMALL), scenario, 2)


@pytest.mark.parametrize("mib", [5500, 5100], ids=["roomy", "tight"])
@pytest.mark.parametrize("restarted", slow_except([(0,), (1,), (0, 1)], [(0,), (1,)]))
def test_switching_speculation_on_brings_the_draft_model_back(mib: int, restarted: tuple[int, ...]) -> None:
    is_on = False

    def equip(node: NodeCard) -> NodeCard:
        return replace(node, speculates=is_on or node.name not in {f"node{index}" for index in restarted})

    async def scenario(cluster: Cluster) -> None:
        nonlocal is_on
        assert not (await served(cluster)).auto_draft
        await trio.sleep(2)
        is_on = True
        for node in [cluster.nodes[index] for index in restarted]:
            cluster.kill(node)
            await cluster.restart(node)
            await trio.sleep(20)
        assert (await served(cluster)).auto_draft

    simulate(Cluster(random.Random(1), memory_bytes=mib * MIB, model=LARGE, others=(SMALL,), equip=equip), scenario, 2)


def test_losing_a_node_without_speculation_keeps_the_other_runner() -> None:
    async def scenario(cluster: Cluster) -> None:
        nodes = tuple((node.node_id, 4) for node in cluster.nodes[:2])
        await cluster.nodes[0].services.placer.loader.load(Place(LARGE.model_id, WORKLOAD, Constraints(layers=nodes)))
        await served(cluster)
        own = set(cluster.nodes[0].services.seats.runners.pids().values())
        cluster.kill(cluster.nodes[1])
        await served(cluster)
        assert own <= runners(cluster)

    def equip(node: NodeCard) -> NodeCard:
        return replace(node, speculates=node.name != "node1")

    simulate(Cluster(random.Random(1), memory_bytes=6500 * MIB, model=LARGE, others=(SMALL,), equip=equip), scenario, 3)
