"""Transfer rates that runners observe are assigned to the right link."""

from __future__ import annotations

import random

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.mesh.links.prober import ARRIVALS_APART_SECONDS
from meshinfer.planning.workload import Constraints
from meshinfer.topology.speed import LinkSpeed
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import simulate

QUICK, SLOW = 100e6, 4e6


@pytest.mark.ci
def test_frames_update_only_the_link_from_their_sender() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin, everyone = cluster.nodes[0], [node.node_id for node in cluster.nodes]
        pairs = [(one, other) for one in everyone for other in everyone if one != other]

        def rates() -> dict[tuple[NodeId, NodeId], float]:
            known = origin.mesh.topology().link_between
            return {pair: known[pair].bandwidth_bytes_per_second for pair in pairs if pair in known}

        await cluster.until(lambda: len(rates()) == len(pairs) and all(rates().values()), 60)
        placed = await origin.services.planner.place(Place(cluster.model.model_id, WORKLOAD, Constraints()))
        await cluster.until(lambda: [each.state for each in origin.instances()] == ["ready"])
        first, second = placed.placement.node_ids
        (receiver,) = cluster.fabric.runners_of(second)
        for _ in range(4):
            receiver.large_frame_came(0, int(SLOW), 1.0)
            await trio.sleep(ARRIVALS_APART_SECONDS + 1)
        receiver.large_frame_came(7, int(SLOW), 1.0)  # a seat that does not exist
        await trio.sleep(2)
        now = rates()
        assert now.pop((first, second)) == pytest.approx(SLOW, rel=0.2)
        assert all(rate == pytest.approx(QUICK, rel=0.3) for rate in now.values()), now

    simulate(Cluster(random.Random(3), truth=lambda _source, _target, _host: LinkSpeed(1e-4, QUICK, 4e-5)), scenario, 3)
