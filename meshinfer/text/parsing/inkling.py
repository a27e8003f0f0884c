"""Parses Inkling's output into visible text, reasoning and tool calls. Pure.

A completion is a series of messages, each with a content-type token. A tool call has its function's name before that
token, and again in its JSON:

    <|message_model|><|content_thinking|>The user asks …<|end_message|>
    <|message_model|><|content_text|>I look it up.<|end_message|>
    <|message_model|>weather<|content_invoke_tool_json|>{"name":"weather","args":{"city":"Paris"}}<|end_message|>
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from meshinfer.text.parsing.reasoning import AnswerPart, AnswerPiece, Buffer, CallMessages, PartKind
from meshinfer.text.tool_calls.formats import INKLING
from meshinfer.text.tool_calls.parser import Definitions

ROLE, THINKING, TEXT, END = "<|message_model|>", "<|content_thinking|>", "<|content_text|>", INKLING.end

_State = PartKind | Literal["header", "call"]
_STATE_AFTER: Mapping[str, _State] = {
    ROLE: "header",
    THINKING: "reasoning",
    TEXT: "content",
    INKLING.start: "call",
    END: "content",  # text follows the end token only if the model omits the next header
}


class MessageParts:
    """Splits one Inkling completion into visible text, reasoning and tool calls.

    `last_token` is the text of the prompt's last token, or the header of the message that the prompt has begun. It sets
    the initial state.
    """

    def __init__(self, last_token: str, tools: Definitions) -> None:
        self._has_tools, self._calls = bool(tools), CallMessages(INKLING, tools)
        self._header = Buffer()
        self._has_calls = False
        self._enter(_STATE_AFTER.get(last_token, "content"))

    @property
    def in_reasoning(self) -> bool:
        return self._state == "reasoning"

    def push(self, piece: AnswerPiece) -> list[AnswerPart]:
        """Consume the next piece of the completion, and return the parts that are ready to send."""
        if piece.raw in _STATE_AFTER:
            out = self._calls.end(is_complete=True) if self._state == "call" else []
            self._enter(_STATE_AFTER[piece.raw])
            return out
        if self._state == "call":
            return self._calls.push(piece)
        if self._state == "header":
            self._header.pieces.append(piece)
            return []
        return [AnswerPart(self._state, (piece,))]

    def finish(self, *, is_complete: bool) -> list[AnswerPart]:
        """Flush the buffered parts. `is_complete` is False if a limit cut the completion off."""
        if self._state == "call":
            return self._calls.end(is_complete=is_complete)
        # Drop a truncated header after tool calls, so that the client runs the complete calls.
        if self._has_calls or not self._header.pieces:
            return []
        return [AnswerPart("content", tuple(self._header.take_all()))]

    def _enter(self, state: _State) -> None:
        self._state: _State = "content" if state == "call" and not self._has_tools else state
        self._header.take_all()
        if self._state == "call":
            self._has_calls = True
            self._calls.begin(INKLING.start)
