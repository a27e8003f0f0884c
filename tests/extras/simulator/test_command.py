"""`meshinfer simulate --agents`: results of clients while nodes fail and return."""

from __future__ import annotations

import json
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app


def simulate(*arguments: str) -> Any:
    result = CliRunner().invoke(app, ["simulate", "--seconds", "8", "--seeds", "1", "--json", *arguments])
    assert result.exit_code == 0, result.stderr
    (run,) = json.loads(result.stdout)["runs"]
    return run


@pytest.mark.ci
def test_answers_under_churn_are_correct_and_repeatable() -> None:
    one, two = (simulate("--agents", "6", "--churn", "20") for _ in range(2))
    assert one == two
    assert one["deaths"] > 0
    assert one["answers"] > 0
    assert one["wrong"] == 0
    assert one["violations"] == []


@pytest.mark.ci
def test_without_failures_no_answer_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trio.to_thread.run_sync", lambda *_: pytest.fail("a thread makes the run depend on real time"))
    run = simulate("--agents", "4")
    assert (run["deaths"], run["errors"], run["with_their_origin"], run["wrong"]) == (0, {}, 0, 0)
    assert run["tokens_per_second"] > 0
    assert run["pause_seconds"]["worst"] >= run["pause_seconds"]["p50"] > 0


@pytest.mark.ci
def test_clients_wait_while_no_node_lives() -> None:
    run = simulate("--agents", "3", "--churn", "1")
    assert run["deaths"] == 3
    assert run["violations"] == []


def test_invalid_options_are_refused() -> None:
    for arguments, words in (["--agents", "2"], "3 (which the model needs)"), (["--churn", "5"], "--agents"):
        result = CliRunner().invoke(app, ["simulate", *arguments])
        assert result.exit_code != 0
        assert words in result.stderr
