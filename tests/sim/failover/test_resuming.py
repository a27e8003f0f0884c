"""A node that has just resumed from suspend sees no live peers, and must not place their instances on itself."""

from __future__ import annotations

import math

import pytest
import trio

from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.mesh import membership_driver
from meshinfer.mesh.membership_driver import ALONE_SECONDS, RESUMING_SECONDS
from meshinfer.mesh.mesh import Mesh
from meshinfer.node.election import elect
from meshinfer.planning.workload import Constraints
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import cluster_of_small_model, simulate

SLEEPS_SECONDS = 4.0
"""The other nodes need three seconds to repair the instance."""


@pytest.mark.ci
def test_resuming_node_does_not_replace_an_instance_that_others_have_repaired(monkeypatch) -> None:
    """Simulated nodes share one clock, so the test sets when the node resumes, and cuts its network until then."""
    resumes_at: dict[str, float] = {}

    def is_resuming(mesh: Mesh) -> bool:
        return trio.current_time() < resumes_at.get(mesh.node_id, -math.inf) + RESUMING_SECONDS

    monkeypatch.setattr(Mesh, "is_resuming", is_resuming)

    async def scenario(cluster: Cluster) -> None:
        model_id = cluster.model.model_id
        ids = {node.node_id for node in cluster.nodes}
        sleeper = next(node for node in cluster.nodes if node.node_id == elect(model_id, ids)[0])
        others = [node for node in cluster.nodes if node is not sleeper]
        two_each = Constraints(layers=((sleeper.node_id, 2), (others[0].node_id, 2)))
        await sleeper.services.placer.client.place(Place(model_id, WORKLOAD, two_each))
        await cluster.until(lambda: all([i.state for i in node.instances()] == ["ready"] for node in cluster.nodes))
        # The node could place the instance on itself alone: the model fits one node.
        resumes_at[sleeper.node_id] = trio.current_time() + SLEEPS_SECONDS
        cluster.network.cut({sleeper.node_id}, ids - {sleeper.node_id})
        for node in others:
            cluster.network.disconnect(sleeper.node_id, node.node_id)
        await trio.sleep(SLEEPS_SECONDS)
        (repaired,) = others[0].instances()
        assert (repaired.state, repaired.epoch) == ("ready", 2)
        cluster.network.heal()
        await trio.sleep(20.0)
        for node in cluster.nodes:
            assert [(i.state, i.epoch, i.placement) for i in node.instances()] == [("ready", 2, repaired.placement)]
        assert {runner.node_id for runner in cluster.fabric.runners} == set(repaired.placement.node_ids)

    simulate(cluster_of_small_model(), scenario, 3)


def test_suspended_machine_is_resuming_until_it_hears_another_node(monkeypatch) -> None:
    """The monotonic clock does not count the suspended time."""
    slept = 0.0
    monkeypatch.setattr(membership_driver, "suspended_seconds", lambda: slept)

    async def scenario(cluster: Cluster) -> None:
        nonlocal slept
        sleeper, *others = cluster.nodes
        assert not sleeper.mesh.is_resuming()
        cluster.network.cut([sleeper.node_id], [node.node_id for node in others])
        slept = 3600.0  # all simulated nodes are on this machine, but only one has lost its network
        assert sleeper.mesh.is_resuming()
        await trio.sleep(RESUMING_SECONDS + 1.0)
        assert (sleeper.mesh.is_resuming(), others[0].mesh.is_resuming()) == (True, False)
        cluster.network.heal()
        assert await cluster.until(lambda: not sleeper.mesh.is_resuming()) < ALONE_SECONDS - RESUMING_SECONDS - 1.0

    simulate(cluster_of_small_model(), scenario, 3)
