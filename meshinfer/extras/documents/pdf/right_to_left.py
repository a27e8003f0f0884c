"""Restores the logical order of Arabic and Hebrew text, which PDF files hold in visual order. Pure."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from itertools import groupby

from meshinfer.extras.documents.pdf.words import Row, Word, rows_of

RIGHT_TO_LEFT = "\u0590-\u065f\u066d-\u06ef\u06fa-\u08ff\ufb1d-\ufdff\ufe70-\ufefc"
"""The ranges of right-to-left letters and marks. Arabic digits run from left to right."""
_SPACE_EMS = 0.21
"""A wider gap separates words. The boxes of Chromium's joined letters are up to 0.2 apart, and Calibri's space has 0.23."""

_LETTER = re.compile(f"[{RIGHT_TO_LEFT}]")
_OTHER = rf"[^\W\d_{RIGHT_TO_LEFT}]"
_NUMBER = r"[$€£₪]?\d+(?:[-.,:/٫٬]\d+)*[%$€£₪]?"
_UNIT = re.compile(rf"\d*{_OTHER}(?:[^{RIGHT_TO_LEFT}]*(?:{_OTHER}|[0-9]))?[\u0300-\u036f\u0900-\u109f]*|{_NUMBER}|.")
"""What keeps its order in a right-to-left line: a phrase in another script with its numbers, a number, or any single character."""
_PHRASE = re.compile(rf"[{RIGHT_TO_LEFT}](?:(?:(?!{_OTHER}).)*[{RIGHT_TO_LEFT}])?")
_BRACKETS = {bracket: pair for pair in ("()", "[]", "{}", "«»") for bracket in pair}
_LIGATURES = frozenset(unicodedata.normalize("NFKC", chr(code)) for code in range(0xFB50, 0xFEFD))


def is_right_to_left(text: str) -> bool:
    """Whether most letters of the text are."""
    return not text.isascii() and len(_LETTER.findall(text)) > len(re.findall(_OTHER, text))


def logical(visual: str, *, is_on_right_to_left_page: bool = False) -> str:
    """Reorder a line that is given from left to right."""
    if visual.isascii() or not _LETTER.search(visual):
        return visual
    # A right-to-left sentence begins at the right with its own script, however many foreign words follow.
    ends_right_to_left = _LETTER.match(re.findall(f"[{RIGHT_TO_LEFT}]|{_OTHER}", visual)[-1])
    if is_right_to_left(visual) or (is_on_right_to_left_page and ends_right_to_left):
        return _reversed(visual)
    return _PHRASE.sub(lambda phrase: _reversed(phrase[0]), visual)


def _reversed(visual: str) -> str:
    units = [" ", *reversed(_UNIT.findall(visual)), " "]
    unclosed = Counter[str]()
    for at, unit in enumerate(units):
        if pair := _BRACKETS.get(unit):
            # Producers and PDFium disagree on mirroring, so the position of a bracket decides which one it is.
            closes = unclosed[pair] > 0 or (units[at - 1] != " " and not units[at + 1][0].isalnum())
            unclosed[pair] = max(0, unclosed[pair] + (-1 if closes else 1))
            units[at] = pair[closes]
    return "".join(units[1:-1])


def joined_glyphs(parts: Sequence[Word], spaces: Sequence[Word]) -> list[Word]:
    """Join single right-to-left glyphs and their neighbours into words, by their positions."""
    words: list[Word] = []
    for row in rows_of([*parts, *spaces]):
        if not any(_LETTER.search(part.text) for part in row):
            words += (part for part in row if part.text != " ")
            continue
        word = None
        for part in _clusters(row):
            if part.text == " ":
                word = None
            elif word and part.left - word.right < _SPACE_EMS * part.size:
                right, order = max(word.right, part.right), min(word.order, part.order)
                word = words[-1] = word._replace(right=right, text=f"{word.text[:-1]}{part.text} ", order=order)
            else:
                words.append(word := part._replace(text=f"{part.text} "))
    return words


def _clusters(row: Row) -> list[Word]:
    """The row's glyphs from left to right. Each has the letters of its ligature and its marks, in reverse order."""
    marks = [part for part in row if unicodedata.category(part.text[0]) == "Mn"]
    glyphs: list[Word] = []
    bases = (part._replace(text=part.text.strip() or " ") for part in row if part not in marks)
    for _, group in groupby(bases, lambda part: (part.left, part.right)):
        parts = sorted(group, key=lambda part: part.order)
        letters = "".join(part.text for part in parts)
        # PDFium has reversed a ligature's letters, unless it has expanded the ligature itself.
        is_logical = len(parts) > 1 and letters in _LIGATURES and letters[::-1] not in _LIGATURES
        glyphs.append(parts[0]._replace(text=letters[::-1] if is_logical else letters))
    glyphs.sort(key=lambda glyph: glyph.left + glyph.right)
    letters_at = [at for at, glyph in enumerate(glyphs) if glyph.text != " "]
    for mark in marks if letters_at else ():
        at = min(letters_at, key=lambda at: abs(glyphs[at].left + glyphs[at].right - mark.left - mark.right))
        glyphs[at] = glyphs[at]._replace(text=mark.text.strip() + glyphs[at].text)
    return glyphs
