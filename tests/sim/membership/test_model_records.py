"""All nodes agree on own models, also after partitions and restarts."""

from __future__ import annotations

import random

from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.node.records.registry import ReplicatedRegistry
from meshinfer.wire.model_records import OWN, ModelRecord, ModelSettings
from tests.sim.whole_agents import simulate


def registry(node: SimNode) -> ReplicatedRegistry:
    assert node.services.registry is not None
    return node.services.registry


def own(name: str, system: str) -> ModelRecord:
    return ModelRecord(OWN, name, "tiny", settings=ModelSettings(system, {"temperature": 0.0, "stop": ["a"]}))


def prompts(node: SimNode) -> dict[str, str]:
    return {each.key: each.settings.system for each in registry(node).records if each.model_id}


def test_changes_on_both_sides_of_a_partition_are_merged() -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, bob, cy = cluster.nodes
        await registry(ada).put([own("deleted", "old"), own("edited", "old")])
        assert prompts(cy) == {"deleted": "old", "edited": "old"}

        cluster.network.cut([ada.node_id, bob.node_id], [cy.node_id])
        await cluster.settle([ada, bob], 120)
        await registry(ada).put([ModelRecord(OWN, "DELETED"), own("both", "left")])
        await registry(cy).put([own("edited", "new"), own("both", "right")])
        cluster.kill(ada)
        cluster.network.heal()

        await cluster.until(lambda: prompts(bob) == prompts(cy), 120)
        assert prompts(bob).keys() == {"edited", "both"}
        assert prompts(bob)["edited"] == "new"

    simulate(Cluster(random.Random(1)), scenario, 3)


def test_prompts_beyond_one_message_survive_a_restart_of_all_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, bob = cluster.nodes
        wanted = {name: name * 200_000 for name in "abc"}
        cluster.kill(bob)
        await registry(ada).put([own(*each) for each in wanted.items()])
        cluster.kill(ada)

        ada, bob = await cluster.restart(ada), await cluster.restart(bob)

        await cluster.until(lambda: len(prompts(bob)) == len(wanted), 120)
        assert prompts(bob) == wanted

    simulate(Cluster(random.Random(1)), scenario, 2)
