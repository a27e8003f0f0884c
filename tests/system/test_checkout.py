"""A clone's checkout moves with the user's work, also after a kill."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.errors import Refused
from meshinfer.system.checkout import clear_interrupted_move, commit_of, git, move_checkout
from tests.outside_tools import required_program

pytestmark = pytest.mark.not_wine("it has no git")

EARLIER = {"code": "earlier code", "gone": "gone", "notes": "notes", "staged": "staged"}
LATER = {"code": "later code", "new": "new file", "notes": "notes", "staged": "staged"}
MINE = {"notes": "my notes", "untracked": "mine"}


def write(clone: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (clone / name).write_text(text, encoding="utf-8")


def files_of(clone: Path) -> dict[str, str]:
    return {each.name: each.read_text("utf-8") for each in clone.iterdir() if each.is_file()}


def commit(clone: Path, files: dict[str, str]) -> str:
    git(clone, "rm", "-rq", "--ignore-unmatch", ".")
    write(clone, files)
    git(clone, "add", ".")
    git(clone, "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "-m", "A commit")
    return commit_of(clone, "HEAD")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """At EARLIER, with LATER in its upstream."""
    required_program("git")
    git(tmp_path, "init")
    earlier = commit(tmp_path, EARLIER)
    git(tmp_path, "update-ref", "refs/remotes/origin/main", commit(tmp_path, LATER))
    git(tmp_path, "reset", "--hard", earlier)
    return tmp_path


def test_the_users_changes_move_there_and_back(clone: Path):
    earlier = commit_of(clone, "HEAD")
    write(clone, {"staged": "only in the index"})
    git(clone, "add", "staged")
    write(clone, MINE | {"staged": "staged"})
    for target, files in (("origin/main", LATER), (earlier, EARLIER)):
        move_checkout(clone, target)
        assert (files_of(clone), commit_of(clone, "HEAD")) == (files | MINE, commit_of(clone, target))
    assert git(clone, "show", ":staged") == "only in the index"


@pytest.mark.parametrize("name", ["code", "gone", "new"])
def test_a_change_in_the_way_is_refused(clone: Path, name: str):
    write(clone, {name: "mine"})
    clear_interrupted_move(clone, "origin/main")
    with pytest.raises(Refused, match="git stash"):
        move_checkout(clone, "origin/main")
    assert files_of(clone) == EARLIER | {name: "mine"}


def test_the_users_commits_are_not_left_behind(clone: Path):
    earlier, own = commit_of(clone, "HEAD"), commit(clone, MINE)
    with pytest.raises(Refused, match="commits that its upstream lacks"):
        move_checkout(clone, earlier)
    assert commit_of(clone, "HEAD") == own


@pytest.mark.parametrize("has_index", [False, True])
def test_a_killed_move_is_completed(clone: Path, has_index: bool):
    if has_index:
        git(clone, "read-tree", "-m", "-u", "HEAD", "origin/main")
    else:
        write(clone, {"code": "later code", "new": "new f"})
    write(clone, MINE | {".git/index.lock": "", ".git/HEAD.lock": ""})
    clear_interrupted_move(clone, "origin/main")
    move_checkout(clone, "origin/main")
    assert (files_of(clone), git(clone, "status", "--short").split()) == (
        LATER | MINE,
        ["M", "notes", "??", "untracked"],
    )
