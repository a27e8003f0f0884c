"""Every process finds the copy of libp2p that comes with meshinfer."""

from __future__ import annotations

import importlib
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from meshinfer.base.errors import MeshinferError
from meshinfer.transport import vendored

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A clone in which nothing is unpacked yet, and a process without libp2p."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "libp2p"]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(sys, "path", [path for path in sys.path if path != str(vendored.VENDORED)])
    monkeypatch.setattr(vendored, "VENDORED", tmp_path / "_vendor")
    return tmp_path


def test_the_bundled_version_is_the_declared_one() -> None:
    vendored.find_libp2p()
    assert (
        metadata.version("libp2p")
        == vendored.PIN
        == PROJECT["tool"]["meshinfer"]["bundled"]["pypi"]["libp2p"]["version"]
    )


def test_a_clone_that_was_never_installed_names_the_remedy_and_unpacks_nothing(clone: Path) -> None:
    with pytest.raises(MeshinferError, match="scripts/install"):
        vendored.require_libp2p()
    assert not list(clone.iterdir())


def test_requirements_are_those_of_libp2p_without_what_has_to_be_compiled() -> None:
    ours = {Requirement(line).name for line in PROJECT["project"]["dependencies"]}
    vendored.find_libp2p()
    lines = [Requirement(line) for line in metadata.requires("libp2p") or ()]
    on_linux = {"extra": "", "sys_platform": "linux", "platform_system": "Linux"}  # Windows needs fewer
    theirs = {line.name for line in lines if line.marker is None or line.marker.evaluate(on_linux)}
    never_imported = {"grpcio", "lru-dict", "mypy-protobuf", "rpcudp", "types-requests"}
    assert theirs - ours == never_imported | vendored.NOT_INSTALLED.keys()


def test_a_library_that_is_not_installed_can_be_imported_but_not_used(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vendored, "NOT_INSTALLED", {"no_such_library": ("no_such_library", "no_such_library.part")})
    vendored.find_libp2p()
    part = importlib.import_module("no_such_library.part")
    assert isinstance(part.Key, type), "libp2p names classes in annotations"
    with pytest.raises(ValueError, match="not installed with meshinfer"):
        part.Key(b"")
    monkeypatch.delitem(sys.modules, "no_such_library")
    monkeypatch.delitem(sys.modules, "no_such_library.part")
