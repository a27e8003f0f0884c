"""One pasted line joins two laptops on a Wi-Fi that filters multicast."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshinfer.system.agent_process import RunningAgent, ending, start
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE
from tests.tools.real_agents.agent_group import SETTLE_SECONDS, get, wait_for
from tests.tools.real_agents.wifi import Radio, WifiLaptops

pytestmark = [pytest.mark.root, pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not())]


@pytest.fixture
def laptops(tmp_path: Path) -> Iterator[WifiLaptops]:
    with WifiLaptops(tmp_path, Radio(passes_multicast=False)) as made:
        made.move_in("anna")
        made.move_in("ben")
        yield made


@contextmanager
def running(laptops: WifiLaptops, name: str, *variables: str) -> Generator[RunningAgent]:
    agent = start(laptops.move_in(name), "--name", name, prefix=(*laptops.prefix(name), "env", *variables))
    with ending(agent.process):
        agent.started["api_url"] = laptops.api_url(name, agent.url)
        yield agent


def paste(laptops: WifiLaptops, name: str, line: str) -> str:
    """All output of a line in the laptop's shell."""
    script = f'export MESHINFER_HOME="$1"; meshinfer() {{ "$0" -m meshinfer.cli "$@"; }}; {line}'
    command = [*laptops.prefix(name), "sh", "-c", script, sys.executable, str(laptops.move_in(name))]
    return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=120)


def await_both(agent: RunningAgent) -> None:
    wait_for("they meet", SETTLE_SECONDS, lambda: len(get(agent, "/topology")["nodes"]) == 2)


@pytest.mark.ci
def test_the_line_joins_a_running_agent_where_the_words_do_not(laptops: WifiLaptops) -> None:
    with running(laptops, "anna") as anna:
        code, line, _ = (row.rpartition("  ")[2] for row in paste(laptops, "anna", "meshinfer invite").splitlines())
        paste(laptops, "ben", f"meshinfer join {code}")
        with running(laptops, "ben") as ben:
            assert len(get(ben, "/topology")["nodes"]) == 1
            assert "Joined anna." in paste(laptops, "ben", line)
            await_both(anna)


@pytest.mark.slow
def test_a_vpn_leads_to_an_inviter_that_starts_later(laptops: WifiLaptops) -> None:
    for number, name in enumerate(laptops.names, 1):
        laptops.run(name, "ip", "link", "add", "tailscale0", "type", "veth", "peer", "name", "tunnel")
        for device in ("tailscale0", "tunnel"):
            laptops.run(name, "ip", "link", "set", device, "up")
        laptops.run(name, "ip", "address", "add", f"100.64.0.{number}/32", "dev", "tailscale0")
        laptops.run(name, "ip", "route", "add", "100.64.0.0/10", "dev", "wlan0", "src", f"100.64.0.{number}")
        laptops.run(
            name,
            "nft",
            "table ip lan { chain input { type filter hook input priority 0; ip daddr 192.168.0.0/16 drop; }; }",
        )
    with running(laptops, "anna"):
        pass
    invitation = json.loads(paste(laptops, "anna", "meshinfer invite --json"))["invitation"]
    paste(laptops, "ben", f"meshinfer join {invitation}")
    with running(laptops, "ben") as ben:
        wait_for("ben warns", SETTLE_SECONDS, lambda: "no laptop of this mesh answers" in ben.log())
        with running(laptops, "anna"):
            await_both(ben)


@pytest.mark.slow
@pytest.mark.parametrize("host", ["fd77::1", "fe80::77"])
def test_the_variable_may_name_an_ipv6_address_after_an_unknown_host(laptops: WifiLaptops, host: str) -> None:
    laptops.run("anna", "ip", "address", "add", f"{host}/64", "dev", "wlan0", "nodad")
    laptops.run("ben", "ip", "address", "add", "fd77::2/64", "dev", "wlan0", "nodad")
    with running(laptops, "anna") as anna:
        printed = paste(laptops, "anna", f"meshinfer invite --json --address gone.invalid --address {host}")
        with running(laptops, "ben", f"{JOIN_CODE_VARIABLE}={json.loads(printed)['invitation']}"):
            await_both(anna)
