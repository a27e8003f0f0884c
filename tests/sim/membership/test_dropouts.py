"""A loss gets its real cause, and no link is blamed for a laptop that stands still."""

from __future__ import annotations

import random

import pytest
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ticks import own_dormancy
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.mesh import membership_driver
from meshinfer.mesh.standstills import Standstills
from tests.sim.whole_agents import simulate


def causes(node: SimNode) -> list[tuple[str, bool]]:
    return [(each.cause, each.is_own_fault) for each in node.mesh.dropouts() if each.back_at]


def worst_loss(node: SimNode) -> float:
    return max(link.loss for link in node.mesh.topology().links)


async def stop_for(cluster: Cluster, node: SimNode, seconds: float) -> None:
    """Only its messages stop: the timers of a simulated node go on."""
    cluster.stop(node)
    await trio.sleep(seconds)
    cluster.resume(node)


@pytest.mark.parametrize(
    ("stalls", "cause", "pace"),
    [
        ([0.3] * 10, "network", "prompt"),
        ([3.0], "frozen", "stalled"),
        ([3.0, 3.0], "frozen", "stalled"),
        ([0.6] * 5, "overloaded", "overloaded"),
        ([3.0] * 5, "overloaded", "overloaded"),
        ([40.0] * 5, "asleep", "stalled"),
    ],
)
def test_a_node_judges_its_own_stalls(stalls: list[float], cause: str, pace: str) -> None:
    own, now = Standstills(), 100.0
    for seconds in stalls:
        own.stood_still(seconds, now := now + 2 + seconds)
    assert (own.cause_at(now - 0.1), own.pace(now)) == (cause, pace)
    assert (own.cause_at(50), own.cause_at(now + 60), own.pace(now + 60)) == ("network", "network", "prompt")


@pytest.mark.parametrize("cause", ["asleep", "network", "ended"])
def test_a_loss_is_remembered_with_its_cause(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, ben = cluster.nodes
        if cause == "network":
            cluster.network.cut([ada.node_id], [ben.node_id])
            await trio.sleep(10)
            cluster.network.heal()
        elif cause == "ended":
            cluster.kill(ben)
            await trio.sleep(10)
            ben = await cluster.restart(ben)
        else:
            await stop_for(cluster, ben, 20)
            sleeper = ben.services.this_node.dormancy
            monkeypatch.setattr(membership_driver, "suspended_seconds", lambda: 20.0 * (own_dormancy() is sleeper))
        await trio.sleep(15)
        assert causes(ada) == [(cause, False)]
        assert set(causes(ben)) <= {(cause, cause != "network")}, "it does not blame the other"
        assert cause == "network" or worst_loss(ada) == 0

    simulate(Cluster(random.Random(1)), scenario, 2)


def test_an_overloaded_laptop_drops_out_and_its_link_stays_clean() -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, ben = cluster.nodes
        for _ in range(6):
            ben.mesh.note_starved()
            await stop_for(cluster, ben, 7)
            await trio.sleep(3)
        assert {each.name: each.pace == "overloaded" for each in ada.mesh.topology().nodes} == {
            "node0": False,
            "node1": True,
        }
        assert (causes(ada)[-1], worst_loss(ada)) == (("overloaded", False), 0)
        await trio.sleep(45 + 120)  # a dormant mesh renews its cards every two minutes
        assert {each.pace for each in ada.mesh.topology().nodes} == {"prompt"}

    simulate(Cluster(random.Random(1)), scenario, 2)


def test_a_link_that_keeps_stalling_is_the_cause_and_no_laptop_is_overloaded() -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, ben = cluster.nodes
        for seconds in (8, 8, 8, 8, 8, 1.2):
            cluster.network.cut([ada.node_id], [ben.node_id])
            await trio.sleep(seconds)
            cluster.network.heal()
            await trio.sleep(6)
        assert {each.pace for each in ada.mesh.topology().nodes} == {"prompt"}
        assert set(causes(ada)) == {("network", False)}

    simulate(Cluster(random.Random(1)), scenario, 2)


def test_a_laptop_keeps_its_name_while_it_is_away() -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, ben = cluster.nodes
        cluster.kill(ben)
        await trio.sleep(700)
        assert ada.mesh.topology().called(ben.node_id) == "node1"
        with pytest.raises(MeshinferError, match="not connected to node1"):
            await ada.mesh.call(ben.node_id, "model/1", b"", 3)

    simulate(Cluster(random.Random(1)), scenario, 2)
