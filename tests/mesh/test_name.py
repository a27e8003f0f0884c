"""The mesh's name: its record, the addresses that stand for it, and other hosts' replies."""

from __future__ import annotations

from dataclasses import replace

import ifaddr
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.mesh.name_keeper import rivals_warning
from meshinfer.mesh.name_query import addresses_in
from meshinfer.transport.addresses import client_hosts, lan_neighbour_hosts
from meshinfer.wire.mesh_name import NO_NAME, MeshName
from meshinfer.wire.model_records import ModelSettings
from tests.transport.test_libp2p import adapter

TEAM = MeshName("team.local", "http", 52415)


def test_a_malformed_record_is_no_name() -> None:
    assert MeshName.of(TEAM.record) == TEAM
    ports = (
        replace(TEAM.record, settings=ModelSettings(parameters={"scheme": "http", "port": p})) for p in ("1", 0, [])
    )
    for record in (NO_NAME, replace(TEAM.record, label="a/b"), replace(TEAM.record, settings=ModelSettings()), *ports):
        assert MeshName.of(record) is None


@pytest.mark.posix("Unix's names of adapters")
def test_clients_get_the_addresses_of_one_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    adapters = [
        adapter("lo", "127.0.0.1", "::1"),
        adapter("tailscale0", "100.64.0.1"),
        adapter("eth0", "10.0.0.1", "fe80::1"),
        adapter("wlan0", "192.168.1.20", "fe80::2", "fd00::20"),
    ]
    routed = ["192.168.1.20"]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters)
    monkeypatch.setattr("meshinfer.transport.addresses.own_host_towards", lambda _host: routed[0])
    assert client_hosts("::") == ("192.168.1.20", "fd00::20")
    assert client_hosts("0.0.0.0") == ("192.168.1.20",)
    assert client_hosts("127.0.0.1") == ()
    routed[0] = "100.64.0.1"
    assert client_hosts("::") == ("10.0.0.1",)
    assert (set(lan_neighbour_hosts("10.0.0.1")), lan_neighbour_hosts("100.64.0.1")) == ({"10.0.0.1", "fe80::1"}, ())
    adapters[1:] = [adapter("wlan0", "192.0.0.2", "fe80::2", "fd00::20")]
    assert (client_hosts("::"), client_hosts("0.0.0.0")) == (("fd00::20",), ())


@pytest.mark.ci
@given(st.binary(max_size=80))
def test_a_malformed_reply_has_no_addresses(rest: bytes) -> None:
    assert addresses_in(b"\0\0\x84\0\0\0\0\1\0\0\0\0" + rest, "team.local") == ()


def test_the_longest_warning_fits_a_card() -> None:
    assert len(rivals_warning(f"{'a' * 63}.local", [":".join(["ffff"] * 8)])) <= 256
