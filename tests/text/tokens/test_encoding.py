"""Long texts are refused before they are encoded whole, and special words are found in them quickly."""

from __future__ import annotations

import re
from datetime import datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.text.model import TextModel
from meshinfer.text.templates import chat_template as word_finder
from meshinfer.text.templates.chat_template import ChatTemplate, WordFinder
from meshinfer.text.tokens.encoding import PIECE_CHARS, PromptTooLong
from tests.tools.text import tiny_tokenizer

TEMPLATE = ChatTemplate("{% for m in messages %}{{ m.content }}{% endfor %}", {}, datetime.now)
MODEL = TextModel(tiny_tokenizer(), TEMPLATE, {}, (), None, "secret")


@pytest.mark.parametrize("role", ["user", "assistant"])
def test_a_text_that_cannot_fit_is_refused_with_an_estimate(role: str):
    text = "abc " * PIECE_CHARS
    with pytest.raises(PromptTooLong) as caught:
        MODEL.render_chat([{"role": role, "content": text}], most_tokens=1000)
    assert caught.value.tokens == len(text)


def test_many_short_messages_that_cannot_fit_are_refused():
    with pytest.raises(PromptTooLong):
        MODEL.render_chat([{"role": "user", "content": "abc " * 25}] * 10_000, most_tokens=1000)


def test_a_long_text_that_fits_is_encoded():
    text = "hello" * (4 * PIECE_CHARS)
    most = 4 * PIECE_CHARS
    assert len(MODEL.render_chat([{"role": "user", "content": text}], most_tokens=most)) == most


words = st.lists(st.text(alphabet="<|ab>", min_size=1, max_size=4), max_size=5)


@given(words=words, text=st.text(alphabet="<|ab>", max_size=30), window=st.integers(1, 8))
def test_words_are_found_as_by_a_list_of_them(words: list[str], text: str, window: int):
    longest_first = sorted(words, key=len, reverse=True)
    expected = re.sub("|".join(map(re.escape, longest_first)) or r"(?!)", lambda match: f"[{match[0]}]", text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(word_finder, "WINDOW_CHARS", window)
        assert WordFinder(words).replace(text, lambda word: f"[{word}]") == expected
