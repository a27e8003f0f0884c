"""Whole meshes measure their links soon, in both directions, over the better path and within a budget. Virtual time."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
import trio
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from meshinfer.base.ids import NodeId
from meshinfer.config import PROBE_BYTES_PER_HOUR
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.network import SimNetwork, SimTransport
from meshinfer.extras.simulator.phantoms import asymmetric_uplinks, forty_sites
from meshinfer.extras.simulator.probes import SimProbes, Truth
from meshinfer.mesh.announcement import sign
from meshinfer.mesh.gossip import MAX_ANNOUNCED_LINKS, Gossip
from meshinfer.mesh.links.far_links import MAX_WANTED, FarLinks
from meshinfer.mesh.links.probe_plan import BURSTS_SECONDS
from meshinfer.mesh.links.prober import FAILOVER_SECONDS, LinkProber
from meshinfer.mesh.neighbours import most_wanted, wanted
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.view import View
from meshinfer.topology.card import SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.speed import LinkSpeed
from meshinfer.transport.probe_channel import LATENCY_BYTES, MAX_BURST_BYTES
from tests import examples, slow_except
from tests.sim.simulated_mesh import SimulatedMesh, run_simulation

pytestmark = pytest.mark.ci

FAST = LinkSpeed(0.1e-3, 110e6, 40e-6)
SLOW = LinkSpeed(2e-3, 5e6, 40e-6)
A, B = NodeId("n00"), NodeId("n01")


def measure(
    truth: Truth,
    scenario: Callable[[SimulatedMesh, SimProbes], Awaitable[None]],
    network: SimNetwork | None = None,
    own_host: Callable[[NodeId, str], str] | None = None,
) -> None:
    """Run `scenario` with a new mesh whose links have the speeds that `truth` returns."""
    network = network or SimNetwork(random.Random(1))
    probes = SimProbes(truth, network.rng, own_host=own_host or (lambda node, _host: host_of(network, node)))
    run_simulation(network, lambda sim: scenario(sim, probes), probes)


def host_of(network: SimNetwork, node: NodeId) -> str:
    running = network.running(node)
    return running.addresses()[0].rpartition(":")[0] if running else ""


def link(topology: Topology, source: NodeId, target: NodeId) -> Link | None:
    return topology.link_between.get((source, target))


def is_measured(sim: SimulatedMesh, *, bandwidth: bool) -> bool:
    """Whether every node knows the measured links of every pair, in both directions."""
    nodes = set(sim.meshes)
    return all(
        (found := link(mesh.topology(), one, other)) is not None
        and found.channel_rtt_seconds > 0
        and (not bandwidth or found.bandwidth_bytes_per_second > 0)
        for mesh in sim.meshes.values()
        for one in nodes
        for other in nodes - {one}
    )


def near(value: float, truth: float, share: float = 0.35) -> bool:
    """Whether `value` is close enough to `truth`, given noise and smoothing."""
    return (1 - share) * truth <= value <= (1 + share) * truth


@settings(
    max_examples=examples(5),
    deadline=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.explicit, Phase.generate],  # a seed does not shrink
)
@given(st.integers(0, 2**32))
def test_all_links_are_measured_soon_and_known_to_all(seed: int) -> None:
    phantom = asymmetric_uplinks(random.Random(seed))
    names = dict(zip((f"n{index:02}" for index in range(6)), sorted(phantom.by_id), strict=True))

    def truth(source: NodeId, target: NodeId, host: str) -> LinkSpeed | None:
        del host
        return phantom.link(names[source], names[target])

    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        nodes = await sim.gather(6)
        await sim.wait(lambda: is_measured(sim, bandwidth=False), 5)
        await sim.wait(lambda: is_measured(sim, bandwidth=True), 60)
        topology = sim.meshes[A].topology()
        for one in nodes:
            for other in nodes - {one}:
                found, real = link(topology, one, other), truth(one, other, "")
                assert found is not None
                assert real is not None
                assert near(found.bandwidth_bytes_per_second, real.bandwidth_bytes_per_second)
                assert near(found.message_seconds, real.message_seconds)
                assert found.speed is not None

    measure(truth, scenario, SimNetwork(random.Random(seed)))


# --- addresses ------------------------------------------------------------------------------------------

WIFI = {A: "10.9.0.1", B: "10.9.0.2"}
ETHERNET = {A: "10.8.0.1", B: "10.8.0.2"}


class TwoNetworks:
    """Two nodes on one Wi-Fi. An Ethernet cable between them can be plugged in."""

    def __init__(self) -> None:
        self.plugged = False
        self.wifi = SLOW
        self.cable: LinkSpeed | None = FAST

    def truth(self, source: NodeId, target: NodeId, host: str) -> LinkSpeed | None:
        del source, target
        if host in WIFI.values():
            return self.wifi
        return self.cable if self.plugged and host in ETHERNET.values() else None

    def own_host(self, node: NodeId, host: str) -> str:
        return (ETHERNET if host in ETHERNET.values() else WIFI)[node]

    async def both(self, sim: SimulatedMesh) -> None:
        await sim.start("n00", addresses=(f"{WIFI[A]}:7000", f"{ETHERNET[A]}:7000"))
        await sim.start("n01", addresses=(f"{WIFI[B]}:7000", f"{ETHERNET[B]}:7000"))
        await sim.wait(lambda: sim.all_see({A, B}), 5)


def test_both_ends_switch_to_ethernet_and_back() -> None:
    networks = TwoNetworks()

    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        def agree(hosts: dict[NodeId, str]) -> bool:
            return sim.meshes[A].best_host(B) == hosts[B] and sim.meshes[B].best_host(A) == hosts[A]

        await networks.both(sim)
        await sim.wait(lambda: agree(WIFI), 10)
        networks.plugged = True
        await sim.wait(lambda: agree(ETHERNET), 60)
        for one, other in ((A, B), (B, A)):
            await sim.wait(
                lambda one=one, other=other: near(
                    link(sim.meshes[one].topology(), one, other).bandwidth_bytes_per_second,  # pyright: ignore
                    FAST.bandwidth_bytes_per_second,
                ),
                60,
            )
        networks.plugged = False
        await sim.wait(lambda: agree(WIFI), 300)

    measure(networks.truth, scenario, own_host=networks.own_host)


def while_busy(networks: TwoNetworks, scenario: Callable[[SimulatedMesh], Awaitable[None]]) -> None:
    """Run `scenario` while both nodes have sessions."""

    async def whole(sim: SimulatedMesh, _probes: SimProbes) -> None:
        await networks.both(sim)
        await sim.wait(lambda: is_measured(sim, bandwidth=True), 60)
        for index, node in enumerate((A, B)):
            sim.cards[node].update(seats=(SeatReport("i" * 16, 1, "p" * 32, index, "ready", sessions=1),))
        await trio.sleep(40)
        await scenario(sim)

    measure(networks.truth, whole, own_host=networks.own_host)


def uses(sim: SimulatedMesh, hosts: dict[NodeId, str]) -> bool:
    return (sim.meshes[A].best_host(B), sim.meshes[B].best_host(A)) == (hosts[B], hosts[A])


@pytest.mark.parametrize(
    ("before", "after"),
    [(None, FAST), (None, LinkSpeed(2e-3, 100e6, 40e-6)), (LinkSpeed(20e-3, 1e6, 40e-6), FAST)],
    ids=["appears", "appears with the same latency", "improves"],
)
def test_busy_nodes_take_a_better_path_within_30_s(before: LinkSpeed | None, after: LinkSpeed) -> None:
    networks = TwoNetworks()
    networks.plugged, networks.cable = True, before

    async def scenario(sim: SimulatedMesh) -> None:
        assert uses(sim, WIFI)
        networks.cable = after
        await sim.wait(lambda: uses(sim, ETHERNET), 30)

    while_busy(networks, scenario)


def test_similar_paths_do_not_flap_under_load() -> None:
    networks = TwoNetworks()
    networks.plugged, networks.cable = True, SLOW

    async def scenario(sim: SimulatedMesh) -> None:
        hosts = []
        for second in range(180):  # the path in use is up to 40 % slower at times
            rate = SLOW.bandwidth_bytes_per_second * (0.6 if second // 15 % 2 else 1)
            for one, other in ((A, B), (B, A)):
                sim.meshes[one].frame_arrived(other, int(rate), 1.0)
            await trio.sleep(1)
            hosts.append(sim.meshes[A].best_host(B))
        assert sum(one != other for one, other in pairwise(hosts)) <= 1

    while_busy(networks, scenario)


def test_a_loose_cable_is_taken_back_later_each_time() -> None:
    networks = TwoNetworks()
    networks.plugged = True

    async def scenario(sim: SimulatedMesh) -> None:
        connection, waits = sim.network.connection(A, B), []
        assert connection is not None
        for _ in range(4):
            connection.ends.update(ETHERNET)  # as `mesh.paths` moves real connections
            await trio.sleep(3)
            connection.ends.update(WIFI)
            await sim.wait(lambda: uses(sim, WIFI), 2)
            lost_at = trio.current_time()
            await sim.wait(lambda: uses(sim, ETHERNET), 60)
            waits.append(trio.current_time() - lost_at)
        assert waits[0] < 10
        assert all(later > 1.5 * earlier for earlier, later in pairwise(waits))

    while_busy(networks, scenario)


def test_degraded_link_is_logged_once_and_shown(caplog: pytest.LogCaptureFixture) -> None:
    networks = TwoNetworks()

    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        await networks.both(sim)
        await sim.wait(lambda: is_measured(sim, bandwidth=True), 60)
        networks.wifi = LinkSpeed(2e-3, 1e6, 40e-6)
        await sim.wait(lambda: sim.meshes[B].topology().link_between[A, B].degraded, 3 * BURSTS_SECONDS)
        shown = sim.meshes[A].topology().to_json()["nodes"]
        assert shown[A]["links"][B]["degraded"]
        await trio.sleep(600)

    with caplog.at_level(logging.WARNING):
        measure(networks.truth, scenario, own_host=networks.own_host)
    lines = [record for record in caplog.records if "less than half its best" in record.getMessage()]
    assert len(lines) == 2  # one from each end, for its own direction


def test_address_missing_from_the_card_is_not_used() -> None:
    networks = TwoNetworks()

    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        await networks.both(sim)
        await sim.wait(lambda: sim.meshes[A].best_host(B) == WIFI[B], 10)
        await trio.sleep(5)
        # The address that A reports for itself (behind a NAT) is not on its card, so the connection's address is used.
        assert sim.meshes[B].best_host(A) == sim.transports[B].peer_host(A)

    measure(networks.truth, scenario, own_host=lambda _node, _host: "203.0.113.9")


def test_other_end_probes_if_the_deciding_end_cannot_connect() -> None:
    def truth(source: NodeId, target: NodeId, host: str) -> LinkSpeed | None:
        del source, target
        return None if host == "10.0.0.2" else SLOW  # n01 accepts no probes

    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        await sim.gather(2)
        await sim.wait(lambda: is_measured(sim, bandwidth=True), 60)

    measure(truth, scenario)


# --- cost ----------------------------------------------------------------------------------------------


def uniform(speed: LinkSpeed) -> Truth:
    return lambda _source, _target, _host: speed


def test_no_bandwidth_probe_while_a_runner_works_at_either_end() -> None:
    async def scenario(sim: SimulatedMesh, probes: SimProbes) -> None:
        await sim.start("n00")
        busy = SeatReport("i" * 16, 1, "p" * 32, 0, "ready", sessions=1)
        sim.cards[A].update(seats=(busy,))
        await sim.start("n01")
        await sim.start("n02")
        await sim.wait(lambda: is_measured(sim, bandwidth=False), 10)
        await trio.sleep(60)
        for one, other in ((A, B), (B, A)):
            found = link(sim.meshes[B].topology(), one, other)
            assert found is not None
            assert found.bandwidth_bytes_per_second == 0
        free = link(sim.meshes[B].topology(), B, NodeId("n02"))
        assert free is not None
        assert free.bandwidth_bytes_per_second > 0
        sim.cards[A].update(seats=())
        await sim.wait(lambda: is_measured(sim, bandwidth=True), 60)
        del probes

    measure(uniform(FAST), scenario)


def test_no_bandwidth_probe_during_a_failover() -> None:
    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        def has_bandwidth() -> bool:
            return sim.meshes[A].topology().link_between[A, B].bandwidth_bytes_per_second > 0

        await sim.start("n00")
        sim.cards[A].update(seats=(SeatReport("i" * 16, 1, "p" * 32, 0, "ready", sessions=1),))
        await sim.start("n01")
        await sim.start("n02")
        await trio.sleep(60)
        sim.network.kill(NodeId("n02"))
        await sim.wait(lambda: len(sim.meshes[A].topology().nodes) == 2, 30)
        sim.cards[A].update(seats=(SeatReport("i" * 16, 2, "p" * 32, 0, "ready"),))
        await trio.sleep(FAILOVER_SECONDS / 2)
        assert not has_bandwidth()
        await sim.wait(has_bandwidth, 60)

    measure(uniform(FAST), scenario)


@pytest.mark.slow
def test_real_frames_replace_bandwidth_probes() -> None:
    async def scenario(sim: SimulatedMesh, probes: SimProbes) -> None:
        await sim.gather(2)
        await sim.wait(lambda: is_measured(sim, bandwidth=True), 60)
        spent = probes.doors[A].spent_bytes
        for _ in range(900):  # a quarter of an hour of a runner in B that receives from A at 30 MB/s
            sim.meshes[B].frame_arrived(A, 1_500_000, 0.05)
            await trio.sleep(1)
        for mesh in sim.meshes.values():
            found = link(mesh.topology(), A, B)
            assert found is not None
            assert near(found.bandwidth_bytes_per_second, 30e6)
        round_trips = LATENCY_BYTES * (900 / 120 + 10)
        assert probes.doors[A].spent_bytes - spent < round_trips

    measure(uniform(FAST), scenario)


def test_frames_of_unknown_nodes_are_ignored() -> None:
    async def scenario(sim: SimulatedMesh, _probes: SimProbes) -> None:
        await sim.gather(2)
        sim.meshes[A].frame_arrived(NodeId("unknown"), 1_000_000, 0.1)
        sim.meshes[A].frame_arrived(B, 1_000_000, 0.0)
        assert sim.meshes[A].best_host(NodeId("unknown")) is None

    measure(uniform(FAST), scenario)


class Probers:
    """Link probers on one network without the rest of the mesh, which would make hours of virtual time too slow.

    Cards and links reach all nodes within five seconds, as by gossip.
    """

    def __init__(self, network: SimNetwork, probes: SimProbes, nursery: trio.Nursery) -> None:
        self.network, self.probes, self._nursery = network, probes, nursery
        self.transports: dict[NodeId, SimTransport] = {}
        self.cards: dict[NodeId, OwnCard] = {}
        self.probers: dict[NodeId, LinkProber] = {}
        self.far: dict[NodeId, FarLinks] = {}
        self._gossip = (float("-inf"), Topology((), ()))

    def topology(self) -> Topology:
        at, topology = self._gossip
        if trio.current_time() - at >= 5:
            topology = self.now()
            self._gossip = (trio.current_time(), topology)
        return topology

    def now(self) -> Topology:
        links = [
            link
            for node, prober in self.probers.items()
            for link in prober.with_figures(Link(node, peer, 1e-3) for peer in self.transports[node].peers())
        ]
        return Topology.of([own.card for own in self.cards.values()], links)

    def spent(self) -> dict[NodeId, int]:
        return {node: door.spent_bytes for node, door in self.probes.doors.items()}

    async def gather(self, count: int, home: Path) -> None:
        """`count` nodes, each connected to those that it wants."""
        for index in range(count):
            transport = self.network.add(f"n{index:02}")
            await self._nursery.start(transport.run)
            self.transports[transport.node_id] = transport
            card = node_card(transport.node_id, addresses=transport.addresses())
            self.cards[transport.node_id] = OwnCard(card, home)
        for node, transport in self.transports.items():
            for other in wanted(node, self.transports.keys(), (), ()).neighbours:
                await transport.dial(self.transports[other].addresses()[0], None, 1)
            self.probers[node] = LinkProber(
                transport,
                self.probes.of(node),
                self.cards[node],
                topology=self.topology,
                members=transport.peers,
                ping_seconds=lambda _node: 0.0,
                on_change=lambda: None,
                on_drift=lambda: None,
                bytes_per_hour=PROBE_BYTES_PER_HOUR,
                rng=self.network.rng,
            )
            self.far[node] = FarLinks(
                transport,
                topology=self.topology,
                dial=partial(self._dial, transport),
                on_more_to_tell=lambda: None,
            )
        for node, prober in self.probers.items():
            self._nursery.start_soon(prober.run)
            self._nursery.start_soon(self.far[node].run)

    def _dial(self, transport: SimTransport, node: NodeId) -> None:
        self._nursery.start_soon(transport.dial, self.transports[node].addresses()[0], node, 1.0)


def probe_alone(truth: Truth, count: int, scenario: Callable[[Probers], Awaitable[None]], home: Path) -> None:
    network = SimNetwork(random.Random(3))
    probes = SimProbes(truth, network.rng, own_host=lambda node, _host: host_of(network, node))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            alone = Probers(network, probes, nursery)
            await alone.gather(count, home)
            await scenario(alone)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("count", slow_except([2, 4], [2]))
def test_probing_stays_within_its_hourly_budget(count: int, tmp_path: Path) -> None:
    hourly: list[int] = []

    async def scenario(alone: Probers) -> None:
        for _ in range(2):
            before = alone.spent()
            await trio.sleep(3600)
            hourly.extend(spent - before[node] for node, spent in alone.spent().items())
        assert all(prober.statistics().measured == count - 1 for prober in alone.probers.values())

    probe_alone(uniform(FAST), count, scenario, tmp_path)
    # A probe may be running when an hour ends.
    assert max(hourly) <= PROBE_BYTES_PER_HOUR + 2 * MAX_BURST_BYTES
    assert min(hourly) > 0


# --- large meshes ----------------------------------------------------------------------------------------


def sites(count: int) -> Callable[[NodeId, NodeId], LinkSpeed]:
    """The true links of `count` nodes in forty sites."""
    phantom = forty_sites(random.Random(11), count)
    names = dict(zip((NodeId(f"n{index:02}") for index in range(count)), sorted(phantom.by_id), strict=True))
    return lambda one, other: phantom.link(names[one], names[other])


def test_distant_links_are_estimated_and_measured_on_request(tmp_path: Path) -> None:
    real = sites(28)
    off: list[float] = []

    async def scenario(alone: Probers) -> None:
        await trio.sleep(40)
        topology, nodes = alone.now(), sorted(alone.cards)
        far = [
            (one, other)
            for one in nodes
            for other in nodes
            if one != other and not {(one, other), (other, one)} & topology.link_between.keys()
        ]
        assert len(far) > 200
        for one, other in far:
            estimate = topology.link_or_estimate(one, other)
            assert estimate is not None
            assert estimate.estimated
            round_trip = real(one, other).latency_seconds + real(other, one).latency_seconds
            off.append(abs(estimate.rtt_seconds - round_trip) / round_trip)

        own = nodes[0]
        pairs = [pair for pair in far if own not in pair][:2] + [pair for pair in far if pair[0] == own][:2]
        alone.far[own].want(pairs)
        await trio.sleep(15)
        for source, target in (*pairs, *((target, source) for source, target in pairs)):
            link = alone.now().link_between.get((source, target))
            assert link is not None
            assert not link.estimated
            assert link.channel_rtt_seconds > 0
            assert target in alone.far[source].asked_for(), "requested links are announced first"
        for links in alone.far.values():
            links.want(far)
        await trio.sleep(5)
        # The neighbours that a node chooses itself, and those that others request of it.
        assert max(len(transport.peers()) for transport in alone.transports.values()) <= 32 + 16

    probe_alone(lambda one, other, _host: real(one, other), 28, scenario, tmp_path)
    off.sort()
    assert off[len(off) // 2] < 0.35


async def test_links_requested_by_planners_are_announced_first(autojump_clock, tmp_path: Path) -> None:
    network = SimNetwork(random.Random(1))
    transport = network.add("n000")
    others = [NodeId(f"n{index:03}") for index in range(1, 1 + 2 * MAX_ANNOUNCED_LINKS)]
    asked_for = set(others) - most_wanted(transport.node_id, others, len(others) - MAX_WANTED)  # the least wanted
    card = OwnCard(node_card(transport.node_id), tmp_path)
    view = View(sign(card.card, (), transport.sign))
    gossip = Gossip(
        transport,
        card,
        view,
        links=lambda: tuple(Link(transport.node_id, other, 1e-3) for other in others),
        asked_for=lambda: asked_for,
        suspects=tuple,
        neighbours=tuple,
        on_merge=lambda _heard, _result: None,
        rng=network.rng,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(transport.run)
        await gossip.publish()
        nursery.cancel_scope.cancel()
    announced = {link.target for link in view.own.links}
    assert len(announced) == MAX_ANNOUNCED_LINKS
    assert asked_for <= announced


@pytest.mark.slow
def test_probing_cost_of_a_node_does_not_grow_with_the_mesh(tmp_path: Path) -> None:
    spent: dict[int, float] = {}

    async def scenario(alone: Probers) -> None:
        await trio.sleep(30)
        spent[len(alone.cards)] = sum(alone.spent().values()) / len(alone.cards)

    for count in (20, 40):
        probe_alone(uniform(FAST), count, scenario, tmp_path)
    assert spent[40] < 1.3 * spent[20]
