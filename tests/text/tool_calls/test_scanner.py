"""Arguments survive every format exactly, wherever the tokens end, and a broken call is never complete."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass, field
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer

from meshinfer.text.grammar.compiler import Lark, limits
from meshinfer.text.parsing.reasoning import AnswerPiece, Buffer, MarkedParts, Markers
from meshinfer.text.tool_calls.cursor import TextCursor
from meshinfer.text.tool_calls.formats import COMMON_FORMAT, CallFormat, format_for
from meshinfer.text.tool_calls.grammar import call_rules
from meshinfer.text.tool_calls.own_formats import OWN_FORMATS
from meshinfer.text.tool_calls.schemas import ALL_KINDS, ValueSchema
from tests.text.tool_calls.test_formats import PARSERS

NAMED = {name: form for name in PARSERS if (form := format_for(name, "[ARGS]"))}
QWEN, GLM, MINIMAX = NAMED["qwen3_coder"], NAMED["glm47"], NAMED["minimax_m2"]
FORMS = [*NAMED.values(), format_for("mistral", ""), *dict(OWN_FORMATS).values()]
every_form = pytest.mark.parametrize("form", FORMS, ids=lambda form: form.parser)

TEXT = {"type": "string"}
PLAIN = (
    "a",
    "  x = 1",
    "\n",
    "\r\n",
    "\t",
    "1.10",
    "007",
    "5",
    "true",
    '"',
    "'",
    "\\",
    "\\n",
    "é😀",
    "{}",
    "[1]",
    "&lt;",
)
MARKUP = (
    "<",
    "</parameter>",
    "<parameter=x>",
    "</function>",
    "</arg_value>",
    "</think>",
    "<tool_call>",
    "]]>",
    "</param>",
)


def tools_with(**properties: Any) -> list[Any]:
    return [{"function": {"name": "f", "parameters": {"type": "object", "properties": properties}}}]


WRITE = tools_with(text=TEXT, path=TEXT)


@dataclass
class Read:
    content: str = ""
    reasoning: str = ""
    calls: list[Any] = field(default_factory=list)
    deltas: int = field(default=0, compare=False)


def read(form: CallFormat, text: str, tools: Any = WRITE, *, most: int = 5, is_complete: bool = True) -> Read:
    """Split `text` in random chunks of at most `most` characters. Checks that the deltas add up to the calls."""
    splitter, rng = MarkedParts(Markers(("<think>", "</think>"), form, tools)), random.Random(len(text))
    parts, position = [], 0
    while position < len(text):
        parts += splitter.push(AnswerPiece(text[position : (position := position + rng.randint(1, most))]))
    out, streamed = Read(), list[str]()
    for part in parts + splitter.finish(is_complete=is_complete):
        if (delta := part.call_delta) is None:
            assert not streamed
            setattr(out, part.kind, getattr(out, part.kind) + "".join(piece.text for piece in part.pieces))
            continue
        assert bool(delta.name) == (not streamed)
        streamed.append(delta.arguments)
        out.deltas += 1
        assert [call.arguments for call in part.calls] == (["".join(streamed)] if delta.end == "complete" else [])
        out.calls += [json.loads(call.arguments) for call in part.calls]
        if delta.end == "broken":
            with pytest.raises(json.JSONDecodeError):
                json.loads("".join(streamed))
        streamed = [] if delta.end else streamed
    assert not streamed
    return out


def random_value(
    rng: random.Random, words: tuple[str, ...], definitions: dict[str, Any], depth: int
) -> tuple[Any, Any]:
    """A schema and a value of it. At depth 0, an object."""
    kind = rng.choice(
        ["string", "string", "integer", "number", "boolean", "enum", "array", "object"][: 8 - depth // 3 * 2]
    )
    if not depth or kind == "object":
        members = {
            key: random_value(rng, words, definitions, depth + 1) for key in rng.sample(["a", "-n", "b_c", "name"], 3)
        }
        schema = {"type": "object", "properties": {key: each[0] for key, each in members.items()}}
        value = {key: each[1] for key, each in members.items() if rng.random() < 0.8}
    elif kind == "array":
        items, item = random_value(rng, words, definitions, depth + 1)
        schema, value = {"type": "array", "items": items}, [item] * rng.randrange(3)
    elif kind == "enum":
        schema = {"enum": ["5", " a", "true", 7]}
        value = rng.choice(schema["enum"])
    else:
        text = "".join(rng.choices(words, k=rng.choice([0, 1, 1, 9])))
        numbers = {"integer": rng.randint(-9, 10 ** rng.choice([1, 19])), "number": round(rng.uniform(-9, 9), 3)}
        schema, value = {"type": kind}, {"string": text, "boolean": rng.random() < 0.5, **numbers}[kind]
    for wrapper in rng.choices(["$ref", "allOf", "anyOf", "type"], k=rng.randrange(3) if depth else 0):
        if wrapper == "$ref":
            definitions[name := f"D{len(definitions)}"] = schema
            schema = {"$ref": f"#/$defs/{name}"}
        elif wrapper == "allOf":
            schema = {"allOf": [schema]}
        else:
            is_simple = wrapper == "type" and isinstance(schema.get("type"), str)
            schema = (
                {**schema, "type": [schema["type"], "null"]} if is_simple else {"anyOf": [schema, {"type": "null"}]}
            )
            value = None if rng.random() < 0.2 else value
    return schema, value


def random_call(seed: int, words: tuple[str, ...]) -> tuple[list[Any], Any]:
    definitions: dict[str, Any] = {}
    schema, value = random_value(random.Random(seed), words, definitions, 0)
    return [{"function": {"name": "f", "parameters": {**schema, "$defs": definitions}}}], value


def as_text(value: Any) -> str:
    """For comparisons in which 1, 1.0 and true differ."""
    return json.dumps(value, sort_keys=True)


@pytest.mark.ci
@every_form
def test_random_arguments_survive_the_round_trip(form: CallFormat) -> None:
    for seed in range(40):
        tools, value = random_call(seed, PLAIN + MARKUP)
        values = [value] * (1 + seed % 2)
        text = form.write(("f", each) for each in values)
        found = read(form, text, tools, most=(1, 7, 999)[seed % 3])
        assert (found.content, as_text(found.calls)) == ("", as_text(values)), text


def rejected_rest(form: CallFormat, tools: Any, text: str) -> bytes:
    grammar = "\n".join(["start: calls", *call_rules(form, tools, Lark({}), parallel=True)])
    matcher = LLMatcher(LLTokenizer("byte", slices=[]), grammar, log_level=0, limits=limits())
    assert not matcher.is_error(), matcher.get_error()
    return text.encode()[matcher.try_consume_tokens(list(text.encode())) :]


@pytest.mark.ci
@every_form
def test_a_forced_call_allows_random_arguments(form: CallFormat) -> None:
    for seed in range(8):
        tools, value = random_call(seed, PLAIN)
        text = form.write([("f", value)] * 2)
        assert not rejected_rest(form, tools, text), text


@every_form
def test_a_forced_call_allows_xml_and_recursive_schemas(form: CallFormat) -> None:
    tools = tools_with(children={"type": "array", "items": {"$ref": "#"}}, text=TEXT)
    value = {"children": [{"children": []}], "text": '<a>\n<parameter name="x">1</parameter>\n</a>'}
    assert not rejected_rest(form, tools, form.write([("f", value)]))


@pytest.mark.ci
@every_form
def test_a_call_that_ends_inside_a_value_is_never_complete(form: CallFormat) -> None:
    value = {"path": "a", "text": 'x</parameter>\n"}} </arg_value> )] END'}
    text = form.write([("f", value)])
    for end in range(len(text) + 1):
        found = read(form, text[:end], is_complete=False).calls
        assert found == [] or (found == [value] and end > text.index("END") + 3), text[:end]
    assert read(form, text[: text.index("END")]).calls == []


@pytest.mark.ci
@every_form
def test_damaged_calls_read_alike_in_any_chunks(form: CallFormat) -> None:
    rng, text = random.Random(0), form.write([("f", {"path": "a", "text": "b\nc", "n": [1, {"d": "e"}]})] * 2)
    for _ in range(30):
        start = rng.randrange(len(text))
        damaged = text[:start] + rng.choice(PLAIN + MARKUP) + text[start + rng.randrange(9) :]
        assert read(form, damaged, most=1).calls == read(form, damaged, most=999).calls, damaged


@pytest.mark.parametrize("form", [QWEN, GLM, MINIMAX, NAMED["minicpm5"]], ids=lambda form: form.parser)
def test_a_file_may_contain_the_markup_of_calls(form: CallFormat) -> None:
    call = form.write([("f", {"text": "1", "path": "2"})])
    for text in (
        call,
        f"An example:\n{call}\n{call}\nDone.",
        call.partition("1")[0],
        f"{call.partition('2')[2]} ends it",
    ):
        values = [{"text": text, "path": "a"}, {"path": "b", "text": text}]
        assert read(form, form.write(("f", each) for each in values)) == Read(calls=values)


@pytest.mark.ci
@pytest.mark.parametrize("form", [QWEN, COMMON_FORMAT, NAMED["gemma4"]], ids=lambda form: form.parser)
def test_a_call_of_a_megabyte_streams_with_linear_work(form: CallFormat, monkeypatch: pytest.MonkeyPatch) -> None:
    copied, cursor_slice, raw = list[int](), TextCursor.slice, Buffer.raw

    def counted(text: str) -> str:
        copied[-1] += len(text) + 1
        return text

    monkeypatch.setattr(TextCursor, "slice", lambda *given: counted(cursor_slice(*given)))
    monkeypatch.setattr(Buffer, "raw", property(lambda buffer: counted(raw.__get__(buffer))))
    for lines in (1_000, 10_000):
        copied.append(0)
        value = {"text": '<parameter name="x">1</parameter>\n'.rjust(100, ".") * lines}
        found = read(form, form.write([("f", value)]), most=60)
        assert found.calls == [value]
        assert found.deltas > lines
    assert copied[1] < 11 * copied[0]


@pytest.mark.parametrize(
    ("schema", "written", "expected"),
    [
        *(({"type": ["string", "number"]}, *each) for each in (("5", 5), ("05", "05"), ("1.10", "1.10"), (" 5", " 5"))),
        *(({"oneOf": [TEXT, {"items": TEXT}]}, *each) for each in (('["a"]', ["a"]), ("[a-z]+", "[a-z]+"))),
        *(({"type": "integer"}, *each) for each in ((" 5 ", 5), ("5.0", 5), ("many", "many"))),
        ({"type": "boolean"}, "False", False),
        ({"type": "string", "nullable": True}, "None", None),
        ({"enum": ["a"]}, " a ", "a"),
        ({"type": "object"}, "{'a': [True, '\\x07'],}", {"a": [True, "\a"]}),
        ({"$ref": "#/properties/x"}, "text", "text"),
    ],
)
def test_the_schema_decides_the_type(schema: Any, written: str, expected: Any) -> None:
    found = read(QWEN, QWEN.write([("f", {"x": written})]), tools_with(x=schema))
    assert as_text(found.calls) == as_text([{"x": expected}])


@pytest.mark.parametrize(
    "node", [True, {"type": 5}, {"anyOf": "a"}, {"$ref": "other.json"}, {"allOf": [{"$ref": "#"}] * 9}]
)
def test_a_schema_that_cannot_be_understood_allows_every_type(node: Any) -> None:
    assert ValueSchema(node).kinds == ALL_KINDS


CALL = QWEN.write([("f", {"path": "a"})])
BARE = CALL.removeprefix("<tool_call>\n")
A = [{"path": "a"}]


@pytest.mark.parametrize("form", [QWEN, GLM, MINIMAX], ids=lambda form: form.parser)
def test_code_may_quote_single_tags(form: CallFormat) -> None:
    assert form.parameters is not None
    opener, closer = form.parameters.opening_tag, form.parameters.after_value.strip()
    end = closer + (form.after_arguments + form.closing).replace("\n", "")
    values = [{"text": text} for text in (f"a = '{opener}'", f"b = '{closer}'", f"c = '{end}'\nd = '{opener}'\n")]
    assert read(form, form.write(("f", each) for each in values)) == Read(calls=values)


def test_a_call_before_a_remark_outlasts_a_later_cut() -> None:
    assert read(QWEN, f"{CALL} Next: {CALL[:-30]}", is_complete=False) == Read("Next:", "", A)


@pytest.mark.parametrize(
    ("form", "text", "expected"),
    [
        (QWEN, f"Look.\n\n{BARE}", Read("Look.", "", A)),
        (QWEN, BARE.removesuffix("</tool_call>") * 2 + "Done.", Read("Done.", "", A * 2)),
        (QWEN, CALL.removesuffix("</tool_call>") + BARE, Read("", "", A * 2)),
        (QWEN, f"{CALL}\nand\n{CALL}", Read("and", "", A * 2)),
        (QWEN, CALL.replace("=f>", "=f").replace("=path>", "=path"), Read("", "", A)),
        (QWEN, QWEN.write([("f", {"path": "a", "why": "b"})]), Read(calls=[{"path": "a", "why": "b"}])),
        (QWEN, COMMON_FORMAT.write([("f", A[0])]), Read("", "", A)),
        (QWEN, f"<think>I use <tool_call> now.\n{CALL}", Read("", "I use <tool_call> now.", A)),
        (QWEN, CALL.replace("\n", "\r\n"), Read("", "", A)),
        (QWEN, f"<think>{BARE}", Read("", "", A)),
        (QWEN, f"<think>{CALL} No.</think>Yes.", Read("Yes.", f"{CALL} No.")),
        (GLM, '<tool_call>f\n{"path": "a"}</tool_call>', Read("", "", A)),
        (COMMON_FORMAT, '{"name": "f", "arguments": {"path": "a"}}\n</tool_call>', Read("", "", A)),
        (MINIMAX, "<invoke name='f'><parameter name=path>a</parameter></invoke>", Read("", "", A)),
        (COMMON_FORMAT, '<tool_call>{"arguments": {"path": "\\u0061"}, "name": "f"}', Read("", "", A)),
    ],
)
def test_habits_of_models_are_understood(form: CallFormat, text: str, expected: Read) -> None:
    assert read(form, text) == read(form, text, most=999) == expected


@pytest.mark.parametrize(
    ("form", "text"),
    [
        (QWEN, "Write <function=f> or <tool_call> first."),
        (QWEN, BARE.replace("=f", "=unknown")),
        (QWEN, CALL.replace("</parameter>", "</param>")),
        (QWEN, QWEN.write([("f", {"path": "a", "text": "b"})]).replace("=text", "=path")),
        (QWEN, QWEN.write([("f", A[0])] * 2).replace("</parameter>", "", 1)),
        (COMMON_FORMAT, 'Send {"name": "f", "arguments": {"path": "a"}}'),
        (COMMON_FORMAT, '<tool_call>{"name": "f", "params": {"text": "a"}}</tool_call>'),
        (COMMON_FORMAT, '<tool_call>{"name": "f", "arguments": {"text": "it\\\'s"}}</tool_call>'),
        (GLM, "It begins with <tool_call> tags."),
        (COMMON_FORMAT, '<tool_call>{"name": "f", "arguments": {"text": "a"}, "path": "b"}</tool_call>'),
        (COMMON_FORMAT, '<tool_call>{"name": "f", "arguments": {"text": "a"}} b"}}</tool_call>'),
        (COMMON_FORMAT, '<tool_call>{"name": "f", "arguments": {"text": ' + "[" * 999),
    ],
)
def test_what_cannot_be_read_stays_text(form: CallFormat, text: str) -> None:
    assert read(form, text) == Read(text)
