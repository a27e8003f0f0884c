"""Offers the first part of a document that is too long for the context, in the terminal and on the page. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby

from meshinfer.extras.documents.document import PART_CHARACTERS, Document

_GROWTH = 1.03
"""How much more each beginning has than the last. Raising it wastes more of the context, and shortens the list."""


@dataclass(frozen=True, slots=True)
class Beginning:
    pages: str
    """The choice that selects it, such as `1-5` or `Sales:1-5`."""
    description: str
    """Such as `5 of the 40 pages`."""
    sections: int
    """The number of whole sections in it."""
    characters: int


def beginnings(document: Document, pages: str) -> list[Beginning]:
    """The beginnings, shortest first, of a document that was read with the choice `pages`."""
    if not document.sections:
        return []
    kind = document.sections[0][0].partition(" ")[0]
    names = [label.partition(" ")[2] for label, _ in document.sections]
    ends = [*accumulate(size for _, size in document.sections)]
    found = [
        Beginning(
            f"{names[0]}:1-{count}",
            f"{count:,} part{'s' * (count > 1)} of the sheet {names[0]}",
            0,
            count * PART_CHARACTERS,
        )
        for count in _counts_below(math.ceil(ends[0] / PART_CHARACTERS) if kind == "sheet" else 0)
    ]
    return found + [
        Beginning(
            _choice(kind, names[:count], pages), f"{count:,} of the {len(names):,} {kind}s", count, ends[count - 1]
        )
        for count in _counts_below(len(names))
    ]


def exact_choice(document: Document, pages: str) -> str:
    """What the choice `pages` has really selected, such as `2` for `2-50` of two pages."""
    if not (pages.strip() and document.sections):
        return ""
    kind = document.sections[0][0].partition(" ")[0]
    return _choice(kind, [label.partition(" ")[2] for label, _ in document.sections], pages)


def _counts_below(total: int) -> Iterator[int]:
    count = 1
    while count < total:
        yield count
        count = math.ceil(count * _GROWTH)


def _choice(kind: str, names: Sequence[str], pages: str) -> str:
    if kind == "sheet":  # an earlier choice may have left gaps, which the names do not show
        is_range = len(names) > 2 and not pages and "," not in names[0] + names[-1]
        return f"{names[0]}-{names[-1]}" if is_range else ",".join(names)
    runs = [[int(name) for _, name in run] for _, run in groupby(enumerate(names), lambda at: int(at[1]) - at[0])]
    sheet = f"{pages.partition(':')[0]}:" if kind == "part" and ":" in pages else ""
    return sheet + ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)
