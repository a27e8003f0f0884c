"""A home directory made by release 0.1.0 opens unchanged."""

from __future__ import annotations

import json
from collections.abc import Iterator

import httpx
import pytest

from meshinfer.system.agent_process import RunningAgent, agent
from tests.releases.conftest import DATA, copy_home

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

EXPECTED = json.loads((DATA / "0.1.0" / "expected.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    """An agent of today with a home of release 0.1.0."""
    home = copy_home("0.1.0", tmp_path_factory.mktemp("release"))
    with agent(home, "--loopback", "--no-discovery", "--memory", "700MiB") as running:
        yield running


def test_identity_mesh_and_models_are_kept(opened: RunningAgent) -> None:
    assert opened.started["node_id"] == EXPECTED["node_id"]
    assert opened.started["mesh_id"] == EXPECTED["mesh_id"]
    assert opened.started["models"] == [EXPECTED["model"]]


def test_a_stored_model_gives_the_same_answer(opened: RunningAgent) -> None:
    body = {
        "model": EXPECTED["model"],
        "messages": [{"role": "user", "content": "hello"}],
        "temperature": 0,
        "max_tokens": 24,
    }
    answer = httpx.post(f"{opened.url}/v1/chat/completions", json=body, timeout=200).json()
    assert answer["choices"][0]["message"]["content"] == EXPECTED["answer"]
    assert answer["usage"]["prompt_tokens"] == EXPECTED["prompt_tokens"]
