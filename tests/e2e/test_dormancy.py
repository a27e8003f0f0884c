"""Real agents become dormant, give up their idle processes, and serve again."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.e2e.mesh import HTTP, MODEL, SETTLE_SECONDS, LocalMesh, client, get, local_mesh, wait_until
from tests.tools.small_model import small_model_store

pytestmark = pytest.mark.ci

DORMANT = "all nodes are idle, so this node is dormant"


def children(mesh: LocalMesh, name: str) -> list[str]:
    """The modules that an agent's child processes run."""
    words: list[str] = []
    for child in psutil.Process(mesh.agents[name].process.pid).children():
        with suppress(psutil.NoSuchProcess):
            words += child.cmdline()
    return sorted(word for word in words if word.startswith("meshinfer."))


def test_dormant_agents_keep_only_what_a_loaded_model_needs(tmp_path: Path) -> None:
    options = ("--set", "dormant_after_seconds=3", "--set", "standby=false", "--set", "disk_cache=false", "--verbose")
    with local_mesh(tmp_path, small_model_store(), ("alpha", "beta"), *options) as mesh:
        url = mesh.url("alpha")

        def answer() -> str | None:
            question = [{"role": "user", "content": "Name a colour."}]
            reply = client(url).chat.completions.create(model=MODEL, messages=question, max_tokens=6, temperature=0)
            return reply.choices[0].message.content

        def become_dormant(*modules: str) -> None:
            before = {name: agent.log().count(DORMANT) for name, agent in mesh.agents.items()}

            def is_quiet() -> bool:
                assert HTTP.get(f"{url}/healthz").is_success  # a monitor's polls keep no agent awake
                return all(
                    agent.log().count(DORMANT) > before[name] and children(mesh, name) == list(modules)
                    for name, agent in mesh.agents.items()
                )

            wait_until(is_quiet, 10 * SETTLE_SECONDS, f"both agents are dormant, with the processes {modules}")

        placed = mesh.place("alpha", 2, layers={"alpha": 15, "beta": 15})
        first = answer()
        become_dormant("meshinfer.runner", "meshinfer.text.prompt_process")
        assert answer() == first
        assert get(url, f"/instance/{placed['instance_id']}")["epoch"] == placed["epoch"], "no runner was restarted"
        mesh.delete_all("alpha")
        become_dormant()
