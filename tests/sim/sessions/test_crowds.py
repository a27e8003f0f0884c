"""More requests than an instance can serve: which ones wait, which go first, and which are refused."""

from __future__ import annotations

import pytest
import trio

from meshinfer.base.errors import QueueFull
from meshinfer.base.ids import SessionId
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.fake_channel import FakeChannel
from meshinfer.pipeline.scheduling import waiting_sessions
from meshinfer.planning.workload import Workload
from meshinfer.seats import standbys as backups
from meshinfer.sessions.attempts import NO_ROOM_SECONDS
from meshinfer.wire.records import OpenSession, Sampling
from tests.sim.whole_agents import cluster_of_small_model, place, simulate


@pytest.mark.ci
def test_full_queue_refuses_new_requests_but_not_answers_that_have_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sixteen answers run at once. Their node is lost, and the new placement runs one session and queues four."""
    monkeypatch.setattr(backups, "MAX_BACKUPS", 0)  # a backup would keep all sixteen slots

    async def scenario(cluster: Cluster) -> None:
        first, _, origin = cluster.nodes
        await place(cluster, origin, first, Workload(256, 16))
        one_place, killed_at, ended_at = Workload(256, 1), 0.0, 0.0

        async def ask(number: int) -> None:
            nonlocal killed_at, ended_at

            def on_token(index: int) -> None:
                nonlocal killed_at
                if (number, index) == (0, 20):
                    killed_at = trio.current_time()
                    cluster.kill(first)
                    monkeypatch.setattr(waiting_sessions, "MAX_WAITING", 1)
                    monkeypatch.setattr(waiting_sessions, "MAX_WAITING_RESUMED", 4)

            request = cluster.request((number,), tokens=150, seed=number, workload=one_place, deadline_seconds=300)
            assert await cluster.ask(origin, request, on_token) == exact_answer((number,), number, 150)
            ended_at = trio.current_time()

        async with trio.open_nursery() as clients:
            for number in range(16):
                clients.start_soon(ask, number)
            await cluster.until(lambda: killed_at > 0)
            await cluster.until(
                lambda: any(
                    i.state == "ready" and first.node_id not in i.placement.node_ids for i in origin.instances()
                )
            )
            await trio.sleep(1.0)  # until all of them have asked again
            with pytest.raises(QueueFull, match=r"1 sessions run and \d wait"):
                await cluster.ask(origin, cluster.request((99,), tokens=5, workload=one_place))
        assert ended_at > killed_at + 2 * NO_ROOM_SECONDS, "they wait longer than for a mesh without free memory"

    simulate(cluster_of_small_model(instances_per_model=1), scenario, 3)  # an extra instance would drain the queue


def test_queue_prefers_begun_answers_then_reopened_sessions_then_new_ones() -> None:
    """They arrive in the opposite order, while another session runs."""

    async def scenario(cluster: Cluster) -> None:
        node, origin = cluster.nodes
        await place(cluster, origin, node, Workload(256, 1))
        (instance,), (runner,) = origin.instances(), cluster.fabric.runners
        computed: list[SessionId] = []

        def witness(step: Step) -> None:
            if step.session_id not in computed:
                computed.append(step.session_id)

        cluster.fabric.witness = witness
        channel = FakeChannel(runner, origin.node_id)
        arrivals = {"first": (0, False), "new": (0, False), "reopened": (0, True), "begun": (1, True)}
        for name, (emitted, resumed) in arrivals.items():
            record = OpenSession(
                session_id=SessionId(name.encode().hex().zfill(32)),
                instance_id=instance.instance_id,
                epoch=instance.epoch,
                token_ids=(1, 2),
                emitted=emitted,
                max_new_tokens=20,
                stop_token_ids=(),
                sampling=Sampling(seed=7),
                resumed=resumed,
            )
            await channel.send(record)
        await cluster.until(lambda: len(computed) == len(arrivals))
        assert [bytes.fromhex(each).lstrip(b"\0").decode() for each in computed] == [
            "first",
            "begun",
            "reopened",
            "new",
        ]

    simulate(cluster_of_small_model(), scenario, 2)
