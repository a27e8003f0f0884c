"""`meshinfer report`. `tests/e2e/test_features.py` makes one of real agents."""

from __future__ import annotations

import getpass
import logging
import socket
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.base.node_names import note_models, note_name
from meshinfer.cli.app import app
from meshinfer.cli.doctor.finding import Finding
from meshinfer.node.logs.log_file import writing_log

TOKEN = "hf_" + "t" * 30


def test_without_an_agent_it_has_the_checks_and_the_log_but_nothing_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "adas-air.fritz.box")
    monkeypatch.setattr(getpass, "getuser", lambda: "lovelace")
    monkeypatch.setenv("HTTPS_PROXY", "http://ada:hunter2@proxy.acme.example:8080")
    planted = [
        *("adas-air", "lovelace", "hunter2", "proxy.acme.example", TOKEN, "the-api-key", "192.168.7.23", "fe80::1c2d"),
        *("3c:22:fb:01:02:03", "wlx3c22fb010203", "12D3KooW" + "d" * 44, "/mnt/payroll", r"C:\payroll", str(tmp_path)),
    ]
    text = " and ".join(planted).replace("proxy.acme.example", "https://proxy.acme.example/x")
    note_name("sold", "grandmas-laptop")
    monkeypatch.setattr("meshinfer.base.node_names._models", {})
    note_models(["acme-contracts", "smollm2-135m"])
    with writing_log(tmp_path, (), ()):
        logging.getLogger("meshinfer.mesh.mesh").warning("acme-contracts was deleted, and smollm2-135m was not")
        logging.getLogger("meshinfer.mesh.mesh").warning("grandmas-laptop has %s", text)
    monkeypatch.setattr("meshinfer.base.node_names._names", {})  # a later process does not know a removed laptop
    findings = [Finding("disk", text, "ask grandmother"), Finding("warning", "the-salaries")]
    monkeypatch.setattr("meshinfer.cli.report.collecting.run_checks", lambda *_: findings)
    monkeypatch.chdir(tmp_path)

    result = CliRunner().invoke(app, ["report", "--home", str(tmp_path), "--api-key", "the-api-key"])

    assert result.exit_code == 0, result.output
    (file,) = tmp_path.glob("meshinfer-report-*.md")
    report = file.read_text(encoding="utf-8")
    assert "warning: <laptop> has <host> and <user>" in report
    assert "<model 1> was deleted, and smollm2-135m was not" in report
    assert "disk  ok" in report
    assert [each for each in (*planted, "grandm", "salaries", "payroll") if each in report] == []
