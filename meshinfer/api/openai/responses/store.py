"""Stored responses, to which a client can refer instead of resending the conversation.

Each is a detached request (`jobs`), so it is on the disks of two laptops, and any node can get it. Its journal has these values:

    head       the response object of a background response at its start
    response   the final response object
    items      the conversation up to and including the response, without the instructions

A conversation is stored as JSON lines. Its parts are cut so that the next turn has most of them again (`values_of`), and
a node stores equal parts once. So no response depends on another, and any of them can be deleted.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from meshinfer.api.dialect import RequestFacts
from meshinfer.api.errors import BadParameter, error_fields
from meshinfer.api.http.large_json import to_json_in_steps
from meshinfer.api.http.sse import to_json
from meshinfer.base.errors import NoRoom, NotFound, PeerLost
from meshinfer.base.ids import SessionId
from meshinfer.base.units import MIB
from meshinfer.jobs.journal import Value, ValuePart, value_of
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.jobs.store import RequestCopy
from meshinfer.wire.detached import PART_BYTES, RequestHeader

RESPONSES = "/v1/responses"
LIFE_SECONDS = 30 * 24 * 3600.0
"""How long a response is stored at most. It is OpenAI's period."""
IMAGE_MEMORY_BYTES = 128 * MIB
"""Size limit for the images of one stored conversation: about 25 photos as base64."""
_MOST_FETCHED = 1024
"""Maximum number of responses that one request's references fetch from other nodes."""
_GROWING_PARTS = PART_BYTES, PART_BYTES // 8, PART_BYTES // 64
"""The sizes into which a conversation's end is cut, the largest first. A byte is stored at most once for each size."""
_DECODER = msgspec.json.Decoder()

_RESPONSE_ID = re.compile(r"resp_([0-9a-f]{32})")
_ITEM_ID = re.compile(r"[a-z]+_([0-9a-f]{32})[0-9]{2,}")
_DO = "send the whole conversation in 'input'"


class UnknownPrevious(BadParameter):
    """`previous_response_id` is not stored. Clients check for this code."""

    code = "previous_response_not_found"


def values_of(items: Iterable[Mapping[str, Any]]) -> tuple[Value, ...]:
    """Encode a conversation, so that its turns share all but a few small parts. Call this in a thread.

    Small items are joined, because every turn lists all its parts, at 100 bytes each. A large item has its own value,
    which other conversations share too.
    """
    values, run = list[Value](), bytearray()
    for line in map(to_json_in_steps, items):
        if len(line) < PART_BYTES:
            run += line + b"\n"
        else:
            values += filter(None, (value_of(run), value_of(line)))
            run.clear()
    parts, start = list[ValuePart](), 0
    for size in _GROWING_PARTS:
        while len(run) - start >= size:
            parts.append(ValuePart.of(bytes(run[start : start + size])))
            start += size
    return tuple(filter(None, (*values, (*parts, *value_of(run[start:])))))


def items_in(values: Iterable[bytes]) -> list[Any]:
    return [item for data in values for item in _DECODER.decode_lines(data)]


def result_values(response: Mapping[str, Any], history: Sequence[Value] | None) -> dict[str, tuple[Value, ...]]:
    """The values of a response that has ended. Without the `history` before it, it cannot be continued."""
    values = {"response": (value_of(to_json(response)),)}
    if history is None:
        return values
    output = value_of(b"\n".join(map(to_json_in_steps, response["output"])))
    return values | {"items": (*history, output) if output else tuple(history)}


class StoredResponses:
    """The stored responses among the detached requests. Only threads may call the methods that read one."""

    def __init__(self, requests: DetachedRequests | None = None, image_limit_bytes: int = IMAGE_MEMORY_BYTES) -> None:
        self.requests, self.image_limit_bytes = requests or DetachedRequests(), image_limit_bytes

    def refusal(self, facts: RequestFacts, size_bytes: int) -> NoRoom | None:
        """Why this laptop cannot store a response of about this size, if it cannot."""
        return self.requests.store.refusal(_header_of(facts), size_bytes, is_copied=facts.allows_copies)

    def keep(self, facts: RequestFacts, response: Mapping[str, Any], history: Sequence[Value]) -> None:
        """Store a response that has ended. `history` is encoded in advance, which takes too long for the event loop."""
        self.requests.keep(_header_of(facts), result_values(response, history), is_copied=facts.allows_copies)

    async def fetch_referred(self, body: Mapping[str, Any], client_key_id: str) -> None:
        """Get the responses to which a request body refers from the nodes that hold them."""
        ids = [_previous_id(body), *(_id_in(each, _ITEM_ID) for each in _referred_ids(body))]
        await self.requests.fetch([*dict.fromkeys(filter(None, ids))][:_MOST_FETCHED], client_key_id)

    def referred_bytes(self, body: Mapping[str, Any], client_key_id: str) -> int:
        """An upper bound for what the references of a request body expand to. Call `fetch_referred` first."""
        previous = self._held(_previous_id(body), client_key_id)
        total = _stored_bytes(previous, "items", "response") if previous else 0
        # A response's items together are no larger than the response, so only repeated references add to its size.
        repeats = Counter[str]()
        for item_id, count in Counter(_referred_ids(body)).items():
            repeats[_id_in(item_id, _ITEM_ID)] += count - 1
        for request_id, count in repeats.items():
            if copy := self._held(request_id, client_key_id):
                total += (1 + count) * _stored_bytes(copy, "response")
        return total

    async def find(self, response_id: str, client_key_id: str) -> RequestCopy:
        """This node's copy of a response, fetched if necessary. Raises NotFound."""
        if request_id := _id_in(response_id, _RESPONSE_ID):
            await self.requests.fetch((request_id,), client_key_id)
        return self._required(response_id, client_key_id)

    async def delete(self, response_id: str, client_key_id: str) -> None:
        """Delete a response on all nodes. Raises NotFound, but an absent laptop's copy is deleted even then."""
        try:
            copy = await self.find(response_id, client_key_id)
        except NotFound, PeerLost:
            if request_id := _id_in(response_id, _RESPONSE_ID):
                await self.requests.delete_unseen(request_id, client_key_id, LIFE_SECONDS)
            raise
        await self.requests.delete(copy)

    def previous(self, response_id: str, client_key_id: str = "") -> list[Any]:
        """The conversation up to and including the response that a request continues.

        Raises:
            UnknownPrevious: it is not stored. BadParameter: it has not ended.
        """
        copy = self._held(_id_in(response_id, _RESPONSE_ID), client_key_id)
        if copy and not copy.is_ended:
            what = f"the response {response_id!r} has not ended"
            raise BadParameter("previous_response_id", what, do="wait until its status is 'completed'")
        values = copy.journal.values if copy and not copy.journal.abort else {}
        if copy is None or "items" not in values:
            what = f"the mesh does not remember the response {response_id[:64]!r}"
            raise UnknownPrevious("previous_response_id", what, do=_DO)
        return self._json_of(*values["items"])

    def referred(
        self, item: Mapping[str, Any], path: str, client_key_id: str = "", outputs: dict[str, Any] | None = None
    ) -> Mapping[str, Any]:
        """The item that `item` refers to, or `item` itself if it is not a reference.

        `outputs` is a cache for the calls of one request, so that each stored response is parsed only once.

        Raises:
            BadParameter: it refers to an item that is not stored.
        """
        if not _is_reference(item):
            return item
        outputs, request_id = {} if outputs is None else outputs, _id_in(item.get("id"), _ITEM_ID)
        if request_id not in outputs:
            copy = self._held(request_id, client_key_id)
            outputs[request_id] = self.response_in(copy)["output"] if copy and "items" in copy.journal.values else ()
        if found := next((each for each in outputs[request_id] if each["id"] == item["id"]), None):
            return found
        what = f"'{path}' refers to the item {str(item.get('id'))[:64]!r}, which the mesh does not remember"
        raise BadParameter(path, what, do="send the item itself; clients do that with `store: false`")

    def get(self, response_id: str, client_key_id: str = "") -> Mapping[str, Any]:
        """The response with this id, if this node holds it. Raises NotFound."""
        return self.response_in(self._required(response_id, client_key_id))

    def input_of(self, copy: RequestCopy) -> Iterator[dict[str, Any]]:
        """The conversation that a response answers. Each item has a type and an id of its own, as OpenAI lists them."""
        values, seen = copy.journal.values, set[str]()
        if "items" in values and not copy.journal.abort:
            items = self._json_of(*values["items"])
            del items[len(items) - len(self.response_in(copy)["output"]) :]
        else:
            items = self._json_of(*values.get("input", ()))
        for index, item in enumerate(items):
            if not isinstance(item.get("id"), str) or item["id"] in seen:
                item["id"] = f"item_{copy.request_id}_{index}"
            seen.add(item["id"])
            if item.setdefault("type", "message") == "message" and isinstance(text := item.get("content"), str):
                part = {"type": "output_text", "annotations": []} if item["role"] == "assistant" else {}
                item["content"] = [{"type": "input_text", "text": text, **part}]
            yield {"status": "completed", **item}

    def response_in(self, copy: RequestCopy) -> dict[str, Any]:
        """The response object in its present state. A running response has no output yet, as at OpenAI."""
        values, abort = copy.journal.values, copy.journal.abort
        if copy.is_ended and not abort:
            return self._json_of(*values["response"])[0]
        head = (
            self._json_of(*values["head"])[0] if "head" in values else {"id": f"resp_{copy.request_id}", "output": []}
        )
        if abort:
            error = {"code": "server_error", "message": str(abort), **error_fields(abort)}
            return {**head, "status": "failed", "error": error}
        return {**head, "status": "in_progress" if copy.events > 2 else "queued"}  # the first two events say `queued`

    def _json_of(self, *values: Value) -> list[Any]:
        return items_in(self.requests.bytes_of(values))

    def _held(self, request_id: str, client_key_id: str) -> RequestCopy | None:
        copy = self.requests.held(request_id, client_key_id)
        return copy if copy and copy.header.kind == RESPONSES else None

    def _required(self, response_id: str, client_key_id: str) -> RequestCopy:
        if copy := self._held(_id_in(response_id, _RESPONSE_ID), client_key_id):
            return copy
        expected = "a recent response, created without `store: false`"
        raise NotFound(f"the mesh does not remember the response {response_id[:64]!r}", expected=expected)


def _header_of(facts: RequestFacts) -> RequestHeader:
    return RequestHeader(SessionId(facts.request_id), RESPONSES, facts.client_key_id, facts.model_id, LIFE_SECONDS)


def _stored_bytes(copy: RequestCopy, *names: str) -> int:
    """The total size of the journal values with these `names` in a stored response."""
    return sum(part.size_bytes for name in names for value in copy.journal.values.get(name, ()) for part in value)


def _previous_id(body: Mapping[str, Any]) -> str:
    return _id_in(body.get("previous_response_id"), _RESPONSE_ID)


def _referred_ids(body: Mapping[str, Any]) -> list[str]:
    """The ids of the items that a request body refers to, the latest first."""
    items = given if isinstance(given := body.get("input"), list) else []
    ids = (each.get("id") for each in reversed(items) if isinstance(each, dict) and _is_reference(each))
    return [each for each in ids if isinstance(each, str)]


def _is_reference(item: Mapping[str, Any]) -> bool:
    return item.get("type") == "item_reference" or ("type" not in item and "role" not in item and "id" in item)


def _id_in(given: object, pattern: re.Pattern[str]) -> str:
    """The request id within the id of a response or an item. Empty if there is none."""
    match = pattern.fullmatch(given) if isinstance(given, str) else None
    return match[1] if match else ""
