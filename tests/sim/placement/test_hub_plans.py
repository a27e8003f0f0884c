"""Plans for a model of the hub that no node has, on whole agents."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from meshinfer.base.errors import BadInput, PeerLost
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode, with_mesh
from meshinfer.models.catalogue import FORMS
from meshinfer.models.sources.hub_errors import refused
from meshinfer.node.model_files.hub_models import FoundOnHub, HubModels
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.files.downloads import HubDownload
from meshinfer.planning.workload import Constraints
from meshinfer.topology.card import HeldPart
from meshinfer.topology.graph import Topology
from meshinfer.wire.messages import HubModel
from tests.sim import whole_agents

MODEL = ModelId("owner/model")
CARD = model_card((8 * MIB,) * 8, embedding_bytes=MIB, model_id=MODEL, digest="d1")
DOWNLOAD = HubDownload("https://hub/owner/model", "c0ffee", 70 * MIB)


def planner_of(node: SimNode, answer: Exception | None = None) -> PlannerService:
    """The planner of `node`, which reaches a hub itself."""

    class Hub:
        async def get_or_estimate(self, model_id: ModelId) -> FoundOnHub:
            await trio.lowlevel.checkpoint()
            assert model_id == MODEL
            if answer:
                raise answer
            return FoundOnHub(HubModel(CARD, DOWNLOAD), node.node_id, 0.0)

    hub: Any = Hub()
    return PlannerService(replace(node.services.this_node, hub_models=hub), node.services.seats)


def test_a_model_of_the_hub_is_planned_before_it_is_pulled() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        preview = await planner_of(node).previews.preview(MODEL, WORKLOAD, Constraints())
        assert preview.download == DOWNLOAD
        chosen = preview.plans[0]
        assert len(chosen.placement.seats) == 2, "each node has memory for five of its eight layers"
        weights = {seat.node_id: seat.weight_bytes for seat in chosen.memory if seat.node_id != node.node_id}
        assert {fetch.node_id: fetch.file_bytes for fetch in chosen.fetches} == weights, (
            "the others fetch from this node"
        )

        held = await planner_of(node).previews.preview(cluster.model.model_id, WORKLOAD, Constraints())
        assert (held.download, held.plans[0].fetches) == (None, ())

    whole_agents.simulate(Cluster(random.Random(1)), scenario, 3)


def test_a_model_with_lost_layers_is_planned_for_a_pull() -> None:
    async def scenario(cluster: Cluster) -> None:
        node, card = cluster.nodes[0], cluster.model
        part = HeldPart(card.model_id, card.digest, ((0, 1),), 1, 2)
        whole = node.services.this_node.mesh.topology()
        topology = Topology.of((replace(each, models=(), parts=(part,)) for each in whole.nodes), whole.links)
        planner = PlannerService(with_mesh(node.services.this_node, topology=lambda: topology), node.services.seats)
        refused = await planner.previews.preview(card.model_id, WORKLOAD, Constraints())
        assert not refused.plans
        assert "--spread" in refused.refusals[0].explanation
        assert (await planner.previews.preview(card.model_id, WORKLOAD, Constraints(), pulls=True)).plans

    whole_agents.simulate(Cluster(random.Random(1)), scenario, 3)


@pytest.mark.parametrize(
    "error", [PeerLost("the hub cannot be reached"), refused(403, {}, "a/b"), refused(407, {}, "a/b")]
)
def test_without_the_hub_a_model_of_the_catalogue_is_estimated_after_one_attempt(
    tmp_path: Path, error: Exception
) -> None:
    asked, form = list[ModelId](), FORMS["qwen3-0.6b"][0]

    def describe(model_id: ModelId, *_: object) -> HubModel:
        asked.append(model_id)
        raise error

    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        nobody: Any = None
        hub = HubModels(node.transport, nobody, node.mesh.topology, tmp_path, describe)
        planner = PlannerService(replace(node.services.this_node, hub_models=hub), node.services.seats)
        for _ in range(2):
            preview = await planner.previews.preview(form.model_id, WORKLOAD, Constraints())
            assert preview.plans
            assert preview.download is not None
            assert preview.download.is_offline
        assert asked == [form.model_id]
        with pytest.raises(type(error)):  # a pull needs the real card
            await planner.previews.preview(form.model_id, WORKLOAD, Constraints(), pulls=True)

    whole_agents.simulate(Cluster(random.Random(1), memory_bytes=4096 * MIB), scenario, 1)


def test_why_a_model_of_the_hub_is_not_planned() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        with pytest.raises(BadInput, match=r"^it cannot run$"):
            await planner_of(node, BadInput("it cannot run")).previews.preview(MODEL, WORKLOAD, Constraints())
        offline = planner_of(node, PeerLost("the hub cannot be reached"))
        with pytest.raises(PeerLost, match=r"no node has.*cannot be reached.*Connect a laptop"):
            await offline.previews.preview(MODEL, WORKLOAD, Constraints())

    whole_agents.simulate(Cluster(random.Random(1)), scenario, 1)
