"""Runs git, and moves a clone's checkout without losing the user's work. A bare Python imports this module."""

from __future__ import annotations

import io
import os
import re
import subprocess
import zipfile
from pathlib import Path

from meshinfer.base.errors import Refused
from meshinfer.system.environments import packages_of, version_in
from meshinfer.system.locked_install import has_packages_of

_SECONDS = 900.0


def _run(clone: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    variables = {
        name: text for name, text in os.environ.items() if not name.startswith(("MESHINFER_", "HF_", "HUGGING_"))
    }
    try:
        command = ["git", "-C", clone, *arguments]
        return subprocess.run(command, capture_output=True, env=variables, timeout=_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Refused("git does not run or answer", do="install git, or name a wheel or a kit") from error


def git(clone: Path, *arguments: str, do: str = "without internet, name a kit or another laptop") -> str:
    """The output of git. Raises Refused, with the remedy `do`."""
    if (done := _run(clone, *arguments)).returncode:
        said = re.sub(r"//[^/\s]*@", "//", " ".join(done.stderr.decode(errors="replace").split()))[:300].rstrip(".")
        raise Refused(f"`git {arguments[0]}` fails: {said}", do=do)
    return os.fsdecode(done.stdout).strip()


def commit_of(clone: Path, revision: str) -> str:
    """The commit that `revision` names, or ""."""
    return _run(clone, "rev-parse", "--quiet", "--verify", f"{revision}^{{commit}}").stdout.decode().strip()


def installed_commit(clone: Path, environment: Path) -> str:
    """The commit for which the environment's packages were installed. After `git pull`, that is an earlier checkout."""
    if not has_packages_of(clone, packages_of(environment)):
        line = f'__version__ = "{version_in(environment)}"'.encode()
        for commit in git(clone, "reflog", "--format=%H", "--max-count=20").split()[1:]:
            if line in _run(clone, "show", f"{commit}:meshinfer/__init__.py").stdout:
                return commit
    return commit_of(clone, "HEAD")


def export(clone: Path, commit: str, tree: Path) -> Path:
    """Write the files of `commit` into the folder `tree`."""
    if (done := _run(clone, "archive", "--format=zip", commit)).returncode:
        raise Refused(f"{clone} has no intact commit {commit}", do="clone the repository again")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        archive.extractall(tree)
    return tree


def move_checkout(clone: Path, commit: str, *, only_checks: bool = False) -> None:
    """Move the present branch to `commit`, with the user's changes. Raises Refused if a change or commit would be lost."""
    if git(clone, "rev-list", "HEAD", "--not", commit, "--remotes"):
        raise Refused(f"{clone} has commits that its upstream lacks", do="push them, or keep them on another branch")
    _run(clone, "update-index", "-q", "--refresh")
    do = f"put your changes in {clone} aside with `git stash --include-untracked`, and run this again"
    git(clone, "read-tree", *["--dry-run"] * only_checks, "-m", "-u", "HEAD", commit, do=do)
    if not only_checks:
        git(clone, "update-ref", "-m", "meshinfer update", "HEAD", commit, do="run this again")


def clear_interrupted_move(clone: Path, commit: str) -> None:
    """Delete what a killed `move_checkout` has left: its locks, and the files of `commit` that it wrote, even in part."""
    for name in ("index", "HEAD", git(clone, "rev-parse", "--symbolic-full-name", "HEAD")):
        (clone / git(clone, "rev-parse", "--git-path", f"{name}.lock")).unlink(missing_ok=True)
    changed, due = (
        set(git(clone, "diff", "--name-only", "--no-renames", "-z", base, commit).split("\0"))
        for base in ("HEAD", "--cached")
    )
    for name in changed & due:
        file = clone / name
        if file.is_file() and _run(clone, "cat-file", "--filters", f"{commit}:{name}").stdout.startswith(
            file.read_bytes()
        ):
            file.unlink()
