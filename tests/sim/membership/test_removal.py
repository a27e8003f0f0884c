"""Removals change the mesh key: with members that are away, in a split mesh, and across crashes. All times are virtual."""

from __future__ import annotations

import random
import shutil
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED
from meshinfer.transport.mesh_key import MeshKey, key_of, store_roster
from meshinfer.wire.codec import PROTOCOL_VERSION, encode
from meshinfer.wire.messages import VIEW_DIGESTS
from meshinfer.wire.roster import ROSTER, RosterEntry
from meshinfer.wire.warning_topics import WarningTopic
from tests.rotation import rotating_seeds
from tests.sim.failover.test_leaving import place_on

pytestmark = pytest.mark.ci

FIRST_CODE = "asleep-stood-surface-apache-cane-robotics"


@pytest.fixture(autouse=True)
def without_scrypt(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(MeshKey, "from_join_code", lambda code: MeshKey(code.reveal().encode()))
    key_of.cache_clear()
    yield
    key_of.cache_clear()


@asynccontextmanager
async def mesh_of(count: int, seed: int = 1) -> AsyncGenerator[Cluster]:
    cluster = Cluster(random.Random(seed), memory_bytes=NODE_BYTES, speed=SPEED, join_code=FIRST_CODE)
    async with cluster.running(count):
        await trio.sleep(6)  # until the address books are stored
        yield cluster
    assert cluster.network.failures == []


def ids(nodes: Sequence[SimNode]) -> list[str]:
    return [node.node_id for node in nodes]


async def remove(through: SimNode, node: SimNode) -> frozenset[str]:
    await through.services.pausing.ask_to_hand_over(node.node_id)
    return await through.roster.remove([node.node_id])


async def start_with(cluster: Cluster, name: str, code: str, near: SimNode) -> SimNode:
    cluster.join_code = code
    node = await cluster.start(name, cluster.nodes[0].home.with_name(name))
    cluster.join_code = FIRST_CODE
    node.mesh.invite(near.transport.addresses())
    return node


async def assert_one_mesh(cluster: Cluster, members: Sequence[SimNode], outside: Sequence[SimNode]) -> None:
    """The members have one code, which no other node has ever had, and they stay apart from those."""
    await cluster.settle(members, 90)
    await trio.sleep(20)
    (code,) = {node.roster.roster.code for node in members}
    assert all(code not in node.roster.roster.codes for node in outside)
    for node in members:
        assert node.sees() == node.roster.roster.member_ids == {*ids(members)}
        assert node.transport.peers() <= {*ids(members)}


async def test_a_response_outlasts_the_removal_of_its_node(autojump_clock) -> None:
    async with mesh_of(5) as cluster, trio.open_nursery() as nursery:
        origin, first, removed, last, spare = cluster.nodes
        cluster.fabric.speed = replace(SPEED, step_seconds=5 * SPEED.step_seconds)  # a long response of few tokens
        await place_on(cluster, origin, (first, removed, last))

        async def hand_over_and_remove() -> None:
            await origin.services.pausing.ask_to_hand_over(removed.node_id)
            (instance,) = origin.instances()
            assert (instance.state, removed.node_id in instance.placement.node_ids) == ("ready", False)
            await origin.roster.remove([removed.node_id])

        def on_token(index: int) -> None:
            if index == 5:
                nursery.start_soon(hand_over_and_remove)

        assert await cluster.ask(origin, cluster.request((5,), 70), on_token) == exact_answer((5,), 7, 70)
        await assert_one_mesh(cluster, (origin, first, last, spare), [removed])
        assert all(each.node_id != removed.node_id for each in origin.mesh.members())
        assert removed.block_store.size_bytes == 0
        assert not removed.services.this_node.is_draining, "it serves its owner alone"


async def test_a_laptop_of_another_protocol_is_away_until_its_update_applies_a_removal(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        first, waiting, removed = cluster.nodes
        cluster.keeps_addresses = True  # in place of discovery
        cluster.kill(first)
        cluster.network.protocols[first.node_id] = PROTOCOL_VERSION + 1
        first = await cluster.restart(first)
        await cluster.until(lambda: waiting.node_id in first.roster.of_other_protocols)
        await remove(first, removed)
        await trio.sleep(30)
        assert (first.sees(), waiting.sees()) == ({first.node_id}, {waiting.node_id, removed.node_id})
        assert waiting.roster.of_other_protocols == {first.node_id}
        assert not any(each.services.this_node.own_card().warning for each in (first, waiting))

        cluster.kill(waiting)
        cluster.network.protocols[waiting.node_id] = PROTOCOL_VERSION + 1
        waiting = await cluster.restart(waiting)
        await assert_one_mesh(cluster, (first, waiting), [removed])
        assert not first.roster.of_other_protocols | waiting.roster.of_other_protocols


async def test_a_member_catches_up_with_a_laptop_that_joined_during_its_absence(autojump_clock) -> None:
    async with mesh_of(4) as cluster:
        first, away, *removed = cluster.nodes
        cluster.kill(away)
        await remove(first, removed[0])
        new = await start_with(cluster, "new", first.roster.roster.code, first)
        await cluster.settle([first, removed[1], new])
        await remove(new, removed[1])
        cluster.kill(first)
        away = await cluster.restart(away)
        away.mesh.invite(new.transport.addresses())
        await cluster.settle([away, new])
        await assert_one_mesh(cluster, [await cluster.restart(first), away, new], removed)


async def test_a_new_identity_that_a_stale_member_has_admitted_stays_out(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        first, stale, removed = cluster.nodes
        cluster.network.cut([first.node_id], [*ids(cluster.nodes[1:]), "disguised"])
        await first.roster.remove([removed.node_id])
        disguised = await start_with(cluster, "disguised", FIRST_CODE, stale)
        await cluster.settle([stale, removed, disguised])
        cluster.network.heal()
        await assert_one_mesh(cluster, [first, stale], [removed, disguised])


@pytest.mark.parametrize("further_removals", [(), ("unknown",)])
@pytest.mark.parametrize("keeps_code", [True, False])
async def test_a_removed_node_gains_nothing_by_a_roster_on_a_stale_member(
    further_removals: tuple[str, ...], keeps_code: bool, autojump_clock
) -> None:
    async with mesh_of(3) as cluster:
        first, stale, removed = cluster.nodes
        cluster.network.cut([first.node_id], ids(cluster.nodes[1:]))
        await first.roster.remove([removed.node_id])
        forged = removed.roster.roster.without([removed.node_id, *further_removals]).with_members(
            [RosterEntry(removed.node_id)]
        )
        forged = replace(forged, code=FIRST_CODE if keeps_code else "zzz", author=removed.node_id)
        forged = replace(forged, signature=removed.transport.sign(forged.statement))
        await removed.transport.call(stale.node_id, ROSTER, encode(forged), 5)
        await trio.sleep(10)
        cluster.network.heal()
        await assert_one_mesh(cluster, [first, stale], [removed])


async def test_a_stale_member_gets_no_reply_before_it_has_dropped_the_removed_node(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        first, stale, removed = cluster.nodes
        cluster.network.cut([first.node_id], ids(cluster.nodes[1:]))
        await first.roster.remove([removed.node_id])
        await trio.sleep(10)
        cluster.network.heal()
        await stale.transport.dial(first.transport.addresses()[0], first.node_id, 5)
        await stale.transport.call(first.node_id, VIEW_DIGESTS, b"", 5)
        assert first.transport.keyring.stale == {}
        assert removed.node_id not in stale.transport.peers()
        await cluster.until(lambda: removed.services.this_node.own_card().warning_topic == WarningTopic.REMOVED)


async def test_a_roster_in_anothers_name_is_refused(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        first, second, third = cluster.nodes
        forged = replace(third.roster.roster.without([second.node_id]), code="forged", author=first.node_id)
        forged = replace(forged, signature=third.transport.sign(forged.statement))
        with pytest.raises(MeshinferError, match="signature"):
            await third.transport.call(first.node_id, ROSTER, encode(forged), 5)
        await assert_one_mesh(cluster, cluster.nodes, [])


@pytest.mark.parametrize("seed", rotating_seeds(range(12)))
@pytest.mark.parametrize("across", [False, True], ids=["each in its own half", "each in the other half"])
async def test_removals_in_both_halves_end_in_one_mesh_without_both(seed: int, across: bool, autojump_clock) -> None:
    async with mesh_of(6, seed) as cluster:
        nodes = random.Random(seed).sample(cluster.nodes, 6)
        left, right = nodes[:3], nodes[3:]
        cluster.network.cut(ids(left), ids(right))
        await cluster.settle(left)
        await remove(left[0], (right if across else left)[2])
        await remove(right[0], (left if across else right)[2])
        cluster.network.heal()
        if seed % 2:  # first each removed node meets the half that still has it, and takes its code
            cluster.network.cut(ids(left[:2]), ids(right[:2]))
            await trio.sleep(20)
            cluster.network.heal()
        await assert_one_mesh(cluster, [*left[:2], *right[:2]], [left[2], right[2]])


async def test_the_same_removal_in_both_halves_needs_no_third_code(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        left, right, removed = cluster.nodes
        cluster.kill(removed)
        cluster.network.cut([left.node_id], [right.node_id])
        for node in (left, right):
            await remove(node, removed)
        codes = {left.roster.roster.code, right.roster.roster.code}
        cluster.network.heal()
        await assert_one_mesh(cluster, [left, right], [removed])
        assert left.roster.roster.code in codes


@pytest.mark.parametrize("victim", [0, 1], ids=["the remover", "another member"])
@pytest.mark.parametrize("is_stored", [False, True], ids=["before its write", "after its write"])
async def test_a_crash_during_the_change_locks_no_member_out(
    victim: int, is_stored: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock
) -> None:
    async with mesh_of(4) as cluster:
        *members, removed = cluster.nodes
        crashing = members[victim]

        def store(home, roster) -> None:
            if home != crashing.home or is_stored:
                store_roster(home, roster)
            if home == crashing.home:
                cluster.kill(crashing)

        with monkeypatch.context() as patch:
            patch.setattr("meshinfer.mesh.roster_keeper.store_roster", store)
            members[0].nursery.start_soon(members[0].roster.remove, [removed.node_id])
            await crashing.ended.wait()
        await trio.sleep(10)
        members[victim] = await cluster.restart(crashing)
        if victim == 0 and not is_stored:  # nothing has changed
            await assert_one_mesh(cluster, [*members, removed], [])
        else:
            await assert_one_mesh(cluster, members, [removed])


async def test_a_removal_that_cannot_be_stored_changes_nothing(autojump_clock) -> None:
    async with mesh_of(2) as cluster:
        first, second = cluster.nodes
        (first.home / "roster.json").unlink()
        (first.home / "roster.json" / "in the way").mkdir(parents=True)
        with pytest.raises(BadInput, match="cannot be written"):
            await first.roster.remove([second.node_id])
        await assert_one_mesh(cluster, cluster.nodes, [])


async def test_a_removed_identity_is_refused_with_the_new_code_too(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        first, second, removed = cluster.nodes
        cluster.kill(removed)
        await remove(first, removed)
        back, spent = await start_with(cluster, removed.name, first.roster.roster.code, first), trio.Event()
        back.transport.keyring.on_spent_identity = spent.set
        await cluster.until(spent.is_set)
        await assert_one_mesh(cluster, [first, second], [])


async def test_a_laptop_that_knows_of_its_removal_removes_nobody(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        ada, ben, cleo = cluster.nodes
        cluster.kill(cleo)
        await remove(ada, ben)
        await trio.sleep(10)
        cluster.kill(ada)
        cluster.kill(ben)
        ben, cleo = await cluster.restart(ben), await cluster.restart(cleo)
        with pytest.raises(Refused, match="was removed"):
            await ben.roster.remove([ada.node_id])
        ada = await cluster.restart(ada)
        ada.mesh.invite(cleo.transport.addresses())
        await assert_one_mesh(cluster, [ada, cleo], [ben])
        assert ben.services.this_node.own_card().warning_topic == WarningTopic.REMOVED


async def test_a_removal_by_a_removed_laptop_marks_no_member(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        ada, ben, cleo = cluster.nodes
        cluster.network.cut([ada.node_id], ids([ben, cleo]))
        await ada.roster.remove([ben.node_id])
        await ben.roster.remove([cleo.node_id])
        await cluster.until(lambda: cleo.roster.is_outcast)
        cluster.network.heal()
        await assert_one_mesh(cluster, [ada, cleo], [ben])
        assert not cleo.roster.is_outcast


async def returned_in_the_last_release(cluster: Cluster, ada: SimNode, ben: SimNode) -> list[SimNode]:
    """Both, restarted with the roster that release 0.3.0 stored after ben's removal and return."""
    cluster.kill(ben)
    await remove(ada, ben)
    cluster.kill(ada)
    for node in (ada, ben):
        store_roster(node.home, ada.roster.roster.with_members([RosterEntry(ben.node_id)]))
    return [await cluster.restart(ada), await cluster.restart(ben)]


async def test_a_returned_member_stays_but_its_lost_twin_is_refused(autojump_clock) -> None:
    async with mesh_of(2) as cluster:
        ada, ben = await returned_in_the_last_release(cluster, *cluster.nodes)
        new = await start_with(cluster, "new", ada.roster.roster.code, ada)
        await assert_one_mesh(cluster, [ada, ben, new], [])
        assert new.roster.roster.returned_ids == {ben.node_id}
        cluster.kill(ben)
        await ben.ended.wait()
        lost = await cluster.start(ben.name, ben.home.with_name("lost"))
        await trio.sleep(30)
        assert lost.roster.roster.codes == (FIRST_CODE,)


@pytest.mark.parametrize("seed", range(3))
async def test_a_second_removal_of_a_returned_member_holds(seed: int, autojump_clock) -> None:
    async with mesh_of(3, seed) as cluster:
        ada, ben, cleo = cluster.nodes
        cluster.kill(cleo)
        ada, ben = await returned_in_the_last_release(cluster, ada, ben)
        cluster.network.cut([cleo.node_id], ids([ada, ben]))
        cleo = await cluster.restart(cleo)
        await cleo.roster.remove([ben.node_id])
        cluster.network.heal()
        cleo.mesh.invite(ada.transport.addresses())
        await assert_one_mesh(cluster, [ada, cleo], [ben])


class History:
    """Random events in a mesh. Two laptops are the owner's: they do the removals, often without contact."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.cluster, self.rng, self.owners = cluster, rng, ids(cluster.nodes[:2])
        self.removed: set[str] = set()
        self.typed: set[tuple[str, str]] = set()
        """The codes that the owner has given to restored homes, by the name of the home."""

    def owner(self) -> SimNode:
        return self.cluster.node_of(self.rng.choice(self.owners))

    async def remove(self) -> None:
        owner = self.owner()
        if others := sorted(owner.roster.roster.member_ids - {*self.owners}):
            self.removed.add(node := self.rng.choice(others))
            await owner.roster.remove([node])

    async def join(self) -> None:
        owner = self.owner()
        await start_with(self.cluster, f"new{len(self.cluster.nodes)}", owner.roster.roster.code, owner)

    async def restore(self) -> None:
        """A copy of a removed laptop's home joins with the new code. Then the original is switched on again."""
        owner = self.owner()
        if owner.roster.removed:
            lost, code = self.cluster.node_of(self.rng.choice(sorted(owner.roster.removed))), owner.roster.roster.code
            home = shutil.copytree(lost.home, lost.home.with_name(f"copy{len(self.cluster.nodes)}"))
            self.typed.add((home.name, code))
            copy = await self.again(lost, home, code)
            await trio.sleep(10)
            await self.again(copy, lost.home, lost.roster.roster.code)

    async def restart(self) -> None:
        node = self.rng.choice(self.cluster.live())
        await self.again(node, node.home, node.roster.roster.code)

    async def split(self) -> None:
        nodes = self.rng.sample(ids(self.cluster.live()), len(self.cluster.live()))
        self.cluster.network.heal()
        self.cluster.network.cut(nodes[: (count := self.rng.randrange(len(nodes)))], nodes[count:])

    async def again(self, node: SimNode, home: Path, code: str) -> SimNode:
        self.cluster.kill(node)
        await node.ended.wait()
        self.cluster.join_code = code
        started = await self.cluster.start(node.name, home)
        self.discover()
        return started

    def discover(self) -> None:
        for node in (live := self.cluster.live()):
            node.mesh.invite([each.transport.addresses()[0] for each in live if each is not node])

    def check(self) -> None:
        for knowing, other in product(self.cluster.live(), self.cluster.nodes):
            roster = knowing.roster.roster
            assert not roster.returned_ids
            if other.node_id in roster.removed and (other.home.name, roster.code) not in self.typed:
                assert roster.code not in other.roster.roster.codes


@pytest.mark.parametrize("seed", rotating_seeds(range(24)))
async def test_removal_is_final_in_any_order_of_events(seed: int, autojump_clock) -> None:
    async with mesh_of(5, seed) as cluster:
        history, founders = History(cluster, rng := random.Random(seed)), ids(cluster.nodes)
        events = [history.remove, history.join, history.restore, history.restart, history.split]
        for event in rng.choices(events, (3, 1, 2, 2, 3), k=12):
            await event()
            await trio.sleep(rng.choice((0.01, 0.5, 8)))
            history.check()
        cluster.network.heal()
        history.discover()
        await trio.sleep(60)
        history.check()
        members = history.owner().roster.roster.member_ids
        # A laptop that has joined beside a removal needs the new code.
        assert members >= {*founders} - history.removed
        outside = [node for node in cluster.live() if node.node_id in history.removed]
        await assert_one_mesh(cluster, [node for node in cluster.live() if node.node_id in members], outside)


async def test_no_model_waits_for_a_removed_laptop(autojump_clock) -> None:
    async with mesh_of(3) as cluster:
        first, _, lost = cluster.nodes
        await cluster.ask(first, cluster.request((5,), 2))
        cluster.stop(lost)
        waits = first.services.planner.node_waits
        await cluster.until(lambda: lost.node_id in waits.awaited())
        await remove(first, lost)
        assert waits.awaited() == {}
