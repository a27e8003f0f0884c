"""A tool call streams across a failover: the official clients, the HTTP API, and whole agents in virtual time."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.extras.simulator.cluster import Cluster, at_once
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.wire.requests import Finished, Generated, GenerateRequest
from tests.api.api_server import running
from tests.api.call_clients import ARGUMENTS, CALL, PROTOCOLS, Seen, ask
from tests.sim.whole_agents import three_of
from tests.tools.backend import FakeBackend
from tests.tools.text import tiny_tokenizer

PROMPT, SEED = (1, 2, 3), 7


class ClusterBackend(FakeBackend):
    """Spells `CALL` with the tokens of a cluster. Time passes only meanwhile, because the clients run in real time."""

    def __init__(self, directory: Path, cluster: Cluster, simulate: Callable[[bool], None]) -> None:
        super().__init__(directory)
        self._cluster, self._simulate = cluster, simulate

    @asynccontextmanager
    async def generate(self, request: GenerateRequest) -> AsyncGenerator[Any]:
        del request
        cluster, origin = self._cluster, self._cluster.nodes[0]
        spelled = tiny_tokenizer().encode(CALL, add_special_tokens=False).ids
        exact = exact_answer(PROMPT, SEED, len(spelled))

        async def receive() -> Any:
            event = await events.receive()
            if not isinstance(event, Generated):
                return replace(event, reason="stop") if isinstance(event, Finished) else event
            assert event.token_id == exact[event.index]
            if event.index == len(spelled) // 2:  # a lid closes in the middle of the arguments
                holders = {seat.node_id for seat in origin.instances()[0].placement.seats}
                cluster.stop(next(node for node in cluster.nodes[1:] if node.node_id in holders))
            return replace(event, token_id=spelled[event.index])

        self._simulate(True)
        async with origin.services.sessions.generate(cluster.request(PROMPT, len(spelled), SEED, 600)) as events:
            yield SimpleNamespace(receive=receive)
        self._simulate(False)


@pytest.mark.ci
@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_arguments_continue_after_a_failover(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, protocol: str
):
    in_thread = trio.to_thread.run_sync

    def simulate(is_on: bool) -> None:
        autojump_clock.autojump_threshold = 0 if is_on else math.inf
        monkeypatch.setattr(trio.to_thread, "run_sync", at_once if is_on else in_thread)

    simulate(True)
    async with three_of(4) as cluster:
        simulate(False)
        async with running(tmp_path, backend=ClusterBackend(tmp_path, cluster, simulate)) as server:
            seen = await ask(server, protocol)
            assert len(cluster.nodes[0].sees()) == 3
            simulate(True)
    assert seen == Seen("", [ARGUMENTS], "complete")
    assert len(seen.deltas) > 25
