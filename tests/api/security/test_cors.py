"""CORS and proxies: apps with the key and those that the operator allowed read responses, and no other page does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.api.api_server import ASK, running

CHAT, APP = "/v1/chat/completions", "app://obsidian.md"
PREFLIGHT = {
    "access-control-request-method": "POST",
    "access-control-request-headers": "authorization,content-type",
    "access-control-request-private-network": "true",
}


async def test_allowed_app_may_ask_and_read_the_answer(tmp_path: Path):
    async with running(tmp_path, allow_origins=(APP,), api_key="secret") as server:
        asked = await server.http("OPTIONS", CHAT, headers={"origin": APP, **PREFLIGHT})
        answer = await server.http("POST", CHAT, json=ASK, headers={"origin": APP, "x-api-key": "secret"})
        refused = await server.http("POST", CHAT, json=ASK, headers={"origin": APP})
    assert asked.status_code == 204
    assert asked.headers["access-control-allow-headers"] == "authorization,content-type"
    assert "POST" in asked.headers["access-control-allow-methods"]
    assert asked.headers["access-control-allow-private-network"] == "true"
    assert [response.status_code for response in (answer, refused)] == [200, 401]
    for response in (asked, answer, refused):
        assert response.headers["access-control-allow-origin"] == APP


@pytest.mark.parametrize("origin", ["https://page.example", "null", "http://localhost:1"])
async def test_other_pages_stay_out(tmp_path: Path, origin: str):
    async with running(tmp_path, allow_origins=(APP,)) as server:
        asked = await server.http("OPTIONS", CHAT, headers={"origin": origin, **PREFLIGHT})
        answer = await server.http("POST", CHAT, json=ASK, headers={"origin": origin})
        assert not server.backend.requests
    for response in (asked, answer):
        assert response.status_code == 403
        assert not any(name.startswith("access-control") for name in response.headers)


@pytest.mark.parametrize("settings", [{}, {"api_without_key": True}])
async def test_the_key_in_a_header_is_enough_for_any_app(tmp_path: Path, settings: dict[str, Any]):
    app = {"origin": APP, "host": "host.docker.internal:52415"}
    async with running(tmp_path, api_key="secret", **settings) as server:
        asked = await server.http("OPTIONS", CHAT, headers=app | PREFLIGHT)
        answer = await server.http("POST", CHAT, json=ASK, headers=app | {"authorization": "Bearer secret"})
        wrong = await server.http("POST", CHAT, json=ASK, headers=app | {"authorization": "Bearer typo"})
        without = await server.http("POST", CHAT, json=ASK, headers=app)
    assert [one.status_code for one in (asked, answer, wrong, without)] == [204, 200, 403 if settings else 401, 403]
    assert [one.headers.get("access-control-allow-origin") for one in (asked, answer, without)] == [APP, APP, None]
    assert not any("access-control-allow-credentials" in one.headers for one in (asked, answer, wrong))


PUBLIC = "https://mesh.example"
PROXIES = {
    "keeps Host": {"host": "mesh.example", "x-forwarded-proto": "https"},
    "X-Forwarded-Host": {"x-forwarded-host": "mesh.example:443, inner", "x-forwarded-proto": "https, http"},
    "Forwarded": {"forwarded": 'for=192.0.2.1;Host="mesh.example";proto=https, for=192.0.2.2;proto=http'},
    "adds nothing": {"sec-fetch-site": "same-origin"},
}


async def _sign_in(server: Any, headers: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """The Cookie header of a browser that has signed in, and the attributes of the cookie."""
    response = await server.http("POST", "/page/sign-in", json={"key": "secret"}, headers=headers)
    cookie, *attributes = response.headers["set-cookie"].split("; ")
    return {"cookie": f'theme={{"dark": true}}; {cookie}'}, attributes


@pytest.mark.parametrize("proxy", PROXIES.values(), ids=PROXIES)
async def test_the_page_works_behind_an_https_proxy(tmp_path: Path, proxy: dict[str, str]):
    page = proxy | {"origin": PUBLIC}
    async with running(tmp_path, api_key="secret") as server:
        assert (await server.http("GET", "/", headers=proxy)).status_code == 200
        assert (await server.http("GET", "/state", headers=proxy)).status_code == 401  # the page shows its form
        cookie, attributes = await _sign_in(server, page)
        assert {"Secure", "HttpOnly", "SameSite=strict"} <= set(attributes)
        assert (await server.http("GET", "/state", headers=proxy | cookie)).status_code == 200
        assert (await server.http("POST", CHAT, json=ASK, headers=page | cookie)).status_code == 200
        other = proxy | cookie | {"origin": "https://other.mesh.example"}
        assert (await server.http("POST", CHAT, json=ASK, headers=other)).status_code == 403


async def test_the_cookie_is_not_enough_at_another_address(tmp_path: Path):
    async with running(tmp_path, api_key="secret") as server:
        cookie, attributes = await _sign_in(server, {"origin": server.url})
        assert "Secure" not in attributes
        assert (await server.http("GET", "/state", headers=cookie)).status_code == 200
        for proxy in PROXIES.values():
            refused = await server.http("GET", "/state", headers=cookie | proxy | {"origin": PUBLIC})
            assert refused.status_code == 403
            assert "access-control-allow-origin" not in refused.headers
        foreign = await server.http("POST", "/page/sign-in", json={"key": "secret"}, headers={"origin": PUBLIC})
        assert foreign.status_code == 403


@pytest.mark.parametrize(("allowed", "statuses"), [((), [403] * 4), (("mesh.example",), [200, 200, 200, 403])])
async def test_without_a_key_a_proxy_has_to_be_named(tmp_path: Path, allowed: tuple[str, ...], statuses: list[int]):
    async with running(tmp_path, allow_hosts=allowed) as server:
        found = [await server.http("GET", "/models", headers=proxy | {"origin": PUBLIC}) for proxy in PROXIES.values()]
    assert [response.status_code for response in found] == statuses
