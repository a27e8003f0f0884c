"""OpenAI's Responses: conversations, tools and parameters of a request, the exact form of events, and the memory."""

from __future__ import annotations

import json
from typing import Any

import pytest

from meshinfer.api.dialect import Choice, Dialect, Ended, GenerationInput, RequestFacts, TextPiece, Usage
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.base.errors import PeerLost
from meshinfer.text.completion import TextDelta, ToolCall
from meshinfer.text.model import TextModel
from tests.tools.text import tiny_tokenizer

BASE: dict[str, Any] = {"model": "fake/tiny", "input": "hello"}
FACTS = RequestFacts("0123456789abcdef" * 2, 1)
MODEL = TextModel(tiny_tokenizer(), None, {}, (), None, "secret")
WEATHER = {"type": "function", "name": "weather", "parameters": {"type": "object"}, "strict": False}
PATCH = {"type": "custom", "name": "patch", "format": {"type": "grammar", "syntax": "lark", "definition": "start: A"}}
GOALS = {"type": "namespace", "name": "goals", "description": "", "tools": [{"type": "function", "name": "add"}]}
SEARCH = {"type": "web_search", "external_web_access": False}


def _adapt(**fields: Any) -> tuple[GenerationInput, Dialect]:
    return ResponsesApi().adapt({**BASE, **fields}, FACTS)


# --- conversations --------------------------------------------------------------------------------


def test_items_of_one_answer_become_one_message():
    items = [
        {"role": "developer", "content": [{"type": "input_text", "text": "Rules"}]},
        {"type": "message", "role": "user", "content": "Go", "id": "msg_1"},
        {"type": "reasoning", "id": "rs_1", "summary": [{"type": "summary_text", "text": "Hm"}]},
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "I look."}]},
        {"type": "function_call", "call_id": "a", "name": "add", "namespace": "goals", "arguments": '{"n":1}'},
        {"type": "custom_tool_call", "call_id": "b", "name": "patch", "input": "***"},
        {"type": "function_call_output", "call_id": "a", "output": [{"type": "input_image"}]},
        {"type": "custom_tool_call_output", "call_id": "b", "output": "done"},
        {"role": "assistant", "content": "Both."},
        {"role": "assistant", "content": "Done."},
    ]
    messages = _adapt(instructions="Help.", input=items)[0].messages
    assert [message["role"] for message in messages] == [
        *("system", "developer", "user", "assistant", "tool", "tool", "assistant", "assistant")
    ]
    answer = messages[3]
    assert (answer["reasoning_content"], answer["content"]) == ("Hm", "I look.")
    calls = [(call["id"], call["function"]["name"], call["function"]["arguments"]) for call in answer["tool_calls"]]
    assert calls == [("a", "goals__add", {"n": 1}), ("b", "patch", {"input": "***"})]
    assert messages[4] == {"role": "tool", "tool_call_id": "a", "content": "[an image, which you cannot read]"}


def test_result_without_a_call_is_told_by_the_user():
    items = [{"type": "function_call_output", "name": "objective", "namespace": "agent", "output": "Win"}]
    assert _adapt(input=items)[0].messages == ({"role": "user", "content": "agent__objective: Win"},)


def test_parameters_reach_the_engine():
    text = {"format": {"type": "json_schema", "name": "a", "schema": {"type": "object"}}, "verbosity": "medium"}
    asked = _adapt(temperature=1, top_p=0, max_output_tokens=9, reasoning={"effort": "none"}, text=text)[0]
    assert (asked.max_new_tokens, asked.sampling) == (9, {"temperature": 1, "top_p": 1e-6})
    assert asked.template_arguments == {"reasoning_effort": "low", "enable_thinking": False, "thinking": False}
    assert asked.answer_format is not None
    assert asked.answer_format.source == '{"type":"object"}'


def test_fields_without_effect_and_nulls_are_ignored():
    harmless = {
        "include": ["reasoning.encrypted_content"],
        "client_metadata": {},
        "user": "a",
    }
    nulls = dict.fromkeys(("instructions", "tools", "reasoning", "text", "background", "store", "previous_response_id"))
    assert _adapt(**harmless, **nulls)[0] == _adapt()[0]


@pytest.mark.parametrize(
    ("wrong", "param", "is_unsupported"),
    [
        ({"input": None}, "input", False),
        ({"input": []}, "input", False),
        ({"input": [{"role": "tool", "content": "a"}]}, "input.0.role", False),
        ({"input": [{"role": "user", "content": [{"type": "input_text"}]}]}, "input.0.content.0.text", False),
        ({"temprature": 1}, "temprature", True),
        ({"response_format": {"type": "json_object"}}, "response_format", True),
        ({"text": {"format": {"type": "json_schema"}}}, "text.format.schema", False),
        ({"tool_choice": {"type": "function", "name": "news"}, "tools": [WEATHER]}, "tool_choice", False),
        ({"previous_response_id": "resp_1"}, "previous_response_id", False),
        ({"input": [{"role": "user", "content": [{"type": "input_audio"}]}]}, "input.0.content.0", True),
        ({"input": [{"type": "item_reference", "id": "a"}]}, "input.0", False),
        ({"input": [{"type": "video_read_call"}]}, "input.0.type", True),
        ({"tools": [SEARCH]}, "tools", True),
        ({"tools": [WEATHER, {"type": "shell"}]}, "tools.1.type", True),
        ({"conversation": "conv_1"}, "conversation", True),
        ({"top_logprobs": 3}, "top_logprobs", True),
    ],
)
def test_error_names_the_parameter(wrong: dict[str, Any], param: str, is_unsupported: bool):
    with pytest.raises(BadParameter) as caught:
        _adapt(**wrong)
    assert (caught.value.param, isinstance(caught.value, UnsupportedParameter)) == (param, is_unsupported)


# --- tools ----------------------------------------------------------------------------------------


def test_tools_are_offered_as_functions():
    tools = _adapt(tools=[WEATHER, PATCH, GOALS, SEARCH], parallel_tool_calls=False)[0].tools
    assert tools is not None
    functions = {tool["function"]["name"]: tool["function"] for tool in tools.definitions}
    assert [*functions] == ["weather", "patch", "goals__add"]
    assert functions["patch"]["parameters"]["required"] == ["input"]
    assert functions["patch"]["description"].endswith("lark grammar:\nstart: A")
    assert (tools.required, tools.parallel) == (False, False)


@pytest.mark.parametrize(
    ("choice", "names", "required"),
    [
        ("required", ["weather", "goals__add"], True),
        ({"type": "function", "name": "weather"}, ["weather"], True),
        (
            {"type": "allowed_tools", "mode": "auto", "tools": [{"type": "function", "name": "weather"}]},
            ["weather"],
            False,
        ),
        ("none", [], False),
    ],
)
def test_tool_choice(choice: Any, names: Any, required: Any):
    tools = _adapt(tools=[WEATHER, GOALS], tool_choice=choice)[0].tools
    assert (tools and [tool["function"]["name"] for tool in tools.usable]) == names
    assert (tools and tools.required) == required


# --- responses ------------------------------------------------------------------------------------

DELTAS = (
    TextDelta("", reasoning="Hm"),
    TextDelta("I "),
    TextDelta("look.", tool_calls=(ToolCall("goals__add", "{}"), ToolCall("patch", '{"input":"***"}'))),
)


def _events(data: bytes) -> list[dict[str, Any]]:
    events = [json.loads(event.split("\ndata: ")[1]) for event in data.decode().strip().split("\n\n")]
    assert [event["sequence_number"] for event in events] == [*range(len(events))]
    return events


@pytest.mark.parametrize("summary", [None, "auto"])
def test_stream_has_one_open_item_at_a_time(summary: str | None):
    fields = {"tools": [PATCH, GOALS], "reasoning": {"summary": summary}}
    dialect = _adapt(**fields, stream=True)[1]
    out = dialect.begin(Usage(7, 0)) + b"".join(dialect.piece(TextPiece(0, delta), MODEL) for delta in DELTAS)
    out += dialect.ended(Ended(0, "tool_calls", None)) + dialect.complete(Usage(7, 9))
    events = _events(out)
    assert [event["type"] for event in events[:2]] == ["response.created", "response.in_progress"]
    places = [event["output_index"] for event in events if "output_index" in event]
    assert places == sorted(places)
    done = [event["item"] for event in events if event["type"] == "response.output_item.done"]
    reasoning, message, function, custom = done
    assert reasoning["summary" if summary else "content"][0]["text"] == "Hm"
    assert message["content"][0]["text"] == "I look."
    assert (function["name"], function["namespace"], function["arguments"]) == ("add", "goals", "{}")
    assert (custom["type"], custom["name"], custom["input"]) == ("custom_tool_call", "patch", "***")
    assert len({item["id"] for item in done}) == 4
    last = events[-1]
    assert (last["type"], last["response"]["output"]) == ("response.completed", done)

    whole = _adapt(**fields)[1]
    delta = TextDelta("I look.", reasoning="Hm", tool_calls=DELTAS[-1].tool_calls)
    response = json.loads(whole.whole([Choice(delta.text, delta, "tool_calls", None)], Usage(7, 9), MODEL))
    assert response == last["response"] | {name: response[name] for name in ("id", "completed_at")}


def test_failed_stream_has_the_output_so_far():
    dialect = _adapt(stream=True)[1]
    out = dialect.sign_of_life(None) + dialect.begin(Usage(7, 0)) + dialect.piece(TextPiece(0, TextDelta("Hi")), MODEL)
    failed = _events(out + dialect.failed(PeerLost("a node left")))[-1]
    assert (failed["type"], failed["response"]["status"]) == ("response.failed", "failed")
    assert failed["response"]["error"].items() >= {"code": "server_error", "message": "a node left"}.items()


# --- memory ---------------------------------------------------------------------------------------


def test_items_of_remembered_responses_can_be_referred_to():
    api = ResponsesApi()
    _, dialect = api.adapt(BASE, FACTS)
    response = json.loads(dialect.whole([Choice("Hi", TextDelta("Hi"), "stop", None)], Usage(7, 9), MODEL))
    reference = {"type": "item_reference", "id": response["output"][0]["id"]}
    asked, _ = api.adapt({**BASE, "input": [{"role": "user", "content": "hello"}, reference]}, FACTS)
    assert asked.messages[1] == {"role": "assistant", "content": "Hi"}


def test_continued_response_brings_its_conversation_but_not_its_instructions():
    api = ResponsesApi()
    _, dialect = api.adapt({**BASE, "instructions": "Rhyme."}, FACTS)
    dialect.whole([Choice("Hi", TextDelta("Hi"), "stop", None)], Usage(7, 9), MODEL)
    following = {"model": "fake/tiny", "previous_response_id": f"resp_{FACTS.request_id}", "input": "More"}
    assert [message["content"] for message in api.adapt(following, FACTS)[0].messages] == ["hello", "Hi", "More"]


def test_response_that_is_not_stored_cannot_be_continued():
    api = ResponsesApi()
    _, dialect = api.adapt({**BASE, "store": False}, FACTS)
    dialect.whole([Choice("Hi", TextDelta("Hi"), "stop", None)], Usage(7, 9), MODEL)
    with pytest.raises(BadParameter, match="does not remember"):
        api.adapt({**BASE, "previous_response_id": f"resp_{FACTS.request_id}"}, FACTS)
