"""Arguments stream, and a broken call is never complete: over HTTP, with the official clients."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import DeadlineExceeded
from tests.api.api_server import running
from tests.api.call_clients import ARGUMENTS, CALL, PROTOCOLS, Seen, ask
from tests.tools.backend import FakeBackend, Script

pytestmark = pytest.mark.parametrize("protocol", PROTOCOLS)

TWO_CALLS = f"I write.\n{CALL}\n{CALL}"
IN_SECOND_CALL = len(TWO_CALLS) - 50
"""In tokens, of which each character is one."""


def _server(directory: Path, script: Script) -> Any:
    return running(directory, backend=FakeBackend(directory, script=script), context_tokens=2048)


@pytest.mark.ci
async def test_deltas_add_up_to_the_calls(tmp_path: Path, protocol: str):
    async with _server(tmp_path, Script(TWO_CALLS)) as server:
        streamed, whole = await ask(server, protocol), await ask(server, protocol, stream=False)
    assert streamed == whole == Seen("I write.", [ARGUMENTS] * 2, "complete")
    assert len(streamed.deltas) > 50
    text = "".join(streamed.deltas)
    first = text[: len(text) // 2]
    assert text == first * 2
    assert ({"input": first} if protocol == "custom" else json.loads(first)) == ARGUMENTS


@pytest.mark.ci
@pytest.mark.parametrize(
    ("answer", "tokens"),
    [
        pytest.param(TWO_CALLS, IN_SECOND_CALL, id="limit"),
        pytest.param(TWO_CALLS[:IN_SECOND_CALL], 900, id="early end"),
        pytest.param(TWO_CALLS.removesuffix("}}\n</tool_call>") + f" ?]\n</tool_call>Now.{CALL}", 900, id="malformed"),
    ],
)
async def test_a_broken_call_is_incomplete_and_may_be_resent(tmp_path: Path, protocol: str, answer: str, tokens: int):
    async with _server(tmp_path, Script(answer)) as server:
        streamed = await ask(server, protocol, tokens=tokens)
        end = "failed" if protocol in ("responses", "custom") and tokens > len(answer) else "cut"
        assert streamed == Seen("I write.", [ARGUMENTS], end)
        server.backend.script = Script(CALL)
        assert await ask(server, protocol, history=streamed.history) == Seen("", [ARGUMENTS], "complete")


async def test_without_a_stream_a_broken_call_stays_text(tmp_path: Path, protocol: str):
    async with _server(tmp_path, Script(CALL[:-50])) as server:
        seen = await ask(server, protocol, stream=False)
    assert (seen.text, seen.calls) == (CALL[:-50], [])


async def test_a_name_alone_is_not_a_call_without_arguments(tmp_path: Path, protocol: str):
    async with _server(tmp_path, Script(CALL)) as server:
        seen = await ask(server, protocol, tokens=CALL.index('{"input"'))
    assert (seen.calls, seen.end) == ([], "cut")


async def test_a_failure_leaves_the_open_call_incomplete(tmp_path: Path, protocol: str):
    async with _server(tmp_path, Script(TWO_CALLS, DeadlineExceeded("no progress"), IN_SECOND_CALL)) as server:
        seen = await ask(server, protocol)
    assert seen == Seen("I write.", [ARGUMENTS], "failed")
    assert "".join(seen.deltas).count("print") > ARGUMENTS["input"].count("print")
