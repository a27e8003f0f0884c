"""The settings file, and `meshinfer config`."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import BadInput
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.agents.up_options import parse_up_options
from meshinfer.cli.app import app
from meshinfer.cli.commands import up as cli_up
from meshinfer.cli.configuration.settings import descriptions, format_value, kinds, parse_value
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.config import Settings
from meshinfer.models.pull import pull
from meshinfer.transport.home_lock import note_api, one_agent
from tests.cli.scripted_agent import ScriptedAgent
from tests.system.privacy_kit import is_private
from tests.tools.tiny_model import describe_tiny, write_tiny_model


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MESHINFER_HOME", str(tmp_path))
    for variable in ("MESHINFER_API", "MESHINFER_API_KEY", "MESHINFER_MODELS"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path


def config(*arguments: str, stdin: str | None = None) -> Any:
    return CliRunner().invoke(app, ["config", *arguments], input=stdin)


def started_with(monkeypatch: pytest.MonkeyPatch, *options: str) -> Settings:
    """The settings with which `up` would run the agent."""
    given: list[Settings] = []
    monkeypatch.setattr(cli_up, "_run", lambda settings, *_, **__: given.append(settings))
    monkeypatch.setattr(cli_up, "log_to_stderr", lambda *_, **__: None)
    result = CliRunner().invoke(app, ["up", *options])
    assert result.exit_code == 0, result.output
    return given[0]


def test_options_beat_variables_which_beat_the_file(home: Path, monkeypatch: pytest.MonkeyPatch):
    (home / "settings.toml").write_text('models_dir = "disk"\ncontext = 1024\nkeep-alive = "30m"\nloopback = true')
    stored = started_with(monkeypatch)
    assert (stored.models_path, stored.keep_alive_seconds, stored.loopback) == (home / "disk", 1800, True)

    monkeypatch.setenv("MESHINFER_MODELS", "/variable")
    assert started_with(monkeypatch).models_path == Path("/variable").absolute()

    given = started_with(monkeypatch, "--models-dir", "/option", "--context", "4k", "--keep-alive", "0")
    assert (given.models_path, given.context_tokens, given.keep_alive_seconds) == (Path("/option").absolute(), 4096, 0)


def test_only_a_share_of_memory_follows_what_is_free(home: Path, monkeypatch: pytest.MonkeyPatch):
    config("set", "memory", "50%")

    assert started_with(monkeypatch).memory_limit_follows
    assert not started_with(monkeypatch, "--memory", "1GiB").memory_limit_follows


def test_pinned_models_stay_pinned_until_they_are_unset(home: Path, monkeypatch: pytest.MonkeyPatch):
    started_with(monkeypatch, "--pin", "one")
    started_with(monkeypatch, "--pin", "two")
    assert started_with(monkeypatch).pinned_models == ("one", "two")

    config("unset", "pinned_models")
    assert started_with(monkeypatch).pinned_models == ()


def test_changes_keep_comments_and_spelling(home: Path):
    file = home / "settings.toml"
    file.write_text('# mine\nmemory_limit_bytes = "1GiB"  # the rest is for the browser\nname = "desk"\n')

    assert config("set", "memory", "8GiB").exit_code == config("unset", "name").exit_code == 0

    assert file.read_text() == '# mine\nmemory_limit_bytes = "8GiB"  # the rest is for the browser\n'
    assert config("get", "memory").stdout == "8GiB\n"


@pytest.mark.parametrize("text", ['a "b" \\ c', "Zoë's 電腦 # 1", "[bold]x", "007", "true"])
def test_text_stays_text(home: Path, text: str):
    config("set", "name", text)

    assert settings_of(home).name == text
    assert config("get", "name").stdout == f"{text}\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_files_of_any_editor_are_read_and_changed(home: Path, encoding: str):
    (home / "settings.toml").write_bytes('# café\r\nname = "Zoë"\r\n'.encode(encoding))

    assert config("set", "concurrency", "2").exit_code == 0

    assert (settings_of(home).name, settings_of(home).concurrency) == ("Zoë", 2)


@pytest.mark.parametrize(
    ("file", "words", "most"),
    [
        ("", [], 32),
        ("concurrency = 4", [], 4),
        ("", ["--concurrency", "4"], 4),
        ("", ["--set", "concurrency=2"], 2),
        ("max_concurrency = 16\nconcurrency = 2", [], 16),
        ("", ["--concurrency", "2", "--set", "max_concurrency=8"], 8),
    ],
)
def test_a_chosen_concurrency_fixes_the_slots(home: Path, file: str, words: list[str], most: int):
    (home / "settings.toml").write_text(file, encoding="utf-8")

    assert parse_up_options(["--home", str(home), *words]).settings().max_concurrency == most


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["memroy", "1GiB"], "Expected: memory"),
        (["memory", "8"], "8GiB"),
        (["memory", "10MiB"], "holds no layer"),
        (["api_port", "70000"], "0 to 65535"),
        (["context", "-1"], "at least 1"),
        (["api_host", "0.0.0.0:80"], "without a port"),
        (["peers", "desk"], "host:port"),
        (["allow_origins", "*"], "name each app"),
        (["name"], "needs a value"),
    ],
)
def test_invalid_settings_are_refused_and_not_stored(home: Path, arguments: list[str], said: str):
    result = config("set", *arguments)

    assert (result.exit_code, (home / "settings.toml").exists()) == (1, False)
    assert said.lower() in result.stderr.lower()


def test_a_mistake_in_the_file_is_named_and_can_be_removed(home: Path):
    (home / "settings.toml").write_text('api_kye = "secret"\n')
    with pytest.raises(BadInput, match=r"settings\.toml: there is no setting 'api_kye'; expected api_key"):
        settings_of(home)

    assert config("unset", "api_kye").exit_code == 0
    assert settings_of(home) == Settings(home=home)


def test_a_file_that_is_not_toml_is_never_overwritten(home: Path):
    (home / "settings.toml").write_text("# mine\nmemory = 8GiB\n")

    result = config("set", "concurrency", "2")

    assert (result.exit_code, (home / "settings.toml").read_text()) == (1, "# mine\nmemory = 8GiB\n")
    assert "line 2" in result.stderr


def test_the_api_key_is_private_and_never_printed(home: Path):
    outputs = [config("set", "api_key", stdin="s3cret\n"), config(), config("--json"), config("get", "api_key")]

    assert settings_of(home).api_key == "s3cret"
    assert is_private(home / "settings.toml")
    assert not any("s3cret" in each.output for each in outputs)
    assert json.loads(outputs[2].stdout)["api_key"]["source"] == "file"


def test_the_stored_key_goes_only_to_the_homes_agent(home: Path, agent: ScriptedAgent):
    config("set", "api_key", "s3cret")
    agent.says("/instance", {"instances": []})

    CliRunner().invoke(app, ["ps", "--api", agent.url])
    with one_agent(home):
        note_api(home, agent.url)
        CliRunner().invoke(app, ["ps"])
        CliRunner().invoke(app, ["ps", "--api", agent.url])
        assert "until it is restarted" in config("set", "name", "desk").stderr

    assert agent.authorizations == [None, "Bearer s3cret", "Bearer s3cret"]


@pytest.mark.parametrize("field", kinds())
def test_every_setting_is_described_and_accepts_its_shown_default(field: str):
    default = getattr(Settings(), field)

    assert descriptions()[field]
    assert parse_value(field, format_value(field, default)) == default


@pytest.mark.parametrize(("name", "text"), [("memory", "50%"), ("memory", "8GB"), ("keep_alive", "1h30m")])
def test_amounts_are_shown_as_they_were_written(home: Path, name: str, text: str):
    assert config("set", name, text).stderr == f"{name} = {text}\n"
    assert config("get", name).stdout == f"{text}\n"
    assert text in config().stdout.splitlines()[1]


def test_special_values_are_explained(home: Path, monkeypatch: pytest.MonkeyPatch):
    assert "0 (automatic)" in config().stdout
    assert config("get", "disk_cache_age").stdout == "7d\n"
    assert config("set", "disk_cache_size", "0").stderr == "disk_cache_size = 0 (automatic)\n"
    assert config("set", "keep_alive", "-1").stderr == "keep_alive = -1 (never unload)\n"
    assert (
        settings_of(home).keep_alive_seconds == started_with(monkeypatch, "--keep-alive", "-1").keep_alive_seconds == 0
    )


def test_a_stored_memory_limit_below_the_minimum_still_starts(home: Path, monkeypatch: pytest.MonkeyPatch):
    (home / "settings.toml").write_text('memory = "10MiB"')

    assert started_with(monkeypatch).memory_limit_bytes == 10 * 2**20


def test_a_part_of_a_name_pins_the_stored_model(home: Path):
    write_tiny_model(home / "Tiny-Instruct")
    model = pull(str(home / "Tiny-Instruct"), store_of(home), lambda _: None, describe=describe_tiny).card.model_id

    result = config("set", "pinned_models", "Instruct", "other")

    assert settings_of(home).pinned_models == (model, "other")
    assert [line.split()[0] for line in result.stderr.splitlines() if "matches no model" in line] == ["other"]


def test_a_quote_that_windows_leaves_after_the_models_directory_is_dropped(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("meshinfer.system.file_names.host", Mock(is_windows=lambda: True))
    assert started_with(monkeypatch, "--models-dir", f'{home / "My Models"}"').models_path == home / "My Models"


def test_a_terminal_gets_the_advanced_settings_only_from_list(home: Path, monkeypatch: pytest.MonkeyPatch):
    assert "lease_seconds" in config().stdout
    monkeypatch.setattr("meshinfer.cli.output.terminal.is_terminal", lambda _: True)

    brief = config().stdout
    assert "keep_alive" in brief
    assert "lease_seconds" not in brief
    assert "lease_seconds" in config("list").stdout
