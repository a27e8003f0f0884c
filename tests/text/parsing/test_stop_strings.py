"""No part of a stop string is ever sent, wherever the text is cut."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.text.parsing.stop_strings import StopScanner


def _run(stops: list[str], pieces: list[str]) -> tuple[str, str | None]:
    scanner, sent, hit = StopScanner(stops), "", None
    for piece in pieces:
        scanned = scanner.push(piece)
        sent += scanned.text
        hit = hit or scanned.stop
    return sent + scanner.flush(), hit


def _whole(stops: list[str], text: str) -> tuple[str, str | None]:
    """The definition, character by character: the first place where a stop string ends, and the longest one there."""
    for end in range(1, len(text) + 1):
        hits = [stop for stop in stops if text[:end].endswith(stop)]
        if hits:
            stop = max(hits, key=len)
            return text[: end - len(stop)], stop
    return text, None


letters = st.text(alphabet="ab😀", max_size=12)


@given(
    stops=st.lists(st.text(alphabet="ab😀", min_size=1, max_size=4), max_size=4), pieces=st.lists(letters, max_size=8)
)
def test_the_result_does_not_depend_on_how_the_text_is_cut(stops: list[str], pieces: list[str]):
    assert _run(stops, pieces) == _whole(stops, "".join(pieces))


@given(stops=st.lists(st.text(alphabet="ab", min_size=1, max_size=4), max_size=4), text=letters)
def test_text_that_was_sent_is_always_part_of_the_answer(stops: list[str], text: str):
    """At any time, the text sent is a beginning of the answer and contains nothing that may belong to a stop string."""
    answer, _ = _whole(stops, text)
    scanner, sent = StopScanner(stops), ""
    for count, char in enumerate(text, start=1):
        scanned = scanner.push(char)
        sent += scanned.text
        assert answer.startswith(sent)
        if scanned.stop is not None:
            break
        assert count - len(sent) <= max(map(len, stops), default=1) - 1, "more is held back than necessary"


def test_only_a_possible_stop_string_is_held_back():
    scanner = StopScanner(["END"])
    assert scanner.push("text E").text == "text "
    assert scanner.push("N").text == ""
    assert scanner.push("o").text == "ENo"


def test_text_after_a_stop_string_is_dropped():
    scanner = StopScanner(["."])
    assert (scanner.push("a.b").text, scanner.push("c").text, scanner.flush()) == ("a", "", "")


def test_an_empty_stop_string_is_an_error():
    with pytest.raises(ValueError, match="empty"):
        StopScanner([""])
