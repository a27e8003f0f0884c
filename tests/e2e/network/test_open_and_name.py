"""`meshinfer open` and the mesh's name, with real agents and a phone on an emulated Wi-Fi."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from zeroconf import DNSAddress, DNSIncoming, DNSNsec, DNSOutgoing, DNSQuestion

from meshinfer.cli.configuration.settings_file import store
from meshinfer.mesh.responder import Alias, Announced, Responder
from meshinfer.system import agent_process
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from tests.e2e.network.avahi import avahi, why_no_avahi
from tests.mesh.test_name_answers import query
from tests.tools.real_agents.agent_group import wait_for
from tests.tools.real_agents.wifi import WifiLaptops

pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
]

PORT = 52415
"""Each laptop has a network namespace of its own, so this port is free."""
PATIENCE_SECONDS = 60.0
A, AAAA = 1, 28

PROGRAM = """
import sys, openai
client = openai.OpenAI(base_url=sys.argv[1] + "/v1", api_key=sys.argv[2])
for _ in sys.stdin:
    reply = client.models.with_raw_response.list().http_response
    print(reply.extensions["network_stream"].get_extra_info("server_addr")[0], flush=True)
"""
"""For each line of input, makes a request with the SDK's own retries, and prints the address that has replied."""


class Room:
    """Laptops with a home each, and a phone."""

    def __init__(self, wifi: WifiLaptops) -> None:
        self.wifi = wifi
        wifi.move_in("phone")

    def command(self, laptop: str, *arguments: str) -> str:
        """Run a command of meshinfer that must succeed, and return all its output."""
        home = self.wifi.move_in(laptop)
        command = [*self.wifi.prefix(laptop), sys.executable, "-m", "meshinfer.cli", *arguments, "--home", str(home)]
        done = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def request(self, laptop: str, url: str, key: str = "", method: str = "GET", body: object = None) -> httpx.Response:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        return self.wifi.call(
            laptop, lambda: httpx.request(method, url, headers=headers, json=body, timeout=30, trust_env=False)
        )

    def open_laptops(self, laptop: str) -> list[dict[str, object]]:
        return self.request(laptop, f"http://127.0.0.1:{PORT}/name").json()["laptops"]

    def listen(self) -> socket.socket:
        """A socket for the multicasts that the phone's resolver has subscribed to."""
        listening = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.settimeout(PATIENCE_SECONDS)
        listening.bind(("224.0.0.251", 5353))
        return listening

    def ask_once(self, kind: int, server: str = "224.0.0.251", query_id: int = 1) -> DNSIncoming | None:
        """Ask for team.local as Android does: from any port, and once."""

        def ask() -> DNSIncoming | None:
            query = DNSOutgoing(0, multicast=False, id_=query_id)
            query.add_question(DNSQuestion("Team.local.", kind, 1))
            with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as asking:
                if ":" not in server:
                    own = socket.inet_aton(self.wifi.host("phone"))
                    asking.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, own)
                asking.settimeout(2)
                asking.sendto(query.packets()[0], socket.getaddrinfo(server, 5353)[0][4])
                try:
                    return DNSIncoming(asking.recv(9000))
                except TimeoutError:
                    return None

        return self.wifi.call("phone", ask)


@pytest.fixture
def room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Room]:
    monkeypatch.setenv(JOIN_CODE_VARIABLE, new_join_code().reveal())
    with WifiLaptops(tmp_path) as wifi:
        yield Room(wifi)


def test_one_command_opens_a_running_laptop_whose_address_then_changes(room: Room) -> None:
    room.command("anna", "restart")
    try:
        url = f"http://{room.wifi.host('anna')}:{PORT}"
        said = room.command("anna", "open")
        assert (said.splitlines()[0], "ssh -L" in said) == (url, True)
        key = room.command("anna", "keys", "add", "phone").split()[0]
        assert room.request("phone", f"{url}/v1/models", key).status_code == 200
        assert room.request("phone", f"{url}/v1/models").status_code == 401

        room.wifi.run("anna", "ip", "-4", "address", "flush", "dev", "wlan0")
        for number, name in enumerate(("phone", "anna"), 1):
            room.wifi.run(name, "ip", "address", "add", f"fd77::{number}/64", "dev", "wlan0", "nodad")
        url = f"http://[fd77::2]:{PORT}"
        wait_for(
            "the card follows", PATIENCE_SECONDS, lambda: url in [each["url"] for each in room.open_laptops("anna")]
        )
        assert room.request("phone", f"{url}/v1/models", key).status_code == 200

        room.command("anna", "close")
        with pytest.raises(httpx.ConnectError):
            room.request("phone", f"{url}/v1/models", key)
    finally:
        room.command("anna", "leave")


@pytest.mark.skipif(bool(why_no_avahi()), reason=why_no_avahi())
def test_avahi_resolves_the_name_before_and_after_a_loss(room: Room, tmp_path: Path) -> None:
    wifi, url = room.wifi, f"http://team.local:{PORT}"
    with ExitStack() as stack:
        agents: dict[str, agent_process.RunningAgent] = {}
        for name in ("anna", "ben"):
            store(home := wifi.move_in(name), "api_open", True)
            options = ("--name", name, "--api-port", str(PORT), *(["--no-discovery"] if agents else []))
            peers = [f"--peer={each.started['addresses'][0]}" for each in agents.values()]
            agents[name] = agent_process.start(home, *options, *peers, prefix=wifi.prefix(name), ends_with_us=True)
            stack.callback(agent_process.end, agents[name].process)
        resolving = stack.enter_context(avahi(wifi.prefix("phone"), tmp_path / "avahi"))
        wait_for("both are open", PATIENCE_SECONDS, lambda: len(room.open_laptops("anna")) == 2)

        said = room.command("anna", "name", "Team")
        assert (said.splitlines()[0], "can claim" in said, "also answers" in said) == (url, True, False)
        made = json.loads(room.command("ben", "keys", "add", "program", "--json"))
        assert (made["name_url"], "team.local" in made["link"]) == (url, False)
        for name in agents:
            wait_for(f"{name} answers", PATIENCE_SECONDS, lambda at=name: bool(room.ask_once(A, wifi.host(at))))
        for query_id, server in enumerate(("224.0.0.251", "ff02::fb%wlan0"), 2):
            found, missing = (room.ask_once(kind, server, query_id) for kind in (A, AAAA))
            assert found is not None
            assert missing is not None
            assert (found.id, max(each.ttl for each in found.answers()) <= 10) == (query_id, True)
            assert isinstance(found.answers()[0], DNSAddress)
            assert [each.rdtypes for each in missing.answers() if isinstance(each, DNSNsec)] == [[A]]

        command = [*resolving, sys.executable, "-c", PROGRAM, url, made["key"]]
        program = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )

        def served_by() -> str:
            assert program.stdin is not None
            assert program.stdout is not None
            print(file=program.stdin, flush=True)
            return {wifi.host(name): name for name in agents}[program.stdout.readline().strip()]

        agents[lost := served_by()].kill()
        left = served_by()
        assert left != lost

        alias = Alias("rival.local", 80, (wifi.host("phone"),), (wifi.host("phone"),))
        stranger = Responder(Announced("stranger", {}, ""), (), lambda *_: None, alias)
        assert wifi.call("phone", stranger.open) == ""
        stack.callback(stranger.close)
        renamed = room.request(left, f"http://127.0.0.1:{PORT}/name", method="PUT", body={"name": "rival"})
        assert (renamed.status_code, f"({wifi.host('phone')}) already answers" in renamed.text) == (409, True)

        wifi.move_in("newcomer")
        with avahi(wifi.prefix("newcomer"), tmp_path / "other avahi", host_name="team"):
            with wifi.call("phone", room.listen) as asking:  # a multicast reply would make the newcomer rename itself
                asking.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(wifi.host("phone")))
                asking.sendto(query(A, name="team.local."), ("224.0.0.251", 5353))
            again = room.request(left, f"http://127.0.0.1:{PORT}/name", method="PUT", body={"name": "team"}).json()
            assert f"({wifi.host('newcomer')}) also answers team.local" in again["warning"]
            assert "conflict" not in (tmp_path / "other avahi" / "log").read_text(encoding="utf-8")

        assert room.request(left, f"http://127.0.0.1:{PORT}/name", method="PUT", body={"name": "crew"}).is_success
        wait_for("the old name ends", PATIENCE_SECONDS, lambda: not room.ask_once(A, query_id=9))

        with wifi.call("phone", room.listen) as listening:
            agent_process.end(agents[left].process)
            goodbye = DNSAddress("crew.local.", A, 1, 0, socket.inet_aton(wifi.host(left)))
            while not any(each == goodbye and each.ttl == 0 for each in DNSIncoming(listening.recv(9000)).answers()):
                pass
