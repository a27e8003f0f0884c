"""An origin that vanishes silently does not occupy its session for long, and its answer continues if it comes back."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeRunner
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.planning.workload import Workload
from meshinfer.wire.runner_control import AgentMessage, OriginGone
from tests.sim.whole_agents import three_of
from tests.tools.chaos import FREED_SECONDS

WORKLOAD = Workload(context_tokens=4096, concurrency=4)
PROMPT, SEED, TOKENS = (1, 2, 3), 5, 1000
"""An answer of about thirty seconds."""
SLEEP_SECONDS = 10.0
"""The session is freed after eight seconds. After much longer, the simulated origin would give up: its timers still
run."""


DETECTED_SECONDS = 5.0
"""A frozen runner is ended after two to three seconds."""


async def an_origin_without_a_seat(cluster: Cluster) -> SimNode:
    await cluster.ask(cluster.nodes[0], cluster.request((1, 2), 1, workload=WORKLOAD))
    (instance,) = cluster.nodes[0].instances()
    return next(node for node in cluster.nodes if node.node_id not in instance.placement.node_ids)


def sessions(cluster: Cluster) -> int:
    return sum(len(runner.sessions) for runner in cluster.fabric.runners)


@pytest.mark.ci
async def test_sessions_end_when_their_origin_is_disconnected(autojump_clock) -> None:
    async with three_of(5) as cluster, trio.open_nursery() as nursery:
        origin = await an_origin_without_a_seat(cluster)
        began = trio.Event()

        async def ask() -> None:
            request = cluster.request(PROMPT, TOKENS, SEED, workload=WORKLOAD)
            await cluster.ask(origin, request, lambda index: began.set() if index == 20 else None)

        nursery.start_soon(ask)
        await began.wait()
        assert sessions(cluster) == 1
        cluster.network.cut([origin.node_id], [node.node_id for node in cluster.nodes if node is not origin])
        await trio.sleep(FREED_SECONDS)
        assert sessions(cluster) == 0
        nursery.cancel_scope.cancel()


@pytest.mark.ci
async def test_answer_continues_when_its_origin_resumes_after_the_session_was_freed(autojump_clock) -> None:
    async with three_of(5) as cluster, trio.open_nursery() as nursery:
        cluster.fabric.speed = replace(cluster.fabric.speed, step_seconds=0.05)  # as long, with a fifth of the tokens
        origin, tokens = await an_origin_without_a_seat(cluster), TOKENS // 5
        freed: list[int] = []

        async def sleep() -> None:
            cluster.stop(origin)
            await trio.sleep(SLEEP_SECONDS)
            freed.append(sessions(cluster))
            cluster.resume(origin)

        request = cluster.request(PROMPT, tokens, SEED, workload=WORKLOAD, deadline_seconds=120.0)
        answer = await cluster.ask(origin, request, lambda index: nursery.start_soon(sleep) if index == 20 else None)
        assert answer == exact_answer(PROMPT, SEED, tokens)
        assert freed == [0]


@pytest.mark.ci
async def test_runner_that_freezes_before_it_learns_of_the_loss_is_detected(
    autojump_clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with three_of(5) as cluster, trio.open_nursery() as nursery:
        origin = await an_origin_without_a_seat(cluster)
        began, freezes = trio.Event(), trio.Event()
        frozen: list[FakeRunner] = []

        def will_freeze(runner: FakeRunner) -> None:
            real = runner.send

            async def send(message: AgentMessage) -> None:
                if isinstance(message, OriginGone):
                    frozen.append(runner)
                    runner.hang(frozen=True)
                    freezes.set()
                    await trio.sleep_forever()  # its socket is full
                await real(message)

            monkeypatch.setattr(runner, "send", send)

        async def ask() -> None:
            request = cluster.request(PROMPT, TOKENS, SEED, workload=WORKLOAD)
            await cluster.ask(origin, request, lambda index: began.set() if index == 20 else None)

        for runner in cluster.fabric.runners:
            will_freeze(runner)
        nursery.start_soon(ask)
        await began.wait()
        cluster.network.cut([origin.node_id], [node.node_id for node in cluster.nodes if node is not origin])
        await freezes.wait()
        await trio.sleep(DETECTED_SECONDS)
        assert [runner for runner in frozen if runner.is_alive] == []
        nursery.cancel_scope.cancel()
