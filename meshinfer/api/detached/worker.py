"""Generates a detached request into its journal: at the node that received it, or at one that takes it over.

A new origin adapts the same body, takes the prepared session from the journal, and replays the recorded tokens. That
rebuilds the state of the parsers and of the dialect, and repeats the events so far. Heartbeats are no events, so the
numbering depends only on the tokens.

    order, body, input, history    what the client sent; freed when the request ends
    session                        see `generation`; freed too
    head, response, items          see `openai.responses.store`
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import trio

from meshinfer.api.detached.generation import DetachedGeneration
from meshinfer.api.dialect import Dialect, Ended, GenerationEvent, GenerationInput, RequestFacts, TextPiece
from meshinfer.api.http.budget import RequestBudget
from meshinfer.api.http.large_json import to_json_in_steps
from meshinfer.api.http.sse import to_json
from meshinfer.api.in_flight import InFlight
from meshinfer.api.openai.chat import adapt_chat
from meshinfer.api.openai.responses.output import BackgroundDialect
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.api.openai.responses.store import RESPONSES, items_in, result_values
from meshinfer.api.parameters.model_defaults import given_parameters
from meshinfer.api.parameters.priority import priority_of
from meshinfer.api.parameters.request_fields import tenant_of
from meshinfer.api.preparation import RequestContext
from meshinfer.base.errors import MeshinferError, QueueFull
from meshinfer.base.ids import ModelId
from meshinfer.jobs.journal import RequestOutcome, Value, value_of
from meshinfer.jobs.requests import JournalWriter
from meshinfer.wire.model_records import ModelSettings
from meshinfer.wire.requests import GenerationFailed, Waiting

_VOLATILE = frozenset(("warnings", "nodes", "draft_tokens", "usage", "completed_at"))
"""The fields of events that depend on where and when the tokens were computed."""


@dataclass(frozen=True, slots=True)
class RequestOrder:
    """What the receiving node knows of a request besides its body."""

    route: str
    facts: RequestFacts
    client: str
    program: str
    own_settings: ModelSettings
    truncates: bool


class DetachedWorker:
    """Implements `jobs.requests.JournalWorker`. `make` creates a generation with this node's services."""

    def __init__(
        self,
        responses: ResponsesApi,
        in_flight: InFlight,
        context: RequestContext,
        make: Callable[..., DetachedGeneration],
        budget: RequestBudget,
    ) -> None:
        self._budget = budget
        self._responses, self._in_flight, self._context, self._make = responses, in_flight, context, make

    def generation(self, order: RequestOrder, body: Mapping[str, Any], request: GenerationInput) -> DetachedGeneration:
        facts = order.facts
        context = replace(
            self._context,
            client=order.client,
            stores_cache=facts.allows_copies,
            tenant=tenant_of(body),
            own_settings=order.own_settings,
            given=given_parameters(body),
            priority=priority_of(body, is_guest=bool(facts.client_key_id)),
        )
        request = replace(request, model_id=ModelId(facts.model_id), truncates=order.truncates)
        request = replace(request, may_truncate=request.may_truncate and order.truncates)
        generation = self._make(request, facts.request_id, client_key_id=facts.client_key_id, context=context)
        generation.progress.route, generation.progress.client = order.route, order.program
        return generation

    async def resume(self, writer: JournalWriter) -> None:
        order, body, request, dialect = await trio.to_thread.run_sync(self._adapt_again, writer)
        await self.run(self.generation(order, body, request), dialect, writer)

    def _adapt_again(self, writer: JournalWriter) -> tuple[RequestOrder, Mapping[str, Any], GenerationInput, Dialect]:
        if "order" not in (values := writer.journal.values):
            raise GenerationFailed("the laptop that ran the response was lost before it had sent all of it")
        order = msgspec.json.decode(*writer.read("order"), type=RequestOrder)
        body = msgspec.json.decode(*writer.read("body"))
        if order.route != RESPONSES:
            return order, body, *adapt_chat(body, order.facts)
        items = items_in(writer.read("input"))
        request, dialect = self._responses.adapt_again(body, items, order.facts)
        assert isinstance(dialect, BackgroundDialect)
        dialect.history = values.get("history")
        return order, body, request, dialect

    async def run(self, generation: DetachedGeneration, dialect: Dialect, writer: JournalWriter) -> None:
        """Write the response's events, and its end."""
        generation.attach(writer)
        last: GenerationEvent | None = None
        held = self._in_flight.hold(writer.header.request_id, generation, is_admitted=writer.epoch > 1)
        try:
            if isinstance(dialect, BackgroundDialect):
                _write_start(dialect, writer)
            with held, self._budget.account(generation.client_key_id) as account:
                generation.progress.goes_on_later = True  # a hand-over cancels this task
                with writer.cancellation:
                    account.record(writer.journal.part_bytes)
                    generation.context = replace(generation.context, account=account)
                    last = await _write_events(generation, dialect, writer)
                    generation.progress.end(last)
                generation.progress.goes_on_later = isinstance(last, MeshinferError) and writer.goes_on_after_restart
        except QueueFull as full:
            last = full
        if isinstance(last, MeshinferError) and writer.goes_on_after_restart:
            return
        generation.error = last if isinstance(last, MeshinferError) else None
        outcome, event = _last_event(last, generation, dialect, writer)
        if isinstance(dialect, BackgroundDialect):
            for name, values in result_values(dialect.response, dialect.history).items():
                writer.put(name, values, is_kept=True)
        writer.end(outcome, event)

    def is_same(self, one: bytes, other: bytes) -> bool:
        with suppress(msgspec.DecodeError):
            return _stable(one) == _stable(other)
        return False


def saved_values(order: RequestOrder, body: Mapping[str, Any], dialect: Dialect) -> dict[str, Sequence[Value]]:
    """The values from which `resume` runs the request. Call this in a thread."""
    values: dict[str, Sequence[Value]] = {}
    if isinstance(dialect, BackgroundDialect):
        body = {name: value for name, value in body.items() if name != "input"}
        values = {"input": dialect.inputs} | ({} if dialect.history is None else {"history": dialect.history})
    # The order comes last, so a journal that has it has the others too.
    return values | {"body": [value_of(to_json_in_steps(body))], "order": [value_of(to_json(order))]}


def _write_start(dialect: BackgroundDialect, writer: JournalWriter) -> None:
    events = _split(dialect.queued())
    if "head" not in writer.journal.values:
        writer.put("head", [value_of(to_json(dialect.response))], is_kept=True)
    for event in events:
        writer.add_event(event)


async def _write_events(generation: DetachedGeneration, dialect: Dialect, writer: JournalWriter) -> GenerationEvent:
    """Run the generation, and return its last event: `complete` or an error."""
    report, events = trio.open_memory_channel[GenerationEvent](0)

    async def generate() -> None:
        await report.send(await generation.run(report))

    warned: int | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(generate)
        while isinstance(event := await events.receive(), Waiting | TextPiece | Ended):
            if isinstance(event, Waiting):
                writer.note(event)
                continue
            data = dialect.begin(generation.usage) if warned is None else b""
            if warned is not None and generation.warnings[warned:]:
                dialect.warn(generation.warnings[warned:])
            warned = len(generation.warnings)
            assert generation.model is not None
            data += dialect.piece(event, generation.model) if isinstance(event, TextPiece) else dialect.ended(event)
            try:
                for each in _split(data):
                    writer.add_event(each)
            except MeshinferError as error:
                event = error
                break
        nursery.cancel_scope.cancel()
    return event


def _last_event(
    last: GenerationEvent | None, generation: DetachedGeneration, dialect: Dialect, writer: JournalWriter
) -> tuple[RequestOutcome, bytes]:
    """Encode the end of a response. `last` is None if it was cancelled."""
    if last == "complete":
        *others, final = _split(dialect.complete(generation.usage))
        for event in others:
            writer.add_event(event)
        return "complete", final
    if isinstance(dialect, BackgroundDialect):
        dialect.continue_at(writer.journal.events)  # a replay may not have reached the journal's end
        if last is None:
            return "cancelled", dialect.cancelled()
    if isinstance(last, MeshinferError):
        return "failed", dialect.failed(last)
    return "cancelled", dialect.failed(GenerationFailed("the request was cancelled"))


def _split(data: bytes) -> list[bytes]:
    return [event + b"\n\n" for event in data.split(b"\n\n") if event]


def _stable(event: bytes) -> object:
    """The data of an event without the `_VOLATILE` fields."""
    data = msgspec.json.decode(event.partition(b"data: ")[2])
    return [
        {name: value for name, value in fields.items() if name not in _VOLATILE and name != "response"}
        for fields in (data, data.get("response", {}))
    ]
