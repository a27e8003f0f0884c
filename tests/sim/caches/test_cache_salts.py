"""Requests hit only the prefix cache of their own salt: in memory, on disk, and after a failover. All times are virtual."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.planning.model_card import ModelCard
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from tests.sim.caches.test_cache_moves import DENSE, PROMPT, RECURRENT, WORKLOAD, Mesh, running
from tests.sim.caches.test_disk_lookup import restart_after_a_turn


async def hits(mesh: Mesh, salt: str, tokens: int = 2, on_token=None) -> bool:
    mesh.computed.clear()
    request = replace(mesh.cluster.request(PROMPT, tokens, deadline_seconds=600, workload=WORKLOAD), cache_salt=salt)
    assert await mesh.cluster.ask(mesh.origin, request, on_token) == exact_answer(PROMPT, 7, tokens)
    return max(mesh.computed.values()) < len(PROMPT) / 2


@pytest.mark.ci
@pytest.mark.parametrize("model", [DENSE, RECURRENT], ids=["dense", "recurrent"])
async def test_each_salt_has_its_own_cache(model: ModelCard, autojump_clock) -> None:
    async with running(2, model) as mesh:
        first, last = mesh.cluster.nodes
        await mesh.place((first, 0, 4), (last, 4, 8))
        assert [await hits(mesh, salt) for salt in ("ann", "ann", "", "bob", "bob")] == [
            False,
            True,
            False,
            False,
            True,
        ]
        await restart_after_a_turn(mesh)
        first, last = mesh.cluster.live()
        await mesh.place((first, 0, 4), (last, 4, 8))
        assert [await hits(mesh, salt) for salt in ("eve", "ann", "")] == [False, True, True]


@pytest.mark.ci
async def test_a_salted_response_continues_from_its_replica(autojump_clock) -> None:
    async with running(3, DENSE, replicas=True) as mesh:
        first, lost, heir = mesh.cluster.nodes
        await mesh.place((first, 0, 4), (lost, 4, 8))
        await trio.sleep(15)
        await hits(mesh, "ann", 320, lambda index: mesh.cluster.kill(lost) if index == 300 else None)
        assert (
            0 < max(mesh.computed[heir.node_id], mesh.computed[first.node_id] - len(PROMPT) - 300) <= 3 * BLOCK_TOKENS
        )
