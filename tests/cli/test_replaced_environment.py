"""The extras of a replaced environment are restored, or named. pip is faked."""

from __future__ import annotations

import zipfile
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.cli import replaced_environment
from meshinfer.cli.replaced_environment import restore_extras
from meshinfer.models.formats import extras


def write_package(place: Path, name: str, version: str, tag: str = "py3-none-any") -> None:
    (about := place / f"{name}-{version}.dist-info").mkdir(parents=True)
    (about / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (about / "WHEEL").write_text(f"Tag: {tag}\n")
    (about / "RECORD").write_text(f"{about.name}/METADATA,,\n{name}.py,,\n")
    (place / f"{name}.py").write_text("the user's build")


@pytest.fixture
def new(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The packages of the new environment, which has no internet."""
    place = tmp_path / "new"

    def install(*arguments: str) -> None:
        for wheel in (each for each in arguments if not each.startswith("--")):
            if not wheel.endswith("-any.whl"):
                raise MeshinferError(f"{wheel} is not available")
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(place)

    def version(name: str) -> str:
        found = place.glob(f"{name.replace('-', '_')}-*.dist-info")
        return next((metadata.Distribution.at(about).version for about in found), "")

    monkeypatch.setattr(replaced_environment, "install_packages", install)
    monkeypatch.setattr("meshinfer.cli.engine.extras.install_packages", install)
    monkeypatch.setattr(extras, "metadata", SimpleNamespace(version=version))
    return place


@pytest.mark.parametrize("layout", ["python3.11/site-packages", "site-packages"], ids=["POSIX", "Windows"])
def test_the_build_of_llama_cpp_is_kept_without_internet(tmp_path: Path, new: Path, layout: str):
    for name, version in (("llama_cpp_python", extras.LLAMA_VERSION), ("diskcache", "5.6.3"), ("numpy", "2.0")):
        write_package(tmp_path / "lib" / layout, name, version)
    restore_extras(tmp_path / "lib")
    assert extras.installed_extras() == (extras.LLAMA,)
    assert sorted(file.stem for file in new.glob("*.py")) == ["diskcache", "llama_cpp_python"]


@pytest.mark.usefixtures("new")
def test_what_cannot_be_restored_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    write_package(tmp_path / "site-packages", "mlx_vlm", "0.1")
    restore_extras(tmp_path)
    assert "`meshinfer extras install vlm` adds it later" in capsys.readouterr().err
