"""A turn tokenizes only its new messages, and gets the ids of a fresh rendering."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import AddedToken, Tokenizer, models, pre_tokenizers

from meshinfer.text.tokens.encoding import TokenCache
from meshinfer.text.tokens.tokenizer import GuardedTokenizer
from tests.tools.real_templates import real_text_model, template_names

SECRET = "0123abcd"


def sentencepiece(scheme: str) -> GuardedTokenizer:
    words = {word: index for index, word in enumerate(("▁", "a", "\n", "▁a", "▁▁"))}
    tokenizer = Tokenizer(models.BPE(words, [("▁", "a"), ("▁", "▁")]))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
    tokenizer.add_special_tokens(["<s>", AddedToken("<l>", lstrip=True), AddedToken("<r>", rstrip=True)])
    tokenizer.add_tokens([AddedToken("<think>", single_word=True)])
    return GuardedTokenizer(tokenizer, {}, SECRET)


@pytest.mark.parametrize("scheme", ["first", "always", "never"])
@given(texts=st.lists(st.lists(st.sampled_from(["a", " ", "\n", "<s>", "<l>", "<r>", "<think>"]))))
def test_spaces_beside_special_tokens_get_the_same_ids(scheme: str, texts: list[list[str]]) -> None:
    tokenizer = sentencepiece(scheme)
    cache = TokenCache(tokenizer.encode_batch, SECRET)
    for words in texts:
        text = "".join(tokenizer.secret_names.get(word, word) for word in words)
        assert list(cache.encode(text, "")) == tokenizer.encode(text)


def test_only_new_messages_are_tokenized_and_clients_share_none() -> None:
    tokenizer, asked = sentencepiece("first"), list[str]()

    def encode_batch(texts: Sequence[str]) -> list[list[int]]:
        asked[:] = [text.replace(mark, "") for text in texts]
        return tokenizer.encode_batch(texts)

    cache, mark = TokenCache(encode_batch, SECRET), tokenizer.secret_names["<s>"]
    cache.encode(mark.join(["a", "a a", ""]), "")
    cache.encode(mark.join(["a", "a a", "aa", ""]), "")
    assert asked == ["aa"]
    cache.encode(mark.join(["a", "a a", ""]), "guest")
    assert asked == ["a", "a a", ""]


@pytest.mark.ci
def test_real_templates_get_the_same_ids() -> None:
    chat = [{"role": role, "content": f" {role} <s>é\n"} for role in ("system", "user", "assistant", "user")]
    for name in template_names()[::6]:
        model = real_text_model(name)
        for length in (2, 4):
            assert model.render_chat(chat[:length], cache_salt="") == model.render_chat(chat[:length]), name
