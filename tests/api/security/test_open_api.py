"""An open API: only its own machine needs no key. Cookies and failover tokens stand for a client's key, and no more."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from meshinfer.api.app import ApiAddress, listen, make_app, serve
from meshinfer.api.images.urls import fetch
from meshinfer.api.security.access import ApiRole
from meshinfer.api.security.client_keys import ClientKey, new_key
from meshinfer.api.security.page_tokens import _TOKEN_SECONDS, FailoverTokens
from meshinfer.api.security.sign_in import SignInCookies
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId
from meshinfer.config import Settings
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.system.network.peer_account import PeerAccount
from meshinfer.system.privacy import exposure
from meshinfer.transport.libp2p.connections import listening_on, open_listeners
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.mesh_name import MeshName
from tests.api.security.test_client_keys import OWNER, bearer, keyed
from tests.tools.backend import FakeBackend

STRANGER, GUEST = ApiRole.STRANGER, ApiRole.GUEST
PHONE, LOOPBACK = "192.0.2.7", "127.0.0.1"
LAPTOP, NAME = "laptop:52415", "team.local:52415"
KEY, RECORD = new_key("phone")


class Member(FakeBackend):
    code: str | None = "visor-bagel-tulip-mango-cedar-otter"

    def join_code(self) -> str | None:
        return self.code


class Node:
    """A node's app, which takes requests from any address without a socket."""

    def __init__(self, home: Path, **settings: Any) -> None:
        home.mkdir(exist_ok=True)
        self.backend = Member(home)
        self.app = make_app(self.backend, Settings(home=home, **{"api_open": True, **settings}))

    async def ask(
        self, route: str, headers: dict[str, str], body: Any = None, peer: str = PHONE, host: str = LAPTOP
    ) -> httpx.Response:
        method, path = route.split()

        async def app(scope: Any, receive: Any, send: Any) -> None:
            await self.app({**scope, "state": {"peer_account": PeerAccount("1000", is_own=True)}}, receive, send)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(peer, 1))) as client:
            return await client.request(method, f"http://{host}{path}", headers=headers, json=body)

    async def role(self, headers: dict[str, str], peer: str = PHONE, host: str = LAPTOP) -> ApiRole:
        for role, route in ((ApiRole.OWNER, "GET /keys"), (GUEST, "GET /v1/models")):
            if (await self.ask(route, headers, peer=peer, host=host)).is_success:
                return role
        return STRANGER

    async def sign_in(self, host: str = LAPTOP, key: str = KEY) -> dict[str, str]:
        origin = {"origin": f"http://{host}"}
        response = await self.ask("POST /page/sign-in", origin, {"key": key}, host=host)
        return origin | {"cookie": response.headers["set-cookie"].partition(";")[0]}

    async def token(self, headers: dict[str, str]) -> dict[str, str]:
        return bearer((await self.ask("POST /page/failover", headers)).json()["token"])


async def member(home: Path, **settings: Any) -> Node:
    node = Node(home, **settings)
    await node.backend.registry.put([RECORD, MeshName("team.local", "http", 52415).record])
    return node


@pytest.mark.ci
@pytest.mark.parametrize("settings", [{}, {"api_host": "0.0.0.0"}, {"api_host": "::", "api_without_key": True}])
async def test_only_this_machine_needs_no_key(tmp_path: Path, settings: dict[str, Any]) -> None:
    node = await member(tmp_path, **settings)
    for peer in (LOOPBACK, "::1", "::ffff:127.0.0.1", PHONE, f"::ffff:{PHONE}", "fe80::1%2", ""):
        for host in ("localhost:52415", "[::1]", LAPTOP, NAME, "rebound.localhost"):
            is_local = peer.endswith((LOOPBACK, "::1")) and host.startswith(("localhost", "["))
            found = [await node.role(each, peer, host) for each in ({}, bearer("unused"), bearer(KEY))]
            assert found == [ApiRole.OWNER if is_local else STRANGER] * 2 + [GUEST], (peer, host)
    assert await node.role({"origin": "http://other.example"}, LOOPBACK, "localhost") is STRANGER
    assert await node.role({"x-forwarded-for": PHONE}, LOOPBACK, "localhost") < ApiRole.OWNER
    assert await node.role({"x-forwarded-for": LOOPBACK}, PHONE, "localhost") is STRANGER


async def test_an_allowed_host_admits_no_other_machine(tmp_path: Path) -> None:
    node = Node(tmp_path, allow_hosts=("host.docker.internal", "laptop"))
    for host in ("host.docker.internal", LAPTOP):
        assert [await node.role({}, peer, host) for peer in (LOOPBACK, PHONE)] == [GUEST, STRANGER]


async def test_an_owners_key_still_binds_local_programs(tmp_path: Path) -> None:
    node = await member(tmp_path, api_key=OWNER)
    assert await node.role({}, LOOPBACK, "localhost") is STRANGER
    assert [await node.role(each) for each in (bearer(OWNER), await node.sign_in(key=OWNER))] == [ApiRole.OWNER] * 2


@pytest.mark.parametrize("peer", [PHONE, "127.0.1.1"])
async def test_a_guest_gets_the_sign_in_form_at_any_name(tmp_path: Path, peer: str) -> None:
    node = await member(tmp_path)
    for host in (LAPTOP, NAME):
        ask = partial(node.ask, headers={"accept": "text/html"}, peer=peer, host=host)
        found = [(await ask(route)).status_code for route in ("GET /", "GET /page/main.js", "GET /models")]
        assert found == [200, 200, 401]
        cookie = await node.sign_in(host)
        assert await node.role(cookie, peer, host) is GUEST
        for path in ("/page/failover", "/page//failover/"):
            foreign = cookie | {"origin": "http://laptop:8080", "x-forwarded-host": "laptop:8080"}
            assert (await ask(f"POST {path}", headers=foreign)).status_code == 403


async def test_a_cookie_outlives_a_restart_and_a_keys_hash_forges_none(tmp_path: Path) -> None:
    cookie = await (await member(tmp_path)).sign_in()
    restarted, other = await member(tmp_path), await member(tmp_path / "other")
    assert [await each.role(cookie) for each in (restarted, other)] == [GUEST, STRANGER]
    with (secret := tmp_path / "cookie-secret").open("rb") as file:
        assert not exposure(secret, file.fileno())
    anybody = SignInCookies("")
    forged = anybody.new_cookie("laptop", RECORD.key, client_key_id=ClientKey.of(RECORD).key_id)
    for name in (anybody.cookie_name, cookie["cookie"].partition("=")[0]):
        assert await restarted.role({"cookie": f"{name}={forged}"}) is STRANGER
    secret.write_bytes(b"")
    assert await (await member(tmp_path)).role(cookie) is STRANGER


async def test_a_cookie_for_the_meshs_name_holds_at_every_current_member(tmp_path: Path) -> None:
    first, second = await member(tmp_path / "first"), await member(tmp_path / "second", api_key=OWNER)
    cookie = await first.sign_in(NAME)
    assert [await second.role(cookie, host=host) for host in (NAME, LAPTOP)] == [GUEST, STRANGER]
    by_mesh_key = SignInCookies(MeshKey.open_mesh().mac(b"browser cookies").hex())
    second.backend.code = None
    owners = {"cookie": f"{by_mesh_key.cookie_name}={by_mesh_key.new_cookie('team.local')}"}
    assert [await second.role(each, host=NAME) for each in (cookie, owners)] == [STRANGER] * 2


async def test_the_owners_key_is_refused_at_the_meshs_name(tmp_path: Path) -> None:
    node = await member(tmp_path, api_key=OWNER)
    for host in (NAME, "Team.local.:52415"):
        assert await node.role(bearer(OWNER), host=host) is STRANGER
        for body in ({"key": OWNER}, {"link": SignInCookies(OWNER).new_link()}):
            assert (await node.ask("POST /page/sign-in", {}, body, host=host)).status_code == 403


async def test_a_token_is_its_clients_key_at_another_member(tmp_path: Path) -> None:
    first, second = await member(tmp_path / "first"), await member(tmp_path / "second", api_key=OWNER)
    token = await first.token(await first.sign_in())
    assert await second.role(token) is GUEST
    assert await first.role(await second.token(token), LOOPBACK, "localhost") is GUEST
    assert await second.token(bearer(OWNER)) == {}
    second.backend.code = None  # as after the removal of a laptop, the mesh key differs
    await first.backend.registry.put([replace(RECORD, label="")])
    assert [await second.role(token), await first.role(token, LOOPBACK, "localhost")] == [STRANGER] * 2


async def test_a_token_expires_and_cannot_be_changed() -> None:
    registry, (_, other) = ModelRegistry(), new_key("other")
    await registry.put([RECORD, other])

    def at(seconds: float) -> Callable[[str], str]:
        tokens = FailoverTokens(registry, MeshKey.open_mesh, lambda: seconds)
        return lambda token: sign_in.key_id if (sign_in := tokens.sign_in_of(token)) else ""

    key_id, made = ClientKey.of(RECORD).key_id, 1_000_000
    token = FailoverTokens(registry, MeshKey.open_mesh, lambda: made).new_token(key_id) or ""
    assert [at(made + later)(token) for later in (-86400, 2 * 86400, _TOKEN_SECONDS)] == [key_id, key_id, ""]
    later, others = token.replace(f".{made + _TOKEN_SECONDS}.", ".9999999."), ClientKey.of(other).key_id
    assert not any(map(at(made), (later, token.replace(key_id, others), token[:-1], f"{token}ü", "")))


async def test_a_page_of_another_laptop_reads_responses_to_its_token(tmp_path: Path) -> None:
    node, page = await member(tmp_path), {"origin": "http://192.0.2.1:52415"}
    wanted = {"access-control-request-method": "DELETE", "access-control-request-headers": "authorization"}
    found = [await node.ask("OPTIONS /page/failover", page | wanted)]
    credentials = (await node.token(bearer(KEY)), bearer("mi-page.expired"), {})
    found += [await node.ask("POST /page/failover", page | each) for each in credentials]
    assert [each.status_code for each in found] == [204, 200, 401, 403]
    assert ["x-request-id" in each.headers.get("access-control-expose-headers", "") for each in found] == [1, 1, 1, 0]


async def test_failover_lists_only_open_laptops(tmp_path: Path) -> None:
    node = await member(tmp_path)
    changes: dict[str, Any] = {"open": {}, "closed": {"api_url": ""}}
    for name, change in (changes | {"leaving": {"leaving": True}, node.backend.node_id: {}}).items():
        card = {"name": name, "api_url": f"http://{name}:1", "leaving": False}
        node.backend.set_card(NodeId(name), **card | change)
    answer = (await node.ask("POST /page/failover", bearer(KEY))).json()
    assert answer["others"] == [{"node_id": "open", "name": "open", "url": "http://open:1"}]
    node.backend.set_card(node.backend.node_id, leaving=True)
    assert (await node.ask("POST /page/failover", bearer(KEY))).status_code == 503


async def test_only_a_page_that_may_get_a_clients_key_may_call_other_laptops(tmp_path: Path) -> None:
    node = Node(tmp_path)

    async def sources(peer: str) -> set[str]:
        page = await node.ask("GET /", {"accept": "text/html"}, peer=peer, host="localhost")
        return set(re.findall(r"connect-src ([^;]+)", page.headers["content-security-policy"])[0].split())

    assert await sources(LOOPBACK) == {"'self'"}
    assert (guests := await sources(PHONE)) > {"'self'", "*:*/v1/", "*:*/events", "*:*/page/"}
    assert not guests & {"*:*/", "*:*/keys", "*:*/invitation"}
    await node.backend.registry.put([RECORD])
    assert await sources(LOOPBACK) == guests


async def test_a_guests_image_url_does_not_reach_the_api_as_its_owner(tmp_path: Path) -> None:
    async with keyed(tmp_path, api_key="", fetch_image_urls=True) as node:
        with pytest.raises(BadInput, match="status 401"):
            await fetch(f"{node.server.url}/keys", 1024)


@pytest.mark.parametrize("settings", [{"api_open": True}, {"api_host": "::", "api_key": OWNER}])
async def test_all_addresses_include_ipv4(tmp_path: Path, settings: dict[str, Any]) -> None:
    chosen = Settings(home=tmp_path, api_port=0, **settings)
    async with trio.open_nursery() as nursery, httpx.AsyncClient(trust_env=False) as client:
        address: ApiAddress = await nursery.start(serve, make_app(FakeBackend(tmp_path), chosen), listen(chosen))
        assert (await client.get(f"{address.local_url}/keys", headers=bearer(chosen.api_key))).is_success
        nursery.cancel_scope.cancel()


async def test_the_mesh_on_all_addresses_includes_ipv4() -> None:
    listeners = await open_listeners("::", 0)
    hosts, _ = listening_on(listeners)
    for each in listeners:
        await each.aclose()
    assert "0.0.0.0" in hosts
