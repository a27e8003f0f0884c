"""Errors for invalid input name the parameter, the value and what was expected. They never contain a prompt."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.api.admin.place_options import PlaceOptions, parse_options
from meshinfer.api.errors import BadParameter
from meshinfer.api.openai.chat import ChatBody, parse_chat, to_ask

CHAT: dict[str, Any] = {"model": "fake/tiny", "messages": [{"role": "user", "content": "hi"}]}
OPTIONS: dict[str, Any] = {"model_id": "fake/tiny"}
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"context": "many"}, "'context' is 'many'; expected a whole number"),
        ({"context": 1.5}, "'context' is 1.5; expected a whole number"),
        ({"concurrency": "0"}, "'concurrency' is '0'; expected at least 1"),
        ({"objective": "speed"}, "'objective' is 'speed'; expected 'latency', 'throughput' or 'fit'"),
        ({"nodes": ["a"] * 300}, "'nodes' has 300 entries; expected at most 256"),
        ({"model_id": None}, "'model_id' is missing. Add it."),
        ({"colour": "red"}, "unknown parameter 'colour'. Leave it out."),
    ],
)
def test_errors_for_invalid_options_of_a_placement(options: dict[str, Any], message: str):
    with pytest.raises(BadParameter) as refused:
        parse_options({**OPTIONS, **options})
    assert str(refused.value) == message


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"temperature": 11}, "'temperature' is 11; expected at most 10"),
        ({"stream": "yes"}, "'stream' is 'yes'; expected true or false"),
        ({"stop": ["a" * 1001]}, "'stop.0' has 1001 characters; expected at most 1000"),
        ({"logit_bias": [1]}, "'logit_bias' is a list of 1 entry; expected an object"),
        ({"messages": "x" * 99}, "'messages' is a text of 99 characters; expected a list"),
        ({"response_format": {"type": "json_schema"}},
         "'response_format.json_schema.schema' is missing; expected a JSON schema"),
        ({"tools": [{"function": {"name": None}}]}, "'tools.0.function.name' is missing; expected text"),
        ({"messages": [{"role": "user", "content": [{"type": "file"}]}]},
         "'messages.0.content.0' has no file; expected its content as base64, or the id of an upload"),
    ],
)  # fmt: skip
def test_errors_for_invalid_chat_bodies(change: dict[str, Any], message: str):
    with pytest.raises(BadParameter) as refused:
        to_ask(parse_chat({**CHAT, **change}))
    assert str(refused.value) == message


def refusal(read: Callable[[dict[str, Any]], object], body: dict[str, Any]) -> BadParameter | None:
    try:
        read(body)
    except BadParameter as refused:
        return refused
    return None


@pytest.mark.ci
@given(name=st.sampled_from(sorted(ChatBody.model_fields)), value=VALUES)
def test_every_error_for_a_chat_body_says_what_to_change(name: str, value: Any):
    refused = refusal(parse_chat, {**CHAT, name: value})
    assert refused is None or refused.expected or refused.do


@given(name=st.sampled_from(sorted(PlaceOptions.model_fields)), value=VALUES)
def test_every_error_for_options_says_what_to_change(name: str, value: Any):
    refused = refusal(parse_options, {**OPTIONS, name: value})
    assert refused is None or refused.expected or refused.do
