"""`meshinfer update` with real installations outside the checkout, and their real agents."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import venv
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from meshinfer import __version__
from meshinfer.cli.installed_wheels import needed, pack, pack_all
from meshinfer.system.locked_install import uv_environment
from meshinfer.system.staged_update import UpdateRecord
from meshinfer.transport.home_lock import api_of, build_of, last_port, pid_of
from meshinfer.transport.mesh_key import join, new_join_code
from tests.outside_tools import required_program
from tests.releases.code import ROOT, git
from tests.releases.conftest import copy_home
from tests.tools.real_agents.agent_group import HTTP, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400), pytest.mark.posix("it runs the shell's installers")]

NEXT, BROKEN = "99.0.0", "broken"
FIRST_WITH_UPDATE = "043b1e45b90f2868f6c2c4c2c36a34157c770d80"


class Laptop:
    """A user with a folder of their own, and an agent in the background."""

    def __init__(self, directory: Path, code: str, *, is_online: bool) -> None:
        self.directory, self.environment = directory, directory / "venv"
        self.home = copy_home("0.1.0", directory / "old").with_name("new")
        shutil.copytree(self.home.with_name("home") / "models", self.home / "models")
        join(self.home, code)
        (compiler := directory / ".local/bin/g++").parent.mkdir(parents=True)
        compiler.symlink_to(required_program("false"))  # the CPU kernels would take minutes in each installation
        own = ("MESHINFER_", "PYTHON", "XDG_", "VIRTUAL_ENV")
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith(own)} | {
            "HOME": str(directory),
            "PATH": os.pathsep.join(map(str, (directory / ".local/bin", self.environment / "bin", os.defpath))),
            "UV_CACHE_DIR": str(directory.parent / "uv"),
            "MESHINFER_HOME": str(self.home),
            "MESHINFER_PYTHON": sys._base_executable,
            "MESHINFER_KERNELS": "off",
            "MESHINFER_LLAMA_KERNELS": "off",
            **({} if is_online else {"PIP_NO_INDEX": "1"}),
        }

    def start(self, *command: str | Path, **options: Any) -> subprocess.Popen[str]:
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, env=self.variables, cwd=self.directory, text=True, **streams, **options)

    def run(self, *command: str | Path, code: int = 0) -> str:
        with self.start(*command) as process:
            output = process.communicate()[0]
        print(self.directory.name, *command, "\n", output[-3000:])  # noqa: T201
        assert process.returncode == code
        return " ".join(output.split())

    def pip_install(self, *arguments: str | Path) -> None:
        venv.create(self.environment, symlinks=True, with_pip=True)
        self.run("python", "-m", "pip", "install", "--quiet", "--no-compile", "--no-deps", *arguments)

    def start_agent(self, *peers: Laptop) -> None:
        ports = [last_port(each.home) for each in peers]
        settings = f'name = "{self.directory.name}"\npeers = {json.dumps([f"127.0.0.1:{each}" for each in ports])}\n'
        settings += (
            'discovery = false\nloopback = true\nlisten_host = "127.0.0.1"\napi_port = 0\nspare_runner = false\n'
        )
        (self.home / "settings.toml").write_text(settings, encoding="utf-8")
        self.run("meshinfer", "restart")

    def call(self, method: str, path: str, **options: Any) -> Any:
        return HTTP.request(method, f"{api_of(self.home)}{path}", timeout=300, **options).raise_for_status().json()

    def releases(self) -> list[str]:
        return [each["version"].partition("+")[0] for each in self.call("GET", "/topology")["nodes"].values()]

    def answer(self) -> Any:
        return self.call("POST", "/v1/responses", json={"model": "tiny-llama", "input": "hi", "max_output_tokens": 2})

    def store(self) -> Callable[[Laptop], None]:
        """Make a response, a key and a batch, and return the check that a laptop has them."""
        response = self.answer()
        key = self.call("POST", "/keys", json={"name": "phone"})["key"]
        row = json.dumps({"custom_id": "a", "body": {"model": "tiny-llama", "prompt": "hello", "max_tokens": 2}})
        file = self.call("POST", "/v1/files", data={"purpose": "batch"}, files={"file": row.encode()})
        batch = self.call("POST", "/v1/batches", json={"input_file_id": file["id"], "endpoint": "/v1/completions"})
        path = f"/v1/batches/{batch['id']}"
        wait_for("the batch ends", 300, lambda: self.call("GET", path)["status"] == "completed")

        def check(laptop: Laptop) -> None:
            assert laptop.call("GET", path)["request_counts"]["completed"] == 1
            assert laptop.call("GET", "/v1/models", headers={"authorization": f"Bearer {key}"})["data"]
            assert "phone" in laptop.run("meshinfer", "keys", "list")
            assert laptop.call("GET", f"/v1/responses/{response['id']}") == response
            assert laptop.answer()["usage"]["output_tokens"]

        return check

    def await_releases(self, *releases: str) -> None:
        def runs_them() -> bool:
            with suppress(httpx.HTTPError, httpx.InvalidURL):  # an agent that was busy restarts by itself
                return self.releases() == [*releases]
            return False

        wait_for("it runs the release", 300, runs_them)

    def kill_update(self, *arguments: str | Path, at: str | Callable[[], object]) -> None:
        """Kill an update and all its processes when it prints `at`, or when that is true."""
        with self.start("meshinfer", "update", "--yes", *arguments) as update:
            if isinstance(at, str):
                assert any(at in line for line in update.stdout)
            while callable(at) and not at():
                assert update.poll() is None, update.stdout.read()
                time.sleep(0.005)
            for each in (process := psutil.Process(update.pid), *process.children(recursive=True)):
                with suppress(psutil.Error):
                    each.kill()


@pytest.fixture
def laptop(tmp_path: Path) -> Iterator[Callable[..., Laptop]]:
    made, code = list[Laptop](), new_join_code().reveal()

    def make(name: str, *, is_online: bool = False) -> Laptop:
        (tmp_path / name / "old").mkdir(parents=True)
        made.append(Laptop(tmp_path / name, code, is_online=is_online))
        return made[-1]

    yield make
    for each in made:
        with suppress(OSError, AssertionError):
            each.run("meshinfer", "leave")


def make_next(package: Path) -> None:
    """Raise the version and the protocol of the code in `package`."""
    for name, pattern, new in (
        ("__init__.py", r'(?m)^__version__ = ".*"', f'__version__ = "{NEXT}"'),
        ("wire/codec.py", r"(?m)^PROTOCOL_VERSION = \d+", "PROTOCOL_VERSION = 99"),
    ):
        (package / name).write_text(re.sub(pattern, new, (package / name).read_text("utf-8")), "utf-8")


def next_wheel(wheel: Path, directory: Path) -> Path:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory)
    make_next(directory / "meshinfer")
    (about,) = directory.glob("meshinfer-*.dist-info")
    for name, old, new in (("METADATA", r"(?m)^Version: .*", f"Version: {NEXT}"), ("RECORD", about.name, f"meshinfer-{NEXT}.dist-info")):  # fmt: skip
        (about / name).write_text(re.sub(old, new, (about / name).read_text("utf-8")), "utf-8")
    return pack(metadata.Distribution.at(about.rename(directory / f"meshinfer-{NEXT}.dist-info")), directory, {})


def test_two_laptops_without_internet_go_to_a_later_protocol(tmp_path: Path, laptop: Callable[..., Laptop]):
    (wheels := tmp_path / "wheels").mkdir()
    list(pack_all([each for each in needed() if each.name not in ("meshinfer", "llama_cpp_python")], wheels))
    present = pack(metadata.distribution("meshinfer"), wheels, {})
    anna, ben = laptop("anna"), laptop("ben")
    for each, peers in ((anna, []), (ben, [anna])):
        each.pip_install(*wheels.iterdir())
        each.start_agent(*peers)
    wait_for("they meet", 120, lambda: len(anna.releases()) == 2)
    check_stored = anna.store()
    assert "is up to date" in anna.run("meshinfer", "update")

    later = shutil.move(next_wheel(present, tmp_path / "next"), wheels)
    assert "was not named" in anna.run("meshinfer", "update", "--yes", code=1)
    said = anna.run("meshinfer", "update", later, "--yes")
    assert ("The protocol changes" in said, "Still to update: ben." in said) == (True, True)
    anna.await_releases(NEXT)
    wait_for("ben is told", 120, lambda: "`meshinfer update` here" in ben.run("meshinfer", "status"))

    with anna.start("meshinfer", "share", "--host", "127.0.0.1", "--port", "0") as sharing:
        try:
            line = next(line for line in sharing.stdout if line.startswith("meshinfer update"))
            said = ben.run(*line.split(), "--yes")
        finally:
            sharing.send_signal(signal.SIGINT)
    assert ("work with anna again" in said, "Still to update" in said) == (True, False)
    ben.await_releases(NEXT, NEXT)
    for each in (anna, ben):
        check_stored(each)
    (about,) = ben.environment.glob(f"lib/*/site-packages/meshinfer-{NEXT}.dist-info")
    assert json.loads((about / "direct_url.json").read_bytes())["url"] == present.as_uri()
    assert not (ben.directory / ".local/share/meshinfer-app").exists()
    ben.run("meshinfer", "update", "--back", "--yes")
    ben.await_releases(__version__)


class Upstream:
    """A repository that gets an earlier release, this code, or a later release."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir()
        self._git("init", "--initial-branch=main")

    def _git(self, *arguments: str) -> None:
        command = [required_program("git"), "-c", "user.name=a", "-c", "user.email=a@example.org", *arguments]
        subprocess.run(command, cwd=self.directory, check=True, capture_output=True)

    def _later_release(self) -> None:
        """It has an upgrade step, and its agent needs one more package."""
        make_next(self.directory / "meshinfer")
        entry = re.search(r"(?m)^iniconfig==.*(\n +--hash.*)*", (ROOT / "requirements-dev.txt").read_text("utf-8"))[0]
        for name, old, new in (
            ("meshinfer/system/requirements.txt", "\ninstaller==", f"\n{entry}\ninstaller=="),
            ("pyproject.toml", "\ndependencies = [", '\ndependencies = ["iniconfig",'),
            ("meshinfer/agent/main.py", "import gc\n", "import gc, iniconfig\n"),
            ("CHANGELOG.md", "\n## ", f"\n## {NEXT}\n### Upgrade steps\n- Renew the keys.\n\n## "),
        ):
            file = self.directory / name
            file.write_text(file.read_text("utf-8").replace(old, new, 1), "utf-8")

    def wheel(self) -> Path:
        folder = Path(tempfile.mkdtemp(dir=self.directory.parent))
        command = [sys.executable, "-m", "uv", "build", "--quiet", "--wheel", "--out-dir", folder, self.directory]
        subprocess.run(command, env=uv_environment(), check=True)
        return next(folder.glob("*.whl"))

    def publish(self, release: str) -> None:
        if release == NEXT:
            self._later_release()
        elif release == BROKEN:
            with (self.directory / "meshinfer/engine/mlx/loading/loader.py").open("a", encoding="utf-8") as loader:
                loader.write("\ndef load_seat(*_, **__):\n    1 / 0\n")
        elif release == FIRST_WITH_UPDATE:
            subprocess.run(["tar", "-x"], input=git("archive", release), cwd=self.directory, check=True)
        else:
            self._git("rm", "-rq", "--ignore-unmatch", ".")
            for name in git("ls-files", "-z", "-co", "--exclude-standard").decode().split("\0")[:-1]:
                (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.directory / name)
        self._git("add", ".")
        self._git("commit", "-m", release)


def test_an_installation_from_a_git_url_follows_it(tmp_path: Path, laptop: Callable[..., Laptop]):
    (upstream := Upstream(tmp_path / "upstream")).publish("this")
    anna = laptop("anna", is_online=True)
    anna.pip_install("--requirement", ROOT / "meshinfer/system/requirements.txt")
    anna.pip_install(f"git+{upstream.directory.as_uri()}")
    anna.start_agent()
    response = anna.answer()
    assert "is up to date" in anna.run("meshinfer", "update")
    upstream.publish(NEXT)
    anna.run("meshinfer", "update")
    anna.await_releases(NEXT)
    assert anna.call("GET", f"/v1/responses/{response['id']}") == response
    assert anna.answer()["usage"]["output_tokens"]
    assert f"is up to date with git+{upstream.directory.as_uri()}" in anna.run("meshinfer", "update")


@pytest.mark.parametrize("kind", ["clone", "wheel"])
def test_an_update_works_or_is_undone(tmp_path: Path, laptop: Callable[..., Laptop], kind: str):
    upstream, anna = Upstream(tmp_path / "upstream"), laptop("anna", is_online=True)
    clone, is_clone = anna.directory / "clone", kind == "clone"

    def publish(*releases: str) -> list[Path]:
        """Return the source that the user names."""
        for each in releases:
            upstream.publish(each)
        return [] if is_clone else [upstream.wheel()]

    source = publish(FIRST_WITH_UPDATE)
    if is_clone:
        anna.environment = clone / ".venv"
        anna.run("git", "clone", "--quiet", upstream.directory, clone)
        anna.run("clone/scripts/install")
        (clone / "Dockerfile").write_text("mine", encoding="utf-8")
    else:
        venv.create(anna.environment, symlinks=True, with_pip=True)
        anna.run("python", upstream.directory / "meshinfer/system/locked_install.py", *source)
    anna.start_agent()
    check_stored = anna.store()

    anna.run("meshinfer", "update", "--yes", *(source := publish("this")))
    assert "is up to date" in anna.run("meshinfer", "update", *source)
    before = build_of(anna.home), pid_of(anna.home)
    assert "division by zero" in anna.run("meshinfer", "update", "--yes", *publish(BROKEN), code=1)

    source = publish("this", NEXT)
    assert "Upgrade step: Renew the keys." in anna.run("meshinfer", "update", "--check", *source)
    for step in ("Installing the release", "Recording the source", "Trying the release"):
        anna.kill_update(*source, at=step)
    assert "The agent runs" not in anna.run("meshinfer", "ps")
    assert (build_of(anna.home), pid_of(anna.home)) == before
    record = UpdateRecord.of(anna.environment)
    anna.kill_update(*source, at=lambda: UpdateRecord.of(anna.environment) != record)
    if is_clone and UpdateRecord.of(anna.environment).commit:
        anna.kill_update(
            at=lambda: (clone / ".git/index.lock").exists() or not UpdateRecord.of(anna.environment).commit
        )
    anna.kill_update(*source, at="Restarting it")
    assert "is up to date" in anna.run("meshinfer", "update", "--yes", *source)
    anna.await_releases(NEXT)
    check_stored(anna)

    anna.variables |= {"PIP_NO_INDEX": "1"}
    anna.run("meshinfer", "update", "--back", "--yes")
    anna.await_releases(__version__)
    assert build_of(anna.home).version == before[0].version
    assert "no earlier release is kept" in anna.run("meshinfer", "update", "--back", "--yes")
    check_stored(anna)
    if is_clone:
        del anna.variables["PIP_NO_INDEX"]
        assert anna.run("git", "-C", clone, "status", "--short") == "M Dockerfile"
        anna.run("git", "-C", clone, "pull", "--quiet")
        assert "No module named 'iniconfig'" in anna.run("meshinfer", "restart", code=1)
        anna.run("meshinfer", "update", "--yes")
        anna.await_releases(NEXT)
        assert f"has meshinfer {__version__}, and" in anna.run("meshinfer", "update", "--back", "--check")
