"""A loss is reported alike everywhere, and the usable context stays true during it. Whole agents in virtual time."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, with_experts
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.failover.absences import LONGEST_DELAY_SECONDS, STAY_SECONDS, NodeAway
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import Generated, Waiting
from tests import slow_except
from tests.sim.failover.test_disk_failover import MIXTURE, ask, is_on_disk, with_disk
from tests.sim.failover.test_sleep import sleep
from tests.sim.failover.test_waiting import disconnect, responding, room

LONG_MIXTURE = with_experts(model_card((8 * MIB,) * 8, kv_elements_per_token=512))
"""Its split holds a longer context than one node with a disk."""
LONG_DENSE = model_card((6 * MIB,) * 8, kv_elements_per_token=512)
FAST = replace(SPEED, prefill_seconds_per_token=1e-5)

pytestmark = pytest.mark.ci


def reports(cluster: Cluster) -> list[Interruption]:
    return cluster.nodes[0].services.placer.interruptions.all()


def steps(cluster: Cluster) -> list[tuple[str, ...]]:
    return [(each.next_step, *(f"{node.name} {node.state}" for node in each.nodes)) for each in reports(cluster)]


async def usable_context(cluster: Cluster) -> int:
    return await cluster.nodes[0].services.placer.growth.usable_context(cluster.model.model_id)


async def take_away(cluster: Cluster, how: str) -> None:
    other = cluster.nodes[1]
    assert other.services.pausing is not None
    if how == "paused":
        await other.services.pausing.pause(1000)
    elif how == "left":
        await other.services.leave("node left")
        await other.mesh.leave()
        cluster.kill(other)
    else:
        (cluster.stop if how == "lost" else cluster.kill)(other)


async def test_each_step_is_announced_with_its_time(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "meshinfer.failover.interruptions")
    async with room(model=MIXTURE) as cluster:
        async with responding(cluster) as response:
            cluster.stop(cluster.nodes[1])
            await trio.sleep(10)
            (report,) = reports(cluster)
            assert steps(cluster) == [("switch", "node1 lost")]
            assert response.reports[-1].key == report.key
            assert await cluster.until(lambda: is_on_disk(cluster), 60) == pytest.approx(report.seconds, abs=4)
        await trio.sleep(1)
        assert steps(cluster) == [("on_disk", "node1 lost")]
        cluster.resume(cluster.nodes[1])
        await trio.sleep(10)
        (report,) = reports(cluster)
        assert steps(cluster) == [("return", "node1 back")]
        assert await cluster.until(lambda: not reports(cluster), STAY_SECONDS) == pytest.approx(report.seconds, abs=4)
    logged = [each.getMessage() for each in caplog.records if each.getMessage().startswith("node1")]
    for part in ("continues from disk in about", "until node1 is back", "to memory in about"):
        assert sum(part in text for text in logged) == 1


@pytest.mark.parametrize(
    ("how", "text"),
    [("paused", "until you run `meshinfer resume` on node1"), ("left", "until node1 is back"), ("killed", "was lost")],
)
async def test_the_report_says_how_the_node_went(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, how: str, text: str
) -> None:
    async with room(model=MIXTURE) as cluster:
        await take_away(cluster, how)
        await trio.sleep(20)
        state = f"node1 {'lost' if how == 'killed' else how}"
        assert (steps(cluster), reports(cluster)[0].needs_request) == ([("switch", state)], True)
        await ask(cluster)
        assert steps(cluster) == [("on_disk", state)]
        assert text in reports(cluster)[0].text
    warnings = [
        each.getMessage()
        for each in caplog.records
        if each.name.startswith(("meshinfer.failover", "meshinfer.placement", "meshinfer.sessions"))
    ]
    # Only a node that leaves warns, in its own log.
    assert [each.startswith("could not hand over") for each in warnings] == ([True] if how == "left" else [])


async def test_a_model_that_needs_the_node_says_how_long_it_waits(autojump_clock: MockClock) -> None:
    async with room(settings={"node_wait_seconds": 60.0}) as cluster:
        disconnect(cluster, cluster.nodes[1])
        await trio.sleep(20)
        assert (steps(cluster), reports(cluster)[0].seconds) == ([("wait", "node1 lost")], pytest.approx(40, abs=3))
        await trio.sleep(60)
        assert steps(cluster) == []


async def test_a_fast_repair_names_the_lost_node(autojump_clock: MockClock) -> None:
    async with room(3) as cluster, responding(cluster) as response:
        cluster.kill(cluster.nodes[1])
    last = response.reports[-1]
    assert (last.nodes[0].name, last.next_step, sorted(last.taken_by)) == ("node1", "repair", ["node0", "node2"])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["lost", "killed", "left", "paused"])
async def test_the_usable_context_from_disk_is_served(autojump_clock: MockClock, how: str) -> None:
    async with room(model=LONG_MIXTURE, speed=FAST, memory_bytes=62 * MIB) as cluster:
        split = await usable_context(cluster)
        await take_away(cluster, how)
        await ask(cluster)
        tokens = await usable_context(cluster)
        assert 256 < tokens < split
        await ask(cluster, (1,) * (tokens - 3))
        await trio.sleep(1)
        assert (is_on_disk(cluster), await usable_context(cluster)) == (True, tokens)
        assert reports(cluster)[0].context_tokens == tokens


@pytest.mark.parametrize("model", slow_except([LONG_MIXTURE, LONG_DENSE], [LONG_MIXTURE]), ids=["experts", "dense"])
async def test_a_long_prompt_waits_while_it_is_listed_and_says_why(autojump_clock: MockClock, model: object) -> None:
    async with room(model=model, speed=FAST, memory_bytes=62 * MIB) as cluster:
        split, told = await usable_context(cluster), list[Interruption | None]()
        cluster.stop(cluster.nodes[1])
        await trio.sleep(10)
        assert await usable_context(cluster) == split

        async def ask_long() -> None:
            request = cluster.request((1,) * (split - 10), 3, 7, 900)
            async with cluster.nodes[0].services.sessions.generate(request) as events:
                async for event in events:
                    assert not isinstance(event, Generated)
                    told.extend([event.interruption] if isinstance(event, Waiting) and event.waits_for else [])

        with pytest.raises(NodeAway, match=r"a conversation of \d+ tokens .* needs node1") as refused:
            await ask_long()
        tokens = await usable_context(cluster)
        assert refused.value.seconds == pytest.approx(LONGEST_DELAY_SECONDS, abs=3)
        assert refused.value.lengths == (split - 9, tokens)
        assert told[-1] is not None
        assert (told[-1].conversation_tokens, told[-1].context_tokens) == refused.value.lengths
        await ask(cluster, (1,) * (tokens - 3))


async def test_a_model_that_left_with_its_only_node_is_said_to_wait_for_a_request(autojump_clock: MockClock) -> None:
    async with room(on=(1,), model=LONG_DENSE, speed=FAST, memory_bytes=62 * MIB) as cluster:
        cluster.kill(cluster.nodes[1])
        await trio.sleep(60)
        (report,) = reports(cluster)
        assert "continues on the remaining laptops with the next request" in report.text


async def test_a_repair_that_needs_a_smaller_pool_is_said_to_wait_for_a_request(autojump_clock: MockClock) -> None:
    async with room(model=LONG_DENSE, speed=FAST, memory_bytes=62 * MIB) as cluster:
        large = Place(cluster.model.model_id, Workload(512, 6), Constraints(), replaces=True)
        await cluster.nodes[0].services.placer.loader.load(large)
        await trio.sleep(30)
        cluster.kill(cluster.nodes[1])
        await trio.sleep(90)
        (report,) = reports(cluster)
        assert "continues on the remaining laptops with the next request" in report.text
        await ask(cluster)


async def test_wakes_change_neither_the_context_nor_a_repair_in_memory(autojump_clock: MockClock) -> None:
    seen = set[tuple[object, ...]]()
    async with room(model=LONG_DENSE, speed=FAST, memory_bytes=62 * MIB) as cluster, trio.open_nursery() as nursery:
        await ask(cluster)
        await trio.sleep(5)
        nursery.start_soon(sleep, cluster, 2, 29)
        await trio.sleep(35)  # the first wake may be a return
        for _ in range(120):
            (instance,) = cluster.nodes[0].instances()
            seen.add((instance.state, instance.placement.node_ids, await usable_context(cluster)))
            await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert [each[:2] for each in seen] == [("ready", (cluster.nodes[0].node_id,))]


async def test_a_wait_ends_when_the_disk_is_fast_enough_again(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE, equip=with_disk(1e6)) as cluster:
        own, other = cluster.nodes
        async with responding(cluster) as response:
            cluster.stop(other)
            await trio.sleep(40)
            assert "it would decode only" in reports(cluster)[0].text
            own.services.this_node.announce(disk_read_bytes_per_second=3e9)
            await cluster.until(lambda: is_on_disk(cluster), 30)
            assert await own.services.placer.disk_failovers.longest_tokens(MIXTURE.model_id)
        assert response.is_right


async def test_a_wait_that_starts_again_says_why(autojump_clock: MockClock) -> None:
    async with room() as cluster:
        cluster.stop(cluster.nodes[1])
        await trio.sleep(40)
        assert not reports(cluster)[0].delayed_by
        cluster.resume(cluster.nodes[1])
        await trio.sleep(8)
        cluster.stop(cluster.nodes[1])
        await trio.sleep(10)
        assert "limit has started again, because node1 was back briefly" in reports(cluster)[0].text


async def test_a_countdown_rises_only_with_a_reason(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE) as cluster:
        cluster.stop(cluster.nodes[1])
        await trio.sleep(10)
        (before,) = reports(cluster)
        cluster.nodes[0].services.this_node.announce(disk_bytes_per_second=1e5)
        await trio.sleep(15)
        (after,) = reports(cluster)
        assert after.seconds > before.seconds
        assert ("later than predicted" in before.text, "later than predicted" in after.text) == (False, True)
