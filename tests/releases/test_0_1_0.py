"""A home directory made by release 0.1.0 opens unchanged, and a program written against it still runs."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import httpx
import pytest

from meshinfer.system.agent_process import RunningAgent, agent
from tests.releases.conftest import DATA, copy_home

pytestmark = pytest.mark.ci

PROGRAM = DATA / "0.1.0" / "program.py"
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


def test_a_program_of_the_first_release_runs(opened: RunningAgent) -> None:
    done = subprocess.run(
        [sys.executable, str(PROGRAM), opened.url], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "all as before"
