"""A home directory made by release 0.1.0 (e20d5b3) opens unchanged: it has GGUF blocks, and layers from another node."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from meshinfer.system.agent_process import RunningAgent, agent
from tests.e2e.command import meshinfer
from tests.e2e.mesh import PLACE_SECONDS, instances, wait_until
from tests.releases.conftest import DATA, copy_home

EXPECTED = json.loads((DATA / "0.1.0-e20d5b3" / "expected.json").read_text(encoding="utf-8"))


pytestmark = [pytest.mark.ci, pytest.mark.every_commit]


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    """An agent on that home. The converted model's source is gone, so another tiny file takes its place."""
    directory = tmp_path_factory.mktemp("release")
    home = copy_home("0.1.0-e20d5b3", directory)
    file = shutil.copyfile(DATA / "0.3.0" / "home" / "models" / "tiny-gguf" / "model.gguf", directory / "tiny.gguf")
    source = f"gguf {file} of {file.stat().st_size} bytes, {file.stat().st_mtime_ns}"
    manifest = home / "models" / "tiny-gguf" / "meshinfer.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_bytes()) | {"source": source}), encoding="utf-8")
    with agent(home, "--loopback", "--no-discovery", "--memory", "700MiB") as running:
        yield running


def complete(opened: RunningAgent, model: str, **options: object) -> Any:
    body = {"model": model, "prompt": "hello", "temperature": 0, **options}
    response = httpx.post(f"{opened.url}/v1/completions", json=body, timeout=200)
    assert response.status_code == 200, response.text
    return response.json()


def test_identity_peers_and_models_are_kept(opened: RunningAgent) -> None:
    assert (opened.started["node_id"], opened.started["mesh_id"]) == (EXPECTED["node_id"], EXPECTED["mesh_id"])
    for model, text in EXPECTED["completions"].items():
        assert complete(opened, model, max_tokens=12)["choices"][0]["text"] == text
    assert EXPECTED["peer"] in (opened.home / "address-book.json").read_text(encoding="utf-8")


def test_a_damaged_converted_model_returns_as_gguf_with_its_own_model_and_load(
    opened: RunningAgent, tmp_path: Path
) -> None:
    def run(*command: str) -> None:
        done = meshinfer(*command, home=opened.home)
        assert done.returncode == 0, done.stderr

    def loaded() -> list[tuple[str, int]]:
        placements = (each["placement"] for each in instances(opened.url) if each["state"] == "ready")
        return [(it["model_digest"], it["context_tokens"]) for it in placements if it["model_id"] == "tiny-gguf"]

    (tmp_path / "Modelfile").write_text("FROM tiny-gguf\nPARAMETER num_predict 3\n", encoding="utf-8")
    run("create", "clerk", "-f", str(tmp_path / "Modelfile"))
    run("load", "tiny-gguf", "--context", "384")
    directory = opened.home / "models" / "tiny-gguf"
    (directory / "model.safetensors").rename(tmp_path / "lost")
    run("pull", "tiny-gguf")
    assert [path.name for path in directory.glob("model*")] == ["model.gguf"]
    digest = json.loads((directory / "meshinfer.json").read_bytes())["info"]["card"]["digest"]
    wait_until(lambda: loaded() == [(digest, 384)], PLACE_SECONDS, "the load returns with the new files")
    assert complete(opened, "clerk")["usage"]["completion_tokens"] == 3
