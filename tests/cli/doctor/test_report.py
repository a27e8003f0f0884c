"""`meshinfer report`. `tests/e2e/test_features.py` makes one of real agents."""

from __future__ import annotations

import getpass
import logging
import math
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.base.node_names import note_models, note_name
from meshinfer.cli.app import app
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.report.collecting import MeshFacts
from meshinfer.cli.report.document import document
from meshinfer.cli.report.outcomes import ScoredToken, TrialRow, compared
from meshinfer.cli.report.trial import TrialResult
from meshinfer.cli.report.trial_model import candidates
from meshinfer.node.logs.log_file import writing_log
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import card_to_json
from meshinfer.wire.logs import LogEntry
from tests.tools.machine_cards import gaming_pc, macbook, windows_laptop, without_llama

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
    note_name("lent", "grandmama /home")
    monkeypatch.setattr("meshinfer.base.node_names._models", {})
    note_models(["acme-contracts", "smollm2-135m"])
    with writing_log(tmp_path, (), ()):
        logging.getLogger("meshinfer.mesh.mesh").warning("acme-contracts was deleted, and smollm2-135m was not")
        logging.getLogger("meshinfer.mesh.mesh").warning("grandmas-laptop has %s", text)
        logging.getLogger("meshinfer.mesh.mesh").warning("grandmama /home is lost")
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


def test_a_flood_is_folded_and_displaces_no_start_update_or_loss() -> None:
    milestones = [
        "meshinfer 0.9.0+a starts.",
        "meshinfer 0.10.0+b starts.",
        "meshinfer was changed from 0.9.0+a to 0.10.0+b.",
        *["ben was lost. `meshinfer doctor` says what to check.", "ben is back."] * 6,
        "ben was away for 7 s, because it was asleep.",
    ]
    flood = [f"request <id> was interrupted after {number} tokens, in {number / 7:.1f} s" for number in range(300)]
    unlike = [f"detail {first}{second}" for first in "ghijklmnopqrs" for second in "ghijklmnopqrs"]
    log = [LogEntry(0, 0.0, "info", text, ("ben",) * ("ben" in text)) for text in milestones]
    log += [LogEntry(0, 0.0, "warning", "the disk is full")]
    log += [LogEntry(0, 0.0, "detail", text) for text in (*unlike, *flood)]
    away = {"version": "0.9.0+a", "platform": "Darwin arm64", "accelerator": "Apple M2", "cpu_cores": 8}
    away |= {"memory_total_bytes": 16 * 2**30, "engines": ["mlx"], "devices": []}
    facts = MeshFacts({}, names={"a" * 8: "ada", "b" * 8: "ben"}, last_known={"b" * 8: away})
    facts.logs["a" * 8] = [replace(entry, number=number, time=1e9 + number) for number, entry in enumerate(log)]

    report = document(facts)

    texts = [line[20:] for line in report.splitlines() if line.startswith("2001-")]
    assert texts[: len(milestones)] == [each.replace("ben", "laptop 2") for each in milestones]
    assert texts[len(milestones)] == "warning: the disk is full"
    assert texts[-2].startswith(f"{flood[0]} [and 298 more like this, until 2001-")
    assert texts[-1] == flood[-1]
    assert "71 older lines are left out" in report
    assert "laptop 2: away, last seen with meshinfer 0.9.0+a on Darwin arm64\n  Apple M2; 8 cores; 16" in report


def trial_rows(report: str) -> dict[str, tuple[str, str]]:
    """The result and the text of each part, from the table at the beginning of a report."""
    _, title, table, *_ = report.split("\n\n")
    assert title == "## Trial"
    cells = (line.strip("| ").split(" | ") for line in table.splitlines()[2:])
    return {part: (result.strip("*"), text) for part, result, text in cells}


def test_the_trials_table_comes_first_without_names() -> None:
    rows = [TrialRow("ada: MLX on Apple M2", "failed", "ada at 192.168.7.23\ncannot write | /Users/ada/x")]

    report = document(MeshFacts({}, names={"a" * 8: "ada"}, trial=TrialResult(rows)))

    text = r"laptop 1 at \<address> cannot write \| \<path>"
    assert trial_rows(report) == {"laptop 1: MLX on Apple M2": ("failed", text)}


SURE, TIED = {"a": -0.1, "b": -3.0, "c": -5.0}, {"a": -0.7, "b": -0.8, "c": -5.0}


@pytest.mark.parametrize(
    ("found", "expected", "result"),
    [
        ([("a", SURE)], [("a", SURE)], "passed"),
        ([("b", {"b": -0.7, "a": -0.8, "c": -5.0}), ("c", SURE)], [("a", TIED), ("x", {"x": 0.0})], "passed"),
        ([("b", {"b": -0.1, "a": -3.0, "c": -5.0})], [("a", SURE)], "failed"),
        ([("a", SURE), ("x", {"x": -0.1, "y": -3.0, "z": -5.0})], [("a", SURE)] * 2, "failed"),
        ([("a", {"a": math.nan})], [("a", SURE)], "failed"),
        ([("a", SURE)], [("a", SURE)] * 2, "failed"),
        ([], [], "failed"),
    ],
)
def test_responses_may_part_only_at_a_near_tie(
    found: list[ScoredToken], expected: list[ScoredToken], result: str
) -> None:
    assert compared(found, expected, "of the CPU")[0] == result


@pytest.mark.parametrize(
    ("cards", "stored", "expected"),
    [
        ([macbook(), gaming_pc()], {}, ["unsloth/Qwen3-4B-Instruct-2507-GGUF__Q4_K_M", "smollm2-135m"]),
        (
            [without_llama(macbook())],
            {"kit": 2**30, "huge": 2**34},
            ["mlx-community/Qwen3-4B-Instruct-2507-4bit", "kit"],
        ),
        ([macbook(), without_llama(windows_laptop())], {}, ["unsloth/Qwen3-0.6B-GGUF__Q4_K_M", "smollm2-135m"]),
    ],
)
def test_the_trials_model_suits_the_laptops(cards: list[NodeCard], stored: dict[str, int], expected: list[str]) -> None:
    nodes: Any = {card.node_id: card_to_json(card) for card in cards}

    assert list(candidates(nodes, stored)) == expected
