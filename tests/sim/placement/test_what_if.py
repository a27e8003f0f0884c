"""A plan that assumes a change predicts the plan after that change is really made."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.units import GIB, parse_bytes
from meshinfer.extras.simulator.phantoms import dense_model
from meshinfer.planning.costs.cost import HYSTERESIS
from meshinfer.topology.speed import LinkSpeed
from tests.rotation import rotating_seeds
from tests.sim.whole_agents import simulate
from tests.tools.machine_cards import announce_main
from tests.tools.planning_household import SOFTWARE_SECONDS, PlanningHousehold
from tests.tools.timed_mesh import SimLaptop

KINDS = ("cable", "memory", "bought", "away")
MODEL = replace(dense_model(14).card, max_context_tokens=32_768)
WIFI = LinkSpeed(0.008, 12e6, SOFTWARE_SECONDS)
NOISE = 0.05
"""The links are measured anew after a change, and each probe errs by up to 2 %."""


def play(seed: int, laptops: list[SimLaptop], wifi: LinkSpeed, scenario: Any) -> None:
    async def measured_first(home: Any) -> None:
        await home.measured()
        await scenario(home)

    simulate(PlanningHousehold(seed, laptops, wifi, MODEL), measured_first, len(laptops))


async def make(home: PlanningHousehold, change: str) -> None:
    """Really make a change that is given as a value of `assume`."""
    kind, _, value = change.partition("=")
    if kind == "cable":
        home.plug_cable([home.named(each) for each in value.split(",")] if value else home.live())
    elif kind == "memory":
        name, _, size = value.partition("+")
        home.add_memory(home.named(name), parse_bytes(size))
    elif value.startswith("node"):
        await home.start(value, home.named(value).home)
    else:
        await home.add_laptop(SimLaptop(max(each.speed for each in home.laptops), parse_bytes(value)))
    await trio.sleep(10)
    await home.measured()


@pytest.mark.ci
@pytest.mark.parametrize("seed", rotating_seeds(range(100), 2))
def test_an_assumed_change_predicts_the_plan_that_follows(seed: int) -> None:
    draw, kind = random.Random(seed), KINDS[seed % len(KINDS)]
    laptops = [SimLaptop(draw.uniform(0.5, 8), draw.randint(3, 9) * GIB) for _ in range(draw.randint(2, 3))]
    wifi = LinkSpeed(draw.uniform(0.002, 0.02), draw.uniform(5e6, 40e6), SOFTWARE_SECONDS)
    options = draw.choice(({}, {"context": 16_384, "concurrency": 1}))

    async def scenario(home: PlanningHousehold) -> None:
        last = home.nodes[-1]
        if kind == "away":
            home.kill(last)
            await trio.sleep(60)
        size = f"{draw.randint(2, 12)}GiB"
        changes = {"memory": f"memory={last.name}+{size}", "bought": f"laptop={size}", "away": f"laptop={last.name}"}
        change = changes.get(kind, kind)
        predicted, *others = (await home.plan(assume=change, **options))["previews"]
        assert not home.nodes[0].instances()

        await make(home, change)

        real = (await home.plan(**options))["previews"][0]
        assert bool(predicted["error"]) == bool(real["error"])
        if not real["error"]:
            assert len(predicted["seats"]) == len(real["seats"])
            for field in ("strategy", "context_tokens", "concurrency"):
                assert predicted["placement"][field] == real["placement"][field]
            seconds = real["prediction"]["objective_seconds"]
            chosen, *rest = (
                each["prediction"]["objective_seconds"] for each in (predicted, *others) if not each["error"]
            )
            # The planner prefers more room, or no fetch, unless another plan is clearly faster. Noise can tip that.
            tipping = [each for each in rest if chosen / each == pytest.approx(1 + HYSTERESIS, rel=0.03)]
            assert any(each == pytest.approx(seconds, rel=NOISE) for each in (chosen, *tipping))

    play(seed, laptops, wifi, scenario)


def test_the_advised_memory_is_the_least_that_makes_a_model_fit() -> None:
    sizes = {"context": 8192, "concurrency": 1}

    async def scenario(home: PlanningHousehold) -> None:
        (change,) = (await home.plan(advise=True, **sizes))["advice"]["assume"]
        start, _, size = change.rpartition("+")
        assert start.startswith("memory=")
        assert (await home.plan(assume=f"{start}+{parse_bytes(size) - GIB // 4}", **sizes))["previews"][0]["error"]
        await make(home, change)
        assert not (await home.plan(**sizes))["previews"][0]["error"]

    play(1, [SimLaptop(1, 7 * GIB // 2)] * 2, WIFI, scenario)


def test_the_advice_gains_what_it_says_until_nothing_would_help() -> None:
    async def scenario(home: PlanningHousehold) -> None:
        before = await home.plan(advise=True)
        assert before["advice"]["assume"] == ["cable"]
        await make(home, "cable")
        after = await home.plan()
        old, new = (each["previews"][0]["prediction"]["objective_seconds"] for each in (before, after))
        assert before["advice"]["gain"] == pytest.approx(old / new, rel=NOISE)
        alone = await home.plan(advise=True, assume="memory=node0+64GiB", nodes="node0")
        assert alone["advice"]["text"].startswith("No cable")

    play(1, [SimLaptop(16, 5 * GIB)] * 2, LinkSpeed(0.02, 5e6, SOFTWARE_SECONDS), scenario)


def test_no_gain_is_predicted_from_assumed_speeds() -> None:
    async def scenario(home: PlanningHousehold) -> None:
        announce_main(home.nodes[1].services.this_node, speeds=())
        await trio.sleep(10)
        plan = await home.plan(assume="cable", advise=True)
        for each in (plan["assumed"], plan["advice"]):
            assert "gain" not in each
            assert "has not measured its speed yet" in each["text"]

    play(1, [SimLaptop(16, 5 * GIB)] * 2, WIFI, scenario)


def test_closing_programs_is_advised_before_buying_a_laptop() -> None:
    async def scenario(home: PlanningHousehold) -> None:
        announce = home.nodes[0].services.this_node.announce
        announce(load=1.0)
        announce_main(home.nodes[0].services.this_node, computes_float32=True, keeps_weights=True)
        before = await home.plan(advise=True)
        assert before["advice"]["assume"] == ["idle=node0"]
        assumed = await home.plan(assume="idle")
        announce(load=0.0)
        await trio.sleep(10)
        assert assumed["previews"][0]["prediction"] == (await home.plan())["previews"][0]["prediction"]

    play(1, [SimLaptop(0.2, 32 * GIB)], WIFI, scenario)


def test_a_change_that_cannot_be_assumed_is_refused_with_the_reason() -> None:
    reasons = {
        "wifi": "cable=NODE,NODE",
        "cable": "two laptops",
        "memory=ben+1GiB": "node0",
        "memory=node0+1": "too little",
        "laptop=node0": "here already",
        "laptop=ben": "has not seen",
        "memory=node1+1GiB": "node1 is away. Also assume laptop=node1",
    }

    async def scenario(home: PlanningHousehold) -> None:
        home.kill(home.nodes[1])
        await trio.sleep(60)
        for change, reason in reasons.items():
            reply = await home.get("/instance/previews", model_id=MODEL.model_id, assume=change)
            assert (reply.status, reply.json["error"]["param"]) == (400, "assume")
            assert reason in reply.json["error"]["message"]

    play(1, [SimLaptop(1, 16 * GIB)] * 2, WIFI, scenario)
