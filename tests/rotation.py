"""A pytest plugin: with `--rotate`, the long tests take turns, so that each commit runs a share of them.

The tests that are marked `every_commit` always run. `./scripts/test-slow tests/long` runs all.
"""

from __future__ import annotations

import os
import subprocess
import zlib
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

TURNS = 6


@cache
def turn() -> int:
    """TEST_TURN, or the number of commits that have changed the package. So a change of the manual repeats the same tests."""
    command = ["git", "rev-list", "--count", "HEAD", "--", "meshinfer"]
    try:
        return int(os.environ.get("TEST_TURN") or subprocess.check_output(command, cwd=Path(__file__).parents[1]))
    except OSError, subprocess.CalledProcessError:  # not a clone
        return 0


def rotating_seeds(seeds: Sequence[int], count: int = 1) -> list[object]:
    """Parameters of a test, of which each commit runs `count` others without `-m slow`."""
    chosen = {seeds[(turn() * count + index) % len(seeds)] for index in range(count)}
    return [pytest.param(seed, marks=[] if seed in chosen else pytest.mark.slow) for seed in seeds]


def is_due(test: str, current: int) -> bool:
    """Whether it is a test's turn. A file's tests share one, because they share agents and models."""
    return zlib.crc32(test.partition("::")[0].encode()) % TURNS == current % TURNS


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rotate", action="store_true", help=f"run one of {TURNS} shares of the tests, by commit")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("rotate"):
        items[:] = [each for each in items if each.get_closest_marker("every_commit") or is_due(each.nodeid, turn())]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("rotate"):
        terminalreporter.line(f"TEST_TURN={turn()} repeats this selection.")
