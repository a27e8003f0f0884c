"""Real agents replicate the KV cache of a real model."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models.store import ModelStore
from meshinfer.prefix_cache.store import BlockStore, cache_directory
from tests.e2e.mesh import FRANCE, MODEL, PLACE_SECONDS, ask, get, local_mesh, wait_until
from tests.tools.real_agents.machines import busy_cores

pytestmark = pytest.mark.ci


@pytest.mark.slow
def test_busy_node_gets_the_same_blocks_over_a_direct_channel(tmp_path: Path, model_store: Path) -> None:
    info = ModelStore(model_store).info(ModelId(MODEL))
    assert info is not None
    layers = range(info.card.layer_count)
    with local_mesh(tmp_path, model_store, ("anna", "ben")) as mesh:
        mesh.place("anna", 1)

        def is_replicated() -> bool:
            replicas = get(mesh.url("ben"), "/cache")["replicas"]
            return bool(replicas) and all(each["behind_tokens"] == 0 and each["tokens"] > 256 for each in replicas)

        with busy_cores():
            ask(mesh.url("anna"), "Here is a long question. " * 40 + FRANCE, tokens=4)
            wait_until(is_replicated, PLACE_SECONDS, "the replica is up to date")
        assert not any("copying slowly" in agent.log() for agent in mesh.agents.values())
    anna, ben = (BlockStore(cache_directory(tmp_path / name)) for name in ("anna", "ben"))
    entries = [entry for entry in anna.entries(info.card.digest, layers) if entry.name.end <= 256]
    assert sorted(entry.name.end for entry in entries) == [128, 256]
    for entry in entries:
        block = anna.read(entry.kind, entry.name, layers)
        assert block is not None
        assert block == ben.read(entry.kind, entry.name, layers)
    anna.close()
    ben.close()
