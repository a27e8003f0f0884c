r"""Finds the files that a user has dragged into a message of the interactive chat.

Terminals insert the path of a dragged file in many forms:

    /tmp/my\ a.pdf    '/tmp/my a.pdf'    & 'C:\My Files\a.pdf'    ~/a.pdf    file:///tmp/my%20a.pdf

The end of a path is therefore found by testing which files exist. A bare name such as README.md is never a path here.
Most terminals deliver a drag as a paste of nothing but paths, which distinguishes it from a pasted log:

    the path is                                     attached
    in a message of nothing but paths               yes
    from a paste of nothing but paths               yes
    from a paste with other text                    no
    typed, in a message of one line                 if it is a document, or text with an extension
    typed, in a message of several lines            if its line has nothing but paths
    in backticks, or before a line number           no
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from urllib.parse import urlsplit

from meshinfer.base.decoding import is_binary
from meshinfer.documents.document import EXTENSIONS

ROOT = r"(?:~|\.{0,2}|[A-Za-z]:|file:)[/\\]"
"""Matches the start of a path that is more than a name."""
LONGEST_PATH = 1024
_START = re.compile(rf"""(?:^& (?=['"])|(?<![^\s(:,'"]))(['"]?)(?={ROOT})""")
_END = re.compile(r"(?=[.,;:!?)]*(?:\s|\Z))")
_LINE_NUMBER = re.compile(r", line \d|:\d")
_MOST_ENDS = 24
"""How many ends of words are tried as the end of a path. More slow down a pasted log with many paths."""


@dataclass(frozen=True, slots=True)
class _WrittenPath:
    """An existing file or folder, and the range of a text that names it, with any quotes."""

    start: int
    end: int
    path: Path


def files_named(written: str) -> Iterator[Path]:
    """The existing files that a path may mean, as a shell or a terminal writes it."""
    # Use os.path, because pathlib raises for an overlong name or an unknown `~user`.
    return (Path(name) for name in _readings(written) if os.path.isfile(name))  # noqa: PTH113


def _readings(written: str) -> list[str]:
    if written.startswith(("file:///", "file://localhost/")):
        from urllib.request import url2pathname  # noqa: PLC0415 - it would delay every command

        # A question mark ends the user's sentence: in a name, it would be percent-encoded.
        return [] if re.search("[?#]", written) else [url2pathname(urlsplit(written).path)]
    unescaped = re.sub(r"\\(.)", r"\1", written.replace("'\\''", "'"))
    return [*map(os.path.expanduser, dict.fromkeys((written, unescaped, written.replace("''", "'"))))]


def dragged_paths(text: str, pastes: Sequence[str] = ()) -> list[_WrittenPath]:
    """The paths in `text` that the user means to attach. `pastes` has what was pasted so far, the latest last."""
    is_drag = {each: is_only_paths(each) for each in (text, *pastes)}
    prose = [each.strip() for each in pastes if not is_drag[each]]
    pasted = [range(start, start + len(each)) for each in prose if (start := text.find(each)) >= 0]

    def is_meant(found: _WrittenPath) -> bool:
        written = text[found.start : found.end]
        if is_drag[text]:
            return True
        if any(found.start in each and found.end - 1 in each for each in pasted):
            return False
        for paste in (each for each in reversed(pastes) if written in each):  # it may have been edited since
            if not is_drag[paste] or any(each.path == found.path for each in _paths_in(paste)):
                return is_drag[paste]
        if "\n" in text:
            return is_only_paths(text[text.rfind("\n", 0, found.start) + 1 :].partition("\n")[0])
        return found.path.suffix.lower() in EXTENSIONS or (bool(found.path.suffix) and _is_text(found.path))

    return [*filter(is_meant, _paths_in(text))]


def is_only_paths(text: str) -> bool:
    """Whether `text` names existing files or folders, and has nothing else."""
    rest = text.strip()
    while rest and (start := _START.match(rest)) and (found := _path_at(rest, start)):
        rest = rest[found.end :].lstrip()
    return not rest and bool(text.strip())


def _paths_in(text: str) -> Iterator[_WrittenPath]:
    position = 0
    while start := _START.search(text, position):
        found = _path_at(text, start)
        position = found.end if found else start.end() + 1
        if found and not _LINE_NUMBER.match(text, found.end):
            yield found


def _path_at(text: str, start: re.Match[str]) -> _WrittenPath | None:
    """The longest existing path that begins at this match of `_START`."""
    quote, line = start[1], text[start.end() : start.end() + LONGEST_PATH].partition("\n")[0]
    ends = [each.start() for each in islice(re.finditer(quote or _END, line), _MOST_ENDS)]
    for end in reversed(ends):
        # Windows ignores dots and spaces at the end of a name, but they belong to the sentence.
        names = [] if line[:end].endswith((".", " ")) else _readings(line[:end])
        if name := next((name for name in names if os.path.isfile(name) or os.path.isdir(name)), None):  # noqa: PTH112, PTH113
            return _WrittenPath(start.start(), start.end() + end + len(quote), Path(name))
    return None


def _is_text(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return not is_binary(file.read(8192))
    return False
