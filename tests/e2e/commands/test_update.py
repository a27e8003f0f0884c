"""Commands and installers after the files of a running agent have changed."""

# Needs llama.cpp.

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshinfer.base.build import build_version
from meshinfer.cli.agents.background import end_agent, environment_of, runs_in_background
from meshinfer.system.agent_process import ending, start
from meshinfer.topology.engines import PROFILES
from meshinfer.transport.home_lock import agent_runs, api_of, build_of, last_port, pid_of
from tests.e2e.mesh import HTTP, MODEL, PLACE_SECONDS, get, wait_until
from tests.releases.code import BUNDLED, LAST_RELEASE, ROOT, archive_of_release
from tests.tools.small_model import link_store

KEY = {"Authorization": "Bearer s3cret"}


@pytest.fixture
def home(tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (home := tmp_path / "my home").mkdir()
    link_store(home, model_store)
    (home / "settings.toml").write_text(
        'api_port = 0\ndiscovery = false\nloopback = true\nmemory = "1GiB"\ncontext = 512\nspare_runner = false\n'
        'listen_host = "127.0.0.1"\n'
    )
    monkeypatch.setenv("MESHINFER_HOME", str(home))
    yield home
    if agent_runs(home):
        end_agent(home)


def run(
    source: Path, module: str, *arguments: str, code: int = 0, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a module of the installation in `source`."""
    path = {"PYTHONPATH": f"{source}{os.pathsep}{os.environ['PYTHONPATH']}", "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-P", "-m", module, *arguments]
    done = subprocess.run(
        command, env=os.environ | path | variables, capture_output=True, encoding="utf-8", check=False
    )
    assert done.returncode == code, done.stderr
    return done


def notice(code: Path) -> str:
    """What a command prints beside its JSON."""
    done = run(code, "meshinfer.cli", "ps", "--json", "--api-key", "s3cret")
    json.loads(done.stdout)
    return done.stderr


def versions(home: Path) -> list[str]:
    return [node["version"] for node in HTTP.get(f"{api_of(home)}/topology", headers=KEY).json()["nodes"].values()]


@contextmanager
def answering(url: str | None) -> Generator[None]:
    body = {"model": MODEL, "prompt": "Once", "max_tokens": 8000, "ignore_eos": True, "stream": True}
    with HTTP.stream("POST", f"{url}/v1/completions", json=body, headers=KEY, timeout=PLACE_SECONDS) as response:
        events = (line for line in response.iter_lines() if line.startswith("data:"))
        assert "choices" in next(events)
        yield


@pytest.mark.ci
def test_a_busy_agent_restarts_by_itself_and_never_for_a_broken_build(home: Path, tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "meshinfer", tmp_path / "code" / "meshinfer")
    run(package.parent, "meshinfer.cli", "restart", MESHINFER_API_KEY="s3cret", HF_HUB_OFFLINE="1")
    pid, url = pid_of(home), api_of(home)
    (package / "update.py").touch()

    with answering(url):
        assert "restarts by itself once it is idle" in notice(package.parent)
        assert versions(home) == [build_version()]

    wait_until(lambda: api_of(home) and build_of(home).version != build_version(), PLACE_SECONDS, "it has restarted")
    assert (pid_of(home), runs_in_background(home)) == (pid, True)
    assert (api_of(home), versions(home)) == (url, [build_version(package)])
    assert HTTP.get(f"{url}/topology").status_code == 401
    assert environment_of(home)["HF_HUB_OFFLINE"] == "1"

    assert "belongs to the installation in" in notice(ROOT)
    (package / "agent" / "main.py").write_text("import a_new_library")
    assert "No module named 'a_new_library'" in notice(package.parent)
    for command in ("restart", "up"):
        assert "`meshinfer update`" in run(package.parent, "meshinfer.cli", command, code=1).stderr
    assert pid_of(home) == pid

    shutil.copy(ROOT / "meshinfer" / "agent" / "main.py", package / "agent")
    (package / "update.py").unlink()
    assert "Restarting it" in notice(package.parent)
    assert (api_of(home), versions(home)) == (url, [build_version()])


@pytest.mark.ci
@pytest.mark.posix("Windows ends the agent before an update")
def test_an_agent_in_a_terminal_restarts_with_its_options(home: Path, tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "meshinfer", tmp_path / "code" / "meshinfer")
    path = f"PYTHONPATH={package.parent}{os.pathsep}{os.environ['PYTHONPATH']}"
    agent = start(home, "--name", "anna", prefix=("env", path, "PYTHONSAFEPATH=1"))
    with ending(agent.process):
        (package / "update.py").touch()
        (release := tmp_path / "release").mkdir()
        (release / "meshinfer").symlink_to(package)
        assert "still runs" in run(package.parent, "meshinfer.cli", "update", str(release), "--check").stdout
        assert "is up to date" in run(package.parent, "meshinfer.cli", "update", str(release)).stdout
        (node,) = get(agent.url, "/topology")["nodes"].values()
        assert (node["name"], node["version"], pid_of(home)) == ("anna", build_version(package), agent.process.pid)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["mlx", "llama"])
def test_the_trial_generates_with_each_engine(home: Path, tmp_path: Path, engine: str) -> None:
    package = shutil.copytree(ROOT / "meshinfer", tmp_path / "code" / "meshinfer")
    (package / "engine" / engine / "stage.py").write_text("1 / 0")
    said = run(package.parent, "meshinfer.cli.updating", "try", code=3).stderr
    assert f"the trial with {PROFILES[engine].title} has failed" in said


@pytest.mark.slow
def test_an_installer_replaces_the_last_release_after_another_laptops_response(home: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(io.BytesIO(archive_of_release(LAST_RELEASE))) as archive:
        archive.extractall(tmp_path / "release")
    for path in BUNDLED:
        shutil.copytree(ROOT / path, tmp_path / "release" / path)
    run(tmp_path / "release", "meshinfer.cli", "restart", MESHINFER_API_KEY="s3cret")
    pid = pid_of(home)
    joining = ("--mesh-key-file", str(home / "join-code"), "--peer", f"127.0.0.1:{last_port(home)}")
    joining += ("--set", "listen_host=127.0.0.1")
    joining += ("--loopback", "--no-discovery", "--memory", "1MiB")
    path = f"{tmp_path / 'release'}{os.pathsep}{os.environ['PYTHONPATH']}"
    released = ("env", f"PYTHONPATH={path}", "PYTHONSAFEPATH=1")
    released += ("MESHINFER_KERNELS=off", "MESHINFER_LLAMA_KERNELS=off")  # their compiler would outlive the agent
    other = start(tmp_path / "other", *joining, prefix=released, ends_with_us=True)
    with ending(other.process):
        wait_until(lambda: MODEL in str(get(other.url, "/v1/models")), PLACE_SECONDS, "the nodes meet")
        with answering(other.url):
            assert "once it is idle" in run(ROOT, "meshinfer.cli.updating", "apply").stderr
        assert pid_of(home) == pid

        # Repeated, because a seat can first report another node's response after its end.
        wait_until(
            lambda: "once it is idle" not in run(ROOT, "meshinfer.cli.updating", "apply").stderr,
            PLACE_SECONDS,
            "the response has ended",
        )
        assert build_version() in versions(home)
