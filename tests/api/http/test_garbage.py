"""A request's values are freed when it ends. A garbage collection of several large ones would stop the agent for 0.1 s."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio.testing

from tests.api.api_server import running

MARK = "mark of this test"
TOOL = {"type": "function", "function": {"name": "f", "parameters": {"type": "object", "required": [MARK]}}}


def marked_lists() -> set[int]:
    return {
        id(each)
        for each in gc.get_objects(0)
        if type(each) is list and each and type(each[0]) is str and each[0] == MARK
    }


@pytest.mark.parametrize(
    "fields",
    [
        {"stop": [MARK] * 1000},
        {"tools": [TOOL], "model": "no/model"},
        {"tools": [TOOL], "messages": [{"role": "user", "content": "x " * 50_000}]},
    ],
    ids=["invalid", "unknown model", "too long"],
)
async def test_a_refused_request_leaves_no_garbage(tmp_path: Path, fields: dict[str, Any]):
    body = {"model": "fake/tiny", "messages": [{"role": "user", "content": "hello"}], **fields}
    async with (
        running(tmp_path) as server,
        httpx.AsyncClient(base_url=server.url, trust_env=False, timeout=60) as client,
    ):
        gc.disable()
        try:
            before = marked_lists()
            assert (await client.post("/v1/chat/completions", json=body)).is_client_error
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert marked_lists() <= before
        finally:
            gc.enable()
