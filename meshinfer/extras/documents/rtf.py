"""Rewrites an RTF file so that anydoc converts all its visible text. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

from meshinfer.extras.documents.marks import Look, tick
from meshinfer.extras.documents.symbols import is_symbol_font, symbol_of, tick_of, with_symbols

_FORM_FIELD = re.compile(rb"\{\\field(?:(?!\\field|\\fldrslt).){0,400}?\\formfield(.{0,8000}?)\\fldrslt", re.DOTALL)
_MARGIN = re.compile(rb"\{\\(header|footer)[lrf]?\b ?")
_COMMENT = re.compile(rb"\{\\\*\\annotation\b ?")
_TOKEN = re.compile(rb"\\([a-z]+)(-?\d{1,9})? ?|\\'..|\\.|[{}]|[\r\n]+|[^\\{}\r\n]+", re.DOTALL | re.IGNORECASE)
_FONT = re.compile(rb"\\f(\d{1,9})(?:\\[a-z]+-?\d*|\{[^{}]*\}|\s){1,20}+([A-Za-z][\w ]{0,40})[;{]")
"""An entry of the font table."""
_BULLET = re.compile(rb"\{\\(?:listtext|pntext)\b([^{}]{0,400})\}")
_SYMBOL_FIELD = re.compile(
    rb'\{\\field\s*\{\\\*\\fldinst(?:(?!\\fldrslt).){0,200}?SYMBOL (\d{1,5}) \\\\f "([^"]{1,40})".{0,200}?\\fldrslt[^{}]*\}\}',
    re.DOTALL,
)
"""Matches a SYMBOL field, which Word writes for an inserted symbol. Its result is empty, so anydoc would lose it."""
_LOOKS = re.compile(rb"\\(v|deleted|super|sub)(?![a-z])")
_SETTINGS = (b"fonttbl", b"stylesheet", b"colortbl", b"info", b"pict", b"listtext", b"pntext", b"fldinst")
_CHARACTERS = (b"u", b"emdash", b"endash", b"bullet", b"lquote", b"rquote", b"ldblquote", b"rdblquote")
_BREAKS = (b"par", b"cell", b"nestcell", b"row", b"line", b"sect", b"page")


@dataclass(frozen=True, slots=True)
class _Group:
    look: Look
    is_deleted: bool = False
    is_setting: bool = False
    font: str = ""
    """The name of a symbol font, or "" for any other."""


def with_skipped_rtf(file: bytes) -> bytes:
    file = _with_comments(_MARGIN.sub(rb"{[\1] ", file))
    file = _FORM_FIELD.sub(lambda field: _entry(field[1]) + field[0], file)
    # Drop the stray bytes that some programs leave after the closing brace.
    if not re.search(rb"\\[a-z]", file[(end := file.rfind(b"}") + 1) :]):
        file = file[:end]
    table = file.partition(rb"\fonttbl")[2]
    table = re.split(rb"\\(?:colortbl|stylesheet|pard)|;\s*\}\s*\}", table, maxsplit=1)[0] + b";"
    fonts = {number: name.decode() for number, name in _FONT.findall(table) if is_symbol_font(name.decode())}
    file = _SYMBOL_FIELD.sub(_symbol, file)
    file = _BULLET.sub(lambda bullet: _with_tick(bullet, fonts), file)
    return _with_marks(file, fonts) if fonts or _LOOKS.search(file) else file


def _with_comments(file: bytes) -> bytes:
    """Write each comment on one line and in brackets, because it stands in the middle of a sentence."""
    parts: list[bytes] = []
    end = 0
    while start := _COMMENT.search(file, end):
        parts += [file[end : start.start()], b"{ [comment: {"]
        depth, end = 1, start.end()
        while depth and (token := _TOKEN.search(file, end)):
            depth += (token[0] == b"{") - (token[0] == b"}")
            parts.append(b"{ }" if token[1] == b"par" else token[0])
            end = token.end()
        parts.append(b"] }")
    return b"".join([*parts, file[end:]])


def _symbol(field: re.Match[bytes]) -> bytes:
    code, font = int(field[1]), field[2].decode("latin-1")
    return _escaped(symbol_of(code, font) if is_symbol_font(font) else chr(min(code, 0xD7FF)))


def _with_tick(bullet: re.Match[bytes], fonts: Mapping[bytes, str]) -> bytes:
    """Repeat a tick, cross or box bullet at the start of its item, because anydoc writes all bullets as dashes."""
    tokens = [*_TOKEN.finditer(bullet[1])]
    font = next((fonts[each[2]] for each in tokens if each[1] == b"f" and each[2] in fonts), "")
    first = next(filter(None, (_characters(each).strip() for each in tokens)), "")
    return bullet[0] + _escaped(f"{shown} ") if (shown := tick_of(first, font)) else bullet[0]


def _characters(token: re.Match[bytes]) -> str:
    """The text of a token, with bytes decoded as Latin-1."""
    if token[1] == b"u":
        return chr(int(token[2] or 0) & 0xFFFF)
    if re.fullmatch(rb"\\'[0-9a-fA-F]{2}", token[0]):
        return bytes.fromhex(token[0][2:].decode()).decode("latin-1")
    return "" if token[0].startswith(b"\\") else token[0].decode("latin-1")


def _in_font(token: re.Match[bytes], font: str) -> bytes:
    """Replace a token's characters with the Unicode symbols that the symbol font `font` shows for them."""
    if (shown := with_symbols(text := _characters(token), font)) == text:
        return token[0]
    return rb"\u%d " % ord(shown) if token[1] == b"u" and ord(shown) <= 0xFFFF else _escaped(shown)


def _entry(field: bytes) -> bytes:
    numbers = {name: int(digits) for name, digits in re.findall(rb"\\ff(type|res|defres)(\d+)", field)}
    chosen = numbers.get(b"res", 25)
    chosen = numbers.get(b"defres", 0) if chosen == 25 else chosen  # 25 means that it is unchanged
    if numbers.get(b"type") == 1:
        return _escaped(tick(bool(chosen)))
    return b"{%s}" % b"".join(re.findall(rb"\\ffl ([^{}]*)", field)[chosen : chosen + 1])


def _escaped(text: str) -> bytes:
    units = memoryview(text.encode("utf-16", "surrogatepass")[2:]).cast("H")
    return rb"{\uc0%s}" % b"".join(rb"\u%d " % each for each in units) if text else b""


def _with_marks(file: bytes, fonts: Mapping[bytes, str]) -> bytes:
    """Mark hidden, raised and lowered text, convert symbol fonts, and drop tracked deletions.

    Struck-out text needs no marks, because anydoc converts it itself.
    """
    out, plain = bytearray(), Look()
    groups, written, end = [_Group(plain)], plain, 0
    # Whether this token is the fallback character that follows a `\u` escape, for readers without Unicode.
    is_fallback = False
    while found := _TOKEN.search(file, end):
        token, word, end, group = found[0], found[1], found.end(), groups[-1]
        is_text = not group.is_setting and (
            word in _CHARACTERS if word else token[:1] not in b"{}\r\n" and token != rb"\*"
        )
        if is_text and group.is_deleted:
            # Replace deleted text with an empty group, which still terminates a preceding control word.
            out += b"{}"
            continue
        wanted = group.look if is_text else plain if word in _BREAKS or token in (b"{", b"}") else written
        if wanted != written:
            closing, opening = (pair[1] for pair in written.pairs()), (pair[0] for pair in reversed(wanted.pairs()))
            out += _escaped("".join((*closing, *opening)))
            written = wanted
        out += _in_font(found, group.font) if is_text and group.font and (word or not is_fallback) else token
        is_fallback = word == b"u"
        if token == b"{":
            groups.append(group)
        elif token == b"}":
            groups[1:] = groups[1:-1]
        elif word == b"f":
            groups[-1] = replace(group, font=fonts.get(found[2], ""))
        elif word == b"bin":
            out += file[end : (end := end + max(int(found[2] or 0), 0))]
        else:
            groups[-1] = _changed(group, word or token, is_on=found[2] != b"0")
    return bytes(out)


def _changed(group: _Group, word: bytes, *, is_on: bool) -> _Group:
    match word:
        case b"plain":
            return _Group(Look(), is_setting=group.is_setting)
        case b"deleted":
            return replace(group, is_deleted=is_on)
        case b"v":
            return replace(group, look=replace(group.look, is_hidden=is_on))
        case b"super" | b"sub" | b"nosupersub":
            look = replace(group.look, is_raised=is_on and word == b"super", is_lowered=is_on and word == b"sub")
            return replace(group, look=look)
        case b"shptxt" | b"footnote" | b"nesttableprops":
            return _Group(Look(), group.is_deleted)
        case _:
            return replace(group, is_setting=True) if word in _SETTINGS or word == rb"\*" else group
