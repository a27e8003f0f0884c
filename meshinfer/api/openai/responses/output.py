"""Encodes the output of OpenAI's Responses: its items, and the events of a stream.

Reasoning, text and each tool call are items of their own. In a stream an item is open until the next one begins:

    response.created, response.in_progress,
    response.output_item.added, response.content_part.added, response.output_text.delta …,
    response.output_text.done, response.content_part.done, response.output_item.done, …,
    response.completed (or `incomplete`, or `failed`)

A malformed tool call has no `done` event and is omitted from the final output, because a client may execute it without
checking its status.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from meshinfer.api.dialect import Choice, Dialect, Ended, TextPiece, Usage, calls_around_text
from meshinfer.api.errors import error_fields, openai_body
from meshinfer.api.http.sse import to_json, typed_event
from meshinfer.api.openai.responses.items import packed_summary
from meshinfer.api.openai.responses.tools import Offered, OpenCall
from meshinfer.base.errors import MeshinferError
from meshinfer.jobs.journal import Value
from meshinfer.text.interface import TextSide
from meshinfer.text.tool_calls.parser import CallDelta
from meshinfer.wire.requests import Waiting


@dataclass(frozen=True, slots=True)
class _Form:
    """The field and event names for one kind of text item: a message, reasoning or a reasoning summary."""

    item: Mapping[str, Any]
    prefix: str
    """Prefix of the item's id."""
    parts: str
    """Name of the item's field that lists its parts. An item always has exactly one part."""
    part: Mapping[str, Any]
    part_event: str
    text_event: str
    index: str
    """Name of the event field that holds the part's index."""
    extra: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Extra fields to include in each text event."""


_MESSAGE = _Form(
    {"type": "message", "role": "assistant"},
    "msg",
    "content",
    {"type": "output_text", "annotations": [], "logprobs": []},
    "response.content_part",
    "response.output_text",
    "content_index",
    {"logprobs": []},
)
_REASONING = _Form(
    {"type": "reasoning", "summary": []},
    "rs",
    "content",
    {"type": "reasoning_text"},
    "response.content_part",
    "response.reasoning_text",
    "content_index",
)
# Reasoning that is sent as a summary, which is all that most clients display. No real summary is generated, so this
# item holds the full reasoning.
_SUMMARY = _Form(
    {"type": "reasoning"},
    "rs",
    "summary",
    {"type": "summary_text"},
    "response.reasoning_summary_part",
    "response.reasoning_summary_text",
    "summary_index",
)

# Error codes that clients act on: they back off after `rate_limit_exceeded`, and compact the conversation after
# `context_length_exceeded`.
_FAILURE_CODES = {"queue_full": "rate_limit_exceeded", "context_length_exceeded": "context_length_exceeded"}

# A malformed tool call is reported with the status `failed`, which makes Codex retry. After `incomplete`, Codex would
# end its turn.
_MALFORMED_CALL = {"code": "server_error", "message": "The model wrote a malformed tool call. Try again."}
_CALL_BEYOND_CONTEXT = {
    "code": "context_length_exceeded",
    "message": "The context ended within a tool call. Shorten the conversation.",
}

_PIECES_PER_EVENT = 100
"""Number of text pieces between heartbeat events while a compaction summary is generated.

The summary is not streamed, and Codex times out after 5 minutes without an event.
"""

REPORTED_SAMPLING = {"temperature": 1.0, "top_p": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
"""The sampling options that every response must report, with placeholders until the real values are known."""

Keep = Callable[[Mapping[str, Any]], None]


class ResponsesDialect(Dialect):
    """Encodes the response to one request."""

    def __init__(
        self,
        request_id: str,
        head: Mapping[str, Any],
        *,
        stream: bool,
        summarised: bool,
        offered: Mapping[str, Offered],
        keep: Keep,
        compacts: bool = False,
    ) -> None:
        """Create the encoder for one response.

        Args:
            request_id: 32 hex digits.
            head: the fields of the response that are known at its start.
            stream: whether to stream the response as events.
            summarised: whether to send the reasoning as a reasoning summary.
            offered: the tools that the model may call.
            keep: called with the complete response, to store it.
            compacts: whether the output is a conversation summary, to be sent as one `compaction` item.
        """
        self.stream = stream
        self._request_id = request_id
        self._head = head
        self._reasoning = _SUMMARY if summarised else _REASONING
        self._offered = offered
        self._keep = keep
        self._summary: list[str] | None = [] if compacts else None
        self._events = 0
        self._items: list[dict[str, Any]] = []
        """The output items that are complete."""
        self._form: _Form | None = None
        """The kind of the output item that is being streamed, or None if no text item is open."""
        self._text = ""
        """The text of the open item."""
        self._open_call: OpenCall | None = None
        self._ended: Ended | None = None
        self.response: Mapping[str, Any] = head
        """The response object of the latest event that has one."""

    # --- streamed -------------------------------------------------------------------------------

    def begin(self, usage: Usage) -> bytes:
        self._note_sampling(usage)
        return b"" if self._events else self._lifecycle("response.created") + self._lifecycle("response.in_progress")

    def piece(self, piece: TextPiece, model: TextSide) -> bytes:
        del model
        delta = piece.delta
        if self._summary is not None:
            self._summary.append(delta.text)
            return self.sign_of_life(None) if len(self._summary) % _PIECES_PER_EVENT == 0 and self.stream else b""
        continued, new = calls_around_text(delta)
        out = b"".join(map(self._call, continued))
        out += self._add(self._reasoning, delta.reasoning) if delta.reasoning else b""
        out += self._add(_MESSAGE, delta.text) if delta.text else b""
        return out + b"".join(map(self._call, new))

    def ended(self, ended: Ended) -> bytes:
        self._ended = ended
        if self._summary is not None and (summary := "".join(self._summary).strip()):
            item = {"type": "compaction", "id": self._id("cmp"), "encrypted_content": packed_summary(summary)}
            return self._item_event("added", item) + self._done(item)
        return self._close("incomplete" if ended.reason == "length" else "completed")

    def complete(self, usage: Usage) -> bytes:
        response = self._complete(usage)
        return self._event({"type": f"response.{response['status']}", "response": response})

    def failed(self, error: MeshinferError) -> bytes:
        code = _FAILURE_CODES.get(error.code, "server_error")
        details = {"code": code, "message": openai_body(error)["error"]["message"], **error_fields(error)}
        failed = {"status": "failed", "error": details, "output": self._items}
        return self._event({"type": "response.failed", "response": {**self._head, **failed}})

    def sign_of_life(self, waiting: Waiting | None) -> bytes:
        del waiting
        # The heartbeat is an event rather than an SSE comment, because Codex times out after 5 minutes without one.
        return self.begin(Usage(0, 0)) or self._lifecycle("response.in_progress")

    # --- not streamed ---------------------------------------------------------------------------

    def whole(self, choices: list[Choice], usage: Usage, model: TextSide) -> bytes:
        (choice,) = choices
        self.piece(TextPiece(0, choice.delta), model)
        self.ended(Ended(0, choice.reason, choice.stop))
        return to_json(self._complete(usage))

    # --- items ----------------------------------------------------------------------------------

    def _add(self, form: _Form, text: str) -> bytes:
        """Add text to the open item, or to a new one."""
        out = b""
        if self._form is not form:
            out = self._close()
            self._form = form
            out += self._item_event("added", {**self._open_item(form), "status": "in_progress", form.parts: []})
            out += self._part_event(form, f"{form.part_event}.added", part={**form.part, "text": ""})
        self._text += text
        return out + self._part_event(form, f"{form.text_event}.delta", delta=text, **form.extra)

    def _close(self, status: str = "completed") -> bytes:
        """End the open item, if there is one."""
        form, text = self._form, self._text
        if form is None:
            return b""
        part = {**form.part, "text": text}
        out = self._part_event(form, f"{form.text_event}.done", text=text, **form.extra)
        out += self._part_event(form, f"{form.part_event}.done", part=part)
        item = {**self._open_item(form), "status": status, form.parts: [part]}
        self._form, self._text = None, ""
        return out + self._done(item)

    def _call(self, delta: CallDelta) -> bytes:
        out = self._close()
        if delta.name:
            self._open_call = OpenCall(delta.name, self._offered)
            out += self._item_event("added", self._call_item(self._open_call, "in_progress"))
        call = self._open_call
        assert call is not None
        place = {"item_id": self._id(call.prefix), "output_index": len(self._items)}
        if text := call.push(delta):
            out += self._event({"type": f"{call.event}.delta", **place, "delta": text})
        if delta.end != "complete":
            return out
        self._open_call = None
        item = self._call_item(call, "completed")
        if call.has_text:
            fields = {call.field: item[call.field], "name": item["name"]}
            out += self._event({"type": f"{call.event}.done", **place, **fields})
        return out + self._done(item)

    def _call_item(self, call: OpenCall, status: str) -> dict[str, Any]:
        return {**call.item(), "id": self._id(call.prefix), "call_id": self._id("call"), "status": status}

    def _done(self, item: dict[str, Any]) -> bytes:
        out = self._item_event("done", item)
        self._items.append(item)
        return out

    def _open_item(self, form: _Form) -> dict[str, Any]:
        return {"id": self._id(form.prefix), **form.item}

    def _id(self, prefix: str) -> str:
        """The id of the open item."""
        return f"{prefix}_{self._request_id}{len(self._items):02d}"

    # --- events ---------------------------------------------------------------------------------

    def _event(self, value: dict[str, Any]) -> bytes:
        self._events += 1
        self.response = value.get("response", self.response)
        return typed_event({**value, "sequence_number": self._events - 1})

    def _lifecycle(self, kind: str, status: str = "in_progress") -> bytes:
        # Include the output so far: OpenAI's JavaScript client replaces its state with this event, and applies later
        # deltas to that state.
        output, open_status = list(self._items), "incomplete" if status == "cancelled" else "in_progress"
        if self._open_call and status != "cancelled":
            output.append(self._call_item(self._open_call, open_status))
        elif form := self._form:
            part = {**form.part, "text": self._text}
            output.append({**self._open_item(form), "status": open_status, form.parts: [part]})
        return self._event({"type": kind, "response": {**self._head, "status": status, "output": output}})

    def _item_event(self, kind: str, item: dict[str, Any]) -> bytes:
        return self._event({"type": f"response.output_item.{kind}", "output_index": len(self._items), "item": item})

    def _part_event(self, form: _Form, kind: str, **fields: Any) -> bytes:
        place = {"item_id": self._id(form.prefix), "output_index": len(self._items), form.index: 0}
        return self._event({"type": kind, **place, **fields})

    def _note_sampling(self, usage: Usage) -> None:
        if usage.sampling:
            self._head = {**self._head, **{name: getattr(usage.sampling, name) for name in REPORTED_SAMPLING}}

    def _complete(self, usage: Usage) -> dict[str, Any]:
        assert self._ended is not None
        self._note_sampling(usage)
        is_cut = self._ended.reason == "length"
        response = {
            **self._head,
            "status": "incomplete" if is_cut else "completed",
            "incomplete_details": {"reason": "max_output_tokens"} if is_cut else None,
            "output": self._items,
            "usage": _usage(usage),
        }
        if self._ended.reason == "malformed_call":
            response |= {"status": "failed", "error": _MALFORMED_CALL}
        elif is_cut and self._open_call and self._head.get("max_output_tokens") is None:
            response |= {"status": "failed", "error": _CALL_BEYOND_CONTEXT, "incomplete_details": None}
        elif not is_cut:
            response["completed_at"] = int(time.time())
        self._keep(response)
        return response


class BackgroundDialect(ResponsesDialect):
    """Encodes a background response. Its events depend only on its tokens, so that another node can continue them."""

    inputs: Sequence[Value] = ()
    """The request's whole conversation."""
    history: Sequence[Value] | None = None
    """The items to store with the response. None with `store: false`."""

    def queued(self) -> bytes:
        return self._lifecycle("response.created", "queued") + self._lifecycle("response.queued", "queued")

    def begin(self, usage: Usage) -> bytes:
        self._note_sampling(usage)
        return self._lifecycle("response.in_progress")

    def sign_of_life(self, waiting: Waiting | None) -> bytes:
        del waiting
        return b""

    def cancelled(self) -> bytes:
        # OpenAI's protocol has no event of its own for a cancellation.
        return self._lifecycle("response.incomplete", "cancelled")

    def continue_at(self, events: int) -> None:
        """Number the next event as if `events` had been encoded."""
        self._events = events


def _usage(usage: Usage) -> dict[str, Any]:
    return {
        "input_tokens": usage.prompt_tokens,
        "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
        "output_tokens": usage.completion_tokens,
        "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
        "total_tokens": usage.prompt_tokens + usage.completion_tokens,
    }
