"""Preserves formatting and text that anydoc, the converter to Markdown, would drop or escape. Pure.

Before the conversion, each format's module inserts *marks* into the file's text: Unicode noncharacters, which anydoc
copies like letters. Afterwards, `finished` turns them into Markdown:

    struck out   ~~text~~          raised    10^3       a clause's number   1.2 text
    hidden       [hidden: text]    lowered   101_2      a slide             [slide 3]
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from meshinfer.extras.documents.symbols import with_symbols

_STRUCK, _HIDDEN, _RAISED, _LOWERED = "\ufdd0\ufdd1", "\ufdd2\ufdd3", "\ufdd4\ufdd5", "\ufdd6\ufdd7"
"""The opening and the closing mark for each kind of formatting."""
_NUMBER, _VERBATIM, _SLIDE, PROBE = "\ufdd8", "\ufdd9", "\ufdda", "\ufddb"
_ANY = re.compile("[\ufdd0-\ufddb]")
_VERBATIM_TEXT = re.compile(f"{_VERBATIM}([0-9a-f]*){_VERBATIM}")
_SLIDE_LINE = re.compile(rf"^[#* ]*{_SLIDE}(\d+)(h?){_SLIDE}\**$", re.MULTILINE)
_BULLET_BEFORE_NUMBER = re.compile(rf"[-•] ((?:#+ )?\**){_NUMBER}")
_EXPONENT = re.compile(r"[-−–+]?\d|[nxk]\Z")
"""Matches raised text that is written as an exponent. Other raised text, such as the `st` in 1st, stays plain."""
_MOST_REPEATED = 60
"""A merged cell's text is shortened to this length when it is repeated in the other positions that it covers."""


@dataclass(frozen=True, slots=True)
class Look:
    """The formatting that changes the meaning of text, such as a strike-through or a superscript."""

    is_struck: bool = False
    is_hidden: bool = False
    is_raised: bool = False
    is_lowered: bool = False
    font: str = ""

    def pairs(self) -> list[str]:
        """The opening and closing marks, innermost first."""
        looks = {_RAISED: self.is_raised, _LOWERED: self.is_lowered, _STRUCK: self.is_struck, _HIDDEN: self.is_hidden}
        return [pair for pair, applies in looks.items() if applies]


def marked(text: str, look: Look) -> str:
    if not (core := text.strip()):
        return text
    before, _, after = text.partition(core)
    core = with_symbols(core, look.font) if look.font else core
    for opening, closing in look.pairs():
        core = f"{opening}{core}{closing}"
    return f"{before}{core}{after}"


def numbered(label: str) -> str:
    """The marked prefix for a list item, which makes the Markdown show `label` instead of a bullet."""
    return f"{_NUMBER}{verbatim(label)} "


def verbatim(markdown: str) -> str:
    """Encode Markdown so that it passes through anydoc unchanged. `finished` decodes it."""
    return f"{_VERBATIM}{markdown.encode(errors='replace').hex()}{_VERBATIM}"


def slide_start(number: int, *, is_hidden: bool) -> str:
    """The mark to insert as a slide's first paragraph. `finished` turns it into a label such as `[slide 3]`."""
    return f"{_SLIDE}{number}{'h' * is_hidden}{_SLIDE}"


def tick(is_ticked: bool) -> str:
    return "☒" if is_ticked else "☐"


def merged(text: str) -> str:
    """The text for a position that a merged cell covers.

    It is labelled, so that a model does not count a value twice.
    """
    if len(text) > _MOST_REPEATED:
        text = text[:_MOST_REPEATED].rpartition(" ")[0] or text[:_MOST_REPEATED]
        text = text.rstrip("\\") + "…" + "~~" * (text.count("~~") % 2)
    return f"[merged: {text}]" if text else ""


def in_cell(text: str) -> str:
    """Escape text for a cell of a Markdown table, which must stay on one line."""
    return "<br>".join(filter(None, map(str.strip, text.splitlines()))).replace("|", "\\|")


def without_marks(text: str) -> str:
    return _ANY.sub("", _VERBATIM_TEXT.sub("", text).replace(_SLIDE, " "))


def finished(text: str) -> str:
    """The text with Markdown in place of its marks."""
    return finished_slides(text)[0] if _ANY.search(text) else text


def finished_slides(text: str) -> tuple[str, tuple[tuple[str, int], ...]]:
    """Like `finished`. It also returns the label and the offset of each slide."""
    first, *rest = _SLIDE_LINE.split(text)
    parts, sections = [_finished(first)], list[tuple[str, int]]()
    offset = len(parts[0])
    for number, is_hidden, body in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
        sections.append((f"slide {number}", offset))
        parts.append(f"[slide {number}]{' [hidden slide]' * bool(is_hidden)}{_finished(body)}")
        offset += len(parts[-1])
    return "".join(parts), tuple(sections)


def _finished(text: str) -> str:
    # Join adjacent runs with the same mark, because editors split text into runs at arbitrary places.
    for opening, closing in (_HIDDEN, _STRUCK):
        text = re.sub(f"{closing}( *){opening}", r"\1", text)
    for opening, closing in (_RAISED, _LOWERED):
        text = text.replace(closing + opening, "")
    text = re.sub(f"{_RAISED[0]}([^{_RAISED}]*){_RAISED[1]}(?=(\\d?))", _exponent, text)
    text = re.sub(rf"(?<=\d){_LOWERED[0]}(?=\d)", "_", text)
    text = _BULLET_BEFORE_NUMBER.sub(r"\1", text) if _NUMBER in text else text
    text = text.replace(_HIDDEN[0], "[hidden: ").replace(_HIDDEN[1], "]")
    text = re.sub(f"[{_STRUCK}]", "~~", text)
    if _VERBATIM in text:
        text = "\n".join(map(_with_verbatim, text.split("\n")))
    return with_symbols(_ANY.sub("", text), "")


def _exponent(found: re.Match[str]) -> str:
    if not _EXPONENT.match(found[1]):
        return found[1]
    return f"^({found[1]})" if found[2] else f"^{found[1]}"


def _with_verbatim(line: str) -> str:
    def text(found: re.Match[str]) -> str:
        markdown = bytes.fromhex(found[1][: len(found[1]) // 2 * 2]).decode(errors="replace")
        if line.lstrip(" >").startswith("|"):
            return in_cell(markdown)
        if "\n" not in markdown:
            return markdown
        return "\n\n" * (found.start() > 0) + markdown.strip("\n") + "\n\n" * (found.end() < len(line))

    return _VERBATIM_TEXT.sub(text, line)
