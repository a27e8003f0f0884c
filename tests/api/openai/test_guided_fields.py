"""Clients of vLLM and llama.cpp get the formats that they ask for in fields of their own."""

from __future__ import annotations

from typing import Any

import pytest

from meshinfer.api.dialect import AnswerFormat, RequestFacts
from meshinfer.api.errors import BadParameter
from meshinfer.api.openai.chat import adapt_chat
from meshinfer.api.openai.completions import adapt_completion

SCHEMA = {"type": "object"}
BY_SCHEMA = AnswerFormat("json_schema", '{"type":"object"}')
BY_CHOICE = AnswerFormat("lark", 'start: "yes" | "no"')


def format_of(**fields: Any) -> AnswerFormat | None:
    facts = RequestFacts("0" * 32, 0)
    chat, _ = adapt_chat({"model": "m", "messages": [{"role": "user", "content": "Hi"}], **fields}, facts)
    text, _ = adapt_completion({"model": "m", "prompt": "Hi", **fields}, facts)
    assert chat.answer_format == text.answer_format
    return chat.answer_format


@pytest.mark.parametrize(
    ("fields", "wanted"),
    [
        ({"structured_outputs": {"json": SCHEMA}}, BY_SCHEMA),
        ({"structured_outputs": {"regex": "a+"}}, AnswerFormat("regex", "a+")),
        ({"structured_outputs": {"choice": ["yes", "no"]}}, BY_CHOICE),
        ({"structured_outputs": {"json_object": True}}, AnswerFormat("json_object")),
        ({"guided_json": SCHEMA}, BY_SCHEMA),
        ({"guided_json": '{"type":"object"}'}, BY_SCHEMA),
        ({"guided_choice": ["yes", "no"]}, BY_CHOICE),
        ({"guided_regex": "a+", "guided_json": None}, AnswerFormat("regex", "a+")),
        ({"guided_grammar": "root ::= x"}, AnswerFormat("lark", "root ::= x")),
        ({"json_schema": SCHEMA, "grammar": ""}, BY_SCHEMA),
        ({"grammar": "root ::= x"}, AnswerFormat("lark", "root ::= x")),
        ({"response_format": {"type": "text"}}, None),
    ],
)
def test_each_field_asks_for_its_format(fields: dict[str, Any], wanted: AnswerFormat | None):
    assert format_of(**fields) == wanted


def test_two_formats_are_refused():
    with pytest.raises(BadParameter, match="'guided_regex' cannot be combined with 'guided_json'"):
        format_of(guided_json=SCHEMA, guided_regex="a+")
