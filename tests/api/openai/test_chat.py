"""`api.openai.chat`: parsing of request bodies, and the exact form of responses."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from openai.types.chat import completion_create_params

from meshinfer.api.dialect import AnswerFormat, Choice, Ended, TextPiece, Usage
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.openai.chat import ChatBody, ChatDialect, parse_chat, to_ask
from meshinfer.api.parameters.unread_fields import IGNORED, NOT_SERVED
from meshinfer.base.errors import NoRoom, UnknownModel
from meshinfer.text.completion import TextDelta
from meshinfer.text.model import TextModel
from meshinfer.wire.requests import Generated, Waiting
from tests.tools.text import tiny_tokenizer

BASE: dict[str, Any] = {"model": "fake/tiny", "messages": [{"role": "user", "content": "hi"}]}
TOOL: dict[str, Any] = {"type": "function", "function": {"name": "f"}}
MODEL = TextModel(tiny_tokenizer(), None, {}, (), None, "secret")


def _messages(*messages: dict[str, Any]) -> tuple[Any, ...]:
    return to_ask(parse_chat({"model": "m", "messages": list(messages)})).messages


# --- reading ------------------------------------------------------------------------------------


def test_minimal_request():
    ask = to_ask(parse_chat(BASE))
    assert (ask.model_id, ask.messages) == ("fake/tiny", ({"role": "user", "content": "hi"},))
    assert (ask.choices, ask.max_new_tokens, ask.stops, ask.seed, dict(ask.sampling)) == (1, None, (), None, {})


def test_null_means_absent_for_every_optional_field():
    every = dict.fromkeys({*ChatBody.model_fields, *IGNORED, *NOT_SERVED} - {"model", "messages"})
    message = {"role": "user", "content": "hi", "name": None, "tool_calls": None, "tool_call_id": None, "refusal": None}
    nulls = {**BASE, **every, "messages": [message]}
    assert to_ask(parse_chat(nulls)) == to_ask(parse_chat(BASE))
    usage = parse_chat({**BASE, "stream": True, "stream_options": {"include_usage": None}})
    assert usage.stream_options is not None
    assert not usage.stream_options.include_usage


def test_every_supported_field_is_parsed():
    ask = to_ask(
        parse_chat(
            {
                **BASE,
                "temperature": 0,
                "top_p": 0.5,
                "top_k": 7,
                "min_p": 0.1,
                "seed": -1,
                "n": 3,
                "stop": "END",
                "presence_penalty": 1,
                "frequency_penalty": -2,
                "repetition_penalty": 1.1,
                "logit_bias": {"5": -100},
                "logprobs": True,
                "top_logprobs": 4,
                "max_tokens": 5,
                "max_completion_tokens": 6,
            }
        )
    )
    assert dict(ask.sampling) == {
        "temperature": 0,
        "top_p": 0.5,
        "top_k": 7,
        "min_p": 0.1,
        "top_logprobs": 4,
        "presence_penalty": 1,
        "frequency_penalty": -2,
        "repetition_penalty": 1.1,
        "logit_bias": ((5, -100),),
    }
    # `max_completion_tokens` replaces `max_tokens`. A negative seed is converted to 64 bits.
    assert (ask.max_new_tokens, ask.seed, ask.choices, ask.stops) == (6, 2**64 - 1, 3, ("END",))


def test_top_p_zero_does_not_mean_off():
    assert 0 < to_ask(parse_chat({**BASE, "top_p": 0})).sampling["top_p"] < 1e-3


def test_logprobs_without_top_logprobs_covers_only_sampled_tokens():
    assert to_ask(parse_chat({**BASE, "logprobs": True})).sampling["top_logprobs"] == 0
    assert "top_logprobs" not in to_ask(parse_chat({**BASE, "logprobs": False})).sampling


def test_parameters_without_effect_are_accepted():
    harmless = {name: values[0] for name, values in NOT_SERVED.items() if values}
    for extra in (
        {**harmless, **dict.fromkeys(IGNORED, "anything")},
        {"tool_choice": "none"},
        {"tools": [], "tool_choice": "auto", "parallel_tool_calls": False, "response_format": {"type": "text"}},
        {"stream_options": {"include_usage": True}, "top_logprobs": 0, "logprobs": False},
        {"max_tokens": -1},
        {"max_tokens": 0, "max_completion_tokens": None},
        {"n": 1.0, "stop": [], "logit_bias": {}, "reasoning_effort": "default", "chat_template_kwargs": {}},
        {"stop": ""},
    ):
        asked = to_ask(parse_chat({**BASE, **extra}))
        asked = replace(asked, sampling={name: value for name, value in asked.sampling.items() if value != ()})
        assert asked == to_ask(parse_chat(BASE)), extra


# The settings that programs for llama.cpp and text-generation-webui send with every request, as they are at first.
LLAMA_CPP: dict[str, Any] = {
    "top_k": 40, "top_p": 0.95, "min_p": 0.05, "typ_p": 1, "repeat_last_n": 64, "repeat_penalty": 1, "mirostat": 0,
    "mirostat_tau": 5, "mirostat_eta": 0.1, "dynatemp_range": 0, "dynatemp_exponent": 1, "xtc_probability": 0,
    "xtc_threshold": 0.1, "dry_multiplier": 0, "dry_base": 1.75, "dry_allowed_length": 2, "dry_penalty_last_n": -1,
    "dry_sequence_breakers": ["\n"], "top_n_sigma": -1, "n_keep": 0, "n_probs": 0, "max_tokens": -1,
}  # fmt: skip
WEB_UI: dict[str, Any] = {
    "max_new_tokens": 200, "max_tokens": 200, "do_sample": True, "typical_p": 1, "repetition_penalty": 1,
    "repetition_penalty_range": 1024, "penalty_alpha": 0, "guidance_scale": 1, "negative_prompt": "", "top_a": 0,
    "epsilon_cutoff": 0, "eta_cutoff": 0, "smoothing_factor": 0, "smoothing_curve": 1, "custom_token_bans": "",
    "ban_eos_token": False, "stopping_strings": ["END"], "stop": ["END"],
}  # fmt: skip


@pytest.mark.parametrize("sent", [LLAMA_CPP, WEB_UI])
def test_settings_of_other_servers_are_accepted_while_they_are_off(sent: dict[str, Any]):
    served = ("top_k", "top_p", "min_p", "repetition_penalty", "repeat_penalty", "max_tokens", "stop")
    understood = {name: value for name, value in sent.items() if name in served}
    assert to_ask(parse_chat({**BASE, **sent})) == to_ask(parse_chat({**BASE, **understood}))


def test_other_servers_names_of_fields_are_understood():
    given = to_ask(parse_chat({**BASE, "repeat_penalty": 1.2, "n_predict": 9, "random_seed": 4}))
    assert given == to_ask(parse_chat({**BASE, "repetition_penalty": 1.2, "max_tokens": 9, "seed": 4}))


def test_every_field_of_the_openai_package_is_known():
    fields = {"stream", *completion_create_params.CompletionCreateParamsBase.__annotations__}
    assert not fields - {*ChatBody.model_fields, *IGNORED, *NOT_SERVED}


@pytest.mark.parametrize(
    ("fields", "arguments"),
    [
        ({"reasoning_effort": "none"}, {"reasoning_effort": "low", "enable_thinking": False, "thinking": False}),
        ({"reasoning_effort": "off"}, {"reasoning_effort": "low", "enable_thinking": False, "thinking": False}),
        ({"reasoning_effort": "max"}, {"reasoning_effort": "max", "enable_thinking": True, "thinking": True}),
        ({"enable_thinking": False}, {"enable_thinking": False, "thinking": False}),
        ({"thinking": {"type": "disabled"}}, {"enable_thinking": False, "thinking": False}),
        ({"thinking": {"type": "auto"}}, {}),
        ({"reasoning": {"enabled": False, "max_tokens": 5}}, {"enable_thinking": False, "thinking": False}),
        ({"reasoning": {"effort": "low"}}, {"reasoning_effort": "low", "enable_thinking": True, "thinking": True}),
        ({"chat_template_kwargs": {"enable_thinking": False}}, {"enable_thinking": False}),
        (
            {"reasoning_effort": "low", "chat_template_kwargs": {"thinking": False, "reasoning_effort": "none"}},
            {"reasoning_effort": "none", "enable_thinking": True, "thinking": False},
        ),
    ],
)
def test_reasoning_is_switched_by_variables_of_the_template(fields: dict[str, Any], arguments: dict[str, Any]):
    assert to_ask(parse_chat({**BASE, **fields})).template_arguments == arguments


def _named(*names: str) -> list[dict[str, Any]]:
    return [{"type": "function", "function": {"name": name}} for name in names]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, (["f", "g"], False, None, True)),
        ({"tool_choice": "required"}, (["f", "g"], True, None, True)),
        ({"tool_choice": _named("g")[0]}, (["g"], True, "g", True)),
        ({"parallel_tool_calls": False}, (["f", "g"], False, None, False)),
        (
            {"tool_choice": {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": _named("g")}}},
            (["g"], True, None, True),
        ),
        (
            {"tools": None, "functions": [{"name": "h"}], "function_call": {"name": "h"}},
            (["h"], True, "h", False),
        ),
    ],
)
def test_tools_and_the_choice_between_them(fields: dict[str, Any], expected: tuple[Any, ...]):
    tools = to_ask(parse_chat({**BASE, "tools": _named("f", "g"), **fields})).tools
    assert tools is not None
    names = [tool["function"]["name"] for tool in tools.usable]
    assert (names, tools.required, tools.only, tools.parallel) == expected


def test_a_tool_has_every_field_that_chat_templates_read():
    tools = to_ask(parse_chat({**BASE, "tools": [{**TOOL, "cache_control": {"type": "ephemeral"}}]})).tools
    assert tools is not None
    empty = {"name": "f", "description": "", "parameters": {"type": "object", "properties": {}}}
    assert tools.definitions == ({"type": "function", "function": empty},)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"type": "json_object"}, AnswerFormat("json_object")),
        (
            {"type": "json_schema", "json_schema": {"name": "x", "schema": {"a": 1}}},
            AnswerFormat("json_schema", '{"a":1}'),
        ),
        ({"type": "json_object", "schema": {"a": 1}}, AnswerFormat("json_schema", '{"a":1}')),
    ],
)
def test_format_of_an_answer(given: dict[str, Any], expected: AnswerFormat):
    assert to_ask(parse_chat({**BASE, "response_format": given})).answer_format == expected


@pytest.mark.parametrize(
    ("wrong", "param"),
    [
        ({"audio": {"voice": "x"}}, "audio"),
        ({"tools": [{"type": "custom", "custom": {"name": "f"}}]}, "tools.0.type"),
        ({"verbosity": "low"}, "verbosity"),
        ({"mirostat": 2, "mirostat_tau": 5}, "mirostat"),
        ({"repeat_penalty": 1.1, "penalize_nl": False}, "penalize_nl"),
        ({"temprature": 1}, "temprature"),
        ({"stream": True, "stream_options": {"usage": True}}, "stream_options.usage"),
        ({"messages": [{"role": "assistant", "tool_call": []}]}, "messages.0.tool_call"),
    ],
)
def test_unsupported_parameters_are_refused_by_name(wrong: dict[str, Any], param: str):
    with pytest.raises(UnsupportedParameter, match=param.rsplit(".", maxsplit=1)[-1]) as caught:
        to_ask(parse_chat({**BASE, **wrong}))
    assert caught.value.param == param


@pytest.mark.parametrize(
    ("wrong", "param"),
    [
        ({"model": 5}, "model"),
        ({"model": None}, "model"),
        ({"messages": []}, "messages"),
        ({"messages": "hi"}, "messages"),
        ({"messages": [{"role": "wizard", "content": "x"}]}, "messages.0.role"),
        ({"messages": [{"role": "user"}]}, "messages.0.content"),
        (
            {"messages": [{"role": "user", "content": [{"type": "input_audio", "input_audio": {}}]}]},
            "messages.0.content",
        ),
        ({"messages": [{"role": "user", "content": [{"type": "text"}]}]}, "messages.0.content"),
        ({"messages": [{"role": "user", "content": ["x"]}]}, "messages.0.content"),
        ({"messages": [5]}, "messages.0"),
        ({"reasoning_effort": "hard"}, "reasoning_effort"),
        ({"chat_template_kwargs": {"messages": []}}, "chat_template_kwargs.messages"),
        ({"chat_template_kwargs": {"a b": 1}}, "chat_template_kwargs.a b"),
        ({"max_tokens": "10"}, "max_tokens"),
        ({"max_tokens": 1.5}, "max_tokens"),
        ({"temperature": -1}, "temperature"),
        ({"temperature": float("inf")}, "temperature"),
        ({"top_p": 2}, "top_p"),
        ({"n": 0}, "n"),
        ({"n": 1000}, "n"),
        ({"seed": 2**64}, "seed"),
        ({"stop": ["a"] * 33}, "stop"),
        ({"stop": 5}, "stop"),
        ({"logit_bias": {"5": 200}}, "logit_bias.5"),
        ({"logit_bias": {"x": 1}}, "logit_bias"),
        ({"logit_bias": {"-1": 1}}, "logit_bias"),
        ({"logit_bias": {str(index): "a" for index in range(1025)}}, "logit_bias"),
        ({"logprobs": True, "top_logprobs": 21}, "top_logprobs"),
        ({"top_logprobs": 2}, "top_logprobs"),
        ({"stream": "yes"}, "stream"),
        ({"tools": [{"type": "function"}]}, "tools.0.function"),
        ({"tools": [{"type": "function", "function": {"name": ""}}]}, "tools.0.function.name"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tools": [TOOL], "tool_choice": "always"}, "tool_choice"),
        ({"tools": [TOOL], "tool_choice": {"type": "function", "function": {"name": "g"}}}, "tool_choice"),
        ({"functions": [{"name": "f"}], "function_call": {"name": "g"}}, "function_call"),
        ({"response_format": {"type": "xml"}}, "response_format.type"),
        ({"response_format": {"type": "json_schema"}}, "response_format.json_schema.schema"),
    ],
)
def test_error_names_the_invalid_parameter(wrong: dict[str, Any], param: str):
    with pytest.raises(BadParameter) as caught:
        to_ask(parse_chat({**BASE, **wrong}))
    assert caught.value.param == param


def test_error_for_an_unsupported_part_names_its_position():
    parts = [{"type": "text", "text": "what is"}, {"type": "input_audio", "input_audio": {}}]
    with pytest.raises(BadParameter, match=r"part 1 of type 'input_audio'"):
        _messages({"role": "user", "content": parts})


def test_invalid_model_name_is_an_unknown_model():
    with pytest.raises(UnknownModel):
        to_ask(parse_chat({**BASE, "model": "../etc/passwd"}))


def test_messages_are_converted_for_chat_templates():
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"a": 1}'}}
    broken = {"id": "2", "type": "function", "function": {"name": "f", "arguments": "{"}}
    developer, user, assistant, tool, refused = _messages(
        {"role": "developer", "content": "be kind"},
        {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}], "name": "ann"},
        {"role": "assistant", "content": None, "tool_calls": [call, broken], "annotations": []},
        {"role": "tool", "content": "5", "tool_call_id": "1"},
        {"role": "assistant", "refusal": "no", "content": None},
    )
    assert developer == {"role": "system", "content": "be kind"}
    assert user == {"role": "user", "content": "ab", "name": "ann"}
    arguments = [entry["function"]["arguments"] for entry in assistant["tool_calls"]]
    assert (assistant["content"], arguments) == ("", [{"a": 1}, "{"])
    assert tool == {"role": "tool", "content": "5", "tool_call_id": "1"}
    assert refused == {"role": "assistant", "content": "no"}


def test_messages_are_accepted_as_clients_store_them():
    function = {"name": "f", "arguments": "{}", "parsed_arguments": {}}
    (message,) = _messages({"role": "assistant", "parsed": None, "tool_calls": [{"function": function, "extra": 1}]})
    assert message["tool_calls"] == [{"id": "", "type": "function", "function": {"name": "f", "arguments": {}}}]


@pytest.mark.parametrize("field", ["prefix", "partial"])
def test_the_last_message_can_begin_the_answer(field: str):
    begun = {"role": "assistant", "content": "Par"}
    for fields, continues in (({field: True}, True), ({}, False)):
        parsed = parse_chat({**BASE, "messages": [{"role": "user", "content": "a"}, {**begun, **fields}]})
        assert to_ask(parsed).continues_last is continues


def test_old_and_odd_messages_are_accepted():
    called, answered, empty, parts = _messages(
        {"role": "assistant", "content": None, "function_call": {"name": "f", "arguments": "{}"}},
        {"role": "function", "name": "f", "content": "5"},
        {"role": "assistant", "content": None, "reasoning": "hm", "id": "msg_1", "provider_specific_fields": {}},
        {"role": "developer", "content": [{"type": "input_text", "text": "a"}]},
    )
    assert called["tool_calls"] == [{"id": "", "type": "function", "function": {"name": "f", "arguments": {}}}]
    assert answered == {"role": "tool", "name": "f", "content": "5"}
    assert empty == {"role": "assistant", "content": "", "reasoning_content": "hm"}
    assert parts == {"role": "system", "content": "a"}
    thought = [{"type": "thinking", "thinking": "hm"}, {"type": "text", "text": "a"}]
    assert _messages({"role": "assistant", "content": thought})[0]["content"] == "a"


# --- writing ------------------------------------------------------------------------------------


def _dialect(**fields: Any) -> ChatDialect:
    as_delta = fields.pop("as_delta", False)
    return ChatDialect(parse_chat({**BASE, **fields}), "chatcmpl-1", 1700000000, heartbeat_as_delta=as_delta)


def _events(data: bytes) -> list[dict[str, Any]]:
    """Parse the chunks of a stream, and check their form."""
    events: list[dict[str, Any]] = []
    for block in data.decode().split("\n\n"):
        if block and block != "data: [DONE]":
            assert block.startswith("data: ")
            assert "\n" not in block
            events.append(json.loads(block.removeprefix("data: ")))
    return events


HEAD = {"id": "chatcmpl-1", "created": 1700000000, "model": "fake/tiny", "object": "chat.completion.chunk"}


def _choice(delta: dict[str, Any], reason: str | None = None) -> dict[str, Any]:
    return {"index": 0, "delta": delta, "finish_reason": reason}


def test_stream_has_the_chunks_of_openai():
    dialect = _dialect(stream=True)
    first = _events(dialect.piece(TextPiece(0, TextDelta("hel")), MODEL))
    assert first == [
        {**HEAD, "choices": [_choice({"role": "assistant", "content": ""})]},
        {**HEAD, "choices": [_choice({"content": "hel"})]},
    ]
    second = _events(dialect.piece(TextPiece(0, TextDelta("lo")), MODEL))
    assert second == [{**HEAD, "choices": [_choice({"content": "lo"})]}]
    end = _events(dialect.ended(Ended(0, "stop", "END")))
    assert end == [{**HEAD, "choices": [_choice({}, "stop")]}]
    assert dialect.complete(Usage(3, 2)) == b"data: [DONE]\n\n"


def test_empty_answer_has_a_role_and_an_end():
    roles = [event["choices"][0]["delta"] for event in _events(_dialect(stream=True).ended(Ended(0, "length", None)))]
    assert roles == [{"role": "assistant", "content": ""}, {}]


def test_tokens_without_text_send_nothing():
    assert _dialect(stream=True).piece(TextPiece(0, TextDelta("", (Generated(0, 1),))), MODEL) == b""


def test_usage_is_sent_if_requested():
    dialect = _dialect(stream=True, stream_options={"include_usage": True})
    assert all(event["usage"] is None for event in _events(dialect.piece(TextPiece(0, TextDelta("a")), MODEL)))
    (last,) = _events(dialect.complete(Usage(3, 2)))
    assert last == {**HEAD, "choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 2, "total_tokens": 5}}


def test_every_choice_starts_with_a_role_in_the_order_that_clients_need():
    dialect = _dialect(stream=True, n=2)
    data = dialect.piece(TextPiece(1, TextDelta("b")), MODEL) + dialect.piece(TextPiece(0, TextDelta("a")), MODEL)
    roles = [event["choices"][0]["index"] for event in _events(data) if "role" in event["choices"][0]["delta"]]
    assert roles == [0, 1]


def test_log_probabilities_are_equal_streamed_and_complete():
    ids = tiny_tokenizer().encode("a😀").ids
    tokens = tuple(Generated(i, token_id, -0.5, ((ids[0], -0.5), (1, float("-inf")))) for i, token_id in enumerate(ids))
    dialect = _dialect(stream=True, logprobs=True, top_logprobs=2)
    data = dialect.piece(TextPiece(0, TextDelta("a", tokens[:1])), MODEL)
    data += dialect.piece(TextPiece(0, TextDelta("😀", tokens[1:])), MODEL)
    streamed = [
        entry for event in _events(data) for entry in event["choices"][0].get("logprobs", {"content": []})["content"]
    ]
    whole = _dialect(logprobs=True, top_logprobs=2).whole(
        [Choice("a😀", TextDelta("a😀", tokens), "stop", None)], Usage(1, 5), MODEL
    )
    assert streamed == json.loads(whole)["choices"][0]["logprobs"]["content"]
    assert streamed[0] == {
        "token": "a",
        "logprob": -0.5,
        "bytes": [97],
        "top_logprobs": [
            {"token": "a", "logprob": -0.5, "bytes": [97]},
            {"token": '"', "logprob": -9999.0, "bytes": [34]},
        ],
    }
    assert [byte for entry in streamed[1:] for byte in entry["bytes"]] == list("😀".encode())


def test_complete_response():
    body = json.loads(_dialect().whole([Choice("hi", TextDelta("hi"), "length", None)], Usage(3, 2), MODEL))
    assert body == {
        **HEAD,
        "object": "chat.completion",
        "choices": [
            {
                "index": 0,
                "message": {"role": "assistant", "content": "hi", "refusal": None},
                "logprobs": None,
                "finish_reason": "length",
            }
        ],
        "usage": {"prompt_tokens": 3, "completion_tokens": 2, "total_tokens": 5},
    }


def test_failed_stream_does_not_end_with_done():
    (event,) = _events(_dialect(stream=True).failed(NoRoom("the mesh is full", do="wait")))
    standard = {"message": "the mesh is full. Wait.", "type": "server_error", "param": None, "code": "no_room"}
    own = {"reason": "", "node": "", "summary": "the mesh is full", "remedy": "wait", "command": ""}
    assert event == {"error": standard | own}


def test_heartbeats_are_one_line_comments():
    *words, state = _dialect(stream=True).sign_of_life(Waiting("loading", 0.4, seconds_left=240)).splitlines()
    assert words == [b": loading 40%", b": 4 min left"]
    nothing_lost = {"waits_for": "", "interruption": None, "next_step": None}
    expected = {"phase": "loading", "done": 0.4, "seconds_left": 240, **nothing_lost}
    assert json.loads(state.removeprefix(b": meshinfer ")) == expected
    assert _dialect(stream=True).sign_of_life(None) == b": alive\n"


def test_heartbeats_can_be_deltas():
    dialect = _dialect(stream=True, as_delta=True)
    first, second = _events(dialect.sign_of_life(None)), _events(dialect.sign_of_life(None))
    assert first[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    assert second[0]["choices"][0]["delta"] == {}
    # The first delta contained the role.
    assert len(_events(dialect.piece(TextPiece(0, TextDelta("a")), MODEL))) == 1


def test_model_can_be_given_by_its_short_name():
    body = parse_chat({**BASE, "model": "qwen3-0.6b"})

    assert to_ask(body).model_id == "mlx-community/Qwen3-0.6B-4bit"
