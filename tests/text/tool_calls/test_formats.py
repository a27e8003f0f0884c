"""Function calls and reasoning in an answer, token by token, in the form of every family that mlx-lm has a parser for."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from meshinfer.text.completion import TextAnswer, TextDelta
from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.text.tool_calls.formats import CallFormat, format_for
from meshinfer.text.tool_calls.own_formats import OWN_FORMATS
from meshinfer.wire.requests import Generated
from tests.tools.text import tiny_tokenizer

PARSERS = (
    *("json_tools", "qwen3_coder", "glm47", "longcat", "minimax_m2", "minicpm5", "muse_spark", "pythonic", "gemma4"),
    *("function_gemma", "kimi_k2", "kimi_k3", "mistral", "laguna"),
)
SPECIAL = (
    *("<|tool_call>", "<tool_call|>", '<|"|>', "<start_function_call>", "<end_function_call>", "<escape>"),
    *("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>", "<|tool_call_begin|>", "<|tool_call_end|>"),
    *("<|tool_call_argument_begin|>", "<|open|>", "<|close|>", "<|sep|>", "[TOOL_CALLS]", "[ARGS]"),
    *("<|tool_call_start|>", "<think>", "</think>"),
)
TOOLS = [
    {
        "type": "function",
        "function": {
            "name": name,
            "parameters": {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}},
        },
    }
    for name in ("weather", "news")
]
CALLS = [("weather", {"city": 'São "Paulo" 😀', "days": 3}), ("news", {"city": "05"})]


def _tokenizer(special: Sequence[str] = SPECIAL):
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens(list(special))
    return tokenizer


def _model(parser: str | None = None, template: str = "[ARGS]", special: Sequence[str] = SPECIAL) -> TextModel:
    chat = ChatTemplate(template, {}, datetime.now)
    return TextModel(_tokenizer(special), chat, {}, (), None, "secret", call_parser=parser)


def _deltas(model: TextModel, text: str, *, special: Sequence[str] = SPECIAL, is_complete: bool = True, **options: Any):
    answer = TextAnswer(model, options.pop("stops", []), tools=options.pop("tools", TOOLS), **options)
    ids = _tokenizer(special).encode(text).ids
    deltas = [answer.push(Generated(index, token_id)) for index, token_id in enumerate(ids)]
    return [*deltas, answer.finish(is_complete=is_complete)]


def _whole(deltas: Sequence[TextDelta]) -> tuple[str, str, list[tuple[str, Any]]]:
    calls = [(call.name, json.loads(call.arguments)) for delta in deltas for call in delta.tool_calls]
    return "".join(delta.text for delta in deltas), "".join(delta.reasoning for delta in deltas), calls


def _form(parser: str, template: str = "[ARGS]") -> CallFormat:
    form = format_for(parser, template)
    assert form is not None
    return form


@pytest.mark.parametrize("special", [SPECIAL, ()], ids=["marker is a token", "marker in many tokens"])
@pytest.mark.parametrize("parser", PARSERS)
def test_calls_of_every_family(parser: str, special: Sequence[str]):
    text = "I look it up.\n" + _form(parser).write(CALLS)
    expected = ("I look it up.", "", CALLS)
    assert _whole(_deltas(_model(parser, special=special), text, special=special)) == expected


@pytest.mark.parametrize("sign", [sign for sign, _ in OWN_FORMATS])
def test_calls_of_families_without_a_parser_in_mlx_lm(sign: str):
    model = _model(template=f"{{% raw %}}{sign}{{% endraw %}}", special=())
    assert model.call_format == dict(OWN_FORMATS)[sign]
    text = "" if model.call_format.is_first else "I look it up."
    written = f"{text}\n{model.call_format.write(CALLS)}"
    assert _whole(_deltas(model, written, special=())) == (text, "", CALLS)


@pytest.mark.parametrize("answer", ['{"city": "Paris"}', '{"name": "Ann", "parameters": {}}', 'like {"name": "news"}'])
def test_an_answer_in_json_is_no_call_of(answer: str):
    assert _whole(_deltas(_model(template="ipython"), answer)) == (answer, "", [])


@pytest.mark.parametrize("text", ["{", "}", "}{", "{}}"])
def test_a_call_of_llama_may_have_braces_in_its_text(text: str):
    model = _model(template="ipython")
    assert _whole(_deltas(model, model.call_format.write([("news", {"a": text})]))) == ("", "", [("news", {"a": text})])


def test_much_whitespace_is_not_held_back():
    deltas = _deltas(_model("json_tools"), "a" + "\n" * 500)
    assert len("".join(delta.text for delta in deltas[:-1])) > 400
    assert _whole(deltas)[0] == "a" + "\n" * 500


def test_ids_in_the_calls_of_mistral_are_no_names():
    text = '[TOOL_CALLS]news[CALL_ID]abcdef123[ARGS]{"a": 1}'
    assert _whole(_deltas(_model("mistral"), text)) == ("", "", [("news", {"a": 1})])


def test_calls_of_an_older_mistral():
    text = _form("mistral", "").write(CALLS)
    assert _whole(_deltas(_model("mistral", ""), text)) == ("", "", CALLS)


def test_each_call_comes_whole_as_soon_as_it_ends():
    text = _form("json_tools").write(CALLS)
    counts = [len(delta.tool_calls) for delta in _deltas(_model("json_tools"), text)]
    assert (counts.count(1), counts.count(0), counts[-2]) == (2, len(counts) - 2, 1)


def test_every_parser_of_mlx_lm_is_known_and_documented():
    package = find_spec("mlx_lm")
    assert package is not None
    (place,) = package.submodule_search_locations or ()
    names = {path.stem for path in Path(place, "tool_parsers").glob("[a-z]*.py")}
    assert names == set(PARSERS)
    page = (Path(__file__).parents[3] / "docs" / "reference" / "models.md").read_text(encoding="utf-8")
    assert [name for name in names if f"`{name}`" not in page] == []


GOOD = '<tool_call>{"name": "news", "arguments": {"a": "</tool_call>"}}</tool_call>'
NEWS = [("news", {"a": "</tool_call>"})]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("<think>\nhm\n</think>\n\nParis\n", ("Paris\n", "hm", [])),
        ("\n<think>hm</think>", ("", "hm", [])),
        ("<think>hm", ("", "hm", [])),
        ("a <think> b", ("a  b", "", [])),
        (f"<think>hm</think>\n{GOOD}\n{GOOD}\n", ("", "hm", NEWS * 2)),
        (f"a\n{GOOD} b", ("a b", "", NEWS)),
        # A call in reasoning counts only if the reasoning never ends.
        (f"<think>hm {GOOD} no</think>b", ("b", f"hm {GOOD} no", [])),
        (f"<think>hm {GOOD}", ("", "hm", NEWS)),
        # What looks like a call and is none stays text.
        ("<tool_call>no call</tool_call> b", ("<tool_call>no call</tool_call> b", "", [])),
        ("a\n<tool_call> b", ("a\n<tool_call> b", "", [])),
        ("a <tool_", ("a <tool_", "", [])),
        (f'<tool_call>{{"name": "x</tool_call>\n{GOOD}', ('<tool_call>{"name": "x</tool_call>', "", NEWS)),
        (f'<tool_call>{{"name":\n{GOOD}', ('<tool_call>{"name":', "", NEWS)),
        ('<tool_call>{"name": "news"}</tool_call>', ("", "", [("news", {})])),
        ('<tool_call>{"name": "news", "arguments": "{\\"a\\": 1}"}', ("", "", [("news", {"a": 1})])),
        ('<tool_call>{"name": 5}</tool_call>', ('<tool_call>{"name": 5}</tool_call>', "", [])),
    ],
)
def test_text_reasoning_and_calls_are_kept_apart(text: str, expected: tuple[str, str, list[Any]]):
    assert _whole(_deltas(_model("json_tools"), text)) == expected


def test_a_call_that_is_cut_off_stays_text():
    for parser in PARSERS:
        text = _form(parser).write([("weather", {"city": "Paris", "days": 3})])
        cut = text[: text.index("Paris") + 2]
        content, _, calls = _whole(_deltas(_model(parser, special=()), cut, special=(), is_complete=False))
        assert (content, calls) == (cut, []), parser


@pytest.mark.parametrize("form", [*map(_form, PARSERS), *dict(OWN_FORMATS).values()], ids=lambda form: form.start)
def test_a_second_call_that_is_cut_off_is_left_out(form: CallFormat):
    if form.is_first:
        return  # only one call can be read
    sign = next((sign for sign, known in OWN_FORMATS if known == form), "[ARGS]")
    parser = None if sign != "[ARGS]" else form.parser
    model = _model(parser, template=f"{{% raw %}}{sign}{{% endraw %}}", special=())
    text = form.write([("weather", {"days": 3}), ("news", {"city": "Paris"})])
    for end in (text.index("news") + 2, text.index("Paris") + 2):
        deltas = _deltas(model, f"Sure.\n{text[:end]}", special=(), is_complete=False)
        assert _whole(deltas) == ("Sure.", "", [("weather", {"days": 3})]), text[:end]


@pytest.mark.parametrize(
    "rest", ["<tool_", '<tool_call>{"name": "ne', '<tool_call>\n{"name": "news", "arguments": {"a']
)
def test_no_marker_is_left_of_a_call_that_is_cut_off_after_another(rest: str):
    deltas = _deltas(_model("json_tools"), f"{GOOD} b\n{rest}", is_complete=False)
    assert _whole(deltas) == ("b", "", NEWS)


def test_the_prompt_may_have_opened_the_reasoning():
    prompt = _tokenizer().encode("<think> <|im_end|>assistant\n<think>\n").ids
    assert _whole(_deltas(_model(), "hm</think>\nParis", prompt_ids=prompt)) == ("Paris", "hm", [])
    closed = _tokenizer().encode("assistant\n<think>\n\n</think>\n\n").ids
    assert _whole(_deltas(_model(), "Paris", prompt_ids=closed)) == ("Paris", "", [])


def test_without_tools_a_call_is_text():
    text = _form("json_tools").write(CALLS)
    assert _whole(_deltas(_model("json_tools"), text, tools=())) == (text, "", [])


def test_reasoning_tokens_are_counted():
    answer = TextAnswer(_model(), [])
    for index, token_id in enumerate(_tokenizer().encode("<think>to</think>hello").ids):
        answer.push(Generated(index, token_id))
    assert answer.reasoning_tokens == 3


def test_an_answer_ends_after_its_only_call():
    model = _model("json_tools")
    answer = TextAnswer(model, [], tools=TOOLS, parallel_calls=False)
    deltas: list[TextDelta] = []
    for index, token_id in enumerate(_tokenizer().encode(_form("json_tools").write(CALLS)).ids):
        deltas.append(answer.push(Generated(index, token_id)))
        if answer.is_over:
            break
    assert _whole(deltas) == ("", "", CALLS[:1])
    assert answer.calls == 1


def test_a_stop_string_ends_the_text_and_no_arguments():
    assert _whole(_deltas(_model("json_tools"), f"a{GOOD}", stops=["news"])) == ("a", "", NEWS)
    assert _whole(_deltas(_model("json_tools"), f"one two{GOOD}", stops=["two"])) == ("one ", "", [])


def test_log_probabilities_cover_the_text_for_the_reader():
    deltas = _deltas(_model("json_tools"), f"<think>hm</think>\n\nhello é{GOOD}")
    tokens = [token.token_id for delta in deltas for token in delta.tokens]
    assert tokens == _tokenizer().encode("hello é").ids
