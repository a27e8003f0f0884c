"""Files stay in their mesh, on two disks, and are gone once deleted. Agents in virtual time."""

from __future__ import annotations

import json
import random
import shutil
import sqlite3
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from meshinfer.api.security.client_keys import new_key
from meshinfer.base.errors import NoRoom, PeerLost
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.jobs.database import JournalRow
from meshinfer.jobs.journal import value_of
from meshinfer.jobs.ownership import DataRights
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.transport.mesh_key import join
from meshinfer.wire.detached import RequestHeader, result_file_ids
from meshinfer.wire.messages import Place
from meshinfer.wire.model_records import DELETION, OWN, PRIVATE, ModelRecord, ModelSettings
from meshinfer.wire.warning_topics import WarningTopic
from tests.mesh.test_name import TEAM
from tests.prefix_cache.store_kit import KIND, conversation, put_chain, reach
from tests.sim.failover.test_batches import HEADER, SECRET, equip, start, when_done
from tests.sim.membership.test_removal import FIRST_CODE, without_scrypt  # noqa: F401 - a fixture
from tests.tools.stored_copies import has_rows, stored_text, unused_parts

pytestmark = pytest.mark.ci

OTHER_CODE = "stood-asleep-surface-apache-cane-robotics"


@asynccontextmanager
async def mesh_of(count: int) -> AsyncGenerator[Cluster]:
    async with Cluster(random.Random(1), join_code=FIRST_CODE).running(count) as cluster:
        await trio.sleep(1)
        yield cluster
    assert cluster.network.failures == []


async def upload(node: SimNode, name: str) -> None:
    requests, header = node.services.batches, RequestHeader(SessionId(name), "file", "", "", 3600)
    requests.keep(header, {"content": [value_of(f"<text of {name}>".encode())]}, is_copied=True, event=b"{}")
    await requests.save()
    await requests.until_copied(requests.store.get(name), 10)


def has(node: SimNode, text: str) -> bool:
    return any(text.encode() in path.read_bytes() for path in node.home.rglob("*") if path.is_file())


def holds(node: SimNode, name: str) -> bool:
    """Whether a node's disk has an upload. If not, it must have no trace of it."""
    assert not has(node, f"text of {name}")
    is_held = f"text of {name}".encode() in stored_text(node.home, name)
    assert is_held or not (has_rows(node.home, name) or unused_parts(node.home))
    return is_held


async def listed(node: SimNode, least: DataRights = DataRights.BY_ID) -> set[str]:
    return {each.header.request_id for each in await node.services.batches.listed("", least)}


def fill_disk(node: SimNode) -> Any:
    """Returns the node's database, whose `write` can be deleted to free the disk."""

    def write(*_: object) -> None:
        raise NoRoom("the disk is full", reason="disk")

    (database := node.services.batches.store.database).write = write
    return database


async def move(cluster: Cluster, node: SimNode, code: str, near: SimNode | None, name: str = "") -> SimNode:
    cluster.kill(node)
    await node.ended.wait()
    join(node.home, code)
    cluster.join_code = code
    cluster.fabric.block_stores[NodeId(name or node.name)] = node.block_store
    moved = await cluster.start(name or node.name, node.home)
    if near:
        moved.mesh.invite(near.transport.addresses())
        await cluster.until(lambda: near.node_id in moved.sees())
    await trio.sleep(5)
    return moved


async def test_nothing_follows_a_laptop_to_another_mesh_and_all_is_there_on_its_return(autojump_clock: MockClock):
    async with mesh_of(1) as cluster:
        (laptop,) = cluster.nodes
        for name in ("contract", "deleted-draft"):
            await upload(laptop, name)
        await laptop.services.batches.delete(laptop.services.batches.store.get("deleted-draft"))
        await laptop.services.placer.loads.remember(Place(cluster.model.model_id, Workload(128), Constraints()))
        await laptop.services.cache.clear(KIND.model_id, None)
        put_chain(laptop.block_store, conversation(1))
        cluster.join_code = OTHER_CODE
        club = await cluster.start("club", laptop.home.with_name("club"))
        await club.services.cache.clear("", None)

        laptop = await move(cluster, laptop, OTHER_CODE, club)
        assert await laptop.services.batches.find("contract", "") is None
        assert await listed(laptop) == await listed(club) == set()
        assert not holds(club, "contract")
        assert reach(laptop.block_store, conversation(1)) == 0
        assert not any(has(club, each) for each in ("contract", "deleted-draft", cluster.model.model_id))

        laptop = await move(cluster, laptop, FIRST_CODE, None)
        assert await listed(laptop) == {"contract"}
        assert reach(laptop.block_store, conversation(1)) == 8
        assert laptop.services.batches.is_deleted("deleted-draft")
        assert laptop.services.placer.loads.options_for(cluster.model.model_id)

        laptop = await move(cluster, laptop, OTHER_CODE, None)
        await laptop.services.cache.clear("", None)
        assert holds(laptop, "contract")
        assert laptop.block_store.size_bytes == 0


def own_models(node: SimNode, kind: str = OWN) -> set[str]:
    return {each.key for each in node.services.registry.records if each.kind == kind and each.model_id}


async def test_own_models_stay_with_a_shared_mesh(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        other, laptop = cluster.nodes
        for node in cluster.nodes:
            await node.services.registry.put([ModelRecord(OWN, node.name, cluster.model.model_id)])
        await other.services.registry.put([ModelRecord(DELETION, "deleted", "deleted"), new_key("ann")[1], TEAM.record])
        assert len(laptop.services.registry.records) == 5
        cluster.kill(other)
        for _ in range(2):  # the second time, its roster names no other laptop
            laptop = await move(cluster, laptop, OTHER_CODE, None)
            assert [(each.kind, each.key) for each in laptop.services.registry.records] == [(PRIVATE, laptop.name)]
            laptop = await move(cluster, laptop, FIRST_CODE, None)
            await trio.sleep(1)
            assert (own_models(laptop), own_models(laptop, PRIVATE)) == ({other.name, laptop.name}, set())


async def test_a_lone_laptop_keeps_its_own_models_from_its_first_mesh_and_loses_none(autojump_clock: MockClock):
    async with mesh_of(1) as cluster:
        (laptop,) = cluster.nodes
        await laptop.services.registry.put(
            [ModelRecord(OWN, name, cluster.model.model_id) for name in ("poet", "cook")]
        )
        cluster.join_code = OTHER_CODE
        club = await cluster.start("club", laptop.home.with_name("club"))
        await club.services.registry.note([ModelRecord(OWN, "cook", at_ms=2**50)])
        laptop = await move(cluster, laptop, OTHER_CODE, club)
        assert own_models(laptop, PRIVATE) == {"poet", "cook"}
        assert own_models(club) == own_models(club, PRIVATE) == set()
        assert own_models(await move(cluster, laptop, FIRST_CODE, None)) == {"poet", "cook"}


async def test_two_models_of_one_name_both_stay_when_their_laptops_meet(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        cluster.network.cut([(first := cluster.nodes[0]).node_id], [(second := cluster.nodes[1]).node_id])
        for node in (first, second):
            record = ModelRecord(OWN, "notes", cluster.model.model_id, settings=ModelSettings(node.name))
            await node.services.registry.put([record])
        cluster.network.heal()
        await cluster.until(lambda: own_models(first, PRIVATE) == {"notes"}, 90)
        await trio.sleep(5)
        texts = [{each.kind: each.settings.system for each in it.services.registry.records} for it in (first, second)]
        assert texts == [{OWN: second.name, PRIVATE: first.name}, {OWN: second.name}]
        assert await first.services.registry.made_elsewhere("notes")
        assert not await second.services.registry.made_elsewhere("notes")


@pytest.mark.parametrize("by_maker", [True, False])
async def test_only_its_maker_deletes_a_model_for_good(by_maker: bool, autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        maker, other = cluster.nodes
        await maker.services.registry.put([ModelRecord(OWN, "notes", cluster.model.model_id)])
        for mark in other.home.glob("model-names/*.received") if by_maker else ():
            mark.unlink()  # as under release 0.8.0
        await (maker if by_maker else other).services.registry.put([ModelRecord(OWN, "notes")])
        assert own_models(maker) == own_models(other) == own_models(other, PRIVATE) == set()
        assert own_models(maker, PRIVATE) == (set() if by_maker else {"notes"})


async def test_an_update_makes_each_saved_chat_private_and_deletes_its_copies(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        saver, other = cluster.nodes
        chat = ModelSettings(messages=(("user", "my diagnosis"),))
        await saver.services.registry.put(
            [ModelRecord(OWN, name, cluster.model.model_id, settings=chat) for name in ("Health", "shared")]
        )
        for node, text in ((saver, "my diagnosis"), (other, "an older chat of that name")):
            (node.home / "chats").mkdir()
            (node.home / "chats" / "health.json").write_text(
                json.dumps({"messages": [{"role": "user", "content": text}]})
            )
            (node.home / "chats-are-private").unlink()
            cluster.kill(node)
        other = await cluster.restart(other)
        await cluster.settle([other, saver := await cluster.restart(saver)])
        await trio.sleep(5)
        assert [(own_models(each), own_models(each, PRIVATE)) for each in (saver, other)] == [
            ({"shared"}, {"Health"}),
            ({"shared"}, set()),
        ]
        assert sum(b"my diagnosis" in path.read_bytes() for path in (other.home / "model-names").iterdir()) == 1


@pytest.mark.parametrize(("missed_clear", "kept"), [("owner/other", [KIND.model_id]), ("", [])])
async def test_rejoining_keeps_the_prefix_cache_except_what_was_cleared_meanwhile(
    missed_clear: str, kept: list[str], autojump_clock: MockClock
):
    async with mesh_of(2) as cluster:
        stays, removed = cluster.nodes
        await stays.services.cache.clear("", None)
        for kind in (KIND, replace(KIND, model_id=ModelId("owner/other"))):
            put_chain(removed.block_store, conversation(1), kind=kind)
        await stays.roster.remove([removed.node_id])
        await stays.services.cache.clear(missed_clear, None)
        assert len(removed.block_store.usage()) == 2
        store = (await move(cluster, removed, stays.roster.roster.code, stays, "returned")).block_store
        assert [each.model_id for each in store.usage()] == kept
        assert store.size_bytes == sum(each.size_bytes for each in store.usage())


async def test_a_laptop_that_rejoins_with_the_new_code_brings_its_only_copy_back(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        stays, removed = cluster.nodes
        await upload(stays, "shared")
        await stays.roster.remove([removed.node_id])
        await trio.sleep(10)
        await upload(removed, "only")
        await removed.services.registry.put([ModelRecord(OWN, "poet", cluster.model.model_id)])
        await removed.services.placer.loads.remember(Place(cluster.model.model_id, Workload(128), Constraints()))
        returned = await move(cluster, removed, stays.roster.roster.code, stays, "returned")
        assert await listed(stays) == {"shared", "only"}
        assert [await listed(each, DataRights.LISTED) for each in (stays, returned)] == [{"shared"}, {"only"}]
        assert holds(stays, "only")
        assert own_models(stays) == {"poet"}
        assert returned.services.placer.loads.options_for(cluster.model.model_id)


@pytest.mark.parametrize("has_room", [True, False])
async def test_a_removed_laptop_hands_its_copies_over_and_keeps_only_its_own(has_room: bool, autojump_clock: MockClock):
    async with mesh_of(3) as cluster:
        stays, away, removed = cluster.nodes
        for node in (stays, removed):
            await upload(node, node.name)
            await removed.services.batches.find(node.name, "")
        cluster.kill(stays)
        await away.services.batches.find(stays.name, "")
        await upload(away, "third")
        cluster.kill(away)
        shutil.rmtree(stays.home / "batches")
        stays = await cluster.restart(stays)
        if not has_room:
            fill_disk(stays)
        stays.mesh.invite(removed.transport.addresses())
        await cluster.until(lambda: removed.node_id in stays.sees())

        assert await stays.services.pausing.ask_to_hand_over(removed.node_id) == (0 if has_room else 3)
        names = stays.name, "third", removed.name
        assert [holds(stays, each) for each in names] == [has_room] * 3
        assert [holds(removed, each) for each in names] == [not has_room, not has_room, True]


async def test_the_owner_outlasts_a_takeover_and_restarts(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        sender, other = cluster.nodes
        await upload(sender, "file")
        assert await sender.services.batches.only_here() == []
        cluster.kill(sender)
        await cluster.until(lambda: other.services.batches.store.get("file").is_origin)
        assert len(await other.services.batches.only_here()) == 1
        cluster.kill(other)
        shutil.rmtree(sender.home / "batches")
        nodes = await restart_all(cluster, sender, other)
        assert [await listed(each, DataRights.LISTED) for each in nodes] == [{"file"}, set()]


async def restart_all(cluster: Cluster, *ended: SimNode) -> list[SimNode]:
    nodes = [await cluster.restart(each) for each in ended]
    for node in nodes[1:]:
        node.mesh.invite(nodes[0].transport.addresses())
    await cluster.settle(nodes)
    await trio.sleep(10)
    return nodes


async def as_of_0_9_0(
    cluster: Cluster, node: SimNode, copies: dict[str, tuple[int, SimNode, int]], clear: int = 0
) -> None:
    """End an agent, and rewrite its home as that release would have it: each copy's epoch, origin and `cleared_at`."""
    cluster.kill(node)
    await node.ended.wait()
    requests, rows, parts = node.services.batches, list[JournalRow](), dict[bytes, bytes]()
    for name, (epoch, origin, cleared_at) in copies.items():
        header = {"request_id": name, "kind": "file", "client_key_id": "", "model_id": "", "life_seconds": 3600}
        copy, version = requests.store.get(name), {"epoch": epoch, "origin": origin.node_id}
        state = {"header": header | {"cleared_at": cleared_at}, "version": version, "holders": [*copy.followers]}
        state |= {"touched_at": copy.touched_at, "is_ended": True, "is_own": origin is node and epoch == 1}
        rows.append(JournalRow(name, msgspec.msgpack.encode(state), 0, bytes(copy.journal.data)))
        parts |= {part.digest: part.data for part in value_of(f"<text of {name}>".encode())}
    (database := requests.store.database).rebuild(rows, parts.items(), ())
    with closing(sqlite3.connect(database.path)) as file, file:
        file.execute("PRAGMA user_version = 1")
    rules = {"mesh_id": "", "rules": {"switch": 0, "clears": [["", clear]] if clear else []}}
    (node.home / "cache-rules.json").write_text(json.dumps(rules))


@pytest.mark.parametrize("starts_first", [0, 1])
async def test_files_of_0_9_0_get_an_owner_only_from_a_copy_that_was_never_taken_over(
    starts_first: int, autojump_clock: MockClock
):
    async with mesh_of(2) as cluster:
        sender, other = cluster.nodes
        for name in ("kept", "taken over", "taken during the update"):
            await upload(sender, name)
        for node, during in ((sender, (1, sender, 0)), (other, (5, other, 0))):
            copies = {"kept": (1, sender, 0), "taken over": (2, other, 0), "taken during the update": during}
            await as_of_0_9_0(cluster, node, copies)
        for _ in range(2):
            order = slice(None, None, -1 if starts_first else 1)
            sender, other = (await restart_all(cluster, *[sender, other][order]))[order]
            assert await listed(sender, DataRights.LISTED) == {"kept", "taken over", "taken during the update"}
            assert (await listed(other, DataRights.LISTED), await listed(other, DataRights.OWN)) == (
                {"taken over"},
                set(),
            )
            cluster.kill(sender)
            await trio.sleep(10)
            assert await listed(other, DataRights.LISTED) == {"taken over"}
            cluster.kill(other)


async def test_what_a_clear_of_0_9_0_has_deleted_does_not_return_and_a_new_clear_deletes_nothing(
    autojump_clock: MockClock,
):
    async with mesh_of(2) as cluster:
        cleared, away = cluster.nodes
        for name in ("before", "after"):
            await upload(away, name)
        await as_of_0_9_0(cluster, away, {"before": (1, away, 0), "after": (1, away, 1000)})
        await as_of_0_9_0(cluster, cleared, {}, clear=1000)
        shutil.rmtree(cleared.home / "batches")
        cleared = await cluster.restart(cleared)
        await cleared.services.cache.clear("", None)  # this rewrites the rules before the other laptop has seen them
        cluster.kill(cleared)
        away = await cluster.restart(away)
        await upload(away, "new")
        cluster.kill(away)
        for node in await restart_all(cluster, cleared, away):
            assert await listed(node) == {"after", "new"}
            assert not holds(node, "before")


async def test_a_running_batch_leaves_a_removed_laptop(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        stays, removed = cluster.nodes
        stays.services.batches.use(worker := _IdleWorker())
        removed.services.batches.use(worker)
        copy = removed.services.batches.start(
            RequestHeader(SessionId("batch"), "batch", "guest", "", 3600, 3600),
            {"input": [value_of(b"guest's rows")]},
            None,
            is_copied=True,
            event=b"head",
        )
        await removed.services.batches.until_copied(copy, 10)
        assert await stays.services.pausing.ask_to_hand_over(removed.node_id) == 0
        assert stays.services.batches.store.get("batch").is_origin
        assert not (has_rows(removed.home, "batch"))
        assert not (unused_parts(removed.home))


class _IdleWorker:
    def is_same(self, one: bytes, other: bytes) -> bool:
        return True

    async def resume(self, writer: object) -> None:
        await trio.sleep_forever()


async def test_a_full_backup_is_replaced_or_the_only_copy_is_reported(autojump_clock: MockClock):
    async with mesh_of(3) as cluster:
        origin, full, other = cluster.nodes
        fill_disk(full)
        for number in range(4):
            await upload(origin, f"file{number}")
            assert holds(other, f"file{number}")
        database = fill_disk(other)
        await upload(origin, "only")
        await cluster.until(lambda: origin.services.this_node.own_card().warning_topic == WarningTopic.ONE_COPY)
        assert "no other laptop has room" in origin.services.this_node.own_card().warning
        del database.write
        await cluster.until(lambda: not origin.services.this_node.own_card().warning, 120)
        assert holds(other, "only")


async def test_a_file_stays_deleted_if_only_its_tombstone_was_saved(autojump_clock: MockClock):
    async with mesh_of(1) as cluster:
        (node,) = cluster.nodes
        for name in ("kept", "deleted"):
            await upload(node, name)
        data = (path := node.services.batches.store.database.path).read_bytes()
        await node.services.batches.delete(node.services.batches.store.get("deleted"))
        cluster.kill(node)
        path.write_bytes(data)
        node = await cluster.restart(node)
        assert await listed(node) == {"kept"}
        await cluster.until(lambda: not has_rows(node.home, "deleted"))


async def test_a_damaged_file_is_reported_and_restored_from_the_other_laptop(autojump_clock: MockClock):
    async with mesh_of(2) as cluster:
        node = cluster.nodes[0]
        await upload(node, "file")
        path, requests = node.services.batches.store.database.path, node.services.batches
        (encrypted,) = (database := requests.store.database).read(database.load().part_sizes).values()
        path.write_bytes(path.read_bytes().replace(encrypted, encrypted[::-1]))
        with pytest.raises(PeerLost, match="damaged"):
            await requests.data_of(requests.store.get("file").journal.values["content"][0])
        await cluster.until(lambda: b"text of file" in stored_text(node.home, "file"))
        assert node.services.this_node.own_card().warning_topic == WarningTopic.STORED_FILES


async def test_one_result_file_is_erased_from_all_disks_while_the_other_stays(autojump_clock: MockClock):
    async with mesh_of(3) as cluster:
        equip(cluster, *cluster.nodes)
        await start(cluster.nodes[0], 2)
        await when_done(cluster.nodes[0], 2, "completed")
        await cluster.nodes[0].services.batches.delete_unseen(result_file_ids(HEADER.request_id)[0], None, 3600)
        cluster.kill(cluster.nodes[0])
        await cluster.restart(cluster.nodes[0])
        for node in cluster.live():
            assert (await node.services.batches.find(HEADER.request_id, "")).journal.is_ended
            assert SECRET.encode() not in stored_text(node.home, HEADER.request_id)
            assert not unused_parts(node.home)
