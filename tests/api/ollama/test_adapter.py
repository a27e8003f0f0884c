"""`api.ollama.request` and `api.ollama.response`: parsing of request bodies, and the exact form of responses."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import ollama
import pytest

from meshinfer.api.dialect import AnswerFormat, Choice, Ended, RequestFacts, TextPiece, Timing, Usage
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.ollama.details import capabilities, details
from meshinfer.api.ollama.request import DEFAULT_SAMPLING, parse_chat, parse_generate
from meshinfer.api.ollama.response import adapt_ollama_chat, adapt_ollama_generate
from meshinfer.extras.simulator.cards import model_card
from meshinfer.planning.model_card import LayerCard, TensorBytes
from meshinfer.text.completion import TextDelta, ToolCall
from meshinfer.text.model import TextModel
from meshinfer.wire.requests import Generated
from tests.tools.text import tiny_tokenizer

HELLO = [{"role": "user", "content": "hello"}]
CHAT: dict[str, Any] = {"model": "fake/tiny", "messages": HELLO}
GENERATE: dict[str, Any] = {"model": "fake/tiny", "prompt": "hello"}
FACTS = RequestFacts("0" * 32, 1700000000, model="tiny:latest")
MODEL = TextModel(tiny_tokenizer(), None, {}, (), None, "secret")
TOOL = {"type": "function", "function": {"name": "weather", "parameters": {"type": "object", "properties": {}}}}
CALL = ToolCall("weather", '{"city": "Paris", "days": [1, 2]}')
TIMING = Timing(1.0, (), (), loaded_at=1.5, first_token_at=1.75, ended_at=2.75)


def test_options_are_converted():
    options = {"num_predict": 5, "num_ctx": 8192, "stop": "end", "seed": 7, "temperature": 0, "repeat_penalty": 1.2}
    ask = parse_chat({**CHAT, "options": {**options, "top_k": 3.0}}).ask
    assert (ask.max_new_tokens, ask.context_tokens, ask.stops, ask.seed) == (5, 8192, ("end",), 7)
    assert ask.sampling == {"temperature": 0, "top_k": 3, "top_p": 0.9, "repetition_penalty": 1.2, "penalty_last_n": 64}


def test_defaults_are_those_of_ollama():
    for options in ({}, {"num_predict": -1, "num_ctx": 0, "seed": -1, "temperature": None}):
        ask = parse_chat({**CHAT, "options": options}).ask
        assert ask.sampling == DEFAULT_SAMPLING
        assert (ask.max_new_tokens, ask.context_tokens, ask.seed) == (None, None, None)


def test_what_ollama_ignores_is_ignored():
    every = {**ollama.Options().model_dump(), "num_gpu": 1, "mirostat": 0, "num_keep": 4}
    extra = {"options": every, "truncate": True, "shift": True, "keep_alive": "5m", "template": None}
    assert parse_chat({**CHAT, **extra}) == parse_chat({**CHAT, "keep_alive": "5m"})


@pytest.mark.parametrize(
    ("given", "kind", "source"),
    [("json", "json_object", ""), ({"type": "object"}, "json_schema", '{"type":"object"}')],
)
def test_format_is_json_or_a_schema(given: Any, kind: Any, source: str):
    assert parse_generate({**GENERATE, "format": given}).ask.answer_format == AnswerFormat(kind, source)
    assert parse_generate({**GENERATE, "format": ""}).ask.answer_format is None


@pytest.mark.parametrize(
    ("think", "variables"),
    [
        (True, {"enable_thinking": True, "thinking": True}),
        (False, {"enable_thinking": False, "thinking": False}),
        ("xhigh", {"reasoning_effort": "xhigh", "enable_thinking": True, "thinking": True}),
        (None, {}),
    ],
)
def test_think_switches_reasoning(think: Any, variables: dict[str, Any]):
    assert parse_chat({**CHAT, "think": think}).ask.template_arguments == variables


def test_calls_and_results_reach_the_template():
    call = {"function": {"name": "a", "arguments": {"n": 1}}}
    turn = [
        {"role": "assistant", "thinking": "hm", "tool_calls": [call]},
        {"role": "tool", "content": "2", "tool_name": "a"},
    ]
    _, asked, result = parse_chat({**CHAT, "messages": [*HELLO, *turn]}).ask.messages
    assert asked["tool_calls"][0]["function"] == {"name": "a", "arguments": {"n": 1}}
    assert asked["reasoning_content"] == "hm"
    assert result == {"role": "tool", "content": "2", "name": "a"}


@pytest.mark.parametrize(("keep_alive", "task"), [(None, "load"), ("5m", "load"), (0, "unload"), ("0s", "unload")])
def test_request_without_a_prompt_loads_or_frees_the_model(keep_alive: Any, task: str):
    for request in (
        parse_chat({"model": "fake/tiny", "keep_alive": keep_alive}),
        parse_generate({"model": "fake/tiny", "keep_alive": keep_alive}),
    ):
        assert (request.task, request.ask.unload) == (task, task == "unload")
        assert request.ask.max_new_tokens == (0 if task == "unload" else 1)


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        (None, None),
        (300, 300),
        ("90", 90),
        ("5m", 300),
        ("1h30m", 5400),
        ("1.5s", 1.5),
        (0, 0),
        (-1, 1e10),
        ("-1m", 1e10),
    ],
)
def test_keep_alive_is_in_seconds_or_a_duration_of_go(given: Any, seconds: float | None):
    assert parse_chat({**CHAT, "keep_alive": given}).ask.keep_alive_seconds == seconds


@pytest.mark.parametrize("given", ["soon", "5 minutes", True, [5]])
def test_keep_alive_that_is_no_duration_is_refused(given: Any):
    with pytest.raises(BadParameter, match="keep_alive"):
        parse_chat({**CHAT, "keep_alive": given})


def test_generate_renders_a_conversation_unless_the_prompt_is_raw():
    ask = parse_generate({**GENERATE, "system": "be brief"}).ask
    assert [message["role"] for message in ask.messages] == ["system", "user"]
    assert ask.plain_prompt == "be brief\n\nhello"
    raw = parse_generate({**GENERATE, "raw": True}).ask
    assert (raw.prompts, raw.messages) == (("hello",), ())


@pytest.mark.parametrize(
    ("wrong", "param", "is_unsupported"),
    [
        ({"options": {"top_a": 0.5}}, "options.top_a", True),
        ({"template": "{{ .Prompt }}", "raw": True}, "template", False),
        ({"images": ["aGk="], "suffix": "x"}, "images", False),
        ({"options": {"temprature": 0}}, "options.temprature", True),
        ({"option": {}}, "option", True),
        ({"options": {"temperature": "hot"}}, "options.temperature", False),
        ({"options": []}, "options", False),
        ({"format": "xml"}, "format", False),
        ({"think": "hard"}, "think", False),
        ({"raw": True, "system": "be brief"}, "system", False),
        ({"context": [1, 2, 3]}, "context", False),
        ({"context": [-1]}, "context", False),
        ({"model": ""}, "model", False),
    ],
)
def test_error_names_the_parameter(wrong: dict[str, Any], param: str, is_unsupported: bool):
    with pytest.raises(BadParameter) as caught:
        parse_generate({**GENERATE, **wrong})
    assert (caught.value.param, isinstance(caught.value, UnsupportedParameter)) == (param, is_unsupported)


@pytest.mark.parametrize(
    ("message", "param"),
    [
        ({"role": "user", "content": "what is it?", "images": "aGk="}, "messages.0.images"),
        ({"role": "asistant", "content": "hi"}, "messages.0.role"),
        ("hi", "messages.0"),
    ],
)
def test_error_names_the_part_of_a_message(message: Any, param: str):
    with pytest.raises(BadParameter) as caught:
        parse_chat({**CHAT, "messages": [message]})
    assert caught.value.param == param


def _lines(*encoded: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in b"".join(encoded).splitlines()]


def test_streamed_chat_has_ollamas_lines():
    _, dialect = adapt_ollama_chat({**CHAT, "tools": [TOOL]}, FACTS)
    assert dialect.stream
    thinking, text, calls, end = _lines(
        dialect.begin(Usage(5, 0)),
        dialect.piece(TextPiece(0, TextDelta("", reasoning="hm")), MODEL),
        dialect.piece(TextPiece(0, TextDelta("I ask")), MODEL),
        dialect.piece(TextPiece(0, TextDelta("", tool_calls=(CALL, CALL))), MODEL),
        dialect.ended(Ended(0, "tool_calls", None, TIMING)),
        dialect.complete(Usage(5, 9)),
    )
    head = {"model": "tiny:latest", "created_at": "2023-11-14T22:13:20.000000Z"}
    assert thinking == {**head, "message": {"role": "assistant", "content": "", "thinking": "hm"}, "done": False}
    assert text == {**head, "message": {"role": "assistant", "content": "I ask"}, "done": False}
    first, second = calls["message"]["tool_calls"]
    assert first["function"] == {"index": 0, "name": "weather", "arguments": {"city": "Paris", "days": [1, 2]}}
    assert second["function"]["index"] == 1
    assert first["id"] != second["id"]
    assert end == {
        **head,
        "message": {"role": "assistant", "content": ""},
        "done": True,
        "done_reason": "stop",
        "total_duration": 1_750_000_000,
        "load_duration": 500_000_000,
        "prompt_eval_count": 5,
        "prompt_eval_duration": 250_000_000,
        "eval_count": 9,
        "eval_duration": 1_000_000_000,
    }
    for line in (thinking, text, calls, end):
        ollama.ChatResponse(**line)


def test_whole_answer_has_everything_in_one_object():
    token = Generated(0, tiny_tokenizer().encode("hello").ids[0], -0.5)
    _, dialect = adapt_ollama_chat({**CHAT, "stream": False, "logprobs": True}, FACTS)
    delta = TextDelta("hello", (token,), "hm", (CALL,))
    answer = json.loads(dialect.whole([Choice("hello", delta, "length", None, TIMING)], Usage(5, 1), MODEL))
    parsed = ollama.ChatResponse(**answer)
    assert not dialect.stream
    assert (parsed.message.content, parsed.message.thinking, parsed.done_reason) == ("hello", "hm", "length")
    assert parsed.message.tool_calls[0].function.arguments == {"city": "Paris", "days": [1, 2]}
    assert [(each.token, each.logprob) for each in parsed.logprobs] == [("hello", -0.5)]


def test_context_continues_the_conversation_streamed_or_not():
    body = {**GENERATE, "system": "be brief"}
    _, streamed = adapt_ollama_generate(body, FACTS)
    streamed.piece(TextPiece(0, TextDelta("wor")), MODEL)
    streamed.piece(TextPiece(0, TextDelta("ld")), MODEL)
    streamed.ended(Ended(0, "stop", None, TIMING))
    (last,) = _lines(streamed.complete(Usage(1, 2)))
    _, at_once = adapt_ollama_generate({**body, "stream": False}, FACTS)
    whole = json.loads(at_once.whole([Choice("world", TextDelta("world"), "stop", None)], Usage(1, 2), MODEL))
    assert whole["context"] == last["context"]
    messages = parse_generate({**GENERATE, "prompt": "and?", "context": last["context"]}).ask.messages
    assert [message["content"] for message in messages] == ["be brief", "hello", "world", "and?"]


def test_error_is_the_last_line_of_a_stream():
    _, dialect = adapt_ollama_chat(CHAT, FACTS)
    assert [line["error"] for line in _lines(dialect.failed(BadParameter("x", "a node left")))] == ["a node left"]


@pytest.mark.parametrize(
    ("kind", "tensors", "level"),
    [
        # 64 weights of 4 bits with a scale and a bias.
        ("q4g64", TensorBytes(32 * 10**6, 2 * 10**6, 4 * 10**6), "Q4"),
        ("mxfp4", TensorBytes(34 * 10**6), "MXFP4"),
        ("q4_k", TensorBytes(36 * 10**6), "Q4_K"),
        ("bfloat16", TensorBytes(0, 64 * 10**6, 128 * 10**6), "BF16"),
    ],
)
def test_size_of_a_model_is_its_number_of_weights(kind: str, tensors: TensorBytes, level: str):
    sizes = {"layers": (LayerCard(tensors, 0),) * 20, "embedding": TensorBytes(), "head": TensorBytes()}
    card = replace(model_card(), model_type="tiny", weight_kind=kind, **sizes)
    assert details(card) == {
        "parent_model": "",
        "format": "safetensors",
        "family": "tiny",
        "families": ["tiny"],
        "parameter_size": "1.3B",
        "quantization_level": level,
    }


def test_capabilities_follow_from_the_chat_template():
    assert capabilities("") == ["completion"]
    assert capabilities("{% for tool in tools %}{% endfor %}") == ["completion", "tools"]
    assert capabilities("{% if enable_thinking %}<think>{% endif %}") == ["completion", "thinking"]
