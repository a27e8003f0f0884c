"""Inkling's messages become text, reasoning and tool calls, and a grammar follows their form."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any

import pytest
from llguidance import LLMatcher

from meshinfer.text.completion import TextAnswer
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.process import vocabulary_of
from meshinfer.text.grammar.response import answer_grammar
from meshinfer.text.model import TextModel
from meshinfer.text.parsing.inkling import END, ROLE, TEXT, THINKING
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.text.tool_calls.formats import INKLING
from meshinfer.wire.requests import Generated
from tests.tools.text import tiny_tokenizer


def tokenizer():
    made = tiny_tokenizer()
    made.add_special_tokens([ROLE, THINKING, TEXT, END, INKLING.start])
    return made


MODEL = TextModel(tokenizer(), ChatTemplate("{{ reasoning_effort }}", {}, datetime.now), {}, (265,), None, "secret")
TOOLS = [{"type": "function", "function": {"name": "news", "parameters": {"type": "object"}}}]
CALL = f'{ROLE}news{INKLING.start}{{"name":"news","args":{{"a":1}}}}{END}'
NEWS = ("news", {"a": 1})
THOUGHT, PARIS = f"{ROLE}{THINKING}Hm.{END}", f"{ROLE}{TEXT}Paris{END}"


@pytest.mark.parametrize(
    ("prompt", "completion", "is_complete", "expected"),
    [
        (END, THOUGHT + PARIS, True, ("Paris", "Hm.", [])),
        (ROLE, (THOUGHT + PARIS + CALL + CALL).removeprefix(ROLE), True, ("Paris", "Hm.", [NEWS, NEWS])),
        (ROLE, CALL.removeprefix(ROLE).removesuffix(END), True, ("", "", [NEWS])),
        (TEXT + "Pa", f"ris{END}", True, ("ris", "", [])),
        (THINKING, "Hm", False, ("", "Hm", [])),
        (END, CALL + CALL[:-20], False, ("", "", [NEWS])),
        (END, f"{ROLE}news{INKLING.start}[1]{END}", True, ("[1]", "", [])),
    ],
)
def test_messages_are_split_by_their_kind(prompt: str, completion: str, is_complete: bool, expected: Any):
    answer = TextAnswer(MODEL, [], prompt_ids=MODEL.encode_text(prompt), tools=TOOLS)
    deltas = [answer.push(Generated(index, token)) for index, token in enumerate(MODEL.encode_text(completion))]
    deltas.append(answer.finish(is_complete=is_complete))
    calls = [(call.name, json.loads(call.arguments)) for delta in deltas for call in delta.tool_calls]
    assert ("".join(each.text for each in deltas), "".join(each.reasoning for each in deltas), calls) == expected


@pytest.mark.parametrize(
    ("prompt", "completion", "fits"),
    [
        (END, THOUGHT + PARIS, True),
        (END, THOUGHT + CALL + CALL, True),
        (ROLE, PARIS.removeprefix(ROLE), True),
        (ROLE, PARIS, False),
        (END, CALL.replace('"news"', '"other"'), False),
    ],
)
def test_a_grammar_follows_the_form_of_messages(prompt: str, completion: str, fits: bool):
    grammar = answer_grammar(MODEL, MODEL.encode_text(prompt), text=grammar_of("regex", "Paris"), tools=TOOLS)
    matcher = LLMatcher(vocabulary_of(MODEL, tokenizer().get_vocab_size()), grammar, log_level=0)
    assert (matcher.consume_tokens(list(MODEL.encode_text(completion))) and matcher.is_accepting()) == fits


def test_reasoning_is_switched_off_by_the_effort():
    arguments = {"enable_thinking": False, "reasoning_effort": "low"}
    assert MODEL.prompt_text(MODEL.render_chat([], template_arguments=arguments)) == "none"
