"""A home directory made by release 0.5.0 (80e94817) opens unchanged.

It follows a tiny Gemma 3 that Ollama 0.24 converted, with a TEMPLATE, a SYSTEM and parameters. Ollama's store is missing, as on
a disconnected disk. Ollama itself gave the recorded response too.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.system.agent_process import RunningAgent, agent
from tests.e2e.mesh import IS_EXACT
from tests.releases.conftest import DATA, copy_home

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

EXPECTED = json.loads((DATA / "0.5.0" / "expected.json").read_text(encoding="utf-8"))
MODEL = EXPECTED["request"]["model"]


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    home = copy_home("0.5.0", tmp_path_factory.mktemp("release"))
    with agent(home, "--loopback", "--no-discovery", "--context", "128", "--concurrency", "1") as running:
        yield running


def post(opened: RunningAgent, path: str, body: dict[str, object]) -> Any:
    response = httpx.post(f"{opened.url}{path}", json=body, timeout=200)
    assert response.status_code == 200, response.text
    return response.json()


def test_the_node_keeps_its_identity_and_its_settings(opened: RunningAgent) -> None:
    assert (opened.node_id, opened.name) == (EXPECTED["node_id"], EXPECTED["name"])
    settings = settings_of(opened.home)
    assert (settings.failover_to_disk, settings.prefill_activations) == (False, "auto")


def test_ollamas_model_keeps_its_modelfile_without_its_store(opened: RunningAgent) -> None:
    shown = post(opened, "/api/show", {"model": MODEL})
    assert (shown["template"], shown["system"]) == (EXPECTED["template"], "Be brief.")
    response = post(opened, "/api/chat", EXPECTED["request"])
    assert (response["prompt_eval_count"], response["eval_count"]) == (EXPECTED["prompt_tokens"], 8)


@pytest.mark.skipif(not IS_EXACT, reason="it was recorded on a CPU, and Metal rounds differently")
def test_ollamas_file_gives_the_recorded_response(opened: RunningAgent) -> None:
    assert post(opened, "/api/chat", EXPECTED["request"])["message"]["content"] == EXPECTED["text"]
