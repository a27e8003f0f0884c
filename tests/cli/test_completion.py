"""What the shell offers after the Tab key."""

from __future__ import annotations

from pathlib import Path

from typer.testing import CliRunner

from meshinfer.cli import app
from meshinfer.transport.home_lock import note_api
from tests.cli.scripted_agent import ScriptedAgent


def offered(line: str, **environment: str) -> list[str]:
    words = {"COMP_WORDS": f"meshinfer {line}", "COMP_CWORD": str(len(f"x {line}".split(" ")) - 1)}
    done = CliRunner().invoke(
        app, prog_name="meshinfer", env={"_MESHINFER_COMPLETE": "complete_bash", **words, **environment}
    )
    assert done.exception is None or isinstance(done.exception, SystemExit)
    return done.output.split()


def test_commands_and_options_are_completed():
    assert offered("doc") == ["doctor"]
    assert offered("up --api-p") == ["--api-port"]
    assert offered("pull some") == []  # a command of other tools


def test_models_of_the_mesh_are_completed(tmp_path: Path, agent: ScriptedAgent):
    agent.says("/v1/models", {"data": [{"id": "owner/theirs"}, {"id": "tiny"}]})
    note_api(tmp_path, agent.url)

    assert offered("chat o", MESHINFER_HOME=str(tmp_path)) == ["owner/theirs"]


def test_without_an_agent_the_models_of_this_node_are_completed(tmp_path: Path):
    model = tmp_path / "models" / "owner--mine"
    model.mkdir(parents=True)
    (model / "meshinfer.json").touch()

    assert offered("chat ", MESHINFER_HOME=str(tmp_path)) == ["owner/mine"]
