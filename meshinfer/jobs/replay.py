"""Records a background request's generated tokens in its journal, and replays them after another node takes over.

The parsers' state depends only on the tokens. So a new origin runs the request from its start, and gets the recorded
tokens at once. The last session is reopened meanwhile, and resumes from the KV cache as after a failover.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace

import msgspec
import trio

from meshinfer.jobs.requests import JournalWriter
from meshinfer.sessions.events import EventStream
from meshinfer.wire.requests import Finished, FinishReason, Generated, GenerateEvent, GenerateRequest, RanOn, Takeover

_Generate = Callable[[GenerateRequest], AbstractAsyncContextManager[EventStream]]


class _Step(msgspec.Struct, array_like=True, omit_defaults=True):
    """A token or the end of a session. A request has several sessions if its thinking budget runs out."""

    session: int
    token_id: int = -1
    cached_tokens: int = 0
    finish: FinishReason | None = None
    ran_on: RanOn | None = None
    """The instance that generated this step. Set only if it differs from the previous step's."""


_decoder = msgspec.msgpack.Decoder(_Step)


class RecordedSessions:
    """Wraps `generate` for one request's sessions, to log their tokens and replay them after a takeover."""

    def __init__(self, generate: _Generate, writer: JournalWriter) -> None:
        self._generate, self._writer = generate, writer
        self._recorded: list[_Step] = []
        self._ran_on: RanOn | None = None
        self._sessions = 0

    @asynccontextmanager
    async def generate(self, request: GenerateRequest) -> AsyncGenerator[EventStream]:
        number, self._sessions = self._sessions, self._sessions + 1
        if number == 0 and self._writer.epoch > 1:  # in a thread, because 100,000 steps take 0.1 s
            encoded = self._writer.journal.steps()
            self._recorded = await trio.to_thread.run_sync(lambda: [_decoder.decode(each) for each in encoded])
            self._ran_on = next((each.ran_on for each in reversed(self._recorded) if each.ran_on), None)
        steps = [each for each in self._recorded if each.session == number]
        emitted = (*request.emitted_ids, *(each.token_id for each in steps if not each.finish))
        if steps and not steps[-1].finish:
            if emitted[-1] in request.stop_token_ids:
                steps.append(_Step(number, finish="stop"))
            elif len(emitted) >= request.max_new_tokens:
                steps.append(_Step(number, finish="length"))
        is_over = (steps and steps[-1].finish) or (self._recorded and self._recorded[-1].session > number)
        async with AsyncExitStack() as stack:
            live = None
            if not is_over:
                takeover = Takeover(self._writer.epoch, self._ran_on) if self._writer.epoch > 1 else None
                rest = replace(request, emitted_ids=emitted, takeover=takeover)
                live = await stack.enter_async_context(self._generate(rest))
            nodes = self._ran_on.placement.node_ids if self._ran_on else ()
            replayed = (
                Finished(each.finish, nodes)
                if each.finish
                else Generated(index, each.token_id, cached_tokens=each.cached_tokens, node_ids=nodes)
                for index, each in enumerate(steps, len(request.emitted_ids))
            )
            yield _Events(deque(replayed), live, lambda event: self._record(number, event))

    def _record(self, number: int, event: GenerateEvent) -> None:
        if isinstance(event, Generated):
            step = _Step(number, event.token_id, event.cached_tokens)
            if event.ran_on and event.ran_on != self._ran_on:
                step.ran_on = self._ran_on = event.ran_on
            self._writer.add_step(msgspec.msgpack.encode(step))
        elif isinstance(event, Finished):
            self._writer.add_step(msgspec.msgpack.encode(_Step(number, finish=event.reason)))


class _Events(EventStream):
    """The replayed events of a session, followed by its live ones."""

    def __init__(
        self, replayed: deque[Generated | Finished], live: EventStream | None, record: Callable[[GenerateEvent], None]
    ) -> None:
        super().__init__(0)
        self._replayed, self._live, self._record = replayed, live, record

    async def receive(self) -> GenerateEvent:
        if self._replayed:
            await trio.lowlevel.checkpoint()
            return self._replayed.popleft()
        if self._live is None:
            raise trio.EndOfChannel
        self._record(event := await self._live.receive())
        return event
