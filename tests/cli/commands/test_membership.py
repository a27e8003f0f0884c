"""`meshinfer join` and `meshinfer invite`: storing and printing the join code."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.node.records.files import store_mesh_id, write_records
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, join, new_join_code
from meshinfer.wire.model_records import OWN, ModelRecord
from tests.system.privacy_kit import is_private


@pytest.fixture(autouse=True)
def _no_code_in_the_environment(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv(JOIN_CODE_VARIABLE, raising=False)


def run(home: Path, *arguments: str):
    return CliRunner().invoke(app, [*arguments, "--home", str(home)])


def test_invite_prints_the_code_given_to_join(tmp_path: Path):
    code = new_join_code().reveal()

    joined = run(tmp_path, "join", code)
    invited = run(tmp_path, "invite")

    assert joined.exit_code == 0
    assert code not in joined.stdout + joined.stderr
    assert f"meshinfer join {code}" in invited.stdout
    assert json.loads(run(tmp_path, "invite", "--json").stdout) == {"join_code": code}


def test_join_names_the_own_models_that_become_private(tmp_path: Path):
    store_mesh_id(tmp_path, join(tmp_path, new_join_code().reveal()).key.mesh_id)
    write_records(tmp_path, [ModelRecord(OWN, "poet", "owner/tiny")])

    assert "private to this laptop (poet)" in run(tmp_path, "join", new_join_code().reveal()).stderr


def test_stored_code_is_readable_only_by_its_owner(tmp_path: Path):
    run(tmp_path, "join", new_join_code().reveal())

    (kept,) = tmp_path.iterdir()
    assert is_private(kept)


def test_code_can_be_typed_in_capitals_and_with_spaces(tmp_path: Path):
    code = new_join_code().reveal()

    result = run(tmp_path, "join", *code.upper().split("-"))

    assert result.exit_code == 0
    assert code in run(tmp_path, "invite").stdout


def test_mistyped_code_is_refused_and_not_stored(tmp_path: Path):
    result = run(tmp_path, "join", "correct-horse")

    assert result.exit_code == 1
    assert "join code" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_invite_without_a_mesh_says_how_to_create_one(tmp_path: Path):
    result = run(tmp_path, "invite")

    assert result.exit_code == 1
    assert result.stdout == ""
    assert "meshinfer up" in result.stderr


def test_invite_names_the_address_of_the_next_start(tmp_path: Path):
    run(tmp_path, "join", code := new_join_code().reveal())
    (tmp_path / "agent.port").write_text("41065\n", encoding="utf-8")
    run(tmp_path, "config", "set", "listen_host", "127.0.0.1")

    invited = run(tmp_path, "invite")

    assert [line.split()[-1] for line in invited.stdout.splitlines()] == [code, f"{code}@127.0.0.1:41065", "up"]
    assert "No agent runs" in invited.stderr


def test_given_addresses_replace_the_own_ones(tmp_path: Path):
    run(tmp_path, "join", new_join_code().reveal())
    assert "HOST:PORT" in run(tmp_path, "invite", "--address", "mac.example").stderr
    (tmp_path / "agent.port").write_text("41065\n", encoding="utf-8")

    invited = run(tmp_path, "invite", "--json", "--address=mac.example", "--address=fd00::1", "--address=10.0.0.1:80")

    assert json.loads(invited.stdout)["addresses"] == ["mac.example:41065", "[fd00::1]:41065", "10.0.0.1:80"]
    assert run(tmp_path, "invite", "--address", "mac:99999").exit_code == 1
    assert "@mac:41065" in run(tmp_path, "invite", "--address", "http://mac:52415/v1").stdout
