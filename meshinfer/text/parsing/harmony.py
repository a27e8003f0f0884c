"""Parses channel-based output, such as gpt-oss's Harmony format, into visible text, reasoning and tool calls. Pure.

gpt-oss writes one message per channel. A call names its function in the header, before or after the channel. A
`commentary` without a recipient introduces calls, and is visible text, like the `final` channel:

    <|channel|>analysis<|message|>The user asks …<|end|><|start|>assistant<|channel|>final<|message|>Paris.<|return|>
    <|channel|>commentary to=functions.get_weather <|constrain|>json<|message|>{"city": "Paris"}<|call|>

Muse Spark names a recipient instead: `to=self<|message|>…<|eom|><|start|>assistant to=user<|message|>…<|eot|>`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container
from typing import Literal

from meshinfer.text.parsing.reasoning import AnswerPart, AnswerPiece, Buffer, CallMessages, PartKind
from meshinfer.text.tool_calls.formats import HARMONY, CallFormat
from meshinfer.text.tool_calls.parser import Definitions

_MESSAGE, _START, _CHANNEL = "<|message|>", "<|start|>", "<|channel|>"
MESSAGE_ENDS = ("<|end|>", "<|eom|>")
_RECIPIENT = re.compile(r"to=([^\s<]+)")
_HEADER = re.compile(
    r"[^<]*<\|channel\|>\s*(final|analysis|commentary)(\s*(to=[^\s<{]*(\s+(json|code))?|<\|constrain\|>\s*\w*|json(?=\s*\{)))*\s*"
)
_VISIBLE_RECIPIENTS = ("user", "commentary", "assistant")
_FUNCTIONS = "functions."


def answers_in_channels(has_token: Callable[[str], bool]) -> bool:
    """Whether the vocabulary has the tokens for channel-based output, in which a response has several messages."""
    return has_token(_MESSAGE) and has_token(_START) and any(map(has_token, MESSAGE_ENDS))


def reasoning_header(special_tokens: Container[str]) -> str:
    """The text between the assistant's role and its reasoning."""
    return f"{_CHANNEL}analysis{_MESSAGE}" if _CHANNEL in special_tokens else f" to=self{_MESSAGE}"


class ChannelParts:
    """Splits one completion into text, reasoning and tool calls."""

    def __init__(self, form: CallFormat | None, tools: Definitions, begins_in: PartKind | None = None) -> None:
        """`form` is the tool call format, or None if calls are not allowed. Without `begins_in`, a header comes first."""
        self._form, self._calls = form, CallMessages(form or HARMONY, tools)
        self._state: PartKind | Literal["header", "call"] = begins_in or "header"
        self._header = ""
        self._buffer = Buffer()
        """The pieces of the current header, kept in case it turns out to be visible text."""
        self._is_first = begins_in is None
        self._last_visible = ""
        self._needs_break = False
        """Whether a paragraph break must separate this message's text from that of an earlier message."""

    @property
    def in_reasoning(self) -> bool:
        return self._state == "reasoning"

    def push(self, piece: AnswerPiece) -> list[AnswerPart]:
        """Consume the next piece of the completion, and return the parts that are ready to send."""
        raw = piece.raw
        is_marker = raw in (_MESSAGE, _START, _CHANNEL, *MESSAGE_ENDS)
        if self._is_first and (start := raw.strip()):
            self._is_first = False
            if not is_marker and not start.startswith("to="[: len(start)]):
                self._state = "content"  # a prompt or a small model may leave out the header
        if raw in (_START, *MESSAGE_ENDS):
            return self._end_message(is_complete=True)
        if self._state != "header" and raw != _CHANNEL:
            return self._body(piece)
        # A channel marker inside a body ends the message, whose end token is missing.
        out = [] if self._state == "header" else self._end_message(is_complete=True)
        if raw == _MESSAGE:
            self._buffer.take_all()
            self._begin_body(self._header)
        else:
            self._header += raw
            self._buffer.pieces.append(piece)
        return out

    def finish(self, *, is_complete: bool) -> list[AnswerPart]:
        """Flush the buffered parts. `is_complete` is False if a limit cut the completion off."""
        if self._state == "header" and _CHANNEL not in self._header and self._buffer.pieces:
            # The buffered text only looked like a header.
            return [AnswerPart("content", tuple(self._buffer.take_all()))]
        return self._end_message(is_complete=is_complete)

    def _begin_body(self, header: str) -> None:
        self._state = self._state_after(header)
        self._needs_break = bool(self._last_visible.strip())
        name = _recipient(header).removeprefix(_FUNCTIONS)
        self._calls.begin(HARMONY.before_arguments(name) if self._form == HARMONY else "")

    def _body(self, piece: AnswerPiece) -> list[AnswerPart]:
        if self._state == "call":
            return self._calls.push(piece)
        if self._state == "reasoning":
            return [AnswerPart("reasoning", (piece,))]
        pieces = (AnswerPiece("\n\n"), piece) if self._needs_break and piece.text else (piece,)
        if piece.text:
            self._needs_break, self._last_visible = False, piece.text[-1]
        return [AnswerPart("content", pieces)]

    def _end_message(self, *, is_complete: bool) -> list[AnswerPart]:
        out: list[AnswerPart] = []
        header = _HEADER.match(self._header) if self._state == "header" else None
        # Recover the body if the model omitted `<|message|>`. Truncated output needs two words after the header,
        # because a single word may be an unfinished part of the header.
        if header and len(self._header[header.end() :].split()) > (0 if is_complete else 1):
            self._buffer.take(header.end())
            self._begin_body(header[0])
            out = [part for piece in self._buffer.take_all() for part in self._body(piece)]
        if self._state == "call":
            out += self._calls.end(is_complete=is_complete)
        self._state, self._header = "header", ""
        self._buffer.take_all()
        return out

    def _state_after(self, header: str) -> PartKind | Literal["call"]:
        recipient = _recipient(header)
        if recipient and recipient not in (*_VISIBLE_RECIPIENTS, "self"):
            return "call" if self._form else "reasoning"
        _, channel, name = header.rpartition(_CHANNEL)
        if channel:
            return "reasoning" if name.strip().startswith("analysis") else "content"
        return "reasoning" if recipient == "self" else "content"


def _recipient(header: str) -> str:
    match = _RECIPIENT.search(header)
    return match[1] if match else ""
