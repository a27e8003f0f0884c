"""The work of `./scripts/test-windows`, which describes the arguments."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from typing import NamedTuple

from scripts.test_needs import needs_of
from scripts.windows.environment import ROOT, make
from tests.tools.wine import adopting_orphans, wait_reaping, wine_session

QUICK = ROOT / "tests" / "quick-windows.txt"
MIXED = "tests/e2e/machine/test_wine_and_linux.py"
"""Runs on Linux, and starts its Windows agents under Wine."""


def quick_tests() -> list[str]:
    return re.sub(r"#.*", "", QUICK.read_text(encoding="utf-8")).split()


class Plan(NamedTuple):
    """What runs."""

    windows: list[str] | None = None
    """The arguments of the Windows Python."""
    mixed: list[str] | None = None
    """The arguments of pytest on Linux, for `MIXED`."""
    with_llama: bool = False


def plan_for(arguments: list[str]) -> Plan:
    match arguments:
        case []:  # on Windows a test's timeout ends its process; xdist then starts another
            return Plan(["-m", "pytest", "-n", "2", "--dist", "loadfile"], [], with_llama=True)
        case ["--quick", *more]:
            return Plan(["-m", "pytest", *quick_tests(), *more], ["-k", "tiny_model", *more])
        case ["--mixed", *more]:
            return Plan(mixed=more, with_llama=True)
        case ["--prepare"]:
            return Plan(with_llama=True)
        case ["--python", *more]:
            return Plan(more)
        case _:
            return Plan(["-m", "pytest", *arguments], with_llama="llama" in needs_of(arguments))


def main(plan: Plan) -> int:
    """Make the environment, run the tests, and return the first failure's exit code."""
    with adopting_orphans():
        environment = make(with_llama=plan.with_llama)
    codes: list[int] = []
    signal.signal(signal.SIGINT, lambda _number, _frame: None)  # pytest gets it too, and reports first
    if plan.windows is not None:
        with wine_session(environment) as windows:
            codes.append(windows.run(*plan.windows))
    if plan.mixed is not None and set(codes) <= {0, 1}:
        with adopting_orphans():
            codes.append(
                wait_reaping(subprocess.Popen([sys.executable, "-m", "pytest", "-m", "slow", MIXED, *plan.mixed]))
            )
    return next(filter(None, codes), 0)


if __name__ == "__main__":
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda number, _frame: sys.exit(128 + number))
    try:
        sys.exit(main(plan_for(sys.argv[1:])))
    except subprocess.CalledProcessError as error:
        sys.exit(
            f"`{' '.join(map(str, error.cmd))}` failed. Start again once the cause is gone: finished parts are kept."
        )
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
