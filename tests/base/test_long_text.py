"""`base.long_text` makes the same texts as `str.join`."""

import sys
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.long_text import encode_in_steps, join_in_steps


@given(st.lists(st.text(st.sampled_from("a\x00\x7f\x80\xff\u0100\ud800\uffff😀"), max_size=2), max_size=4))
def test_pieces_of_any_width_are_joined(pieces: list[str]):
    separator, *texts = pieces or [""]
    with mock.patch("meshinfer.base.long_text.STEP_CHARACTERS", 1):
        joined, expected = join_in_steps(texts, separator), separator.join(texts)
    assert (joined, hash(joined), joined.isascii()) == (expected, hash(expected), expected.isascii())


def test_a_long_text_is_encoded():
    text = "a€😀" * 100_000
    assert encode_in_steps(text) == text.encode()


def test_no_reference_is_left():
    pieces = ["one" * 100_000, "two"]
    joined, expected = join_in_steps(pieces), "".join(pieces)
    assert sys.getrefcount(joined) == sys.getrefcount(expected)
