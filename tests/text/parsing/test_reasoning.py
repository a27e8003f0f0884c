"""Only what a model writes for its reader becomes the answer's text."""

from __future__ import annotations

import pytest
from tokenizers import Tokenizer

from meshinfer.text.completion import TextAnswer
from meshinfer.text.model import TextModel
from meshinfer.wire.requests import Generated
from tests.tools.text import tiny_tokenizer


def _tokenizer() -> Tokenizer:
    tokenizer = tiny_tokenizer()
    names = ["start", "end", "message", "channel", "return", "eom", "eot"]
    tokenizer.add_special_tokens([f"<|{name}|>" for name in names])
    return tokenizer


ENDS = tuple(_tokenizer().token_to_id(name) for name in ("<|return|>", "<|eot|>"))
MODEL = TextModel(_tokenizer(), None, {}, ENDS, None, "secret")


@pytest.mark.parametrize(
    ("answer", "reasoning", "content"),
    [
        (
            "<|channel|>analysis<|message|>hm é<|end|><|start|>assistant<|channel|>final<|message|>Paris 😀<|return|>",
            "hm é",
            "Paris 😀",
        ),
        ("<|channel|>commentary to=functions.f<|message|>{}<|end|>", "{}", ""),
        ("<|channel|>final<|message|>Paris", "", "Paris"),
        ("<|message|>Paris", "", "Paris"),
        ("Paris", "", "Paris"),
        ("the", "", "the"),
        ("to=self<|message|>hm<|eom|><|start|>assistant to=user<|message|>Paris<|eot|>", "hm", "Paris"),
    ],
)
def test_reasoning_is_kept_apart_from_the_answer(answer: str, reasoning: str, content: str):
    state = TextAnswer(MODEL, [])
    ids = _tokenizer().encode(answer).ids
    deltas = [state.push(Generated(index, token_id)) for index, token_id in enumerate(ids)]
    deltas.append(state.finish())
    assert "".join(delta.reasoning for delta in deltas) == reasoning
    assert "".join(delta.text for delta in deltas) == content


def test_a_stop_string_in_the_reasoning_ends_nothing():
    state = TextAnswer(MODEL, ["stop"])
    for index, token_id in enumerate(_tokenizer().encode("<|channel|>analysis<|message|>stop<|end|>").ids):
        state.push(Generated(index, token_id))
    assert state.stop is None
