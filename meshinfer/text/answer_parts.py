"""The text of an answer, token by token, as markers are searched in it. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from meshinfer.text.tool_calls.parser import ToolCall
from meshinfer.wire.requests import Generated


@dataclass(frozen=True, slots=True)
class AnswerPiece:
    """What one token adds to an answer, or a part of that."""

    text: str
    name: str = ""
    """The name of a special token. It is no text for the reader, but may be a marker."""
    tokens: tuple[Generated, ...] = ()
    """The tokens that `text` completes."""

    @property
    def raw(self) -> str:
        return self.text or self.name

    def cut(self, length: int) -> tuple[AnswerPiece, AnswerPiece]:
        """The piece in two, after `length` characters. The token belongs to the second one."""
        if self.name:
            return AnswerPiece("", self.name[:length]), AnswerPiece("", self.name[length:], self.tokens)
        return AnswerPiece(self.text[:length]), AnswerPiece(self.text[length:], tokens=self.tokens)


PartKind = Literal["content", "reasoning"]


@dataclass(frozen=True, slots=True)
class AnswerPart:
    """The next part of an answer: text for the reader or for the model itself, or complete calls."""

    kind: PartKind
    pieces: tuple[AnswerPiece, ...] = ()
    calls: tuple[ToolCall, ...] = ()


@dataclass(slots=True)
class Buffer:
    """Pieces of which it is not clear yet to what part they belong."""

    pieces: list[AnswerPiece] = field(default_factory=list[AnswerPiece])

    @property
    def raw(self) -> str:
        """Their text, with the names of special tokens."""
        return "".join([piece.raw for piece in self.pieces])

    def take(self, length: int) -> list[AnswerPiece]:
        """Remove and return the first `length` characters of `raw`."""
        taken: list[AnswerPiece] = []
        for index, piece in enumerate(self.pieces):
            size = len(piece.raw)
            if size > length:
                rest = [piece]
                if length:
                    before, after = piece.cut(length)
                    taken.append(before)
                    rest = [after]
                self.pieces = [*rest, *self.pieces[index + 1 :]]
                return taken
            length -= size
            taken.append(piece)
        self.pieces = []
        return taken

    def take_all(self) -> list[AnswerPiece]:
        taken, self.pieces = self.pieces, []
        return taken


def earliest(text: str, words: Sequence[str]) -> tuple[int, str] | None:
    """Position of the first of `words` in `text`, and the word. Of several at one place the longest."""
    found = [(start, -len(word), word) for word in words if (start := text.find(word)) >= 0]
    if not found:
        return None
    start, _, word = min(found)
    return start, word
