"""Fixtures for tests of the command line: a scripted agent, and an address without one."""

import socket
from collections.abc import Iterator

import pytest

from tests.cli.scripted_agent import ScriptedAgent, scripted_agent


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
