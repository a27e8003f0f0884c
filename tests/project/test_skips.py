"""Every test that is skipped, on Windows or elsewhere, says why. CI accepts only the listed skips."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.reporting import expected_skips

TESTS = Path(__file__).parents[1]
REASON_FIRST = {"pytest.mark.posix", "pytest.mark.not_wine", "pytest.mark.skip", "pytest.skip"}
SKIPS = {*REASON_FIRST, "pytest.mark.skipif"}
SILENT = {"collect_ignore", "collect_ignore_glob"}


def skips_without_reason(source: str) -> Iterator[int]:
    """Their line numbers."""
    nodes = list(ast.walk(ast.parse(source)))
    calls = {node.func: node for node in nodes if isinstance(node, ast.Call)}
    for node in nodes:
        if isinstance(node, ast.Name) and node.id in SILENT:
            yield node.lineno
        elif isinstance(node, ast.Attribute) and node.attr in {"posix", "not_wine", "skip", "skipif"}:
            name, call = ast.unparse(node), calls.get(node, ast.Call(node, [], []))
            reasons = [keyword.value for keyword in call.keywords if keyword.arg == "reason"]
            reasons += call.args[:1] if name in REASON_FIRST else []
            if name in SKIPS and not any(not isinstance(each, ast.Constant) or each.value for each in reasons):
                yield node.lineno


@pytest.mark.ci
def test_every_skip_has_a_reason() -> None:
    sources = {path.relative_to(TESTS): path.read_text(encoding="utf-8") for path in TESTS.rglob("*.py")}
    suspects = {path: text for path, text in sources.items() if any(word in text for word in SKIPS | SILENT)}
    assert [f"{path}:{line}" for path, text in suspects.items() for line in skips_without_reason(text)] == []


@pytest.mark.parametrize(
    "source",
    [
        "@pytest.mark.posix\ndef test(): ...",
        "pytestmark = pytest.mark.not_wine('')",
        "pytest.mark.skipif(is_windows())",
        "pytest.skip(allow_module_level=True)",
        "collect_ignore = ['test_a.py']",
    ],
)
def test_a_missing_reason_is_found(source: str) -> None:
    assert list(skips_without_reason(source)) == [1]


def test_expected_skips_name_tests_that_exist() -> None:
    assert expected_skips()
    for name, _ in expected_skips():
        file, _, function = name.partition("[")[0].partition("::")
        assert f"def {function}(" in (TESTS.parent / file).read_text(encoding="utf-8"), name


SKIPPING = """
import pytest

@pytest.mark.parametrize("reason", ["root can write everywhere", "other"])
def test_a_read_only_home_is_an_error(reason): pytest.skip(reason)

@pytest.fixture
def model(): pytest.skip("no model")

def test_fixture(model): ...

@pytest.mark.skipif(True, reason="no kernels")
def test_marker(): ...
"""


def test_only_listed_skips_pass_and_failures_are_named_at_once(tmp_path: Path) -> None:
    directory = tmp_path / "tests" / "transport"
    directory.mkdir(parents=True)
    (directory / "test_mesh_key.py").write_text(SKIPPING)
    (directory / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_library')")
    options = ["-p", "tests.reporting", "--strict-skips", "--continue-on-collection-errors", "--rootdir", "."]
    environment = os.environ | {"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "1 failed, 1 skipped, 3 errors" in done.stdout
    assert "::test_fixture: Unexpected skip: no model" in done.stdout.partition("= ERRORS =")[0]
