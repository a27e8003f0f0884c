"""Which installation restarts which one's agent."""

from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.build import InstalledBuild


def build(version: str, package: Path) -> InstalledBuild:
    return InstalledBuild(version, str(package), "", "", "")


@pytest.mark.parametrize(("version", "is_later"), [("0.9.0+b", False), ("0.10.0+b", True)])
def test_two_installations_never_supersede_each_other(tmp_path: Path, version: str, is_later: bool):
    one, other = build("0.9.0+a", tmp_path), build(version, tmp_path.parent)
    assert (one.supersedes(other), other.supersedes(one)) == (False, is_later)


def test_a_downgrade_and_a_deleted_installation_are_superseded(tmp_path: Path):
    own = build("0.2.0+a", tmp_path)
    assert own.supersedes(replace(own, version="0.3.0+b"))
    assert own.supersedes(build("0.3.0+b", tmp_path / "deleted"))


def test_the_same_code_differs_only_if_its_python_was_replaced():
    own = InstalledBuild.current()
    assert own.differs_from(replace(own, python="3.1"))
    assert not own.differs_from(replace(own, python="3.1", environment="other", package="other", stamp=""))
