"""Splits a completion into reasoning, tool calls and visible text, at the markers that the model writes. Pure.

    <think>The user asks …</think>

    I look it up.
    <tool_call>{"name": "get_weather", "arguments": {"city": "Paris"}}</tool_call>

Markers may be split over tokens or joined with other text, so they are searched in the text. A text that may become a
marker is held back. Whitespace around a marker belongs to it. A malformed or truncated call is returned as text.
However, a truncated call after complete calls is dropped, so that the client runs the complete calls and the model
continues with their results. A call inside reasoning is held back: it counts only if the model ends the completion
without closing the reasoning.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from meshinfer.text.parsing.stop_strings import longest_beginning
from meshinfer.text.tool_calls.formats import CallFormat
from meshinfer.text.tool_calls.parser import CallDelta, CallScanner, Definitions, ScannedCalls, ToolCall
from meshinfer.wire.requests import Generated


@dataclass(frozen=True, slots=True)
class AnswerPiece:
    """The text that one token adds to a completion, or a slice of that text."""

    text: str
    name: str = ""
    """The name of a special token. It is not visible text, but may be a marker."""
    tokens: tuple[Generated, ...] = ()
    """The generated tokens whose text ends in this piece."""
    is_begun: bool = False
    """Whether the piece is part of the prompt. It is parsed, but not returned as text: the client has it."""

    @property
    def raw(self) -> str:
        return self.text or self.name

    def cut(self, length: int) -> tuple[AnswerPiece, AnswerPiece]:
        """Split the piece after `length` characters. Its tokens go to the second half."""
        before = AnswerPiece(self.text[:length], self.name[:length], (), self.is_begun)
        return before, AnswerPiece(self.text[length:], self.name[length:], self.tokens, self.is_begun)


PartKind = Literal["content", "reasoning"]


@dataclass(frozen=True, slots=True)
class AnswerPart:
    """The next part of a completion: visible text, reasoning, or a piece of a tool call."""

    kind: PartKind
    pieces: tuple[AnswerPiece, ...] = ()
    calls: tuple[ToolCall, ...] = ()
    """The call that `call_delta` completes."""
    call_delta: CallDelta | None = None
    is_broken_call: bool = False
    """Whether `pieces` hold the text of a malformed tool call for which deltas were already emitted."""
    is_unread_call: bool = False
    """Whether `pieces` begin with a tool call marker whose call failed to parse before any delta was emitted."""


def _call_parts(scanned: ScannedCalls) -> list[AnswerPart]:
    return [AnswerPart("content", calls=(call,) if call else (), call_delta=delta) for delta, call in scanned]


class CallMessages:
    """Parses the tool calls of one completion, for formats in which each call is a separate message."""

    def __init__(self, form: CallFormat, tools: Definitions) -> None:
        self._form, self._tools = form, tools
        self._has_calls = False
        self.begin("")

    def begin(self, header: str) -> None:
        """Begin a new message. `header` is the call's opening markup, which is fed to the scanner before the body."""
        self._scanner, self._pieces = CallScanner(self._form, self._tools), list[AnswerPiece]()
        self._scanner.push(header)

    def push(self, piece: AnswerPiece) -> list[AnswerPart]:
        self._pieces.append(piece)
        return _call_parts(self._scanner.push(piece.raw))

    def end(self, *, is_complete: bool) -> list[AnswerPart]:
        parts = _call_parts(self._scanner.finish(is_complete=is_complete))
        if self._scanner.calls_length or (self._has_calls and not is_complete):
            self._has_calls = True
            return parts
        is_broken = self._scanner.outcome == "broken"
        return [
            *parts,
            AnswerPart("content", tuple(self._pieces), is_broken_call=is_broken, is_unread_call=not is_broken),
        ]


@dataclass(slots=True)
class Buffer:
    """Buffered pieces that cannot be classified yet."""

    pieces: list[AnswerPiece] = field(default_factory=list[AnswerPiece])

    @property
    def raw(self) -> str:
        """The buffered text, including the names of special tokens."""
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
    """The position and word of the earliest match of `words` in `text`. The longest word wins a tie."""
    found = [(start, -len(word), word) for word in words if (start := text.find(word)) >= 0]
    if not found:
        return None
    start, _, word = min(found)
    return start, word


MAX_HELD_SPACE = 64
"""Maximum whitespace held back before a possible marker. Each new token rescans all of it."""


@dataclass(frozen=True, slots=True)
class Markers:
    """The markers to look for in one completion."""

    reasoning: tuple[str, str] | None = None
    """The markers that open and close reasoning. The opening marker counts only if no other text precedes it."""
    calls: CallFormat | None = None
    """The model's tool call format, or None if tool calls are not allowed."""
    tools: Definitions = ()
    dropped: tuple[str, ...] = ()
    """Markers around the visible text, which are stripped from the output."""


class MarkedParts:
    """Splits one completion into reasoning, tool calls and visible text at its markers."""

    def __init__(self, markers: Markers, *, begins_in_reasoning: bool = False) -> None:
        """Set `begins_in_reasoning` if the prompt has opened the reasoning."""
        self._markers = markers
        self._buffer = Buffer()
        self._state: PartKind = "content"
        self._is_fresh = True
        """Nothing but whitespace has come since the beginning or the last marker."""
        self._has_marker = self._has_content = False
        self._has_calls = False
        self._is_cut_off = False
        """The completion ended before the model's stop token."""
        self._starts = markers.calls.starts if markers.calls else ()
        self._triggers = markers.calls.triggers if markers.calls else ()
        self._scanner: CallScanner | None = None
        """Parses the tool call at the start of the buffer. None outside a call."""
        self._held: list[AnswerPiece] = []
        """Reasoning that is held back, starting at the first tool call marker inside it."""
        self._held_scanner: CallScanner | None = None
        """Parses `_held`, so that text which only mentions a tool call marker is released early."""
        if begins_in_reasoning:
            self._enter("reasoning")

    @property
    def in_reasoning(self) -> bool:
        return self._state == "reasoning"

    def push(self, piece: AnswerPiece) -> list[AnswerPart]:
        """Consume the next piece of the completion, and return the parts that are ready to send."""
        self._buffer.pieces.append(piece)
        scanned = self._scanner.push(piece.raw) if self._scanner else []
        return [*_call_parts(scanned), *self._parts()]

    def finish(self, *, is_complete: bool) -> list[AnswerPart]:
        """Flush the buffered parts. `is_complete` is False if a limit cut the completion off."""
        out: list[AnswerPart] = []
        self._is_cut_off = not is_complete
        while self._scanner:
            out += _call_parts(self._scanner.finish(is_complete=is_complete))
            out += self._end_call(self._scanner, is_cut_off=not is_complete)
            out += self._parts()
        if self._held and is_complete:
            return self._calls_in_reasoning()
        out += self._release()
        if self._buffer.pieces and not self._is_rest_of_marker(self._buffer.raw.strip()):
            out += self._text(self._state, self._buffer.take_all())
        return out

    def _is_rest_of_marker(self, held: str) -> bool:
        if not held:
            return self._is_fresh and self._has_marker
        calls = self._markers.calls
        return self._is_cut_off and self._has_calls and calls is not None and calls.start.startswith(held)

    # --- states ---------------------------------------------------------------------------------

    def _parts(self) -> Iterator[AnswerPart]:
        """Process as much of the buffer as can be classified."""
        while self._scanner or self._buffer.raw:
            if self._scanner:
                if not self._scanner.outcome:
                    return
                yield from self._end_call(self._scanner, is_cut_off=False)
                continue
            raw = self._buffer.raw
            yield from self._reasoning(raw) if self.in_reasoning else self._content(raw)
            if not self._scanner and len(self._buffer.raw) == len(raw):
                return
        if self._buffer.pieces and self._state == "content":  # tokens without text
            yield AnswerPart("content", tuple(self._buffer.take_all()))

    def _enter(self, state: PartKind) -> None:
        self._state = state
        self._is_fresh = self._has_marker = True

    def _content(self, raw: str) -> Iterator[AnswerPart]:
        reasoning, calls = self._markers.reasoning, self._markers.calls
        markers = [*self._markers.dropped]
        if reasoning and self._is_fresh:
            # Before any content, a lone closing marker means that the reasoning is empty.
            markers += reasoning if not self._has_content else reasoning[:1]
        leading = calls.first_triggers if calls and self._is_fresh else ()
        triggers = [*self._triggers]
        if raw.lstrip().startswith(leading) and not any(marker.startswith(raw.lstrip()) for marker in markers):
            triggers += leading
        markers += triggers
        found = earliest(raw, markers)
        if found is None:
            yield from self._clear_text("content", raw, markers)
            return
        position, marker = found
        body = len(raw[:position].rstrip())
        # A reasoning marker that follows other text is plain text.
        if body and marker in (reasoning or ()) and marker not in self._markers.dropped:
            yield from self._text("content", self._buffer.take(position + 1))
            return
        yield from self._text("content", self._buffer.take(body))
        if calls and calls.needs_start_token and marker == calls.start and not self._is_token(marker):
            # The marker is only quoted. Disable the other triggers, or the rest of the quotation would parse as a call.
            self._triggers = (marker,)
            yield from self._text("content", self._buffer.take(position - body + len(marker)))
            return
        if calls and marker in triggers:
            self._scanner = CallScanner(calls, self._markers.tools, is_leading=not self._has_content)
            yield from _call_parts(self._scanner.push(raw[body:]))
            return
        self._buffer.take(position - body + len(marker))
        self._enter("reasoning" if reasoning and marker == reasoning[0] else "content")

    def _is_token(self, marker: str) -> bool:
        """Whether the marker with which the buffer begins has come as one token."""
        return marker in next(piece.raw for piece in self._buffer.pieces if piece.raw.strip())

    def _reasoning(self, raw: str) -> Iterator[AnswerPart]:
        assert self._markers.reasoning is not None
        start, end = self._markers.reasoning
        # Drop a repeated opening marker: the prompt already ended with one.
        if self._is_fresh and not self._held and raw.lstrip().startswith(start):
            self._buffer.take(raw.index(start) + len(start))
            return
        calls = self._markers.calls
        markers = [end, *(self._starts if calls and not calls.is_first else ())]
        found = earliest(raw, markers)
        if found is None:
            yield from self._clear_text("reasoning", raw, [*markers, start] if self._is_fresh else markers)
            return
        position, marker = found
        body = len(raw[:position].rstrip())
        yield from self._text("reasoning", self._buffer.take(body))
        pieces = self._buffer.take(position - body + len(marker))
        if calls and marker != end:
            self._held_scanner = self._held_scanner or CallScanner(calls, self._markers.tools)
            yield from self._text("reasoning", pieces)
        else:
            yield from self._release()
            self._enter("content")

    def _end_call(self, scanner: CallScanner, *, is_cut_off: bool) -> Iterator[AnswerPart]:
        """Remove a scanned block of tool calls from the buffer, and emit any malformed part as visible text."""
        self._scanner = None
        if scanner.calls_length:
            self._buffer.take(scanner.calls_length)
            self._enter("content")
            self._has_calls = True
        if is_cut_off and self._has_calls and scanner.outcome != "calls":
            self._buffer.take_all()
        elif scanner.outcome == "broken":
            text = self._text("content", self._buffer.take(scanner.length - scanner.calls_length))
            yield from (replace(part, is_broken_call=True) for part in text)
        elif not scanner.calls_length:
            raw = self._buffer.raw
            space = len(raw) - len(raw.lstrip())
            # A marker in the middle of a line is a mention in prose, not a failed call.
            is_unread = scanner.is_marked and (self._is_fresh or "\n" in raw[:space])
            text = self._text("content", self._buffer.take(space + 1))
            yield from (replace(part, is_unread_call=is_unread) for part in text)

    def _hold(self, scanner: CallScanner, pieces: list[AnswerPiece], raw: str) -> Iterator[AnswerPart]:
        self._held += pieces
        scanner.push(raw)
        is_mention = scanner.outcome == "no call" and not scanner.calls_length
        # The earlier marker was only mentioned in prose, but this text has a new marker that may begin a real call.
        # Scan again.
        if is_mention and earliest(raw, self._starts):
            assert self._markers.calls is not None
            self._held_scanner = CallScanner(self._markers.calls, self._markers.tools)
            self._held_scanner.push(raw)
        elif is_mention:
            yield from self._release()

    def _release(self) -> Iterator[AnswerPart]:
        held, self._held, self._held_scanner = self._held, [], None
        yield from self._text("reasoning", held)

    def _calls_in_reasoning(self) -> list[AnswerPart]:
        again = MarkedParts(Markers(calls=self._markers.calls, tools=self._markers.tools))
        parts = [part for piece in self._held + self._buffer.take_all() for part in again.push(piece)]
        parts += again.finish(is_complete=True)
        return [part if part.call_delta else replace(part, kind="reasoning") for part in parts]

    # --- text -----------------------------------------------------------------------------------

    def _clear_text(self, kind: PartKind, raw: str, markers: Sequence[str]) -> Iterator[AnswerPart]:
        """Emit the buffered text that cannot be the start of a marker."""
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
        if self._held_scanner:
            yield from self._hold(self._held_scanner, pieces, raw)
            return
        if self._is_fresh and self._has_marker and (kind == "reasoning" or not self._has_content):
            rest = Buffer(pieces)
            rest.take(len(raw) - len(raw.lstrip()))
            pieces = rest.pieces
        self._is_fresh = False
        if kind == "content":
            self._has_content = True
        yield AnswerPart(kind, tuple(pieces))
