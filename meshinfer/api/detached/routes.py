"""Starts detached requests, and serves them by id at any node: retrieval, streaming, cancellation and deletion."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Literal

import trio
from pydantic import BaseModel, Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.detached.generation import SESSION, DetachedGeneration
from meshinfer.api.detached.worker import DetachedWorker, RequestOrder, saved_values
from meshinfer.api.dialect import Dialect, GenerationInput, heartbeat_comment
from meshinfer.api.errors import BadParameter, drop_tracebacks, openai_body, status_of
from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount, account_of
from meshinfer.api.http.response import cancel_when_client_leaves, generation_headers, json_made_in_thread
from meshinfer.api.http.routing import Endpoints, error_response, route
from meshinfer.api.http.sse import CONTENT_TYPE, UNBUFFERED, data_event, typed_event
from meshinfer.api.http.validation import validated
from meshinfer.api.openai.chat import state_comment
from meshinfer.api.openai.responses.output import BackgroundDialect
from meshinfer.api.openai.responses.store import LIFE_SECONDS, RESPONSES, StoredResponses
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.api.spec.endpoints import EVENTS, JSON
from meshinfer.api.spec.generation_schemas import OpenAiResponse
from meshinfer.base.errors import BadInput, MeshinferError, NotFound, PeerLost
from meshinfer.base.ids import SessionId
from meshinfer.base.units import MIB
from meshinfer.jobs.store import RequestCopy
from meshinfer.wire.detached import RequestHeader

_UNREAD_RESPONSE_SECONDS = 24 * 3600.0
"""A background response is cancelled after this long without a reader or a poll."""
_UNSTORED_SECONDS = 600.0
"""How long a background response with `store: false` can be read after its end."""
_UNREAD_CHAT_SECONDS = 600.0
"""A detached chat completion is cancelled after this long without a reader, so that a closed tab frees the laptops."""
_CHAT_LIFE_SECONDS = 24 * 3600.0
"""How long a detached chat completion can be read after its end. It covers a phone that is locked overnight."""
_PREPARE_SECONDS = 1.0
"""How long the HTTP status waits for the prompt to be checked. A later error is part of the response."""
_COPY_SECONDS = 6.0
"""How long the HTTP status waits for a second laptop to hold the request."""

_COMPLETION_ID = re.compile(r"chatcmpl-([0-9a-f]{32})")


class _ReadQuery(BaseModel):
    stream: bool = False
    starting_after: Annotated[int, Field(ge=-1, lt=2**31)] = -1
    """The number of the last event that the client has."""


class _ItemsQuery(BaseModel):
    after: str = ""
    """The id of the last item of the previous page."""
    limit: Annotated[int, Field(ge=1, le=100)] = 20
    order: Literal["asc", "desc"] = "desc"


class DetachedApi(Endpoints):
    """The routes of stored and background responses, and of detached chat completions."""

    def __init__(self, responses: StoredResponses, worker: DetachedWorker) -> None:
        self._responses, self._requests = responses, responses.requests
        self._worker = worker

    async def start(
        self,
        order: RequestOrder,
        body: Mapping[str, Any],
        request: GenerationInput,
        dialect: Dialect,
        account: RequestAccount = NO_ACCOUNT,
    ) -> ASGIApp:
        """Start a detached request, and return its HTTP response. `account` is the HTTP request's memory account."""
        values = await account.in_thread(saved_values, order, body, dialect)
        generation, facts = self._worker.generation(order, body, request), order.facts
        life, unread = _CHAT_LIFE_SECONDS, _UNREAD_CHAT_SECONDS
        is_copied = facts.allows_copies and body.get("store") is not False
        if isinstance(dialect, BackgroundDialect):
            life, unread = _UNSTORED_SECONDS if dialect.history is None else LIFE_SECONDS, _UNREAD_RESPONSE_SECONDS
        header = RequestHeader(
            SessionId(facts.request_id), order.route, facts.client_key_id, facts.model_id, life, unread
        )
        header = replace(header, is_durable=isinstance(dialect, BackgroundDialect))  # the page keeps its own chats
        copy = self._requests.start(header, values, partial(self._worker.run, generation, dialect), is_copied=is_copied)
        return partial(self._respond, copy, generation, account, is_stream=dialect.stream)

    async def _respond(
        self,
        copy: RequestCopy,
        generation: DetachedGeneration,
        account: RequestAccount,
        scope: Scope,
        receive: Receive,
        send: Send,
        *,
        is_stream: bool,
    ) -> None:
        """Send the response to a POST. If its client never learns the id, the request is deleted."""
        journal, has_left = copy.journal, True
        # Release the HTTP request's memory, because the worker counts the running request in its own account.
        account.release()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_client_leaves, receive, nursery.cancel_scope)
            await self._requests.until(copy, lambda: SESSION in journal.values or journal.is_ended, _PREPARE_SECONDS)
            length = journal.usable
            await self._requests.until(copy, lambda: copy.released >= length, _COPY_SECONDS)
            await self._requests.until_saved(copy.request_id)
            has_left = False
            nursery.cancel_scope.cancel()
        error = generation.error if generation.progress.output_tokens == 0 else None
        if has_left or error:
            await self._requests.delete(copy)
        if error:
            await error_response(scope["path"], error)(scope, receive, send)
        elif not has_left:
            headers = generation_headers(generation)
            response = (
                self._stream(copy, 0, headers, account) if is_stream else await self._polled(copy, account, headers)
            )
            await response(scope, receive, send)

    @route("GET", "/v1/responses/{response_id}", answer=OpenAiResponse, query=_ReadQuery, media_types=(JSON, EVENTS))
    async def _get_response(self, request: Request) -> ASGIApp:
        """A stored response. With `stream`, the events of a background response after `starting_after`."""
        query = validated(_ReadQuery, dict(request.query_params))
        copy = await self._responses.find(request.path_params["response_id"], client_key_id(request))
        if not query.stream:
            return await self._polled(copy, account_of(request))
        if not copy.header.unread_seconds:
            raise BadParameter("stream", "only a background response can be streamed again", do="leave 'stream' out")
        return await self._resumed(copy, query, account_of(request))

    @route("GET", "/v1/responses/{response_id}/input_items", query=_ItemsQuery)
    async def _input_items(self, request: Request) -> Response:
        """One page of the conversation that a stored response answers, without its instructions."""
        query, account = validated(_ItemsQuery, dict(request.query_params)), account_of(request)
        copy = await self._responses.find(request.path_params["response_id"], client_key_id(request))

        def page() -> dict[str, Any]:
            items = [*self._responses.input_of(copy)][:: 1 if query.order == "asc" else -1]
            ids = [item["id"] for item in items]
            if query.after and query.after not in ids:
                raise BadParameter("after", f"the response has no input item {query.after[:64]!r}")
            start = ids.index(query.after) + 1 if query.after else 0
            data, ends = items[start : start + query.limit], ids[start : start + query.limit] or [None]
            more = start + query.limit < len(items)
            return {"object": "list", "data": data, "first_id": ends[0], "last_id": ends[-1], "has_more": more}

        await account.reserve(2 * copy.size_bytes)
        return await json_made_in_thread(page, account=account)

    @route("POST", "/v1/responses/{response_id}/cancel", answer=OpenAiResponse)
    async def _cancel_response(self, request: Request) -> Response:
        """Cancel a background response. One that has ended is returned as it is."""
        copy = await self._responses.find(request.path_params["response_id"], client_key_id(request))
        if not copy.header.unread_seconds:
            raise BadInput(
                "only a background response can be cancelled by this route", do="create it with 'background'"
            )
        await self._requests.cancel(copy)
        return await self._polled(copy, account_of(request))

    @route("DELETE", "/v1/responses/{response_id}")
    async def _delete_response(self, request: Request) -> Response:
        """Delete a stored response on all nodes. A running one is stopped."""
        response_id = request.path_params["response_id"]
        await self._responses.delete(response_id, client_key_id(request))
        return JSONResponse({"id": response_id, "object": "response", "deleted": True})

    @route("GET", "/v1/chat/completions/{completion_id}", query=_ReadQuery, media_types=(EVENTS,))
    async def _get_completion(self, request: Request) -> ASGIApp:
        """The events of a chat completion that was created with `background`, after `starting_after`."""
        query = validated(_ReadQuery, dict(request.query_params))
        copy = await self._completion(request)
        if not query.stream:
            raise BadParameter("stream", "a chat completion can only be read as a stream", do="add `?stream=true`")
        return await self._resumed(copy, query, account_of(request))

    @route("DELETE", "/v1/chat/completions/{completion_id}")
    async def _delete_completion(self, request: Request) -> Response:
        """Delete a chat completion that was created with `background` on all nodes. A running one is stopped."""
        completion_id = request.path_params["completion_id"]
        try:
            await self._requests.delete(await self._completion(request))
        except NotFound, PeerLost:
            if match := _COMPLETION_ID.fullmatch(completion_id):
                await self._requests.delete_unseen(
                    match[1], client_key_id(request), _CHAT_LIFE_SECONDS + _UNREAD_CHAT_SECONDS
                )
            raise
        return JSONResponse({"id": completion_id, "object": "chat.completion.deleted", "deleted": True})

    async def _completion(self, request: Request) -> RequestCopy:
        named = request.path_params["completion_id"]
        match = _COMPLETION_ID.fullmatch(named)
        copy = match and await self._requests.find(match[1], client_key_id(request))
        if not copy or copy.header.kind == RESPONSES:
            expected = "a recent one, created with `background: true`"
            raise NotFound(f"the mesh does not remember the chat completion {named[:64]!r}", expected=expected)
        return copy

    async def _polled(
        self, copy: RequestCopy, account: RequestAccount, headers: Mapping[str, str] | None = None
    ) -> Response:
        if copy.is_ended:
            await self._requests.until_saved(copy.request_id)
        self._requests.poll(copy)
        # Send the stored JSON as it is, because parsing it would take ten times its size in memory.
        if copy.is_ended and not copy.journal.abort:
            (stored,) = copy.journal.values["response"]
            await account.reserve(sum(part.size_bytes for part in stored))
            return Response(b"".join(await self._requests.data_of(stored)), headers=headers, media_type=JSON)
        return await json_made_in_thread(partial(self._responses.response_in, copy), headers=headers, account=account)

    async def _resumed(self, copy: RequestCopy, query: _ReadQuery, account: RequestAccount) -> ASGIApp:
        await self._requests.admit(copy, query.starting_after + 1)
        return self._stream(copy, query.starting_after + 1, {}, account)

    def _stream(self, copy: RequestCopy, position: int, headers: Mapping[str, str], account: RequestAccount) -> ASGIApp:
        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            del scope
            pairs = {"content-type": CONTENT_TYPE, **headers, **UNBUFFERED}.items()

            async def write(data: bytes) -> None:
                # Charge large events to the memory budget: those that repeat the instructions and tools can be as large
                # as the request body.
                account.charge(len(data) if len(data) > MIB else 0)
                await send({"type": "http.response.body", "body": data, "more_body": True})
                account.release()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_when_client_leaves, receive, nursery.cancel_scope)
                encoded = [(name.encode(), value.encode()) for name, value in pairs]
                await send({"type": "http.response.start", "status": 200, "headers": encoded})
                await self._send_events(copy, position, write)
                await send({"type": "http.response.body"})
                nursery.cancel_scope.cancel()

        return respond

    async def _send_events(self, copy: RequestCopy, position: int, write: Callable[[bytes], Awaitable[None]]) -> None:
        is_chat = copy.header.kind != RESPONSES
        try:
            async with aclosing(self._requests.read(copy, position)) as batches:
                async for batch in batches:
                    if not isinstance(batch, list):
                        await write(heartbeat_comment(batch) + (state_comment(batch) if batch and is_chat else b""))
                        continue
                    # A chat chunk has no field for its number.
                    numbered = (b"id: %d\n%b" % each for each in enumerate(batch, position)) if is_chat else batch
                    await write(b"".join(numbered))
                    position += len(batch)
        except MeshinferError as error:
            drop_tracebacks(error)
            body = openai_body(error)
            if not is_chat:
                fields = {name: body["error"][name] for name in ("code", "message", "param")}
                await write(typed_event({"type": "error", **fields, "sequence_number": position, **body}))
            elif status_of(error) != 503:  # an error event is final for the page, while an early end makes it resume
                await write(data_event(body))
