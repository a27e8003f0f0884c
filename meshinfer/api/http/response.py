"""Sends HTTP responses: a generation, streamed or complete, the progress of a long job, or a large JSON value.

The status of a streamed response waits for the first token or error, so that early failures get a proper HTTP status
and error body. If neither arrives within `api_first_token_wait_seconds`, status 200 is sent, followed by heartbeats.
That happens while the model loads or a long prompt is prefilled. Later errors are reported inside the stream, in the
protocol's format.

A dedicated task watches for the client's disconnect, and then cancels the whole generation. This also works for
responses that are not streamed.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import trio
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from meshinfer.api.dialect import Choice, Dialect, Ended, GenerationEvent, TextPiece
from meshinfer.api.errors import ContextExceeded, drop_tracebacks, headers_of, openai_body, status_of, warning_headers
from meshinfer.api.generation import Generation
from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount
from meshinfer.api.http.sse import UNBUFFERED, to_json
from meshinfer.api.in_flight import InFlight
from meshinfer.api.spec.endpoints import JSON, LINES
from meshinfer.base.errors import MeshinferError, QueueFull
from meshinfer.config import Settings
from meshinfer.text.completion import TextDelta
from meshinfer.wire.requests import Waiting

FAREWELL_SECONDS = 60.0
"""Time limit for sending the rest of a response after its generation has ended.

It covers a client that switches Wi-Fi networks, which takes up to half a minute.
"""
LINE_SECONDS = 1.0
_POLL_SECONDS = 0.1


class GenerationResponse:
    """The ASGI response for a generation."""

    def __init__(
        self,
        request_id: str,
        generation: Generation,
        dialect: Dialect,
        in_flight: InFlight,
        settings: Settings,
        *,
        streams_context_error: bool = False,
        until_stored: Callable[[str], Awaitable[None]] | None = None,
    ) -> None:
        """Create the response.

        With `streams_context_error`, a stream reports an overlong prompt as an event instead of an HTTP status.
        `until_stored` is awaited with the request's id, between the dialect's last output and its sending.
        """
        self._streams_context_error, self._until_stored = streams_context_error, until_stored
        self._request_id = request_id
        self._generation = generation
        self._dialect = dialect
        self._in_flight = in_flight
        self._settings = settings

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del scope  # required by the ASGI signature
        out = _Out(send, self._dialect, partial(generation_headers, self._generation))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_when_client_leaves, receive, nursery.cancel_scope)
                # Unbuffered, so that a client that does not read stops its own generation.
                report, events = trio.open_memory_channel[GenerationEvent](0)
                nursery.start_soon(self._generate, report, nursery.cancel_scope)
                await (self._stream if self._dialect.stream else self._whole)(events, out)
                nursery.cancel_scope.cancel()
        except MeshinferError as error:
            await out.fail(error)
        except Exception:  # a bug; the server logs it and sends 500, or an error event if the stream has begun
            await out.fail(
                MeshinferError("internal error", do="`meshinfer logs` on that laptop shows it")
            ) if out.begun else None
            raise

    async def _generate(self, report: trio.MemorySendChannel[GenerationEvent], scope: trio.CancelScope) -> None:
        """Run the generation. The last report is `complete` or a MeshinferError."""
        try:
            with self._in_flight.hold(self._request_id, self._generation):
                last = await self._generation.run(report)
                self._generation.progress.end(last)
        except QueueFull as full:
            last = full
        scope.deadline = trio.current_time() + FAREWELL_SECONDS
        await report.send(last)

    async def _stream(self, events: trio.MemoryReceiveChannel[GenerationEvent], out: _Out) -> None:
        silence = self._settings.api_first_token_wait_seconds
        waiting: Waiting | None = None
        begun, warned = False, 0
        deadline = trio.current_time() + silence
        while True:
            event = await _receive_before(events, deadline)
            if event is None:
                await out.write(self._dialect.sign_of_life(waiting))
            elif isinstance(event, Waiting):
                is_new_phase = waiting is None or _phase_of(event) != _phase_of(waiting)
                waiting = event
                if not (out.begun and is_new_phase):
                    continue
                # The phase has changed, so send a heartbeat at once. It shows the client why the stream has paused,
                # such as a failover or the reload that follows.
                await out.write(self._dialect.sign_of_life(waiting))
            elif isinstance(event, MeshinferError):
                if self._streams_context_error and isinstance(event, ContextExceeded):
                    await out.write(self._dialect.begin(self._generation.usage))
                return await out.fail(event)
            elif event == "complete":
                await out.write(await self._stored(self._dialect.complete(self._generation.usage)))
                return await out.end()
            else:
                start = b"" if begun else self._dialect.begin(self._generation.usage)
                warnings = self._generation.warnings
                if begun and warnings[warned:]:
                    self._dialect.warn(warnings[warned:])
                begun, warned = True, len(warnings)
                if isinstance(event, TextPiece):
                    waiting = None
                    assert self._generation.model is not None
                    await out.write(start + self._dialect.piece(event, self._generation.model))
                else:
                    await out.write(start + self._dialect.ended(event))
            # Schedule the next heartbeat from the last write, not the last event: some events, such as hidden
            # reasoning, write nothing.
            if out.begun:
                deadline = out.written_at + self._settings.api_heartbeat_seconds

    async def _whole(self, events: trio.MemoryReceiveChannel[GenerationEvent], out: _Out) -> None:
        deltas: defaultdict[int, list[TextDelta]] = defaultdict(list)
        ends: dict[int, Ended] = {}
        account = self._generation.context.account
        while True:
            event = await events.receive()
            if isinstance(event, MeshinferError):
                return await out.fail(event)
            if event == "complete":
                break
            if isinstance(event, TextPiece):
                deltas[event.index].append(event.delta)
                # The text counts twice, because the JSON repeats it.
                size_bytes = len(event.delta.tokens) * self._generation.output_token_bytes
                size_bytes += 2 * sys.getsizeof(event.delta.text)
                try:
                    # A full pool refuses echoed prompts, because every choice repeats the whole prompt.
                    (account.charge if self._generation.request.echo else account.record)(size_bytes)
                except MeshinferError as error:
                    return await out.fail(error)
            elif isinstance(event, Ended):
                ends[event.index] = event
        choices = [_choice(deltas[index], end) for index, end in sorted(ends.items())]
        model = self._generation.model
        assert model is not None
        usage = self._generation.usage
        # Encode log-probabilities and echoes in a thread: 1,000 tokens with 20 alternatives each take 50 ms.
        if self._generation.request.wants_logprobs or self._generation.request.echo:
            return await out.whole(await account.in_thread(self._dialect.whole, choices, usage, model))
        return await out.whole(await self._stored(self._dialect.whole(choices, usage, model)))

    async def _stored[Output](self, output: Output) -> Output:
        if self._until_stored:
            await self._until_stored(self._request_id)
        return output


def generation_headers(generation: Generation) -> dict[str, str]:
    usage = generation.usage
    dropped = {"x-meshinfer-dropped-messages": str(usage.dropped_messages)} if usage.dropped_messages else {}
    return dropped | warning_headers(usage.warnings)


def _phase_of(waiting: Waiting) -> tuple[object, ...]:
    return waiting.phase, waiting.waits_for, waiting.interruption and waiting.interruption.key


def _choice(deltas: list[TextDelta], end: Ended) -> Choice:
    whole = TextDelta(
        "".join(delta.text for delta in deltas),
        tuple(token for delta in deltas for token in delta.tokens),
        "".join(delta.reasoning for delta in deltas),
        tuple(call for delta in deltas for call in delta.tool_calls),
    )
    return Choice(whole.text, whole, end.reason, end.stop, end.timing)


async def _receive_before(
    events: trio.MemoryReceiveChannel[GenerationEvent], deadline: float
) -> GenerationEvent | None:
    """Return the next event, or None at `deadline`. A timeout never loses an event."""
    with trio.move_on_at(deadline):
        return await events.receive()
    return None


class _Out:
    """Sends the parts of the HTTP response."""

    def __init__(self, send: Send, dialect: Dialect, headers: Callable[[], dict[str, str]]) -> None:
        """Create the sender. `headers` returns the response headers that depend on the generation."""
        self._send = send
        self._headers = headers
        self._dialect = dialect
        self.begun = False
        """Whether the stream's HTTP status has been sent."""
        self.written_at = 0.0
        """When the last part of a stream was sent."""

    async def write(self, data: bytes) -> None:
        """Send a chunk of the stream. The first chunk is preceded by the HTTP status and headers."""
        if not data:
            return
        if not self.begun:
            self.begun = True
            await self._send(_start(200, self._dialect.content_type, self._headers() | UNBUFFERED))
        await self._send(_body(data))
        self.written_at = trio.current_time()

    async def end(self) -> None:
        await self._send(_body(b"", is_last=True))

    async def whole(self, body: bytes, status: int = 200, headers: dict[str, str] | None = None) -> None:
        length = {"content-length": str(len(body))}
        await self._send(_start(status, JSON, self._headers() | (headers or {}) | length))
        await self._send(_body(body, is_last=True))

    async def fail(self, error: MeshinferError) -> None:
        """Report an error: with an HTTP status if none was sent, otherwise inside the stream."""
        drop_tracebacks(error)
        if self.begun:
            await self.write(self._dialect.failed(error))
            await self.end()
        else:
            await self.whole(self._dialect.error_body(error), status_of(error), headers_of(error))


class ProgressLines:
    """The ASGI response for a long job: a line of JSON about its progress each second. A disconnect cancels the job."""

    def __init__(
        self,
        job: Callable[[], Awaitable[None]],
        line: Callable[[], Mapping[str, Any]],
        last: Mapping[str, Any],
        *,
        error_body: Callable[[MeshinferError], Mapping[str, Any]] = openai_body,
        status_wait_seconds: float = 0.0,
        has_begun: Callable[[], bool] = lambda: False,
        notes: Callable[[], Sequence[Mapping[str, Any]]] = tuple,
    ) -> None:
        """Create the response for a job.

        Args:
            job: the work to run. It raises a MeshinferError if it fails.
            line: returns the job's current progress.
            last: the final line if the job succeeds.
            error_body: builds the final line, in the protocol's format, if the job fails.
            status_wait_seconds: how long to delay the HTTP status in case the job fails early.
            has_begun: whether the job can no longer fail early, so that the status can be sent.
            notes: returns new lines that must reach the client, however soon the job ends.
        """
        self._job, self._line, self._last, self._error_body = job, line, last, error_body
        self._status_wait_seconds, self._has_begun, self._notes = status_wait_seconds, has_begun, notes
        self._error: MeshinferError | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del scope  # required by the ASGI signature
        ended = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_client_leaves, receive, nursery.cancel_scope)
            nursery.start_soon(self._run, ended)
            await self._wait_for_status(ended)
            error = self._error
            status, more = (status_of(error), headers_of(error)) if error else (200, UNBUFFERED)
            notes = () if error else self._notes()
            await send(_start(status, JSON if ended.is_set() and not notes else LINES, more))
            while notes or not ended.is_set():
                for line in notes or [self._line()]:
                    await send(_body(to_json(line) + b"\n"))
                with trio.move_on_after(LINE_SECONDS):
                    await ended.wait()
                notes = self._notes()
            await send(_body(to_json(self._error_body(self._error) if self._error else self._last) + b"\n"))
            await send(_body(b"", is_last=True))
            nursery.cancel_scope.cancel()

    async def _wait_for_status(self, ended: trio.Event) -> None:
        with trio.move_on_after(self._status_wait_seconds):
            while not (ended.is_set() or self._has_begun()):
                with trio.move_on_after(_POLL_SECONDS):
                    await ended.wait()

    async def _run(self, ended: trio.Event) -> None:
        try:
            await self._job()
        except MeshinferError as error:
            self._error = error
        ended.set()


def _start(status: int, content_type: str, headers: dict[str, str]) -> Message:
    pairs = [(name.encode(), value.encode()) for name, value in {"content-type": content_type, **headers}.items()]
    return {"type": "http.response.start", "status": status, "headers": pairs}


def _body(data: bytes, *, is_last: bool = False) -> Message:
    return {"type": "http.response.body", "body": data, "more_body": not is_last}


async def cancel_when_client_leaves(receive: Receive, scope: trio.CancelScope) -> None:
    """Wait until the client disconnects, then cancel `scope`. The request body must already have been read."""
    while (await receive())["type"] != "http.disconnect":
        pass
    scope.cancel()


async def json_made_in_thread(
    make: Callable[[], Any],
    status: int = 200,
    headers: Mapping[str, str] | None = None,
    account: RequestAccount = NO_ACCOUNT,
) -> Response:
    """Call `make` and encode its result as a JSON response, in a thread: with hundreds of nodes this takes 0.1 s.

    The result is charged to `account`, because it stays in memory for as long as a slow client reads.
    """
    body = await account.in_thread(lambda: to_json(make()))
    account.charge(len(body))
    return Response(body, status, headers, media_type=JSON)
