"""Membership in whole meshes: lost nodes are detected in time, and live ones do not count as lost. Virtual time."""

from __future__ import annotations

import datetime as dt
import random
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.mesh.announcement import PERIOD_SECONDS
from tests.sim.simulated_mesh import SimulatedMesh, run_simulation, simulated_mesh, simulation

STOPPED_SECONDS = 2.6
KILLED_SECONDS = 0.5
IN_DOUBT_SECONDS = 1.1
"""One second, plus the interval at which the test checks."""


async def watch_all_see(sim: SimulatedMesh, nodes: set[NodeId], seconds: float, apart: Iterable[NodeId] = ()) -> None:
    """Check for `seconds` that all `nodes`, except those in `apart`, see each other the whole time."""
    until = trio.current_time() + seconds
    while trio.current_time() < until:
        assert sim.all_see(nodes, by=nodes - {*apart}), (trio.current_time(), sim.sees())
        await trio.sleep(0.02)


@pytest.mark.ci
@simulation(8)
@given(
    seed=st.integers(0, 2**32),
    count=st.sampled_from([3, 4, 6]),
    breaks=st.booleans(),
    one_way=st.booleans(),
)
def test_broken_link_between_two_nodes_loses_neither(seed: int, count: int, breaks: bool, one_way: bool) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(count)
        await trio.sleep(random.Random(seed).uniform(0, 3))
        one, other, *_ = sorted(everyone)
        sim.network.cut([one], [other], one_way=one_way)
        if breaks:
            sim.network.disconnect(one, other)
        await watch_all_see(sim, everyone, 15)
        assert (one, other) not in sim.meshes[one].topology().link_between, "planners must not use the link"
        assert one not in sim.meshes[other].doubtful()
        incarnations = [sim.cards[node].card.incarnation for node in (one, other)]
        assert max(incarnations) <= 4, "one or two refutations are enough"
        sim.network.heal()
        await sim.wait(lambda: (one, other) in sim.meshes[one].topology().link_between, 2 * PERIOD_SECONDS)

    run_simulation(SimNetwork(random.Random(seed), 0.002), scenario)


@simulation(8)
@given(seed=st.integers(0, 2**32), count=st.sampled_from([2, 3, 5]), how=st.sampled_from(["kill", "stop"]))
def test_lost_node_is_detected_in_time_and_silent_one_is_doubtful_first(seed: int, count: int, how: str) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(count)
        await trio.sleep(random.Random(seed).uniform(0, 3))
        victim = sorted(everyone)[seed % count]
        rest = everyone - {victim}
        getattr(sim.network, how)(victim)
        if how == "stop":
            await sim.wait(lambda: all(victim in sim.meshes[node].doubtful() for node in rest), IN_DOUBT_SECONDS)
            await sim.wait(lambda: sim.all_see(rest, by=rest), STOPPED_SECONDS - 1)
        else:
            await sim.wait(lambda: sim.all_see(rest, by=rest), KILLED_SECONDS)
        assert all(sim.meshes[node].doubtful() == frozenset() for node in rest)

    run_simulation(SimNetwork(random.Random(seed), 0.002), scenario)


@pytest.mark.slow
async def test_thirty_nodes_detect_a_stopped_and_a_killed_node(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path, SimNetwork(latency_seconds=0.002)) as sim:
        everyone = await sim.gather(30)
        await trio.sleep(2)
        stopped, killed, *_ = sorted(everyone)[3:]
        sim.network.stop(stopped)
        rest = everyone - {stopped}
        await sim.wait(lambda: sim.all_see(rest, by=rest), STOPPED_SECONDS)
        sim.network.kill(killed)
        rest -= {killed}
        await sim.wait(lambda: sim.all_see(rest, by=rest), KILLED_SECONDS)


async def test_loss_of_most_nodes_at_once_is_detected_in_time(autojump_clock, tmp_path: Path) -> None:
    """A node that hears nothing from many others doubts its own connection first; that must not take too long."""
    async with simulated_mesh(tmp_path) as sim:
        everyone = await sim.gather(6)
        await trio.sleep(2)
        gone = set(sorted(everyone)[:4])
        for node in gone:
            sim.network.stop(node)
        rest = everyone - gone
        await sim.wait(lambda: sim.all_see(rest, by=rest), 3)


@pytest.mark.ci
async def test_slow_node_does_not_count_as_lost_while_it_answers(autojump_clock, tmp_path: Path) -> None:
    """It has more processes than cores: it runs only now and then, and then answers everything that has arrived."""
    async with simulated_mesh(tmp_path, SimNetwork(latency_seconds=0.002)) as sim:
        everyone = await sim.gather(4)
        await trio.sleep(3)
        slow = sorted(everyone)[1]
        for stall in (0.8, 1.2, 1.6, *[1.9] * 3, *[3.0] * 6):
            sim.network.stop(slow)
            await watch_all_see(sim, everyone, stall, apart=[slow])
            sim.network.resume(slow)
            await watch_all_see(sim, everyone, 0.3, apart=[slow])
        await trio.sleep(480)  # after its patience has decayed, the usual deadline applies again
        sim.network.stop(slow)
        rest = everyone - {slow}
        await sim.wait(lambda: sim.all_see(rest, by=rest), STOPPED_SECONDS)


@pytest.mark.ci
@pytest.mark.parametrize("breaks", [False, True])
async def test_flapping_link_loses_no_node(autojump_clock, tmp_path: Path, breaks: bool) -> None:
    network = SimNetwork(latency_seconds=0.002)
    async with simulated_mesh(tmp_path, network) as sim:
        everyone = await sim.gather(3)
        await trio.sleep(3)
        one, other, _ = sorted(everyone)
        before = {node: mesh.statistics().topology_changes for node, mesh in sim.meshes.items()}
        for _ in range(20):
            network.cut([one], [other])
            if breaks:
                network.disconnect(one, other)
            await watch_all_see(sim, everyone, 0.5)
            network.heal()
            await watch_all_see(sim, everyone, 0.5)
        for node, mesh in sim.meshes.items():
            assert mesh.statistics().topology_changes - before[node] <= 60, "about a change of the link per flap"
        assert max(sim.cards[node].card.incarnation for node in everyone) <= 25, "at most one refutation per flap"
        await trio.sleep(PERIOD_SECONDS)
        assert (one, other) in sim.meshes[one].topology().link_between


async def test_loss_of_the_only_common_neighbour_separates_two_nodes(autojump_clock, tmp_path: Path) -> None:
    network = SimNetwork()
    async with simulated_mesh(tmp_path, network) as sim:
        everyone = await sim.gather(3)
        bridge, one, other = sorted(everyone)
        network.cut([one], [other])
        await watch_all_see(sim, everyone, 20)
        network.stop(bridge)
        await sim.wait(lambda: sim.sees()[one] == {one} and sim.sees()[other] == {other}, 3)
        network.resume(bridge)
        await sim.wait(lambda: sim.all_see(everyone), 2 * PERIOD_SECONDS)


@pytest.mark.slow
@simulation(4)
@given(seed=st.integers(0, 2**32), cut_seconds=st.floats(5, 60))
def test_two_halves_merge_within_two_gossip_periods(seed: int, cut_seconds: float) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(8)
        nodes = sorted(everyone)
        left, right = set(nodes[:4]), set(nodes[4:])
        sim.network.cut(left, right)
        await trio.sleep(cut_seconds)
        assert sim.all_see(left, by=left)
        assert sim.all_see(right, by=right)
        sim.network.heal()
        await sim.wait(lambda: sim.all_see(everyone), 2 * PERIOD_SECONDS)
        await watch_all_see(sim, everyone, 10)

    run_simulation(SimNetwork(random.Random(seed), 0.002), scenario)


async def test_node_blamed_by_the_data_path_is_doubtful_at_once(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, second, third = sorted(await sim.gather(3))
        await trio.sleep(3)
        sim.network.stop(third)
        sim.meshes[first].blame(third)
        await sim.wait(lambda: third in sim.meshes[first].doubtful(), 0.35)
        # Blaming a live node has no effect.
        sim.meshes[first].blame(second)
        await trio.sleep(1)
        assert second not in sim.meshes[first].doubtful()


async def test_wall_clock_is_never_read(autojump_clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So a wall clock that is wrong or jumps has no effect."""
    asked: list[str] = []

    def forbidden(name: str, real: Callable[..., object]) -> Callable[..., object]:
        def read(*arguments: object) -> object:
            caller = sys._getframe(1).f_globals.get("__name__", "")
            if caller.startswith("meshinfer"):
                asked.append(f"{name} in {caller}")
            return real(*arguments)

        return read

    for name in ("time", "time_ns", "localtime", "gmtime"):
        monkeypatch.setattr(time, name, forbidden(name, getattr(time, name)))

    class NoDate(dt.datetime):
        @classmethod
        def now(cls, tz: dt.tzinfo | None = None) -> dt.datetime:
            asked.append("datetime.now")
            return super().now(tz)

    monkeypatch.setattr(dt, "datetime", NoDate)
    async with simulated_mesh(tmp_path) as sim:
        everyone = await sim.gather(4)
        victim = max(everyone)
        sim.network.stop(victim)
        await sim.wait(lambda: sim.all_see(everyone - {victim}, by=everyone - {victim}), STOPPED_SECONDS)
        sim.network.resume(victim)
        await sim.wait(lambda: sim.all_see(everyone), 2 * PERIOD_SECONDS)
    assert asked == []


@pytest.mark.slow
async def test_idle_mesh_has_constant_cost_for_an_hour(autojump_clock, tmp_path: Path) -> None:
    """Traffic, memory and queues are compared over spans of five minutes, in which each node gossips about 74 times."""
    async with simulated_mesh(tmp_path) as sim:
        await sim.gather(3)
        spans: list[dict[str, int]] = []
        for _ in range(12):
            before = {node: transport.statistics() for node, transport in sim.transports.items()}
            await trio.sleep(300)
            after = {node: transport.statistics() for node, transport in sim.transports.items()}
            statistics = [mesh.statistics() for mesh in sim.meshes.values()]
            spans.append(
                {
                    "gossip bytes": sum(after[n].gossip_bytes_sent - before[n].gossip_bytes_sent for n in after),
                    "gossip": sum(after[n].gossip_sent - before[n].gossip_sent for n in after),
                    "calls": sum(after[n].calls_sent - before[n].calls_sent for n in after),
                    "view bytes": sum(s.view.size_bytes for s in statistics),
                    "view nodes": sum(s.view.nodes + s.view.expired for s in statistics),
                    "events waiting": sum(t.events.statistics().current_buffer_used for t in sim.transports.values()),
                    "tasks": len(trio.lowlevel.current_root_task().child_nurseries[0].child_tasks),  # type: ignore[union-attr]
                    "dialling": sum(s.connector.dialling for s in statistics),
                    "topology changes": sum(s.topology_changes for s in statistics),
                }
            )
        second, last = spans[1], spans[-1]
        for name in ("view nodes", "events waiting", "tasks", "dialling", "topology changes"):
            assert last[name] == second[name], (name, spans)
        for name in ("gossip bytes", "gossip", "calls", "view bytes"):
            for span in spans[1:]:
                assert abs(span[name] - second[name]) <= 0.05 * second[name], (name, spans)
        assert second["gossip bytes"] < 3 * 300 * 512, "under half a kilobyte a second and node"
