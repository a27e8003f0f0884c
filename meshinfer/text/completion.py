"""Turns the tokens of one completion into text, reasoning and tool calls. Pure.

`push` takes a token and returns what can be sent now; `finish` returns the rest at the end. Both lag behind the tokens,
because a character may be incomplete, or a text may begin a marker or a stop string. The tokens of `TextDelta` lag as
well, so that log-probabilities do not reveal text that a stop string cuts off.

A token passes three steps: the detokenizer converts it to text, `reasoning`, `harmony` or `inkling` classifies that
text, and `stop_strings` ends the visible text. Special tokens and markers never reach the visible text, so stop strings
that contain them are matched before the classification.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from meshinfer.text.interface import TextSide
from meshinfer.text.parsing.continuation import BegunResponse
from meshinfer.text.parsing.harmony import ChannelParts
from meshinfer.text.parsing.inkling import TEXT, THINKING, MessageParts
from meshinfer.text.parsing.reasoning import AnswerPart, AnswerPiece, Buffer, MarkedParts, Markers
from meshinfer.text.parsing.stop_strings import StopScanner, hidden_stops
from meshinfer.text.tool_calls.formats import INKLING
from meshinfer.text.tool_calls.parser import CallDelta, Definitions, ToolCall
from meshinfer.wire.requests import Generated


@dataclass(frozen=True, slots=True)
class TextDelta:
    """The next piece of a completion."""

    text: str
    tokens: tuple[Generated, ...] = ()
    """The tokens whose text is complete with this delta, for log-probabilities. None overlaps a stop string."""
    reasoning: str = ""
    """The next piece of reasoning text, if the model marks its reasoning."""
    tool_calls: tuple[ToolCall, ...] = ()
    """The tool calls that were completed in this delta."""
    call_deltas: tuple[CallDelta, ...] = ()
    """Fragments of tool calls as they are generated, if the completion streams its calls."""

    def __bool__(self) -> bool:
        return bool(self.text or self.tokens or self.reasoning or self.tool_calls or self.call_deltas)


class TextAnswer:
    """Incrementally decodes and parses one completion, on the origin node."""

    def __init__(
        self,
        model: TextSide,
        stops: Sequence[str],
        *,
        channels: bool = True,
        prompt_ids: Sequence[int] = (),
        tools: Definitions = (),
        parallel_calls: bool = True,
        stop_token_ids: Sequence[int] = (),
        continues: bool = False,
        streams_calls: bool = False,
        has_grammar: bool = False,
        begun: BegunResponse | None = None,
    ) -> None:
        """Set up the parsing of one completion. For the tool options, see also `api.dialect.Tools`.

        Args:
            model: the model that generates the completion.
            stops: stop strings for the visible text. A stop string with a special token or a marker matches anywhere.
            channels: the prompt was a conversation, so the completion may have reasoning and calls.
            prompt_ids: the prompt, which may end inside reasoning.
            tools: the functions that the model may call.
            parallel_calls: the completion may continue after a call.
            stop_token_ids: tokens that end this completion besides the model's own.
            continues: the completion continues a text, so a leading space is preserved.
            streams_calls: return `call_deltas`. A call that proves malformed after its first delta is not repeated as text.
            has_grammar: a grammar constrains the output. If the prompt closes the reasoning, its markers count as text.
            begun: the part of the response with which the prompt ends. A begun tool call is returned whole.
        """
        self._model = model
        self._streams_calls = streams_calls
        self._parts = _parts(model, prompt_ids, tools, has_grammar, begun) if channels else MarkedParts(Markers())
        self._parallel_calls = parallel_calls
        self._detokeniser = model.detokeniser(continues=continues)
        self._scanner = StopScanner(stops)
        markers = _markers_of(model, tools) if channels else ()
        names = model.special_ids if stops else ()
        hidden = hidden_stops(stops, names, markers)
        # Let a stop string also match part of a special token's name, unless the model uses tools or output channels
        # (such as Harmony's). There, the stop string "end" would match the structural token `<|end|>`.
        if isinstance(self._parts, MarkedParts) and not tools:
            others = (stop for stop in stops if stop not in hidden and not any(stop in each for each in markers))
            hidden += [stop for stop in others if any(stop in name for name in names)]
        self._hidden = _HiddenStops(hidden, stops)
        self._stop_token_ids = frozenset((*model.stop_token_ids, *stop_token_ids))
        self._unfinished: list[Generated] = []
        """Buffered tokens whose bytes do not form a complete UTF-8 character yet."""
        self._waiting: deque[tuple[int, Generated]] = deque()
        """Unsent tokens, as (end offset in the visible text, token).

        A token is released once the text up to its end is sent.
        """
        self._characters = 0
        """The number of visible characters generated so far."""
        self._sent = 0
        """The number of visible characters sent so far."""
        self.stop: str | None = None
        """The stop string that ended the completion; nothing is returned after it."""
        self.calls = 0
        """The number of complete tool calls that the completion has produced so far."""
        self.has_malformed_call = False
        self.reasoning_tokens = 0
        self._holds_text = False
        """Whether the latest text is withheld because it may begin a tag or a tool call, or the model has stopped."""
        pieces = _begun_pieces(model, begun) if begun else ()
        self._early_parts = [part for piece in pieces for part in self._parts.push(piece) if part.call_delta]

    @property
    def can_close_reasoning(self) -> bool:
        """Whether the model is reasoning and can be cut off now: it is not inside a character, a tag or a tool call."""
        return self._parts.in_reasoning and not (self._holds_text or self._unfinished)

    @property
    def is_over(self) -> bool:
        """Whether the completion has ended at a stop string or its only allowed tool call. Later tokens are ignored."""
        return self.stop is not None or (self.calls > 0 and not self._parallel_calls)

    def push(self, token: Generated) -> TextDelta:
        """Consume `token` and return the output that is ready to send. A stop token produces no text."""
        if self.is_over or token.token_id in self._stop_token_ids:
            self._holds_text = True
            return TextDelta("")
        text = self._detokeniser.push(token.token_id)
        name = "" if text else self._model.special_name(token.token_id)
        if self._detokeniser.unfinished and not name:
            piece = AnswerPiece(text, tokens=tuple(self._unfinished)) if text else None
            self._unfinished = [*([] if text else self._unfinished), token]
        else:
            piece = AnswerPiece(text, name, (*self._unfinished, token))
            self._unfinished = []
        was_reasoning = self._parts.in_reasoning
        parts = self._classified(self._hidden.push(piece)) if piece else []
        delta = self._last_delta(parts, is_complete=True) if self._hidden.stop else self._delta(parts)
        self.reasoning_tokens += was_reasoning or self._parts.in_reasoning
        if written := (text or name).strip():
            self._holds_text = was_reasoning and not delta.reasoning.rstrip().endswith(written)
        return delta

    def finish(self, *, is_complete: bool = True) -> TextDelta:
        """Return the output that was held back, when the completion ends without a stop string.

        `is_complete` is False if the completion was cut off. An unfinished tool call is then returned as plain text.
        """
        if self.is_over:
            return TextDelta("")
        last = AnswerPiece(self._detokeniser.flush(), tokens=tuple(self._unfinished))
        pieces = [*self._hidden.flush(), *([last] if last.text else [])]
        return self._last_delta(self._classified(pieces), is_complete=is_complete)

    def _classified(self, pieces: Sequence[AnswerPiece]) -> list[AnswerPart]:
        early, self._early_parts = self._early_parts, []
        return [*early, *(part for piece in pieces for part in self._parts.push(piece))]

    def _last_delta(self, parts: Sequence[AnswerPart], *, is_complete: bool) -> TextDelta:
        delta = self._delta([*parts, *self._parts.finish(is_complete=is_complete)])
        if self.stop is not None:
            return delta
        self.stop = self._hidden.stop
        return self._merge(delta, self._scanner.flush())

    def _delta(self, parts: Sequence[AnswerPart]) -> TextDelta:
        text, reasoning, calls, deltas = "", "", list[ToolCall](), list[CallDelta]()
        for part in parts:
            if self.is_over:
                break
            self.has_malformed_call |= part.is_broken_call or part.is_unread_call
            if part.is_broken_call and self._streams_calls:
                continue
            if part.call_delta:
                text += self._scanner.release()
                deltas += [part.call_delta] if self._streams_calls else []
                calls += part.calls
                self.calls += len(part.calls)
            elif part.kind == "reasoning":
                reasoning += "".join([piece.text for piece in part.pieces if not piece.is_begun])
            else:
                text += self._visible_text(part.pieces)
        return self._merge(TextDelta("", (), reasoning, tuple(calls), tuple(deltas)), text)

    def _visible_text(self, pieces: Sequence[AnswerPiece]) -> str:
        pieces = [piece for piece in pieces if not piece.is_begun]
        for piece in pieces:
            self._characters += len(piece.text)
            self._waiting.extend((self._characters, token) for token in piece.tokens)
        scanned = self._scanner.push("".join([piece.text for piece in pieces]))
        self.stop = scanned.stop
        return scanned.text

    def _merge(self, delta: TextDelta, text: str) -> TextDelta:
        """Return `delta` with `text` appended, and with the waiting tokens whose text has now been sent in full."""
        self._sent += len(text)
        tokens = list(delta.tokens)
        while self._waiting and self._waiting[0][0] <= self._sent:
            tokens.append(self._waiting.popleft()[1])
        return TextDelta(delta.text + text, tuple(tokens), delta.reasoning, delta.tool_calls, delta.call_deltas)


class _HiddenStops:
    """Finds stop strings in the raw completion, which includes the names of special tokens.

    It never splits a token's text, because the parsers recognise special tokens by their whole names.
    """

    def __init__(self, hidden: Sequence[str], stops: Sequence[str]) -> None:
        self._scanner, self._buffer = StopScanner(hidden), Buffer()
        self._others = [stop for stop in stops if stop not in hidden] if hidden else []
        self._other_scanner = StopScanner(self._others)
        self._cleared = 0
        """The number of characters at the start of the buffer that cannot be part of a stop string."""
        self.stop: str | None = None

    def push(self, piece: AnswerPiece) -> list[AnswerPiece]:
        """Buffer `piece`, and return the buffered pieces that are certain to precede any stop string."""
        pieces, passed = self._buffer.pieces, list[AnswerPiece]()
        pieces.append(piece)
        scanned = self._scanner.push(piece.raw)
        self._cleared += len(scanned.text)
        if scanned.stop:
            self.stop = scanned.stop
            return self._buffer.take(max(0, self._cleared))
        # A stop string without special tokens has matched first. Release the buffered pieces, so that the caller can
        # end the completion if the match lies in the visible text.
        if self._other_scanner.push(piece.text).stop:
            self._other_scanner = StopScanner(self._others)
            self._cleared -= len(self._buffer.raw)
            return self.flush()
        while pieces and len(pieces[0].raw) <= self._cleared:
            passed.append(pieces.pop(0))
            self._cleared -= len(passed[-1].raw)
        return passed

    def flush(self) -> list[AnswerPiece]:
        return self._buffer.take_all()


def _markers_of(model: TextSide, tools: Definitions) -> Collection[str]:
    """The markers of reasoning, structure and tool calls that the parser removes from the visible text."""
    calls = (*model.call_format.starts, model.call_format.end) if tools else ()
    # Ignore tool call markers of up to 3 characters, which are ordinary punctuation, as in a bare JSON call.
    return [*(model.reasoning_markers or ()), *model.structural_markers, *(each for each in calls if len(each) > 3)]


def _begun_pieces(model: TextSide, begun: BegunResponse) -> list[AnswerPiece]:
    """The pieces that the parser would have got if the model had written `begun`."""
    if model.writes_messages:  # only special tokens change the state, and a client cannot write any
        return []
    written = begun.reasoning if begun.in_reasoning else begun.text + begun.call
    return [
        AnswerPiece("", each, is_begun=True) if each in model.special_ids else AnswerPiece(each, is_begun=True)
        for each in model.split_at_tokens(written, model.call_format.start)
    ]


def _parts(
    model: TextSide, prompt_ids: Sequence[int], tools: Definitions, has_grammar: bool, begun: BegunResponse | None
) -> MarkedParts | ChannelParts | MessageParts:
    calls = model.call_format if tools else None
    if calls and calls.needs_start_token and has_grammar:  # a grammar may force a call without its start token
        calls = replace(calls, needs_start_token=False)
    in_reasoning = begun.in_reasoning if begun else model.begins_reasoning(prompt_ids)
    if model.answers_in_channels:
        return ChannelParts(calls, tools, begun and ("reasoning" if in_reasoning else "content"))
    if model.call_format == INKLING:
        return MessageParts(
            (THINKING if in_reasoning else TEXT) if begun else model.prompt_text(prompt_ids[-1:]), tools
        )
    is_closed = has_grammar and not in_reasoning and model.closes_reasoning(prompt_ids)
    markers = Markers(None if is_closed else model.reasoning_markers, calls, tools, model.structural_markers)
    return MarkedParts(markers, begins_in_reasoning=in_reasoning)
