"""A prompt with `{column}` placeholders. Pure.

{review}        the cell of that column; case and surrounding spaces do not matter
{#2}            the cell of the second column, whatever its name
{{review}}      the text `{review}`
{"a": 1}        unchanged, like all braces whose content is not a column's name and does not look like one
{Q2: Why?}      unchanged, with a doubt: without such a column, it may be text or a mistake
"""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Sequence

from meshinfer.base.errors import BadInput

_BRACES = re.compile(r"\{(\{[^{}]+\})\}|\{([^{}]+)\}")
_NAME = re.compile(r"(?!\d+\Z)#?\w[^\"':,|\\\n]*")
_POSITION = re.compile(r"#([1-9][0-9]{0,5})")
_CODE = re.compile(r"""\s*(["']).*\1\s*:.*|[\W_]*|.*\|.*|[^:]*:[^,]*,[^:]*:.*""", re.DOTALL)
"""Matches text between braces that is no placeholder: JSON, no word, choices as in `a|b`, or fields as in `a: 1, b: 2`."""
_REPETITION = re.compile(r"(\\\w|[\]).])\{\d+(,\d*)?\}\Z")
_OTHER_MARKS = re.compile(r"(?=(\{[^{}]+\}|\[[^][]+\]|<[^<>]+>|[{$%]\w+|\b\w+\}))")
"""Matches likely mistakes for a placeholder: other programs' syntax, or a missing brace. Matches may overlap."""
_LISTED_COLUMNS = 20


def plain_name(name: str) -> str:
    """The form in which names of columns are compared."""
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())


def names_in(prompt: str) -> set[str]:
    """The plain names of the columns that `prompt` may mean."""
    return {plain_name(found[2]) for found in _BRACES.finditer(prompt) if found[2]} - {""}


class PromptTemplate:
    """A prompt whose placeholders are bound to the columns of one table.

    Raises:
        BadInput: a placeholder names no column or several, or there is none. A prompt for a folder needs none.
    """

    def __init__(self, prompt: str, columns: Sequence[str], *, is_for_folder: bool = False) -> None:
        self._parts: list[str | int] = []
        self.doubts: list[BadInput] = []
        """One for each text that looks like a placeholder, but is sent unchanged."""
        end = 0
        for found in _BRACES.finditer(prompt):
            if escaped := found[1]:
                is_name = _NAME.fullmatch(escaped[1:-1].strip()) or escaped[1:-1] in columns
                part = escaped if is_name else found[0]
            else:
                column = _column_of(found[2], columns, is_for_folder=is_for_folder)
                part = found[0] if column is None else column
                if column is None and not (_CODE.fullmatch(found[2]) or _REPETITION.search(prompt, 0, found.end())):
                    self.doubts.append(_unfilled(found[0], f"one of {_listed(columns)}"))
            self._parts += [prompt[end : found.start()], part]
            end = found.end()
        self._parts.append(prompt[end:])
        if not (is_for_folder or any(isinstance(part, int) for part in self._parts)):
            raise BadInput(
                "the prompt has no placeholder, so all rows would get the same response",
                do=f"name a column in single braces: {_listed(columns)}",
            )
        unused = {plain_name(name): name for index, name in enumerate(columns) if name.strip() and not self.uses(index)}
        literal = plain_name("\0".join(part for part in self._parts if isinstance(part, str)))
        self.doubts += [
            _unfilled(marked, f"{{{name}}}")
            for marked in dict.fromkeys(_OTHER_MARKS.findall(literal))
            if (name := unused.pop(marked.strip("{}[]<>$% "), ""))
            and not (is_for_folder or f"</{marked[1:]}" in literal)
        ]

    def fill(self, cells: Sequence[str]) -> str | None:
        """The prompt for a row, or None if all cells that it uses are empty."""
        if not any(cells[part].strip() for part in self._parts if isinstance(part, int)):
            return None
        return self.text_for(cells)

    def uses(self, column: int) -> bool:
        return column in self._parts

    def text_for(self, cells: Sequence[str]) -> str:
        return "".join(cells[part] if isinstance(part, int) else part for part in self._parts)


def _unfilled(text: str, meant: str) -> BadInput:
    return BadInput(f"{text} in the prompt is sent as it is written", do=f"for each row's value, write {meant}")


def _column_of(name: str, columns: Sequence[str], *, is_for_folder: bool) -> int | None:
    """The index of the column that `{name}` means, or None if the braces are ordinary text."""
    if not (plain := plain_name(name)):
        return None
    names = [plain_name(each) for each in columns]
    matches = [index for index, each in enumerate(columns) if each == name]
    matches = matches or [index for index, each in enumerate(names) if each == plain]
    if len(matches) > 1:
        positions = " or ".join(f"{{#{index + 1}}}" for index in matches)
        raise BadInput(f"{len(matches)} columns are called {name!r}", do=f"choose one by its position: {positions}")
    if matches:
        return matches[0]
    if (position := _POSITION.fullmatch(plain)) and int(position[1]) <= len(columns):
        return int(position[1]) - 1
    similar = [] if '"' in name else difflib.get_close_matches(plain, names, n=1, cutoff=0.75)
    if _NAME.fullmatch(plain) or similar:
        meant = f"{{{columns[names.index(similar[0])]}}}" if similar else f"one of {_listed(columns)}"
        lack = "a document has no such placeholder" if is_for_folder else "the file has no such column"
        raise BadInput(
            f"the prompt has {{{name}}}, but {lack}",
            do=f"write {meant}, or double the braces if they are text",
        )
    return None


def _listed(columns: Sequence[str]) -> str:
    names = [f"{{{name.strip()[:40] or f'#{index + 1}'}}}" for index, name in enumerate(columns[:_LISTED_COLUMNS])]
    return ", ".join([*names, "…"] if len(columns) > _LISTED_COLUMNS else names)
