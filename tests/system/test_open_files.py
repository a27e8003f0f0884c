"""Processes that start with the 256 open files of macOS can hold more."""

from __future__ import annotations

import subprocess
import sys

import pytest

from meshinfer.system.files import OPEN_FILES, raise_open_files_limit

resource = pytest.importorskip("resource", reason="Windows has no limit of open files to raise")

PROGRAM = """
import contextlib, os, resource, sys
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
with contextlib.suppress(SystemExit):
    {start}
files = [os.open(os.devnull, os.O_RDONLY) for _ in range(600)]
assert resource.getrlimit(resource.RLIMIT_NOFILE)[1] == hard
os._exit(0)
"""
UNLIMITED = resource.RLIM_INFINITY


@pytest.mark.ci
@pytest.mark.parametrize(
    "start",
    [
        "from meshinfer.cli import main; sys.argv[1:] = ['--help']; main()",
        "from meshinfer.engine.mlx.machine.platform import prepare_process; prepare_process(only_models=True)",
    ],
    ids=["command", "runner"],
)
def test_a_process_can_open_hundreds_of_files(start: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(start=start)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("limits", "asked"),
    [
        ((256, UNLIMITED), [(OPEN_FILES, UNLIMITED)]),
        ((1024, 4096), [(4096, 4096)]),
        ((2 * OPEN_FILES, UNLIMITED), []),
        ((UNLIMITED, UNLIMITED), []),
    ],
)
def test_the_limit_is_never_lowered_and_a_refusal_is_harmless(
    monkeypatch: pytest.MonkeyPatch, limits: tuple[int, int], asked: list[tuple[int, int]]
) -> None:
    calls: list[tuple[int, int]] = []

    def refuse(_kind: int, wanted: tuple[int, int]) -> None:
        calls.append(wanted)
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: limits)
    monkeypatch.setattr(resource, "setrlimit", refuse)
    raise_open_files_limit()
    assert calls == asked
