"""A model with recurrent states keeps its cache hits and its answers when nodes fail."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import trio

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.wire.records import PromptOutline
from meshinfer.wire.requests import Generated
from tests.sim.whole_agents import simulate
from tests.tools import chaos_simulation
from tests.tools.chaos import IN_OTHER_FORMS, OTHER_FORMS, PIPELINE, Form, scenarios

SYSTEM = tuple(range(100, 160))


def hybrid_card(*arguments: Any, **options: Any) -> ModelCard:
    card = model_card(*arguments, **options)
    return replace(card, layers=tuple(replace(layer, state_elements=16) for layer in card.layers))


async def cached_tokens(cluster: Cluster, origin: SimNode, prompt: tuple[int, ...]) -> int:
    request = cluster.request(prompt, 6, workload=Workload(context_tokens=256, concurrency=2))
    request = replace(request, outline=PromptOutline(len(SYSTEM), len(prompt) - 2, (len(prompt) - 2,)))
    async with origin.services.sessions.generate(request) as events:
        tokens = [event async for event in events if isinstance(event, Generated)]
    assert tuple(token.token_id for token in tokens) == exact_answer(prompt, 7, 6)
    return tokens[0].cached_tokens


@pytest.mark.ci
@pytest.mark.parametrize("victim", [0, *(pytest.param(seat, marks=pytest.mark.slow) for seat in (1, 2))])
def test_snapshots_outlast_the_loss_of_a_node(victim: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = (*SYSTEM, *range(20))
        assert await cached_tokens(cluster, cluster.nodes[0], first) == 0
        (instance,) = cluster.nodes[0].instances()
        assert len(instance.placement.seats) == 3
        assert instance.placement.snapshots > 0
        lost = cluster.node_of(instance.placement.seats[victim].node_id)
        assert lost is not None
        await trio.sleep(10)  # for the replicas
        cluster.kill(lost)
        await trio.sleep(30)
        cached = partial(cached_tokens, cluster, cluster.live()[0])
        assert await cached(first) == 78
        assert await cached((*first[:78], *range(30, 50))) == 78
        assert await cached((*SYSTEM, *range(50, 70))) == 60

    model = hybrid_card((8 * MIB,) * 8)
    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES, speed=SPEED, model=model), scenario, 4)


@pytest.mark.slow
@pytest.mark.parametrize("form", [PIPELINE, OTHER_FORMS[0]], ids=["pipeline", "tensor"])
@pytest.mark.parametrize("name", IN_OTHER_FORMS)
def test_faults_keep_the_promises(name: str, form: Form, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chaos_simulation, "model_card", hybrid_card)
    monkeypatch.setattr(chaos_simulation, "PROMPT_TOKENS", 40)  # long enough for a snapshot
    outcome = chaos_simulation.play(next(each for each in scenarios() if each.name == name), 0, form=form)
    assert outcome.violations == ()
