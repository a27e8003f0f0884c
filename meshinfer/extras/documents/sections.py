"""Reduces a document to the pages, slides or sheets that the user has chosen. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.document import PART_CHARACTERS, Extracted

_RANGE = re.compile(r"(\d{1,9})?\s*(?:(-|–|\bto\b)\s*(\d{1,9})?)?")
_DASH = re.compile(r"-|–|\bto\b")
_TABLE_HEAD = re.compile(r"^(?:#+ .*\n\n)?\|.*\n\|(?: --- \|)+\n", re.MULTILINE)
_AFTER_TABLE = re.compile(r"\n[^|]")
_FOOTNOTE = re.compile(r"^(\[\^\w+\]): .*(?:\n+ {2,}.*)*", re.MULTILINE)
_STRUCK, _HIDDEN = "~~", "[hidden: "


def with_sections(found: Extracted) -> Extracted:
    """Divide a document into parts at the ends of lines, unless it has several pages, slides or sheets."""
    if len(found.sections) > 1:
        return found
    text, starts = found.text, [0]
    while len(text) - (start := starts[-1]) > PART_CHARACTERS:
        ends = (text.rfind(mark, start + PART_CHARACTERS // 2, start + PART_CHARACTERS) for mark in ("\n\n", "\n", " "))
        starts.append(next((end + 1 for end in ends if end >= 0), start + PART_CHARACTERS))
    if len(starts) == 1:
        return found
    return replace(found, sections=tuple((f"part {number}", start) for number, start in enumerate(starts, 1)))


def chosen(found: Extracted, choice: str, name: str, *, is_markdown: bool) -> Extracted:
    """The sections that `choice` names, as in `1-5,8`, `Sales`, or `Sales:1-5` for parts of a sheet.

    Raises:
        BadInput: the document has no such section.
    """
    sheet, colon, parts = choice.partition(":")  # no sheet's name has a colon
    labels = [label for label, _ in found.sections if label.startswith("sheet ")]
    if labels and (colon or _named(labels, sheet)):
        found, choice = _cut(found, sheet, name, is_markdown), parts
        if not parts.strip():
            return found
        found = replace(found, sections=(("part 1", 0),))
    elif colon and sheet.strip():
        raise BadInput(f"{name} has no sheets", do="choose by numbers, as in 1-5,8")
    return _cut(with_sections(found), choice, name, is_markdown)


def chosen_indexes(labels: Sequence[str], choice: str, name: str) -> list[int]:
    """The indexes of the sections that `choice` selects. Raises BadInput if it names one that does not exist."""
    items, indexes = choice.split(","), set[int]()
    most_items = 1 + max(label.count(",") for label in labels)  # a sheet's name may contain commas
    while items:
        count = next((count for count in range(most_items, 1, -1) if _named(labels, ",".join(items[:count]))), 1)
        item, items = ",".join(items[:count]), items[count:]
        if item.strip() or not (items or indexes):
            indexes.update(_indexes(labels, item, name))
    return sorted(indexes)


def _cut(found: Extracted, choice: str, name: str, is_markdown: bool) -> Extracted:
    sections = found.sections or (("page 1", 0),)
    labels = [label for label, _ in sections]
    starts = [0, *(start for _, start in sections[1:]), len(found.text)]
    indexes = dict.fromkeys(chosen_indexes(labels, choice, name))
    text, kept = "", list[tuple[str, int]]()
    for index in indexes:
        kept.append((label := labels[index], len(text)))
        # Parts (see `with_sections`) have no label in the text and may begin inside a table, so add a label and
        # context. Pages, slides and sheets contain their labels, and end between paragraphs.
        is_part = label.startswith("part ")
        if is_part and index - 1 not in indexes:
            text += f"[{label}]\n{_context_at(found.text, starts[index]) if is_markdown else ''}"
        text += found.text[starts[index] : starts[index + 1]]
        if is_part and index + 1 not in indexes and not text.endswith("\n"):
            closing = (_STRUCK if mark == _STRUCK else "]" for mark in _open_marks(text, len(text))[::-1])
            text += "".join(closing) * is_markdown + "\n"
    if is_markdown:
        notes = (each for each in _FOOTNOTE.finditer(found.text) if each[1] in text and f"{each[1]}: " not in text)
        text += "".join(f"\n{each[0]}\n" for each in notes)
    omitted = set(labels) - {label for label, _ in kept}
    pictures = {label: render for label, render in found.pictures.items() if label not in omitted}
    notices = found.notices
    # Pictures that are labelled only by a number belong to no section, so they cannot be filtered. A mailbox needs no
    # notice, because only its chosen messages were parsed.
    if omitted and not labels[0].startswith("message ") and pictures.keys() - {*labels}:
        notices += (f"A choice of {labels[0].partition(' ')[0]}s does not apply to the pictures of {name}.",)
    return Extracted(text, pictures, notices, tuple(kept))


def _context_at(text: str, start: int) -> str:
    """What a part needs from the text before it: the header of its table, and the marks that are still open."""
    heads = [*_TABLE_HEAD.finditer(text, 0, start)][-1:]
    is_inside = heads and not _AFTER_TABLE.search(text, heads[0].end() - 1, start + 1)
    return (heads[0][0] if is_inside else "") + "".join(_open_marks(text, start))


def _open_marks(text: str, end: int) -> list[str]:
    """The hidden-text and strike-through marks that are open at `end`, outermost first. No mark spans several lines."""
    line = text[text.rfind("\n", 0, end) + 1 : end]
    _, hidden, rest = re.sub(r"\\.", "", line).rpartition(_HIDDEN)
    return [_HIDDEN] * (bool(hidden) and rest.count("]") <= rest.count("[")) + [_STRUCK] * (line.count(_STRUCK) % 2)


def _named(labels: Sequence[str], item: str) -> list[int]:
    wanted = item.strip().casefold()
    return [
        index for index, label in enumerate(labels) if wanted in (label.casefold(), label.partition(" ")[2].casefold())
    ]


def _indexes(labels: Sequence[str], item: str, name: str) -> Sequence[int]:
    """The indexes of the sections that one name, number or range selects.

    A sheet can be selected by name or by number. Names come first, also at the ends of a range.
    """
    if named := _named(labels, item):
        return named
    kind = labels[0].partition(" ")[0]
    for dash in _DASH.finditer(item) if kind == "sheet" else ():
        start, end = _named(labels, item[: dash.start()]), _named(labels, item[dash.end() :])
        if start and end and start[0] <= end[0]:
            return range(start[0], end[0] + 1)
    numbers = [index + 1 if kind == "sheet" else int(label.rpartition(" ")[2]) for index, label in enumerate(labels)]
    if item.strip() and (found := _RANGE.fullmatch(item.strip())):
        first, last = int(found[1] or 1), int(found[3] or numbers[-1]) if found[2] else int(found[1])
        if found[3] and first > last > 0:
            raise BadInput(f"the range {first}-{last} for {name} runs backwards", do=f"write {last}-{first}")
        if indexes := [index for index, number in enumerate(numbers) if first <= number <= last]:
            return indexes
    names = ", ".join(label.partition(" ")[2] for label in labels[:30])
    expected = (
        f"one of {names}" if kind == "sheet" else f"numbers or ranges from 1 to {numbers[-1]}, separated by commas"
    )
    raise BadInput(f"{name} has no {kind} {item.strip()[:80]!r}", expected=expected)
