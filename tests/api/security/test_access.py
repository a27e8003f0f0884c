"""Roles: a wrong credential never gives more than a right one, and a proxy makes nobody the owner."""

from __future__ import annotations

import base64
import json
import re
from functools import partial
from pathlib import Path

import pytest
import trio
from typer.testing import CliRunner

from meshinfer.api.security.access import ACCESS, ApiRole
from meshinfer.api.security.client_keys import ID_DIGITS, hash_of
from meshinfer.api.security.sign_in import SignInCookies
from meshinfer.cli.app import app
from tests.api.api_server import ASK, MODEL, running
from tests.api.security.test_client_keys import OWNER, Keyed, bearer, keyed

PROXY = {"x-forwarded-for": "192.0.2.7"}


def basic(login: str) -> dict[str, str]:
    return {"authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}


def ways(key: str) -> list[dict[str, str]]:
    return [bearer(key), {"x-api-key": key} | bearer("unused"), basic(f"app:{key}"), basic(f"{key}:")]


async def role(node: Keyed, headers: dict[str, str]) -> ApiRole:
    status = (await node.client.get("/keys", headers=headers)).status_code
    return {200: ApiRole.OWNER, 403: ApiRole.GUEST, 401: ApiRole.STRANGER}[status]


@pytest.mark.ci
async def test_the_table_has_every_route_and_holds_behind_a_proxy(tmp_path: Path) -> None:
    async with keyed(tmp_path, api_key="") as node:
        paths = (await node.ask("", "GET", "/openapi.json")).json()["paths"]
        registered = {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods}
        assert registered == {name.replace(":path", "") for name in ACCESS}
        for name, required in ACCESS.items():
            method, path = re.sub(r"{.*?}", "unknown", name).split()
            for own, key, status in ((ApiRole.STRANGER, "", 401), (ApiRole.GUEST, node.ann, 403)):
                if own < required:
                    assert (await node.client.request(method, path, headers=PROXY | bearer(key))).status_code == status


@pytest.mark.parametrize("settings", [{}, {"api_key": ""}, {"api_without_key": True}])
async def test_a_key_counts_the_same_in_every_header(tmp_path: Path, settings: dict[str, object]) -> None:
    async with keyed(tmp_path, **settings) as node:
        await node.ask(OWNER, "DELETE", "/keys/bob")
        wrong = (node.bob, f"{node.ann}x", node.ann[:-1], node.ann[1:], node.ann[4:], node.ann.upper(), f'"{node.ann}"')
        expected = {
            OWNER: ApiRole.OWNER,
            node.ann: ApiRole.GUEST,
            "ollama": ApiRole.OWNER if settings else ApiRole.STRANGER,
        }
        for key, wanted in (expected | dict.fromkeys(wrong, ApiRole.STRANGER)).items():
            assert [await role(node, headers) for headers in ways(key)] == [wanted] * 4, key
        for header in ("authorization", "api-key", "x-goog-api-key"):
            assert await role(node, {header: node.ann}) is ApiRole.STRANGER


async def test_every_sign_of_a_proxy_ends_the_owners_rights(tmp_path: Path) -> None:
    names = ("forwarded", "via", "x-forwarded-proto", "x-real-ip", "cf-connecting-ip", "tailscale-user-login", "host")
    async with keyed(tmp_path, api_key="", allow_hosts=("ada.example", "host.docker.internal")) as node:
        for name in names:
            found = [await role(node, {name: "ada.example"} | bearer(key)) for key in ("", "unused", node.ann)]
            assert found == [ApiRole.STRANGER, ApiRole.STRANGER, ApiRole.GUEST], name
        assert await role(node, {"host": "host.docker.internal:52415"}) is ApiRole.GUEST


@pytest.mark.parametrize("settings", [{"allow_hosts": ("ada.example",)}, {"api_without_key": True}])
async def test_a_proxy_that_needs_no_key_has_guests(tmp_path: Path, settings: dict[str, object]) -> None:
    async with running(tmp_path, **settings) as server:
        post = partial(server.http, "POST", json=ASK, headers={"x-forwarded-host": "ada.example"})
        assert [(await post(path)).status_code for path in ("/v1/chat/completions", "/invitation")] == [200, 403]
        assert server.backend.requests[0].cache_salt


async def test_without_an_owners_key_a_cookie_proves_only_a_clients_key(tmp_path: Path) -> None:
    async with keyed(tmp_path, api_key="") as node:
        anybody = SignInCookies("")
        for key_id in ("", hash_of(node.ann)[:ID_DIGITS]):
            cookie = f"{anybody.cookie_name}={anybody.new_cookie(client_key_id=key_id)}"
            assert await role(node, PROXY | {"cookie": cookie}) is ApiRole.STRANGER
        for body in ({"key": ""}, {"key": f"{node.ann}x"}, {"link": anybody.new_link()}):
            assert (await node.ask("", "POST", "/page/sign-in", body)).status_code == 401
        await node.client.post("/page/sign-in", json={"key": node.ann}, headers=PROXY)
        assert [await role(node, each) for each in (PROXY, {})] == [ApiRole.GUEST] * 2
        await node.server.http("DELETE", "/keys/ann")
        assert [await role(node, each) for each in (PROXY, {})] == [ApiRole.STRANGER] * 2
        await node.client.get("/")  # drops the dead cookie
        assert [await role(node, each) for each in (PROXY, {})] == [ApiRole.STRANGER, ApiRole.OWNER]


async def test_another_website_cannot_use_a_browsers_basic_login(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        for origin, status in (("https://other.example", 403), ("app://obsidian.md", 200), (node.server.url, 200)):
            response = await node.client.get("/keys", headers=basic(f"me:{OWNER}") | {"origin": origin})
            assert response.status_code == status


async def test_a_guest_sees_no_devices_memory_or_load(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        assert (await node.ask(OWNER, "POST", "/instance", {"model_id": MODEL})).status_code == 201
        for key in (OWNER, node.ann):
            streamed = (await node.first_event(key))["changed"]["instances"]
            for text in ((await node.ask(key, "GET", "/instance")).text, json.dumps(streamed)):
                assert MODEL in text
                assert bool(re.search("runs_on|engine|_bytes|sessions", text)) == (key == OWNER)


@pytest.mark.ci
async def test_commands_take_a_key_from_the_address_and_never_print_it(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        await node.ask(OWNER, "POST", "/instance", {"model_id": MODEL})

        async def succeeds(command: str, key: str, suffix: str = "") -> bool:
            address = node.server.url.replace("//", f"//me:{key}@") + suffix
            result = await trio.to_thread.run_sync(CliRunner().invoke, app, [*command.split(), "--api", address])
            assert key not in f"{result.output} {result.exception}"
            return result.exit_code == 0

        for command in ("ps", "list", "connect open-webui", f"chat {MODEL} hello"):
            assert await succeeds(command, node.ann), command
        assert [await succeeds("keys renew bob", key) for key in (OWNER, node.ann)] == [True, False]
        assert not await succeeds("ps", node.ann, "no-port")
