"""What takes long by the size of a request or of the mesh is computed in a thread, or refused before it costs anything."""

from __future__ import annotations

import json
import threading
from typing import Any

import pytest
from pydantic_core import from_json
from starlette.requests import Request
from starlette.types import Message

from meshinfer.api.http import body
from meshinfer.api.http.response import json_made_in_thread


def _request(content: bytes) -> Request:
    messages: list[Message] = [{"type": "http.request", "body": content, "more_body": False}]

    async def receive() -> Message:
        return messages.pop()

    return Request({"type": "http", "method": "POST", "headers": []}, receive)


@pytest.mark.parametrize(
    ("value", "is_beside"),
    [
        ({"a": "x" * 900_000}, False),
        ({"a": "x" * 1_100_000}, True),
        ({"a": [0] * 50_000}, True),
        ({"a": [[]] * 25_000}, True),
    ],
    ids=["a text", "a long text", "many values", "many lists"],
)
async def test_large_bodies_are_parsed_in_a_thread(monkeypatch: pytest.MonkeyPatch, value: Any, is_beside: bool):
    threads: list[int] = []

    def parse(data: bytes) -> Any:
        threads.append(threading.get_ident())
        return from_json(data)

    monkeypatch.setattr(body, "parse_in_steps", parse)
    assert await body.read_json_object(_request(json.dumps(value).encode()), 10**7) == value
    assert len(threads) == is_beside
    assert threading.get_ident() not in threads


async def test_a_body_from_a_file_of_windows_is_read():
    assert await body.read_json_object(_request(b"\xef\xbb\xbf{}\r\n"), 100) == {}


async def test_large_answers_are_made_in_a_thread():
    response = await json_made_in_thread(lambda: {"thread": threading.get_ident()}, 201)
    assert response.status_code == 201
    assert json.loads(response.body)["thread"] != threading.get_ident()
