"""Runs all tests that CI leaves out, in parts. A part that has passed is not repeated until all have."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).parents[1]
PASSED = ROOT / "build" / "slow-tests-passed.txt"
NO_TESTS = 5
"""pytest's exit code for a part without slow tests."""
_OPTIONS = ("-rfEs", "--hypothesis-profile=full")
WINE_PARTS = {
    "system": "system base caches serving",
    "network": "transport mesh/test_address_book.py mesh/test_discovery_libp2p.py mesh/test_lan_access.py",
    "models": "models releases text/test_library.py text/test_text_process.py",
    "cli": "cli",
    "api": "api/admin api/images api/test_auth.py api/test_connections.py api/test_page.py api/test_robustness.py",
    "engines": "engine/test_windows.py engine/test_conformance.py engine/llama engine/embedding engine/mlx/test_loader.py",
    "runners": "pipeline/test_block_writer.py pipeline/test_channel*.py pipeline/test_*runner*.py",
    "agents": "e2e",
}
"""Patterns in `tests`, for the code that uses files, sockets, processes or native libraries. The rest is the same on Windows."""


def all_parts() -> dict[str, list[str]]:
    """Commands by name. A part of the slow tests is a directory, or one file of the end-to-end tests."""
    groups: dict[str, list[str]] = {}
    for path in sorted(each.relative_to(ROOT) for each in ROOT.glob("tests/**/test_*.py")):
        if "node_modules" not in path.parts and path.name != "test_wine_and_linux.py":  # that one is wine/mixed
            group = path if path.parent.name == "e2e" else path.parent
            groups.setdefault(group.as_posix(), []).append(path.as_posix())
    return {
        **{name: ["scripts/test", "-m", "slow", *_OPTIONS, *files] for name, files in groups.items()},
        "tests/properties": ["scripts/test", "-m", "hypothesis and not slow", *_OPTIONS],
        "wine/mixed": ["scripts/test-windows", "--mixed"],
        **{f"wine/tests/{name}": _under_wine(patterns) for name, patterns in WINE_PARTS.items()},
        "chaos": ["scripts/chaos"],
    }


def _under_wine(patterns: str) -> list[str]:
    paths = [
        path.relative_to(ROOT).as_posix() for each in patterns.split() for path in sorted(ROOT.glob(f"tests/{each}"))
    ]
    # On Windows a test's timeout ends its process; xdist then starts another. Three agents need minutes to start.
    return ["scripts/test-windows", "-n1", "--timeout=1200", "-m", "windows or not slow", *paths]


def passed_parts(record: Path) -> set[str]:
    return set(record.read_text(encoding="utf-8").split()) if record.exists() else set()


def write_passed(record: Path, names: set[str]) -> None:
    record.parent.mkdir(exist_ok=True)
    record.write_text("\n".join(sorted(names)), encoding="utf-8")


def run(parts: Mapping[str, list[str]], record: Path, *, restart: bool = False) -> list[str]:
    """Run the parts that `record` lacks, or all of them if it lacks none. Returns those that failed."""
    passed = passed_parts(record)
    if restart or passed >= parts.keys():
        passed -= parts.keys()
        write_passed(record, passed)
    for number, (name, command) in enumerate(parts.items(), 1):
        print(f"== {number}/{len(parts)} {name}{': passed earlier' if name in passed else ''}", flush=True)
        if name not in passed and subprocess.call(command, cwd=ROOT) in {0, NO_TESTS}:
            passed.add(name)
            write_passed(record, passed)
    return [name for name in parts if name not in passed]


def main() -> None:
    parser = argparse.ArgumentParser(prog="./scripts/test-slow", description=__doc__)
    parser.add_argument("names", nargs="*", default=[""], help="only parts whose names begin so")
    parser.add_argument("--list", action="store_true", help="show the parts, and which have passed")
    parser.add_argument("--restart", action="store_true", help="also run the parts that have passed")
    options = parser.parse_args()
    parts = {name: command for name, command in all_parts().items() if name.startswith(tuple(options.names))}
    if unknown := [start for start in options.names if not any(name.startswith(start) for name in parts)]:
        parser.error(f"no part begins with {unknown[0]}. --list shows the parts.")
    if options.list:
        passed = passed_parts(PASSED)
        print("\n".join(f"{'passed' if name in passed else 'to do':8}{name}" for name in parts))
    elif failed := run(parts, PASSED, restart=options.restart):
        sys.exit(f"Failed: {' '.join(failed)}\nThe same command repeats only these parts.")
    else:
        print("All parts have passed.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("Interrupted. The same command continues.")
