"""Calls as models write them, unlike their templates: documented variants are read, and slips repaired or reported."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from meshinfer.text.tool_calls.formats import COMMON_FORMAT, CallFormat
from meshinfer.text.tool_calls.own_formats import OWN_FORMATS
from tests.text.tool_calls import test_written_calls as written
from tests.text.tool_calls.test_scanner import (
    GLM,
    MINIMAX,
    NAMED,
    QWEN,
    TEXT,
    Read,
    every_form,
    read,
    rejected_rest,
    tools_with,
)

LLAMA, DSML, GEMMA = dict(OWN_FORMATS)["ipython"], dict(OWN_FORMATS)["<｜DSML｜tool_calls>"], NAMED["gemma4"]
TOOLS = tools_with(city=TEXT, days={"type": "integer"})
VALUE = {"city": "Rome", "days": 2}
OBJECT = json.dumps({"name": "f", "arguments": VALUE})
PYTHON = "f(city='Rome', days=2)"


def call(form: CallFormat, value: Any = VALUE) -> str:
    return form.write([("f", value)])


READABLE = [
    (LLAMA, "<|python_tag|>" + json.dumps({"type": "function", "name": "f", "parameters": VALUE}, indent=4)),
    (LLAMA, json.dumps([{"name": "f", "parameters": VALUE}], indent=2)),
    (LLAMA, f"[{PYTHON}]"),
    (LLAMA, f"<|python_tag|>[{PYTHON}]"),
    (LLAMA, '<|python_tag|>f.call(city="Rome", days="2")'),
    (LLAMA, f"<function=f>{json.dumps(VALUE)}</function>"),
    (NAMED["pythonic"], f"<|tool_call_start|>[{OBJECT}]<|tool_call_end|>"),
    (NAMED["mistral"], f"[TOOL_CALLS]f{json.dumps(VALUE)}"),
    (COMMON_FORMAT, OBJECT),
    (COMMON_FORMAT, f"[{PYTHON}]"),
    (COMMON_FORMAT, f"<tool_call>[{OBJECT}]</tool_call>"),
    (COMMON_FORMAT, f"<tools>\n{OBJECT}\n</tools>"),
    (COMMON_FORMAT, f"<tool_call>{OBJECT[:-1]}</tool_call>"),
    (COMMON_FORMAT, f"<tool_call>{OBJECT}}}</tool_call>"),
    (GEMMA, "<|tool_call>:f{city:Rome,days:2<tool_call|>"),
    (DSML, call(DSML).replace("tool_calls", "toolcalls")),
    (DSML, call(DSML).replace("</｜DSML｜invoke>", "")),
    (DSML, call(DSML).replace("true", "false")),
    (QWEN, call(QWEN).replace("tool_call", "function_call")),
    (QWEN, call(QWEN).replace("</function>", "")),
    (QWEN, call(QWEN).replace("</parameter>\n", "")),
    (QWEN, call(QWEN).replace("\n", "").replace("</parameter>", "", 1)),
    (GLM, call(GLM).replace("</arg_value>", "")),
    (MINIMAX, call(MINIMAX).replace("</parameter>", "", 1)),
]


@pytest.mark.parametrize(("form", "text"), READABLE)
def test_a_call_with_one_reading_is_read_unless_it_is_cut_off(form: CallFormat, text: str) -> None:
    assert read(form, text, TOOLS, most=1) == read(form, text, TOOLS, most=999) == Read(calls=[VALUE])
    for end in range(text.rindex("2") + 2):
        assert not read(form, text[:end], TOOLS, most=999, is_complete=end % 2 == 0).calls, text[:end]


@every_form
def test_needless_quotes_and_wrappers_are_removed(form: CallFormat) -> None:
    for value in ({**VALUE, "days": "2"}, {"arguments": VALUE}, {"arguments": json.dumps(VALUE)}):
        assert read(form, call(form, value), TOOLS).calls == [VALUE]
    declared = tools_with(arguments={"type": "object"}, city=TEXT, days={})
    assert read(form, call(form, {"arguments": VALUE}), declared).calls == [{"arguments": VALUE}]


@pytest.mark.ci
@every_form
def test_no_missing_or_misspelt_tag_changes_an_argument(form: CallFormat) -> None:
    tools = [{"function": {"name": "f", "parameters": {**TOOLS[0]["function"]["parameters"], "required": [*VALUE]}}}]
    for count in (1, 2):
        text = form.write([("f", VALUE)] * count)
        for tag in re.finditer(r"<[^<>]{6,}>\n?", text):
            for damaged in ("", tag[0][:4] + tag[0][5:]):
                slip = text[: tag.start()] + damaged + text[tag.end() :]
                assert all(each == VALUE for each in read(form, slip, tools, most=999).calls), slip


@pytest.mark.parametrize(
    ("form", "text"),
    [
        (LLAMA, '{\n  "name": "Ada"\n}'),
        (LLAMA, "[1] f(x) is {a}"),
        (COMMON_FORMAT, f"{OBJECT} would call it."),
        (COMMON_FORMAT, "[f(x)] is <toolbar> a <function> list"),
        (COMMON_FORMAT, json.dumps(TOOLS[0]["function"])),
        (QWEN, f"I have:\n<tools>\n{json.dumps(TOOLS[0]['function'])}\n</tools>"),
        (COMMON_FORMAT, f"<tool_response>\n{OBJECT}\n</tool_response>"),
        (GEMMA, "<|tool_call>call:f{city:Rome days:2}<tool_call|>"),
        (GEMMA, "<|tool_call>call:f{city:Rome, note: old}<tool_call|>"),
        (QWEN, call(QWEN, {"city": "a = '<parameter=days>'"})),
        (QWEN, call(QWEN, {"city": "Rome", "why": "b"}).replace("</parameter>\n", "", 1)),
    ],
)
def test_nothing_is_guessed(form: CallFormat, text: str) -> None:
    assert read(form, text, TOOLS) == Read(text)


def test_valid_arguments_are_not_taken_for_slips() -> None:
    tools = tools_with(code=TEXT, trip={"anyOf": [TOOLS[0]["function"]["parameters"], {"type": "object"}]})
    for value in ({"code": 'end = "</parameter>"\nstart = "<parameter=code>"'}, {"trip": {"days": "2"}}):
        assert read(QWEN, call(QWEN, value), tools).calls == [value]


def test_a_call_without_arguments_may_close_itself() -> None:
    text = '<｜DSML｜tool_calls>\n<｜DSML｜invoke name="f" />\n</｜DSML｜tool_calls>'
    assert read(DSML, text) == read(QWEN, "<tool_call><function=f/></tool_call>") == Read(calls=[{}])


@pytest.mark.parametrize(
    ("completion", "expected"),
    [
        ("analysis<|message|>R<|channel|>final It is.", ("R", "It is.", [])),
        ("commentary<|message|>A<|end|><|start|>assistant<|channel|>final<|message|>B", ("", "A\n\nB", [])),
        (f'commentary to=functions.{written.NAME} <|constrain|>json{{"-n": 1}}', ("", "", [{"-n": 1}])),
    ],
)
def test_no_message_of_gpt_oss_is_lost(completion: str, expected: Any) -> None:
    model = written.model_of("", "<|start|>", "<|message|>", "<|end|>", "<|channel|>", "<|constrain|>")
    assert written.read(model, f"<|channel|>{completion}") == expected


@every_form
def test_a_forced_call_allows_any_key_of_a_dictionary(form: CallFormat) -> None:
    tools = tools_with(sizes={"type": "object", "additionalProperties": {"type": "integer"}})
    value = {"sizes": {"north side": 1, "src/é.py": 2}}
    assert not rejected_rest(form, tools, call(form, value))
    assert read(form, call(form, value), tools).calls == [value]


@every_form
def test_a_forced_call_keeps_all_but_the_unsupported_keyword(form: CallFormat) -> None:
    tools = tools_with(
        city={**TEXT, "pattern": "^(?!x)[A-Z][a-z]+$", "maxLength": 5}, days={"enum": [2], "required": True}
    )
    assert not rejected_rest(form, tools, call(form))
    for wrong in ({"days": 3}, {"city": "rome"}, {"city": "Romeee"}):
        assert rejected_rest(form, tools, call(form, VALUE | wrong)), wrong
