"""Sessions share the KV pool of a runner."""

from __future__ import annotations

import logging

import pytest

from meshinfer.base.ids import SessionId
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.fake_channel import FakeChannel
from meshinfer.planning.workload import Workload
from meshinfer.wire.records import OpenSession, Prefilled, Sampling, Token
from tests.sim.whole_agents import cluster_of_small_model, place, simulate


def test_preempted_answers_are_complete_and_the_pool_is_never_exceeded(caplog: pytest.LogCaptureFixture) -> None:
    """The sessions are opened directly, because an origin would let the pool grow."""

    caplog.set_level(logging.INFO, "meshinfer.pipeline")

    async def scenario(cluster: Cluster) -> None:
        node, origin = cluster.nodes
        await place(cluster, origin, node, Workload(64, 4))
        (instance,), (runner,) = origin.instances(), cluster.fabric.runners

        def witness(_step: Step) -> None:
            assert sum(runner.held.values()) <= 256

        cluster.fabric.witness = witness
        channel = FakeChannel(runner, origin.node_id)
        answers: dict[str, list[int]] = {f"{number:032}": [] for number in range(5)}
        for name in answers:
            terms = instance.instance_id, instance.epoch, (int(name),) * 10, 0, 150, (), Sampling(seed=7)
            await channel.send(OpenSession(SessionId(name), *terms))
        waited: set[str] = set()
        while any(len(tokens) < 150 for tokens in answers.values()):
            record = await channel.receive()
            if isinstance(record, Token):
                answers[record.session_id].append(record.token_id)
            else:
                assert isinstance(record, Prefilled)
                if record.waiting:
                    waited.add(record.session_id)
        assert answers == {name: list(exact_answer((int(name),) * 10, 7, 150)) for name in answers}
        assert "is preempted" in caplog.text
        assert 0 < len(waited) < 5

    simulate(cluster_of_small_model(), scenario, 2)
