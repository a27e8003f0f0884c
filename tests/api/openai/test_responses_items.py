"""Each type of item and tool in OpenAI's Responses reaches the model, is refused by name, or is known to be harmless."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, get_args, get_type_hints

import pytest
from openai.types.beta import beta_response_input_param, beta_tool_param
from openai.types.responses import ResponseOutputItem, response_input_param, tool_param
from pydantic import TypeAdapter

from meshinfer.api.dialect import Dialect, Ended, GenerationInput, TextPiece, Usage
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.images.parts import sources_in
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.text.completion import TextDelta, ToolCall
from tests.api.openai.test_responses import FACTS, GOALS, MODEL, SEARCH, WEATHER

QUESTION = {"role": "user", "content": "Go."}
MARKED = {"type": "function", "name": "MARK"}
TEXT = [{"type": "input_text", "text": "MARK"}]

SHOWN_ITEMS: dict[str, dict[str, Any]] = {
    "message": {"role": "user", "content": TEXT},
    "agent_message": {"author": "/root", "content": [{"type": "encrypted_content", "encrypted_content": "MARK"}]},
    "reasoning": {"summary": [{"type": "summary_text", "text": "MARK"}]},
    "function_call": {"name": "f", "arguments": '{"a":"MARK"}'},
    "function_call_output": {"output": TEXT},
    "custom_tool_call": {"name": "f", "input": "MARK"},
    "custom_tool_call_output": {"output": "MARK"},
    "additional_tools": {"role": "developer", "tools": [MARKED]},
    "configuration_update": {"tools": {"add": [{"definition": MARKED}]}},
    "tool_search_call": {"arguments": {"query": "MARK"}},
    "tool_search_output": {"tools": [MARKED]},
    "local_shell_call": {"action": {"type": "exec", "command": ["MARK"], "env": {}}},
    "local_shell_call_output": {"output": "MARK"},
    "shell_call": {"action": {"commands": ["MARK"]}},
    "shell_call_output": {"output": [{"stdout": "MARK", "stderr": "", "outcome": {"type": "timeout"}}]},
    "apply_patch_call": {"operation": {"type": "delete_file", "path": "MARK"}},
    "apply_patch_call_output": {"status": "failed", "output": "MARK"},
    "computer_call": {"action": {"type": "type", "text": "MARK"}},
    "computer_call_output": {"output": {"type": "computer_screenshot", "image_url": "MARK"}},
    "clock_call": {"call_id": "MARK"},
    "clock_call_output": {"output": "MARK"},
    "current_time_reminder": {"current_time": "MARK"},
    "multi_agent_call": {"action": "send_message", "arguments": '{"message":"MARK"}'},
    "multi_agent_call_output": {"output": [{"type": "output_text", "text": "MARK"}]},
    "program": {"code": "MARK"},
    "program_output": {"result": "MARK"},
    "web_search_call": {"action": {"type": "search", "query": "MARK"}},
    "file_search_call": {"queries": ["a"], "results": [{"text": "MARK"}]},
    "code_interpreter_call": {"code": "a", "outputs": [{"type": "logs", "logs": "MARK"}]},
    "image_generation_call": {"revised_prompt": "MARK", "result": "aGk="},
    "mcp_call": {"name": "f", "output": "MARK"},
    "mcp_list_tools": {"tools": [{"name": "MARK"}]},
    "mcp_approval_request": {"name": "MARK"},
    "mcp_approval_response": {"approve": False, "reason": "MARK"},
}
TESTED_APART = {"item_reference", "compaction", "compaction_trigger"}
HARMLESS_ITEMS = {"reasoning_deadline"}
REFUSED_ITEMS = {f"video_{name}_call{end}" for name in ("metadata", "read") for end in ("", "_output")}

SHOWN_TOOLS = {"function", "custom", "namespace", "tool_search", "local_shell"}
HOSTED_TOOLS = {
    *("web_search", "web_search_2025_08_26", "web_search_preview", "web_search_preview_2025_03_11", "file_search"),
    *("code_interpreter", "image_generation", "mcp", "clock", "programmatic_tool_calling"),
}
REFUSED_TOOLS = {"shell", "apply_patch", "computer", "computer_use_preview", "video_read"}


def _adapt(*items: Any, api: ResponsesApi | None = None, **fields: Any) -> tuple[GenerationInput, Dialect]:
    return (api or ResponsesApi()).adapt({"model": "fake/tiny", "input": [*items], **fields}, FACTS)


def _names(ask: GenerationInput) -> list[str]:
    return [tool["function"]["name"] for tool in ask.tools.usable] if ask.tools else []


def _output(dialect: Dialect, delta: TextDelta) -> list[dict[str, Any]]:
    """The streamed items, which OpenAI's client must accept."""
    stream = dialect.piece(TextPiece(0, delta), MODEL) + dialect.ended(Ended(0, "stop", None))
    stream += dialect.complete(Usage(1, 1))
    events = [json.loads(line[6:]) for line in stream.splitlines() if line.startswith(b"data: ")]
    items = [event["item"] for event in events if event["type"] == "response.output_item.done"]
    assert items == events[-1]["response"]["output"]
    TypeAdapter(list[ResponseOutputItem]).validate_python(items)
    return items


def _words(hint: Any) -> Iterator[str]:
    for inner in get_args(hint):
        yield from [inner] if isinstance(inner, str) else _words(inner)


def _types(*unions: Any) -> set[str]:
    return {word for union in unions for kind in get_args(union) for word in _words(get_type_hints(kind)["type"])}


def test_a_new_type_of_the_client_needs_a_decision():
    items = _types(response_input_param.ResponseInputItemParam, beta_response_input_param.BetaResponseInputItemParam)
    assert items == {*SHOWN_ITEMS, *TESTED_APART, *HARMLESS_ITEMS, *REFUSED_ITEMS}
    assert _types(tool_param.ToolParam, beta_tool_param.BetaToolParam) == SHOWN_TOOLS | HOSTED_TOOLS | REFUSED_TOOLS


@pytest.mark.parametrize("kind", SHOWN_ITEMS)
def test_an_item_reaches_the_model(kind: str):
    item = {"type": kind, "call_id": "a", **SHOWN_ITEMS[kind]}
    for items in ([item, QUESTION], [QUESTION, item]):
        ask = _adapt(*items)[0]
        assert "MARK" in f"{ask.messages}{ask.tools}{[image.data for image in sources_in(ask.messages)]}"


def test_other_items_are_harmless_or_refused_by_name():
    for kind in HARMLESS_ITEMS:
        assert _adapt(QUESTION, {"type": kind})[0] == _adapt(QUESTION)[0]
    for kind in (*REFUSED_ITEMS, "of_next_year"):
        with pytest.raises(UnsupportedParameter, match=kind):
            _adapt({"type": kind}, QUESTION)


@pytest.mark.parametrize("in_input", [False, True])
def test_a_tool_is_offered_or_named(in_input: bool):
    def declared(tool: dict[str, Any]) -> GenerationInput:
        if in_input:
            return _adapt({"type": "additional_tools", "role": "developer", "tools": [WEATHER, tool]}, QUESTION)[0]
        return _adapt(QUESTION, tools=[WEATHER, tool])[0]

    for kind in SHOWN_TOOLS:
        assert len(_names(declared({**GOALS, "type": kind, "execution": "client"}))) == 2
    for kind in (*HOSTED_TOOLS, "tool_search"):
        assert kind in declared({"type": kind}).warnings[0]
    for kind in (*REFUSED_TOOLS, "of_next_year"):
        with pytest.raises(UnsupportedParameter, match=kind):
            declared({"type": kind})


def test_tools_in_the_input_make_the_same_request():
    item = {"type": "additional_tools", "role": "developer", "tools": [WEATHER, GOALS]}
    assert _adapt(item, QUESTION)[0] == _adapt(QUESTION, tools=[WEATHER, GOALS])[0]
    assert _names(_adapt(item, QUESTION, tools=[SEARCH])[0]) == ["weather", "goals__add"]


def test_an_unknown_effort_and_a_namespaces_description_are_not_lost():
    ask = _adapt(QUESTION, tools=[{**GOALS, "description": "KEEP"}], reasoning={"effort": "disabled"})[0]
    assert "reasoning.effort" in ask.warnings[0]
    assert str(ask.tools).count("KEEP") == 1


def test_updates_change_tools_effort_and_format():
    def after(*updates: dict[str, Any]) -> GenerationInput:
        items = [{"type": "configuration_update", **update} for update in updates]
        return _adapt(QUESTION, *items, tools=[WEATHER, GOALS], reasoning={"effort": "low"})[0]

    goals = {"type": "namespace", "name": "goals"}
    assert _names(after({"tools": {"remove": [goals]}})) == ["weather"]
    assert _names(after({"tools": {"replace": []}}, {"tools": {"add": [{"reference": goals}]}})) == ["goals__add"]
    ask = after({"reasoning": {"effort": "high"}}, {"text": {"format": {"type": "json_object"}}})
    assert (ask.template_arguments["reasoning_effort"], ask.answer_format is not None) == ("high", True)
    assert "effort" in after({"reasoning": {"effort": "boundless"}}).warnings[0]


@pytest.mark.parametrize(
    "item",
    [
        {"type": "additional_tools", "tools": "all"},
        {"type": "additional_tools", "tools": [{"type": ["function"]}]},
        {"type": "configuration_update", "tools": [WEATHER]},
        {"type": "configuration_update", "tools": {"add": [{"reference": 1}]}},
        {"type": "configuration_update", "reasoning": "high"},
        {"type": ["message"]},
    ],
)
def test_a_malformed_item_is_named(item: dict[str, Any]):
    with pytest.raises(BadParameter, match=r"input\.1"):
        _adapt(QUESTION, item)


@pytest.mark.parametrize(
    ("tool", "arguments"),
    [
        ({"type": "tool_search", "execution": "client"}, {"query": "goals"}),
        ({"type": "local_shell"}, {"command": ["ls"]}),
    ],
)
def test_a_call_of_a_built_in_tool_comes_back_as_the_model_wrote_it(tool: dict[str, Any], arguments: dict[str, Any]):
    dialect = _adapt(QUESTION, tools=[tool], stream=True)[1]
    (item,) = _output(dialect, TextDelta("", tool_calls=(ToolCall(tool["type"], json.dumps(arguments)),)))
    assert item["type"] == f"{tool['type']}_call"
    (call,) = _adapt(QUESTION, item, tools=[tool])[0].messages[1]["tool_calls"]
    assert call["function"] == {"name": tool["type"], "arguments": arguments}


def test_a_compaction_carries_its_summary_to_any_node():
    api, answer = ResponsesApi(), {"role": "assistant", "content": "A long answer."}
    dialect = _adapt(QUESTION, answer, {"type": "compaction_trigger"}, api=api, stream=True)[1]
    (item,) = _output(dialect, TextDelta("It wént well.", reasoning="Hm"))
    resent = _adapt(QUESTION, item, QUESTION)[0]
    assert resent.messages[1]["content"].endswith("It wént well.")
    assert _adapt(QUESTION, api=api, previous_response_id=f"resp_{FACTS.request_id}")[0].messages == resent.messages


@pytest.mark.parametrize(
    "item",
    [
        {"type": "compaction", "encrypted_content": "gAAAAABo"},
        {"type": "context_compaction", "encrypted_content": "gAAAAABo"},
        {
            "type": "agent_message",
            "author": "a",
            "content": [{"type": "encrypted_content", "encrypted_content": "gAAAAABo"}],
        },
    ],
)
def test_what_openai_has_encrypted_gets_a_note_and_a_warning(item: dict[str, Any]):
    ask = _adapt(QUESTION, item)[0]
    assert "which you cannot read" in ask.messages[1]["content"]
    assert "input.1" in ask.warnings[0]
