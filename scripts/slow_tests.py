"""Runs all tests that CI leaves out, in parts. A part is due if code that it runs has changed since it passed."""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

from scripts.changed_code import changed_files, runs_any
from scripts.passes import ROOT, SLOW_PASSES, Passes, code_version, is_same_code

_RUN_PROGRAMS = ("tests/cli", "tests/extras", "tests/e2e", "tests/project", "tests/releases")
"""These start commands and scripts, so their imports do not show all that they run."""
_OPTIONS = ("-rfEs", "--hypothesis-profile=full", "--strict-skips")
"""Skips are strict, or a machine that lacks a part's tools would record a pass for tests that never ran."""
WINE_PARTS = {
    "system": "system base prefix_cache node machine seats failover placement sessions jobs",
    "network": "transport mesh/test_address_book.py mesh/test_discovery_libp2p.py mesh/test_lan_access.py",
    "models": "models releases text/test_library.py text/test_text_process.py",
    "cli": "cli extras/batches/cli extras/kits extras/coding_agents",
    "api": "api/admin api/images api/security/test_accounts.py api/security/test_auth.py "
    "api/http/test_connections.py api/test_page.py api/test_robustness.py",
    "engines": "engine/test_windows.py engine/test_conformance.py engine/llama engine/embedding engine/mlx/loading/test_loader.py",
    "runners": "pipeline/caching/test_block_writer.py pipeline/connections/test_channel*.py pipeline/test_*runner*.py",
    "agents": "e2e",
}
"""Patterns in `tests`, for the code that uses files, sockets, processes or native libraries. The rest is the same on Windows."""


def slow_files() -> list[Path]:
    """The files in which pytest finds a slow test. A search of their text would miss marks that come from a helper."""
    command = ["scripts/test", "--collect-only", "-q", "-m", "slow"]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stdout}The tests cannot be collected.")
    return sorted(map(Path, re.findall(r"^(tests/\S+\.py): \d+$", done.stdout, re.MULTILINE)))


def all_parts(files: Iterable[Path], *, restart: bool = False) -> dict[str, list[str]]:
    """Commands by name. A part of the `files` with slow tests is a directory, or one file of the end-to-end tests."""
    groups: dict[str, list[str]] = {}
    for path in files:
        if path.name != "test_wine_and_linux.py":  # that one is wine/mixed
            group = path if path.parts[1] == "e2e" else path.parent
            groups.setdefault(group.as_posix(), []).append(path.as_posix())
    return {
        **{name: ["scripts/test", "-m", "slow", *_OPTIONS, *files] for name, files in groups.items()},
        "tests/long": ["scripts/test", "--ci", "--strict-skips"],
        "tests/properties": ["scripts/test", "-m", "hypothesis and not slow", *_OPTIONS],
        "wine/mixed": ["scripts/test-windows", "--mixed"],
        **{f"wine/tests/{name}": _under_wine(patterns) for name, patterns in WINE_PARTS.items()},
        # One seed of all scenarios takes about 25 minutes, and a job of the weekly workflow may take six hours.
        "chaos/simulated": ["scripts/chaos", "--sim-runs", "8", "--real-runs", "0", *["--restart"] * restart],
        "chaos/real": ["scripts/chaos", "--sim-runs", "0", "--real-runs", "1", *["--restart"] * restart],
    }


def _under_wine(patterns: str) -> list[str]:
    paths = [
        path.relative_to(ROOT).as_posix() for each in patterns.split() for path in sorted(ROOT.glob(f"tests/{each}"))
    ]
    # On Windows a test's timeout ends its process; xdist then starts another. Three agents need minutes to start.
    return ["scripts/test-windows", "-n1", "--timeout=1200", "-m", "windows or not slow", *paths]


def _record(clone: Path) -> Passes:
    return Passes(clone / SLOW_PASSES, code_version(clone), clone)


def _due(parts: Mapping[str, list[str]], passes: Passes, clone: Path) -> set[str]:
    changes = cache(changed_files)

    def is_due(name: str) -> bool:
        if not passes.passed_at(name) or (changed := changes(passes.passed_at(name), clone)) is None:
            return True
        tests = [clone / word for word in parts[name] if word.endswith(".py")]
        if not (tests and name.startswith("tests/")):  # Wine, chaos, and tests from all directories
            return bool(changed)
        is_outside_tests = any(not each.is_relative_to(clone / "tests") for each in changed)
        return (is_outside_tests and name.startswith(_RUN_PROGRAMS)) or runs_any(tests, changed, clone)

    return set(filter(is_due, parts))


def listing(parts: Mapping[str, list[str]], clone: Path = ROOT) -> list[str]:
    """For each part, whether it is due, and the commit at which it last passed."""
    due = _due(parts, passes := _record(clone), clone)
    return [f"{'due' if name in due else 'passed':8}{passes.passed_at(name) or 'never':10}{name}" for name in parts]


def run(parts: Mapping[str, list[str]], clone: Path = ROOT, *, restart: bool = False) -> list[str]:
    """Run the parts that are due, and record those that pass with a commit's code. Returns those that failed."""
    passes = _record(clone)
    is_committed = bool(passes.code) and "+" not in passes.code
    if not is_committed:
        print("The code is not committed, so no pass is recorded.", flush=True)
    failed: list[str] = []
    due = _due(parts, passes, clone)
    for number, (name, command) in enumerate(parts.items(), 1):
        is_due = restart or name in due
        print(f"== {number}/{len(parts)} {name}{'' if is_due else f': passed at {passes.passed_at(name)}'}", flush=True)
        if not is_due:
            continue
        if subprocess.call(command, cwd=clone):
            failed.append(name)
            if name not in due:  # or the next run would skip it
                _record(clone).forget({name})
        elif is_committed:
            if not is_same_code(passes.code, code_version(clone), clone):
                sys.exit(f"The code has changed since {passes.code}, during the run. Run it again.")
            _record(clone).add(name)  # read again, because another run may have added its parts
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(prog="./scripts/test-slow", description=__doc__)
    parser.add_argument("names", nargs="*", default=[""], help="only parts whose names begin so")
    parser.add_argument("--list", action="store_true", help="show where each part last passed, and whether it is due")
    parser.add_argument("--restart", action="store_true", help="also run the parts that are not due")
    options = parser.parse_args()
    known = all_parts(slow_files(), restart=options.restart)
    parts = {name: command for name, command in known.items() if name.startswith(tuple(options.names))}
    if unknown := [start for start in options.names if not any(name.startswith(start) for name in parts)]:
        parser.error(f"no part begins with {unknown[0]}. --list shows the parts.")
    if options.list:
        print(*listing(parts), sep="\n")
    elif failed := run(parts, restart=options.restart):
        sys.exit(f"Failed: {' '.join(failed)}")
    else:
        print(f"{len(parts)} of {len(known)} parts were chosen, and have passed. {SLOW_PASSES} has the record.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("Interrupted. Without --restart, the same command continues with what is due.")
