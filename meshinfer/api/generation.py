"""Runs one request from `GenerationInput` to the last token, independent of protocol and HTTP.

`Generation.run` shows the steps: read the `attachments`, prepare the sessions (`preparation`), and run one session per
completion, a few at a time. It reports events to an unbuffered channel, so a client that reads slowly slows down only
its own sessions. Errors are reported instead of raised, so that they can be encoded in the client's protocol.
"""

from __future__ import annotations

import logging
import math
import secrets
import sys
from collections.abc import Awaitable, Callable, Generator, Iterable
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import replace
from typing import Final

import trio

from meshinfer.api.admin.metrics import Metrics
from meshinfer.api.admin.recent_requests import RequestProgress
from meshinfer.api.admin.unloading import unload_everywhere
from meshinfer.api.attachments import AttachmentReaders, Attachments
from meshinfer.api.backend import Backend
from meshinfer.api.dialect import (
    AnswerEnd,
    Ended,
    GenerationEvent,
    GenerationInput,
    TextPiece,
    Timing,
    Usage,
    until_broken_call,
)
from meshinfer.api.errors import ContextExceeded, meshinfer_error_in
from meshinfer.api.http.budget import TOKEN_BYTES
from meshinfer.api.images.parts import left_out
from meshinfer.api.obstacles import BatchObstacles
from meshinfer.api.parameters.structured_output import OutputCheck, beginning_of
from meshinfer.api.parameters.thinking_budget import within_budget
from meshinfer.api.preparation import Preparation, PreparedSessions, RequestContext, prompt_param
from meshinfer.api.prompting.prompts import LaidOutImages, Prompt
from meshinfer.api.security.client_keys import until_removal
from meshinfer.base.errors import DeadlineExceeded, MeshinferError, ProtocolError
from meshinfer.base.ids import NodeId, handle_of, session_id_for
from meshinfer.config import Settings
from meshinfer.failover.absences import NodeAway
from meshinfer.sessions.events import EventStream
from meshinfer.text.completion import TextAnswer, TextDelta
from meshinfer.text.interface import TextSide
from meshinfer.text.library import TextLibrary
from meshinfer.wire.records import DraftCounts, Sampling, StageReports
from meshinfer.wire.requests import Finished, Generated, GenerateEvent, GenerateRequest, Waiting

log = logging.getLogger(__name__)

# The API's timeout exceeds the request deadline by this much, so that the backend times out first. The backend's error
# says what the request was waiting for.
DEADLINE_GRACE_SECONDS = 2.0

MAX_SESSIONS_OF_REQUEST = 8
"""Maximum number of one request's completions that are generated concurrently. The rest are queued.

A higher value makes other requests wait longer.
"""
FROM_DISK = "this model runs from disk, more slowly, because a laptop is away"
"""The warning for a response whose experts were read from disk, if no more specific failover message is available."""
_MOST_WARNINGS = 8
"""Maximum number of warnings in a response. More would not fit into an HTTP header."""
_SCORES_PER_PIECE = 128
"""Number of prompt log-probabilities sent in one stream event.

With 20 alternatives per token, encoding one event blocks the event loop for about 6 ms.
"""
_OUTPUT_TOKEN_BYTES, _ALTERNATIVE_BYTES = 400, 150
"""Estimated memory, with JSON, for each token of a non-streamed response, and for each of its log-probabilities."""


class Generation:
    """Runs one client's request, with a session for each completion."""

    request: GenerationInput
    """The client's request. Preparation replaces it with the version from which the prompt was rendered."""

    def __init__(
        self,
        request: GenerationInput,
        request_id: str,
        backend: Backend,
        library: TextLibrary,
        settings: Settings,
        metrics: Metrics,
        readers: AttachmentReaders,
        random_bits: Callable[[int], int] = secrets.randbits,
        client_key_id: str = "",
        context: RequestContext | None = None,
    ) -> None:
        """Create the generation. `request_id` has 32 hex digits."""
        self.request = replace(request, truncates=True) if request.may_truncate and settings.truncate_chats else request
        self.session_ids = tuple(session_id_for(handle_of(request_id), answer) for answer in range(request.answers))
        self.concurrent_sessions = min(request.answers, MAX_SESSIONS_OF_REQUEST, settings.request_queue_limit)
        """Maximum number of this request's sessions that run at the same time."""
        self.model: TextSide | None = None
        """The model's tokenizer and chat template. Set before the first `TextPiece` is reported."""
        self.context = context or RequestContext(given=request.sampling)
        self.client_key_id: Final = client_key_id
        """The id of the request's client key, or empty for the owner (see `Preparation.client_key_id`)."""
        self.progress = RequestProgress(request_id, request.model_id, trio.current_time(), client_key_id=client_key_id)
        self._backend, self._library, self._metrics = backend, library, metrics
        self._settings = settings
        self._random_bits = random_bits
        self._readers = readers
        self._prompt_tokens = 0
        self._completion_tokens = 0
        self._cached_tokens = 0
        self._dropped_messages = 0
        self._is_from_disk = False
        self._sampling: Sampling | None = None
        self.warnings = list(request.warnings)
        """All warnings about this request so far, oldest first."""
        self._answers: list[TextAnswer] = []

    @property
    def usage(self) -> Usage:
        """The request's token counts and warnings so far."""
        reasoning_tokens = sum(answer.reasoning_tokens for answer in self._answers)
        warnings = self.warnings[-_MOST_WARNINGS:]
        if more := len(self.warnings) - len(warnings):
            warnings.append(f"and {more} more")
        return Usage(
            self._prompt_tokens,
            self._completion_tokens,
            reasoning_tokens,
            self._cached_tokens,
            self._dropped_messages,
            tuple(warnings),
            self._sampling,
        )

    async def run(self, report: trio.MemorySendChannel[GenerationEvent]) -> GenerationEvent:
        """Run all sessions to their end, and return the last event: `complete` or a MeshinferError."""
        deadline = self._settings.request_deadline_seconds
        try:
            with trio.fail_after(deadline + DEADLINE_GRACE_SECONDS if deadline else math.inf):
                async with until_removal(self._backend.registry, self.client_key_id):
                    await self._run_sessions(report)
                if self.request.keep_alive_seconds is not None:
                    await self._backend.keep_loaded(self.request.model_id, self.request.keep_alive_seconds)
                if self.request.unload:
                    await unload_everywhere(self._backend, self.request.model_id)
        except trio.TooSlowError:
            return DeadlineExceeded(
                f"no complete response after {deadline:.0f} s", do="request fewer tokens, or try again"
            )
        except (MeshinferError, BaseExceptionGroup) as error:
            ours = meshinfer_error_in(error)
            if ours is None:
                raise
            if self._obstacles:
                return await self._obstacles.explained(ours)
            if isinstance(ours, NodeAway) and ours.lengths and not self._completion_tokens:
                # A node's absence has reduced the context since the prompt was checked. Report `ContextExceeded`,
                # because only that error makes clients compact the conversation.
                lengths = self._prompt_tokens, ours.lengths[1] - 1
                return ContextExceeded(
                    prompt_param(self.request), ours.what, do=ours.do, prompt_tokens=lengths, **ours.facts
                )
            return ours
        return "complete"

    @property
    def _obstacles(self) -> BatchObstacles | None:
        return BatchObstacles.of(self._backend, self.request.model_id, self.context.priority)

    async def _run_sessions(self, report: trio.MemorySendChannel[GenerationEvent]) -> None:
        prepared = await self._prepared(report)
        self.model = prepared.model
        self._sampling = prepared.requests[0].sampling if prepared.requests else None
        await self._run_each(range(len(prepared.requests)), lambda index: self._run_completion(index, prepared, report))

    async def _run_each(self, indexes: Iterable[int], run: Callable[[int], Awaitable[None]]) -> None:
        """Call `run` for each index, with at most `concurrent_sessions` calls at a time."""
        free = trio.Semaphore(self.concurrent_sessions)

        async def run_and_release(index: int) -> None:
            await run(index)
            free.release()

        async with trio.open_nursery() as nursery:
            for index in indexes:
                await free.acquire()
                nursery.start_soon(run_and_release, index)

    async def _prepared(self, report: trio.MemorySendChannel[GenerationEvent]) -> PreparedSessions:
        attachments = self._attachments(report)
        self.request, images = await attachments.with_images(await attachments.with_documents(self.request))
        with self._tokenising():
            return await self._prepare(images)

    def _attachments(self, report: trio.MemorySendChannel[GenerationEvent]) -> Attachments:
        async def on_loading(loading: Waiting) -> None:
            self.progress.note(loading)
            await report.send(loading)

        return Attachments(
            self._readers, self._backend, self._settings, self.context, self.client_key_id, self.warnings, on_loading
        )

    @contextmanager
    def _tokenising(self) -> Generator[None]:
        """Limit the time for tokenizing a prompt."""
        seconds = self._settings.request_stall_seconds
        with trio.move_on_after(seconds or math.inf) as scope:
            yield
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"the prompt was not tokenised within {seconds:.0f} s", do="try again")

    async def _preparation(self, images: LaidOutImages) -> Preparation:
        steps = await Preparation.of(
            self.request,
            images,
            self.context,
            client_key_id=self.client_key_id,
            backend=self._backend,
            library=self._library,
            settings=self._settings,
            random_bits=self._random_bits,
        )
        self.warnings += steps.template_warnings()
        if steps.withheld == "left out":
            self.warnings.append("left out the messages that the model was saved with: only the owner may read them")
        return steps

    async def _prepare(self, images: LaidOutImages) -> PreparedSessions:
        steps = await self._preparation(images)
        tokenised = await steps.tokenise()
        self.request = tokenised.request
        self._prompt_tokens = self.progress.prompt_tokens = tokenised.token_count
        steps.check(tokenised.prompts)
        self.context.account.charge(sum(map(self._held_bytes, tokenised.prompts)))
        examples = steps.dropped_examples(tokenised.prompts[0])
        self._dropped_messages = tokenised.prompts[0].dropped_messages - examples
        if examples:
            self.warnings.append(
                f"left out {examples} of the messages that the model was saved with: the context is full"
            )
        if self._obstacles and self._dropped_messages and not self.request.context_tokens:
            await self._obstacles.require_whole_context(steps.usable_tokens + 1)
        self.warnings += await steps.explain_cache_miss(tokenised)
        if (
            self.request.prompts
            and self.request.thinking_budget is not None
            and "thinking_budget" in self.context.given
        ):
            self.warnings.append(left_out("thinking_budget", "only a chat has reasoning"))
        return await steps.sessions(tokenised, self.session_ids)

    @property
    def output_token_bytes(self) -> int:
        """The estimated memory that each generated token takes until a non-streamed response has been sent."""
        return _OUTPUT_TOKEN_BYTES + _ALTERNATIVE_BYTES * (self.request.sampling.get("top_logprobs", -1) + 1)

    def _held_bytes(self, prompt: Prompt) -> int:
        """Estimate the memory of a prompt, including the log-probabilities that its sessions return for an echo."""
        tokens, request = len(prompt.token_ids), self.request
        scored = tokens * self.concurrent_sessions * request.choices // request.answers
        scores_bytes = scored * _OUTPUT_TOKEN_BYTES if request.echo and request.wants_logprobs else 0
        return tokens * TOKEN_BYTES + sys.getsizeof(prompt.echo) + scores_bytes

    def _generate(self, session: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        if session.emitted_ids:  # this session continues an earlier one; record its id so that it can be cancelled
            self.session_ids += (session.session_id,)
        return self._backend.generate(session)

    async def _run_completion(
        self, index: int, prepared: PreparedSessions, report: trio.MemorySendChannel[GenerationEvent]
    ) -> None:
        echo, session = prepared.echoes[index], prepared.requests[index]
        if self.request.echo and self.request.wants_logprobs:
            session = replace(session, scores_prompt=True)
        if (request := self.request).max_new_tokens == 0:
            scores: tuple[Generated, ...] = ()
            is_first = index % request.choices == 0
            if session.scores_prompt or (
                is_first and not (request.only_counted or request.shows_prompt or request.unload)
            ):
                session = replace(session, grammar="", is_open_ended=False)
                token = await self._prefill(session, self._counted_tokens(index, session), report)
                scores = token.prompt_scores
                self._cached_tokens += token.cached_tokens * is_first
            await _send_echo(index, echo, scores, report)
            await report.send(Ended(index, "length", None))
        else:
            await self._run_session(index, session, prepared, echo, report)

    async def _prefill(
        self, session: GenerateRequest, counted_tokens: int, report: trio.MemorySendChannel[GenerationEvent]
    ) -> Generated:
        """Prefill a prompt for the cache or its log-probabilities. Returns the one token that the session has to generate."""
        token: Generated | None = None
        with self._metrics.session():
            async with self._generate(replace(session, max_new_tokens=1)) as events:
                while not isinstance(event := self._noted(await events.receive()), Finished):
                    if isinstance(event, Generated):
                        token = event
                        self._metrics.generated(event, counted_tokens)
                        if event.is_from_disk:
                            self._warn_of_disk()
                    else:
                        await report.send(event)
        if token is None:
            raise ProtocolError("a session has ended without a token", do="try again")
        return token

    def _counted_tokens(self, index: int, session: GenerateRequest) -> int:
        """Return the prompt tokens to count in the metrics. Only the first choice of each prompt counts."""
        return len(session.prompt_ids) if index % self.request.choices == 0 else 0

    def _noted(self, event: GenerateEvent) -> GenerateEvent:
        """Record the event in the request's progress, and update the failover metric if the event starts a failover."""
        event = self.progress.rising(event)
        repairs = self.progress.repairs
        self.progress.note(event)
        if self.progress.repairs > repairs:
            self._metrics.failovers.inc()
        return event

    async def _run_session(
        self,
        index: int,
        session: GenerateRequest,
        prepared: PreparedSessions,
        echo: str,
        report: trio.MemorySendChannel[GenerationEvent],
    ) -> None:
        tools = self.request.tools
        begun = beginning_of(self.request, prepared.model, session.prompt_ids)
        answer = TextAnswer(
            prepared.model,
            prepared.stops,
            channels=not (self.request.prompts or self.request.exact_prompt),
            prompt_ids=session.prompt_ids,
            tools=tools.definitions if tools and tools.usable else (),
            parallel_calls=tools is None or tools.parallel,
            stop_token_ids=session.stop_token_ids,
            continues=bool(self.request.prompts or begun) or prepared.model.has_bare_template,
            streams_calls=self.request.streams_calls,
            has_grammar=bool(session.grammar),
            begun=begun,
        )
        self._answers.append(answer)
        check = OutputCheck(self.request, self.warnings.append, self.context.account, begun.text if begun else "")
        started_at = loaded_at = trio.current_time()
        first_token_at: float | None = None
        token_times = list[float]()
        node_ids: tuple[NodeId, ...] = ()
        helpers: tuple[NodeId, ...] = ()
        drafts: DraftCounts | None = None
        step_times: list[tuple[int, StageReports]] = []
        uncounted, generated = self._counted_tokens(index, session), 0
        with self._metrics.session() as clock:
            async with within_budget(self._generate, session, prepared.thinking_budget, answer) as events:
                while True:
                    event = self._noted(await events.receive())
                    match event:
                        case Generated(node_ids=node_ids, helper_ids=helpers):
                            clock.token()
                            self._metrics.generated(event, uncounted)
                            uncounted = 0
                            if event.is_from_disk:
                                self._warn_of_disk()
                            first_token_at = first_token_at or trio.current_time()
                            self._completion_tokens += 1
                            generated += 1
                            if event.drafts:
                                drafts = event.drafts + (drafts or DraftCounts())
                            if index % self.request.choices == 0:  # count cache hits once for each prompt
                                self._cached_tokens += event.cached_tokens
                            if self.request.exact_prompt:
                                token_times.append(trio.current_time())
                                step_times += [(event.index, event.times)] * bool(event.times)
                            delta = answer.push(event)
                        case Finished(reason, node_ids):
                            delta = answer.finish(is_complete=reason == "stop")
                        case _:
                            if first_token_at is None and event.phase in {"planning", "placing", "loading"}:
                                loaded_at = trio.current_time()
                            await report.send(event)
                            continue
                    # Delay the echo until the first token: sending text commits the HTTP status, so an early error
                    # could not set it.
                    if (scores := event.prompt_scores if isinstance(event, Generated) else ()) or echo:
                        await _send_echo(index, echo, scores, report)
                        echo = ""
                    # Include the log-probability of a stop token too. lm-eval always drops the last entry, assuming
                    # that it belongs to the generated token.
                    if session.scores_prompt:
                        delta = replace(delta, tokens=(event,) if isinstance(event, Generated) else ())
                    delta, has_broken_call = until_broken_call(delta)
                    if self.request.hides_reasoning:
                        delta = replace(delta, reasoning="")
                    if prepared.next_turn:
                        prepared.next_turn.push(event, delta)
                    if delta:
                        await check.push(delta)
                        await report.send(TextPiece(index, delta))
                    if isinstance(event, Finished) or answer.is_over or has_broken_call:
                        reason = _end_of(answer, event, has_broken_call=has_broken_call)
                        break
            if self._obstacles and reason == "length" and (session.is_open_ended or generated < session.max_new_tokens):
                await self._obstacles.require_whole_context(len(session.prompt_ids) + generated + 1)
            await check.finish(answer, reason)
            if reason == "malformed_call":
                log.warning("%s wrote a malformed tool call, which ends its response", session.model_id)
            # Report the completion's end only after its session has closed, so that the KV cache memory is free for the
            # client's next request.
            ended_at = trio.current_time()
            timing = Timing(
                started_at=started_at,
                token_times=tuple(token_times),
                step_times=tuple(step_times),
                node_ids=node_ids,
                loaded_at=loaded_at,
                first_token_at=first_token_at or ended_at,
                ended_at=ended_at,
                node_names=self._names_of(node_ids),
                drafts=drafts,
                helper_ids=helpers,
            )
            if prepared.next_turn and (prefill := prepared.next_turn.prefill(session, reason, node_ids)):
                self._backend.prefill_when_idle(prefill)
            await report.send(Ended(index, reason, answer.stop, timing))

    def _warn_of_disk(self) -> None:
        if not self._is_from_disk:
            self._is_from_disk = True
            texts = (each.text for each in self._backend.interruptions() if each.model_id == self.request.model_id)
            self.warnings.append(next(texts, FROM_DISK))

    def _names_of(self, node_ids: tuple[NodeId, ...]) -> tuple[str, ...]:
        cards = self._backend.topology().by_id
        return tuple(cards[node_id].name if node_id in cards else node_id for node_id in node_ids)


async def _send_echo(
    index: int, text: str, scores: tuple[Generated, ...], report: trio.MemorySendChannel[GenerationEvent]
) -> None:
    for first in range(0, len(scores) or 1, _SCORES_PER_PIECE):
        await report.send(TextPiece(index, TextDelta("" if first else text, scores[first : first + _SCORES_PER_PIECE])))


def _end_of(answer: TextAnswer, last: Generated | Finished, *, has_broken_call: bool) -> AnswerEnd:
    if answer.stop is None and isinstance(last, Finished) and last.reason == "length":
        return "length"
    if has_broken_call:
        return "malformed_call"
    return "tool_calls" if answer.calls else "stop"
