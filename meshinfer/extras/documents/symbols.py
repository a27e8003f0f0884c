"""The characters of symbol fonts such as Wingdings. Pure.

Documents store them as private code points from U+F020 on, or as the Latin letters at the same places.
"""

from __future__ import annotations

import re
from string import ascii_letters

PRIVATE = re.compile("[\ue000-\uf8ff]")
_GREEK = "αβχδεφγηιϕκλμνοπθρστυϖωξψζΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ"
_SYMBOL = {
    **{each: each for each in " !#%&()+,./0123456789:;<=>?[]_{|}"},
    **dict(
        zip(
            ascii_letters + "-*\xa2\xa3\xa5\xac\xae\xb0\xb1\xb3\xb4\xb7\xb8\xb9\xbb\xd6\xe5",
            _GREEK + "−*′≤∞←→°±≥×•÷≠≈√∑",
            strict=True,
        )
    ),
}
_WINGDINGS = dict(
    zip(" \xa7\xb7\xd8\x76\x6c\x6e\xa8\x6f\x71\x72\xfe\xfd\x78\xfc\xfb\xe0", " ••••••☐☐☐☐☑☒☒✓✗→", strict=True)
)
_WINGDINGS_2 = dict(zip(" OPQRST\xa3*", " ✗✓☒☑☒☒☐☐", strict=True))
_FONTS = {
    "symbol": _SYMBOL,
    "wingdings": _WINGDINGS | {"J": "☺", "K": "😐", "L": "☹"},
    "wingdings 2": _WINGDINGS_2,
    "webdings": {"a": "✓", "r": "✗", "c": "☐"},
    "marlett": {"a": "✓", "b": "✓", "r": "✗"},
}
"""For each font that shows symbols in place of Latin letters, the symbol of each letter."""


def symbol_of(code: int, font: str) -> str:
    """The character that a private code point has in a font, or U+FFFD if that is unknown."""
    name = font.lower()  # LibreOffice prints both fonts with OpenSymbol
    table = (
        _WINGDINGS | _SYMBOL
        if "opensymbol" in name
        else _SYMBOL
        if "symbol" in name
        else _WINGDINGS_2
        if re.search("wingdings[ -]?2", name)
        else _FONTS["wingdings"]
        if re.search("wingdings(?![ -]?3)", name)
        else _FONTS.get(name, {})
    )
    return table.get(chr(code & 0xFF), "\ufffd") if code >> 8 in (0, 0xF0) else "\ufffd"


def with_symbols(text: str, font: str) -> str:
    # Three letters in a row are probably a word that got a symbol font by accident, so they are not translated.
    if (table := _FONTS.get(font.lower())) and not re.search("[A-Za-z]{3}", text):
        text = "".join(table.get(each, each) for each in text)
    return PRIVATE.sub(lambda found: symbol_of(ord(found[0]), font), text)


def tick_of(bullet: str, font: str) -> str:
    """The box, tick or cross that a list's bullet shows, or "" for any other bullet."""
    shown = with_symbols(bullet, font)
    return shown if shown in (*"☐☑☒✓✔✗✘✅❌□",) else ""


def is_symbol_font(font: str) -> bool:
    return font.lower() in _FONTS or "symbol" in font.lower()
