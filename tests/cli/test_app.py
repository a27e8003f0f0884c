"""All commands: help, start time, exit codes and errors."""

import json
import re
import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import httpx
import pytest
from typer.main import get_command
from typer.testing import CliRunner

from meshinfer.cli.agent_client import explain
from meshinfer.cli.app import app
from meshinfer.system.terminal import command_line
from meshinfer.transport.home_lock import note_api, one_agent
from tests.cli.scripted_agent import ScriptedAgent

COMMANDS = [
    "up", "join", "invite", "status", "plan", "chat", "bench", "load", "unload", "version", "models", "models list", "models pull", "models rm",
    "doctor", "share", "service install", "service remove", "service status",
    "run", "ps", "list", "ls", "pull", "rm", "stop", "serve", "show", "restart", "config", "config set",
]  # fmt: skip
# Packages that take between 0.2 s and several seconds to import.
HEAVY = [
    "libp2p",
    "mlx",
    "mlx_lm",
    "transformers",
    "trio",
    "httpx",
    "huggingface_hub",
    "msgspec",
    "numpy",
    "prompt_toolkit",
]


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str):
    result = CliRunner().invoke(app, [*command.split(), "--help"])

    assert result.exit_code == 0
    assert "Usage" in result.stdout
    assert not re.search(r"<(bool|int|str|list)|\{", result.stdout), "types of Python say nothing to users"


def command_modules(command) -> set[str]:
    members = getattr(command, "commands", {}).values()
    return set().union(*map(command_modules, members)) or {command.callback.__module__}


def test_the_import_contract_lists_every_command():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))
    (contract,) = (each for each in project["tool"]["importlinter"]["contracts"] if each["name"].startswith("Commands"))

    modules = command_modules(get_command(app))
    assert [each for each in modules if not any(fnmatch(each, p) for p in contract["protected_modules"])] == []


@pytest.mark.ci
def test_the_python_api_loads_no_command():
    """The contracts do not see what importing a parent package loads."""
    look = "import sys, meshinfer.python_api; print(*sys.modules)"

    loaded = subprocess.run([sys.executable, "-c", look], capture_output=True, text=True, check=True, timeout=60)

    assert command_modules(get_command(app)).isdisjoint(loaded.stdout.split())


def test_help_imports_no_slow_package():
    look = f"import sys, meshinfer.cli.app; print([name for name in {HEAVY} if name in sys.modules])"

    loaded = subprocess.run([sys.executable, "-c", look], capture_output=True, text=True, check=True, timeout=60)

    assert loaded.stdout.strip() == "[]"


@pytest.mark.parametrize("arguments", [["status"], ["plan", "some-model"], ["chat", "some-model", "Hello"]])
def test_error_without_an_agent_says_how_to_start_one(arguments: list[str], unused_url: str):
    result = CliRunner().invoke(app, [*arguments, "--api", unused_url])

    assert result.exit_code == 1
    assert result.stdout == ""
    assert f"no agent answers at {unused_url}" in result.stderr
    assert "meshinfer up" in result.stderr


@pytest.mark.parametrize(
    "arguments", [["status"], ["plan", "some-model"], ["chat", "some-model", "Hello"], ["unload", "some-model"]]
)
def test_error_names_the_home_without_an_agent(arguments: list[str], tmp_path: Path):
    result = CliRunner().invoke(app, [*arguments, "--home", str(tmp_path)], env={"MESHINFER_API": ""})

    assert result.exit_code == 1
    assert f"no agent answers in {tmp_path}" in result.stderr
    assert command_line("meshinfer", "up", "--home", str(tmp_path)) in result.stderr


def test_error_says_that_the_agent_is_starting(tmp_path: Path):
    with one_agent(tmp_path):
        result = CliRunner().invoke(app, ["status", "--home", str(tmp_path)], env={"MESHINFER_API": ""})

    assert result.exit_code == 1
    assert "is starting" in result.stderr


def test_commands_use_the_agent_of_the_home(tmp_path: Path, agent: ScriptedAgent):
    agent.says("/instance", {"instances": []})

    with one_agent(tmp_path):
        note_api(tmp_path, agent.url)
        result = CliRunner().invoke(app, ["unload", "tiny", "--home", str(tmp_path)], env={"MESHINFER_API": ""})

    assert "tiny is not loaded" in result.stderr
    assert agent.asked[0][0] == "/instance"


@pytest.mark.parametrize(
    "arguments",
    [
        ["chat", "../../etc/passwd", "Hello"],
        ["up", "--memory", "lots"],
        ["up", "--memory", "4"],
        ["up", "--port", "70000"],
        ["models", "rm", "-x"],
        ["nonsense"],
    ],
)
def test_invalid_command_line_gives_exit_code_2(arguments: list[str]):
    result = CliRunner().invoke(app, arguments)

    assert result.exit_code == 2
    assert result.stdout == ""


@pytest.mark.parametrize(
    ("typed", "ours"),
    [
        ("ask llama hello", "meshinfer run llama hello"),
        ("download llama", "meshinfer pull llama"),
        ("nodes", "meshinfer status"),
        ("stop", "meshinfer leave"),
        ("delete llama", "meshinfer rm llama"),
        ("start", "meshinfer up"),
        ("models info", "meshinfer models list"),
        ("staus", "status"),
    ],
)
def test_names_of_other_tools_lead_to_our_commands(typed: str, ours: str):
    result = CliRunner().invoke(app, typed.split())

    assert result.exit_code == 2
    assert ours in result.stderr


@pytest.mark.parametrize(
    ("error", "url", "said"),
    [
        (
            httpx.ConnectError("[Errno 111] Connection refused"),
            "http://10.0.0.5:52415",
            "meshinfer open.* 10.0.0.5",
        ),
        (httpx.ConnectTimeout("timed out"), "http://10.0.0.5:52415", "meshinfer open.* 10.0.0.5"),
        (httpx.ConnectError("[SSL: WRONG_VERSION_NUMBER]"), "https://10.0.0.5:52415", "write http://10.0.0.5:52415"),
        (
            httpx.ConnectError("[Errno 111] Connection refused"),
            "http://127.0.0.1:52415",
            "start one with `meshinfer up`",
        ),
    ],
)
def test_error_without_an_agent_fits_the_address(error: httpx.HTTPError, url: str, said: str):
    assert re.search(said, str(explain(error, url)), re.IGNORECASE)


def test_invalid_url_is_reported_without_traceback():
    result = CliRunner().invoke(app, ["status", "--api", "not an address"])

    assert result.exit_code == 1
    assert "not an address" in result.stderr
    assert "Traceback" not in result.stderr


def test_version_includes_main_libraries():
    result = CliRunner().invoke(app, ["version", "--json"])

    assert result.exit_code == 0
    assert {"meshinfer", "python", "libp2p", "mlx", "mlx-lm"} <= json.loads(result.stdout).keys()


def test_version_option_prints_the_version():
    result = CliRunner().invoke(app, ["--version"])

    assert result.exit_code == 0
    assert result.stdout.startswith("meshinfer ")


def test_python_runs_the_package_as_the_command():
    done = subprocess.run([sys.executable, "-m", "meshinfer", "--version"], capture_output=True, text=True, check=True)

    assert done.stdout.startswith("meshinfer ")
