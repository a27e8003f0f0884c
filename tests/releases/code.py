"""The code of an earlier release, from the git history."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import platformdirs
import pytest

from meshinfer.system.files import write_atomically

LAST_RELEASE = "043b1e45b90f2868f6c2c4c2c36a34157c770d80"
ROOT = Path(__file__).parents[2]
BUNDLED = ("meshinfer/_vendor", "meshinfer/api/web/vendor")
"""Git lacks these libraries, so the release gets today's."""


def git(*arguments: str) -> bytes:
    environment = os.environ | {"GIT_TERMINAL_PROMPT": "0"}
    return subprocess.check_output(["git", *arguments], cwd=ROOT, env=environment, timeout=120)


def archive_of_release(commit: str) -> bytes:
    """Its package as a zip file, made once per machine. A shallow clone fetches the commit."""
    cached = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / f"{commit}.zip"
    if not cached.exists():
        try:
            if git("rev-parse", "--is-shallow-repository").strip() == b"true":
                git("fetch", "--quiet", "--depth=1", "origin", commit)
            archive = git("archive", "--format=zip", commit, "meshinfer")
        except (OSError, subprocess.SubprocessError) as error:
            pytest.skip(f"it needs a clone with that release: {error}")
        cached.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(cached, archive)
    return cached.read_bytes()


def unpack_release(commit: str, directory: Path) -> None:
    """Make `directory` a path from which Python imports that release."""
    with zipfile.ZipFile(io.BytesIO(archive_of_release(commit))) as archive:
        archive.extractall(directory)
    for path in BUNDLED:
        shutil.copytree(ROOT / path, directory / path)
