"""Two machines that are only connected by a cable, without default route, name server or configured peers.

The machines are network namespaces that the test creates, connected by a veth pair.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshinfer.testing.agent_process import LOG_CHARACTERS, START_SECONDS, RunningAgent, ending, launch
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from meshinfer_testing.real_agents.machines import needs_root
from tests.e2e.mesh import FRANCE, MODEL, memory_for_two, wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(bool(needs_root("ip")), reason=needs_root("ip")),
]


@dataclass
class Machine:
    namespace: str
    agent: RunningAgent

    def run(self, *arguments: str, seconds: float = 180) -> str:
        """Run a meshinfer command on this machine and return its standard output."""
        command = [*inside(self.namespace), sys.executable, "-m", "meshinfer.cli", *arguments, "--api", self.agent.url]
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False)
        assert done.returncode == 0, done.stderr + self.agent.log()[-LOG_CHARACTERS:]
        return done.stdout


@pytest.fixture
def machines(tmp_path: Path, model_store: Path) -> Iterator[tuple[Machine, Machine]]:
    tag = uuid.uuid4().hex[:6]
    environment = {**os.environ, JOIN_CODE_VARIABLE: new_join_code().reveal()}
    with ExitStack() as stack:
        names = (f"mi-{tag}-a", f"mi-{tag}-b")
        stack.enter_context(_cable(tag, names))
        started: list[Machine] = []
        memory = memory_for_two(model_store)
        for index, name in enumerate(names):
            home = tmp_path / name
            home.mkdir()
            (home / "models").symlink_to(model_store)
            started.append(stack.enter_context(_machine(name, home, f"node{index}", memory, environment)))
        yield started[0], started[1]


@contextmanager
def _cable(tag: str, names: tuple[str, str]) -> Iterator[None]:
    try:
        for name in names:
            _ip("netns", "add", name)
        ends = (f"v{tag}a", f"v{tag}b")
        _ip("link", "add", ends[0], "type", "veth", "peer", "name", ends[1])
        for index, (name, end) in enumerate(zip(names, ends, strict=True)):
            _ip("link", "set", end, "netns", name)
            _ip("-n", name, "address", "add", f"10.77.0.{index + 1}/24", "dev", end)
            _ip("-n", name, "link", "set", end, "up")
            _ip("-n", name, "link", "set", "lo", "up")
        yield
    finally:
        for name in names:  # this deletes the veth pair too
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@contextmanager
def _machine(
    namespace: str, home: Path, name: str, memory: tuple[str, str], environment: dict[str, str]
) -> Iterator[Machine]:
    options = ("--name", name, *memory, "--context", "512", "--concurrency", "1")
    agent = launch(home, *options, prefix=inside(namespace), environment=environment)
    with ending(agent.process):
        yield Machine(namespace, agent)


def inside(namespace: str) -> tuple[str, ...]:
    return ("ip", "netns", "exec", namespace)


@pytest.mark.ci
def test_two_connected_machines_find_each_other_and_serve(machines: tuple[Machine, Machine]) -> None:
    for machine in machines:
        address_of(machine)
    assert_they_serve_together(*machines)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nft") is None, reason="needs nftables")
def test_firewalls_have_to_let_in_the_agents_port_only(machines: tuple[Machine, Machine]) -> None:
    for machine in machines:
        port = address_of(machine).rpartition(":")[2]
        rules = (
            "add table inet wall",
            "add chain inet wall in { type filter hook input priority 0; policy drop; }",
            'add rule inet wall in iifname "lo" accept',
            "add rule inet wall in ct state established,related accept",
            "add rule inet wall in meta l4proto { icmp, ipv6-icmp } accept",
            "add rule inet wall in udp dport 5353 accept",
            f"add rule inet wall in tcp dport {port} accept",
        )
        subprocess.run([*inside(machine.namespace), "nft", "-f", "-"], input="\n".join(rules), text=True, check=True)
    assert_they_serve_together(*machines)
    for machine in machines:
        assert "its runner is not" not in machine.agent.log()


def address_of(machine: Machine) -> str:
    """Wait until its agent serves, and return its address on the cable."""
    machine.agent.wait_started()
    addresses = machine.agent.started["addresses"]
    on_cable = [address for address in addresses if address.startswith("10.77.0.")]
    assert on_cable, addresses
    return on_cable[0]


def assert_they_serve_together(one: Machine, other: Machine) -> None:
    def found() -> bool:
        nodes = json.loads(one.run("status", "--json"))["topology"]["nodes"]
        return {node["name"] for node in nodes.values()} == {"node0", "node1"}

    wait_until(found, START_SECONDS, "they see each other")
    answer = json.loads(other.run("chat", MODEL, FRANCE, "--temperature", "0", "--json"))
    assert "Paris" in answer["text"]
    placed = json.loads(one.run("status", "--json"))["instances"][0]
    assert len({seat["node_id"] for seat in placed["seats"]}) == 2
