"""Deltas of tool calls on their way to a protocol: their order, broken calls, and the input of custom tools."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from meshinfer.api.dialect import Dialect, RequestFacts, TextPiece, Usage, until_broken_call
from meshinfer.api.inference import ADAPTERS
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.api.openai.responses.tools import OpenCall, offered_tools
from meshinfer.text.completion import TextDelta
from meshinfer.text.tool_calls.parser import CallDelta, ToolCall
from tests.api.api_server import ASK, MODEL

NO_MODEL: Any = None
CUSTOM = offered_tools({"type": "custom", "name": "patch"}, "tools.0")
WHOLE = CallDelta("add", "{}", "complete")


def _calls(*calls: CallDelta) -> TextDelta:
    return TextDelta("", call_deltas=calls)


def _dialect(path: str) -> Dialect:
    facts = RequestFacts("0" * 32, 0)
    if path == "/v1/responses":
        return ResponsesApi().adapt({"model": MODEL, "input": "hello"}, facts)[1]
    return ADAPTERS[path]({**ASK, "max_tokens": 9}, facts)[1]


def test_nothing_follows_a_broken_call():
    end = CallDelta(end="broken")
    delta = TextDelta("later", tool_calls=(ToolCall("add", "{}"),), call_deltas=(end, WHOLE))
    assert until_broken_call(delta) == (_calls(end), True)


def test_what_precedes_a_broken_call_stays():
    deltas, calls = (WHOLE, CallDelta("add", "{", "broken"), WHOLE), (ToolCall("add", "{}"),) * 2
    sent, _ = until_broken_call(TextDelta("before", tool_calls=calls, call_deltas=deltas))
    assert sent == TextDelta("before", tool_calls=calls[:1], call_deltas=deltas[:2])


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/responses", "/v1/messages"])
def test_text_stands_between_the_open_call_and_the_next(path: str):
    dialect = _dialect(path)
    dialect.piece(TextPiece(0, _calls(CallDelta("add", '{"a": "'))), NO_MODEL)
    delta = TextDelta("TWO", call_deltas=(CallDelta("", 'ONE"}', "complete"), CallDelta("THREE", "{")))
    sent = dialect.piece(TextPiece(0, delta), NO_MODEL)
    assert sent.rindex(b"ONE") < sent.index(b"TWO") <= sent.rindex(b"TWO") < sent.index(b"THREE")


@pytest.mark.parametrize(("system", "is_stopped"), [("x-anthropic-billing-header: a", True), ("Be brief.", False)])
def test_only_claude_code_gets_the_end_of_a_broken_call(system: str, is_stopped: bool):
    dialect = ADAPTERS["/v1/messages"]({**ASK, "max_tokens": 9, "system": system}, RequestFacts("0" * 32, 0))[1]
    sent = dialect.piece(TextPiece(0, _calls(CallDelta("add", "{", "broken"))), NO_MODEL)
    assert (b"content_block_stop" in sent) == is_stopped


def test_a_heartbeat_of_responses_has_the_output_so_far():
    dialect = _dialect("/v1/responses")
    dialect.begin(Usage(0, 0))

    def output_after(delta: TextDelta) -> Any:
        dialect.piece(TextPiece(0, delta), NO_MODEL)
        return json.loads(dialect.sign_of_life(None).partition(b"data: ")[2])["response"]["output"]

    assert output_after(TextDelta("I add."))[0]["content"][0]["text"] == "I add."
    message, call = output_after(_calls(CallDelta("add", '{"a"')))
    assert (message["status"], call["status"], call["arguments"]) == ("completed", "in_progress", '{"a"')


def test_custom_input_is_decoded_at_any_boundary():
    rng = random.Random(1)
    for _ in range(300):
        text = "".join(rng.choices('au"\\/\n\x01é😀 }', k=rng.randrange(100)))
        rest = json.dumps({"input": text, "other": "x" * 80}, ensure_ascii=rng.random() < 0.5)[:-1]
        call, sent = OpenCall("patch", CUSTOM), ""
        while rest:
            size = rng.randint(1, 14)
            sent, rest = sent + call.push(CallDelta("", rest[:size])), rest[size:]
        assert (sent, call.push(CallDelta("", "}", "complete")), call.item()["input"]) == (text, "", text)


@pytest.mark.parametrize(("start", "text"), [('{"a": 1, "input": "b"', "b"), ('{"input": 5', '{"input": 5}')])
def test_other_arguments_of_a_custom_tool_wait_for_the_end(start: str, text: str):
    call = OpenCall("patch", CUSTOM)
    assert [call.push(CallDelta("", start)), call.push(CallDelta("", "}", "complete"))] == ["", text]
