"""Shows a value as a spreadsheet does, by a number format code of ECMA-376, part 1, 18.8.31. Pure.

A code has up to four sections: for positive numbers, negative numbers, zero and text. Names of months and days are
English. A negative number that only its colour would set apart gets a minus sign.
"""

from __future__ import annotations

import math
import operator
import re
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction
from functools import lru_cache

# ruff: noqa: DTZ001 - a spreadsheet's times have no zone

BUILT_IN_FORMATS = {
    **dict(enumerate(("General", "0", "0.00", "#,##0", "#,##0.00"))),
    **dict.fromkeys((5, 6, 37, 38, 41, 42), "#,##0;(#,##0)"),
    **dict.fromkeys((7, 8, 39, 40, 43, 44), "#,##0.00;(#,##0.00)"),
    **dict(enumerate(("0%", "0.00%", "0.00E+00", "# ?/?", "# ??/??"), 9)),
    **dict(enumerate(("d-mmm-yy", "d-mmm", "mmm-yy", "h:mm AM/PM", "h:mm:ss AM/PM", "h:mm", "h:mm:ss"), 15)),
    **dict(enumerate(("mm:ss", "[h]:mm:ss", "mm:ss.0", "##0.0E+0", "@"), 45)),
    **dict.fromkeys((14, *range(27, 32), *range(34, 37), *range(50, 59), *range(71, 75), 81), "yyyy-mm-dd"),
    22: "yyyy-mm-dd h:mm",
    32: "h:mm",
    33: "h:mm:ss",
}
"""The built-in number formats, by the id with which a file refers to them. Regional date formats become ISO 8601."""

_TOKEN = re.compile(
    r'"[^"]*"?|[\\_*].|\[[^\]]*\]|general|g/標準|g/通用格式|am/pm|a/p|e[-+]|b[12]|([ymdhsegb])\1*|a{3,4}|.',
    re.IGNORECASE | re.DOTALL,
)
_CONDITION = re.compile(r"\[(<=|>=|<>|<|>|=) *(-?\d+\.?\d*)\]")
_COMPARISONS = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "=": operator.eq,
    "<>": operator.ne,
}
_DATE_PART = re.compile(r"[ymdhsegb]+|a{3,4}|am/pm|a/p|\[(h+|m+|s+)\]")
_DIGITS = ("0", "#", "?")
_ERAS = (
    (datetime(2019, 5, 1), "R", "令和"),
    (datetime(1989, 1, 8), "H", "平成"),
    (datetime(1926, 12, 25), "S", "昭和"),
    (datetime(1912, 7, 30), "T", "大正"),
    (datetime(1868, 1, 1), "M", "明治"),
)
_LAST_DAY = 2_957_003
"""The serial number of the last day of the year 9999, in the 1904 date system."""
_ROUNDING = Context(prec=700, rounding=ROUND_HALF_UP)
_MOST_CHARACTERS = 255
"""Excel's limit for the length of a number format code."""

_Token = tuple[str, str]
"""A token of a format: its lower-case code ("" for a literal), and the text to show if it is treated as a literal."""


@dataclass(frozen=True, slots=True)
class _Section:
    tokens: tuple[_Token, ...]
    codes: tuple[str, ...]
    condition: tuple[str, float] | None
    region: int
    """The section's locale code: a Windows language id in the lower 16 bits, and the calendar type in the next 8."""
    is_date: bool

    def literals(self) -> str:
        return "".join(text for code, text in self.tokens if not code).replace(" ", "")


def displayed(value: float | str, code: str, *, is_1904: bool = False) -> str:
    """The text of a cell with this value and format code. With `is_1904`, dates count from that year."""
    sections = _sections(code)
    if isinstance(value, str):
        if len(sections) < 4 and "@" not in sections[-1].codes:
            return value
        return "".join(value if part in ("@", "general") else text for part, text in sections[-1].tokens)
    sections = [each for each in sections[:3] if "@" not in each.codes]
    if not sections or not math.isfinite(value):
        return _general(value)
    section, has_sign = _chosen(sections, value)
    if section.is_date:
        return _date(section, value, is_1904).strip() if abs(value) < _LAST_DAY else _general(value)
    text = _number(section, abs(value)).strip()
    return f"-{text}" if value < 0 and not has_sign and re.search("[1-9]", text) else text


def _general(value: float) -> str:
    text = f"{value:.15g}"  # spreadsheets keep 15 digits
    return f"{Decimal(text):f}" if "e" in text and 1e-10 < abs(value) < 1e21 else text.upper()


@lru_cache(maxsize=1024)
def _sections(code: str) -> list[_Section]:
    groups: list[list[str]] = [[]]
    for found in _TOKEN.finditer(code[:_MOST_CHARACTERS] or "General"):
        if found[0] == ";":
            groups.append([])
        else:
            groups[-1].append(found[0])
    return [_section(group) for group in groups[:4]]


def _section(written: list[str]) -> _Section:
    tokens: list[_Token] = []
    condition, region = None, 0
    for token in written:
        code = token.lower()
        if found := _CONDITION.fullmatch(token):
            condition = found[1], float(found[2])
        elif found := re.fullmatch(r"\[\$([^-]*)(?:-([0-9a-fA-F]+)|-(.*))?\]", token):
            tokens.append(("", found[1]))
            region = int(found[2] or ("411" if (found[3] or "").startswith("ja") else "0"), 16)
        elif code == "general" or code.startswith("g/"):
            tokens.append(("general", ""))
        elif _DATE_PART.fullmatch(code) or code in (*"0#?.,%/@", "e+", "e-"):
            tokens.append((code, token))
        elif token[0] in "_*":
            # `_x` and `*x` are padding codes, which become one space.
            tokens.append(("", " "))
        elif token[0] != "[" and code not in ("b1", "b2"):
            tokens.append(("", token[1:] if token[0] == "\\" else token.strip('"')))
    codes = tuple(code for code, _ in tokens)
    has_digits = "general" in codes or "#" in codes or ("0" in codes and not any("s" in each for each in codes))
    return _Section(tuple(tokens), codes, condition, region, not has_digits and any(map(_DATE_PART.fullmatch, codes)))


def _chosen(sections: list[_Section], value: float) -> tuple[_Section, bool]:
    """The section for a value, and whether its literals already show that the value is negative."""
    first = sections[0]
    if len(sections) == 1:
        return first, False
    defaults = ((">" if len(sections) > 2 else ">=", 0), ("<", 0) if len(sections) > 2 else ("<", math.inf))
    conditions = ((each, each.condition or default) for each, default in zip(sections, defaults, strict=False))
    section = next((each for each, (sign, limit) in conditions if _COMPARISONS[sign](value, limit)), sections[-1])
    if first.condition:
        return section, bool(re.search("[-−(▲△▼]", section.literals()[:2]))
    return section, section.literals() not in first.literals()


def _number(section: _Section, value: float) -> str:
    codes, texts = section.codes, [text for _, text in section.tokens]
    if "general" in codes:
        texts[codes.index("general")] = _general(value)
        return "".join(texts)
    places = [at for at, code in enumerate(codes) if code in _DIGITS]
    if not places:
        return "".join(texts)
    if "/" in codes and (fraction := _fraction("".join(texts), value)) is not None:
        return fraction
    end = next((at for at, code in enumerate(codes) if code in ("e+", "e-")), len(codes))
    point = codes.index(".") if "." in codes[:end] else end
    whole, decimals = [at for at in places if at < point], [at for at in places if point < at < end]
    number, is_grouped = Decimal(f"{value:.15g}").scaleb(2 * codes.count("%")), False
    for at in (at for at, code in enumerate(codes) if code == "," and at > places[0]):
        if whole and at < whole[-1]:
            texts[at], is_grouped = "", True
        elif codes[at - 1] in (*_DIGITS, ",", "."):
            texts[at], number = "", number.scaleb(-3)
    unit = Decimal(1).scaleb(-len(decimals))
    if end < len(codes):
        step = max(len(whole), 1)
        power = number.adjusted() // step * step if number else 0
        power += step * (number.scaleb(-power).quantize(unit, context=_ROUNDING) >= 10**step)
        number, texts[end] = number.scaleb(-power), texts[end][0] + ("-" if power < 0 else codes[end][1].strip("-"))
        _fill(texts, [at for at in places if at > end], str(abs(power)))
    before, _, after = f"{number.quantize(unit, context=_ROUNDING):f}".partition(".")
    before = before.lstrip("0").zfill(sum(codes[at] == "0" for at in whole))
    if not whole and point < end:
        texts[point] = f"{before}."
    _fill(texts, whole, f"{int(before):,}" if is_grouped and before else before)
    for index, at in enumerate(decimals):
        texts[at] = after[index] if codes[at] == "0" or after[index:].strip("0") else ""
    return re.sub("  +", " ", "".join(texts))


def _fill(texts: list[str], places: list[int], digits: str) -> None:
    """Fill the digit placeholders at `places` from right to left. The leftmost one takes all remaining digits."""
    for at in reversed(places):
        taken = digits if at == places[0] else digits[-1:]
        texts[at], digits = taken or "0" * (texts[at] == "0"), digits[:-1]


def _fraction(code: str, value: float) -> str | None:
    found = re.search(r"([#0?,]+ +)?[#0?]+ */ *([1-9]\d*|[#0?]+)", code)
    if found is None:
        return None
    if found[2][0] in _DIGITS:
        above, below = Fraction(value).limit_denominator(10 ** len(found[2]) - 1).as_integer_ratio()
    else:
        above, below = int(value * int(found[2]) + 0.5), int(found[2])
    whole, above = divmod(above, below) if found[1] else (0, above)
    text = f"{whole or ''} {above}/{below}".strip() if above else str(whole)
    return code[: found.start()] + text + code[found.end() :]


def _date(section: _Section, value: float, is_1904: bool) -> str:
    codes = section.codes
    parts = [(at, code.strip("[")[0]) for at, code in enumerate(codes) if _DATE_PART.fullmatch(code)]
    beside = ["", *(letter for _, letter in parts), ""]
    minutes = {
        at
        for index, (at, _) in enumerate(parts)
        if codes[at] in ("m", "mm") and (beside[index] == "h" or beside[index + 2] == "s")
    }
    if value < 0 and any(letter in "ymdeb" and at not in minutes and "[" not in codes[at] for at, letter in parts):
        # Show dates before about the year 260 as plain numbers, which keeps them within the range of `datetime`.
        if value < -600_000:
            return _general(value)
    elif value < 0:
        return f"-{_date(section, -value, is_1904)}"
    scale = 10 ** min(codes.count("0"), 6)
    seconds, rest = divmod(round(value * 86400 * scale), scale)
    # Excel wrongly counts 29 February 1900 as a day, so the dates before it need an epoch that is one day later.
    start = datetime(1904, 1, 1) if is_1904 else datetime(1899, 12, 31 if 0 <= value < 60 else 30)
    time = start + timedelta(seconds=seconds)
    decimals = iter(str(rest).zfill(codes.count("0")))
    texts: list[str] = []
    for at, (code, text) in enumerate(section.tokens):
        if at in minutes:
            texts.append(f"{time.minute:0{len(code)}}")
        elif code.startswith("["):
            texts.append(f"{seconds // {'h': 3600, 'm': 60, 's': 1}[code[1]]:0{len(code) - 2}}")
        elif code == "0":
            texts.append(next(decimals))
        else:
            texts.append(_date_part(code, time, section) if _DATE_PART.fullmatch(code) else text)
    return "".join(texts)


def _date_part(code: str, time: datetime, section: _Section) -> str:
    width, language = min(len(code), 2), section.region & 0xFFFF
    start, letter, era = next((each for each in _ERAS if time >= each[0]), _ERAS[-1])
    has_era = language == 0x411 or any(each.startswith("g") for each in section.codes)
    year_of_era = time.year - (1911 if language == 0x404 else start.year - 1 if has_era else 0)
    # Years in the Buddhist calendar are 543 ahead.
    year = time.year + 543 * (code[0] == "b" or section.region >> 16 & 0xFF == 7)
    hour = (time.hour - 1) % 12 + 1 if {"am/pm", "a/p"} & {*section.codes} else time.hour
    match code[0], len(code):
        case "a", _ if "/" in code:
            return ("AM", "PM")[time.hour >= 12][: 2 if code == "am/pm" else 1]
        case "g", length:
            return "民國" if language == 0x404 else (letter, era[0], era)[min(length, 3) - 1]
        case "y" | "b", length:
            return str(year) if length > 2 else f"{year % 100:02}"
        case "m", length if length > 2:
            return time.strftime("%b" if length == 3 else "%B")[: 1 if length == 5 else None]
        case "d" | "a", length if length > 2:
            return time.strftime("%a" if length == 3 else "%A")
        case part, _:
            return f"{({'e': year_of_era, 'm': time.month, 'd': time.day, 'h': hour, 's': time.second})[part]:0{width}}"
