"""The supported Python API, with a real node and the small model."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import meshinfer
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.background import end_agent
from meshinfer.transport.home_lock import agent_runs
from tests.e2e.mesh import wait_until
from tests.tools.small_model import link_store

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "python-api.md").read_text(encoding="utf-8")
MODEL = "smollm2-135m"


@pytest.fixture
def home(tmp_path: Path, model_store: Path) -> Iterator[Path]:
    link_store(tmp_path, model_store)
    (tmp_path / "settings.toml").write_text(
        'name = "ada"\napi_port = 0\napi_key = "s3cret"\ndiscovery = false\nloopback = true\nmemory = "1GiB"\ncontext = 512\n'
    )
    yield tmp_path
    if agent_runs(tmp_path):
        end_agent(tmp_path)


def python(code: str, **variables: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", code], env={**os.environ, **variables}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_example_of_the_manual_runs(home: Path):
    (example,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)

    output = python(example, MESHINFER_HOME=str(home))

    assert output.startswith("ada runs layers 0 to 29\n")
    assert "Paris" in output
    assert not agent_runs(home)


@pytest.mark.ci
def test_a_node_streams_reports_errors_and_is_ended_only_by_its_starter(home: Path):
    with meshinfer.start_node(home) as node:
        with meshinfer.start_node(home) as same:
            assert same.url == node.url
        pieces: list[str] = []
        messages = [{"role": "user", "content": "Tell me a story."}]

        completion = node.generate(MODEL, messages, max_tokens=4, temperature=0, on_text=pieces.append)
        stopped = node.generate(MODEL, messages, max_tokens=4, temperature=0, stop=" ")
        assert (stopped.text, node.models()) == (completion.text.partition(" ")[0], [MODEL])
        node.unload(MODEL)
        wait_until(lambda: not get(node.url, node.api_key, "/instance")["instances"], 60, "the model is unloaded")

        assert completion.text == "".join(pieces) != ""
        assert (completion.finish_reason, completion.completion_tokens) == ("length", 4)
        assert meshinfer.Node(node.url, node.api_key).plan(MODEL).layers == (meshinfer.PlannedLayers("ada", 0, 30),)
        node.load(node.plan(MODEL, context_tokens=512, nodes=["ada"], layers={"ada": 30}, strategy="pipeline"))
        (loaded,) = get(node.url, node.api_key, "/instance")["instances"]
        assert (loaded["state"], loaded["placement"]["context_tokens"], loaded.get("chosen_by_user")) == (
            "ready",
            512,
            True,
        )
        with pytest.raises(meshinfer.MeshinferError) as refused:
            node.plan(MODEL, context_tokens=8192, concurrency=64)
        assert refused.value.code == "no_room"
        with pytest.raises(meshinfer.MeshinferError, match="temperature"):
            node.generate(MODEL, "Hello", temperature=-1)
    assert not agent_runs(home)


@pytest.mark.slow
@pytest.mark.posix("Windows has no fork")
def test_a_forked_child_leaves_the_node_running(home: Path):
    code = "import meshinfer, os, sys; node = meshinfer.start_node(); os.fork() or sys.exit(); os.wait()\n"
    assert python(code + "print(node.plan('135m').model)", MESHINFER_HOME=str(home)) == f"{MODEL}\n"


@pytest.mark.slow
def test_a_node_ends_with_its_program(home: Path):
    python("import meshinfer; meshinfer.start_node()", MESHINFER_HOME=str(home))

    assert not agent_runs(home)


def test_importing_the_package_loads_none_of_its_parts():
    loaded = python("import sys; before = set(sys.modules); import meshinfer; print(*set(sys.modules) - before)")

    assert [name for name in loaded.split() if name.startswith("meshinfer")] == ["meshinfer"]


def test_the_manual_has_every_name():
    assert [name for name in meshinfer.__all__ if f"| `{name}" not in PAGE] == []
