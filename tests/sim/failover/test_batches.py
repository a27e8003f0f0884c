"""A batch outlives the loss of laptops and a restart of all, and follows the privacy rules. Agents in virtual time."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

import msgspec
import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.extras.batches.api import job
from meshinfer.extras.batches.api.job import BatchHead, BatchJob, lines_in
from meshinfer.extras.batches.api.objects import LIFE_SECONDS, BatchObject, batch_object
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.jobs.journal import value_of
from meshinfer.jobs.requests import JournalWriter
from meshinfer.wire.detached import BATCH, RequestHeader, SummariesRequest
from tests import slow_except
from tests.tools.stored_copies import stored_text

pytestmark = pytest.mark.ci

HEADER = RequestHeader("ab" * 16, BATCH, "", "", LIFE_SECONDS, LIFE_SECONDS)
SECRET = "a private result"


@dataclass
class TokenBatches:
    """Runs batches whose requests are one token each. The API's routes need real time."""

    cluster: Cluster
    node: SimNode

    def is_same(self, one: bytes, other: bytes) -> bool:
        return True

    async def resume(self, writer: JournalWriter) -> None:
        job = BatchJob(self.node.services.batches, writer, self._send, lambda _: "", lambda _: False, lambda _: True)
        await job.run()

    async def _send(self, batch: RequestHeader, request_id: str, path: str, body: bytes) -> tuple[int, bytes]:
        try:
            tokens = await self.cluster.ask(self.node, self.cluster.request(json.loads(body)["prompt"], 1))
        except MeshinferError as error:
            return 503, json.dumps({"error": {"code": error.code}}).encode()
        return 200, json.dumps({"tokens": tokens, "text": SECRET}).encode()


def prompt_of(number: int) -> tuple[int, ...]:
    return divmod(number, 250)


def equip(cluster: Cluster, *nodes: SimNode) -> None:
    for node in nodes:
        node.services.batches.use(TokenBatches(cluster, node))


async def start(node: SimNode, count: int) -> None:
    lines = ({"custom_id": str(each), "body": {"prompt": prompt_of(each)}} for each in range(count))
    content = value_of("\n".join(map(json.dumps, lines)).encode())
    head = msgspec.msgpack.encode(BatchHead("/v1/completions", "file", int(time.time())))
    copy = node.services.batches.start(HEADER, {"input": [content]}, None, is_copied=True, event=head)
    await node.services.batches.until_copied(copy, 60)


async def when_done(node: SimNode, count: int, status: str = "in_progress") -> BatchObject:
    with trio.fail_after(24 * 3600):
        while True:
            with suppress(PeerLost):
                (summary,) = await node.services.batches.summaries(SummariesRequest("", HEADER.request_id))
                batch = batch_object(summary)
                assert (batch["errors"], batch["request_counts"]["failed"]) == (None, 0)
                if batch["request_counts"]["completed"] >= count and batch["status"] in (status, "completed"):
                    return batch
            await trio.sleep(1)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", slow_except((300, 50_000), (300,)))
async def test_each_request_has_one_result_after_losses_and_a_full_restart(count: int, autojump_clock: MockClock):
    async with Cluster(random.Random(1), speed=SPEED).running(3) as cluster:
        equip(cluster, *cluster.nodes)
        await start(cluster.nodes[0], count)

        await when_done(cluster.nodes[1], count // 10)
        cluster.kill(cluster.nodes[0])
        await when_done(cluster.nodes[1], 3 * count // 10)
        equip(cluster, await cluster.restart(cluster.nodes[0]))
        await cluster.settle()

        await when_done(cluster.nodes[1], 4 * count // 10)
        (origin,) = (node for node in cluster.live() if any(each.is_origin for each in node.services.batches.store))
        cluster.stop(origin)
        await when_done(next(node for node in cluster.live() if node is not origin), 5 * count // 10)
        cluster.resume(origin)

        before = await when_done(origin, 6 * count // 10)
        assert before["status"] == "in_progress"
        for node in (killed := cluster.live()):
            cluster.kill(node)
        for node in killed:
            equip(cluster, await cluster.restart(node))

        reader = cluster.live()[0]
        await when_done(reader, count, "completed")
        requests = reader.services.batches
        copy = await requests.find(HEADER.request_id, "")
        await requests.until(copy, lambda: copy.journal.is_ended, 60)
        output = tuple(part for name, values in copy.journal.values.items() if name != "input" for part in values[0])
        results = [json.loads(line) async for lines in lines_in(requests, output) for _, line in lines]
    assert Counter(int(each["custom_id"]) for each in results) == Counter(range(count))
    for each in results:
        assert tuple(each["response"]["body"]["tokens"]) == exact_answer(prompt_of(int(each["custom_id"])), 7, 1)


async def test_an_expired_batch_keeps_its_results_when_its_first_laptop_returns(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
):
    async with Cluster(random.Random(1), speed=SPEED).running(3) as cluster:
        first, other, _ = cluster.nodes
        equip(cluster, *cluster.nodes)
        await start(first, 200)
        await when_done(other, 20)
        cluster.kill(first)
        await when_done(other, 80)
        monkeypatch.setattr(job, "WINDOW_SECONDS", 0)
        await trio.sleep(5)
        equip(cluster, returned := await cluster.restart(first))
        await trio.sleep(60)
        for node in (returned, other):
            (summary,) = await node.services.batches.summaries(SummariesRequest("", HEADER.request_id))
            batch = batch_object(summary)
            assert (batch["status"], batch["request_counts"]["completed"] >= 80) == ("expired", True)


def disks_with_results(cluster: Cluster) -> int:
    return sum(SECRET.encode() in stored_text(node.home, HEADER.request_id) for node in cluster.live())


async def test_a_batch_goes_on_without_the_cache_and_its_deletion_reaches_all_disks(autojump_clock: MockClock):
    async with Cluster(random.Random(1), speed=SPEED).running(3) as cluster:
        first, other, _ = cluster.nodes
        equip(cluster, *cluster.nodes)
        await start(first, 100)
        await when_done(other, 10)
        await other.services.cache.switch_mesh(on=False)
        with pytest.raises(Refused, match="cache is off"):
            first.services.batches.require_storing()
        cluster.kill(first)
        await when_done(other, 100, "completed")
        equip(cluster, first := await cluster.restart(first))
        await cluster.until(lambda: first.services.batches.store.get(HEADER.request_id).journal.has_result, 60)
        await trio.sleep(1)
        assert disks_with_results(cluster) == 2
        await first.services.batches.delete_all([HEADER])
        await cluster.until(lambda: disks_with_results(cluster) == 0)
