"""Keys, values and paths as people type and paste them, in flags, variables and files."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
import typer
from starlette.datastructures import Headers
from typer.testing import CliRunner

from meshinfer.api.security.auth import Guard
from meshinfer.base.errors import BadInput
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.background import api_key_of
from meshinfer.cli.agents.up_options import parse_up_options
from meshinfer.cli.app import app
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.configuration.variables import clean_variables
from meshinfer.config import Settings, default_home
from meshinfer.python_api import Node
from meshinfer.system.agent_process import start
from meshinfer.system.files import cache_directory
from tests.cli.scripted_agent import ScriptedAgent

PASTED = ["{}\r", " {}\xa0", "\ufeff{}\u200b", '"{}"\r', "'{}'", "“{}”", "„{}“", "«\xa0{}\xa0»", "\u202a{}"]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MESHINFER_CACHE", str(cache_directory()))  # an agent would compile its kernels again
    for variable in ("MESHINFER_HOME", "HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path))
    for variable in ("MESHINFER_API", "MESHINFER_API_KEY", "MESHINFER_MODELS"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path


def run(*words: str) -> Any:
    return CliRunner().invoke(app, words, catch_exceptions=False)


def with_file(home: Path, text: str) -> Settings:
    (home / "settings.toml").write_text(text, encoding="utf-8")
    return settings_of(home)


@pytest.mark.parametrize("form", PASTED)
def test_pasted_values_mean_the_same(home: Path, monkeypatch: pytest.MonkeyPatch, form: str):
    given = {"--api-key": "secret", "--api-port": 81, "--memory": "50%", "--models-dir": home / "m", "--name": "a"}
    plain = parse_up_options([f"{flag}={value}" for flag, value in given.items()]).settings()
    assert parse_up_options([f"{flag}={form.format(value)}" for flag, value in given.items()]).settings() == plain
    monkeypatch.setenv("MESHINFER_API_KEY", form.format("secret"))
    monkeypatch.setenv("MESHINFER_HOME", form.format(home))
    assert parse_up_options([]).settings() == settings_of(None) == Settings(home=home, api_key="secret")
    assert Node(form.format("127.0.0.1:1"), form.format("secret")).api_key == "secret"


@pytest.mark.parametrize("name", ["a\nb", "a\x1b[31m", "a\udcffb"])
def test_a_name_is_one_printable_line_from_every_source(home: Path, name: str):
    for words in (["--name", name], ["--set", f"name={name}"]):
        with pytest.raises(typer.BadParameter, match="one line"):
            parse_up_options([*words, "--home", str(home)]).settings()
    with pytest.raises(BadInput):
        with_file(home, f"name = {json.dumps(name)}")


def test_a_stored_name_with_a_tab_still_opens(home: Path):
    assert with_file(home, 'name = "a\\t\x9bb"').name == "a  b"
    assert parse_up_options(["--name", "a\t\u2028b"]).settings().name == "a  b"


def test_commands_send_the_bare_key(agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    agent.says("/keys", {"keys": []})
    monkeypatch.setenv("MESHINFER_API_KEY", "“sec\u200bret”\r")
    run("keys", "list", "--json", "--api", f"“{agent.url}”")
    assert agent.authorizations == ["Bearer secret"]


def test_a_blank_variable_leaves_the_stored_key(home: Path, monkeypatch: pytest.MonkeyPatch):
    with_file(home, 'api_key = "secret"')
    monkeypatch.setenv("MESHINFER_API_KEY", '""\r')
    assert parse_up_options([]).settings().api_key == api_key_of(home) == "secret"


@pytest.mark.parametrize("key", ['"secret"', "pässword"])
def test_clients_keep_a_key_that_worked(key: str):
    nothing: Any = None
    guard = Guard(nothing, parse_up_options(["--api-key", key]).settings(), lambda: "id")
    for sent, is_accepted in ((key, True), ('"other"', False), ('""', False)):
        headers = Headers(raw=[(b"host", b"localhost"), (b"authorization", f"Bearer {sent}".encode())])
        assert (guard.objection(headers, "/v1/models") is None) == is_accepted


@pytest.mark.parametrize(
    "words",
    [
        ["ps", "--api", "URL", "--api-key", "hidden\nkey"],
        ["ps", "--api-key=", "hidden"],
        ["ps", "–api-key", "hidden"],
        ["up", "--api-key", "hidden\nkey"],
        ["up", "--mesh-key-file", "hidden-abdomen-abide-abiding-ability-ablaze"],
        ["config", "set", "api_key:hidden"],
    ],
)
def test_no_error_prints_a_key(agent: ScriptedAgent, words: list[str]):
    result = run(*(agent.url if word == "URL" else word for word in words))
    assert result.exit_code
    assert "hidden" not in result.output + repr(Settings(api_key="hidden"))


def test_variables_are_cleaned_for_libraries_and_children(home: Path, monkeypatch: pytest.MonkeyPatch):
    given = {"HF_TOKEN": "“hf_a”\r", "HF_HOME": '"$HOME"', "MESHINFER_THREADS": "\r", "OTHER": '"a"'}
    monkeypatch.setattr(os, "environ", given | {"HOME": str(home)})
    clean_variables()
    assert os.environ == {"HF_TOKEN": "hf_a", "HF_HOME": str(home), "OTHER": '"a"', "HOME": str(home)}


@pytest.mark.parametrize(
    "path", ["~/m", "~\\m", "$HOME/m", "${HOME}/m", "%USERPROFILE%\\m", "$env:USERPROFILE\\m", '"~/m"']
)
def test_paths_start_at_the_users_home(home: Path, monkeypatch: pytest.MonkeyPatch, path: str):
    assert parse_up_options(["--models-dir", path]).settings().models_dir == home / "m"
    assert with_file(home, f'models_dir = "{path}"').models_dir == home / "m"
    monkeypatch.setenv("MESHINFER_HOME", path)
    assert default_home() == home / "m"


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        *((f'"{path}"', path) for path in (r"D:\temp\new", r"C:\Users\Zoë's", "D:\\", r"\\nas\temp", r"D:\$x\b")),
        (r'"D:\\temp\\Zo\u00eb"', r"D:\temp\Zoë"),
        (r'"\\\\nas\\temp"', r"\\nas\temp"),
        (r"'D:\temp'", r"D:\temp"),
        ("\xa0“D:\\temp”", r"D:\temp"),
    ],
)
def test_windows_paths_are_read_and_survive_an_edit(home: Path, written: str, meant: str):
    assert with_file(home, f'models_dir = {written} # “big” disk\nname = "a\\"b”"\n').models_dir == home / meant
    assert run("config", "set", "concurrency", "2").exit_code == 0
    assert (settings_of(home).models_dir, settings_of(home).name) == (home / meant, 'a"b”')
    assert "# “big” disk" in (home / "settings.toml").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", ["$HOME", "home\xa0", "'home'"])
@pytest.mark.posix("Windows has no such homes")
def test_an_existing_directory_keeps_its_odd_name(home: Path, monkeypatch: pytest.MonkeyPatch, name: str):
    monkeypatch.chdir(home)
    (home / name).mkdir()
    monkeypatch.setenv("MESHINFER_HOME", name)
    assert parse_up_options([]).settings().home == settings_of(None).home == home / name


def test_an_unset_variable_names_no_directory():
    for words in (["path", "--home", "$UNSET_NAME/a"], ["set", "models_dir", "%UNSET_NAME%\\a"]):
        assert "a variable that is set" in " ".join(run("config", *words).stderr.split())


def test_a_guessed_encoding_of_the_settings_is_named(home: Path):
    (home / "settings.toml").write_bytes('name = "Paweł Dąbrowski"'.encode("cp1250"))
    result = run("config", "get", "name")
    assert (result.stdout, result.stderr.count("Windows-1250")) == ("Paweł Dąbrowski\n", 1)


def test_pull_points_to_a_directory_of_that_name(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(home)
    (home / "folder/sub/model").mkdir(parents=True)
    assert "pull ./folder/sub/model" in run("pull", "folder/sub/model").stderr


@pytest.mark.slow
def test_a_real_agent_takes_its_key_from_a_file_with_crlf(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MESHINFER_API_KEY", '"secret"\r')
    running = start(home, "--loopback", "--no-discovery", ends_with_us=True)
    try:
        assert [run("ps", "--api-key", key).exit_code for key in ("secret", "“secret”", "other")] == [0, 0, 1]
        assert get(running.url, api_key_of(home), "/node_id")
    finally:
        running.kill()
