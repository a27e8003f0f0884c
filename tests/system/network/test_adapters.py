"""Windows' adapters are told apart by their drivers, so that only addresses that others can dial are announced."""

from __future__ import annotations

import socket
from ipaddress import IPv4Interface

import ifaddr
import pytest

from meshinfer.system.network.adapters import network_adapters, windows_kind
from meshinfer.system.network.local_network import keep_receiving

ETHERNET, WIFI = 6, 71


@pytest.mark.parametrize(
    ("name", "driver", "if_type", "has_gateway", "kind"),
    [
        ("WLAN", "Intel(R) Wi-Fi 6 AX201 160MHz", WIFI, True, "lan"),
        ("イーサネット 2", "Thunderbolt(TM) Networking", ETHERNET, False, "lan"),
        ("Ethernet", "Microsoft Hyper-V Network Adapter", ETHERNET, False, "lan"),  # inside a virtual machine
        ("tap water", "Realtek USB GbE Family Controller", ETHERNET, True, "lan"),
        ("vEthernet (External)", "Hyper-V Virtual Ethernet Adapter #2", ETHERNET, True, "lan"),
        ("vEthernet (Standardswitch)", "Hyper-V Virtual Ethernet Adapter", ETHERNET, False, "bridge"),
        ("LAN-Verbindung* 2", "Microsoft Wi-Fi Direct Virtual Adapter #2", WIFI, False, "bridge"),
        ("vEthernet (WSL (Hyper-V firewall))", "Hyper-V Virtual Ethernet Adapter", ETHERNET, False, "container"),
        ("vEthernet (Default Switch)", "Hyper-V Virtual Ethernet Adapter", ETHERNET, False, "container"),
        ("Ethernet 3", "VirtualBox Host-Only Ethernet Adapter", ETHERNET, False, "container"),
        ("Teredo", "Microsoft Teredo Tunneling Adapter", 131, False, "container"),
        ("office", "WireGuard Tunnel", 53, False, "vpn"),
        ("Ethernet 4", "TAP-Windows Adapter V9", ETHERNET, True, "vpn"),
        ("Work", "Work", 23, True, "vpn"),
        ("Loopback Pseudo-Interface 1", "Software Loopback Interface 1", 24, False, "loopback"),
    ],
)
def test_the_kind_of_an_adapter(name: str, driver: str, if_type: int, has_gateway: bool, kind: str) -> None:
    assert windows_kind(name, driver, if_type, has_gateway=has_gateway) == kind


def test_this_machines_addresses_are_those_of_ifaddr() -> None:
    adapters = network_adapters()
    known = {ip.ip if isinstance(ip.ip, str) else ip.ip[0] for each in ifaddr.get_adapters() for ip in each.ips}
    assert {str(address.ip) for each in adapters for address in each.addresses} <= known
    assert [each.kind for each in adapters if IPv4Interface("127.0.0.1/8") in each.addresses] == ["loopback"]


def test_a_datagram_to_a_closed_port_does_not_break_receiving() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as own, socket.socket(type=socket.SOCK_DGRAM) as gone:
        for each in (own, gone):
            each.bind(("127.0.0.1", 0))
        closed = gone.getsockname()
        gone.close()
        own.settimeout(10)
        keep_receiving(own.fileno())
        own.sendto(b"lost", closed)
        own.sendto(b"heard", own.getsockname())
        assert own.recv(16) == b"heard"


@pytest.mark.posix("Windows does not use ifaddr")
@pytest.mark.parametrize("error", [PermissionError("netlink"), UnicodeDecodeError("utf-8", b"\xff", 0, 1, "a name")])
def test_loopback_remains_if_the_adapters_cannot_be_listed(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise error

    monkeypatch.setattr(ifaddr, "get_adapters", fail)
    assert [each.addresses for each in network_adapters()] == [(IPv4Interface("127.0.0.1/8"),)]
