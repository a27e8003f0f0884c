"""`meshinfer share`: wheels of installed packages, their server, and an installation from them."""

from __future__ import annotations

import csv
import errno
import io
import os
import signal
import subprocess
import sys
import threading
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import httpx
import pytest
from packaging.utils import parse_wheel_filename

from meshinfer.base.errors import Refused
from meshinfer.cli.share import fetch
from meshinfer.cli.share.command import share, write_installers
from meshinfer.cli.share.server import ShareServer
from meshinfer.cli.share.wheels import needed, pack, pip_wheel
from meshinfer.engine.mlx.cpu.build import spare_mlx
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


def test_a_package_that_an_old_pip_installed_without_a_wheel_is_packed(tmp_path: Path):
    (about := tmp_path / "tiny-1.0.egg-info").mkdir()
    (tmp_path / "tiny.py").touch()
    (about / "PKG-INFO").write_text("Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n\nA description.\n")
    (about / "requires.txt").write_text("idna\n")
    (about / "installed-files.txt").write_text("../__pycache__/tiny.cpython-311.pyc\n../tiny.py\nPKG-INFO\n")
    with zipfile.ZipFile(pack(metadata.Distribution.at(about), tmp_path)) as archive:
        archive.extractall(tmp_path / "unpacked")
        assert [name for name in archive.namelist() if "/" not in name] == ["tiny.py"]
    assert metadata.Distribution.at(tmp_path / "unpacked" / "tiny-1.0.dist-info").requires == ["idna"]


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


def test_meshinfer_itself_is_packed_from_a_clone_too(tmp_path: Path):
    with zipfile.ZipFile(pack(metadata.distribution("meshinfer"), tmp_path)) as archive:
        names = set(archive.namelist())
    assert {"meshinfer/agent.py", "meshinfer/api/web/main.js", "meshinfer/cli/share/install.sh"} <= names
    assert not any(name.startswith("tests/") for name in names)
    assert f"meshinfer-{metadata.version('meshinfer')}.dist-info/RECORD" in names
    assert {"meshinfer/_vendor/libp2p/__init__.py", "meshinfer/_vendor/libp2p-0.8.1.dist-info/METADATA"} <= names


def test_everything_that_meshinfer_needs_is_packed_and_no_tool_of_its_developers():
    names = {each.name.lower() for each in needed()}
    assert {"meshinfer", "mlx", "trio", "h11"} <= names  # h11: needed by a needed package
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


def test_the_address_is_a_page_for_browsers_and_an_installer_for_the_terminal(tmp_path: Path):
    (tmp_path / "install.sh").write_bytes(b"#!/bin/sh\n")
    (tmp_path / "install.ps1").write_bytes(b"param($From)\n")
    (tmp_path / "wheels.txt").write_text("a.whl\n")
    with ShareServer(("127.0.0.1", 0), tmp_path, "Python 3.11", lambda _: None, "/c0de") as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        root = f"http://127.0.0.1:{server.server_port}"
        url = f"{root}/c0de"
        statuses = [
            httpx.request(method, f"{place}/wheels.txt", trust_env=False).status_code
            for place in (url, root, f"{root}/c0d")
            for method in ("GET", "HEAD")
        ]
        page = httpx.get(url, headers={"accept": "text/html"}, trust_env=False).text
        script = httpx.get(url, trust_env=False).text
        odd = httpx.get(url, headers={"host": "a'; reboot '"}, trust_env=False).text
        browser = {"accept": "text/html", "user-agent": "Mozilla/5.0 (Windows NT 10.0; Win64; x64)"}
        windows_page = httpx.get(url, headers=browser, trust_env=False).text
        powershell = {"host": "a'; reboot '", "user-agent": "Mozilla/5.0 WindowsPowerShell/5.1"}
        windows_script = httpx.get(url, headers=powershell, trust_env=False).text
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EADDRINUSE):
            ShareServer(("127.0.0.1", server.server_port), tmp_path, "Python 3.11", lambda _: None, "/c0de")
        server.shutdown()
        thread.join()
    assert statuses == [200, 200, 403, 403, 403, 403]
    assert f"curl -fsS {url} | sh" in page
    assert script == f"from='{url}'\n#!/bin/sh\n"
    assert odd.startswith("from='http://areboot/c0de'\n")
    assert f"irm {url} | iex" in windows_page
    assert windows_script == "& {\nparam($From)\n} -From 'http://areboot/c0de'\n"


@pytest.mark.parametrize(
    ("wheel", "macos", "text"),
    [
        ("numpy-2.0-cp39-cp39-win32", "", r"numpy\nInstall Python 3\.9"),
        ("mlx_metal-1.0-py3-none-macosx_99_0_arm64", "15.7", r"mlx-metal\nThey need macOS 99.* macOS 15 or older"),
        ("numpy-2.0-cp39-cp39-macosx_14_0_arm64", "15.7", r"numpy\nInstall Python 3\.9"),
    ],
)
def test_wheels_that_do_not_fit_are_named_with_the_remedy(
    wheel: str, macos: str, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "wheels").mkdir(parents=True)
    target.mkdir()
    pip = pack(metadata.distribution("pip"), source / "wheels")
    (source / "wheels.txt").write_text(f"{pip.name}\n{wheel}.whl\n")
    monkeypatch.setattr("platform.mac_ver", lambda: (macos, ("", "", ""), "arm64"))
    monkeypatch.setattr(sys, "argv", ["fetch.py", source.as_uri(), str(target), "3.9"])
    monkeypatch.setattr(sys, "path", [*sys.path])

    with pytest.raises(SystemExit, match=rf"no wheels for Python .*\n    {text}"):
        fetch.main()


@pytest.mark.posix("a shell script")
def test_a_laptop_without_the_shared_python_is_told_how_to_get_it(tmp_path: Path):
    write_installers(tmp_path, "3.99", "linux-x86_64")
    variables = {"HOME": str(tmp_path), "PATH": os.defpath, "MESHINFER_PYTHON": sys.executable}
    done = subprocess.run(["sh", tmp_path / "install.sh"], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "`uv python install 3.99`" in done.stderr


@pytest.mark.slow
@pytest.mark.posix("tests/cli/test_install_windows.py has this for Windows")
@pytest.mark.timeout(1200)  # pip takes a minute of CPU time
def test_a_laptop_without_internet_gets_meshinfer_with_one_line(tmp_path: Path):
    app = tmp_path / ".local" / "share" / "meshinfer-app"  # of an earlier installation, with another Python
    venv.create(app, clear=True, symlinks=True)
    (app / "notes.txt").touch()
    (app / "bin" / "python").unlink()
    (app / "bin" / "python").symlink_to("/bin/sh")
    with zipfile.ZipFile(pack(metadata.distribution("mlx-vlm"), tmp_path)) as extra:
        extra.extractall(app / "lib" / "python3.10" / "site-packages")
    sharing = [sys.executable, "-m", "meshinfer.cli", "share", "--host", "127.0.0.1", "--port", "0"]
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
    assert "llama.cpp is installed" in installed.stdout
    (packages,) = app.glob("lib/*/site-packages")
    assert (packages / "mlx_vlm").is_dir()
    assert not (app / ".meshinfer-replaced").exists()
    assert (app / "notes.txt").exists()


@pytest.mark.parametrize("name", ["wheels/mine-1-py3-none-any.whl", "install.sh"])
def test_sharing_into_a_folder_replaces_no_file_of_the_user(tmp_path: Path, name: str):
    (file := tmp_path / name).parent.mkdir(exist_ok=True)
    file.write_bytes(b"mine")
    with pytest.raises(Refused, match="did not make it"):
        share(tmp_path)
    assert file.read_bytes() == b"mine"


@pytest.mark.posix("Windows also packs its Python, which takes long")
def test_sharing_again_deletes_only_the_earlier_wheels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("meshinfer.cli.share.wheels.needed", lambda: [metadata.distribution("segno")])
    share(tmp_path)
    (tmp_path / "wheels" / "mine-1-py3-none-any.whl").touch()
    monkeypatch.setattr("meshinfer.cli.share.wheels.needed", lambda: [metadata.distribution("idna")])
    share(tmp_path)
    assert {file.name.partition("-")[0] for file in tmp_path.glob("wheels/*")} == {"idna", "mine", "pip"}


@pytest.mark.posix("a shell script")
@pytest.mark.parametrize("is_ours", [False, True])
def test_the_installer_keeps_the_files_of_the_user(tmp_path: Path, is_ours: bool):
    app = tmp_path / "meshinfer-app"
    if is_ours:
        venv.create(app, clear=True, symlinks=True)
        (app / "bin" / "python").unlink()
    app.mkdir(exist_ok=True)
    (app / "notes.txt").touch()
    write_installers(tmp_path, "{}.{}".format(*sys.version_info), "")
    (tmp_path / "wheels").mkdir()  # it lacks meshinfer, so the installer ends after it has made the environment
    (tmp_path / "wheels.txt").write_text(pip_wheel(tmp_path / "wheels").name)
    variables = {"HOME": tmp_path, "XDG_DATA_HOME": tmp_path, "MESHINFER_PYTHON": sys.executable, "PATH": os.defpath}
    done = subprocess.run(["sh", tmp_path / "install.sh"], env=variables, capture_output=True, text=True, check=False)
    assert (app / "bin" / "python").exists() == ("did not make" not in done.stderr) == is_ours, done.stderr
    assert (app / "notes.txt").exists()
