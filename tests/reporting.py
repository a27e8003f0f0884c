"""A pytest plugin: a failure is named at once, and in CI a skip fails unless `expected-skips.txt` lists it."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

import pytest

EXPECTED_SKIPS = Path(__file__).with_name("expected-skips.txt")
PLATFORM_SKIP = pytest.StashKey[bool]()
"""Set on a test whose marker excludes this system. It needs no entry in the list."""

Report = pytest.TestReport | pytest.CollectReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips",
        action="store_true",
        default=sys.platform == "linux" and os.environ.get("CI", "").lower() in {"true", "1"},
        help=f"fail skips that {EXPECTED_SKIPS.name} does not list; the default on Linux with CI=true",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("strict_skips"):
        config.pluginmanager.register(StrictSkips())
    config.pluginmanager.register(EarlyFailures(config))


def expected_skips() -> list[tuple[str, str]]:
    """Each test with the beginning of its reason."""
    lines = re.sub(r"(?m)^#.*", "", EXPECTED_SKIPS.read_text(encoding="utf-8"))
    return re.findall(r"(?m)^(.+?) \| (.+)$", lines)


class StrictSkips:
    """Turns unexpected skips of tests, fixtures and modules into failures."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, Report, Report]:
        report = yield
        return report if PLATFORM_SKIP in item.stash else self._judged(report)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, Report, Report]:
        return self._judged((yield))

    def _judged(self, report: Report) -> Report:
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            names = {report.nodeid, report.nodeid.partition("[")[0]}
            if not any(name in names and reason.startswith(start) for name, start in expected_skips()):
                report.outcome = "failed"
                report.longrepr = f"Unexpected skip: {reason}\nFix the cause, or list it in {EXPECTED_SKIPS.name}."
        return report


@dataclass(eq=False)
class EarlyFailures:
    """Prints the name and the error of a failed test while the run continues."""

    config: pytest.Config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and self.config.pluginmanager.has_plugin("terminalreporter"):
            crash = getattr(report.longrepr, "reprcrash", None)
            error = (crash.message if crash else report.longreprtext).partition("\n")[0]
            line = f"\nFailure in {report.nodeid}: {error[:200]}\n"
            self.config.get_terminal_writer().write(line, flush=True, red=True)
