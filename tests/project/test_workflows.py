"""The workflows are the first to run code for other systems, so they must run all its tests, and must be able to fail."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
JOBS: dict[str, Any] = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text(encoding="utf-8"))["jobs"]

ONLY_ON_MACS = re.compile(r'"darwin"|\bis_macos\(|metal\.is_available\(')
ABOUT_MACS = re.compile(r"darwin|macos|metal|on_a_mac|launchd")
SAME_ON_ALL_SYSTEMS = (
    # They compute with the cards of Macs, or read files.
    *("tests/planning/", "tests/sim/", "tests/releases/", "tests/project/", "tests/cli/commands/test_status.py"),
    "tests/api/web/",
    # They need Linux's tools.
    *("tests/extras/kits/test_blank_laptops.py", "tests/e2e/machine/", "tests/engine/llama/test_kernel_build.py"),
)
TESTED_THROUGH = {
    "meshinfer.system.confinement.readable": "tests/system/confinement/test_attempts.py",
    "meshinfer.system.native.c_streams": "tests/engine/llama/test_layer_range.py",
}
"""Modules that no test names, each with a test that runs it."""


def selected_on_macs() -> list[str]:
    """The arguments of pytest in all macOS jobs."""
    jobs = (job for job in JOBS.values() if job["runs-on"].startswith("macos"))
    commands = " ".join(step.get("run", "") for job in jobs for step in job["steps"])
    lists = (ROOT / "tests" / f"{name}.txt" for name in re.findall(r"scripts/test --(quick|macos)", commands))
    text = "\n".join([commands, *(re.sub(r"#.*", "", each.read_text(encoding="utf-8")) for each in lists)])
    return re.findall(r"\btests/\S+", text)


def run_on_macs() -> set[Path]:
    """The files of which a Mac runs all default tests."""
    paths = [ROOT / each for each in selected_on_macs() if "::" not in each]
    return {file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])}


def test_the_tests_for_macs_exist() -> None:
    assert [each for each in selected_on_macs() if not (ROOT / each.partition("::")[0]).exists()] == []


def test_a_mac_runs_every_test_about_macs() -> None:
    others = (each.relative_to(ROOT).as_posix() for each in {*(ROOT / "tests").rglob("test_*.py")} - run_on_macs())
    candidates = sorted(name for name in others if not name.startswith(SAME_ON_ALL_SYSTEMS))
    missing = [name for name in candidates if ABOUT_MACS.search((ROOT / name).read_text(encoding="utf-8").lower())]
    assert missing == [], "add them to tests/macos.txt"


def test_a_mac_runs_a_test_of_each_module_with_code_for_macs() -> None:
    files = run_on_macs()
    tests = "\n".join(each.read_text(encoding="utf-8") for each in files)
    untested: list[str] = []
    for path in sorted((ROOT / "meshinfer").rglob("*.py")):
        if "_vendor" not in path.parts and ONLY_ON_MACS.search(path.read_text(encoding="utf-8")):
            package = ".".join(path.relative_to(ROOT).parent.parts)
            module = f"{package}.{path.stem}"
            is_named = module in tests or re.search(rf"from {package} import [\w, ]*\b{path.stem}\b", tests)
            untested += [] if is_named or ROOT / TESTED_THROUGH.get(module, "") in files else [module]
    assert untested == [], "add their tests to tests/macos.txt"


def test_a_failure_on_any_system_fails_the_workflow_except_for_a_release() -> None:
    parts = (part for job in JOBS.values() for part in (job, *job["steps"]))
    assert {part.get("continue-on-error") for part in parts} == {None, "${{ github.ref_type == 'tag' }}"}
