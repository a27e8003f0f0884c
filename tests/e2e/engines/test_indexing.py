"""Two real agents share a large request for embeddings, and one is killed meanwhile."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import RunningAgent
from tests.tools.real_agents.agent_group import HTTP, agent_group, get, wait_for
from tests.tools.real_agents.machines import OneMachine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MODEL = ModelId("sentence-transformers/all-MiniLM-L6-v2")
TOPICS = ("bread and butter", "a storm at sea", "the price of copper", "learning to read", "an old railway bridge")
TEXTS = [f"Note {number}: " + f"This is about {TOPICS[number % 5]}. " * (1 + number % 11) for number in range(1200)]


class OneCopy(OneMachine):
    """The second node has to fetch the model."""

    def _furnish(self, name: str) -> None:
        if name == "n1":
            (self.directory / name / "models").mkdir()


def embed(agent: RunningAgent, texts: list[str]) -> np.ndarray:
    response = HTTP.post(f"{agent.url}/v1/embeddings", json={"model": MODEL, "input": texts}, timeout=500)
    assert response.status_code == 200, response.text
    return np.array([each["embedding"] for each in response.json()["data"]])


def has_computed(agent: RunningAgent) -> bool:
    return any(runner["tokens"] and runner["sessions"] for runner in get(agent, "/state")["runners"])


def test_a_request_spreads_to_a_second_node_and_survives_its_loss(tmp_path: Path) -> None:
    try:
        pull(MODEL, ModelStore(tmp_path), lambda _: None)
    except PeerLost as error:
        pytest.skip(f"{MODEL} cannot be downloaded: {error}")
    with agent_group(OneCopy, tmp_path, 2, GIB) as group, ThreadPoolExecutor(1) as client:
        origin, other = group.agents["n0"], group.agents["n1"]
        indexing = client.submit(embed, origin, TEXTS)
        wait_for("both compute", 200, lambda: indexing.done() or (has_computed(origin) and has_computed(other)))
        assert not indexing.done(), indexing.exception()
        group.kill("n1")
        vectors = indexing.result()
        assert "are sent again" in origin.log()
        alone = np.concatenate([embed(origin, [text]) for text in TEXTS[::53]])
    assert len(vectors) == len(TEXTS)
    assert np.allclose(np.linalg.norm(vectors, axis=1), 1, atol=1e-3)
    assert np.allclose(vectors[::53], alone, atol=1e-3)
