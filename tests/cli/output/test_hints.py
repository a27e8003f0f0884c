"""Commands in messages get the user's `--home` option, so that they can be pasted."""

import logging
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.cli.agents.up_output import _Formatter
from meshinfer.cli.app import app
from meshinfer.cli.output.terminal import home_option, with_home
from meshinfer.config import default_home
from meshinfer.system.terminal import command_line
from meshinfer.transport.home_lock import note_api, one_agent
from tests.cli.scripted_agent import ScriptedAgent

HOME = Path("/a home").absolute()
OPTION = f' --home "{HOME}"' if sys.platform == "win32" else " --home '/a home'"


@pytest.mark.parametrize(
    ("said", "shown"),
    [
        ("see `meshinfer status`, and its log", f"see `meshinfer status{OPTION}`, and its log"),
        ("`meshinfer models list` shows the names", f"`meshinfer models list{OPTION}` shows the names"),
        ("`meshinfer models rm x && meshinfer models pull x`",
         f"`meshinfer models rm x{OPTION} && meshinfer models pull x{OPTION}`"),
        ("run `meshinfer join CODE` with the code that `meshinfer invite` prints there",
         f"run `meshinfer join CODE{OPTION}` with the code that `meshinfer invite` prints there"),
        # Commands for other machines.
        ("run `meshinfer models pull x` on a node", "run `meshinfer models pull x` on a node"),
        ("`meshinfer models pull x` there.", "`meshinfer models pull x` there."),
        # Commands that already name an agent, and other programs.
        ("`meshinfer unload x --api http://h:1` first", "`meshinfer unload x --api http://h:1` first"),
        ("`kill -9 7` ends it", "`kill -9 7` ends it"),
    ],
)  # fmt: skip
def test_commands_get_the_home_option(said: str, shown: str):
    assert with_home(said, HOME) == shown
    assert with_home(said, None) == said


def test_commands_in_log_messages_get_the_home_option():
    record = logging.makeLogRecord({"msg": "%s is near; run `meshinfer join CODE`", "args": ("another mesh",)})

    assert _Formatter("%(message)s", HOME).format(record) == f"another mesh is near; run `meshinfer join CODE{OPTION}`"


def test_default_home_needs_no_option():
    assert home_option(default_home()) == home_option(None) == ""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "advised"),
    [
        (["unload", "tiny"], "meshinfer ps"),
        (["chat", "tiny", "Hello"], "meshinfer status"),
        (["status"], "meshinfer run MODEL"),
        (["models", "rm", "tiny"], "meshinfer models list"),
        (["invite"], "meshinfer join CODE"),
    ],
)
def test_commands_in_errors_get_the_home_option(
    tmp_path: Path, agent: ScriptedAgent, arguments: list[str], advised: str
):
    agent.says("/instance", {"instances": []})
    agent.says("/topology", {"nodes": {}})
    agent.says("/topology/losses", {"losses": {}})
    agent.says("/node_id", "12D3KooWAAAAAAAAanna")
    agent.says("/v1/chat/completions", {"error": {"message": "see `meshinfer status`.", "code": "peer_lost"}}, 503)
    agent.says("/models/tiny", {"error": {"message": "see `meshinfer models list`.", "code": "model_not_found"}}, 404)
    with one_agent(tmp_path):
        note_api(tmp_path, agent.url)
        result = CliRunner().invoke(app, [*arguments, "--home", str(tmp_path)], env={"MESHINFER_API": ""})

    assert f"`{advised} --home {command_line(str(tmp_path))}`" in result.output.replace("\n", "")
