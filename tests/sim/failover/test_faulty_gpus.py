"""When a GPU is checked with a model, and what a fault costs. Whole agents on virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.machine import layer_checks
from meshinfer.wire.requests import GenerationFailed
from tests.tools.sim_gpu import FAULT, SimGpu

MODEL = model_card((8 * MIB,) * 8, max_context_tokens=256)
"""It needs two nodes."""
OTHER = replace(model_card((MIB,) * 2), model_id=ModelId("phantom/other"), digest="5a" * 24)
PROMPT, TOKENS, CHECK_SECONDS = (5, 6, 7), 12, 5.0
"""A check takes longer than a load may stall."""


class GpuCluster(Cluster):
    gpus: dict[str, SimGpu]

    async def start(self, name: str, home: Path) -> SimNode:
        node = await super().start(name, home)
        self.gpus.setdefault(name, SimGpu(CHECK_SECONDS)).plug_into(node)
        return node


@dataclass
class Household:
    cluster: GpuCluster

    async def ask(self, tokens: int = TOKENS, **options: Any) -> None:
        request = self.cluster.request(PROMPT, tokens, deadline_seconds=60.0)
        assert await self.cluster.ask(self.cluster.live()[-1], request, **options) == exact_answer(
            PROMPT, request.sampling.seed, tokens
        )

    def holders(self) -> list[SimNode]:
        (instance,) = (
            each for each in self.cluster.live()[-1].instances() if each.placement.model_id == MODEL.model_id
        )
        return [node for node in self.cluster.live() if node.node_id in instance.placement.node_ids]

    def gpu(self, node: SimNode) -> SimGpu:
        return self.cluster.gpus[node.name]

    def checks(self) -> int:
        return sum(len(gpu.checks) for gpu in self.cluster.gpus.values())

    async def unload(self) -> None:
        node = self.cluster.live()[-1]
        for instance in node.instances():
            await node.services.planner.delete(instance)
        await trio.sleep(1)


def faults(node: SimNode) -> list[str]:
    return [each.model_digest for each in node.services.this_node.own_card().main_device.faults]


def trust(home: Household, node: SimNode) -> None:
    (verdict,) = (verdicts := home.gpu(node).verdicts(node.home)).checks()
    verdicts.save(replace(verdict, is_overruled=True))


@asynccontextmanager
async def household(nodes: int, **settings: Any) -> AsyncGenerator[Household]:
    speed = FakeSpeed(load_seconds=1.0, step_seconds=0.05)
    cluster = GpuCluster(
        random.Random(1),
        model=MODEL,
        others=[OTHER],
        speed=speed,
        settings={"standby": False, "load_stall_seconds": 3.0, **settings},
    )
    cluster.gpus = {}
    async with cluster.running(nodes):
        yield Household(cluster)


async def first_holder(home: Household) -> SimNode:
    """A node that the planner chooses, with its verdicts forgotten."""
    await home.ask()
    node = home.holders()[0]
    await home.unload()
    for verdict in (verdicts := home.gpu(node).verdicts(node.home)).checks():
        verdicts.forget(verdict.device, verdict.model_digest)
    return node


@pytest.mark.ci
async def test_only_the_first_load_waits_for_a_check(autojump_clock: MockClock):
    async with household(2) as home:
        await home.ask(on_token=lambda _: None if home.checks() == 2 else pytest.fail("a token before the checks"))
        await home.unload()
        home.cluster.kill(home.cluster.nodes[0])
        await home.cluster.restart(home.cluster.nodes[0])
        await home.cluster.settle(home.cluster.live())
        await home.ask()
        await trio.sleep(2 * CHECK_SECONDS)
        assert home.checks() == 2


async def test_a_new_driver_is_checked_again(autojump_clock: MockClock):
    async with household(2) as home:
        await home.ask()
        await home.unload()
        home.gpu(node := home.cluster.nodes[0]).driver = "2"
        home.gpu(node).plug_into(node)
        await home.ask()
        assert home.checks() == 3


@pytest.mark.ci
async def test_a_fault_costs_only_that_model_on_that_gpu(autojump_clock: MockClock):
    async with household(3) as home:
        node = await first_holder(home)
        home.gpu(node).is_faulty = True
        await home.ask()
        assert node not in home.holders()
        assert faults(node) == [MODEL.digest]
        assert FAULT in node.services.this_node.own_card().main_device.faults[0].what
        home.gpu(node).is_faulty = False
        for other in home.holders():
            home.cluster.kill(other)
        await home.cluster.settle([node])
        await home.cluster.ask(node, home.cluster.request(PROMPT, 2, deadline_seconds=60.0, model_id=OTHER.model_id))


@pytest.mark.ci
@pytest.mark.parametrize("remedy", ["a laptop", "trust"])
async def test_a_model_that_fits_nowhere_else_is_refused_with_the_remedy(remedy: str, autojump_clock: MockClock):
    async with household(2) as home:
        node = home.cluster.nodes[0]
        home.gpu(node).is_faulty = True
        with pytest.raises(NoRoom, match=f"GPU of {node.name} .* `meshinfer engine trust {MODEL.model_id}`") as refusal:
            await home.ask(on_token=lambda _: pytest.fail("a token of the faulty GPU"))
        assert refusal.value.reason == "faulty_gpu"
        if remedy == "trust":
            trust(home, node)
            await trio.sleep(5)  # the agent reads the verdicts again
        else:
            await home.cluster.start("late", node.home.with_name("late"))
            await home.cluster.settle(home.cluster.live())
        await home.ask()
        assert (node in home.holders()) == (remedy == "trust")


@pytest.mark.ci
async def test_a_verdict_ends_the_responses_that_the_gpu_has_computed(autojump_clock: MockClock):
    async with household(3) as home, trio.open_nursery() as nursery:
        await home.ask()
        node, (instance,) = home.holders()[0], home.cluster.nodes[0].instances()
        home.gpu(node).is_faulty, home.gpu(node).seconds = True, 1.0
        rules = node.services.this_node.own_card().cache_rules
        nursery.start_soon(node.services.layer_checks.self_test, instance.instance_id, node.node_id)
        with pytest.raises(GenerationFailed, match=f"GPU of {node.name} has computed a part of this response"):
            await home.ask(200)
        await home.ask()
        assert node not in home.holders()
        assert home.holders()[0].services.this_node.own_card().cache_rules != rules


async def test_a_seat_on_a_faulty_gpu_fails_even_if_the_card_does_not_list_the_fault(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(layer_checks, "MAX_MODEL_FAULTS", 0)
    async with household(2) as home:
        home.gpu(home.cluster.nodes[0]).is_faulty = True
        with pytest.raises(MeshinferError, match="computes this model wrongly"):
            await home.ask(on_token=lambda _: pytest.fail("a token of the faulty GPU"))


@pytest.mark.ci
async def test_a_backup_is_checked_in_advance_so_that_a_failover_does_not_wait(autojump_clock: MockClock):
    async with household(3) as home:
        await home.ask()
        await home.cluster.until(lambda: home.checks() == 3, 60)
        home.cluster.kill(home.holders()[0])
        await home.ask()
        assert home.checks() == 3


@pytest.mark.ci
async def test_a_failover_waits_for_a_check_that_has_not_run(autojump_clock: MockClock):
    async with household(3) as home:
        await home.ask()
        (taker,) = (node for node in home.cluster.nodes if node not in home.holders())
        home.gpu(taker).lacks_memory = home.gpu(taker).is_faulty = True
        await trio.sleep(60)
        assert home.gpu(taker).checks
        home.gpu(taker).lacks_memory = False
        home.cluster.kill(home.holders()[0])
        with pytest.raises(MeshinferError):
            await home.ask(on_token=lambda _: pytest.fail("a token before the check"))
        assert faults(taker)


@pytest.mark.ci
async def test_a_standby_that_fails_its_check_clears_no_cache(autojump_clock: MockClock):
    async with household(3, standby=True) as home:
        await home.ask()
        (spare,) = (node for node in home.cluster.nodes if node not in home.holders())
        home.gpu(spare).is_faulty, rules = True, spare.services.this_node.own_card().cache_rules
        await home.cluster.until(lambda: faults(spare) == [MODEL.digest], 120)
        await home.ask()
        assert spare.services.this_node.own_card().cache_rules == rules


@pytest.mark.ci
async def test_a_check_that_cannot_run_is_no_verdict_and_delays_only_one_load(autojump_clock: MockClock):
    async with household(2) as home:
        for gpu in home.cluster.gpus.values():
            gpu.can_be_checked = False
        await home.ask()
        await home.unload()
        await home.ask()
        await trio.sleep(4 * CHECK_SECONDS)
        assert home.checks() == 8  # each node's own seat and the one for which it is the backup, at two sizes
        assert not any(map(faults, home.cluster.nodes))
        for card in home.cluster.nodes[0].services.this_node.mesh.topology().nodes:
            (notice,) = card.unchecked_gpus
            assert all(each in notice for each in ("a simulated GPU", MODEL.model_id, "there is no reference"))
        await home.unload()
        assert not any(each.services.this_node.own_card().unchecked_gpus for each in home.cluster.nodes)


async def test_a_check_that_lacks_memory_finds_the_fault_with_short_steps(autojump_clock: MockClock):
    async with household(3) as home:
        node = await first_holder(home)
        home.gpu(node).is_faulty, home.gpu(node).most_tokens = True, 16
        await home.ask()
        assert faults(node) == [MODEL.digest]
        assert node not in home.holders()


async def test_the_setting_switches_the_check_off(autojump_clock: MockClock):
    async with household(2, check_gpus=False) as home:
        await home.ask()
        await trio.sleep(2 * CHECK_SECONDS)
        assert not home.checks()
