"""Anthropic's protocol: conversations, tools and parameters of a request, and the exact form of responses."""

from __future__ import annotations

import json
from typing import Any

import pytest

from meshinfer.api.anthropic.conversation import signature_with
from meshinfer.api.anthropic.request import adapt_count, adapt_messages, parse_messages, to_input
from meshinfer.api.dialect import AnswerFormat, Choice, Ended, GenerationInput, RequestFacts, TextPiece, Usage
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.text.completion import TextDelta, ToolCall
from meshinfer.text.model import TextModel
from meshinfer.text.templates.late_changes import LATE, NEW_TOOLS
from tests.tools.text import tiny_tokenizer

HELLO = {"role": "user", "content": "hello"}
BASE: dict[str, Any] = {"model": "fake/tiny", "max_tokens": 100, "messages": [HELLO]}
FACTS = RequestFacts("0123456789abcdef" * 2, 1)
MODEL = TextModel(tiny_tokenizer(), None, {}, (), None, "secret")
WEATHER = {"name": "weather", "description": "Tells it.", "input_schema": {"type": "object"}}
NEWS = {"name": "news", "input_schema": {"type": "object"}, "defer_loading": True}


def _input(**fields: Any) -> GenerationInput:
    return to_input(parse_messages({**BASE, **fields}))


def _tool_names(**fields: Any) -> list[str]:
    tools = _input(**fields).tools
    return [tool["function"]["name"] for tool in tools.usable] if tools else []


# --- conversations --------------------------------------------------------------------------------


def test_agents_turn_becomes_messages_that_templates_know():
    messages = [
        {
            "role": "user",
            "content": [{"type": "text", "text": "Hi", "cache_control": {"type": "ephemeral"}}, _text("Go")],
        },
        {"role": "system", "content": [_text("Be quick.")]},
        {
            "role": "assistant",
            "content": [
                {"type": "thinking", "thinking": "Hm.", "signature": "any"},
                {"type": "redacted_thinking", "data": "xyz"},
                _text("I look."),
                {"type": "tool_use", "id": "toolu_1", "name": "weather", "input": {"city": "Rome"}},
            ],
        },
        {
            "role": "user",
            "content": [
                {"type": "tool_result", "tool_use_id": "toolu_1", "content": [_text("Sunny"), {"type": "image"}]},
                {"type": "tool_result", "tool_use_id": "toolu_2", "content": "none", "is_error": True},
                _text("And?"),
            ],
        },
    ]
    system = [_text("x-anthropic-billing-header: cc_version=2"), _text("You help."), _text("Always.")]
    call = {"id": "toolu_1", "type": "function", "function": {"name": "weather", "arguments": {"city": "Rome"}}}
    result = "Sunny\n[an image, which you cannot read]"
    assert _input(system=system, messages=messages).messages == (
        {"role": "system", "content": "You help.\n\nAlways."},
        {"role": "user", "content": "Hi\nGo"},
        {"role": "system", "content": "Be quick.", LATE: True},
        {"role": "assistant", "content": "I look.", "reasoning_content": "Hm.", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "toolu_1", "content": result},
        {"role": "tool", "tool_call_id": "toolu_2", "content": "Error: none"},
        {"role": "user", "content": "And?"},
    )


def test_omitted_thoughts_return_with_their_signature():
    block = {"type": "thinking", "thinking": "", "signature": signature_with("Hm…")}
    messages = [HELLO, {"role": "assistant", "content": [block, _text("Hi")]}]
    assert _input(messages=messages).messages[1]["reasoning_content"] == "Hm…"


def test_system_text_for_one_turn_is_left_out_later():
    passing = {"role": "system", "content": "Now.", "clear_at": "next_user_message"}
    assert len(_input(messages=[HELLO, passing]).messages) == 2
    assert len(_input(messages=[HELLO, passing, HELLO]).messages) == 2


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ({"type": "document", "title": "A", "source": {"type": "text", "data": "b"}}, "A\nb"),
        ({"type": "document", "source": {"type": "content", "content": [{"type": "text", "text": "c"}]}}, "c"),
        ({"type": "search_result", "title": "A", "source": "u", "content": [{"type": "text", "text": "d"}]}, "A\nu\nd"),
    ],
)
def test_documents_of_text_are_read(content: dict[str, Any], text: str):
    assert _input(messages=[{"role": "user", "content": [content]}]).messages[0]["content"] == text


# --- parameters -----------------------------------------------------------------------------------


def test_parameters_reach_the_engine():
    schema = {"type": "object"}
    got = _input(
        temperature=1,
        top_p=0,
        top_k=5,
        stop_sequences=["x", ""],
        thinking={"type": "adaptive"},
        output_config={"effort": "xhigh", "format": {"type": "json_schema", "schema": schema}},
    )
    assert (got.max_new_tokens, got.stops) == (100, ("x",))
    assert got.sampling == {"temperature": 1, "top_p": 1e-6, "top_k": 5}
    assert got.template_arguments == {"reasoning_effort": "xhigh", "enable_thinking": True, "thinking": True}
    assert got.answer_format == AnswerFormat("json_schema", '{"type":"object"}', is_strict=True)
    assert _input().template_arguments == {"enable_thinking": False, "thinking": False}


def test_betas_and_nulls_are_ignored():
    betas = {"context_management": {"edits": []}, "metadata": {"user_id": "a"}, "speed": "fast", "new_field": 1}
    nulls = dict.fromkeys(("system", "tools", "thinking", "stop_sequences", "temperature", "output_config"))
    assert _input(**betas, **nulls) == _input()


@pytest.mark.parametrize(
    ("wrong", "param"),
    [
        ({"temprature": 1}, "temprature"),
        ({"messages": []}, "messages"),
        ({"messages": [{"role": "tool", "content": "a"}]}, "messages.0.role"),
        ({"messages": [{"role": "user"}]}, "messages.0.content"),
        ({"messages": [{"role": "user", "content": ["a"]}]}, "messages.0.content.0"),
        ({"messages": [{"role": "user", "content": [{"type": "text"}]}]}, "messages.0.content.0.text"),
        ({"system": 5}, "system"),
        ({"temperature": "hot"}, "temperature"),
        ({"tools": [{"input_schema": {}}]}, "tools.0.name"),
        ({"tools": [{"name": "a"}]}, "tools.0.input_schema"),
        ({"tools": [WEATHER], "tool_choice": {"type": "tool", "name": "rain"}}, "tool_choice.name"),
        ({"tools": [WEATHER], "tool_choice": {"type": "some"}}, "tool_choice.type"),
        ({"tool_choice": {"type": "any"}}, "tool_choice"),
        ({"thinking": {"type": "sometimes"}}, "thinking.type"),
        ({"thinking": {"type": "enabled", "display": "loud"}}, "thinking.display"),
    ],
)
def test_error_names_the_parameter(wrong: dict[str, Any], param: str):
    with pytest.raises(BadParameter) as caught:
        _input(**wrong)
    assert caught.value.param == param


@pytest.mark.parametrize(
    "wanted",
    [
        {"messages": [{"role": "user", "content": [{"type": "document", "source": {"url": "https://a.b/c"}}]}]},
        {"tools": [{"type": "web_search_20250305", "name": "web_search"}]},
        {"tools": [{"type": "bash_20250124", "name": "bash"}]},
        {"mcp_servers": [{"url": "a"}]},
        {"stop": ["a"]},
    ],
)
def test_unsupported_parts_are_refused_by_name(wanted: dict[str, Any]):
    with pytest.raises(UnsupportedParameter) as caught:
        _input(**wanted)
    assert caught.value.param.split(".")[0] in wanted


# --- tools ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        ({"type": "auto"}, (False, None, True)),
        ({"type": "any", "disable_parallel_tool_use": True}, (True, None, False)),
        ({"type": "tool", "name": "weather"}, (True, "weather", True)),
    ],
)
def test_tool_choice(choice: dict[str, Any], expected: Any):
    tools = _input(tools=[WEATHER], tool_choice=choice).tools
    assert tools is not None
    assert (tools.required, tools.only, tools.parallel) == expected
    function = {"name": "weather", "description": "Tells it.", "parameters": {"type": "object"}}
    assert tools.definitions == ({"type": "function", "function": function},)


def test_hosted_tools_are_not_offered():
    assert _tool_names(tools=[WEATHER, {"type": "web_search_20250305", "name": "web_search"}]) == ["weather"]


def test_deferred_tools_are_offered_once_the_conversation_refers_to_them():
    found = {"type": "tool_result", "tool_use_id": "a", "content": [{"type": "tool_reference", "tool_name": "news"}]}
    added = {"type": "tool_addition", "tool": {"type": "tool_reference", "name": "news"}}
    defined = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": {**WEATHER, "name": "sea"}}}
    removed = {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "weather"}}
    tools = [WEATHER, NEWS]
    assert _tool_names(tools=tools) == ["weather"]
    assert _tool_names(tools=tools, messages=[{"role": "user", "content": [found]}]) == ["weather", "news"]
    changes = {"role": "system", "content": [added, removed, defined]}
    assert _tool_names(tools=tools, messages=[HELLO, changes]) == ["news", "sea"]
    with pytest.raises(BadParameter, match="no message removes"):
        _input(tools=tools, messages=[HELLO, changes], tool_choice={"type": "tool", "name": "weather"})
    forced = _input(tools=[NEWS], tool_choice={"type": "tool", "name": "news"})
    assert forced.tools is not None
    assert (forced.tools.listed, forced.messages[-1][NEW_TOOLS]) == ((), [*forced.tools.usable])


# --- responses ------------------------------------------------------------------------------------


def _text(text: str) -> dict[str, Any]:
    return {"type": "text", "text": text}


DELTAS = (
    TextDelta("", reasoning="Hm"),
    TextDelta("", reasoning="…"),
    TextDelta("I "),
    TextDelta("look."),
    TextDelta("", tool_calls=(ToolCall("weather", '{"city":"Rome"}'), ToolCall("news", "{}"))),
)


def _streamed(deltas: tuple[TextDelta, ...] = DELTAS, **fields: Any) -> list[dict[str, Any]]:
    dialect = adapt_messages({**BASE, **fields, "stream": True}, FACTS)[1]
    out = dialect.begin(Usage(7, 0)) + b"".join(dialect.piece(TextPiece(0, delta), MODEL) for delta in deltas)
    out += dialect.ended(Ended(0, "tool_calls", None)) + dialect.complete(Usage(7, 9, cached_tokens=3))
    events = [event.split("\n") for event in out.decode().strip().split("\n\n")]
    assert all(name == f"event: {json.loads(data[6:])['type']}" for name, data in events)
    return [json.loads(data[6:]) for _, data in events]


def test_stream_has_one_open_block_at_a_time():
    events = _streamed(thinking={"type": "enabled", "budget_tokens": 1024})
    assert events[0]["message"]["usage"]["input_tokens"] == 7
    blocks = [(event["index"], event["type"].removeprefix("content_block_")) for event in events if "index" in event]
    assert [kind for index, kind in blocks if index == 0] == ["start", "delta", "delta", "delta", "stop"]
    assert [index for index, _ in blocks] == sorted(index for index, _ in blocks)
    starts = [event["content_block"] for event in events if event["type"] == "content_block_start"]
    assert [start["type"] for start in starts] == ["thinking", "text", "tool_use", "tool_use"]
    assert len({start["id"] for start in starts if "id" in start}) == 2
    deltas = [event["delta"] for event in events if event["type"] == "content_block_delta"]
    assert "".join(delta.get("text", "") for delta in deltas) == "I look."
    assert [delta["partial_json"] for delta in deltas if "partial_json" in delta] == ['{"city":"Rome"}', "{}"]
    last, stop = events[-2:]
    assert last["delta"] == {"stop_reason": "tool_use", "stop_sequence": None}
    assert (last["usage"]["input_tokens"], last["usage"]["cache_read_input_tokens"]) == (4, 3)
    assert stop == {"type": "message_stop"}


@pytest.mark.parametrize(
    ("thinking", "shown"),
    [
        (None, None),
        ({"type": "disabled"}, None),
        ({"type": "adaptive"}, ("Hm…", "meshinfer")),
        ({"type": "adaptive", "display": "omitted"}, ("", signature_with("Hm…"))),
    ],
)
def test_thoughts_are_shown_as_requested(thinking: Any, shown: Any):
    deltas = [event.get("delta", {}) for event in _streamed(thinking=thinking)]
    streamed = tuple("".join(delta.get(name, "") for delta in deltas) for name in ("thinking", "signature"))
    assert streamed == (shown or ("", ""))
    dialect = adapt_messages({**BASE, "thinking": thinking}, FACTS)[1]
    choice = Choice("Hi", TextDelta("Hi", reasoning="Hm…"), "stop", None)
    content = json.loads(dialect.whole([choice], Usage(7, 9), MODEL))["content"]
    assert [(block["thinking"], block["signature"]) for block in content[:-1]] == ([shown] if shown else [])


@pytest.mark.parametrize(
    ("reason", "stop", "tokens", "expected"),
    [
        ("stop", None, 9, ("end_turn", None)),
        ("stop", "x", 9, ("stop_sequence", "x")),
        ("length", None, 100, ("max_tokens", None)),
        ("length", None, 99, ("model_context_window_exceeded", None)),
        ("tool_calls", None, 9, ("tool_use", None)),
    ],
)
def test_stop_reason(reason: Any, stop: str | None, tokens: int, expected: Any):
    call = ToolCall("weather", '{"city":"Rome"}')
    choice = Choice("", TextDelta("", tool_calls=(call,)), reason, stop)
    message = json.loads(adapt_messages(BASE, FACTS)[1].whole([choice], Usage(7, tokens), MODEL))
    assert (message["stop_reason"], message["stop_sequence"]) == expected
    assert [(block["name"], block["input"]) for block in message["content"]] == [("weather", {"city": "Rome"})]


def test_counting_needs_no_answer():
    asked, dialect = adapt_count({"model": "fake/tiny", "messages": [HELLO], "tools": [WEATHER]}, FACTS)
    assert (asked.max_new_tokens, asked.only_counted, asked.tools is None) == (0, True, False)
    assert json.loads(dialect.whole([], Usage(7, 0), MODEL)) == {"input_tokens": 7}
