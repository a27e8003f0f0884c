"""A home directory made by release 0.4.0 (e8edff18) opens unchanged.

It has the last placements of two models. One was renamed for a namesake on another laptop. Of the other it stores only pieces: the
layer that it ran, and a spare one. That laptop is away.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import httpx
import pytest

from meshinfer.system.agent_process import RunningAgent, agent
from tests.e2e.mesh import SETTLE_SECONDS, assert_same_text, wait_until
from tests.releases.conftest import DATA, copy_home

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

EXPECTED = json.loads((DATA / "0.4.0" / "expected.json").read_text(encoding="utf-8"))
RENAMED = EXPECTED["model"]


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    home = copy_home("0.4.0", tmp_path_factory.mktemp("release"))
    with agent(home, "--loopback", "--no-discovery", "--context", "128", "--concurrency", "1") as running:
        yield running


def complete(opened: RunningAgent, request: dict[str, object]) -> str:
    response = httpx.post(f"{opened.url}/v1/completions", json=request, timeout=200)
    assert response.status_code == 200, response.text
    return response.json()["choices"][0]["text"]


def test_the_last_placement_keeps_its_context(opened: RunningAgent) -> None:
    def stored() -> dict[str, int]:
        placements = json.loads((opened.home / "placements.json").read_bytes())
        return next(each for each in placements if each["model_id"] == RENAMED)

    before = stored()
    complete(opened, {"model": RENAMED, "prompt": "hello", "max_tokens": 1})
    wait_until(lambda: stored() != before, SETTLE_SECONDS, "the new placement is recorded")
    assert stored()["context_tokens"] * stored()["concurrency"] >= stored()["needed_tokens"] == before["needed_tokens"]


def test_a_renamed_model_keeps_its_name_on_its_node(opened: RunningAgent) -> None:
    assert (opened.node_id, opened.name) == (EXPECTED["node_id"], EXPECTED["name"])
    recorded = EXPECTED["completions"][RENAMED]
    for name in (RENAMED, "tiny-gguf"):
        text = complete(opened, recorded["request"] | {"model": name})
        assert_same_text(text, recorded["text"], tie_at=1)  # the second token wins by less than 0.01


def test_spare_layers_serve_a_model_without_its_holder(opened: RunningAgent) -> None:
    recorded = EXPECTED["completions"]["shared"]
    assert_same_text(complete(opened, recorded["request"]), recorded["text"], tie_at=2)  # the third wins by 0.02
