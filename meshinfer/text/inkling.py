"""Parses Inkling's output into visible text, reasoning and tool calls. Pure.

A completion is a series of messages, each with its kind. A call names its function before the kind, and again in its JSON:

    <|message_model|><|content_thinking|>The user asks …<|end_message|>
    <|message_model|><|content_text|>I look it up.<|end_message|>
    <|message_model|>weather<|content_invoke_tool_json|>{"name":"weather","args":{"city":"Paris"}}<|end_message|>
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from meshinfer.text.reasoning import AnswerPart, AnswerPiece, Buffer, PartKind
from meshinfer.text.tool_calls.formats import INKLING
from meshinfer.text.tool_calls.parser import Definitions, parse_calls

ROLE, THINKING, TEXT, END = "<|message_model|>", "<|content_thinking|>", "<|content_text|>", INKLING.end

_State = PartKind | Literal["header", "call"]
_STATE_AFTER: Mapping[str, _State] = {
    ROLE: "header",
    THINKING: "reasoning",
    TEXT: "content",
    INKLING.start: "call",
    END: "content",  # only a model that leaves out the next header writes text here
}


class MessageParts:
    """Splits one completion. `last_token` is the text of the prompt's last token, which may be inside a message."""

    def __init__(self, last_token: str, tools: Definitions = ()) -> None:
        self._tools = tools
        self._state = _STATE_AFTER.get(last_token, "content")
        self._buffer = Buffer()
        """A header, or the text of a call."""
        self._has_calls = False

    @property
    def in_reasoning(self) -> bool:
        return self._state == "reasoning"

    def push(self, piece: AnswerPiece) -> list[AnswerPart]:
        """The parts that `piece` completes."""
        if piece.raw in _STATE_AFTER:
            out = self._call() if self._state == "call" else []
            self._state = _STATE_AFTER[piece.raw]
            self._buffer.take_all()
            return out
        if self._state in ("header", "call"):
            self._buffer.pieces.append(piece)
            return []
        return [AnswerPart("reasoning" if self.in_reasoning else "content", (piece,))]

    def finish(self, *, is_complete: bool) -> list[AnswerPart]:
        """The parts that were held back. `is_complete`: the model ended the completion itself, so a call in it is whole."""
        if self._state == "call" and is_complete:
            return self._call()
        if self._has_calls or not self._buffer.pieces:  # the client runs the calls before one that is cut off
            return []
        return [AnswerPart("content", tuple(self._buffer.take_all()))]

    def _call(self) -> list[AnswerPart]:
        """A malformed call stays text, and so does any call if there are no functions."""
        calls = parse_calls(INKLING, self._buffer.raw, self._tools) if self._tools else ()
        pieces = tuple(self._buffer.take_all())
        self._has_calls = self._has_calls or bool(calls)
        return [AnswerPart("content", calls=calls) if calls else AnswerPart("content", pieces)]
