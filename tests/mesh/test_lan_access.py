"""A system that refuses the LAN is told from a peer that is off. The machines are network namespaces of the test."""

from __future__ import annotations

import errno
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from ipaddress import IPv4Interface

import pytest
import trio

from meshinfer.mesh import lan_access
from meshinfer.mesh.key_copies import MAX_WARNING
from meshinfer.mesh.lan_access import Share, is_refused, on_lan
from meshinfer.system.network.local_network import REFUSED, advice, is_refusal
from tests.tools.real_agents.machines import needs_root

in_namespaces = pytest.mark.skipif(bool(needs_root("ip", "nft")), reason=needs_root("ip", "nft"))
STOPPED, OFF = "10.78.0.2:4001", "10.78.0.3:4001"
"""A machine whose agent does not run, and an address without a machine."""


@pytest.fixture
def machine() -> Iterator[str]:
    """The name of a namespace with the address 10.78.0.1, on a cable to 10.78.0.2."""
    names = [f"mi-{uuid.uuid4().hex[:6]}-{end}" for end in "ab"]
    try:
        for name in names:
            run(f"ip netns add {name}")
        run(f"ip link add eth0 netns {names[0]} type veth peer name eth0 netns {names[1]}")
        for number, name in enumerate(names, 1):
            run(f"ip -n {name} address add 10.78.0.{number}/24 dev eth0")
            run(f"ip -n {name} link set eth0 up")
            run(f"ip -n {name} link set lo up")
        yield names[0]
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)


def run(command: str, text: str = "") -> str:
    return subprocess.run(command.split(), input=text, text=True, check=True, capture_output=True).stdout


def verdict(machine: str, rules: str, *peers: str) -> str:
    table = f"table inet test {{ chain out {{ type filter hook output priority 0; oif lo accept; {rules}\n}}\n}}"
    run(f"ip netns exec {machine} nft -f -", table)
    program = f"import trio; from meshinfer.mesh.lan_access import refusal; print(trio.run(refusal, {peers!r}))"
    return run(f"ip netns exec {machine} {sys.executable}", program).strip()


@pytest.mark.ci
@in_namespaces
@pytest.mark.root
@pytest.mark.parametrize(
    ("rules", "peers"),
    [
        ("drop", ()),
        ("meta l4proto tcp reject with tcp reset; reject", (STOPPED,)),
        ("ip daddr 10.78.0.0/24 reject", (STOPPED,)),
        pytest.param("ip daddr 10.78.0.0/24 drop", (STOPPED,), marks=pytest.mark.slow),
    ],
)
def test_output_rules_are_reported_with_a_remedy(machine: str, rules: str, peers: tuple[str, ...]) -> None:
    assert "ufw allow out to 10.78.0.0/24" in verdict(machine, rules, *peers)


@pytest.mark.ci
@in_namespaces
@pytest.mark.root
@pytest.mark.parametrize("route", ["prohibit", "unreachable", "blackhole"])
def test_routes_of_a_kill_switch_are_reported(machine: str, route: str) -> None:
    run(f"ip -n {machine} route add {route} 10.78.0.0/25")
    assert verdict(machine, "accept", STOPPED).startswith(REFUSED)


@pytest.mark.ci
@in_namespaces
@pytest.mark.root
@pytest.mark.parametrize(
    ("rules", "peers"),
    [
        ("accept", (STOPPED, OFF)),
        ("udp dport 5353 drop", ()),
        ("ip daddr != 10.78.0.0/24 drop", (STOPPED, "192.168.1.5:4001")),
        ("tcp dport 4001 accept; udp dport 5353 accept; drop", (STOPPED,)),
        pytest.param("tcp dport 4001 accept; drop", (OFF,), marks=pytest.mark.slow),
    ],
)
def test_absent_peers_and_harmless_rules_are_not_reported(machine: str, rules: str, peers: tuple[str, ...]) -> None:
    assert verdict(machine, rules, *peers) == ""


def test_only_other_machines_of_our_subnets_are_tried() -> None:
    known = ["10.78.0.1:1", "10.78.0.2:1", "10.78.0.2:1", "10.79.0.2:1", "[fe80::1]:1", "name:1"]
    assert on_lan(known, [IPv4Interface("10.78.0.1/24")]) == ["10.78.0.2:1"]


@pytest.mark.parametrize("multicast", ["none", "some", "all"])
async def test_on_a_mac_only_multicast_decides(multicast: Share) -> None:
    assert await is_refused([OFF], multicast=multicast, platform="darwin") == (multicast == "all")


@pytest.mark.parametrize(
    ("platform", "vpns", "is_service", "named"),
    [
        ("darwin", (), False, "your terminal in System Settings > Privacy & Security > Local Network"),
        ("darwin", ("utun4",), True, "for python"),
        ("win32", (), False, "Python's outgoing traffic to 192.168.100.0/24"),
        ("linux", ("wg0-mullvad",), False, "Allow LAN access in your VPN (wg0-mullvad)"),
    ],
)
def test_the_advice_names_what_to_allow(platform: str, vpns: tuple[str, ...], is_service: bool, named: str) -> None:
    text = advice(platform, vpns, "192.168.100.0/24", is_service=is_service)
    assert named.lower() in text.lower()
    assert len(text) <= MAX_WARNING


async def test_on_windows_only_a_forbidden_connection_counts() -> None:
    with socket.create_server(("127.0.0.1", 0)) as peer:
        assert not await is_refused([f"127.0.0.1:{peer.getsockname()[1]}"], multicast="all", platform="win32")
    numbers = (errno.EACCES, 10013, errno.EHOSTUNREACH, errno.EINVAL)
    assert [is_refusal(OSError(number, ""), "win32") for number in numbers] == [True, True, False, False]


async def test_a_firewalls_warning_is_given_once_and_taken_back(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    readings = iter(["", "blocked", "blocked", ""])
    monkeypatch.setattr(lan_access, "reads_firewall", lambda: True)
    monkeypatch.setattr(lan_access, "firewall_hint", lambda *_, **__: next(readings, ""))
    changes: list[str] = []
    with trio.CancelScope() as scope:

        def note(warning: str) -> None:
            changes.append(warning)
            if not warning:
                scope.cancel()

        await lan_access.watch_firewall(lambda: 4001, lambda: True, note)
    assert changes == ["blocked", ""]
