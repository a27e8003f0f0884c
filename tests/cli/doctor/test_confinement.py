"""`doctor` and `open` say what the confinement of the parsers lacks."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.doctor import confinement
from meshinfer.parsers.process import Confinement
from meshinfer.system.confinement.attempts import AttemptResult
from meshinfer.system.confinement.gaps import READ_FILES
from meshinfer.system.confinement.process import UNCONFINED, gaps_of
from tests.system.confinement.kit import USABLE


def test_each_parser_passes_its_trial_with_the_strongest_mechanism():
    assert {(each.mechanism, each.is_broken) for each in confinement._confinements()} == {(USABLE[0], False)}
    assert confinement.parsers().state == ("notice" if gaps_of(USABLE[0]) else "good")


def test_open_names_the_gaps_and_their_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(confinement, "_confinements", lambda: [Confinement(UNCONFINED, "the trial failed")])
    said = " ".join(CliRunner().invoke(app, ["open", "--json", "--home", str(tmp_path)]).stderr.split())
    assert "can read your files, change your files" in said
    assert "because the trial failed. Give keys only" in said


@pytest.mark.parametrize(("gaps", "state"), [((), "bad"), ((READ_FILES,), "notice")])
def test_the_self_test_fails_for_an_action_outside_the_gaps(
    monkeypatch: pytest.MonkeyPatch, gaps: tuple[str, ...], state: str
):
    def attempts(mechanism: str) -> list[AttemptResult]:
        return [AttemptResult("read a file", READ_FILES, True), AttemptResult("fork", "other", mechanism == UNCONFINED)]

    monkeypatch.setattr(confinement, "_confinements", lambda: [Confinement("Seatbelt")])
    monkeypatch.setattr(confinement, "run_attempts", attempts)
    monkeypatch.setattr("meshinfer.system.confinement.attempts.gaps_of", lambda _: gaps)
    (found,) = confinement.forbidden_actions()
    assert found.state == state
    assert found.text == "Seatbelt: 1 of 2 forbidden actions were refused; the test program could read a file"
