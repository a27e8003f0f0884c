"""WSL 2: its address on the loopback interface is not announced, and its NAT and firewall are explained."""

from __future__ import annotations

import json
import platform
from pathlib import Path
from unittest.mock import Mock

import ifaddr
import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.commands import up
from meshinfer.cli.doctor import checks
from meshinfer.system.network import wsl
from meshinfer.system.network.wsl import is_behind_wsl_nat
from meshinfer.transport.addresses import dialable_hosts, lan_interfaces
from meshinfer.transport.mesh_key import new_join_code
from tests.system.powershell_kit import POWERSHELL, SEARCH_PATH, calls_of, needs_powershell

pytestmark = pytest.mark.posix("an agent inside WSL runs on Linux")
REMEDY = "networkingMode=mirrored"


@pytest.fixture(autouse=True)
def _wsl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wsl, "is_linux", lambda: True)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("WSL_DISTRO_NAME", "Ubuntu")
    monkeypatch.setattr(platform, "release", lambda: "5.15.167.4-microsoft-standard-WSL2")


def set_mode(tmp_path: Path, mode: str) -> None:
    (tmp_path / "wslinfo").write_text(f'#!/bin/sh\n[ "$1" = --networking-mode ] && echo {mode}\n')
    (tmp_path / "wslinfo").chmod(0o755)


@pytest.mark.parametrize("loopback", ["lo", "lo0", "lo:dns"])
def test_addresses_of_the_loopback_interface_are_not_announced(monkeypatch: pytest.MonkeyPatch, loopback: str) -> None:
    adapters = [
        ifaddr.Adapter(loopback, "", [ifaddr.IP("127.0.0.1", 8, ""), ifaddr.IP("10.255.255.254", 32, "")]),
        ifaddr.Adapter("lowpan0", "", [ifaddr.IP("192.168.1.20", 24, "")]),
    ]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters)

    assert dialable_hosts(["0.0.0.0"], include_loopback=True) == ("192.168.1.20", "127.0.0.1")
    assert [str(each) for each in lan_interfaces()] == ["192.168.1.20/24"]


def test_without_wslinfo_only_an_old_wsl_2_has_nat(monkeypatch: pytest.MonkeyPatch) -> None:
    assert is_behind_wsl_nat()
    monkeypatch.delenv("WSL_DISTRO_NAME")  # a container of Docker Desktop
    assert not is_behind_wsl_nat()


@pytest.mark.parametrize("mode", ["nat", "mirrored"])
def test_up_join_and_invite_explain_nat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    monkeypatch.setattr(up, "_run", Mock())
    monkeypatch.setattr(up, "log_to_stderr", Mock())
    set_mode(tmp_path, mode)
    for words in (["up"], ["join", new_join_code().reveal()], ["invite"]):
        done = CliRunner().invoke(app, [*words, "--home", str(tmp_path / "home")])
        assert done.exit_code == 0
        assert (REMEDY in done.stderr) == (mode == "nat")
        assert REMEDY not in done.stdout


def test_doctor_explains_nat(tmp_path: Path) -> None:
    set_mode(tmp_path, "nat")
    (found,) = dict(checks._checks(tmp_path, None, None, ""))["checking the network"]()
    assert found.state == "notice"
    assert REMEDY in found.do
    assert "on Windows itself" in found.do
    assert found.command == wsl.MIRROR_COMMAND


def allow(protocol: str, ports: str, action: str = "Allow") -> dict[str, str]:
    return {"enabled": "True", "direction": "Inbound", "action": action, "protocol": protocol, "ports": ports}


def set_powershell(tmp_path: Path, script: str) -> None:
    set_mode(tmp_path, "mirrored")
    (tmp_path / "powershell.exe").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "powershell.exe").chmod(0o755)


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        ({"enabled": "True", "inbound": "Block", "rules": [allow("UDP", "5353")]}, "firewall keeps"),
        ({"enabled": "True", "inbound": "Allow", "rules": [allow("Any", "Any", "Block")]}, "firewall keeps"),
        ({"enabled": "True", "inbound": "Block", "rules": [allow("UDP", "5353"), allow("TCP", "22 4000-4010")]}, None),
        ({"enabled": "True", "inbound": "Allow", "rules": []}, None),
        ({"enabled": "False", "inbound": "Block", "rules": []}, None),
        ("Zugriff verweigert", "firewall may keep"),
    ],
)
def test_in_mirrored_mode_the_hyper_v_firewall_decides(tmp_path: Path, answer: object, cause: str | None) -> None:
    set_powershell(tmp_path, f"echo '{json.dumps(answer)}'")
    found = wsl.wsl_obstacle(4001)
    assert (found is None) == (cause is None)
    assert found is None or (cause in found.cause and "-LocalPorts 4001;" in found.command)


@pytest.mark.slow
@needs_powershell
def test_powershell_answers_the_query_and_takes_the_rules(tmp_path: Path) -> None:
    (tmp_path / "cmdlets.ps1").write_text(
        "function Get-NetFirewallHyperVVMSetting { @{Enabled='True'; DefaultInboundAction='Block'} }\n"
        "function Get-NetFirewallHyperVRule { @{Enabled='True'; Direction='Inbound'; Action='Allow'; Protocol='Any'; "
        "LocalPorts='5353','4001'} }"
    )
    set_powershell(
        tmp_path, f'PATH="{SEARCH_PATH}" exec {POWERSHELL} -NoProfile -Command ". {tmp_path}/cmdlets.ps1; $4"'
    )
    assert wsl.wsl_obstacle(4001) is None
    found = wsl.wsl_obstacle(0)
    assert found
    assert "config set port 52416" in found.do
    opened = [
        (each["Protocol"], each["LocalPorts"], each["VMCreatorId"][:9]) for each in calls_of(found.command, tmp_path)
    ]
    assert opened == [("TCP", 52416, "{40E0AC32"), ("UDP", 5353, "{40E0AC32")]


@pytest.mark.slow
@needs_powershell
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (None, f"[wsl2]\n{REMEDY}\n"),
        ("[general]\n", f"[general]\n[wsl2]\n{REMEDY}\n"),
        ("[wsl2]\nmemory=4GB\nnetworkingMode = NAT\n[other]\na=1", f"[wsl2]\n{REMEDY}\nmemory=4GB\n[other]\na=1\n"),
    ],
)
def test_the_command_for_mirrored_mode_keeps_other_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str | None, after: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    if before:
        (tmp_path / ".wslconfig").write_text(before)
    assert calls_of(wsl.MIRROR_COMMAND, tmp_path) == [{"call": "wsl", "Option": "--shutdown"}]
    assert (tmp_path / ".wslconfig").read_text() == after
