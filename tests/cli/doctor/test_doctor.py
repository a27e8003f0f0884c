"""`meshinfer doctor` as a whole: its output, and its exit code."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from huggingface_hub import constants
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.doctor import machine, network
from meshinfer.cli.doctor.finding import Finding
from meshinfer.system.network.local_network import BLOCKED, FirewallReport, Obstacle
from tests.cli.scripted_agent import ScriptedAgent
from tests.tools.hub_server import hub_server

NODE = {
    "name": "anna",
    "version": "0",
    "leaving": False,
    "memory_bytes": 2**30,
    "accelerator": "cpu",
    "addresses": [],
    "warning": "",
}


@pytest.fixture(autouse=True)
def _only_this_machine(monkeypatch: pytest.MonkeyPatch):
    """A hub on loopback, and no engine, whose start takes seconds."""
    monkeypatch.setattr(machine, "devices", lambda _home: [Finding("engine", "computes")])
    monkeypatch.setattr("meshinfer.cli.doctor.confinement.parsers", lambda: Finding("confinement", "confined"))
    with hub_server({}) as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        yield


@pytest.mark.ci
def test_a_broken_model_is_told_with_its_remedy_and_exit_code_1(agent: ScriptedAgent, tmp_path: Path):
    sections = {name: {} for name in ("links", "members", "warnings")}
    broken = {"model_id": "tiny", "state": "broken", "error": "ben is gone"}
    changed = {**sections, "nodes": {"a": NODE}, "models": {"tiny": {}}, "instances": {"i": broken}}
    agent.streams("/events", {"node_id": "a", "time": 0.0, "changed": changed}, end="")

    done = CliRunner().invoke(app, ["doctor", "--home", str(tmp_path), "--api", agent.url])

    assert done.exit_code == 1
    assert "tiny is interrupted: ben is gone" in done.stdout
    assert "`meshinfer plan tiny" in done.stdout


def test_a_slow_engine_is_reported_once_although_the_agent_has_warned_of_it(
    agent: ScriptedAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    slow, other = "MLX is slow on this CPU", "the disk is slow"
    monkeypatch.setattr(machine, "devices", lambda _home: [Finding("engine", slow, "", "notice")])
    monkeypatch.setattr(machine, "llama_devices", lambda _home: [])
    warnings = {text: {"text": text, "last": 0.0, "count": 1} for text in (slow, other)}
    sections = {name: {} for name in ("links", "members", "models", "instances")}
    changed = {**sections, "nodes": {"a": NODE}, "warnings": warnings}
    agent.streams("/events", {"node_id": "a", "time": 5.0, "changed": changed}, end="")

    done = CliRunner().invoke(app, ["doctor", "--home", str(tmp_path), "--api", agent.url])

    assert (done.stdout.count(slow), done.stdout.count(other)) == (1, 1)


def test_a_single_laptop_is_fine_and_gets_advice_on_request(
    agent: ScriptedAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(machine, "llama_devices", lambda _home: [])
    monkeypatch.setattr("meshinfer.transport.addresses.vpn_interfaces", tuple)
    changed = {name: {} for name in ("links", "members", "models", "instances", "warnings")} | {"nodes": {"a": NODE}}
    agent.streams("/events", {"node_id": "a", "time": 0.0, "changed": changed}, end="")
    command = ["doctor", "--home", str(tmp_path), "--api", agent.url]

    short, long = (CliRunner().invoke(app, command + more).stdout for more in ([], ["--verbose"]))

    assert "✓ nodes this is the only laptop" in " ".join(short.split())
    assert [("multicast" in text, "libraries" in text) for text in (short, long)] == [(False, False), (True, True)]


@pytest.mark.parametrize("is_on_purpose", [False, True])
def test_being_offline_is_one_calm_line(unused_url: str, monkeypatch: pytest.MonkeyPatch, is_on_purpose: bool):
    monkeypatch.setattr(constants, "ENDPOINT", unused_url)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", is_on_purpose)
    assert [(each.about, each.state, each.do) for each in machine.hub()] == [("offline", "good", "")]


@pytest.mark.ci
def test_without_an_agent_this_machine_is_checked(unused_url: str, tmp_path: Path):
    done = CliRunner().invoke(app, ["doctor", "--home", str(tmp_path), "--api", unused_url, "--json"])

    found = {one["about"]: one for one in json.loads(done.stdout)}
    assert done.exit_code == 0
    assert {"versions", "disk", "memory", "hub", "clock", "agent", "llama.cpp"} <= found.keys()
    assert "meshinfer up" in found["agent"]["do"]
    assert list(tmp_path.iterdir()) == []


def test_a_firewalls_command_stands_unchanged_on_a_line_of_its_own(
    agent: ScriptedAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    command = "$rule = @{Program='C:\\[bold]Zoë\\python.exe'}; " + "New-NetFirewallRule @rule; " * 9 + "exit"
    report = FirewallReport((Obstacle("a rule blocks Python", "replace it", command),), ("Ethernet",))
    monkeypatch.setattr(network, "check_firewall", lambda *_, **__: report)
    monkeypatch.setattr(machine, "llama_devices", lambda _home: [])
    warning = f"{BLOCKED}: a rule. `meshinfer doctor` on it prints the remedy"
    nodes = {"a": NODE, "b": NODE | {"name": "ben", "platform": "Windows x86_64", "warning": warning}}
    links = {"a b": {"source": "a", "target": "b", "blocked": True, "latency_us": 1}}
    changed = {name: {} for name in ("members", "warnings", "models", "instances")} | {"nodes": nodes, "links": links}
    agent.streams("/events", {"node_id": "a", "time": 0.0, "changed": changed}, end="")

    done = CliRunner().invoke(app, ["doctor", "--home", str(tmp_path), "--api", agent.url, "--verbose"])

    lines = [line.strip() for line in done.stdout.splitlines()]
    assert lines[lines.index("Replace it:") + 1] == command
    for text in ("lets other nodes in on Ethernet", f"ben: {BLOCKED}", "usually Defender Firewall"):
        assert text in done.stdout
