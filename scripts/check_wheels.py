"""Checks against the package index that no supported system and Python needs a compiler to install meshinfer.

pip, pipx and uv take the newest release of a package even if it has no wheel. So uv first resolves as they do, and then
looks for a wheel of exactly those versions. Resolving with wheels alone would hide the fault behind an older release.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import textwrap
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYTHONS = ("3.14", "3.15")
SYSTEMS = {
    "linux-x86_64": "x86_64-manylinux_2_35",
    "linux-aarch64": "aarch64-manylinux_2_35",
    "macos": "aarch64-apple-darwin",
    "windows": "x86_64-pc-windows-msvc",
}
"""uv's name for the oldest supported release of each system."""
OLDEST_MACOS = "14.0"
EXTRAS = ("cuda", "vlm")
"""Not llama, whose wheels `meshinfer engine install` takes from another index."""
PURE_SOURCES = ("python-baseconv", "varint")
"""These have no wheel, but contain only Python and require nothing. They are left out, so that uv does not build them."""


def requirement_sets() -> dict[str, list[str]]:
    """What users and developers install, by its name in the report."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    needed, optional = settings["project"]["dependencies"], settings["project"]["optional-dependencies"]
    lock = (ROOT / "requirements-dev.txt").read_text(encoding="utf-8")
    return {
        "meshinfer": [*needed, *settings["build-system"]["requires"]],
        "extras": [*needed, *(line for extra in EXTRAS for line in optional[extra])],
        "lock file": re.findall(r"^(\w.*) \\$", lock, re.MULTILINE),
    }


def failure(uv: str, requirements: list[str], system: str, python: str) -> str:
    """The reason why `requirements` cannot be installed from wheels; empty if they can."""
    command = [uv, "pip", "compile", "-", "--no-header", "--no-annotate", "--python", sys.executable]
    command += ["--python-version", python, "--python-platform", SYSTEMS[system]]
    variables = os.environ | {"MACOSX_DEPLOYMENT_TARGET": OLDEST_MACOS}
    text = "\n".join(requirements)
    with tempfile.TemporaryDirectory() as scratch:
        (excluded := Path(scratch, "excluded.txt")).write_text("\n".join(PURE_SOURCES), encoding="utf-8")
        command += ["--excludes", str(excluded)]
        for options in ([], ["--no-deps", "--only-binary=:all:"]):
            done = subprocess.run(
                [*command, *options], input=text, env=variables, capture_output=True, encoding="utf-8", check=False
            )
            if done.returncode != 0:
                return done.stderr.strip() or f"uv ended with code {done.returncode}"
            text = done.stdout
    return ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--uv", default="uv", help="the path of uv")
    parser.add_argument("--system", choices=SYSTEMS, help="check only this system")
    parser.add_argument("--python", choices=PYTHONS, help="check only this version")
    options = parser.parse_args()
    sets = requirement_sets()
    cases = [
        (name, system, python)
        for system in SYSTEMS
        for python in PYTHONS
        for name in sets
        if options.system in (None, system) and options.python in (None, python)
    ]
    failed = 0
    with ThreadPoolExecutor(4) as pool:  # uv mostly waits for the index
        reasons = pool.map(lambda case: failure(options.uv, sets[case[0]], *case[1:]), cases)
        for (name, system, python), reason in zip(cases, reasons, strict=True):
            print(f"{system:14} {python}  {name:10} {'FAILED' if reason else 'ok'}", flush=True)
            if reason:
                failed += 1
                print(textwrap.indent(reason, "    "))
    if failed:
        sys.exit(
            f"{failed} of {len(cases)} cases failed. If a package lacks a wheel, bound its version in pyproject.toml."
        )


if __name__ == "__main__":
    main()
