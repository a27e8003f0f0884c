"""`meshinfer run` and its background agent, as real processes."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from meshinfer.system.agent_process import agent
from meshinfer.transport.home_lock import agent_runs, pid_of
from tests.e2e.command import meshinfer
from tests.tools.small_model import link_store


@pytest.fixture
def home(tmp_path: Path, model_store: Path) -> Iterator[Path]:
    home = tmp_path / "my home"
    home.mkdir()
    link_store(home, model_store)
    (home / "settings.toml").write_text(
        'api_port = 0\napi_key = "s3cret"\ndiscovery = false\nloopback = true\nmemory = "1GiB"\ncontext = 512\n'
    )
    yield home
    if agent_runs(home):
        meshinfer("leave", home=home)


def test_two_runs_at_once_start_one_agent_that_stays(home: Path):
    with ThreadPoolExecutor() as pool:
        runs = list(pool.map(lambda _: meshinfer("run", "135", "Hello", "--max-tokens", "2", home=home), range(2)))

    assert [(each.returncode, bool(each.stdout.strip())) for each in runs] == [(0, True)] * 2, runs
    assert sum("meshinfer leave" in each.stderr for each in runs) == 1
    assert "smollm2-135m" in meshinfer("ps", home=home).stdout


@pytest.mark.slow
def test_run_shows_why_the_agent_does_not_start(home: Path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        meshinfer("config", "set", "api_port", str(taken.getsockname()[1]), home=home)
        result = meshinfer("run", "135", "Hello", home=home)

    assert result.returncode == 1
    assert "the port is in use" in result.stderr


@pytest.mark.slow
def test_join_moves_the_background_agent_and_up_takes_over(home: Path, tmp_path: Path):
    with agent(tmp_path / "other", "--name", "ben", "--no-discovery", "--loopback") as other:
        code = json.loads(meshinfer("invite", "--json", home=other.home).stdout)["join_code"]
        meshinfer("config", "set", "peers", other.started["addresses"][0], home=home)
        assert meshinfer("run", "135", "", home=home).returncode == 0

        assert "Joined ben." in meshinfer("join", code, home=home).stderr

        with agent(home) as foreground:
            assert pid_of(home) == foreground.process.pid
            assert meshinfer("restart", home=home).returncode == 1
