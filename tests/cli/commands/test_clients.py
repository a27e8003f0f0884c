"""`meshinfer launch` and `meshinfer connect`: the right node, model and key reach the program."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.api.spec.clients import CLIENTS
from meshinfer.cli.app import app
from meshinfer.extras.coding_agents.places import Invocation, Served
from meshinfer.extras.coding_agents.supported import CODING_AGENTS
from tests.cli.powershell import needs_powershell, run_powershell
from tests.cli.scripted_agent import ScriptedAgent

CODING_AGENT = """
import json, os, sys
print(json.dumps({"arguments": sys.argv[1:], "environment": dict(os.environ)}))
"""
KEY = """it's "$HOME" \\"""


def install(name: str, directory: Path) -> None:
    """As npm does. On Windows, Python stands in for node."""
    if sys.platform != "win32":
        (directory / name).write_text(f"#!{sys.executable}{CODING_AGENT}")
        (directory / name).chmod(0o755)
        return
    (directory / "cli.js").write_text(CODING_AGENT)
    (directory / f"{name}.cmd").write_text('SET "_prog=node"\n"%_prog%"  "%dp0%\\cli.js" %*\n')
    shutil.copy(Path(venv.__file__).parent / "scripts" / "nt" / "venvlauncher.exe", directory / "node.exe")
    (directory / "pyvenv.cfg").write_text(f"home = {sys.base_prefix}\n", encoding="utf-8")


def loaded(model: str) -> dict[str, object]:
    return {
        "instance_id": "abc", "state": "ready", "model_id": model, "seats": [],
        "placement": {"context_tokens": 20000},
    }  # fmt: skip


def says_loaded(agent: ScriptedAgent, *instances: dict[str, object]) -> None:
    agent.says("/instance", {"instances": list(instances)})
    agent.says("/loads", {"phase": "ready", "waits_for": "", "instance": instances[0]})


@pytest.mark.ci
def test_launch_starts_the_coding_agent_with_the_loaded_model(tmp_path: Path, agent: ScriptedAgent):
    says_loaded(agent, loaded("their/model"))
    agent.says("/instance/previews", {"previews": [{"prediction": {"ttft_seconds": 240.0}}]})
    install("claude", tmp_path)
    prompt = 'a "b" & %PATH% ^ é\nc\\'
    command = [sys.executable, "-m", "meshinfer.cli", "launch", "claude", "--api", agent.url, "--resume", "-p", prompt]
    environment = {**os.environ, "PATH": str(tmp_path), "ANTHROPIC_API_KEY": "theirs"}

    started = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)

    seen = json.loads(started.stdout)
    assert seen["arguments"][-3:] == ["--resume", "-p", prompt]
    assert seen["environment"]["ANTHROPIC_BASE_URL"] == agent.url
    assert seen["environment"]["ANTHROPIC_MODEL"] == "their/model"
    assert seen["environment"]["CLAUDE_CODE_MAX_CONTEXT_TOKENS"] == "20000"
    assert "too short for claude" in started.stderr
    assert "after about 4 min" in started.stderr
    assert seen["environment"]["ANTHROPIC_API_KEY"] == ""


def test_launch_asks_which_of_several_models(tmp_path: Path, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    install("codex", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    agent.says("/instance", {"instances": []})
    agent.says(
        "/v1/models", {"data": [{"id": each, "root": each, "meshinfer": {}} for each in ("their/model", "my/model")]}
    )

    result = CliRunner().invoke(app, ["launch", "codex", "--api", agent.url])

    assert result.exit_code == 1
    assert "--model with one of my/model, their/model" in result.stderr


def test_launch_refuses_before_it_loads_a_model(tmp_path: Path, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    install("codex", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    agent.says("/instance", {"instances": []})
    agent.says("/v1/models", {"data": [{"id": "their/model", "root": "their/model", "meshinfer": {}}]})

    result = CliRunner().invoke(app, ["launch", "codex", "--api", agent.url, "--oss"])

    assert result.exit_code == 1
    assert "--oss in the arguments" in " ".join(result.stderr.split())


@pytest.mark.parametrize(
    ("capabilities", "context", "arguments", "says"),
    [
        (["completion"], 65536, [], "not trained to call tools, without which claude cannot work Take qwen3.5-9b"),
        (["tools"], 8192, [], "needs 13024 tokens, but the context has 8192 Take qwen3.5-9b"),
        (["tools"], 65536, ["--context", "8192"], "Leave out --context"),
        (["tools"], 8192, ["--bare"], "the load"),
        (["completion"], 8192, ["--anyway"], "the load"),
    ],
)
def test_launch_loads_no_model_with_which_the_agent_cannot_work(
    tmp_path: Path,
    agent: ScriptedAgent,
    monkeypatch: pytest.MonkeyPatch,
    capabilities: list[str],
    context: int,
    arguments: list[str],
    says: str,
):
    install("claude", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    agent.says("/instance", {"instances": []})
    agent.says("/models", {"models": [{"model_id": "their/model", "context_length": context}]})
    agent.says("/api/show", {"capabilities": capabilities})
    agent.says("/topology", {"nodes": {"a": {"memory_bytes": 12 * 2**30, "leaving": False}}})
    agent.says("/loads", {"error": {"message": "the load"}}, 409)

    result = CliRunner().invoke(app, ["launch", "claude", "--api", agent.url, "--model", "their/model", *arguments])

    assert says in " ".join(result.stderr.split())


def test_connect_warns_of_settings_that_win(tmp_path: Path, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    says_loaded(agent, loaded("their/model"))
    monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(tmp_path))
    (tmp_path / "settings.json").write_text('{"env": {"ANTHROPIC_BASE_URL": "http://gateway.invalid"}}')

    result = CliRunner().invoke(app, ["connect", "claude", "--api", agent.url])

    assert f"ANTHROPIC_BASE_URL in {tmp_path / 'settings.json'}" in result.stderr
    assert "ANTHROPIC_DEFAULT_FABLE_MODEL" in result.stdout
    assert "disableAutoMode" in result.stdout


def test_launch_says_how_to_install_a_coding_agent(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setenv("PATH", str(tmp_path))

    result = CliRunner().invoke(app, ["launch", "opencode"])

    assert result.exit_code == 1
    assert f"{'npm.cmd' if sys.platform == 'win32' else 'npm'} install -g opencode-ai" in result.stderr


def test_codex_and_opencode_get_valid_configurations():
    served = Served("http://127.0.0.1:1234", KEY, "their/model", 20000)

    codex = CODING_AGENTS["codex"].start(served, Invocation())
    opencode = CODING_AGENTS["opencode"].start(served, Invocation())

    settings = tomllib.loads("\n".join(codex.arguments[1::2]))
    provider = settings["model_providers"][settings["model_provider"]]
    assert (settings["model"], provider["base_url"]) == ("their/model", "http://127.0.0.1:1234/v1")
    assert codex.environment[provider["env_key"]] == KEY
    assert (settings["check_for_update_on_startup"], settings["analytics"]) == (False, {"enabled": False})
    assert opencode.environment["OPENCODE_DISABLE_MODELS_FETCH"] == "1"
    content = json.loads(opencode.environment["OPENCODE_CONFIG_CONTENT"])
    options = content["provider"]["meshinfer"]["options"]
    assert (options["baseURL"], options["apiKey"]) == ("http://127.0.0.1:1234/v1", KEY)
    assert min(options[name] for name in ("timeout", "headerTimeout", "chunkTimeout")) > 3_600_000


@pytest.mark.parametrize("takes_images", [False, True])
def test_opencode_learns_whether_the_model_takes_images(takes_images: bool):
    start = CODING_AGENTS["opencode"].start(
        Served("http://127.0.0.1:1234", KEY, "m", 20000, takes_images), Invocation()
    )

    model = json.loads(start.environment["OPENCODE_CONFIG_CONTENT"])["provider"]["meshinfer"]["models"]["m"]
    assert ("image" in model.get("modalities", {}).get("input", ())) == takes_images


@pytest.mark.parametrize("name", [name for name, client in CLIENTS.items() if client.for_images])
def test_connect_declares_that_a_model_takes_images(name: str, agent: ScriptedAgent):
    says_loaded(agent, loaded("their/model"))
    outputs: list[str] = []
    for capabilities in (["completion"], ["completion", "vision"]):
        agent.says("/models", {"models": [{"model_id": "their/model", "capabilities": capabilities}]})
        outputs.append(CliRunner().invoke(app, ["connect", name, "--api", agent.url]).stdout)

    assert ["image" in each.lower() or '"vision": true' in each for each in outputs] == [False, True]
    assert CLIENTS[name].language != "json" or json.loads(outputs[1])


@pytest.mark.parametrize("name", CLIENTS)
def test_connect_fills_in_the_values_of_the_node(name: str, agent: ScriptedAgent):
    says_loaded(agent, loaded("their/model"))

    result = CliRunner().invoke(app, ["connect", name, "--api", agent.url, "--api-key", KEY])

    assert result.exit_code == 0, result.stderr
    assert agent.url in result.stdout
    assert "their/model" in result.stdout
    language = CLIENTS[name].language
    if language == "python":
        compile(result.stdout, name, "exec")
        assert json.dumps(KEY)[1:-1] in result.stdout
    elif language == "json":
        json.loads(result.stdout)
    elif language == "toml":
        tomllib.loads(result.stdout)
    elif language == "sh" and sys.platform == "win32":
        assert "$env:" in result.stdout or "curl.exe" in result.stdout
    elif language == "sh":
        subprocess.run(["sh", "-n"], input=result.stdout, text=True, check=True)


@pytest.mark.parametrize(
    ("name", "context", "gib", "remedy"),
    [
        ("claude", 40960, 16, "pull qwen3-coder-30b-a3b"),
        ("claude", 40960, 6, "pull qwen3.5-9b"),
        ("opencode", 8192, 1, "add a laptop"),
        ("codex", 40960, 6, ""),
    ],
)
def test_a_short_context_gets_a_remedy_that_fits(name: str, context: int, gib: int, remedy: str, agent: ScriptedAgent):
    says_loaded(agent, loaded("their/model"))
    agent.says("/models", {"models": [{"model_id": "their/model", "context_length": context}]})
    agent.says("/topology", {"nodes": {node: {"memory_bytes": gib * 2**30, "leaving": False} for node in "ab"}})

    result = CliRunner().invoke(app, ["connect", name, "--api", agent.url])

    assert result.exit_code == 0
    assert ("too short" in result.stderr) == bool(remedy)
    assert remedy in result.stderr


def test_users_of_windows_get_no_commands_or_paths_of_unix():
    values = {"address": "http://a", "model": "m", "key": "it's", "context": "1"}
    clients = {name: client.for_shell("powershell") for name, client in CLIENTS.items()}

    for client in clients.values():
        assert client.language != "sh"
        assert "~/" not in client.hint
        assert "_KEY=" not in client.hint
    assert "$env:MESHINFER_API_KEY = 'it''s'; codex" in clients["codex"].advice(values)


@pytest.mark.slow
@needs_powershell
def test_powershell_passes_the_values_on_as_text():
    values = {"address": "http://a:1", "model": "their/model", "key": KEY + "’$(exit 3)`n", "context": "20000"}
    stand_ins = """
    function curl.exe { $args[2]; ($input | ConvertFrom-Json).model }
    function claude { $env:ANTHROPIC_AUTH_TOKEN; $env:ANTHROPIC_MODEL }
    function qwen.cmd { $env:OPENAI_API_KEY; $args[-1] }
    """
    lines = [CLIENTS[name].for_shell("powershell").lines(values) for name in ("curl", "claude", "qwen-code")]

    done = run_powershell("\n".join([stand_ins, *lines]))

    key, model = values["key"], values["model"]
    assert done.stdout.splitlines() == [f"Authorization: Bearer {key}", model, key, model, key, model]


def test_connect_lists_the_clients_without_an_agent():
    result = CliRunner().invoke(app, ["connect"])

    assert result.exit_code == 0
    assert [line.split()[0] for line in result.stdout.splitlines()] == list(CLIENTS)


def test_connect_names_the_clients_that_it_knows():
    result = CliRunner().invoke(app, ["connect", "emacs"])

    assert result.exit_code == 1
    assert "open-webui" in result.stderr
