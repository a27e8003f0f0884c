"""`meshinfer share`: wheels of installed packages, a kit of them, and an installation from it."""

from __future__ import annotations

import csv
import io
import os
import signal
import subprocess
import sys
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from packaging.utils import parse_wheel_filename

from meshinfer.base.errors import Refused
from meshinfer.cli.installed_wheels import needed, pack, pip_wheel
from meshinfer.engine.mlx.cpu.build import spare_mlx
from meshinfer.extras.kits import repacking
from meshinfer.extras.kits.command import share
from meshinfer.system.kit import installation
from meshinfer.system.kit.contents import KitFile, kit_in
from tests.tools.gpus import fake_gpus


def test_a_wheel_has_the_files_of_the_installed_package_without_those_of_its_installer(tmp_path: Path):
    wheel = pack(metadata.distribution("segno"), tmp_path)

    name, version, _, tags = parse_wheel_filename(wheel.name)
    assert (name, str(version)) == ("segno", metadata.version("segno"))
    assert {str(tag) for tag in tags} == {"py3-none-any"}
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        record = next(each for each in names if each.endswith(".dist-info/RECORD"))
        assert {row[0] for row in csv.reader(io.StringIO(archive.read(record).decode()))} == set(names)
    assert "segno/__init__.py" in names
    if sys.platform != "win32":  # the environment under Wine is made with --target, which misplaces such files
        assert any(each.endswith(".data/data/share/man/man1/segno.1") for each in names)
    # The installer generates the entry point's script.
    assert not any(each.endswith((".pyc", "INSTALLER", "/segno", "/segno.exe")) for each in names)


def test_a_package_of_which_a_file_was_deleted_is_packed_without_it(tmp_path: Path):
    about = tmp_path / "tiny-1.0.dist-info"
    about.mkdir()
    (tmp_path / "tiny.py").touch()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
    (about / "RECORD").write_text("tiny.py,,\ntiny.pyi,,\ntiny-1.0.dist-info/METADATA,,\n")
    with zipfile.ZipFile(pack(metadata.Distribution.at(about), tmp_path)) as archive:
        assert {"tiny.py", "tiny-1.0.dist-info/METADATA", "tiny-1.0.dist-info/RECORD"} == set(archive.namelist())


@pytest.mark.windows
def test_a_file_that_is_also_listed_with_backslashes_is_packed_once(tmp_path: Path):
    (about := tmp_path / "tiny-1.0.dist-info").mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
    rows = [f"{about.name}{separator}{name},,\n" for separator in "/\\" for name in ("METADATA", "RECORD")]
    (about / "RECORD").write_text("".join(rows))
    with zipfile.ZipFile(pack(metadata.Distribution.at(about), tmp_path)) as archive:
        assert archive.namelist() == ["tiny-1.0.dist-info/METADATA", "tiny-1.0.dist-info/RECORD"]


def test_an_environment_without_pip_gives_that_of_its_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def missing(name: str) -> metadata.Distribution:
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "distribution", missing)
    assert parse_wheel_filename(pip_wheel(tmp_path).name)[0] == "pip"


@pytest.mark.ci
def test_meshinfer_itself_is_packed_from_a_clone_too(tmp_path: Path):
    with zipfile.ZipFile(pack(metadata.distribution("meshinfer"), tmp_path)) as archive:
        names = set(archive.namelist())
    assert {"meshinfer/agent/main.py", "meshinfer/api/web/main.js", "meshinfer/extras/kits/install.sh"} <= names
    assert not any(name.startswith("tests/") for name in names)
    assert f"meshinfer-{metadata.version('meshinfer')}.dist-info/RECORD" in names
    assert {"meshinfer/_vendor/libp2p/__init__.py", "meshinfer/_vendor/libp2p-0.8.1.dist-info/METADATA"} <= names


def test_everything_that_meshinfer_needs_is_packed_and_no_tool_of_its_developers():
    names = {each.name.lower() for each in needed()}
    assert {"meshinfer", "mlx", "trio", "h11", "installer"} <= names  # h11: needed by a needed package
    assert not {"pytest", "ruff", "playwright"} & names


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="the fake GPUs are shell scripts and ELF libraries")
def test_a_machine_with_the_cuda_build_shares_the_cpu_build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
    fake_gpus(tmp_path / "fakes", [])
    monkeypatch.syspath_prepend(tmp_path / "fakes")
    (library := spare_mlx() / "lib" / "libmlx.so").parent.mkdir(parents=True)
    library.write_text("for the CPU")
    (about := spare_mlx().parent / "mlx_cpu-1.dist-info").mkdir()
    (about / "METADATA").write_text("Name: mlx-cpu\nVersion: 1\n")
    (about / "RECORD").write_text("mlx/lib/libmlx.so,,\nmlx_cpu-1.dist-info/METADATA,,\n")

    wheel = pack(next(each for each in needed() if each.name == "mlx-cpu"), tmp_path)

    with zipfile.ZipFile(wheel) as archive:
        assert archive.read("mlx/lib/libmlx.so") == b"for the CPU"


def test_a_wheel_for_a_later_system_is_named_with_the_remedy(tmp_path: Path):
    wheel = KitFile("mlx_metal-1.0-py3-none-macosx_99_0_arm64.whl", 0, "", "package", ("macos",))
    with pytest.raises(Refused, match=r"too old for mlx-metal.*share from a laptop whose system is as old"):
        installation._fitting([wheel], tmp_path, is_repacked=True)


@pytest.mark.slow
@pytest.mark.posix("tests/cli/test_install_windows.py has this for Windows")
@pytest.mark.timeout(1200)
def test_a_laptop_without_internet_gets_meshinfer_with_one_line(tmp_path: Path):
    app = tmp_path / ".local" / "share" / "meshinfer-app"  # of an earlier installation, with another Python
    venv.create(app, symlinks=True)
    (app / ".meshinfer-made").touch()
    (app / "notes.txt").touch()
    (app / "bin" / "python").unlink()
    (app / "bin" / "python").symlink_to("/bin/sh")
    with zipfile.ZipFile(pack(metadata.distribution("mlx-vlm"), tmp_path)) as extra:
        extra.extractall(app / "lib" / "python3.10" / "site-packages")
    sharing = [sys.executable, "-m", "meshinfer.cli", "share", "--host", "127.0.0.1", "--port", "0"]
    sharing += ["--home", str(tmp_path / "sharing")]
    with subprocess.Popen(sharing, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        line = server.stdout.readline()
        path = f"{sys.base_prefix}/bin{os.pathsep}{os.defpath}"
        environment = {"HOME": str(tmp_path), "PATH": path}
        try:
            installed = subprocess.run(["sh", "-c", line], env=environment, capture_output=True, text=True, check=False)
        finally:  # also after a timeout, which would otherwise wait for the server for ever
            server.send_signal(signal.SIGINT)
    assert installed.returncode == 0, installed.stderr
    command = tmp_path / ".local" / "bin" / "meshinfer"
    done = subprocess.run([command, "version"], env={"HOME": str(tmp_path)}, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("meshinfer ")
    assert "llama.cpp is installed" in installed.stderr
    (packages,) = app.glob("lib/*/site-packages")
    assert (packages / "mlx_vlm").is_dir()
    assert not (tmp_path / ".local" / "share" / "meshinfer" / "kit").exists()
    assert (app / "notes.txt").exists()


@pytest.mark.parametrize("name", ["software/mine-1-py3-none-any.whl", "install.sh"])
def test_sharing_into_a_folder_replaces_no_file_of_the_user(tmp_path: Path, name: str):
    (file := tmp_path / name).parent.mkdir(exist_ok=True)
    file.write_bytes(b"mine")
    with pytest.raises(Refused, match="did not make it"):
        share(tmp_path, home=tmp_path / "home")
    assert file.read_bytes() == b"mine"


@pytest.mark.posix("Windows also packs its Python, which takes long")
def test_sharing_again_replaces_and_repairs_the_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    stick = tmp_path / "stick"
    for name in ("segno", "idna"):
        monkeypatch.setattr(repacking, "needed", lambda name=name: [metadata.distribution(name)])
        share(stick, home=tmp_path / "home")
        assert all(file.is_in(stick) for file in kit_in(stick).files)
        assert {file.name.partition("-")[0] for file in stick.glob("software/wheels/*")} == {name, "pip"}
        (stick / "kit.txt").write_bytes(b"damaged")
