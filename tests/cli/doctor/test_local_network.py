"""macOS refuses the local network by who is responsible for the agent. Messages and remedies follow that."""

from __future__ import annotations

import errno
import os
import socket
import sys
from ipaddress import IPv4Interface
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked
from typer.testing import CliRunner

from meshinfer.cli.agents import background
from meshinfer.cli.app import app
from meshinfer.cli.commands import service
from meshinfer.mesh import lan_access, responder
from meshinfer.mesh.key_copies import MAX_WARNING
from meshinfer.system.network.local_network import DETACHED_VARIABLE, REFUSED
from meshinfer.wire.warning_topics import WarningTopic
from tests.cli.scripted_agent import ScriptedAgent

LAN = [IPv4Interface("192.168.1.20/24")]
WARNING = f"{REFUSED}. Allow it for Python"


def warns(agent: ScriptedAgent, warning: str) -> None:
    agent.says("/node_id", "a")
    agent.says(
        "/topology",
        {
            "nodes": {
                "a": {"warning": warning, "warning_topic": warning and WarningTopic.LAN_ACCESS},
                "b": {"warning": WARNING},
            }
        },
    )


@pytest.mark.parametrize(
    ("parent", "is_detached", "remedy"),
    [(500, False, "for your terminal in"), (1, False, "for Python in"), (1, True, "`meshinfer restart` in a terminal")],
    ids=["terminal", "service", "started by run"],
)
async def test_the_first_check_names_the_responsible_program(
    monkeypatch: pytest.MonkeyPatch, parent: int, is_detached: bool, remedy: str
) -> None:
    refusing = Mock(**{"sendto.side_effect": OSError(errno.EHOSTUNREACH, "No route to host")})
    monkeypatch.setattr(socket.socket, "__enter__", lambda _: refusing)
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(os, "getppid", lambda: parent)
    monkeypatch.setattr(lan_access, "lan_interfaces", lambda: LAN)
    monkeypatch.setattr(lan_access, "vpn_interfaces", lambda: ["utun14"])
    if is_detached:
        monkeypatch.setenv(DETACHED_VARIABLE, "1")
    warnings: list[str] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lan_access.LanAccess(list, list, warnings.append).run)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    (warning,) = warnings
    assert remedy in warning
    assert len(warning) <= MAX_WARNING
    assert remedy in responder.why_unheard(["192.168.1.20:4001"])


@pytest.mark.parametrize("warning", ["", WARNING])
def test_service_install_reports_a_refusal(
    agent: ScriptedAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, warning: str
) -> None:
    warns(agent, warning)
    monkeypatch.setattr(service, "service_manager", Mock(return_value=Mock(hint="", agent_options=())))
    monkeypatch.setattr(background, "api_of", lambda _: agent.url)

    done = CliRunner().invoke(app, ["service", "install", "--home", str(tmp_path), "--api-key", "k"])

    assert done.exit_code == 0
    assert (WARNING in done.stderr) == bool(warning)
    assert ("The agent runs" in done.stderr) != bool(warning)
    assert set(agent.authorizations) == {"Bearer k"}


@pytest.mark.parametrize(
    ("warning", "terminal_refused", "is_busy", "restarts"),
    [
        (WARNING, "none", False, True),
        ("", "none", False, False),
        (WARNING, "all", False, False),
        (WARNING, "none", True, False),
    ],
)
def test_run_restarts_an_idle_background_agent_if_that_restores_the_lan(
    agent: ScriptedAgent,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    warning: str,
    terminal_refused: str,
    is_busy: bool,
    restarts: bool,
) -> None:
    warns(agent, warning)
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(lan_access, "refused_multicast", lambda _: terminal_refused)
    for name, value in (
        ("api_of", agent.url),
        ("runs_in_background", True),
        ("is_busy", is_busy),
        ("restart_agent", "new"),
    ):
        monkeypatch.setattr(background, name, Mock(return_value=value))

    assert background.ensure_agent(tmp_path) == (("new", True) if restarts else (agent.url, False))
