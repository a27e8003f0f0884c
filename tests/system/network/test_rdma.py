"""RDMA devices are chosen by the subnets of Thunderbolt cables, whichever network the TLS channels use."""

from __future__ import annotations

import subprocess
import sys

import ifaddr
import pytest

from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.system.network.rdma import Port, rdma_devices, rdma_ports
from meshinfer.topology.placement import JACCL, RING

IBV_DEVICES = """\
    device                 node GUID
    ------              ----------------
    rdma_en2            1096d9d1edb7ac05
    rdma_en3            1196d9d1edb7ac05
"""


def be_a_mac(monkeypatch: pytest.MonkeyPatch, **interfaces: str) -> None:
    """With Wi-Fi, RDMA on two Thunderbolt ports, and these further addresses."""
    adapters = [
        ifaddr.Adapter(name, name, [ifaddr.IP(text.partition("/")[0], int(text.partition("/")[2]), name)])
        for name, text in {"en0": "10.0.0.5/24", **interfaces}.items()
    ]
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters)
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 0, IBV_DEVICES))


def test_each_rank_uses_the_port_of_the_cable_to_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    ports: list[list[Port]] = []
    for en2, en3 in (("1", "5"), ("9", "2"), ("6", "10")):  # the subnets that mlx.distributed_config assigns
        be_a_mac(monkeypatch, en2=f"192.168.0.{en2}/30", en3=f"192.168.0.{en3}/30")
        assert INSTALLED["mlx"].channels() == (RING, JACCL)
        ports.append(rdma_ports())
    assert rdma_devices(ports) == [
        [None, "rdma_en2", "rdma_en3"],
        ["rdma_en3", None, "rdma_en2"],
        ["rdma_en2", "rdma_en3", None],
    ]


def test_a_mac_whose_ports_are_in_the_thunderbolt_bridge_offers_no_rdma(monkeypatch: pytest.MonkeyPatch) -> None:
    be_a_mac(monkeypatch, bridge0="169.254.3.4/16")
    assert INSTALLED["mlx"].channels() == (RING,)


@pytest.mark.parametrize(
    "ports",
    [
        [[("rdma_en2", "192.168.0.0/30")], [("rdma_en2", "192.168.0.4/30")]],
        [[("rdma_en2", "169.254.0.0/16"), ("rdma_en3", "169.254.0.0/16")]] * 3,
    ],
    ids=["no common cable", "one subnet for all cables"],
)
def test_cables_that_cannot_be_told_apart_are_refused_with_the_remedy(ports: list[list[Port]]) -> None:
    with pytest.raises(LookupError, match="give each cable a subnet"):
        rdma_devices(ports)
