"""The installers' program, with the real pip and uv, and an index that only pip's configuration names."""

from __future__ import annotations

import base64
import hashlib
import os
import platform
import shutil
import ssl
import subprocess
import threading
import venv
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from meshinfer.cli.installed_wheels import pack
from meshinfer.system import locked_install
from tests.outside_tools import required_program

pytestmark = [pytest.mark.ci, pytest.mark.posix("the layout of an environment")]
LOGIN = "me:s3cret"


def write_wheel(directory: Path, name: str, version: str, requires: str = "") -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    about, path = f"{name}-{version}.dist-info", directory / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}")
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{about}/RECORD", "")
    return path


class Index(SimpleHTTPRequestHandler):
    """Wants a login. Without TLS, it only replies as a proxy."""

    def do_GET(self) -> None:
        if not (isinstance(self.connection, ssl.SSLSocket) or self.path.startswith("http:")):
            self.send_error(403)
        elif self.headers["Authorization"] != f"Basic {base64.b64encode(LOGIN.encode()).decode()}":
            self.send_error(401)
        else:
            self.path = urlsplit(self.path).path
            super().do_GET()


class Laptop:
    """An environment with only pip. The index has a library's locked version 1, and a newer one."""

    def __init__(self, root: Path, uv: Path) -> None:
        self.root, self.index = root, root / "index"
        venv.create(root / "env", symlinks=True)
        self.packages = next(root.glob("env/lib/*/site-packages"))
        (self.packages / "pip").symlink_to(str(metadata.distribution("pip").locate_file("pip")))
        self.locked, _ = (write_wheel(self.index / "library", "library", version) for version in "12")
        shutil.copytree(uv.parent, self.index / "uv")
        pins = {"library==1": self.locked, f"uv=={metadata.version('uv')}": uv}
        entries = (
            f"{pin} \\\n    --hash=sha256:{hashlib.sha256(pins[pin].read_bytes()).hexdigest()}\n" for pin in pins
        )
        (root / "lock.txt").write_text("".join(entries))
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Index, directory=str(self.index)))
        self.address = f"127.0.0.1:{self.server.server_port}"

    def install(self, settings: str) -> tuple[int, dict[str, str]]:
        """The exit code, and the version and the installer of each package."""
        (self.root / "limits.txt").write_text("library<3\nother<1")
        usual = f"retries = 0\nextra-index-url =\nfind-links =\nconstraint = {self.root / 'limits.txt'}"
        (self.root / "pip.conf").write_text(f"[global]\n{usual}\n{settings}")
        variables = {"HOME": str(self.root), "PIP_CONFIG_FILE": str(self.root / "pip.conf"), "PATH": os.defpath}
        project = write_wheel(self.root, "meshinfer", "9", "Requires-Dist: library\n")
        command = [
            self.root / "env/bin/python",
            "-I",
            locked_install.__file__,
            "--lock",
            self.root / "lock.txt",
            project,
        ]
        threading.Thread(target=self.server.serve_forever).start()
        try:
            code = subprocess.call(command, env=variables, stdin=subprocess.DEVNULL)
        finally:
            self.server.shutdown()
        found = (each for each in metadata.distributions(path=[str(self.packages)]) if each.name != "uv")
        return code, {each.name: f"{each.version} {each.read_text('INSTALLER')}".strip() for each in found}

    def behind_a_proxy(self) -> tuple[int, dict[str, str]]:
        return self.install(f"index-url = http://{LOGIN}@{self.address}\nproxy = http://{self.address}")


@pytest.fixture(scope="module")
def uv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return pack(metadata.distribution("uv"), tmp_path_factory.mktemp("uv"))


@pytest.fixture
def laptop(tmp_path: Path, uv: Path) -> Iterator[Laptop]:
    with (made := Laptop(tmp_path, uv)).server:
        yield made


def test_uv_follows_pips_index_login_and_certificate(laptop: Laptop) -> None:
    key, certificate = laptop.root / "key.pem", laptop.root / "certificate.pem"
    request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=index -addext subjectAltName=IP:127.0.0.1"
    request += " -addext basicConstraints=critical,CA:FALSE"
    subprocess.run(
        [required_program("openssl"), *request.split(), "-keyout", key, "-out", certificate],
        check=True,
        capture_output=True,
    )
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certificate, key)
    laptop.server.socket = context.wrap_socket(laptop.server.socket, server_side=True)
    settings = f"cert = {certificate}\n[install]\nindex-url = https://{LOGIN}@{laptop.address}\nfind-links = /gone"
    assert laptop.install(settings) == (0, {"library": "1 uv", "meshinfer": "9 uv"})


@pytest.mark.slow
def test_uv_follows_pips_proxy(laptop: Laptop) -> None:
    assert laptop.behind_a_proxy() == (0, {"library": "1 uv", "meshinfer": "9 uv"})


@pytest.mark.slow
def test_an_index_without_the_locked_version_gives_another(laptop: Laptop) -> None:
    laptop.locked.unlink()
    assert laptop.behind_a_proxy() == (0, {"library": "2 pip", "meshinfer": "9 pip"})


def test_without_uv_pip_installs_the_locked_versions(laptop: Laptop) -> None:
    shutil.rmtree(laptop.index / "uv")
    assert laptop.behind_a_proxy() == (0, {"library": "1 pip", "meshinfer": "9 pip"})


def test_a_wrong_hash_ends_the_installation(laptop: Laptop) -> None:
    with zipfile.ZipFile(laptop.locked, "a") as wheel:
        wheel.writestr("added.py", "")
    assert laptop.behind_a_proxy() == (1, {})


def test_offline_pip_installs_from_a_folder(laptop: Laptop) -> None:
    settings = f"[install]\nno-index = true\nfind-links = {laptop.index / 'library'}"
    assert laptop.install(settings) == (0, {"library": "2 pip", "meshinfer": "9 pip"})


def test_below_macos_26_2_pip_installs_the_older_mlx(laptop: Laptop, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, entries = laptop.root / "wheels", ""
    for name in ("mlx", "mlx_metal"):
        entries += f"{name.replace('_', '-')}==1"
        for release in (15, 26):  # with the tag `any`, pip installs both here, and prefers the higher build number
            wheel = write_wheel(folder, name, "1", f"Summary: {release}\n")
            entries += f" \\\n    --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}"
            wheel.rename(folder / f"{name}-1-{release}-py3-none-macosx_{release}_0_arm64.any.whl")
        entries += "\n"
    (lock := laptop.root / "lock.txt").write_text(entries)
    project = write_wheel(laptop.root, "meshinfer", "9", "Requires-Dist: mlx\nRequires-Dist: mlx-metal\n")
    for name, value in {
        "CONFIG_FILE": os.devnull,
        "NO_INDEX": "1",
        "FIND_LINKS": str(folder),
        "CONSTRAINT": "",
    }.items():
        monkeypatch.setenv(f"PIP_{name}", value)
    monkeypatch.setattr(locked_install, "_PIP", (str(laptop.root / "env/bin/python"), "-I", "-m", "pip"))
    monkeypatch.setattr(locked_install, "needs_macos_update", lambda: True)
    monkeypatch.setattr(platform, "release", lambda: "25.1.0")

    assert locked_install.install([str(project)], lock)

    found = metadata.distributions(path=[str(laptop.packages)])
    assert [each.metadata["Summary"] for each in found if each.name.startswith("mlx")] == ["15", "15"]
