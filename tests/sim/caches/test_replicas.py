"""Blocks of KV cache reach the backup of their seat, and nothing else does."""

from __future__ import annotations

import inspect
import itertools
import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import PeerLost
from meshinfer.base.units import KIB
from meshinfer.extras.simulator.cluster import Cluster, SimNode, at_once
from meshinfer.failover.replicas import exchange, pulling
from meshinfer.failover.replicas.pulling import BlockPull
from meshinfer.failover.replicas.replica import POLL_SECONDS, RELIST_SECONDS, Replica
from meshinfer.failover.replicas.seat_pull import MOST_FAILURES, REST_SECONDS, SeatPull
from meshinfer.models.transfer.blocks import pack
from meshinfer.models.transfer.exchange import SMALL_NETWORK_SHARE
from meshinfer.models.transfer.throttling import TRICKLE_SHARE
from meshinfer.planning.failover.replicas import replica_node
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.blocks import BlockName, BlockNames
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.topology.card import ReplicaReport
from meshinfer.wire.blocks import BLOCK_CHUNK, LIST_BLOCKS, MAX_LISTED, CacheScope, Cursor
from tests.failover.replicas.blocks_kit import KIND, LAYERS, SCOPE, block, chain, holds, write
from tests.tools.damaged_blocks import damage_block


def exchange_of(node: SimNode) -> exchange.BlockExchange:
    assert node.services.cache_sync is not None
    return node.services.cache_sync.exchange


@asynccontextmanager
async def following() -> AsyncGenerator[tuple[Cluster, SimNode, SimNode, Replica]]:
    """A source, and a node with a replica of its blocks."""
    async with Cluster(random.Random(1)).running(2) as cluster, trio.open_nursery() as nursery:
        source, backup = cluster.nodes
        replica = Replica(backup.services.this_node, exchange_of(backup), source.node_id, SCOPE)
        nursery.start_soon(replica.run)
        await cluster.until(lambda: replica.lag is not None)
        yield cluster, source, backup, replica
        nursery.cancel_scope.cancel()
    assert cluster.network.failures == []


def stored(node: SimNode) -> list[BlockName]:
    return [entry.name for entry in node.block_store.entries(KIND.model_digest, LAYERS, most=10_000)]


def chunks(cluster: Cluster, source: SimNode) -> int:
    return cluster.network.received_messages[source.node_id, BLOCK_CHUNK]


async def test_each_seat_is_replicated_on_its_backup_which_reports_it(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with Cluster(random.Random(1)).running(3) as cluster:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request([7] * 300, 5, workload=Workload(512, 1)))
        await trio.sleep(10)
        placement, topology = origin.instances()[0].placement, origin.mesh.topology()
        for index, seat in enumerate(placement.seats):
            backup_id = replica_node(placement, index, topology.nodes)
            assert backup_id is not None
            report = topology.by_id[backup_id].replica_of(placement.placement_id, index)
            assert report == ReplicaReport(placement.placement_id, index, tokens=304, behind_tokens=0)
            own, copy = (cluster.fabric.block_stores[node_id] for node_id in (seat.node_id, backup_id))
            layers = range(seat.start, seat.end)
            entries = own.entries(placement.model_digest, layers)
            assert sorted(entry.name.end for entry in entries) == [128, 256, 292, 304]
            assert all(copy.read(e.kind, e.name, layers) == own.read(e.kind, e.name, layers) for e in entries)


async def test_latest_conversation_comes_first_and_parents_before_children(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with Cluster(random.Random(1)).running(3) as cluster:
        anna, ben, taker = cluster.nodes
        old, new = chain(1, 300), chain(2, 300)
        for names in (old, new):
            write(anna.block_store, names, range(3))
            write(ben.block_store, names, range(3, 8))
            await trio.sleep(5)
        write(taker.block_store, new, range(1))
        pull = await BlockPull.begin(taker.services.this_node, exchange_of(taker), SCOPE)
        for node in (anna, ben):
            await pull.list_from(node.node_id, Cursor(), 0.0, 1.0)
        await pull.compare()
        from_anna = [(want.key.name, want.block.part.layers) for want in pull.wants if want.node_id == anna.node_id]
        assert from_anna == [*((name, range(1, 3)) for name in new), *((name, range(3)) for name in old)]
        assert pull.behind_tokens == 600
        for node in (anna, ben):
            assert await pull.fetch_batch(node.node_id, is_urgent=True)
        assert holds(taker.block_store, [*old, *new])
        assert not taker.block_store.entries(KIND.model_digest, range(4, 8))


@pytest.mark.ci
async def test_replicas_give_way_only_while_a_prompt_fills_the_network(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    del autojump_clock
    monkeypatch.setattr(pulling, "sending_seconds", lambda *_: 0.01)
    async with Cluster(random.Random(1)).running(3) as cluster:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request([7] * 300, 5, workload=Workload(512, 1)))
        await trio.sleep(10)
        placement = origin.instances()[0].placement
        source = placement.seats[0].node_id
        other = next(each for each in cluster.nodes if each.node_id != source)
        pull = await BlockPull.begin(other.services.this_node, exchange_of(other), CacheScope.of_seat(placement, 0))
        cursor = await pull.list_from(source, Cursor(), 0.0, 1.0)
        assert pull.background_share() == SMALL_NETWORK_SHARE, "old blocks say nothing about the present"
        await cluster.ask(origin, cluster.request([8] * 400, 5, workload=Workload(512, 1)))
        await pull.list_from(source, cursor, 0.0, 1.0)
        assert pull.background_share() <= TRICKLE_SHARE
        await trio.sleep(pulling.LONGEST_FULL_SECONDS)
        assert pull.background_share() == SMALL_NETWORK_SHARE


async def test_overlapping_blocks_count_once_in_the_lag(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with Cluster(random.Random(1)).running(2) as cluster:
        source, taker = cluster.nodes
        names = BlockNames([1] * 300)
        for end in (200, 280, 300):
            write(source.block_store, names.chain(end), SCOPE.layers)
        pull = await BlockPull.begin(taker.services.this_node, exchange_of(taker), SCOPE)
        await pull.list_from(source.node_id, Cursor(), 0.0, 1.0)
        await pull.compare()
        assert pull.behind_tokens == 300


@pytest.mark.ci
async def test_long_lists_and_large_blocks_come_in_several_messages(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, replica):
        many, large = chain(1, 128 * (MAX_LISTED + 1)), chain(2, 100)
        write(source.block_store, many)
        write(source.block_store, large, layer_bytes=128 * KIB)
        await cluster.until(lambda: replica.lag == (many[-1].end, 0))
        assert holds(backup.block_store, many)
        assert holds(backup.block_store, large, layer_bytes=128 * KIB)


async def test_superseded_snapshots_are_skipped(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, replica):
        write(source.block_store, chain(1, 512))
        for end in (128, 256, 384, 512):
            source.block_store.put(block(chain(1, end, with_state=True)[-1], series="session"))
        await cluster.until(lambda: replica.lag == (512, 0))
        assert sorted(name.end for name in stored(backup) if name.with_state) == [384, 512]
        assert chunks(cluster, source) == 6


async def test_idle_replica_makes_one_call_per_long_poll(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, _, _):
        before = cluster.network.received_messages[source.node_id, LIST_BLOCKS]
        await trio.sleep(2 * POLL_SECONDS)
        assert cluster.network.received_messages[source.node_id, LIST_BLOCKS] - before <= 3


@pytest.mark.parametrize("loss", ["clear", "drop"])
async def test_lost_blocks_come_again_only_if_their_conversation_continues(
    loss: str, autojump_clock: MockClock
) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, _):
        old, running = chain(1, 256), chain(2, 384)
        write(source.block_store, [*old, *running[:2]])
        await cluster.until(lambda: len(stored(backup)) == 4)
        await trio.sleep(1)
        if loss == "clear":
            backup.block_store.clear()
        for name in stored(backup):
            backup.block_store.drop(KIND, name)
        await trio.sleep(5)
        write(source.block_store, running[2:])
        await trio.sleep(5)
        assert stored(backup) == running


async def test_replica_continues_after_its_source_is_cleared_or_restarted(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, replica):
        write(source.block_store, chain(1, 300))
        await cluster.until(lambda: replica.lag == (300, 0))
        source.block_store.clear()
        await cluster.until(lambda: replica.lag == (0, 0))
        cluster.kill(source)
        await cluster.until(lambda: replica.lag is None)
        restarted = await cluster.restart(source)
        write(restarted.block_store, chain(2, 200))
        await cluster.until(lambda: replica.lag == (200, 0), 60)
        assert holds(backup.block_store, chain(2, 200))


async def test_small_store_keeps_the_beginning_and_fetches_nothing_twice(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, replica):
        backup.block_store.set_limits(CacheLimits(max_bytes=100 * KIB))
        names = chain(1, 1280)
        for name in names:
            write(source.block_store, [name], layer_bytes=4 * KIB)
            await trio.sleep(2)
        assert stored(backup) == names[:3]
        assert chunks(cluster, source) == 3
        assert replica.lag == (1280, 1280 - 384)


async def test_copy_is_as_old_as_its_source_and_follows_its_uses(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    del autojump_clock
    monkeypatch.setattr("meshinfer.failover.replicas.replica.RELIST_SECONDS", RELIST_SECONDS / 10)
    async with following() as (_, source, backup, _):
        (name,) = chain(1, 100)

        def difference() -> float:
            own, copy = (node.block_store.entries(KIND.model_digest, LAYERS)[0] for node in (source, backup))
            return abs(own.used_at - copy.used_at)

        write(source.block_store, [name])
        await trio.sleep(40)
        assert difference() < 0.1
        source.block_store.touch(KIND, [name])
        write(source.block_store, chain(2, 100))
        await trio.sleep(5)
        assert difference() < 0.1


@pytest.mark.parametrize("fault", ["on the disk", "on the way", "another block"])
async def test_damaged_block_is_never_stored(
    fault: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, _):
        names = chain(1, 256)
        write(source.block_store, names)
        if fault == "on the disk":
            damage_block(
                source.block_store, source.block_store.entries(KIND.model_digest, LAYERS)[1], lambda data: data[:-1]
            )
        elif fault == "on the way":
            monkeypatch.setattr(
                exchange, "pack", lambda s, k, p: pack(s, k, p)[:-1] + b"?" if p.name == names[1] else pack(s, k, p)
            )
        else:
            monkeypatch.setattr(exchange, "pack", lambda s, k, p: pack(s, k, replace(p, name=names[0])))
        await trio.sleep(5)
        assert chunks(cluster, source) == 2
        assert stored(backup) == names[:1]


async def test_node_whose_cache_is_off_gets_no_replica(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, _):
        assert backup.services.cache is not None
        await backup.services.cache.switch_node(on=False)
        write(source.block_store, chain(1, 300))
        await trio.sleep(5)
        assert chunks(cluster, source) == 0


@pytest.mark.ci
async def test_backups_are_not_computed_on_the_event_loop(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    del autojump_clock
    in_threads: set[bool] = set()

    def note(*_: object) -> None:
        in_threads.add(any(each.function == at_once.__name__ for each in inspect.stack(0)))

    monkeypatch.setattr("meshinfer.failover.replicas.sync.replica_node", note)
    async with Cluster(random.Random(1)).running(3) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request([7], 1, workload=Workload(512, 1)))
        await cluster.until(lambda: bool(in_threads))
    assert in_threads == {True}


async def test_lag_follows_both_stores_during_a_batch(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, replica):
        fetch = exchange_of(backup).fetch

        async def stall_after_one(node_id, batch, network_share: float) -> None:
            await fetch(node_id, replace(batch, blocks=batch.blocks[:1]), network_share)
            await trio.sleep_forever()

        monkeypatch.setattr(exchange_of(backup), "fetch", stall_after_one)
        write(source.block_store, chain(1, 384))
        await cluster.until(lambda: replica.lag == (384, 256), 3)
        write(source.block_store, chain(1, 640))
        await cluster.until(lambda: replica.lag == (640, 512), 3)


@pytest.mark.ci
@pytest.mark.parametrize("gap_seconds", [2, 20, 70])
async def test_replica_resumes_after_a_network_gap(gap_seconds: float, autojump_clock: MockClock) -> None:
    del autojump_clock
    async with following() as (cluster, source, backup, replica):
        cluster.network.cut([source.node_id], [backup.node_id])
        write(source.block_store, chain(1, 300))
        await trio.sleep(gap_seconds)
        cluster.network.heal()
        await cluster.settle(timeout_seconds=60)
        await cluster.until(lambda: replica.lag == (300, 0), 6)
        assert holds(backup.block_store, chain(1, 300))


async def test_seat_keeps_a_source_that_fails_now_and_then(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    del autojump_clock
    async with Cluster(random.Random(1)).running(2) as cluster, trio.open_nursery() as nursery:
        source, taker = cluster.nodes
        fetch, fails = exchange_of(taker).fetch, itertools.cycle((True, False))

        async def unreliable(node_id, batch, network_share: float):
            if next(fails):
                raise PeerLost("the channel broke")
            return await fetch(node_id, replace(batch, blocks=batch.blocks[:1]), network_share)

        monkeypatch.setattr(exchange_of(taker), "fetch", unreliable)
        write(source.block_store, names := chain(1, 128 * 2 * MOST_FAILURES))
        pull = SeatPull(taker.services.this_node, exchange_of(taker), SCOPE, lambda: None, nursery)
        for _ in range(len(names) + 1):
            await pull.refresh().wait()
            await trio.sleep(REST_SECONDS + 1)
        assert holds(taker.block_store, names)
