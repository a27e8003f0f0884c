"""Clients mark how urgent a request is, and a guest only within limits."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from meshinfer.api.parameters.priority import _FLEX, _INTERACTIVE, priority_of
from meshinfer.base.polling import wait_until
from meshinfer.wire.records import BATCH_PRIORITY
from tests.api.api_server import ASK, MODEL, running
from tests.tools.backend import Script

CHAT = "/v1/chat/completions"


@pytest.mark.parametrize(
    ("body", "of_owner", "of_guest"),
    [
        ({"service_tier": "auto", "priority": "high"}, 0, 0),
        ({"service_tier": ["flex"], "priority": True}, 0, 0),
        ({"service_tier": "flex", "priority": 0}, _FLEX, _FLEX),
        ({"service_tier": "priority"}, _INTERACTIVE, _INTERACTIVE),
        ({"service_tier": "flex", "priority": -5.0}, -5, -5),
        ({"priority": -1000}, -1000, _INTERACTIVE),
        ({"priority": 10**30}, BATCH_PRIORITY - 1, BATCH_PRIORITY - 1),
    ],
)
def test_the_priority_of_a_request(body: dict[str, Any], of_owner: int, of_guest: int):
    assert [priority_of(body, is_guest=is_guest) for is_guest in (False, True)] == [of_owner, of_guest]


async def test_every_protocol_passes_the_priority_on(tmp_path: Path):
    bodies = {
        CHAT: ASK,
        "/v1/completions": {"prompt": "a"},
        "/v1/messages": {**ASK, "max_tokens": 4},
        "/api/chat": ASK,
        "/v1/responses": {"input": "a"},
    }
    async with running(tmp_path) as server:
        for path, body in bodies.items():
            for fields in ({"priority": _FLEX}, {"service_tier": "flex"}):
                response = await server.http("POST", path, json={"model": MODEL, **body, **fields})
                assert (response.status_code, server.backend.requests.pop().priority) == (200, _FLEX), path
        assert response.json()["service_tier"] == "flex"


async def test_a_key_marks_only_a_few_requests_and_a_full_queue_admits_them(tmp_path: Path):
    async with running(tmp_path, request_queue_limit=8) as server, trio.open_nursery() as nursery:
        key = (await server.http("POST", "/keys", json={"name": "guest"})).json()["key"]
        server.backend.script = Script(load=(load := trio.Event()))

        async def ask(tier: str, headers: dict[str, str]) -> None:
            count = len(server.backend.requests)
            nursery.start_soon(lambda: server.http("POST", CHAT, json={**ASK, "service_tier": tier}, headers=headers))
            await wait_until(lambda: len(server.backend.requests) > count, 0.005)

        for _ in range(8):
            await ask("flex", {})
        assert (await server.http("POST", CHAT, json={**ASK, "service_tier": "flex"})).status_code == 429
        for _ in range(3):
            await ask("priority", {"authorization": f"Bearer {key}"})
        assert [each.priority for each in server.backend.requests[8:]] == [_INTERACTIVE, _INTERACTIVE, 0]
        load.set()
