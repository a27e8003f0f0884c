"""Fixtures for tests of the command line: a scripted agent, and an address without one."""

import socket
from collections.abc import Iterator
from functools import cache

import pytest
import typer.main
import typer.testing

from tests.cli.scripted_agent import ScriptedAgent, scripted_agent

cached_command = cache(typer.main.get_command)


@pytest.fixture(autouse=True)
def commands_built_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """`CliRunner` would build all commands for each call, in 0.1 s."""
    monkeypatch.setattr(typer.testing, "_get_command", cached_command)


@pytest.fixture(autouse=True)
def own_data_directory(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the developer's own settings, models and chat history out of commands without `--home`."""
    default = tmp_path_factory.mktemp("data")
    monkeypatch.setattr("meshinfer.config.platformdirs.user_data_path", lambda *_, **__: default)


@pytest.fixture
def agent() -> Iterator[ScriptedAgent]:
    with scripted_agent() as running:
        yield running


@pytest.fixture
def unused_url() -> Iterator[str]:
    """A URL without a server. The port stays reserved while the test runs."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{taken.getsockname()[1]}"
