"""A `Generation` that saves its prepared session and its tokens in a journal, or continues from them."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace

import msgspec
import trio

from meshinfer.api.dialect import GenerationEvent, Tools
from meshinfer.api.generation import Generation
from meshinfer.api.parameters.model_defaults import configured_text
from meshinfer.api.parameters.thinking_budget import ThinkingBudget
from meshinfer.api.preparation import PreparedSessions
from meshinfer.base.errors import MeshinferError
from meshinfer.jobs.journal import Value, value_of
from meshinfer.jobs.replay import RecordedSessions
from meshinfer.jobs.requests import JournalWriter
from meshinfer.sessions.attempts import Retries
from meshinfer.sessions.events import EventStream
from meshinfer.text.interface import TextSide
from meshinfer.wire.requests import GenerateRequest, Waiting

SESSION = "session"


@dataclass(frozen=True, slots=True)
class _Prepared:
    """The result of preparation, which a new origin takes as it is.

    Its own settings, clock and random numbers would give another prompt or seed.
    """

    session: GenerateRequest
    stops: tuple[str, ...]
    thinking_budget: ThinkingBudget | None
    tools_json: bytes
    """The tools in the prompt. A schema may have integers that msgpack cannot hold."""
    dropped_messages: int
    warnings: tuple[str, ...]


class DetachedGeneration(Generation):
    """The generation of a detached request, which has one completion. Call `attach` before `run`."""

    error: MeshinferError | None = None
    """Why the generation has failed."""

    def attach(self, writer: JournalWriter) -> None:
        self._writer = writer
        self._sessions = RecordedSessions(super()._generate, writer)

    def _generate(self, session: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        return self._sessions.generate(session)

    async def _prepared(self, report: trio.MemorySendChannel[GenerationEvent]) -> PreparedSessions:
        if SESSION in self._writer.journal.values:
            return await self._restored(report)
        prepared = await super()._prepared(report)
        self._writer.put(SESSION, [await trio.to_thread.run_sync(self._saved, prepared)])
        return prepared

    def _saved(self, prepared: PreparedSessions) -> Value:
        tools, warnings = msgspec.json.encode(self.request.tools), tuple(self.warnings)
        saved = _Prepared(
            prepared.requests[0], prepared.stops, prepared.thinking_budget, tools, self._dropped_messages, warnings
        )
        return value_of(msgspec.msgpack.encode(saved))

    async def _restored(self, report: trio.MemorySendChannel[GenerationEvent]) -> PreparedSessions:
        saved = await trio.to_thread.run_sync(
            lambda: msgspec.msgpack.decode(*self._writer.read(SESSION), type=_Prepared)
        )
        self.request = replace(self.request, tools=msgspec.json.decode(saved.tools_json, type=Tools | None))
        self.warnings[:], self._dropped_messages = saved.warnings, saved.dropped_messages
        self._prompt_tokens = self.progress.prompt_tokens = len(saved.session.prompt_ids)
        return PreparedSessions(
            await self._text_side(report), (saved.session,), ("",), saved.stops, saved.thinking_budget
        )

    async def _text_side(self, report: trio.MemorySendChannel[GenerationEvent]) -> TextSide:
        """Load the tokenizer. If only the lost laptop has it, wait for that laptop as a session would."""
        retries = Retries(self._settings.node_wait_seconds)
        retries.has_begun = retries.is_interrupted = True
        while True:
            try:
                directory = await self._backend.text_directory(self.request.model_id)
                return (await configured_text(self._library, directory, self.context.own_settings))[0]
            except MeshinferError as error:
                if pause := retries.failed(error, trio.current_time(), had_instance=False):
                    await report.send(Waiting(pause.phase, 0.0, pause.waits_for))
                    await trio.sleep(pause.seconds + pause.news_seconds)
