"""`api.security.auth`: which requests the API accepts."""

from __future__ import annotations

from typing import Any

import pytest
from starlette.datastructures import Headers

from meshinfer.api.security.auth import Guard, is_loopback
from meshinfer.api.security.cors import parse_origin
from meshinfer.base.errors import BadInput
from meshinfer.config import Settings


async def _app(scope: Any, receive: Any, send: Any) -> None: ...


def _code(headers: dict[str, str], path: str = "/v1/models", **settings: Any) -> str:
    guard = Guard(_app, Settings(**settings), lambda: "id")
    objection = guard.objection(Headers(headers), path)
    return objection.code if objection else "open"


@pytest.mark.parametrize("host", ["127.0.0.1:52415", "localhost", "LOCALHOST:1", "[::1]:52415", "127.0.0.2"])
def test_loopback_accepts_names_of_this_machine(host: str):
    assert _code({"host": host}) == "open"


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:52415", "192.168.1.5", "", "[::1", "localhost.evil.example"]
)
def test_loopback_refuses_other_host_names(host: str):
    assert _code({"host": host}) == "forbidden"


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://localhost:1", "http://[::1"])
def test_web_pages_of_other_origins_are_refused(origin: str):
    assert _code({"host": "localhost:52415", "origin": origin}) == "forbidden"


def test_own_web_page_is_accepted():
    assert _code({"host": "localhost:52415", "origin": "http://localhost:52415"}) == "open"


ALLOWED = {"allow_origins": ("app://obsidian.md", "http://localhost:3000/"), "allow_hosts": ("host.docker.internal",)}


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"origin": "app://obsidian.md"}, "open"),
        ({"origin": "http://localhost:3000"}, "open"),
        ({"origin": "http://localhost:3001"}, "forbidden"),
        ({"origin": "app://obsidian.md.evil.example"}, "forbidden"),
        ({"host": "host.docker.internal:52415"}, "open"),
        ({"host": "evil.example"}, "forbidden"),
    ],
)
def test_apps_and_containers_get_in_by_name(headers: dict[str, str], code: str):
    assert _code({"host": "localhost", **headers}, **ALLOWED) == code


@pytest.mark.parametrize(
    ("headers", "option"),
    [
        ({"host": "localhost", "origin": "tauri://localhost"}, "--allow-origin tauri://localhost"),
        ({"host": "host.docker.internal:52415"}, "--allow-host host.docker.internal"),
    ],
)
def test_refusal_names_the_option_that_lets_this_caller_in(headers: dict[str, str], option: str):
    assert option in str(Guard(_app, Settings(), lambda: "id").objection(Headers(headers), "/"))


@pytest.mark.parametrize("origin", ["null", "http://a.example;reboot", "app://$(reboot)"])
def test_refusal_repeats_no_origin_that_is_unsafe_to_copy(origin: str):
    objection = Guard(_app, Settings(), lambda: "id").objection(Headers({"host": "::1", "origin": origin}), "/")
    assert "--allow-origin" not in str(objection)


@pytest.mark.parametrize("origin", ["*", "null", "obsidian", "http://localhost:3000/page", "http://*.example"])
def test_an_allowed_origin_names_one_app(origin: str):
    with pytest.raises(BadInput, match="allowed origin"):
        Guard(_app, Settings(allow_origins=(origin,)), lambda: "id")


def test_default_port_of_an_allowed_origin_is_dropped_as_in_browsers():
    assert parse_origin("HTTPS://Chat.example:443/") == "https://chat.example"


LAN = {"api_host": "192.0.2.7", "api_key": "s3cret"}


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({}, "invalid_api_key"),
        ({"authorization": "Bearer s3cret"}, "open"),
        ({"authorization": "bearer  s3cret "}, "open"),
        ({"x-api-key": "s3cret"}, "open"),
        ({"x-api-key": "s3cret", "authorization": "Bearer unused"}, "open"),
        ({"authorization": "Bearer s3cre"}, "invalid_api_key"),
        ({"authorization": "Basic s3cret"}, "invalid_api_key"),
        ({"x-api-key": "\xff"}, "invalid_api_key"),
        ({"authorization": "Bearer "}, "invalid_api_key"),
    ],
)
def test_other_addresses_require_the_key(headers: dict[str, str], code: str):
    assert _code({"host": "192.0.2.7", **headers}, **LAN) == code


def test_health_checks_need_no_key():
    assert _code({"host": "192.0.2.7"}, "/healthz", **LAN) == "open"


def test_api_without_key_accepts_everyone():
    assert _code({"host": "box"}, api_host="0.0.0.0", api_without_key=True) == "open"


@pytest.mark.parametrize(("headers", "code"), [({}, "invalid_api_key"), ({"x-api-key": "s3cret"}, "open")])
def test_configured_key_is_required_on_loopback_too(headers: dict[str, str], code: str):
    assert _code({"host": "localhost", **headers}, api_key="s3cret") == code


def test_other_address_without_a_key_is_refused():
    with pytest.raises(BadInput, match="no key"):
        Guard(_app, Settings(api_host="0.0.0.0"), lambda: "id")


@pytest.mark.parametrize(("host", "loopback"), [("127.9.9.9", True), ("::1", True), ("0.0.0.0", False), ("a", False)])
def test_is_loopback(host: str, loopback: bool):
    assert is_loopback(host) == loopback
