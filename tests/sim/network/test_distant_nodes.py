"""Meshes with long round trips, as over a VPN between cities."""

from __future__ import annotations

import random
from itertools import permutations, product

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED
from tests.sim.simulated_mesh import SimulatedMesh, run_simulation
from tests.sim.whole_agents import simulate

PROMPT, TOKENS = (1, 2, 3), 30
ROUND_TRIPS = pytest.mark.parametrize("rtt_seconds", [0.15, 0.3])


async def lose_and_stall(network: SimNetwork, nodes: list[NodeId]) -> None:
    """Every few seconds, a node stalls, or TCP holds a link back until a segment that was lost up to three times arrives."""
    rng, rto_seconds = random.Random(2), 2 * network.latency_seconds + 0.2
    while True:
        await trio.sleep(rng.uniform(1, 6))
        one, *others = rng.sample(nodes, len(nodes))
        (losses,) = rng.choices([0, 1, 2, 3], weights=[8, 8, 3, 1])
        network.cut([one], others[:1] if losses else others, one_way=losses > 0)
        await trio.sleep((2**losses - 1) * rto_seconds if losses else 0.5)
        network.heal()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("rtt_seconds", "count", "minutes"),
    [(0.15, 2, 3), *(pytest.param(*case, 10, marks=pytest.mark.slow) for case in product((0.15, 0.3), (2, 3)))],
)
def test_a_lossy_mesh_stays_whole_and_answers(rtt_seconds: float, count: int, minutes: int) -> None:
    async def watch(cluster: Cluster) -> None:
        while True:
            for node in cluster.nodes:
                assert len(node.sees()) == count, node.mesh.members()
            await trio.sleep(0.25)

    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lose_and_stall, cluster.network, [node.node_id for node in cluster.nodes])
            nursery.start_soon(watch, cluster)
            begun = trio.current_time()
            for turn in range(2 * minutes):
                answer = await cluster.ask(cluster.nodes[turn % count], cluster.request(PROMPT, TOKENS))
                assert answer == exact_answer(PROMPT, 7, TOKENS)
                await trio.sleep_until(begun + 30 * (turn + 1))
            nursery.cancel_scope.cancel()
        (instance,) = cluster.nodes[0].instances()
        assert len(instance.placement.node_ids) == count

    cluster = Cluster(random.Random(1), memory_bytes=NODE_BYTES * 3 // count, speed=SPEED)
    cluster.network.latency_seconds = rtt_seconds / 2
    simulate(cluster, scenario, count)


@ROUND_TRIPS
def test_a_node_that_a_third_one_reaches_stays_a_member(rtt_seconds: float) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(3)
        await trio.sleep(10)
        pair = sorted(everyone)[:2]
        sim.network.cut(pair[:1], pair[1:])
        sim.network.disconnect(*pair)
        for _ in range(200):
            await trio.sleep(0.1)
            assert sim.all_see(everyone)
        assert all(sim.meshes[one].out_of_reach() == {other} for one, other in permutations(pair))

    run_simulation(SimNetwork(latency_seconds=rtt_seconds / 2), scenario)


def test_a_node_whose_replies_all_queue_for_seconds_stays_a_member() -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        await sim.gather(2)
        await trio.sleep(10)
        sim.network.latency_seconds = 1.25
        for _ in range(120):
            await trio.sleep(0.25)
            assert {member.state for mesh in sim.meshes.values() for member in mesh.members()} <= {"alive", "suspect"}

    run_simulation(SimNetwork(latency_seconds=0.075), scenario)


@ROUND_TRIPS
def test_a_silent_node_is_still_lost_within_seconds(rtt_seconds: float) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        lost, *rest = sorted(await sim.gather(3))
        await trio.sleep(10)
        sim.network.stop(lost)
        await sim.wait(lambda: sim.all_see(set(rest)), 7)

    run_simulation(SimNetwork(latency_seconds=rtt_seconds / 2), scenario)
