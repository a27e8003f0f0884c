"""Nodes load the tokenizer of a model while the mesh loads the model, not at the first request."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.planning.workload import Workload
from meshinfer.sessions import tokenizer_preload as loading_ahead
from tests.sim.whole_agents import cluster_of_small_model, place, simulate


@pytest.mark.parametrize(("small_mesh", "free_bytes", "loaders"), [(2, 2**40, 2), (1, 2**40, 1), (2, 2**20, 0)])
def test_nodes_that_are_likely_to_be_asked_load_a_tokenizer_once(
    monkeypatch: pytest.MonkeyPatch, small_mesh: int, free_bytes: int, loaders: int
) -> None:
    monkeypatch.setattr(loading_ahead, "SMALL_MESH_NODES", small_mesh)
    monkeypatch.setattr(loading_ahead, "available_bytes", lambda: free_bytes)
    loaded: list[tuple[NodeId, Path]] = []

    async def directory_of(model_id: ModelId) -> Path:
        await trio.lowlevel.checkpoint()
        return Path(model_id)

    async def load(node: NodeId, directory: Path) -> None:
        loaded.append((node, directory))
        await trio.lowlevel.checkpoint()
        raise PeerLost("a failure does not end the task")

    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        async with trio.open_nursery() as tasks:
            for node in cluster.nodes:
                ahead = partial(loading_ahead.load_tokenizers_ahead, node.services.this_node, directory_of)
                tasks.start_soon(ahead, partial(load, node.node_id))
            for _ in range(2):
                await place(cluster, first, second, Workload(1024, 1))
            tasks.cancel_scope.cancel()
        expected = [node.node_id for node in (second, first)][:loaders]
        assert sorted(loaded) == sorted((node, Path(cluster.model.model_id)) for node in expected)

    simulate(cluster_of_small_model(), scenario, 2)
