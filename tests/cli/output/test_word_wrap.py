"""Line breaks between words, in whole texts and in streams."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.cli.output.word_wrap import StreamWrapper, broken, padded
from meshinfer.transport.invitation import split_invitation

LONG = "one two three four five six seven"


def streamed(text: str, width: int = 20) -> str:
    wrapper = StreamWrapper(lambda: width)
    return "".join(map(wrapper.feed, text)) + wrapper.flush()


@given(st.lists(st.text("abc", min_size=1, max_size=20), min_size=1))
def test_lines_fit_and_words_stay_whole(words: list[str]):
    text = streamed(" ".join(words))

    assert text == broken(" ".join(words), 20)
    assert text.split() == words
    assert max(map(len, text.splitlines())) <= 20


@given(st.text("ab `~|{\n\t日"), st.integers(0, 30))
def test_only_white_space_changes(text: str, width: int):
    assert "".join(streamed(text, width).split()) == "".join(text.split())
    assert len(broken(text, width)) == len(text)


@pytest.mark.parametrize(
    "text",
    [
        f"```python\n{LONG}\n\n  {LONG}\n```",
        f"````\n```\n{LONG}\n````",
        f"    {LONG}",
        f"| {LONG} |",
        f'{{"a": "{LONG}"}}',
        f"$ {LONG}",
        f"`{LONG}`",
        "https://example.org/" + "x" * 50,
        "日本語の文章には空白がありません。" * 3,
    ],
)
def test_what_people_copy_gets_no_breaks(text: str):
    assert streamed(f"{text}\n{LONG}") == f"{text}\none two three four\nfive six seven"


def test_a_command_moves_to_the_next_line_as_a_whole():
    assert streamed("then please run `ls -l /tmp` again") == "then please run\n`ls -l /tmp` again"


def test_text_without_spaces_is_not_held_back():
    assert StreamWrapper(lambda: 20).feed("日本語") == "日本語"


def test_wide_characters_count_twice():
    assert streamed("안녕하세요 안녕하세요") == "안녕하세요\n안녕하세요"


def test_a_number_keeps_its_unit():
    assert broken("it needs about 2.59 GiB now", 20) == "it needs about\n2.59 GiB now"


def test_a_padded_invitation_is_one_line_with_the_same_addresses():
    line = padded(["a-b-c-d-e-f@", "192.0.2.1:4001+", "192.0.2.2:4001"], 20)

    assert [line[start : start + 20].strip() for start in (0, 20, 40)] == line.split()
    assert split_invitation(line)[1] == ("192.0.2.1:4001", "192.0.2.2:4001")
