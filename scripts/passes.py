"""Remembers which parts of a long run have passed, so that it can resume. A pass counts only for the code that it tested."""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Collection
from functools import cache
from pathlib import Path

from meshinfer.system.files import write_atomically

ROOT = Path(__file__).parents[1]
SLOW_PASSES = "tests/slow-passes.tsv"
"""The committed record of `./scripts/test-slow`."""
CODE = ("--", ".", f":!{SLOW_PASSES}", ":!docs", ":!README.md", ":!CHANGELOG.md")
"""The files whose change outdates a pass."""


def git(clone: Path, *arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=clone, capture_output=True, check=True).stdout


def code_version(clone: Path = ROOT) -> str:
    """The commit, with `+` and a digest of local changes to the code if there are any. Empty outside a clone."""
    try:
        commit = git(clone, "rev-parse", "--short=8", "HEAD").decode().strip()
        changes = git(clone, "diff", "--binary", "HEAD", *CODE)
        new = git(clone, "ls-files", "-z", "--others", "--exclude-standard", *CODE).decode().split("\0")[:-1]
        changes += b"".join(name.encode() + (clone / name).read_bytes() for name in new if (clone / name).is_file())
    except OSError, subprocess.CalledProcessError:
        return ""
    return f"{commit}+{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


@cache
def is_same_code(one: str, other: str, clone: Path = ROOT) -> bool:
    """Whether two versions differ at most in the manual and the record. A commit that the clone lacks differs."""
    if not (one and other):
        return False
    try:
        return one == other or not git(clone, "diff", "--name-only", one, other, *CODE)
    except OSError, subprocess.CalledProcessError:
        return False


class Passes:
    """The record in `file`, for a run of this `code`. A line has a part's name, code and result, between tabs."""

    def __init__(self, file: Path, code: str, clone: Path = ROOT) -> None:
        self._file, self.code, self._clone = file, code, clone
        lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
        self._passes = {row[0]: (row[1], "".join(row[2:])) for line in lines if len(row := line.split("\t")) > 1}
        """The code and the result of each part's latest pass."""

    def __contains__(self, name: str) -> bool:
        return is_same_code(self.passed_at(name), self.code, self._clone)

    def passed_at(self, name: str) -> str:
        """The code with which a part passed last. Empty if it has not."""
        return self._passes.get(name, ("", ""))[0]

    def result(self, name: str) -> str:
        return self._passes[name][1]

    def forget(self, names: Collection[str]) -> None:
        self._write({name: each for name, each in self._passes.items() if name not in names})

    def add(self, name: str, result: str = "") -> None:
        self._write(self._passes | {name: (self.code, result)})

    def _write(self, passes: dict[str, tuple[str, str]]) -> None:
        self._passes = passes
        lines = ("\t".join((name, *passes[name])).rstrip("\t") + "\n" for name in sorted(passes))
        self._file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self._file, "".join(lines).encode(), make_directory=False)
