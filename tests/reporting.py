"""A pytest plugin: it names a failure at once, lists the slowest files, and in CI fails skips that are not expected."""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass, field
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
    parser.addoption("--slowest-files", type=int, default=0, metavar="N", help="list the N files that take longest")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("strict_skips"):
        config.pluginmanager.register(StrictSkips())
    config.pluginmanager.register(EarlyFailures(config))
    if count := config.getoption("slowest_files"):
        config.pluginmanager.register(SlowestFiles(count))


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


@dataclass(eq=False)
class SlowestFiles:
    """Sums each file's wall time and CPU time. The latter includes the child processes that a test has waited for."""

    count: int
    wall_seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    cpu_seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    _counted_seconds: float = 0.0

    def pytest_collection_finish(self) -> None:
        self._counted_seconds = sum(os.times()[:4])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before, self._counted_seconds = self._counted_seconds, sum(os.times()[:4])
        report.cpu_seconds = self._counted_seconds - before  # xdist sends a report's attributes to the main process
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.wall_seconds[report.fspath] += report.duration
        self.cpu_seconds[report.fspath] += getattr(report, "cpu_seconds", 0.0)  # a crashed worker reports none

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        wall, cpu = self.wall_seconds, self.cpu_seconds
        terminalreporter.section(f"slowest of {len(wall)} files")
        terminalreporter.line(f"{'wall, s':>8}{'CPU, s':>8}")
        for file in sorted(wall, key=wall.__getitem__, reverse=True)[: self.count]:
            terminalreporter.line(f"{wall[file]:8.0f}{cpu[file]:8.0f}  {file}")
        terminalreporter.line(f"{sum(wall.values()):8.0f}{sum(cpu.values()):8.0f}  all files")
