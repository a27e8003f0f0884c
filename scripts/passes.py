"""Remembers which parts of a long run have passed, so that it can resume. A pass counts only for the code that it tested."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Collection
from pathlib import Path

from meshinfer.system.files import write_atomically

ROOT = Path(__file__).parents[1]


def code_version(clone: Path = ROOT) -> str:
    """The commit, with a digest of local changes if there are any. Empty outside a clone."""

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=clone, capture_output=True, check=True).stdout

    try:
        commit, changes = git("rev-parse", "--short=8", "HEAD").decode().strip(), git("diff", "--binary", "HEAD")
        if new := git("ls-files", "-z", "--others", "--exclude-standard").decode().split("\0")[:-1]:
            changes += b"".join(name.encode() + (clone / name).read_bytes() for name in new if (clone / name).is_file())
    except (OSError, subprocess.CalledProcessError):
        return ""
    return f"{commit}+{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


class Passes:
    """The record in `file`, for a run of this `code`."""

    def __init__(self, file: Path, code: str) -> None:
        self._file, self.code = file, code
        try:
            self._passes: dict[str, list[str]] = json.loads(file.read_bytes())
            """The code and the result of each part's latest pass."""
        except (OSError, ValueError):
            self._passes = {}

    def __contains__(self, name: str) -> bool:
        return bool(self.code) and self.passed_at(name) == self.code

    def passed_at(self, name: str) -> str:
        """The code with which a part passed last. Empty if it has not."""
        return self._passes.get(name, [""])[0]

    def result(self, name: str) -> str:
        return self._passes[name][1]

    def begin(self, names: Collection[str], *, restart: bool = False) -> None:
        """Begin a run of these parts. If all have passed, all run again."""
        if restart or all(name in self for name in names):
            self._write({name: each for name, each in self._passes.items() if name not in names})

    def add(self, name: str, result: str = "") -> None:
        self._write(self._passes | {name: [self.code, result]})

    def _write(self, passes: dict[str, list[str]]) -> None:
        self._passes = passes
        self._file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self._file, json.dumps(passes, indent=1).encode())
