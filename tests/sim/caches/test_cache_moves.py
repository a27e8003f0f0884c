"""The KV cache follows its layers to other nodes, so that a move computes only the last block again."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from meshinfer.base.errors import DeadlineExceeded
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.topology.placement import Placement, Seat
from meshinfer.topology.speed import KindSpeed, NodeSpeed
from meshinfer.wire.messages import Place
from tests.tools.machine_cards import announce_main

pytestmark = pytest.mark.ci

WORKLOAD = Workload(2048, 1)
PROMPT = tuple(range(1000))
OTHER_PROMPT = tuple(range(5000, 6000))
DENSE = model_card((4 * MIB,) * 8, kv_elements_per_token=64, weight_kind="q4g64", head_kind="q4g64")
RECURRENT = replace(DENSE, layers=tuple(replace(layer, state_elements=16) for layer in DENSE.layers))
BOTH = pytest.mark.parametrize(
    "model", [pytest.param(DENSE, id="dense"), pytest.param(RECURRENT, id="recurrent", marks=pytest.mark.slow)]
)


class Mesh:
    """A cluster that counts the tokens which each node computes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.origin, self.computed = cluster, cluster.nodes[0], Counter[str]()
        cluster.fabric.witness = self._count

    def _count(self, step: Step) -> None:
        self.computed[step.node_id] += step.tokens

    @property
    def placement(self) -> Placement:
        (instance,) = self.origin.instances()
        return instance.placement

    async def place(self, *seats: tuple[SimNode, int, int], workload: Workload = WORKLOAD) -> None:
        model = self.cluster.model
        preview = await self.origin.services.planner.previews.preview(
            model.model_id, workload, Constraints(), replaces=True
        )
        chosen = tuple(Seat(node.node_id, start, end) for node, start, end in seats)
        placement = replace(preview.plans[0].placement, seats=chosen)
        await self.origin.services.placer.client.place(
            Place(model.model_id, workload, Constraints(), placement, replaces=True)
        )

    async def ask(self, prompt: tuple[int, ...], tokens: int, on_token=None) -> tuple[int, ...]:
        """Check a whole answer, and return the conversation. `computed` starts anew."""
        self.computed.clear()
        request = self.cluster.request(prompt, tokens, deadline_seconds=600, workload=WORKLOAD)
        answer = await self.cluster.ask(self.origin, request, on_token)
        assert answer == exact_answer(prompt, 7, tokens)
        return prompt + answer

    async def leave(self, node: SimNode) -> None:
        await node.services.leave("node left")
        await node.mesh.leave()
        self.cluster.kill(node)


@asynccontextmanager
async def running(count: int, model: ModelCard, *, replicas: bool = False) -> AsyncGenerator[Mesh]:
    """Without `replicas`, only a move can bring blocks to another node."""
    cluster = Cluster(random.Random(1), model=model, speed=SPEED, settings={"shared_prefill": replicas})
    with pytest.MonkeyPatch.context() as patch:
        if not replicas:
            patch.setattr("meshinfer.failover.replicas.sync.replica_node", lambda *_: None)
        async with cluster.running(count):
            await trio.sleep(1)
            yield Mesh(cluster)
    assert cluster.network.failures == []


@pytest.mark.slow
@BOTH
async def test_a_leaving_node_hands_over_running_and_idle_conversations(model: ModelCard, autojump_clock) -> None:
    async with running(3, model) as mesh, trio.open_nursery() as nursery:
        first, leaving, heir = mesh.cluster.nodes
        await mesh.place((first, 0, 4), (leaving, 4, 8))
        idle = await mesh.ask(OTHER_PROMPT, 5)
        await trio.sleep(90)
        await mesh.ask(PROMPT, 300, lambda index: nursery.start_soon(mesh.leave, leaving) if index == 20 else None)
        (seat,) = (seat for seat in mesh.placement.seats if seat.end == 8)
        assert seat.node_id == heir.node_id
        assert 0 < mesh.computed[heir.node_id] <= 280 + 2 * BLOCK_TOKENS
        assert leaving not in mesh.cluster.live()
        await mesh.ask((*idle, 1, 2), 1)
        assert max(mesh.computed.values()) <= BLOCK_TOKENS


@BOTH
async def test_a_pool_that_grows_onto_other_nodes_takes_its_cache_along(model: ModelCard, autojump_clock) -> None:
    async with running(2, model) as mesh:
        small, large = mesh.cluster.nodes
        await mesh.place((small, 0, 8), workload=Workload(1024, 1))
        conversation = await mesh.ask(PROMPT, 5)
        small.services.this_node.announce(memory_usable_bytes=20 * MIB)
        await trio.sleep(3)
        await mesh.ask((*conversation, *range(100)), 1)
        assert large.node_id in mesh.placement.node_ids
        assert max(mesh.computed.values()) <= 100 + BLOCK_TOKENS


@BOTH
async def test_a_faster_node_that_joins_takes_over_during_an_answer(model: ModelCard, autojump_clock) -> None:
    def measure(node: SimNode, step_seconds: float) -> None:
        announce_main(
            node.services.this_node, speeds=(KindSpeed("q4g64", NodeSpeed(32 * MIB / step_seconds, 1e10, 0.0)),)
        )

    async with running(1, model) as mesh, trio.open_nursery() as nursery:
        slow, times = mesh.origin, []
        mesh.cluster.fabric.slowdowns[slow.node_id] = 10
        measure(slow, 10 * SPEED.step_seconds)

        async def join() -> None:
            measure(await mesh.cluster.start("fast", slow.home / "fast"), SPEED.step_seconds)

        def on_token(index: int) -> None:
            times.append(trio.current_time())
            if index == 5:
                nursery.start_soon(join)

        await mesh.ask(PROMPT, 400, on_token)
        fast = mesh.cluster.nodes[-1].node_id
        assert mesh.placement.node_ids == (fast,)
        assert mesh.computed[fast] > 50
        assert mesh.computed.total() <= len(PROMPT) + 400 + 2 * BLOCK_TOKENS
        assert mesh.origin.instances()[0].epoch == 2


@BOTH
async def test_a_load_with_other_cuts_after_a_restart_finds_the_cache(model: ModelCard, autojump_clock) -> None:
    async with running(3, model) as mesh:
        cluster = mesh.cluster
        a, b, _ = cluster.nodes
        await mesh.place((a, 0, 4), (b, 4, 8))
        conversation = await mesh.ask(PROMPT, 5)
        await trio.sleep(2)
        before = list(cluster.nodes)
        for node in before:
            cluster.kill(node)
        a, b, c = [await cluster.restart(node) for node in before]
        await cluster.settle([a, b, c])
        mesh.origin = a
        await mesh.place((b, 0, 2), (c, 2, 6), (a, 6, 8))
        await mesh.ask((*conversation, 1, 2), 1)
        assert len(mesh.computed) == 3
        assert max(mesh.computed.values()) <= BLOCK_TOKENS


@pytest.mark.parametrize("fault", ["kill", "stop", "stall"])
async def test_a_lost_or_stalled_source_does_not_hold_up_a_session(fault: str, autojump_clock) -> None:
    async with running(2, DENSE) as mesh:
        new, old = mesh.cluster.nodes
        await mesh.place((old, 0, 8))
        conversation = await mesh.ask(PROMPT, 5)
        await mesh.place((new, 0, 8))

        async def never(*_: object) -> None:
            await trio.sleep_forever()

        if fault == "stall":  # it lists its blocks, but sends none
            new.services.cache_sync.exchange.fetch = never
        else:
            getattr(mesh.cluster, fault)(old)
        with trio.fail_after(8):  # in virtual time
            await mesh.ask((*conversation, 1), 1)
        assert mesh.computed[new.node_id] > len(PROMPT)


async def test_a_session_waits_for_its_own_blocks_and_not_for_others(autojump_clock) -> None:
    async with running(2, DENSE) as mesh:
        new, old = mesh.cluster.nodes
        await mesh.place((old, 0, 8))
        wanted = await mesh.ask(PROMPT, 5)
        await trio.sleep(90)
        await mesh.ask(OTHER_PROMPT, 5)
        await trio.sleep(90)
        await mesh.ask((1, 2), 1)  # neither of the long conversations is in use now
        exchange = new.services.cache_sync.exchange
        fetch = exchange.fetch

        async def only_at_full_speed(node_id, batch, network_share: float):
            if network_share() < 1:
                await trio.sleep_forever()
            return await fetch(node_id, batch, network_share)

        exchange.fetch = only_at_full_speed
        await mesh.place((new, 0, 8))
        await mesh.ask((*wanted, 1), 1)
        assert mesh.computed[new.node_id] <= BLOCK_TOKENS
        assert sum(each.blocks for each in new.block_store.usage()) < 2 * (len(PROMPT) // BLOCK_TOKENS)


@pytest.mark.parametrize(("list_seconds", "step_seconds"), [(2.0, SPEED.step_seconds), (6.0, 10.0)])
async def test_a_session_waits_for_a_busy_source_to_list_its_blocks(
    list_seconds: float, step_seconds: float, autojump_clock
) -> None:
    async with running(2, DENSE) as mesh:
        new, old = mesh.cluster.nodes
        await mesh.place((old, 0, 8))
        conversation = await mesh.ask(PROMPT, 5)
        exchange, speed = new.services.cache_sync.exchange, NodeSpeed(32 * MIB / step_seconds, 1e7 / step_seconds, 0.0)
        announce_main(new.services.this_node, speeds=(KindSpeed("q4g64", speed),))
        list_blocks = exchange.list_blocks

        async def slowly(node_id, request, timeout_seconds: float):
            if not request.cursor.serial:
                await trio.sleep(min(list_seconds, timeout_seconds))
                if timeout_seconds < list_seconds:
                    raise DeadlineExceeded("no reply")
            return await list_blocks(node_id, request, timeout_seconds)

        exchange.list_blocks = slowly
        await mesh.place((new, 0, 8))
        await mesh.ask((*conversation, 1), 1)
        assert mesh.computed[new.node_id] <= BLOCK_TOKENS
