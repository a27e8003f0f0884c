"""An origin collects the log-probabilities of a prompt across failovers. All times are virtual."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.requests import Generated, Waiting
from tests.sim.caches.test_cache_moves import DENSE, PROMPT, RECURRENT, WORKLOAD, Mesh, running


async def scores(mesh: Mesh, victim=None) -> list[float | None]:
    """`victim` is killed late in the prompt."""
    request = replace(mesh.cluster.request(PROMPT, 3, deadline_seconds=600, workload=WORKLOAD), scores_prompt=True)
    found: list[Generated] = []
    async with mesh.origin.services.sessions.generate(request) as events:
        async for event in events:
            if isinstance(event, Generated):
                found += event.prompt_scores
            elif victim and isinstance(event, Waiting) and event.phase == "prefill" and event.done > 0.7:
                victim = mesh.cluster.kill(victim)
    assert not victim
    assert [each.token_id for each in found] == list(PROMPT)
    return [each.logprob for each in found]


@pytest.mark.ci
@pytest.mark.parametrize("model", [DENSE, RECURRENT], ids=["dense", "recurrent"])
async def test_a_failover_and_a_warm_cache_change_no_score(model: ModelCard, autojump_clock) -> None:
    async with running(3, model, replicas=True) as mesh:
        first, lost, _ = mesh.cluster.nodes
        await mesh.place((first, 0, 4), (lost, 4, 8))
        await trio.sleep(15)
        cold = await scores(mesh)
        assert len(set(cold)) > 50
        assert await scores(mesh, lost) == cold
        assert await scores(mesh) == cold
