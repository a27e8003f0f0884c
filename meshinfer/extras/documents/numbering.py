"""Counts the items of a list with several levels, and writes their numbers. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

_ROMAN = dict(
    zip(
        (1000, 900, 500, 400, 100, 90, 50, 40, 10, 9, 5, 4, 1),
        ("m", "cm", "d", "cd", "c", "xc", "l", "xl", "x", "ix", "v", "iv", "i"),
        strict=True,
    )
)
_ALPHABETS = {
    "lowerLetter": "abcdefghijklmnopqrstuvwxyz",
    "upperLetter": "ABCDEFGHIJKLMNOPQRSTUVWXYZ",
    "russianLower": "абвгдежзиклмнопрстуфхцчшщыэюя",
    "russianUpper": "АБВГДЕЖЗИКЛМНОПРСТУФХЦЧШЩЫЭЮЯ",
    "decimalEnclosedCircle": "①②③④⑤⑥⑦⑧⑨⑩⑪⑫⑬⑭⑮⑯⑰⑱⑲⑳",
    "decimalEnclosedCircleChinese": "①②③④⑤⑥⑦⑧⑨⑩",
    "ideographTraditional": "甲乙丙丁戊己庚辛壬癸",
    "aiueoFullWidth": "アイウエオカキクケコサシスセソタチツテトナニヌネノ",
    "irohaFullWidth": "イロハニホヘトチリヌルヲワカヨタレソツネナラム",
    "ganada": "가나다라마바사아자차카타파하",
    "hebrew2": "אבגדהוזחטיכלמנסעפצקרשת",
    "arabicAbjad": "أبجدهوزحطيكلمنسعفصقرشتثخذضظغ",
    "arabicAlpha": "أبتثجحخدذرزسشصضطظعغفقكلمنهوي",
}
_SAMPLES = {
    **{letters[0]: style for style, letters in reversed(_ALPHABETS.items())},
    "i": "lowerRoman",
    "I": "upperRoman",
    "一": "chineseCounting",
    "0": "decimalZero",
    "": "none",
}
_LARGEST = 4000
"""Larger numbers are written in digits, whatever their style."""


@dataclass(frozen=True, slots=True)
class ListLevel:
    pattern: str
    """The template of an item's label, in which `%1` stands for the number at level 1, `%2` for level 2, and so on."""
    style: str = "decimal"
    """Word's name for the kind of numerals. Those that are unknown here become digits."""
    start: int = 1
    restart_below: int = 99
    """Only items at a depth less than this value restart this level's numbering."""
    is_legal: bool = False
    """Whether the label shows all levels in digits."""


def style_like(sample: str) -> str:
    """The numbering style for an OpenDocument format sample, such as `a` or `01, 02, 03`."""
    return _SAMPLES.get(sample[:1], "decimal")


def next_label(counts: dict[int, int], levels: Mapping[int, ListLevel], depth: int, start: int | None) -> str:
    """Count an item in `counts`, which has the current number of each level, and return its label."""
    plain = ListLevel("")
    level = levels.get(depth, plain)
    for above in range(depth):
        counts.setdefault(above, levels.get(above, plain).start)
    counts[depth] = counts.get(depth, level.start - 1) + 1 if start is None else start
    for below in [each for each in counts if each > depth and depth < levels.get(each, plain).restart_below]:
        del counts[below]

    def number(found: re.Match[str]) -> str:
        shown = levels.get(at := int(found[1]) - 1, plain)
        is_digits = level.is_legal and shown.style != "decimalZero"
        return _numeral(counts.get(at, shown.start), "decimal" if is_digits else shown.style)

    return re.sub("%([1-9])", number, level.pattern).strip()


def _numeral(number: int, style: str) -> str:
    if style in ("none", "bullet"):
        return ""
    if not 0 < number < _LARGEST:
        return str(number)
    if letters := _ALPHABETS.get(style):
        rounds, at = divmod(number - 1, len(letters))
        return str(number) if rounds and style.startswith("decimal") else letters[at] * (rounds + 1)
    if style.endswith("Roman"):
        text = ""
        for value, numeral in _ROMAN.items():
            count, number = divmod(number, value)
            text += numeral * count
        return text.upper() if style == "upperRoman" else text
    if re.match("(chinese|japanese|taiwanese)Counting", style) and number < 100:
        tens, ones = (" 一二三四五六七八九"[digit].strip() for digit in divmod(number, 10))
        return f"{tens.strip('一')}{'十' * bool(tens)}{ones}"
    return f"{number:02}" if style == "decimalZero" else str(number)
