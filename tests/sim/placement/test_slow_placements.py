"""Placements follow machines that become slow or short of memory, and running answers go on."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode, at_once
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.machine.speed_probe import ProbePorts, SpeedProbe
from meshinfer.machine.speed_process import ProbeQuestion
from meshinfer.node.instances import Instance
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.seats.probe_gate import ProbeGate
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.speed import NodeSpeed
from meshinfer.wire.messages import Place
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, SpeedReport
from tests.sim.whole_agents import SMALL_MODEL
from tests.tools.machine_cards import announce_main

pytestmark = pytest.mark.ci

WORKLOAD = Workload(4096, 1)
WHOLE = replace(SMALL_MODEL, weight_kind="q4g64", head_kind="q4g64")
SPLIT = model_card(layer_bytes=(8 * MIB,) * 8, weight_kind="q4g64", head_kind="q4g64")
TRUE_SPEED = NodeSpeed(32 * MIB / SPEED.step_seconds, 1e13, 0.0)
"""Four layers take as long as a step of the simulated engine."""


def probe_of(node: SimNode, model: ModelCard, home: Path) -> SpeedProbe:
    """The real driver; only the probe process is replaced."""
    this_node, runners = node.services.this_node, node.services.seats.runners

    async def wanted() -> dict[str, LayerShape]:
        return {"q4g64": LayerShape()}

    async def ask(_question: ProbeQuestion) -> SpeedReport:
        return SpeedReport((MeasuredKind("q4g64", TRUE_SPEED, 0.01, 10),), None, 0.0)

    def running():
        placements = {(each.instance_id, each.epoch): each.placement for each in this_node.instances()}
        beats = (
            (key, beat, placements.get((key.instance_id, key.epoch))) for key, beat in runners.heartbeats().items()
        )
        return {key: (beat, placement, model) for key, beat, placement in beats if placement}

    ports = ProbePorts(
        home=home,
        wanted=wanted,
        at_work=lambda: bool(runners.pids()),
        memory_to_try=lambda: 0,
        publish_speeds=lambda speeds: announce_main(this_node, speeds=speeds),
        publish_memory=lambda _: None,
        running=running,
        fingerprint=lambda: "simulated",
        ask=ask,
        arithmetic=Arithmetic.AS_STORED,
        in_thread=at_once,
        own_card=this_node.own_card,
    )
    return SpeedProbe(ports, ProbeGate())


@asynccontextmanager
async def measured(count: int, model: ModelCard) -> AsyncGenerator[Cluster]:
    cluster = Cluster(random.Random(1), model=model, speed=SPEED)
    async with cluster.running(count), trio.open_nursery() as probes:
        for node in cluster.nodes:
            probes.start_soon(probe_of(node, model, node.home).run)
        await trio.sleep(5)
        yield cluster
        probes.cancel_scope.cancel()
    assert cluster.network.failures == []


async def answer(cluster: Cluster, tokens: int, origin: SimNode | None = None) -> Instance:
    """Check one whole answer, and return the instance as it is afterwards."""
    origin = origin or cluster.nodes[0]
    request = cluster.request((1, 2), tokens, deadline_seconds=3600, workload=WORKLOAD)
    assert await cluster.ask(origin, request) == exact_answer((1, 2), 7, tokens)
    (instance,) = origin.instances()
    return instance


@pytest.mark.parametrize(("count", "model"), [(2, WHOLE), (3, SPLIT)])
async def test_a_throttled_node_loses_its_layers_during_an_answer(count: int, model: ModelCard, autojump_clock) -> None:
    async with measured(count, model) as cluster:
        before = await answer(cluster, 5)
        slow = before.placement.node_ids[0]
        cluster.fabric.slowdowns[slow] = 30
        steps: list[Step] = []
        cluster.fabric.witness = steps.append
        after = await answer(cluster, 120)
        assert slow not in {step.node_id for step in steps[-20:]}, "the running answer moves, too"
        assert slow not in after.placement.node_ids
        assert (after.instance_id, after.epoch) == (before.instance_id, before.epoch + 1)


async def test_a_brief_slowness_moves_nothing(autojump_clock) -> None:
    async with measured(2, WHOLE) as cluster:
        before = await answer(cluster, 5)
        cluster.fabric.slowdowns[before.placement.node_ids[0]] = 30
        await answer(cluster, 20)
        cluster.fabric.slowdowns.clear()
        assert (await answer(cluster, 600)).epoch == before.epoch


async def test_nothing_moves_if_no_placement_is_faster(autojump_clock) -> None:
    async with measured(1, WHOLE) as cluster:
        slower = await cluster.start("slower", cluster.nodes[0].home / "slower")  # it has no measured speed
        await cluster.settle()
        before = await answer(cluster, 5)
        assert slower.node_id not in before.placement.node_ids
        cluster.fabric.slowdowns[cluster.nodes[0].node_id] = 30
        assert (await answer(cluster, 120)).epoch == before.epoch


@pytest.mark.parametrize("chosen", ["strategy", "placement"])
async def test_a_placement_that_a_person_chose_stays(chosen: str, autojump_clock) -> None:
    async with measured(2, WHOLE) as cluster:
        planned = await answer(cluster, 5)
        slow = planned.placement.node_ids[0]
        constraints = Constraints(strategy="pipeline" if chosen == "strategy" else "")
        placement = planned.placement if chosen == "placement" else None
        ask = Place(WHOLE.model_id, WORKLOAD, constraints, placement, replaces=True, is_fixed=True)
        await cluster.nodes[0].services.placer.client.place(ask)
        cluster.fabric.slowdowns[slow] = 30
        assert (await answer(cluster, 120)).placement.node_ids == (slow,)


async def test_memory_that_is_gone_refuses_new_layers_but_not_a_repair(autojump_clock) -> None:
    async with measured(3, SPLIT) as cluster:
        before = await answer(cluster, 5)
        short, lost = (cluster.node_of(node) for node in before.placement.node_ids)
        assert short is not None
        assert lost is not None
        short.services.this_node.announce(memory_usable_bytes=MIB)
        await trio.sleep(5)
        assert (await answer(cluster, 5, short)).epoch == before.epoch
        cluster.kill(lost)
        repaired = await answer(cluster, 5, short)
        assert repaired.placement.seats[0] == before.placement.seats[0]
        await short.services.placer.client.delete(repaired.instance_id)
        await trio.sleep(5)
        with pytest.raises(NoRoom):
            await short.services.placer.client.place(Place(SPLIT.model_id, WORKLOAD, Constraints()))
