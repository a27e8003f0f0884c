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

A network path is not even tested, unless a message, a paste or an argument has nothing but paths (`named_shares`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from meshinfer.extras.documents.document import EXTENSIONS
from meshinfer.parsers.formats import is_binary
from meshinfer.system.file_names import is_network_path, path_of_url

ROOT = r"(?:~|\.{0,2}|[A-Za-z]:|file:)[/\\]"
"""Matches the start of a path that is more than a name."""
LONGEST_PATH = 1024
_START = re.compile(rf"""(?:^& (?=['"])|(?<![^\s(:,'"]))(['"]?)(?={ROOT})""")
_END = re.compile(r"(?=[.,;:!?)]*(?:\s|\Z))")
_LINE_NUMBER = re.compile(r", line \d|:\d")
_URL = re.compile(r"\w\w://")
_WHOLE_PATH = re.compile(
    rf"""\s*(?:& )?(?=['"]?{ROOT})(?:"([^"\n]+)"|'((?:[^'\n]|''|'\\'')+)'|((?!['"])(?:\\ |\S)+))"""
)
"""A path whose end is known without checking the file system: it is quoted, or its spaces are escaped."""
_SPACED_UNC = re.compile(r"""\\\\[\w.-]+\\(?:[^\s"*,/:;<>?|]|(?<![.!]) (?!\\))+\.\w{1,8}""")
"""A UNC path with unquoted spaces, up to its extension. It has none of a sentence's punctuation."""
_ON_SHARE = re.compile(r"[/\\]*[^\s/\\]+([/\\]+[^/\\]+){2}")
"""A file on a network share has at least three path components, unlike `//TODO` and `//example.com/lib.js`."""
_MOST_ENDS = 24
"""Number of word boundaries that are tried as the end of a path. A higher value slows down the check of pasted logs."""


@dataclass(frozen=True, slots=True)
class _WrittenPath:
    """An existing file or folder, and the range of a text that names it, with any quotes."""

    start: int
    end: int
    path: Path


def named_shares(texts: Iterable[str]) -> frozenset[str]:
    """Return the network paths in those `texts` that consist only of paths. The file system is not accessed."""
    written = (path for text in texts for path in _whole_paths(text.strip()))
    # Text that starts with `//` is more likely a URL without its scheme, or a code comment.
    written = (path for path in written if not path.startswith("//"))
    return frozenset(name for path in written for name in _readings(path) if _is_on_share(name))


def _whole_paths(text: str) -> list[str]:
    """The paths of which `text` consists. Empty if it has anything else."""
    paths, position = list[str](), 0
    while found := _WHOLE_PATH.match(text, position):
        paths.append(found[1] or found[2] or found[3])
        position = found.end()
    return paths if position == len(text) else [text] if _SPACED_UNC.fullmatch(text) else []


def _is_on_share(name: str) -> bool:
    return _ON_SHARE.match(name) is not None and is_network_path(name)


def is_untested(written: str, shares: Collection[str]) -> bool:
    """Whether `written` is a network path that is not in `shares`. Such a path is never checked for existence."""
    names = _readings(written)
    return any(map(is_network_path, names)) and not any(name in shares for name in names)


def files_named(written: str, shares: Collection[str]) -> Iterator[Path]:
    """Yield the existing files that `written`, a path as a shell or terminal writes it, may refer to.

    A network path is checked only if it is in `shares`, the result of `named_shares`.
    """
    # Use os.path, because pathlib raises for an overlong name or an unknown `~user`.
    return (Path(name) for name in _names_to_test(written, shares) if os.path.isfile(name))  # noqa: PTH113


def _names_to_test(written: str, shares: Collection[str]) -> list[str]:
    names = (name for name in _readings(written) if name in shares or not is_network_path(name))
    return [*map(os.path.expanduser, names)]


def _readings(written: str) -> list[str]:
    # A question mark ends the user's sentence: in a name, it would be percent-encoded.
    if written.startswith("file://") and not re.search("[?#]", written):
        return [path_of_url(written)]
    if _URL.search(written):
        return []
    unescaped = re.sub(r"\\(.)", r"\1", written.replace("'\\''", "'"))
    return [*dict.fromkeys((written, unescaped, written.replace("''", "'")))]


def dragged_paths(text: str, pastes: Sequence[str]) -> list[_WrittenPath]:
    """The paths in `text` that the user means to attach. `pastes` has what was pasted so far, the latest last."""
    shares = named_shares((text, *pastes))
    is_drag = {each: _is_only_paths(each, shares) for each in (text, *pastes)}
    prose = [each.strip() for each in pastes if not is_drag[each]]
    pasted = [range(start, start + len(each)) for each in prose if (start := text.find(each)) >= 0]

    def is_meant(found: _WrittenPath) -> bool:
        written = text[found.start : found.end]
        if is_drag[text]:
            return True
        if any(found.start in each and found.end - 1 in each for each in pasted):
            return False
        for paste in (each for each in reversed(pastes) if written in each):  # it may have been edited since
            if not is_drag[paste] or any(each.path == found.path for each in _paths_in(paste, shares)):
                return is_drag[paste]
        if "\n" in text:
            return _is_only_paths(text[text.rfind("\n", 0, found.start) + 1 :].partition("\n")[0], shares)
        return found.path.suffix.lower() in EXTENSIONS or (bool(found.path.suffix) and _is_text(found.path))

    return [*filter(is_meant, _paths_in(text, shares))]


def is_only_paths(text: str) -> bool:
    """Whether `text` names existing files or folders, and has nothing else."""
    return _is_only_paths(text, named_shares([text]))


def _is_only_paths(text: str, shares: Collection[str]) -> bool:
    rest = text.strip()
    while rest and (start := _START.match(rest)) and (found := _path_at(rest, start, shares)):
        rest = rest[found.end :].lstrip()
    return not rest and bool(text.strip())


def _paths_in(text: str, shares: Collection[str]) -> Iterator[_WrittenPath]:
    position = 0
    while start := _START.search(text, position):
        found = _path_at(text, start, shares)
        position = found.end if found else start.end() + 1
        if found and not _LINE_NUMBER.match(text, found.end):
            yield found


def _path_at(text: str, start: re.Match[str], shares: Collection[str]) -> _WrittenPath | None:
    """The longest existing path that begins at this match of `_START`."""
    quote, line = start[1], text[start.end() : start.end() + LONGEST_PATH].partition("\n")[0]
    ends = [each.start() for each in islice(re.finditer(quote or _END, line), _MOST_ENDS)]
    for end in reversed(ends):
        # Windows ignores dots and spaces at the end of a name, but they belong to the sentence.
        names = [] if line[:end].endswith((".", " ")) else _names_to_test(line[:end], shares)
        if name := next((name for name in names if os.path.isfile(name) or os.path.isdir(name)), None):  # noqa: PTH112, PTH113
            return _WrittenPath(start.start(), start.end() + end + len(quote), Path(name))
    return None


def _is_text(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return not is_binary(file.read(8192))
    return False
