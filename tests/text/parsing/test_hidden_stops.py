"""Stop strings with special tokens or markers, which the visible text never has."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from meshinfer.text.completion import TextAnswer
from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.wire.requests import Generated
from tests.tools.text import THINKING_TEMPLATE, tiny_tokenizer

TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}]
CALL = '<tool_call>{"name": "add", "arguments": {}}</tool_call>'


@pytest.mark.parametrize(
    ("stop", "written", "expected"),
    [
        ("<|im_start|>", "Rome.<|im_start|>user", ("Rome.", "", 0)),
        ("<|im_start|>user", "a<|im_start|>b<|im_start|>user c", ("ab", "", 0)),
        ("\n<|im_start|>", "a\nb\n<|im_start|>c", ("a\nb", "", 0)),
        ("\n<|", "a\n<|im_start|>c", ("a", "", 0)),
        ("<|im_start|>", "<think>Hm<|im_start|>more</think>text", ("", "Hm", 0)),
        ("</think>", "<think>Hm</think>text", ("", "Hm", 0)),
        ("<|im_start|>", f"{CALL}<|im_start|>{CALL}", ("", "", 1)),
        ("</tool_call>", CALL + CALL, ("", "", 1)),
        ("<tool_call>", f"Now{CALL}", ("Now", "", 0)),
    ],
)
def test_the_completion_ends_before_it(stop: str, written: str, expected: tuple[str, str, int]) -> None:
    assert outcome(stop, written) == (*expected, stop)


def test_text_that_only_begins_one_is_kept() -> None:
    assert outcome("\n<|im_start|>user", "a\n<|im_start|>us") == ("a\nus", "", 0, None)


def test_a_part_of_a_special_token_stops_but_spares_markers() -> None:
    assert outcome("im_start", "Rome.<|im_start|>user", ()) == ("Rome.", "", 0, "im_start")
    assert outcome("think", "<think>Hm</think>text", ()) == ("text", "Hm", 0, None)


def outcome(stop: str, written: str, tools: Sequence[Any] = TOOLS) -> tuple[str, str, int, str | None]:
    model = TextModel(tiny_tokenizer(), ChatTemplate(THINKING_TEMPLATE, {}, lambda: None), {}, [], 99, "secret")  # type: ignore[arg-type]
    answer = TextAnswer(model, [stop], tools=tools)
    deltas = [answer.push(Generated(index, each)) for index, each in enumerate(tiny_tokenizer().encode(written).ids)]
    deltas.append(answer.finish())
    return "".join(it.text for it in deltas), "".join(it.reasoning for it in deltas), answer.calls, answer.stop
