"""Runs all tests that CI leaves out, in parts. A part is due until it has passed at a commit with the present code."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from scripts.passes import ROOT, SLOW_PASSES, Passes, code_version, is_same_code

NO_TESTS = 5
"""pytest's exit code for a part without slow tests."""
_OPTIONS = ("-rfEs", "--hypothesis-profile=full")
WINE_PARTS = {
    "system": "system base caches serving",
    "network": "transport mesh/test_address_book.py mesh/test_discovery_libp2p.py mesh/test_lan_access.py",
    "models": "models releases text/test_library.py text/test_text_process.py",
    "cli": "cli",
    "api": "api/admin api/images api/security/test_auth.py api/http/test_connections.py api/test_page.py api/test_robustness.py",
    "engines": "engine/test_windows.py engine/test_conformance.py engine/llama engine/embedding engine/mlx/loading/test_loader.py",
    "runners": "pipeline/caching/test_block_writer.py pipeline/connections/test_channel*.py pipeline/test_*runner*.py",
    "agents": "e2e",
}
"""Patterns in `tests`, for the code that uses files, sockets, processes or native libraries. The rest is the same on Windows."""


def all_parts(*, restart: bool = False) -> dict[str, list[str]]:
    """Commands by name. A part of the slow tests is a directory, or one file of the end-to-end tests."""
    groups: dict[str, list[str]] = {}
    for path in sorted(each.relative_to(ROOT) for each in ROOT.glob("tests/**/test_*.py")):
        if "node_modules" not in path.parts and path.name != "test_wine_and_linux.py":  # that one is wine/mixed
            group = path if path.parts[1] == "e2e" else path.parent
            groups.setdefault(group.as_posix(), []).append(path.as_posix())
    return {
        **{name: ["scripts/test", "-m", "slow", *_OPTIONS, *files] for name, files in groups.items()},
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


def listing(names: Iterable[str], clone: Path = ROOT) -> list[str]:
    """For each part, whether it is due, and the commit at which it last passed."""
    passes = _record(clone)
    return [f"{'passed' if name in passes else 'due':8}{passes.passed_at(name) or 'never':10}{name}" for name in names]


def run(parts: Mapping[str, list[str]], clone: Path = ROOT, *, restart: bool = False) -> list[str]:
    """Run the parts that are due, and record those that pass with a commit's code. Returns those that failed."""
    passes = _record(clone)
    is_committed = bool(passes.code) and "+" not in passes.code
    if not is_committed:
        print("The code is not committed, so all parts are due, and no pass is recorded.", flush=True)
    failed: list[str] = []
    for number, (name, command) in enumerate(parts.items(), 1):
        is_due = restart or name not in passes
        print(f"== {number}/{len(parts)} {name}{'' if is_due else f': passed at {passes.passed_at(name)}'}", flush=True)
        if not is_due:
            continue
        if subprocess.call(command, cwd=clone) not in {0, NO_TESTS}:
            failed.append(name)
            if name in passes:  # or the next run would skip it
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
    parts = {
        name: command
        for name, command in all_parts(restart=options.restart).items()
        if name.startswith(tuple(options.names))
    }
    if unknown := [start for start in options.names if not any(name.startswith(start) for name in parts)]:
        parser.error(f"no part begins with {unknown[0]}. --list shows the parts.")
    if options.list:
        print(*listing(parts), sep="\n")
    elif failed := run(parts, restart=options.restart):
        sys.exit(f"Failed: {' '.join(failed)}")
    else:
        print(f"{len(parts)} of {len(all_parts())} parts were chosen, and have passed. {SLOW_PASSES} has the record.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("Interrupted. Without --restart, the same command continues with what is due.")
