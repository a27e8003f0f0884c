"""One agent per home; an agent also runs when it cannot write its notes there."""

from __future__ import annotations

import logging
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.config import default_home
from meshinfer.transport import home_lock
from meshinfer.transport.home_lock import agent_runs, api_of, make_home, models_of, note_api, one_agent, pid_of

FULL = Path("/dev/full")
"""A device on which every write fails as on a full disk."""


def test_a_second_agent_is_refused_and_told_the_pid_of_the_first(tmp_path: Path) -> None:
    with one_agent(tmp_path):
        pid = pid_of(tmp_path)
        with pytest.raises(BadInput, match=f"pid {pid}"), one_agent(tmp_path):
            pass
    assert pid_of(tmp_path) is None


@pytest.mark.posix("it has no /dev/full")
@pytest.mark.skipif(not FULL.exists(), reason="only Linux has /dev/full")
def test_an_agent_runs_on_a_full_disk(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for note in ("agent.pid", "agent.api"):
        (tmp_path / note).symlink_to(FULL)
    with caplog.at_level(logging.WARNING), one_agent(tmp_path):
        (tmp_path / "agent.api").symlink_to(FULL)
        note_api(tmp_path, "http://127.0.0.1:1")
        assert api_of(tmp_path) is None
        with pytest.raises(BadInput), one_agent(tmp_path):
            pass  # the lock works without free space
    assert [record.levelname for record in caplog.records] == ["WARNING", "WARNING"]
    assert "agent.pid" in caplog.text
    assert "No space left" in caplog.text


def test_an_inaccessible_home_is_named(tmp_path: Path) -> None:
    (tmp_path / "agent.lock").mkdir()  # fails for root too, unlike missing permissions
    (tmp_path / "agent.api").write_text("http://127.0.0.1:1")
    for access in (agent_runs, api_of):
        with pytest.raises(BadInput, match=f"{re.escape(str(tmp_path))} cannot be used.*--home"):
            access(tmp_path)


def test_a_home_that_cannot_be_created_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(BadInput, match=r"cannot be used.*--home"):
        make_home(tmp_path / "file" / "home")


def test_notes_keep_any_name_and_end_with_the_agent_while_a_command_reads_them(tmp_path: Path) -> None:
    models = tmp_path / "Zoë's 模型"
    with ExitStack() as reading:
        with one_agent(tmp_path, models):
            assert models_of(tmp_path) == models
            note_api(tmp_path, "http://127.0.0.1:1")
            reading.enter_context((tmp_path / "agent.api").open("rb"))
        with one_agent(tmp_path):
            assert (api_of(tmp_path), models_of(tmp_path)) == (None, None)


@pytest.mark.windows
def test_the_default_home_does_not_roam(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESHINFER_HOME", raising=False)
    assert default_home().parts[-3:] == ("AppData", "Local", "meshinfer")


@pytest.mark.parametrize(
    ("noted", "loopback", "found"),
    [
        ("http://192.0.2.7:8000", "http://127.0.0.1:8000", "http://127.0.0.1:8000"),
        ("http://[2001:db8::7]:8000", "http://[::1]:8000", "http://[::1]:8000"),
        ("http://127.0.0.1:8000", "http://[::1]:8000", "http://127.0.0.1:8000"),
        ("http://192.0.2.7:8000", "", "http://192.0.2.7:8000"),
    ],
)
def test_loopback_replaces_a_lost_address_of_an_api_on_all_interfaces(
    tmp_path: Path, noted: str, loopback: str, found: str
) -> None:
    with one_agent(tmp_path):
        note_api(tmp_path, noted, loopback)
        assert api_of(tmp_path) == found


def test_a_home_is_reserved_while_its_agent_replaces_its_program(tmp_path: Path) -> None:
    with home_lock.one_agent(tmp_path):
        home_lock.note_return(tmp_path)
    assert home_lock.is_returning(tmp_path)
    with home_lock.one_agent(tmp_path):
        assert not home_lock.is_returning(tmp_path)
    subprocess.run(
        [sys.executable, "-c", f"import {home_lock.__name__} as it, pathlib; it.note_return(pathlib.Path())"],
        cwd=tmp_path,
        check=True,
    )
    assert not home_lock.is_returning(tmp_path), "a process that has ended does not return"
