"""Draft models are placed with their model, and again after a repair. Whole agents on virtual time."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.planning.workload import Constraints
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import simulate

SMALL = model_card((MIB,) * 2, model_id=ModelId("phantom/small"), digest="5a11")


@pytest.mark.ci
@pytest.mark.parametrize("victim", [0, 1], ids=["first stage", "last stage"])
def test_next_epoch_has_the_draft_model_again(victim: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        ask = Place(cluster.model.model_id, replace(WORKLOAD, draft=SMALL.model_id), Constraints())
        await cluster.nodes[0].services.placer.client.place(ask)
        await cluster.until(lambda: [each.state for each in cluster.nodes[0].instances()] == ["ready"])
        (instance,) = cluster.nodes[0].instances()
        assert instance.placement.draft == SMALL.model_id
        seats = [report.promised_bytes for report in instance.reports if report]
        assert seats[0] > seats[-1] or instance.placement.seats[0].layers < instance.placement.seats[-1].layers
        lost = instance.placement.node_ids[victim]
        origin = next(node for node in cluster.nodes if node.node_id not in instance.placement.node_ids)
        cluster.kill(next(node for node in cluster.nodes if node.node_id == lost))
        assert await cluster.ask(origin, cluster.request((1, 2), 5)) == exact_answer((1, 2), 7, 5)
        (after,) = origin.instances()
        assert (after.epoch > instance.epoch, after.placement.draft) == (True, SMALL.model_id)

    simulate(Cluster(random.Random(1), others=(SMALL,)), scenario, 4)


def test_a_draft_model_that_nobody_has() -> None:
    async def scenario(cluster: Cluster) -> None:
        ask = Place(cluster.model.model_id, replace(WORKLOAD, draft="who/knows"), Constraints())
        with pytest.raises(UnknownModel, match="who/knows"):
            await cluster.nodes[0].services.placer.client.place(ask)

    simulate(Cluster(random.Random(1)), scenario, 3)
