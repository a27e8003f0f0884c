"""Streamed tokens give whole characters and the same text as decoding all of them at once."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from meshinfer.text.completion import TextAnswer
from meshinfer.text.model import TextModel
from meshinfer.text.tokens.detokenizer import Detokeniser, TokenBytes
from meshinfer.wire.requests import Generated
from tests.tools.text import sentencepiece_tokenizer, tiny_tokenizer


def _metaspace() -> Tokenizer:
    pieces = ["<unk>", "▁", "a", "b", "▁a", "▁hello", "😀", "."]
    tokenizer = Tokenizer(models.Unigram([(piece, -float(index)) for index, piece in enumerate(pieces)], unk_id=0))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoders.Metaspace()
    return tokenizer


def _word_pieces() -> Tokenizer:
    tokenizer = Tokenizer(models.WordPiece({"[UNK]": 0, "a": 1, "##b": 2, "hello": 3}, unk_token="[UNK]"))
    tokenizer.decoder = decoders.WordPiece(cleanup=False)
    return tokenizer


BYTE_LEVEL, FALLBACK = tiny_tokenizer(), sentencepiece_tokenizer()


def _stream(tokenizer: Tokenizer, ids: list[int], silent: tuple[int, ...] = ()) -> str:
    detokeniser = Detokeniser(TokenBytes(tokenizer, silent))
    pieces = [detokeniser.push(token_id) for token_id in ids]
    return "".join(pieces) + detokeniser.flush()


@given(ids=st.lists(st.integers(0, 262), max_size=40))
def test_streaming_equals_decoding_for_any_byte_level_tokens(ids: list[int]):
    """This holds for broken characters too: both sides follow the Unicode standard's rule for U+FFFD."""
    assert _stream(BYTE_LEVEL, ids) == BYTE_LEVEL.decode(ids)


@given(text=st.text())
def test_any_text_round_trips_through_a_byte_level_tokenizer(text: str):
    assert _stream(BYTE_LEVEL, BYTE_LEVEL.encode(text).ids) == text


@given(text=st.text(alphabet="ab é😀€ ", max_size=20))
def test_any_text_round_trips_through_a_tokenizer_with_byte_fallback(text: str):
    ids = FALLBACK.encode(text, add_special_tokens=False).ids
    assert _stream(FALLBACK, ids, (0, 1, 2)) == FALLBACK.decode(ids) == text


@pytest.mark.parametrize("make", [_metaspace, _word_pieces])
def test_streaming_equals_decoding_for_other_decoders(make):
    tokenizer = make()

    @given(ids=st.lists(st.integers(1, tokenizer.get_vocab_size() - 1), max_size=12))
    def check(ids: list[int]):
        assert _stream(tokenizer, ids) == tokenizer.decode(ids)

    check()


def _with_unused_ids() -> Tokenizer:
    return Tokenizer(models.WordLevel({"a": 0, "b": 7}, unk_token="a"))


@pytest.mark.parametrize("make", [tiny_tokenizer, sentencepiece_tokenizer, _metaspace, _word_pieces, _with_unused_ids])
def test_another_process_gets_the_same_text_for_each_token(make):
    here = TokenBytes(make(), (2,))
    there = TokenBytes.from_table(here.table())
    ids = range(300)
    assert [there.of(token_id, False) for token_id in ids] == [here.of(token_id, False) for token_id in ids]
    assert [there.of(token_id, True) for token_id in ids] == [here.of(token_id, True) for token_id in ids]


def test_each_piece_consists_of_whole_characters():
    detokeniser = Detokeniser(TokenBytes(BYTE_LEVEL, ()))
    pieces = [detokeniser.push(token_id) for token_id in BYTE_LEVEL.encode("é😀!").ids]
    assert pieces == ["", "é", "", "", "", "😀", "!"]


def test_an_incomplete_last_character_becomes_a_replacement_character():
    ids = BYTE_LEVEL.encode("a😀").ids[:-1]
    assert _stream(BYTE_LEVEL, ids) == "a\ufffd"


def test_special_and_unknown_tokens_have_no_text():
    end = BYTE_LEVEL.token_to_id("<|im_end|>")
    assert _stream(BYTE_LEVEL, [*BYTE_LEVEL.encode("a").ids, end, 99_999], (end,)) == "a"


MODEL = TextModel(tiny_tokenizer(), None, {}, (265,), None, "secret")


@given(
    text=st.text(alphabet="ab😀é", max_size=16),
    stops=st.lists(st.text(alphabet="ab😀", min_size=1, max_size=3), max_size=3),
)
def test_an_answer_and_its_tokens_end_before_the_stop_string(text: str, stops: list[str]):
    ids = BYTE_LEVEL.encode(text).ids
    answer = TextAnswer(MODEL, stops)
    deltas = [answer.push(Generated(index, token_id)) for index, token_id in enumerate(ids)]
    deltas.append(answer.finish())
    sent = "".join(delta.text for delta in deltas)
    tokens = [token.token_id for delta in deltas for token in delta.tokens]
    assert not any(stop in sent for stop in stops)
    assert text.startswith(sent)
    assert (answer.stop is None) == (sent == text)
    # The tokens' bytes, as log-probabilities report them, are exactly this text.
    assert b"".join(MODEL.token_text(token_id)[1] for token_id in tokens).decode() == sent


def test_a_stop_token_has_no_text():
    answer = TextAnswer(MODEL, [])
    assert not answer.push(Generated(0, 265))


def test_log_probabilities_show_special_tokens_by_name():
    assert MODEL.token_text(BYTE_LEVEL.token_to_id("<|im_end|>")) == ("<|im_end|>", b"")
