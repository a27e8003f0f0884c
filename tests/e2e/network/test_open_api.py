"""Every route of a real, open agent, as seen from a phone in another network namespace, and through nginx."""

from __future__ import annotations

import re
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from meshinfer.api.security.access import ACCESS, ApiRole
from meshinfer.system.agent_process import RunningAgent, ending, start
from tests.api.security.test_client_keys import OWNER, bearer
from tests.e2e.mesh import wait_until
from tests.tools.real_agents.machines import needs_root
from tests.tools.real_agents.proxied_connections import enter_network

_MISSING = needs_root("ip", "nginx")
pytestmark = [pytest.mark.ci, pytest.mark.root, pytest.mark.skipif(bool(_MISSING), reason=_MISSING)]

STRANGER, GUEST = ApiRole.STRANGER, ApiRole.GUEST
IPV4, IPV6 = "10.79.0.1", "[fd79::1]"
ROUTES = {name: role for name, role in ACCESS.items() if not name.startswith("POST /page/sign-")}
"""Signing in takes its key from the body, and signing out revokes the cookie. Both have their own test."""
PROXIES = {
    8001: "proxy_set_header X-Forwarded-For $remote_addr;",
    8002: "proxy_set_header Host $http_host;",
    8003: "",
}
"""The directives of nginx by port. The laptop's namespace has no other servers."""
HIDDEN_PROXY = 8003


class Host:
    """A network namespace, with a thread that sends requests from there."""

    def __init__(self, namespace: str, stack: ExitStack) -> None:
        _ip("netns", "add", namespace)
        stack.callback(_ip, "netns", "delete", namespace)
        self.namespace, self.prefix = namespace, ("ip", "netns", "exec", namespace)
        self._thread = stack.enter_context(ThreadPoolExecutor(1, "", enter_network, (Path("/run/netns", namespace),)))
        self._client = stack.enter_context(httpx.Client(timeout=60, trust_env=False))

    def ask(self, method: str, url: str, headers: dict[str, str], body: Any = None) -> httpx.Response:
        """Send a request. An event stream is closed after its headers."""

        def send() -> httpx.Response:
            self._client.cookies.clear()
            with self._client.stream(method, url, headers=headers, json=body) as response:
                if not response.headers.get("content-type", "").startswith("text/event-stream"):
                    response.read()
                return response

        return self._thread.submit(send).result()

    def refusals(self, url: str, headers: dict[str, str]) -> dict[str, int]:
        """The status of each route that refuses these headers."""
        found: dict[str, int] = {}
        for name in ROUTES:
            method, path = re.sub(r"{.*?}", "unknown", name).split()
            response = self.ask(method, url + path, headers, {})
            assert response.status_code != 500, (name, response.text)
            if response.status_code in {401, 403}:
                found[name] = response.status_code
        return found


def refused_to(role: ApiRole) -> dict[str, int]:
    return {name: 403 if role is GUEST else 401 for name, required in ROUTES.items() if required > role}


@dataclass
class Room:
    laptop: Host
    phone: Host
    agent: RunningAgent
    key: str = ""

    def url(self, host: str = IPV4) -> str:
        return f"http://{host}:{httpx.URL(self.agent.url).port}"


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@contextmanager
def open_room(directory: Path, *options: str) -> Iterator[Room]:
    """A laptop with an open agent and nginx in front of it, and a phone with a client's key."""
    with ExitStack() as stack:
        tag = uuid.uuid4().hex[:6]
        laptop, phone = (Host(f"mi-{tag}-{name}", stack) for name in ("laptop", "phone"))
        _ip("-n", laptop.namespace, "link", "add", "lan", "type", "veth", "peer", "lan", "netns", phone.namespace)
        for number, host in enumerate((laptop, phone), 1):
            _ip("-n", host.namespace, "address", "add", f"10.79.0.{number}/24", "dev", "lan")
            _ip("-n", host.namespace, "address", "add", f"fd79::{number}/64", "dev", "lan", "nodad")
            for device in ("lan", "lo"):
                _ip("-n", host.namespace, "link", "set", device, "up")
        settings = ("--set", "api_open=true", "--set", "spare_runner=false", *options)
        agent = start(directory / "home", *settings, prefix=laptop.prefix, log_file=directory / "agent.log")
        stack.enter_context(ending(agent.process))
        room = Room(laptop, phone, agent)
        stack.enter_context(_nginx(laptop, directory, room.url("127.0.0.1")))
        # Without an `api_key`, the agent takes OWNER for a placeholder.
        room.key = laptop.ask("POST", f"{room.url('127.0.0.1')}/keys", bearer(OWNER), {"name": "phone"}).json()["key"]
        yield room


@contextmanager
def _nginx(host: Host, directory: Path, upstream: str) -> Iterator[None]:
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    servers = "".join(
        f"server {{ listen {port}; location / {{ proxy_pass {upstream}; {directives} }} }}"
        for port, directives in PROXIES.items()
    )
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; pid pid; error_log stderr; events {} "
        f"http {{ access_log off; {temporary} {servers} }}",
        encoding="utf-8",
    )
    with subprocess.Popen([*host.prefix, "nginx", "-p", directory, "-c", "nginx.conf"]) as nginx:
        try:
            wait_until((directory / "pid").exists, 60, "nginx listens")
            yield
        finally:
            nginx.kill()


@pytest.fixture(scope="module")
def room(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Room]:
    with open_room(tmp_path_factory.mktemp("room")) as opened:
        yield opened


def test_the_table_has_every_route_of_the_agent(room: Room) -> None:
    paths = room.phone.ask("GET", f"{room.url()}/openapi.json", {}).json()["paths"]
    served = {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods}
    assert served == {name.replace(":path", "") for name in ACCESS}


@pytest.mark.parametrize("address", [IPV4, IPV6])
@pytest.mark.parametrize("host", [{}, {"host": "localhost"}, {"host": "other.example"}])
def test_a_phone_has_the_rights_of_its_key_at_any_host(room: Room, address: str, host: dict[str, str]) -> None:
    for key, role in (("", STRANGER), ("unused", STRANGER), (room.key, GUEST)):
        assert room.phone.refusals(room.url(address), host | bearer(key)) == refused_to(role)


def test_a_cookie_and_a_token_have_a_guests_rights(room: Room) -> None:
    page = {"origin": room.url()}
    assert room.phone.ask("POST", f"{room.url()}/page/sign-in", page, {"key": "guess"}).status_code == 401
    signed_in = room.phone.ask("POST", f"{room.url()}/page/sign-in", page, {"key": room.key})
    cookie = {"cookie": signed_in.headers["set-cookie"].partition(";")[0]}
    token = room.phone.ask("POST", f"{room.url()}/page/failover", page | cookie).json()["token"]
    for headers in (page | cookie, {"origin": "http://10.79.0.9:52415"} | bearer(token)):
        assert room.phone.refusals(room.url(), headers) == refused_to(GUEST)
    assert room.phone.refusals(room.url(), cookie | {"origin": f"http://{IPV4}:8080"}) == dict.fromkeys(ROUTES, 403)

    assert room.phone.ask("POST", f"{room.url()}/page/sign-out", page | cookie).is_success
    for headers in (page | cookie, page | bearer(token)):
        assert room.phone.ask("GET", f"{room.url()}/v1/models", headers).status_code == 401


def test_a_foreign_origin_needs_a_key_on_both_machines(room: Room) -> None:
    page = {"origin": "http://other.example"}
    for host, url in ((room.phone, room.url()), (room.laptop, room.url("127.0.0.1"))):
        assert host.refusals(url, page) == dict.fromkeys(ROUTES, 403)
        assert host.refusals(url, page | bearer(room.key)) == refused_to(GUEST)


def test_the_laptop_needs_no_key_at_loopback_only(room: Room) -> None:
    for address in ("127.0.0.1", "[::1]"):
        assert room.laptop.ask("POST", f"{room.url(address)}/invitation", {}).json()["join_code"]
    rebound = {"host": "other.example", "origin": "http://other.example"}
    assert room.laptop.refusals(room.url("127.0.0.1"), rebound) == refused_to(STRANGER)
    assert room.laptop.refusals(room.url(), {}) == refused_to(STRANGER)


@pytest.mark.parametrize("port", sorted(PROXIES.keys() - {HIDDEN_PROXY}))
def test_a_proxy_on_the_laptop_needs_a_key(room: Room, port: int) -> None:
    for key, role in (("", STRANGER), (room.key, GUEST)):
        assert room.phone.refusals(f"http://{IPV4}:{port}", bearer(key)) == refused_to(role)


def test_an_owners_key_binds_local_programs_and_a_hidden_proxy(tmp_path: Path) -> None:
    """The agent names one address, so this also shows that loopback is served beside it."""
    with open_room(tmp_path, "--api-key", OWNER, "--api-host", IPV4) as room:
        assert room.laptop.refusals(room.url("127.0.0.1"), {}) == refused_to(STRANGER)
        for key, role in (("", STRANGER), (room.key, GUEST)):
            assert room.phone.refusals(f"http://{IPV4}:{HIDDEN_PROXY}", bearer(key)) == refused_to(role)
        assert room.phone.ask("GET", f"{room.url()}/keys", bearer(OWNER)).is_success
