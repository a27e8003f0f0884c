"""A grammar begins after the model's reasoning, in the form in which each family marks it."""

from __future__ import annotations

import json
from typing import Any

import pytest
from llguidance import LLMatcher
from tokenizers import Tokenizer

from meshinfer.base.errors import BadInput
from meshinfer.text.completion import TextAnswer
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.process import split_beginning, vocabulary_of
from meshinfer.text.grammar.response import answer_grammar, continued_call_grammar, continued_text_grammar
from meshinfer.text.model import TextModel
from meshinfer.text.parsing.continuation import BegunResponse
from meshinfer.wire.grammar_process import Follow
from meshinfer.wire.requests import Generated
from tests.tools.text import sentencepiece_tokenizer, tiny_tokenizer

TEXT = grammar_of("regex", "Paris|Rome")
TOOL = {"type": "function", "function": {"name": "f", "parameters": {"type": "object", "properties": {}}}}


def model_with(*special: str, ordinary: tuple[str, ...] = ()) -> tuple[TextModel, Tokenizer]:
    def tokenizer() -> Tokenizer:
        made = tiny_tokenizer()
        made.add_special_tokens(list(special))
        made.add_tokens(list(ordinary))
        return made

    return TextModel(tokenizer(), None, {}, (265,), None, "secret"), tokenizer()


PLAIN = model_with()
SPECIAL = model_with("<think>", "</think>")
ORDINARY = model_with(ordinary=("<think>", "</think>"))
HARMONY = model_with(*(f"<|{name}|>" for name in ("start", "end", "message", "channel", "constrain", "call")))
MUSE = model_with(*(f"<|{name}|>" for name in ("start", "eom", "message")))
FINAL = "<|channel|>final<|message|>Paris"


@pytest.mark.parametrize(
    ("used", "prompt", "answer", "fits"),
    [
        (PLAIN, "", "Paris", True),
        (PLAIN, "", "Berlin", False),
        (SPECIAL, "", "Paris", True),
        (SPECIAL, "", "<think>Rome?\nNo.</think>\n\nParis", True),
        (SPECIAL, "", "<think>Rome?\nNo.</think>\n\nBerlin", False),
        (SPECIAL, "<think>\n", "Rome? No.</think>Paris", True),
        (SPECIAL, "<think>\n", "Paris", False),
        (SPECIAL, "<think>\n\n</think>\n", "Paris", True),
        (SPECIAL, "<think>\n\n</think>\n", "<think>Hm.</think>Paris", False),
        (SPECIAL, "</think>", "</think>Paris", False),
        (ORDINARY, "<think></think>", "<think>Hm.</think>Paris", False),
        (ORDINARY, "", "Paris", True),
        (ORDINARY, "", "<think>Rome?\nNo.</think>\n\nParis", True),
        (ORDINARY, "<think>\n", "Rome? No.</think>Paris", True),
        (HARMONY, "", FINAL, True),
        (HARMONY, "", f"<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant{FINAL}", True),
        (HARMONY, "", "Paris", False),
        (MUSE, "", "to=self<|message|>Hm.<|eom|><|start|>assistant to=user<|message|>Rome", True),
        (MUSE, "", "to=user<|message|>Rome", True),
    ],
)
def test_format_applies_after_reasoning(used: tuple[TextModel, Tokenizer], prompt: str, answer: str, fits: bool):
    model, tokenizer = used
    assert accepts(model, answer_grammar(model, tokenizer.encode(prompt).ids, text=TEXT), tokenizer, answer) == fits


def test_answer_is_a_call_or_matches_the_format():
    model, tokenizer = SPECIAL
    call = '<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>'
    either = answer_grammar(model, (), text=TEXT, tools=[TOOL])
    only_calls = answer_grammar(model, (), tools=[TOOL])
    assert accepts(model, either, tokenizer, call)
    assert accepts(model, either, tokenizer, "Paris")
    assert accepts(model, only_calls, tokenizer, f"<think>Hm</think>{call}")
    assert not accepts(model, only_calls, tokenizer, "Paris")


@pytest.mark.parametrize(("ordinary", "may_begin_with_tag"), [((), False), (("<tool_call>",), True)])
def test_a_forbidden_call_cannot_begin_with_a_misspelt_marker(ordinary: tuple[str, ...], may_begin_with_tag: bool):
    model, tokenizer = model_with(ordinary=ordinary)
    grammar = answer_grammar(model, (), any_text=True)
    assert accepts(model, grammar, tokenizer, "\nIt has <b>.")
    assert accepts(model, grammar, tokenizer, "<tool_ call>") == may_begin_with_tag


def test_thinking_off_allows_only_empty_reasoning():
    model, tokenizer = SPECIAL
    grammar = answer_grammar(model, (), text=TEXT, thinks=False)
    assert accepts(model, grammar, tokenizer, "<think>\n</think>\n\nParis")
    assert not accepts(model, grammar, tokenizer, "<think>Hm.</think>Paris")


@pytest.mark.parametrize(("prompt", "fits"), [("</think>", True), ("</think>\n", False)])
def test_json_gets_no_second_space_after_closed_reasoning(prompt: str, fits: bool):
    model, tokenizer = SPECIAL
    grammar = answer_grammar(model, tokenizer.encode(prompt).ids, text=grammar_of("json_object", ""))
    assert accepts(model, grammar, tokenizer, "{}")
    assert accepts(model, grammar, tokenizer, "\t\t{}") == fits


def test_no_reasoning_follows_the_beginning_of_a_text():
    model, tokenizer = SPECIAL
    grammar = answer_grammar(model, tokenizer.encode("It is").ids, text=TEXT, begun=BegunResponse("It is"))
    assert accepts(model, grammar, tokenizer, "Paris")
    assert not accepts(model, grammar, tokenizer, "<think>Hm.</think>Paris")


def test_marker_that_matches_the_format_stays_text_after_closed_reasoning():
    model, tokenizer = ORDINARY
    answer = TextAnswer(model, (), prompt_ids=tokenizer.encode("<think></think>").ids, has_grammar=True)
    deltas = [answer.push(Generated(*each)) for each in enumerate(model.encode_answer("<think> is a tag"))]
    assert "".join(delta.text for delta in (*deltas, answer.finish())) == "<think> is a tag"


def test_calls_in_channels():
    model, tokenizer = HARMONY
    call = "<|channel|>commentary to=functions.f <|constrain|>json<|message|>{}<|call|>"
    assert accepts(model, answer_grammar(model, (), tools=[TOOL]), tokenizer, call)


def test_space_that_a_tokenizer_puts_before_each_text_is_allowed():
    model = TextModel(sentencepiece_tokenizer(), None, {}, (2,), None, "secret")
    tokenizer = sentencepiece_tokenizer()
    (space_a,) = tokenizer.encode("a", add_special_tokens=False).ids
    assert model.token_text(space_a)[1] == b" a"
    assert accepts(model, answer_grammar(model, (), text=grammar_of("regex", "ab")), tokenizer, "ab")


CITY = grammar_of("json_schema", '{"properties": {"city": {"type": "string"}, "large": {"type": "boolean"}}}')


@pytest.mark.parametrize("used", [PLAIN, SPECIAL, HARMONY])
@pytest.mark.parametrize(
    ("text", "begun", "rest", "whole"),
    [
        (TEXT, "Pa", "ris", "Paris"),
        (grammar_of("regex", r" a\n\nb"), " a\n", "\nb", "b"),
        (CITY, '{"city": "Rome",', ' "large": true}', '{"city": "Rome"}'),
        (CITY, '\r\n{\r\n\r\n  "city":   "<think>  é', '"}', "{}"),
        (CITY, r'{"city": "Z\u00fcrich \ud83d\ude00 \/ \u0022 \\u00', '"}', "{}"),
        (CITY, '{"city": "Rome"}\n', "", "{}"),
        (grammar_of("json_object", ""), '{"a": [1, 2', "3]}", "{}"),
        (grammar_of("lark", 'root ::= "a"+ "b"'), "a" * 5000, "ab", "ba"),
    ],
    ids=lambda each: each[:12],
)
def test_a_begun_text_goes_on_inside_its_format(used: Any, text: str, begun: str, rest: str, whole: str):
    model, tokenizer = used
    grammar = continued_text_grammar(model, text, begun)
    assert accepts(model, grammar, tokenizer, rest)
    assert not accepts(model, grammar, tokenizer, whole)


def test_a_begun_call_goes_on_inside_its_schema():
    model, tokenizer = model_with("<tool_call>", "</tool_call>")
    grammar = continued_call_grammar(model, [TOOL], '<tool_call>\n{"name": "f", "argu', parallel=False)
    assert accepts(model, grammar, tokenizer, 'ments": {}}\n</tool_call>')
    with pytest.raises(BadInput, match="goes wrong at 'g'"):
        continued_call_grammar(model, [TOOL], '<tool_call>\n{"name": "g', parallel=False)


def accepts(model: TextModel, grammar: str, tokenizer: Tokenizer, answer: str) -> bool:
    vocabulary = vocabulary_of(model, tokenizer.get_vocab_size())
    order, begun = split_beginning(Follow(0, grammar, (), ()), vocabulary)
    matcher = LLMatcher(vocabulary, order.grammar, log_level=0)
    assert matcher.consume_tokens(begun)
    assert not matcher.is_error(), f"{matcher.get_error()}\n{json.loads(grammar)}"
    token_ids = tokenizer.encode(answer, add_special_tokens=False).ids
    return matcher.try_consume_tokens(token_ids) == len(token_ids) and matcher.is_accepting()
