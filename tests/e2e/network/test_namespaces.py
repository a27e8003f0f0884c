"""Two machines that are only connected by a cable, without default route, name server or configured peers.

The machines are network namespaces that the test creates, connected by a veth pair. Each has its own host name, and an
empty resolv.conf and hosts file.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshinfer.system.agent_process import LOG_CHARACTERS, START_SECONDS, RunningAgent, ending, launch
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from tests.e2e import name_server
from tests.e2e.mesh import FRANCE, MODEL, memory_for_two, wait_until
from tests.tools.real_agents.machines import needs_root

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(bool(needs_root("ip", "unshare")), reason=needs_root("ip", "unshare")),
]

HOST_NAMES = (b"a" * 64, b"caf\xe9 _..x")
"""Linux allows both, and DNS neither."""
BROKEN_PROXIES = {
    "HTTP_PROXY": "http://127.0.0.1:9",
    "HTTPS_PROXY": "http://[",
    "ALL_PROXY": "socks://127.0.0.1:9",
    "NO_PROXY": "[::1,*:x",
    "SSL_CERT_FILE": "/missing",
    "SSLKEYLOGFILE": "/missing/keys",
}


@dataclass
class Machine:
    namespace: str
    agent: RunningAgent
    prefix: tuple[str, ...]
    """Runs a program on this machine."""

    def run(self, *arguments: str, seconds: float = 180) -> str:
        """Run a meshinfer command on this machine and return its standard output."""
        url = self.agent.url.replace("127.0.0.1", "localhost")
        command = [*self.prefix, sys.executable, "-m", "meshinfer.cli", *arguments, "--api", url]
        environment = os.environ | BROKEN_PROXIES
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False, env=environment)
        assert done.returncode == 0, done.stderr + self.agent.log()[-LOG_CHARACTERS:]
        return done.stdout

    def names(self) -> set[str]:
        """The names of the nodes that it sees."""
        return {node["name"] for node in json.loads(self.run("status", "--json"))["topology"]["nodes"].values()}


@pytest.fixture
def machines(tmp_path: Path, model_store: Path) -> Iterator[tuple[Machine, Machine]]:
    tag = uuid.uuid4().hex[:6]
    environment = {**os.environ, **BROKEN_PROXIES, JOIN_CODE_VARIABLE: new_join_code().reveal()}
    with ExitStack() as stack:
        names = (f"mi-{tag}-a", f"mi-{tag}-b")
        stack.enter_context(_cable(tag, names))
        started: list[Machine] = []
        options = (*memory_for_two(model_store), "--context", "512", "--concurrency", "1")
        for index, name in enumerate(names):
            home = tmp_path / name
            home.mkdir()
            (home / "models").symlink_to(model_store)
            prefix = _offline(name, home, HOST_NAMES[index])
            agent = launch(home, "--name", f"node{index}", *options, prefix=prefix, environment=environment)
            stack.enter_context(ending(agent.process))
            started.append(Machine(name, agent, prefix))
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


def _offline(namespace: str, home: Path, host_name: bytes) -> tuple[str, ...]:
    """The prefix for a machine whose resolv.conf and hosts are empty files in `home`."""
    home.mkdir(exist_ok=True)
    (home / "hostname").write_bytes(host_name + b"\n")
    steps = [f"cat {shlex.quote(str(home / 'hostname'))} >/proc/sys/kernel/hostname"]
    for name in ("resolv.conf", "hosts"):
        (home / name).touch()
        steps.append(shlex.join(["mount", "--bind", str(home / name), f"/etc/{name}"]))
    return (*inside(namespace), "unshare", "--mount", "--uts", "sh", "-c", " && ".join([*steps, 'exec "$@"']), "sh")


@contextmanager
def _server(namespace: str, *arguments: str) -> Iterator[str]:
    """Run a Python program that prints a line when it listens, and give that line."""
    with subprocess.Popen(
        [*inside(namespace), sys.executable, *arguments], stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            assert server.stdout is not None
            yield server.stdout.readline().strip()
        finally:
            server.kill()


def inside(namespace: str) -> tuple[str, ...]:
    return ("ip", "netns", "exec", namespace)


@pytest.mark.slow
def test_two_connected_machines_find_each_other_and_serve(machines: tuple[Machine, Machine]) -> None:
    for machine in machines:
        address_of(machine)
    assert_they_serve_together(*machines)


@pytest.mark.slow
def test_names_and_pulls_work_when_the_network_appears_later(tmp_path: Path, model_store: Path) -> None:
    tag = uuid.uuid4().hex[:6]
    here, there = f"mi-{tag}-a", f"mi-{tag}-b"
    with ExitStack() as stack:
        stack.enter_context(_cable(tag, (here, there)))
        _ip("-n", here, "address", "flush", "dev", f"v{tag}a")
        hub = stack.enter_context(_server(here, "-m", "tests.tools.hub_server", f"owner/tiny={model_store / MODEL}"))
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= {"HF_ENDPOINT": hub.replace("127.0.0.1", "hub.test"), "HF_HOME": str(tmp_path / "hf")}
        environment[JOIN_CODE_VARIABLE] = new_join_code().reveal()

        def start(namespace: str, host_name: bytes, *options: str) -> Machine:
            prefix = _offline(namespace, tmp_path / namespace, host_name)
            agent = launch(tmp_path / namespace, "--no-discovery", *options, prefix=prefix, environment=environment)
            stack.enter_context(ending(agent.process))
            return Machine(namespace, agent, prefix)

        ada = start(here, b"", "--peer", "ben.test:7000", "--api-host", "localhost")
        start(there, HOST_NAMES[1], "--port", "7000").agent.wait_started()
        ada.agent.wait_started()
        wait_until(lambda: "cannot be resolved" in ada.agent.log(), START_SECONDS, "the name fails")
        with pytest.raises(AssertionError, match="cannot be reached"):
            ada.run("plan", "owner/tiny")

        stack.enter_context(_server(here, name_server.__file__, "ben.test=10.77.0.2", "hub.test=127.0.0.1"))
        (ada.agent.home / "resolv.conf").write_text("nameserver 127.0.0.1\n", encoding="utf-8")
        _ip("-n", here, "address", "add", "10.77.0.1/24", "dev", f"v{tag}a")
        wait_until(lambda: ada.names() == {"unnamed", "caf? _"}, START_SECONDS, "they see each other")
        ada.run("plan", "owner/tiny")  # in the agent's own process, unlike a pull
        pull = f"import httpx; print(httpx.post('{ada.agent.url}/api/pull', json={{'model': 'owner/tiny'}}, timeout=180).text)"
        assert "success" in subprocess.check_output(
            [*ada.prefix, sys.executable, "-c", pull], text=True, env=environment
        )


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
    wait_until(lambda: one.names() == {"node0", "node1"}, START_SECONDS, "they see each other")
    answer = json.loads(other.run("chat", MODEL, FRANCE, "--temperature", "0", "--json"))
    assert "Paris" in answer["text"]
    placed = json.loads(one.run("status", "--json"))["instances"][0]
    assert len({seat["node_id"] for seat in placed["seats"]}) == 2
