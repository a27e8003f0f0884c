"""Defender Firewall: what its rules and settings do to an agent, and the commands that let other nodes in."""

from __future__ import annotations

import json
import sys
import uuid
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from meshinfer.mesh.key_copies import MAX_WARNING
from meshinfer.system.network import local_network
from meshinfer.system.network.adapters import NetworkAdapter
from meshinfer.system.network.local_network import BLOCKED, explain_taken_port, firewall_hint
from meshinfer.system.windows.firewall_rules import (
    ConnectedNetwork,
    FirewallState,
    Obstacle,
    allow_command,
    find_obstacle,
    parse_rule,
    profile_settings,
)
from tests.system.powershell_kit import calls_of, needs_powershell

PROGRAM = r"C:\Users\Zoë O’Neil's $x [1]\Python313\python.exe"
HOME = ConnectedNetwork("WLAN", 12, "Private", IPv4Interface("192.168.1.20/24"))
CAFE = replace(HOME, profile="Public")
CABLE = replace(CAFE, address=IPv4Interface("169.254.7.7/16"))


def rule(action: str, conditions: str) -> str:
    return f"v2.10|Action={action}|Active=TRUE|Dir=In|{conditions}|Name=python.exe|Desc=python.exe|"


def prompted(action: str, profile: str, program: str = PROGRAM) -> dict[str, str]:
    """The rules that Windows' prompt leaves."""
    conditions = f"Profile={profile}|App={program.lower()}|Defer=User"
    return {
        f"{name} Query User{{{profile}}}{program}": rule(action, f"Protocol={number}|{conditions}")
        for name, number in (("TCP", 6), ("UDP", 17))
    }


def state_of(
    rules: dict[str, str], *, are_managed: bool = False, local: dict | None = None, policy: dict | None = None
) -> FirewallState:
    parsed = [parse_rule(name, text, is_managed=are_managed) for name, text in rules.items()]
    settings = profile_settings(local or {}, policy or {})
    return FirewallState([each for each in parsed if each], {"Public": settings, "Private": settings})


def obstacle_of(state: FirewallState, network: ConnectedNetwork = HOME) -> Obstacle:
    found = find_obstacle(state, network, PROGRAM, 52416)
    assert found
    return found


ALLOWED = prompted("Allow", "Private")
MDNS = {"mdns": rule("Allow", "Protocol=17|LPort=5353")}


@pytest.mark.parametrize(
    "state",
    [
        state_of(ALLOWED | prompted("Block", "Public")),
        state_of(ALLOWED | prompted("Block", "Private", r"C:\venv\Scripts\python.exe")),
        state_of(ALLOWED | {"off": rule("Block", "Protocol=6").replace("TRUE", "FALSE"), "damaged": "Action|=||"}),
        state_of(ALLOWED | {"out": rule("Block", "Protocol=6").replace("=In", "=Out")}),
        state_of(
            ALLOWED | {"smb": rule("Block", "Protocol=6|LPort=445|LPort=RPC"), "one": rule("Block", "RA4=192.168.1.9")}
        ),
        state_of(MDNS | {"ports": rule("Allow", "Protocol=6|LPort2_10=52000-53000|RA4=192.168.0.0/255.255.0.0")}),
        state_of({"all": rule("Allow", f"App={PROGRAM}|RA4=LocalSubnet|RA6=LocalSubnet")}),
        state_of(prompted("Block", "Private"), local={"EnableFirewall": 0, "DoNotAllowExceptions": 1}),
        state_of({}, local={"DefaultInboundAction": 0}),
        state_of(ALLOWED, are_managed=True, policy={"AllowLocalPolicyMerge": 0}),
    ],
)
def test_a_firewall_that_lets_nodes_in_is_no_obstacle(state: FirewallState) -> None:
    assert find_obstacle(state, HOME, PROGRAM, 52416) is None


@pytest.mark.parametrize(
    ("state", "cause", "command"),
    [
        (state_of({}), "no firewall rule allows incoming connections and multicast DNS", "$rule"),
        (state_of(prompted("Allow", "Private", r"C:\venv\Scripts\python.exe")), "no firewall rule", "$rule"),
        (state_of({"svc": rule("Allow", "Svc=dnscache"), "far": rule("Allow", "RA4=10.0.0.1-10.0.0.9")}), "no firewall", "$rule"),
        (state_of(MDNS), "allows incoming connections for", "$rule"),
        (state_of(prompted("Block", "Private") | MDNS), "dismissed prompt", "Get-NetFirewallRule"),
        (state_of(ALLOWED | {"mine": rule("Block", "Protocol=17|LPort=5353")}), "multicast DNS for all", "Get-NetFirewallRule"),
        (state_of(ALLOWED, local={"DoNotAllowExceptions": 1}), "block all", "Set-NetFirewallProfile"),
        (state_of(ALLOWED, policy={"DoNotAllowExceptions": 1}), "policy", ""),
        (state_of(ALLOWED, local={"EnableFirewall": 0}, policy={"EnableFirewall": 1, "AllowLocalPolicyMerge": 0}), "policy", ""),
        (state_of(prompted("Block", "Private"), are_managed=True), "policy", ""),
    ],
)  # fmt: skip
def test_each_cause_has_its_remedy(state: FirewallState, cause: str, command: str) -> None:
    found = obstacle_of(state)
    assert cause in found.cause
    assert found.command.partition(" ")[0] == command


def test_a_public_network_is_made_private_but_a_cable_gets_a_rule() -> None:
    state = state_of(ALLOWED | prompted("Block", "Public"))
    assert obstacle_of(state, CAFE).command == "Set-NetConnectionProfile -InterfaceIndex 12 -NetworkCategory Private"
    assert "Profile='Public'; RemoteAddress='LocalSubnet'" in obstacle_of(state, CABLE).command


def test_a_node_with_peers_does_not_need_discovery() -> None:
    state = state_of({"tcp": rule("Allow", "Protocol=6|LPort=52416")})
    assert "incoming multicast DNS" in obstacle_of(state).cause
    assert find_obstacle(state, HOME, PROGRAM, 52416, needs_discovery=False) is None
    assert find_obstacle(state, HOME, PROGRAM, 0, needs_discovery=False)


@pytest.mark.parametrize(
    ("holder", "cause", "command"),
    [("wslrelay.exe", "in WSL", "wsl "), ("nginx.exe", "nginx.exe uses", ""), ("", "reserved", "startport=52415")],
)
def test_a_taken_port_is_explained(holder: str, cause: str, command: str) -> None:
    found = explain_taken_port(52415, holder)
    assert cause in found.cause
    assert command in found.command


@pytest.mark.slow
@needs_powershell
def test_powershell_gets_the_path_as_it_is_and_changes_only_our_rules(tmp_path: Path) -> None:
    ours = prompted("Block", "Private")
    rules = ours | prompted("Block", "Public") | prompted("Block", "Private", r"C:\other.exe")
    (tmp_path / "rules.json").write_text(json.dumps([{"Name": name} for name in rules]), encoding="utf-8")
    listing = "function Get-NetFirewallRule { (Get-Content rules.json | ConvertFrom-Json) | ForEach-Object { $_ } }"
    state = state_of(rules, local={"DoNotAllowExceptions": 1})

    calls = calls_of(obstacle_of(state, CAFE).command, tmp_path, listing)

    allow = {"call": "New-NetFirewallRule", "DisplayName": "meshinfer", "Direction": "Inbound", "Action": "Allow"}
    allow |= {"Profile": "Private,Domain", "Program": PROGRAM}
    assert calls == [
        {"call": "Set-NetConnectionProfile", "InterfaceIndex": 12, "NetworkCategory": "Private"},
        {"call": "Set-NetFirewallProfile", "Name": "Private", "AllowInboundRules": "True"},
        *({"call": "Disable-NetFirewallRule", "Name": name} for name in ours),
        allow | {"Protocol": "TCP"},
        allow | {"Protocol": "UDP", "LocalPort": 5353},
    ]
    assert calls_of(allow_command(state, PROGRAM), tmp_path, listing) == calls[2:]


Write = Callable[[str, dict], None]


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[Write]:
    """Writes values below a key that stands for HKEY_LOCAL_MACHINE, on a machine with one private network."""
    import winreg

    import win32api

    from meshinfer.system.windows import adapters, firewall

    name = rf"Software\meshinfer-test-{uuid.uuid4().hex}"
    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, name) as root:

        def write(path: str, values: dict) -> None:
            with winreg.CreateKey(root, path) as key:
                for each, value in values.items():
                    winreg.SetValueEx(
                        key, each, 0, winreg.REG_SZ if isinstance(value, str) else winreg.REG_DWORD, value
                    )

        monkeypatch.setattr(firewall, "read_firewall", partial(firewall.read_firewall, root))
        monkeypatch.setattr(firewall, "other_firewall", lambda: "")
        monkeypatch.setattr(adapters, "network_categories", lambda: {"id": 1})
        wifi = NetworkAdapter("WLAN " * 50, "lan", 12, (HOME.address,), "id")
        monkeypatch.setattr(local_network, "network_adapters", lambda: [wifi, replace(wifi, kind="container", guid="")])
        yield write
    win32api.RegDeleteTree(winreg.HKEY_CURRENT_USER, name)


@pytest.mark.windows
def test_the_warning_follows_the_registry(registry: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    from meshinfer.system.windows import firewall

    local, program = firewall.LOCAL_STORE, firewall.program_of(None)
    assert Path(program).samefile(sys._base_executable)
    assert firewall_hint() == ""  # nothing is known
    registry(rf"{local}\FirewallRules", prompted("Block", "Private", program))
    assert firewall_hint().startswith(f"{BLOCKED}: a firewall rule blocks")
    assert "Disable-NetFirewallRule" in local_network.firewall_command()
    registry(rf"{local}\FirewallRules", prompted("Allow", "Private", program))
    assert firewall_hint() == ""
    registry(rf"{local}\StandardProfile", {"DoNotAllowExceptions": 1})
    assert "block all" in firewall_hint()
    assert len(firewall_hint()) <= MAX_WARNING
    registry(rf"{firewall.MANAGED_STORES[1]}\PrivateProfile", {"DoNotAllowExceptions": 0, "AllowLocalPolicyMerge": 0})
    assert "policy" in firewall_hint()
    monkeypatch.setattr(firewall, "other_firewall", lambda: "Acme Security")
    assert firewall_hint() == ""
    assert [each.cause for each in local_network.check_firewall().obstacles] == ["Acme Security filters the network"]


@pytest.mark.windows
def test_this_machines_networks_have_categories() -> None:
    from meshinfer.system.windows.adapters import network_categories
    from meshinfer.system.windows.firewall import other_firewall

    categories = network_categories()
    assert set(categories.values()) <= {0, 1, 2}
    assert not categories or categories.keys() & {each.guid for each in local_network.network_adapters()}
    assert other_firewall().isprintable()


@pytest.mark.windows
@pytest.mark.not_wine("Wine has no firewall")
def test_a_normal_user_can_read_this_machines_rules() -> None:
    from meshinfer.system.windows.firewall import read_firewall

    state = read_firewall()
    assert state
    assert state.rules
