"""A position in a text that is still being generated. Pure.

The parsers that use the cursor are generators. They yield when they need more text, and resume when it arrives. They
can therefore be written as if the whole text were available, and their results never depend on token boundaries.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Generator
from functools import lru_cache

type Scan[T] = Generator[None, None, T]
Write = Callable[[str], object]

_WINDOW_CHARS = 256
"""Characters copied for each search. A larger window would slow down values with many escapes or tags."""
_SPACE, _WORD = re.compile(r"\s*"), re.compile(r"[\w-]*")
_MARKUP_PART = re.compile(r"""\{id\}|\{type\}|"|<?[^\s<>"{]+>?|\S""")


class Malformed(Exception):
    """The text is not a tool call, or ends inside one."""


class TextCursor:
    """A read position in a growing text. Parsers look ahead by reading on and then restoring `position`."""

    def __init__(self) -> None:
        self._text = io.StringIO(newline="")  # appending to a str would copy it for each token
        self.length = self.position = 0
        self.has_ended = False
        """No more text will come."""
        self.is_complete = False
        """Whether the model finished the text itself, rather than being cut off by a limit."""

    def add(self, text: str) -> None:
        self._text.seek(self.length)
        self.length += self._text.write(text)

    def slice(self, start: int, end: int) -> str:
        self._text.seek(start)
        return self._text.read(end - start)

    def peek(self, count: int = 1) -> Scan[str]:
        """Return the next `count` characters without consuming them, or fewer if the text ends first."""
        while self.position + count > self.length and not self.has_ended:
            yield
        return self.slice(self.position, self.position + count)

    def run(self, characters: re.Pattern[str], write: Write | None = None) -> Scan[str]:
        """Consume and return a run of `characters`, a regex of the form `[…]*`. The run is also streamed to `write`."""
        start = self.position
        while (yield from self.peek()):
            window = self.slice(self.position, self.position + _WINDOW_CHARS)
            found = characters.match(window)
            assert found is not None
            self.position += found.end()
            if write:
                write(found[0])
            if found.end() < len(window):
                break
        return self.slice(start, self.position)

    def after_space(self) -> Scan[str]:
        """Consume whitespace, and peek at the next character."""
        yield from self.run(_SPACE)
        return (yield from self.peek())

    def sees(self, text: str) -> Scan[bool]:
        """Whether exactly `text` follows."""
        while (seen := self.slice(self.position, self.position + len(text))) != text:
            if self.has_ended or not text.startswith(seen):
                return False
            yield
        return True

    def take(self, text: str) -> Scan[bool]:
        """Consume exactly `text`, if it follows."""
        if found := (yield from self.sees(text)):
            self.position += len(text)
        return found

    def markup(self, text: str) -> Scan[bool]:
        """Consume the markup `text` if it follows, and return whether it did. Whitespace and quotes may differ."""
        start = self.position
        for part in _parts(text):
            following = yield from self.after_space()
            if part in ("{id}", "{type}"):
                yield from self.run(_WORD)
            elif part == '"':
                self.position += following in ('"', "'")
            elif not (yield from self.take(part)):
                self.position = start
                return False
        return True

    def expect(self, text: str) -> Scan[None]:
        """Consume the markup `text`, or raise Malformed if something else follows."""
        if not (yield from self.markup(text)):
            raise Malformed

    def ahead[T](self, reading: Scan[T]) -> Scan[T]:
        """Look ahead: run the parser `reading`, restore the position, and return the parser's result."""
        start = self.position
        result = yield from reading
        self.position = start
        return result

    def seek(self, *markers: str, write: Write | None = None) -> Scan[str]:
        """Advance to the first of `markers` and return that marker, or an empty string if the text ends first."""
        markers = tuple(filter(None, markers))
        others = re.compile(f"[^{re.escape(''.join(marker[0] for marker in markers))}]*")
        while True:
            yield from self.run(others, write)
            for marker in markers:
                if (yield from self.sees(marker)):
                    return marker
            if not (character := (yield from self.peek())):
                return ""
            self.position += 1
            if write:
                write(character)


@lru_cache(maxsize=512)
def _parts(markup: str) -> list[str]:
    return _MARKUP_PART.findall(markup)
