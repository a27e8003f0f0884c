"""Agents discover each other, notice lost nodes, and agree again after a partition. Virtual time.

Some are Hypothesis tests with one example per seed. Hypothesis seeds trio's scheduler, so a failure can be reproduced.
"""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import BadInput, PeerLost
from meshinfer.base.ids import InstanceId, NodeId, PlacementId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.mesh.announcement import SETTLE_SECONDS, sign
from meshinfer.mesh.dial_plan import OLD_AFTER_SECONDS, OLD_WAIT_SECONDS
from meshinfer.mesh.mesh import Mesh
from meshinfer.topology.card import SeatReport
from meshinfer.wire.codec import encode
from tests import slow_except
from tests.sim.simulated_mesh import SimulatedMesh, run_simulation, simulated_mesh, simulation

pytestmark = pytest.mark.ci

NOTICE_SECONDS = 3.0
"""Time after which a lost node is in no topology any more, if it used to answer quickly."""
TWO_PERIODS_SECONDS = 4.0


@pytest.mark.parametrize("count", slow_except([3, 8, 30], [3, 8]))
def test_all_nodes_discover_each_other_through_one_contact(count: int) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(count)
        digests = set()
        await trio.sleep(3)
        for mesh in sim.meshes.values():
            digests.add(mesh.topology().digest)
            assert len(mesh.members()) == count - 1
        assert sim.all_see(everyone)
        assert len(digests) == 1, "all nodes of an idle mesh derive the same topology"

    run_simulation(SimNetwork(latency_seconds=0.002), scenario)


@simulation(12)
@given(
    seed=st.integers(0, 2**32),
    count=st.sampled_from([3, 5, 8]),
    loss=st.sampled_from([0.0, 0.1]),
    latency=st.floats(0.0001, 0.05),
    how=st.sampled_from(["kill", "stop"]),
)
def test_lost_node_leaves_every_topology_and_can_return(
    seed: int, count: int, loss: float, latency: float, how: str
) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(count)
        # Vary the moment relative to the ping intervals.
        await trio.sleep(random.Random(seed).uniform(0, 3))
        victim = sorted(everyone)[seed % count]
        before = sim.cards[victim].card.incarnation
        address = sim.transports[victim].addresses()[0]
        getattr(sim.network, how)(victim)
        rest = everyone - {victim}
        await sim.wait(lambda: sim.all_see(rest, by=rest), NOTICE_SECONDS)
        if how == "stop":
            sim.network.resume(victim)
        else:
            await sim.start(victim, seeds=(), address=address)  # the others are in its address book
            assert sim.cards[victim].card.incarnation > before
        await sim.wait(lambda: sim.all_see(everyone), 2 * TWO_PERIODS_SECONDS)

    run_simulation(SimNetwork(random.Random(seed), latency, loss), scenario)


@simulation(2)
@given(seed=st.integers(0, 2**32), how=st.sampled_from(["kill", "stop"]))
@pytest.mark.slow
def test_lost_node_leaves_every_topology_in_a_large_mesh(seed: int, how: str) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(20, apart_seconds=0.2)
        victim = sorted(everyone)[seed % 20]
        getattr(sim.network, how)(victim)
        rest = everyone - {victim}
        await sim.wait(lambda: sim.all_see(rest, by=rest), NOTICE_SECONDS)

    run_simulation(SimNetwork(random.Random(seed), 0.002), scenario)


@simulation(8)
@given(seed=st.integers(0, 2**32), cut_at=st.integers(1, 5), cut_seconds=st.floats(1, 40), breaks=st.booleans())
def test_views_converge_within_two_periods_after_a_partition(
    seed: int, cut_at: int, cut_seconds: float, breaks: bool
) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        everyone = await sim.gather(6)
        nodes = sorted(everyone)
        left, right = set(nodes[:cut_at]), set(nodes[cut_at:])
        sim.network.cut(left, right)
        if breaks:  # the transport has closed the silent connections
            for one in left:
                for other in right:
                    sim.network.disconnect(one, other)
        await trio.sleep(cut_seconds)
        if cut_seconds > NOTICE_SECONDS:
            assert sim.all_see(left, by=left)
            assert sim.all_see(right, by=right)
        for node in nodes:
            sim.cards[node].update(name=f"{node} after")
        sim.network.heal()

        def converged() -> bool:
            return sim.all_see(everyone) and all(
                card.name.endswith("after") for mesh in sim.meshes.values() for card in mesh.topology().nodes
            )

        await sim.wait(converged, TWO_PERIODS_SECONDS)

    run_simulation(SimNetwork(random.Random(seed), 0.002), scenario)


async def test_replacing_a_connection_does_not_change_the_topology(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        everyone = await sim.gather(3)
        one, other, _ = sorted(everyone)
        await trio.sleep(3)
        watches = {node: sim.meshes[node].changes() for node in everyone}
        for _ in range(5):
            sim.network.disconnect(one, other)
            for _ in range(50):
                await trio.sleep(0.02)
                assert sim.all_see(everyone)
        for watch in watches.values():
            with trio.move_on_after(0) as scope:
                await watch.changed()
            assert scope.cancelled_caught, "no watch may fire"


async def test_common_neighbour_connects_two_nodes_that_cannot_reach_each_other(autojump_clock, tmp_path: Path) -> None:
    network = SimNetwork()
    async with simulated_mesh(tmp_path, network) as sim:
        everyone = await sim.gather(3)
        bridge, one, other = sorted(everyone)
        network.cut([one], [other])
        await trio.sleep(20)
        assert sim.all_see(everyone)
        assert {link.target for link in sim.meshes[one].topology().links if link.source == one} == {bridge}


async def test_one_way_partition_does_not_cause_flapping(autojump_clock, tmp_path: Path) -> None:
    network = SimNetwork()
    async with simulated_mesh(tmp_path, network) as sim:
        everyone = await sim.gather(4)
        one, other, *_ = sorted(everyone)
        network.cut([one], [other], one_way=True)
        await trio.sleep(10)
        assert sim.all_see(everyone), "the others reach both"
        counts = {node: mesh.statistics().topology_changes for node, mesh in sim.meshes.items()}
        await trio.sleep(60)
        assert counts == {node: mesh.statistics().topology_changes for node, mesh in sim.meshes.items()}
        network.heal()
        await trio.sleep(5)
        assert (one, other) in sim.meshes[one].topology().link_between


async def test_invalid_seed_address_is_refused_at_once(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        with pytest.raises(BadInput, match="host:port"):
            await sim.start("n0", seeds=("laptop",))


async def test_unanswered_seed_address_is_logged_once(
    autojump_clock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with simulated_mesh(tmp_path) as sim:
        await sim.start("n0", seeds=("203.0.113.9:52416",))
        await trio.sleep(60)
    lines = [record.getMessage() for record in caplog.records if "--peer" in record.getMessage()]
    assert len(lines) == 1
    assert "203.0.113.9:52416" in lines[0]


async def test_a_long_unanswered_seed_is_dialled_at_once_in_a_new_network(
    autojump_clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with simulated_mesh(tmp_path) as sim:
        await sim.start("n0", seeds=("203.0.113.9:52416",))
        await trio.sleep(2 * OLD_AFTER_SECONDS)
        (transport,) = sim.transports.values()
        dials: list[str] = []

        async def dial(address: str, *_: object) -> None:
            dials.append(address)
            raise PeerLost("nobody answers")

        monkeypatch.setattr(transport, "dial", dial)
        while not dials:  # noqa: ASYNC110 - the next attempt is then a minute away
            await trio.sleep(1)
        monkeypatch.setattr(transport, "addresses", lambda: ("203.0.113.1:52416",))
        await trio.sleep(OLD_WAIT_SECONDS / 4)
        assert len(dials) > 1


async def test_leaving_node_is_removed_at_once_and_listed_as_left(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        everyone = await sim.gather(3)
        first, second, third = sorted(everyone)
        await sim.meshes[second].leave()
        await sim.wait(lambda: sim.all_see({first, third}, by={first, third}), 0.1)
        sim.network.kill(second)
        await trio.sleep(1)
        (report,) = [report for report in sim.meshes[first].members() if report.node_id == second]
        assert report.state == "left"
        await sim.start(second)
        await sim.wait(lambda: sim.all_see(everyone), 2)


async def test_changed_card_wakes_every_watch_once(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, _, third = sorted(await sim.gather(3))
        await trio.sleep(3)
        fast, slow = sim.meshes[third].changes(), sim.meshes[third].changes()
        for count in range(10):
            sim.cards[first].update(memory_promised_bytes=count + 1)
        with trio.fail_after(0.2):
            await fast.changed()
        await trio.sleep(1)
        with trio.fail_after(0.2):
            await slow.changed()
        for watch in (fast, slow):
            with trio.move_on_after(1) as scope:
                await watch.changed()
            assert scope.cancelled_caught
        card = sim.meshes[third].topology().by_id[first]
        assert card.memory_promised_bytes == 10


async def test_idle_node_gossips_at_a_low_constant_rate(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        await sim.gather(8)
        await trio.sleep(2 * SETTLE_SECONDS)
        before = {node: transport.statistics() for node, transport in sim.transports.items()}
        await trio.sleep(100)
        for node, transport in sim.transports.items():
            sent = transport.statistics().gossip_sent - before[node].gossip_sent
            assert 23 <= sent <= 27, "one every four seconds"
            assert transport.statistics().gossip_bytes_sent - before[node].gossip_bytes_sent < sent * 4096


async def test_nodes_gossip_more_often_for_a_while_after_a_membership_change(autojump_clock, tmp_path: Path) -> None:
    """The node concerned decides by what the others announce after the change."""
    async with simulated_mesh(tmp_path) as sim:
        first, *others = sorted(await sim.gather(5))
        await trio.sleep(2 * SETTLE_SECONDS)
        sim.network.kill(first)
        await sim.wait(lambda: sim.all_see({*others}), 3)
        before = {node: sim.transports[node].statistics().gossip_sent for node in others}
        await trio.sleep(SETTLE_SECONDS - 1)
        for node in others:
            assert sim.transports[node].statistics().gossip_sent - before[node] >= 5


async def test_node_that_changes_constantly_is_limited_to_two_announcements_a_second(
    autojump_clock, tmp_path: Path
) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, second = sorted(await sim.gather(2))
        await trio.sleep(10)
        before = sim.transports[first].statistics().gossip_sent
        for count in range(1000):
            sim.cards[first].update(memory_promised_bytes=count)
            await trio.sleep(0.01)
        assert sim.transports[first].statistics().gossip_sent - before < 35
        await trio.sleep(1)
        card = sim.meshes[second].topology().by_id[first]
        assert card.memory_promised_bytes == 999


@pytest.mark.slow
async def test_failed_seat_is_announced_at_once_in_a_large_mesh(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, second = sorted(await sim.gather(2))
        for index in range(160):
            far = NodeId(f"far{index:03}")
            heard = sign(node_card(far), (), lambda payload, far=far: sim.network.seal(far, payload))
            sim.transports[first].expect_gossip(far, encode(heard.signed), 0)
        await trio.sleep(1)
        assert sim.meshes[first].statistics().view.nodes == 162

        seat = SeatReport(InstanceId("1"), 1, PlacementId("p"), 0, "ready")
        card, transport = sim.cards[first], sim.transports[first]
        card.update(seats=(seat,))
        await trio.sleep(1)
        before = transport.statistics().gossip_sent
        for tick in range(30):  # one minute in which only counters of the runner change
            card.update(seats=(replace(seat, sessions=tick % 7, step_seconds=0.01 * (tick + 1)),))
            await trio.sleep(2)
        assert transport.statistics().gossip_sent - before < 10, "counters wait for the next announcement"
        for tick in range(10):  # unimportant changes, until the rate limit delays them
            card.update(memory_usable_bytes=tick + 1)
            await trio.sleep(1)
        card.update(seats=(replace(seat, state="failed"),))

        def is_known() -> bool:
            return [s.state for s in sim.meshes[second].topology().by_id[first].seats] == ["failed"]

        await sim.wait(is_known, 1.0)


async def test_mesh_works_if_all_gossip_is_lost(autojump_clock, tmp_path: Path) -> None:
    network = SimNetwork(gossip_loss=1.0)
    async with simulated_mesh(tmp_path, network) as sim:
        for index in range(4):
            await sim.start(f"n{index}")
        everyone = set(sim.meshes)
        await sim.wait(lambda: sim.all_see(everyone), 40)
        await trio.sleep(60)
        assert sim.all_see(everyone)


async def test_forged_and_malformed_announcements_are_refused(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        everyone = await sim.gather(3)
        first, second, third = sorted(everyone)
        faulty = sim.transports[third]
        await trio.sleep(3)
        real = sim.meshes[first].topology().by_id[second]
        # Another node's card, signed with the wrong key, under either node's name.
        stolen = replace(real, version=real.version + 100, name="stolen")
        forged = sign(stolen, (), faulty.sign)
        await faulty.publish(encode(forged.signed))
        await faulty.publish(encode(replace(forged.signed, author=third)))
        rng = random.Random(7)
        for _ in range(200):
            await faulty.publish(rng.randbytes(rng.randrange(1, 400)))
        # Its own card, with a number that is not finite.
        own = sim.cards[third].card
        await faulty.publish(
            encode(sign(replace(own, version=own.version + 50, load=float("inf")), (), faulty.sign).signed)
        )
        await trio.sleep(5)
        assert sim.all_see(everyone)
        assert sim.meshes[first].topology().by_id[second].name != "stolen"
        assert sim.meshes[first].statistics().gossip.refused >= 203


async def test_malformed_answer_to_a_pull_is_ignored(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first = await sim.start("n0")
        faulty = sim.network.add("faulty")

        async def garbage(caller: NodeId, payload: bytes) -> bytes:
            return b"\xff" * 1000

        faulty.serve("view", garbage)
        faulty.serve("ping", garbage)
        async with trio.open_nursery() as nursery:
            await nursery.start(faulty.run)
            await faulty.dial(sim.transports[NodeId("n0")].addresses()[0], NodeId("n0"), 1)
            await trio.sleep(10)
            assert {card.node_id for card in first.topology().nodes} == {"n0"}
            assert first.statistics().gossip.pulls_failed >= 1
            nursery.cancel_scope.cancel()


async def test_restored_home_continues_above_its_last_incarnation(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, second, third = sorted(await sim.gather(3))
        for _ in range(3):  # several starts, each with a higher incarnation
            sim.network.kill(second)
            await trio.sleep(1)
            await sim.start(second)
            await trio.sleep(3)
        seen = sim.cards[second].card.incarnation
        assert seen == 4
        sim.network.kill(second)
        await trio.sleep(1)
        (tmp_path / second / "incarnation").write_text("1\n")
        await sim.start(second)
        await sim.wait(lambda: sim.all_see({first, second, third}), 5)
        assert sim.cards[second].card.incarnation == seen + 1


async def test_number_of_neighbours_is_bounded_in_a_large_mesh(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        await sim.gather(16)
        late = [await sim.start(f"late{index}") for index in range(8)]
        everyone = set(sim.meshes)
        await sim.wait(lambda: sim.all_see(everyone), 10)
        await trio.sleep(1)
        assert isinstance(late[-1], Mesh)
        degree = {node: len(transport.peers()) for node, transport in sim.transports.items()}
        assert min(degree.values()) >= 8
        assert degree[late[-1].node_id] < 20, degree


async def test_call_in_a_large_mesh_connects_first(autojump_clock, tmp_path: Path) -> None:
    async def echo(_caller: NodeId, payload: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return payload

    network = SimNetwork()
    async with simulated_mesh(tmp_path, network) as sim:
        await sim.gather(16)
        late = [await sim.start(f"late{index}") for index in range(4)][-1]
        everyone = set(sim.meshes)
        await sim.wait(lambda: sim.all_see(everyone), 10)
        await trio.sleep(1)
        transport = sim.transports[late.node_id]
        far, gone, *_ = sorted(everyone - transport.peers() - {late.node_id})
        sim.transports[far].serve("echo/1", echo)
        answers: list[bytes] = []

        async def call() -> None:
            answers.append(await late.call(far, "echo/1", b"hello", 1.0))

        async with trio.open_nursery() as nursery:  # the second call waits for the dial of the first
            nursery.start_soon(call)
            nursery.start_soon(call)
        assert answers == [b"hello"] * 2
        network.kill(gone)
        assert gone in late.topology().by_id
        with pytest.raises(PeerLost, match="not connected"):
            await late.call(gone, "echo/1", b"hello", 1.0)


async def test_cancelled_meshes_close_all_connections(autojump_clock, tmp_path: Path) -> None:
    network = SimNetwork()
    async with simulated_mesh(tmp_path, network) as sim:
        everyone = await sim.gather(3)
        for node in sorted(everyone):
            network.kill(node)
        await sim.wait(lambda: not sim.meshes, 1)
        assert all(not transport.peers() for transport in sim.transports.values())


def test_card_of_the_test_helper_is_valid() -> None:
    assert node_card("n0").node_id == "n0"
