"""Splits a completion into reasoning, tool calls and visible text, at the markers that the model writes. Pure.

    <think>The user asks …</think>

    I look it up.
    <tool_call>{"name": "get_weather", "arguments": {"city": "Paris"}}</tool_call>

Markers may be split over tokens or joined with other text, so they are searched in the text. A text that may become a
marker is held back. Whitespace around a marker belongs to it. A malformed call stays text. So does a
call that is cut off, unless others precede it: the client runs these, and the model continues with their results.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from meshinfer.text.stop_strings import longest_beginning
from meshinfer.text.tool_calls.formats import CallFormat
from meshinfer.text.tool_calls.parser import Definitions, ToolCall, calls_before_last, is_cut, parse_calls
from meshinfer.wire.requests import Generated


@dataclass(frozen=True, slots=True)
class AnswerPiece:
    """What one token adds to a completion, or a part of that."""

    text: str
    name: str = ""
    """The name of a special token. It is not visible text, but may be a marker."""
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
    """The next part of a completion: visible text, reasoning, or complete tool calls."""

    kind: PartKind
    pieces: tuple[AnswerPiece, ...] = ()
    calls: tuple[ToolCall, ...] = ()


@dataclass(slots=True)
class Buffer:
    """Buffered pieces that cannot be classified yet."""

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


MAX_HELD_SPACE = 64
"""Most whitespace that is held back before a possible marker. Each further token scans all of it again."""


@dataclass(frozen=True, slots=True)
class Markers:
    """The markers to look for in one completion."""

    reasoning: tuple[str, str] | None = None
    """Before and after reasoning. The first is found only where no other text precedes it."""
    calls: CallFormat | None = None
    """None: the model may call no function."""
    tools: Definitions = ()
    dropped: tuple[str, ...] = ()
    """Markers around the visible text."""


class MarkedParts:
    """Splits one completion."""

    def __init__(self, markers: Markers, *, begins_in_reasoning: bool = False) -> None:
        """`begins_in_reasoning`: the prompt ended with the marker before reasoning."""
        self._markers = markers
        self._buffer = Buffer()
        self._state: PartKind | Literal["call"] = "content"
        self._is_fresh = True
        """Nothing but whitespace has come since the beginning or the last marker."""
        self._has_marker = self._has_content = False
        self._has_calls = False
        self._is_cut_off = False
        """The completion ended before the model's stop token."""
        self._reasoning_text: list[str] = []
        self._call_start = 0
        """In a call: where its text begins in the buffer, after whitespace and the start marker."""
        self._call_end: int | None = None
        """In a call: where its first end marker begins, if that seemed to be a part of a value."""
        self._searched = 0
        """In a call: where to look for the next end marker."""
        self._tail = ""
        """In a call: the end of the text, in which an end marker may begin."""
        self._open_braces = 0
        """In a call that is bare JSON: how many objects are open. Only an estimate, because strings may have braces as well."""
        if begins_in_reasoning:
            self._enter("reasoning")

    @property
    def in_reasoning(self) -> bool:
        return self._state == "reasoning"

    def push(self, piece: AnswerPiece) -> list[AnswerPart]:
        """The parts that `piece` completes."""
        self._buffer.pieces.append(piece)
        if self._state == "call" and not self._may_end_call(piece):
            return []
        return list(self._parts())

    def finish(self, *, is_complete: bool) -> list[AnswerPart]:
        """The parts that were held back. `is_complete`: the model ended the completion itself, so a call in it is whole."""
        out: list[AnswerPart] = []
        self._is_cut_off = not is_complete
        while self._state == "call":
            out += self._last_call(is_complete=is_complete)
            out += self._parts()
        if self._buffer.pieces and not self._is_rest_of_marker(self._buffer.raw.strip()):
            out += self._text("reasoning" if self.in_reasoning else "content", self._buffer.take_all())
        if self.in_reasoning and is_complete:
            out += self._calls_in_reasoning()
        return out

    def _is_rest_of_marker(self, held: str) -> bool:
        if not held:
            return self._is_fresh and self._has_marker
        calls = self._markers.calls
        return self._is_cut_off and self._has_calls and calls is not None and calls.start.startswith(held)

    # --- states ---------------------------------------------------------------------------------

    def _parts(self) -> Iterator[AnswerPart]:
        """Process as much of the buffer as can be classified."""
        states = {"content": self._content, "reasoning": self._reasoning, "call": self._call}
        while raw := self._buffer.raw:
            state = self._state
            yield from states[state](raw)
            if self._state == state and len(self._buffer.raw) == len(raw):
                return
        if self._buffer.pieces and self._state == "content":  # tokens without text
            yield AnswerPart("content", tuple(self._buffer.take_all()))

    def _enter(self, state: PartKind | Literal["call"]) -> None:
        self._state = state
        self._is_fresh = self._has_marker = True

    def _content(self, raw: str) -> Iterator[AnswerPart]:
        reasoning, calls = self._markers.reasoning, self._markers.calls
        markers = [*self._markers.dropped]
        if reasoning and self._is_fresh:
            markers += reasoning if not self._has_content else reasoning[:1]  # an end alone: there is no reasoning
        if calls and (self._is_fresh or not calls.is_first):
            markers.append(calls.start)
        found = earliest(raw, markers)
        if found is None:
            yield from self._clear_text("content", raw, markers)
            return
        position, marker = found
        body = len(raw[:position].rstrip())
        only_first = (*(reasoning or ()), calls.start if calls and calls.is_first else "")
        if body and marker in only_first and marker not in self._markers.dropped:  # not fresh
            yield from self._text("content", self._buffer.take(position + 1))
            return
        yield from self._text("content", self._buffer.take(body))
        if calls and marker == calls.start:
            self._state = "call"
            self._call_start = self._searched = position - body + len(marker)
            self._call_end = None
            return
        self._buffer.take(position - body + len(marker))
        self._enter("reasoning" if reasoning and marker == reasoning[0] else "content")

    def _reasoning(self, raw: str) -> Iterator[AnswerPart]:
        assert self._markers.reasoning is not None
        start, end = self._markers.reasoning
        if self._is_fresh and raw.lstrip().startswith(start):  # the prompt has it already
            self._buffer.take(raw.index(start) + len(start))
            return
        position = raw.find(end)
        if position < 0:
            yield from self._clear_text("reasoning", raw, [end, start] if self._is_fresh else [end])
            return
        body = len(raw[:position].rstrip())
        yield from self._text("reasoning", self._buffer.take(body))
        self._buffer.take(position - body + len(end))
        self._enter("content")

    def _call(self, raw: str) -> Iterator[AnswerPart]:
        """End the call at the next end marker that is not a part of a value."""
        form = self._markers.calls
        assert form is not None
        if form.is_first and (braces := _open_braces(raw)) > 0:
            self._open_braces = braces
            return
        self._open_braces = 1
        while form.end and (end := raw.find(form.end, self._searched)) >= 0:
            self._searched = end + len(form.end)
            if not is_cut(form, raw[self._call_start : end]):
                yield from self._end_call(raw, end)
                return
            self._call_end = end if self._call_end is None else self._call_end
        self._tail = raw[max(self._searched, len(raw) - len(form.end) + 1) :]

    def _may_end_call(self, piece: AnswerPiece) -> bool:
        """Whether an end marker is complete. Cheap, because calls may be long."""
        form = self._markers.calls
        assert form is not None
        if form.is_first:
            self._open_braces += _open_braces(piece.raw)
            return self._open_braces <= 0
        self._tail = (self._tail + piece.raw)[-len(form.end) - len(piece.raw) :]
        return bool(form.end) and form.end in self._tail

    def _last_call(self, *, is_complete: bool) -> Iterator[AnswerPart]:
        """End a call whose end marker has not come."""
        form, raw = self._markers.calls, self._buffer.raw
        assert form is not None
        if is_complete or not form.end:
            has_end = form.end and raw.endswith(form.end)  # of bare JSON with braces in its texts
            yield from self._end_call(raw, len(raw) - len(form.end) if has_end else len(raw))
        else:
            yield from self._no_call(len(raw))

    def _end_call(self, raw: str, end: int) -> Iterator[AnswerPart]:
        """Parse the text up to `end` as tool calls. If that fails, it stays text."""
        form = self._markers.calls
        assert form is not None
        text = raw[self._call_start : end]
        calls = () if is_cut(form, text) else parse_calls(form, text, self._markers.tools)
        if calls:
            self._buffer.take(end + len(form.end))
            self._enter("content")
            self._has_calls = True
            yield AnswerPart("content", calls=calls)
        else:
            yield from self._no_call(end)

    def _no_call(self, end: int) -> Iterator[AnswerPart]:
        """Treat a malformed call as text, up to the last start marker or the first end marker in it."""
        form = self._markers.calls
        assert form is not None
        self._state = "content"
        first = end if self._call_end is None else self._call_end
        raw = self._buffer.raw
        inner = -1 if form.is_first else raw.rfind(form.start, self._call_start, first)
        if self._is_cut_off and self._call_end is None:
            calls = calls_before_last(form, raw[self._call_start :], self._markers.tools)
            if calls or (self._has_calls and inner < 0):
                self._buffer.take_all()
                yield from [AnswerPart("content", calls=calls)] if calls else []
                return
        length = first + len(form.end) if inner < 0 else len(raw[:inner].rstrip())
        yield from self._text("content", self._buffer.take(length))

    def _calls_in_reasoning(self) -> list[AnswerPart]:
        """Tool calls in reasoning whose end marker is missing. Calls in terminated reasoning are not run."""
        text = "".join(self._reasoning_text)
        if self._markers.calls is None or self._markers.calls.start not in text:
            return []
        again = MarkedParts(Markers(calls=self._markers.calls, tools=self._markers.tools))
        return [part for part in [*again.push(AnswerPiece(text)), *again.finish(is_complete=True)] if part.calls]

    # --- text -----------------------------------------------------------------------------------

    def _clear_text(self, kind: PartKind, raw: str, markers: Sequence[str]) -> Iterator[AnswerPart]:
        """The text that cannot belong to a marker."""
        if not markers:
            yield from self._text(kind, self._buffer.take_all())
            return
        clear = len(raw) - longest_beginning(raw, markers)
        body = len(raw[:clear].rstrip())
        yield from self._text(kind, self._buffer.take(body if clear - body < MAX_HELD_SPACE else clear))

    def _text(self, kind: PartKind, pieces: list[AnswerPiece]) -> Iterator[AnswerPart]:
        raw = "".join([piece.raw for piece in pieces])
        if not raw:
            return
        if self._is_fresh and self._has_marker and (kind == "reasoning" or not self._has_content):
            rest = Buffer(pieces)
            rest.take(len(raw) - len(raw.lstrip()))
            pieces = rest.pieces
        self._is_fresh = False
        if kind == "reasoning":
            self._reasoning_text.append(raw)
        else:
            self._has_content = True
        yield AnswerPart(kind, tuple(pieces))


def _open_braces(text: str) -> int:
    return text.count("{") - text.count("}")
