"""WSL 2: its address on the loopback interface is not announced, and its NAT is explained."""

from __future__ import annotations

import platform
from pathlib import Path
from unittest.mock import Mock

import ifaddr
import pytest
from typer.testing import CliRunner

from meshinfer.cli import app, up
from meshinfer.cli.doctor import command
from meshinfer.system.local_network import is_behind_wsl_nat
from meshinfer.transport.addresses import dialable_hosts, lan_interfaces
from meshinfer.transport.mesh_key import new_join_code

REMEDY = "networkingMode=mirrored"


@pytest.fixture(autouse=True)
def _wsl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    monkeypatch.setattr(up, "_log_to_stderr", Mock())
    set_mode(tmp_path, mode)
    for words in (["up"], ["join", new_join_code().reveal()], ["invite"]):
        done = CliRunner().invoke(app, [*words, "--home", str(tmp_path / "home")])
        assert done.exit_code == 0
        assert (REMEDY in done.stderr) == (mode == "nat")
        assert REMEDY not in done.stdout


def test_doctor_explains_nat(tmp_path: Path) -> None:
    set_mode(tmp_path, "nat")
    (found,) = dict(command._checks(tmp_path, None, None, ""))["checking the network"]()
    assert found.state == "notice"
    assert REMEDY in found.do
