"""The log of the agent that runs in the background."""

import sys
from pathlib import Path

import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agents import background
from tests.system.privacy_kit import is_private


def test_a_start_keeps_the_earlier_log_while_a_viewer_has_it_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    failing = [sys.executable, "-c", "print('meshinfer: no room for Zoë 家')"]
    monkeypatch.setattr(background, "module_command", lambda *_: failing)
    (tmp_path / "settings.toml").write_text("api_port = 0")
    (tmp_path / "agent.log").write_text("earlier")
    (tmp_path / "agent.log").chmod(0o600)

    with (tmp_path / "agent.log").open(), pytest.raises(MeshinferError, match="did not start: no room for Zoë 家"):
        background.ensure_agent(tmp_path)

    assert (tmp_path / "agent.log.1").read_text() == "earlier"
    assert "earlier" not in (tmp_path / "agent.log").read_text(encoding="utf-8")
    assert is_private(tmp_path / "agent.log.1")
