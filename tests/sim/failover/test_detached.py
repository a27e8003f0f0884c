"""Detached requests outlive their origin, and their copies follow the privacy rules. Whole agents in virtual time."""

from __future__ import annotations

import time
from contextlib import aclosing
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import NotFound
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.jobs.journal import Diverged, value_of
from meshinfer.jobs.store import RequestCopy
from meshinfer.wire.detached import COPY, RequestHeader
from tests.sim.failover.test_waiting import load
from tests.tools.detached_chaos import PROMPT, SEED, ChaosRun, mesh, requests_of, start, tokens_in

pytestmark = pytest.mark.ci

RUNS_PER_CASE = 4
STORED = RequestHeader("ab" * 16, "stored", "", "phantom/model", life_seconds=3600)
CONVERSATION = bytes(range(251)) * 4000


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 1000, RUNS_PER_CASE))
def test_a_response_equals_the_undisturbed_one_or_fails_clearly(first_seed: int):
    runs = [ChaosRun(seed).play() for seed in range(first_seed, first_seed + RUNS_PER_CASE)]
    assert any(run.faults and not run.error for run in runs)


def holders(cluster: Cluster, request_id: str = STORED.request_id) -> list[SimNode]:
    return [node for node in cluster.live() if requests_of(node).store.get(request_id)]


def keep(node: SimNode, header: RequestHeader = STORED) -> None:
    requests_of(node).keep(header, {"items": [value_of(CONVERSATION)]}, is_copied=True)


async def read(node: SimNode, request_id: str, events: list[bytes], count: int = 10**6) -> None:
    requests = requests_of(node)
    copy = await requests.find(request_id, "")
    await requests.admit(copy, len(events))
    async with aclosing(requests.read(copy, len(events))) as batches:
        async for batch in batches:
            events += batch if isinstance(batch, list) else ()
            if len(events) >= count:
                break


async def test_a_suspended_origins_session_is_replaced_and_its_kv_cache_reused(autojump_clock: MockClock):
    prompt, events = tuple(range(150)), []
    async with mesh(1, 3) as cluster:
        await load(cluster, cluster.model, (0, 1))
        copy = start(cluster.nodes[2], cluster.request(prompt, 100, SEED, 0))
        await read(cluster.nodes[2], copy.request_id, events, 10)
        steps = []
        cluster.fabric.witness = steps.append
        cluster.stop(cluster.nodes[2])
        await read(cluster.nodes[0], copy.request_id, events)
    assert tokens_in(events) == exact_answer(prompt, SEED, 100)
    assert min(step.start for step in steps) >= len(prompt) - 1


async def test_a_reader_from_beyond_the_last_copy_gets_a_clear_failure(autojump_clock: MockClock):
    async with mesh(1, 4, has_ties=True) as cluster:
        await load(cluster, cluster.model, (0, 1))
        origin, events = cluster.nodes[3], []
        copy = start(origin, cluster.request(PROMPT, 200, SEED, 0))
        await read(origin, copy.request_id, events, 10)
        serve = {node: node.transport._handlers.pop(COPY) for node in cluster.nodes[:3]}
        await read(origin, copy.request_id, events, 100)  # the stream goes on without a backup
        cluster.kill(origin)
        for node, handler in serve.items():
            node.transport.serve(COPY, handler)
        await trio.sleep(2)
        for node in cluster.nodes[:3]:
            with pytest.raises(Diverged):
                await read(node, copy.request_id, events)


async def test_the_number_of_calls_does_not_grow_with_requests_or_tokens(autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        await load(cluster, cluster.model, (0, 1))
        begun = trio.current_time()
        copies = [start(cluster.nodes[0], cluster.request(PROMPT, 100, seed, 0)) for seed in range(5)]
        await cluster.until(lambda: all(each.is_ended for each in copies), 120)
        calls = cluster.network.received_messages[cluster.nodes[1].node_id, COPY]
        assert calls < 10 * (trio.current_time() - begun) + 30
        await trio.sleep(600)
        assert cluster.network.received_messages[cluster.nodes[1].node_id, COPY] == calls


async def test_a_stored_response_survives_one_laptop_after_another(autojump_clock: MockClock):
    async with mesh(1, 3) as cluster:
        keep(cluster.nodes[0])
        for turn in range(6):
            await cluster.until(lambda: len(holders(cluster)) >= 2)
            lost = max(
                holders(cluster), key=lambda node: requests_of(node).store.get(STORED.request_id).is_origin == turn % 2
            )
            cluster.kill(lost)
            await trio.sleep(turn // 2)  # a restart may be faster than the failure detector
            await cluster.restart(lost)
            await cluster.settle(cluster.live())
        for node in cluster.live():
            copy = await requests_of(node).find(STORED.request_id, "")
            assert requests_of(node).bytes_of(copy.journal.values["items"]) == [CONVERSATION]


async def test_a_conversations_history_is_sent_and_held_once(autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        for turn in range(10):
            keep(cluster.nodes[0], replace(STORED, request_id=f"{turn:032x}"))
            await trio.sleep(1)
        other = cluster.nodes[1]
        assert len(requests_of(other).store) == 10
        assert cluster.network.received_bytes[other.node_id, COPY] < 1.1 * len(CONVERSATION)
        assert requests_of(other).store.pool.size_bytes < 1.1 * len(CONVERSATION)


async def test_a_deletion_reaches_a_laptop_that_was_away_while_the_other_restarted(autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        stays, sleeps = cluster.nodes
        keep(stays)
        await cluster.until(lambda: len(holders(cluster)) == 2)
        cluster.stop(sleeps)
        await trio.sleep(10)
        await requests_of(stays).delete(requests_of(stays).store.get(STORED.request_id))
        await trio.sleep(1)
        assert holders(cluster) == [sleeps]
        cluster.kill(stays)
        stays = await cluster.restart(stays)
        cluster.resume(sleeps)
        await cluster.settle(cluster.live(), 120)
        await trio.sleep(5)
        assert [requests_of(node).store.pool.size_bytes for node in cluster.live()] == [0, 0]


async def test_clearing_and_switching_off_the_cache_keep_the_responses(autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        origin, events = cluster.nodes[0], []
        keep(origin)
        copy = start(origin, cluster.request(PROMPT, 100, SEED, 0))
        await read(origin, copy.request_id, events, 10)
        await origin.services.cache.clear(cluster.model.model_id, None)
        await origin.services.cache.switch_mesh(on=False)
        keep(origin, replace(STORED, request_id="cd" * 16))
        await read(origin, copy.request_id, events)
        assert tokens_in(events) == exact_answer(PROMPT, SEED, 100)
        assert [len(holders(cluster, each)) for each in (STORED.request_id, copy.request_id, "cd" * 16)] == [2, 2, 1]


async def test_deleting_a_running_response_stops_it_and_its_readers(autojump_clock: MockClock):
    async with mesh(1, 3) as cluster:
        copy = start(cluster.nodes[0], cluster.request(PROMPT, 200, SEED, 0))
        await read(cluster.nodes[1], copy.request_id, [], 10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                requests_of(cluster.nodes[1]).delete, await requests_of(cluster.nodes[1]).find(copy.request_id, "")
            )
            with pytest.raises(NotFound):
                async for _ in requests_of(cluster.nodes[0]).read(copy, 0):
                    pass
        await cluster.until(
            lambda: not holders(cluster, copy.request_id) and not cluster.nodes[0].services.sessions.count
        )
        assert copy.events < 100


async def test_a_node_with_its_cache_off_holds_only_what_its_clients_read(autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        origin, other = cluster.nodes
        await other.services.cache.switch_node(on=False)
        keep(origin)
        await trio.sleep(10)
        assert holders(cluster) == [origin]
        assert isinstance(await requests_of(other).find(STORED.request_id, ""), RequestCopy)


@pytest.fixture
def wall_clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [time.time()]
    monkeypatch.setattr(time, "time", lambda: now[0])
    return now


async def test_copies_expire_by_the_wall_clock(wall_clock: list[float], autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        keep(cluster.nodes[0])
        await cluster.until(lambda: len(holders(cluster)) == 2)
        wall_clock[0] += STORED.life_seconds + 1
        assert [await requests_of(node).find(STORED.request_id, "") for node in cluster.nodes] == [None, None]
        await cluster.until(lambda: not holders(cluster), 120)


async def test_a_reader_at_any_node_keeps_a_response_running(autojump_clock: MockClock):
    async with mesh(1, 3) as cluster:
        await load(cluster, cluster.model, (0, 1))
        for has_reader in (True, False):
            copy, events = start(cluster.nodes[0], cluster.request(PROMPT, 200, SEED, 0)), []
            copy.header = replace(copy.header, unread_seconds=2.0)
            if not has_reader:
                await trio.sleep(60)
            await read(cluster.nodes[2], copy.request_id, events)
            assert events[-1] == (b"complete" if has_reader else b"cancelled")


async def test_a_cut_off_backup_without_readers_does_not_cancel_the_response(autojump_clock: MockClock):
    async with mesh(1, 3) as cluster:
        cluster.fabric.speed = replace(cluster.fabric.speed, step_seconds=0.1)  # a long response of few tokens
        await load(cluster, cluster.model, (0, 1))
        origin, backup = cluster.nodes[0], cluster.nodes[2]
        copy = start(origin, cluster.request(PROMPT, 100, SEED, 0))
        held = await requests_of(backup).find(copy.request_id, "")
        held.header = replace(copy.header, unread_seconds=1.0)
        cluster.network.cut({backup.node_id}, {node.node_id for node in cluster.nodes[:2]})
        await cluster.until(lambda: held.is_ended)
        held.header = copy.header  # any of the three may be the origin after the partition
        cluster.network.heal()
        await cluster.until(lambda: copy.is_ended, 120)
        assert copy.journal.outcome == "complete"


@pytest.mark.parametrize(("key_id", "copies"), [("", 2), ("own", 0), ("other", 2)])
async def test_a_deletion_reaches_copies_that_are_all_away(key_id: str, copies: int, autojump_clock: MockClock):
    async with mesh(1, 2) as cluster:
        stays, sleeps = cluster.nodes
        cluster.stop(sleeps)
        await trio.sleep(10)
        keep(sleeps, replace(STORED, client_key_id="own"))
        await requests_of(stays).delete_unseen(STORED.request_id, key_id, 3600)
        cluster.resume(sleeps)
        await cluster.settle(timeout_seconds=120)
        await trio.sleep(5)
        assert len(holders(cluster)) == copies
