"""`meshinfer bench`: checks before a measurement, and comparisons of saved runs."""

import json
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.bench.figures import MeasuredAnswer
from meshinfer.cli.bench.points import Point
from meshinfer.cli.bench.report import to_json
from meshinfer.cli.bench.speculation import compare_answers
from tests.cli.bench_reports import PLACEMENT, report
from tests.cli.scripted_agent import ScriptedAgent


def run(*arguments: str):
    return CliRunner().invoke(app, ["bench", *arguments], env={"COLUMNS": "120", "MESHINFER_API": ""})


@pytest.fixture
def saved(tmp_path: Path) -> tuple[str, str]:
    """Files with two runs, the second one twice as fast."""
    for name, gaps in (("before", (0.1, 0.11)), ("after", (0.05, 0.055))):
        (tmp_path / f"{name}.json").write_text(json.dumps(to_json(report(gaps=gaps))))
    return str(tmp_path / "before.json"), str(tmp_path / "after.json")


@pytest.mark.parametrize(
    "arguments",
    [
        ["tiny", "--prompt", "0"],
        ["tiny", "--output", "-5"],
        ["tiny", "--concurrency", "65"],
        ["tiny", "--repeats", "0"],
        ["tiny", "--prompt", ",".join(map(str, range(1, 50))), "--output", ",".join(map(str, range(1, 50)))],
        ["tiny", "--plot", "figure.png"],
        ["tiny", "--save", "/no/such/directory/run.json"],
        ["tiny", "--placement", "abcdef", "--compare", "abcdef", "fedcba"],
        ["../tiny"],
        ["tiny", "--speculation", "all", "--mesh"],
        ["tiny", "--speculation", "all", "--temperature", "nan"],
        ["tiny", "--temperature", "0.7"],
        ["tiny", "--speculation", "all", "--output", "1"],
        ["tiny", "--speculation", "all", "--output", "8,16"],
        [],
    ],
)
def test_invalid_command_line_is_refused_before_a_measurement(arguments: list[str]):
    result = run(*arguments)

    assert result.exit_code == 2, result.output
    assert result.stdout == ""


def test_saved_runs_are_compared_without_an_agent(saved: tuple[str, str]):
    result = run("--compare", *saved)

    assert result.exit_code == 0, result.output
    line = next(line for line in result.stdout.splitlines() if line.startswith("100+5"))
    assert line.split()[-2:] == ["2.00", "better"]


def test_json_of_a_comparison_has_both_runs_and_the_ratios(saved: tuple[str, str]):
    told = json.loads(run("--compare", *saved, "--json").stdout)

    assert told["a"] == json.loads(Path(saved[0]).read_text())
    ratios = {each["metric"]: each["ratio"] for each in told["compared"] if each["prompt_tokens"] == 100}
    assert ratios["ttft_seconds"] == pytest.approx(0.5)


def test_names_are_escaped_in_a_plot(tmp_path: Path, saved: tuple[str, str]):
    markup, escape = ("&amp;", "") if sys.platform == "win32" else ("<b>&", "\x1b")  # which Windows refuses in names
    named = tmp_path / f"{markup}{escape}[31m.json"
    named.write_text(Path(saved[0]).read_text())

    result = run("--compare", str(named), saved[1], "--plot", str(tmp_path / "out.svg"))

    assert result.exit_code == 0, result.output
    assert "\x1b" not in result.stdout
    texts = [element.text or "" for element in ET.parse(tmp_path / "out.svg").iter() if "text" in element.tag]
    assert any(markup in text for text in texts) or str(tmp_path)[:30] in "".join(texts)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("{", "not JSON"),
        ("[]", "neither a placement nor a saved run"),
        ('{"previews": [{"error": "too large"}]}', "a plan without a placement. too large"),
        ('{"meshinfer_bench": 1}', "not a valid saved run"),
        ('{"meshinfer_bench": 2}', "newer meshinfer"),
    ],
)
def test_invalid_file_is_reported(tmp_path: Path, saved: tuple[str, str], content: str, says: str):
    (tmp_path / "bad.json").write_text(content)

    result = run("--compare", saved[0], str(tmp_path / "bad.json"))

    assert result.exit_code == 1
    assert "bad.json" in result.stderr
    assert says in result.stderr


def test_error_for_an_unknown_file_or_placement(saved: tuple[str, str]):
    result = run("tiny", "--compare", saved[0], "nowhere.json")

    assert result.exit_code == 1
    assert "'nowhere.json' is neither a file" in result.stderr


def test_different_models_are_not_compared(tmp_path: Path, saved: tuple[str, str]):
    (tmp_path / "plan.json").write_text(json.dumps({**PLACEMENT, "model_id": "other"}))

    result = run("--compare", saved[0], str(tmp_path / "plan.json"))

    assert result.exit_code == 1
    assert "different models" in result.stderr


def test_placement_with_too_little_context_is_refused(tmp_path: Path, agent: ScriptedAgent):
    agent.says("/node_id", "12D3KooWAAAAAAAAanna")
    agent.says("/bench/completions", {"error": {"message": "missing", "code": "bad_input"}}, 400)
    (tmp_path / "plan.json").write_text(json.dumps({"previews": [{"error": None, "placement": PLACEMENT}]}))

    result = run("tiny", "--prompt", "5000", "--placement", str(tmp_path / "plan.json"), "--api", agent.url)

    assert result.exit_code == 1
    assert "4096" in result.stderr
    assert "--context 5128" in result.stderr


def test_missing_model_is_reported_without_an_agent(tmp_path: Path):
    result = run("tiny", "--home", str(tmp_path))

    assert result.exit_code == 1
    assert "no node has the model 'tiny'" in result.stderr


def test_unreachable_agent_is_not_replaced_by_a_new_one(unused_url: str):
    result = run("tiny", "--api", unused_url)

    assert result.exit_code == 1
    assert f"no agent answers at {unused_url}" in result.stderr


def test_points_of_a_sweep_have_different_labels():
    assert [point.label for point in (Point(512, 128), Point(512, 128, 4))] == ["512+128", "512+128 ×4"]


@pytest.mark.parametrize(("content", "says"), [(None, "cannot be read"), (b" ", "is empty"), (bytes(9), "not text")])
def test_unusable_prompt_file_is_refused_before_an_agent_starts(tmp_path: Path, content: bytes | None, says: str):
    if content:
        (tmp_path / "prompt").write_bytes(content)

    result = run("tiny", "--speculation", str(tmp_path / "prompt"), "--home", str(tmp_path))

    assert result.exit_code == 1
    assert says in " ".join(result.stderr.split())


def test_speedup_leaves_out_prefill_and_any_other_text_counts():
    plain = MeasuredAnswer(9, 0.0, (5.0, 6.0, 7.0), text="abc")
    faster = [MeasuredAnswer(9, 0.0, (8.0, 9.0, 9.0), text=text, proposed=3, accepted=1) for text in ("abc", "abd")]

    compared = compare_answers("prose", [plain, plain], faster)

    assert (compared.speedup, compared.proposed, compared.accepted, compared.texts_equal) == (2, 6, 2, False)
