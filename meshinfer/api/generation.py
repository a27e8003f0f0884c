"""Runs one request from `GenerationInput` to the last token, independent of protocol and HTTP.

`Generation.run` shows the steps: read the images, load the tokenizer, tokenize the prompt, check it against the usable context, and
run one session per completion, a few at a time. It reports events to an unbuffered channel, so a client that reads
slowly slows down only its own sessions. Errors are reported instead of raised, so that they can be encoded in the
client's protocol.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import trio

from meshinfer.api.admin.metrics import Metrics
from meshinfer.api.admin.recent_requests import RecentRequests, RequestProgress
from meshinfer.api.admin.unloading import unload_idle
from meshinfer.api.backend import Backend
from meshinfer.api.call_stream import until_broken_call
from meshinfer.api.dialect import AnswerEnd, Ended, GenerationEvent, GenerationInput, TextPiece, Timing, Tools, Usage
from meshinfer.api.embeddings.tasks import require_language_model
from meshinfer.api.errors import BadParameter, ContextExceeded, UnsupportedParameter, meshinfer_error_in, setting_remedy
from meshinfer.api.images.parts import left_out, question_parts, sources_in, without_images, without_unreadable
from meshinfer.api.images.reader import ImageReader
from meshinfer.api.parameters.model_defaults import configured_text, with_defaults
from meshinfer.api.parameters.sampling_options import with_penalty_factor
from meshinfer.api.parameters.structured_output import OutputCheck
from meshinfer.api.parameters.thinking_budget import ThinkingBudget, budget_of, within_budget
from meshinfer.api.prompting.billing_line import without_billing_lines
from meshinfer.api.prompting.cache_misses import LEAST_LOST_TOKENS, RecentPrompts
from meshinfer.api.prompting.conversation_dates import ConversationDates
from meshinfer.api.prompting.next_turn import NextTurn, has_next_turn
from meshinfer.api.prompting.prompts import LaidOutImages, Prompt, tokenised_prompts
from meshinfer.api.prompting.truncation import can_drop_turns, prompt_budget
from meshinfer.api.security.client_keys import require_share
from meshinfer.base.errors import DeadlineExceeded, ErrorFacts, MeshinferError, MissingExtra, NoRoom, QueueFull
from meshinfer.base.ids import NodeId, SessionId, digest_hex
from meshinfer.base.units import format_list
from meshinfer.config import Settings
from meshinfer.planning.capacity.pool_sizes import context_limit
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.serving.absences import NodeAway
from meshinfer.serving.sessions.events import EventStream
from meshinfer.text.completion import TextAnswer, TextDelta
from meshinfer.text.interface import TEMPLATE_TIME, TextSide
from meshinfer.text.library import TextLibrary
from meshinfer.text.tokens.encoding import PromptTooLong
from meshinfer.wire.images import Image
from meshinfer.wire.model_records import ModelSettings
from meshinfer.wire.records import DraftCounts, Sampling
from meshinfer.wire.requests import Finished, Generated, GenerateRequest, Waiting

log = logging.getLogger(__name__)

# Later than the backend's own deadline, whose error is better: it says what the request was waiting for.
DEADLINE_GRACE_SECONDS = 2.0

MAX_SESSIONS_OF_REQUEST = 8
"""Number of completions of one request that are generated at the same time; the others follow. With more, other requests
wait longer for this node."""
_REQUESTS_PER_TURN = 128
"""Other tasks run after this many sessions are prepared, which takes 2 to 5 ms."""
FROM_DISK = "this model runs from disk, more slowly, because a laptop is away"
"""The warning if the model has no `Interruption` any more."""
_MOST_WARNINGS = 8
"""More would not fit into a header."""

MOST_COUNTED_TOKENS = 500_000
"""If only the token count is requested, much longer prompts are estimated. An exact count holds the GIL
while it copies the tokens, for 80 ms with 8 MB of text."""


@dataclass(frozen=True, slots=True)
class PreparedSessions:
    """The sessions of a `GenerationInput`, ready to start."""

    model: TextSide
    requests: tuple[GenerateRequest, ...]
    """One per completion."""
    echoes: tuple[str, ...]
    """The text with which each completion begins."""
    stops: tuple[str, ...]
    thinking_budget: ThinkingBudget | None = None
    next_turn: NextTurn | None = None


class Generation:
    """One client's request."""

    def __init__(
        self,
        ask: GenerationInput,
        request_id: str,
        backend: Backend,
        library: TextLibrary,
        settings: Settings,
        metrics: Metrics,
        random_bits: Callable[[int], int] = secrets.randbits,
        images: ImageReader | None = None,
        client_key_id: str = "",
    ) -> None:
        """`request_id` has 32 hex digits and is also the session id of the first completion."""
        self.ask = replace(ask, truncates=True) if ask.may_truncate and settings.truncate_chats else ask
        self.session_ids = tuple(session_id_for(request_id, answer) for answer in range(ask.answers))
        self.concurrent_sessions = min(ask.answers, MAX_SESSIONS_OF_REQUEST, settings.request_queue_limit)
        """The most sessions that run at the same time."""
        self.model: TextSide | None = None
        """Set before the first `TextPiece` is reported."""
        self.client_key_id: Final = client_key_id
        """The authenticated caller, and so the salt of the prefix cache. Empty: the owner."""
        self.progress = RequestProgress(request_id, ask.model_id, trio.current_time(), client_key_id=client_key_id)
        self.client = ""
        """See `GenerateRequest.client`."""
        self.stores_cache = True
        """See `GenerateRequest.stores_cache`."""
        self.own_settings = ModelSettings()
        """The settings of the own model that the request names."""
        self.dates, self.recent_prompts, self.told = ConversationDates(), RecentPrompts(), set[tuple[str, str]]()
        """An agent replaces them by those that its requests share."""
        self.given: Mapping[str, Any] = ask.sampling
        """The parameters that the request sets itself (`model_defaults`)."""
        self._backend, self._library, self._metrics = backend, library, metrics
        self._settings = settings
        self._random_bits = random_bits
        self._images = images or ImageReader()
        self._prompt_tokens = 0
        self._completion_tokens = 0
        self._cached_tokens = 0
        self._dropped_messages = 0
        self._is_from_disk = False
        self.warnings = list(ask.warnings)
        """All so far, the oldest first."""
        self._answers: list[TextAnswer] = []

    @property
    def usage(self) -> Usage:
        """Number of tokens so far."""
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
        )

    async def run(self, report: trio.MemorySendChannel[GenerationEvent]) -> GenerationEvent:
        """Run all sessions to their end, and return the last event: `complete` or a MeshinferError."""
        deadline = self._settings.request_deadline_seconds
        try:
            with trio.fail_after(deadline + DEADLINE_GRACE_SECONDS if deadline else math.inf):
                prepared = await self._prepare_in_time(await self._read_images(report))
                self.model = prepared.model
                free = trio.Semaphore(self.concurrent_sessions)
                async with trio.open_nursery() as nursery:
                    for index in range(len(prepared.requests)):
                        await free.acquire()
                        nursery.start_soon(self._run_completion, index, prepared, report, free)
                if self.ask.keep_alive_seconds is not None:
                    await self._backend.keep_loaded(self.ask.model_id, self.ask.keep_alive_seconds)
                if self.ask.unload:
                    await unload_idle(self._backend, self.ask.model_id)
        except trio.TooSlowError:
            return DeadlineExceeded(
                f"no complete response after {deadline:.0f} s", do="request fewer tokens, or try again"
            )
        except (MeshinferError, BaseExceptionGroup) as error:
            ours = meshinfer_error_in(error)
            if ours is None:
                raise
            if isinstance(ours, NodeAway) and ours.lengths and not self._completion_tokens:
                # The context has shrunk since the prompt was checked. Clients compact only after this error.
                lengths = self._prompt_tokens, ours.lengths[1] - 1
                return ContextExceeded(
                    _prompt_param(self.ask), ours.what, do=ours.do, prompt_tokens=lengths, **ours.facts
                )
            return ours
        return "complete"

    async def _read_images(self, report: trio.MemorySendChannel[GenerationEvent]) -> LaidOutImages:
        """Decode the images, and ask the vision encoder for their tokens. That may wait until the model is loaded."""
        sources = list(sources_in(self.ask.messages))
        if not sources:
            return ()
        card = await self._backend.model_card(self.ask.model_id)
        needed = [part.param for part in question_parts(self.ask.messages)]
        reason = f"{card.model_id} does not accept images"
        if card.vision is not None:
            read = await self._images.read(sources, set(needed), self.warnings.append)
            self.ask = replace(self.ask, messages=without_unreadable(self.ask.messages, map(bool, read)))
            try:
                return await self._lay_out(images, card, report) if (images := [*filter(None, read)]) else ()
            except (NoRoom, MissingExtra) as error:
                if needed or isinstance(error, NodeAway):
                    raise
                reason = str(error)
        elif needed:
            raise UnsupportedParameter(
                needed[0],
                f"'{needed[0]}' is an image, and {reason}",
                do="remove it, or choose a model with the capability `vision` (`meshinfer models list` lists them)",
            )
        self.warnings += (left_out(source.param, reason) for source in sources_in(self.ask.messages))
        self.ask = replace(self.ask, messages=without_images(self.ask.messages))
        return ()

    async def _lay_out(
        self, images: Sequence[Image], card: ModelCard, report: trio.MemorySendChannel[GenerationEvent]
    ) -> LaidOutImages:
        sizes = [(image.width, image.height) for image in images]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_loading, card, report)
            try:
                layouts = await self._backend.image_layouts(card.model_id, self._workload(card), sizes)
            except MeshinferError as error:  # raised below, without an exception group
                layouts = error
            nursery.cancel_scope.cancel()
        if isinstance(layouts, MeshinferError):
            raise layouts
        return list(zip(images, layouts, strict=True))

    async def _report_loading(self, card: ModelCard, report: trio.MemorySendChannel[GenerationEvent]) -> None:
        """Report the progress once a second, until the model is ready."""
        while True:
            own = [one for one in self._backend.instances() if one.placement.model_id == card.model_id]
            if any(one.state == "ready" for one in own):
                return
            done, left = max(
                ((one.progress, one.seconds_left) for one in own if one.state == "loading"), default=(0.0, 0)
            )
            self.progress.note(loading := Waiting("loading", done, seconds_left=left))
            await report.send(loading)
            await trio.sleep(1)

    @property
    def _reserved_tokens(self) -> int:
        return max(self._settings.context_tokens, self.ask.context_tokens or 0)

    def _workload(self, card: ModelCard) -> Workload:
        context_tokens = min(self._reserved_tokens, context_limit(card))
        return Workload(context_tokens=context_tokens, concurrency=self._settings.concurrency)

    async def _prepare_in_time(self, images: LaidOutImages) -> PreparedSessions:
        seconds = self._settings.request_stall_seconds
        with trio.move_on_after(seconds or math.inf):
            return await self._prepare(images)
        raise DeadlineExceeded(f"the prompt was not tokenised within {seconds:.0f} s", do="try again")

    async def _prepare(self, images: LaidOutImages) -> PreparedSessions:
        ask = self.ask
        sent = tuple(without_billing_lines(ask.messages))
        card = await self._backend.model_card(ask.model_id)
        if not ask.unload:  # `ollama stop` asks for it in this way
            require_language_model(card)
        directory = await self._backend.text_directory(ask.model_id)
        model, own = await configured_text(self._library, directory, self.own_settings, ask.template)
        ask = self.ask = with_defaults(ask, own, self.given, model.usual_sampling)
        self._tell_of_template(model)
        seed = self._random_bits(63) if ask.seed is None else ask.seed
        usable = await self._backend.usable_context(ask.model_id)
        # Without `num_ctx`, the context follows the conversation.
        window = self._reserved_tokens if ask.context_tokens else usable
        budget = prompt_budget(usable, window, ask.max_new_tokens) if ask.truncates else None

        most_tokens = MOST_COUNTED_TOKENS if ask.only_counted else usable - 1
        salt = self.client_key_id if self.stores_cache else None
        dated = await self._with_date(ask, sent) if model.prints_date and ask.messages else ask

        def prompts_of(asked: GenerationInput) -> tuple[Prompt, ...]:
            return tokenised_prompts(asked, model, card.vocab_size, seed, most_tokens, budget, images, salt)

        def tokenise() -> tuple[Tools | None, tuple[Prompt, ...]]:
            room = prompt_budget(usable, usable, ask.max_new_tokens)
            if tools := self.recent_prompts.withdrawn_tools(replace(ask, messages=sent), self.client_key_id):
                # The client has not counted them, so they must leave room for the response.
                with suppress(PromptTooLong):
                    (prompt,) = prompts_of(replace(dated, tools=tools))
                    if not prompt.dropped_messages and len(prompt.token_ids) <= room:
                        return tools, (prompt,)
            return ask.tools, prompts_of(dated)

        # In a thread, because templates and long prompts take tens of milliseconds, which would delay all streams.
        try:
            tools, prompts = await trio.to_thread.run_sync(tokenise, abandon_on_cancel=True)
            ask = self.ask = replace(ask, tools=tools)
            self._prompt_tokens = sum(len(prompt.token_ids) for prompt in prompts)
        except PromptTooLong as error:
            if not ask.only_counted:
                raise self._too_long(error.tokens, usable, card, about=True) from None
            prompts, self._prompt_tokens = (Prompt((0,)),), error.tokens
        self._metrics.prompt_tokens(self._prompt_tokens)
        self.progress.prompt_tokens = self._prompt_tokens
        longest = max(len(prompt.token_ids) for prompt in prompts)
        if longest >= usable and not ask.only_counted:
            raise self._too_long(longest, usable, card)
        exact_output = ask.max_new_tokens if ask.exact_prompt and ask.max_new_tokens else 0
        if exact_output and longest + exact_output > usable:
            raise ContextExceeded(
                "output_tokens",
                f"prompt and completion take {longest + exact_output} tokens, and the context of {ask.model_id} is {usable}",
                expected=f"at most {usable} tokens in total",
                do=f"request fewer tokens{_more_context(card, longest + exact_output - 1)}",
            )
        examples = sum(role != "system" for role, _ in own.messages)  # they go first, and the client has not sent them
        self._dropped_messages = max(0, prompts[0].dropped_messages - examples)
        await self._explain_miss(replace(ask, messages=sent), prompts)
        workload, files = self._workload(card), {image.digest: image for image, _ in images}
        for token_id, _ in ask.sampling.get("logit_bias", ()):
            if token_id >= card.vocab_size:
                raise BadParameter(
                    "logit_bias", f"'logit_bias' names token {token_id}", expected=f"ids below {card.vocab_size}"
                )

        sampling = with_penalty_factor(model.sampling_with(ask.sampling))
        if ask.dry_breakers:
            breakers = partial(model.breaker_bits, ask.dry_breakers)
            sampling["dry_breakers"] = await trio.to_thread.run_sync(breakers, abandon_on_cancel=True)
        stop_token_ids = model.infill_stop_ids if ask.suffix else model.stop_token_ids
        if prompts[0].grammar:  # it forbids all other special tokens, so the model could not end its turn
            stop_token_ids = model.with_special_stops(stop_token_ids, ask.stops)

        def request(prompt: Prompt, answer: int) -> GenerateRequest:
            available = usable - len(prompt.token_ids)
            # With a given seed, a prompt in a list gets the same completion as it would alone.
            answer_seed = seed_for(seed, answer if ask.seed is None else answer % ask.choices)
            return GenerateRequest(
                session_id=self.session_ids[answer],
                model_id=ask.model_id,
                prompt_ids=prompt.token_ids,
                max_new_tokens=min(ask.max_new_tokens or available, available),
                stop_token_ids=() if ask.exact_prompt and ask.exact_prompt.ignores_eos else stop_token_ids,
                sampling=Sampling(seed=answer_seed, **sampling),
                grammar=prompt.grammar,
                workload=workload,
                is_open_ended=not exact_output and (not ask.max_new_tokens or ask.max_new_tokens >= available),
                deadline_seconds=self._settings.request_deadline_seconds,
                shares_caches=ask.exact_prompt is None or ask.exact_prompt.uses_mesh,
                guesses=ask.exact_prompt is None or ask.exact_prompt.guesses,
                client=self.client,
                cache_salt=self.client_key_id,
                outline=prompt.outline,
                stores_cache=self.stores_cache,
                images=prompt.images,
                image_files=tuple({each.digest: files[each.digest] for each in prompt.images}.values()),
            )

        prompt_by_completion = [prompts[answer // ask.choices] for answer in range(ask.answers)]
        requests: list[GenerateRequest] = []
        for answer, prompt in enumerate(prompt_by_completion):
            requests.append(request(prompt, answer))
            if len(requests) % _REQUESTS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
        echoes = tuple(prompt.echo for prompt in prompt_by_completion)
        goes_on = has_next_turn(ask) and ask.tools is dated.tools  # withdrawn tools mean a summary
        turn = NextTurn(dated, model, prompts_of, card.needs_snapshots) if goes_on else None
        return PreparedSessions(model, tuple(requests), echoes, ask.stops, await self._thinking_budget(model), turn)

    def _tell_of_template(self, model: TextSide) -> None:
        """Warn once for each model if its TEMPLATE does not do what this request expects."""
        ask = self.ask
        if not ask.messages or ask.is_raw or ask.only_counted:
            return
        applies = {"chat": True, "tools": ask.tools, "system": any(each["role"] == "system" for each in ask.messages)}
        applies["think"] = "enable_thinking" in ask.template_arguments
        for occasion, note in model.template_notes.items():
            if applies.get(occasion) and (ask.model_id, note) not in self.told:
                self.told.add((ask.model_id, note))
                self.warnings.append(note)
                log.info("%s: %s", ask.model_id, note)

    def _too_long(self, tokens: int, usable: int, card: ModelCard, *, about: bool = False) -> ContextExceeded:
        ask = self.ask
        reports = (each for each in self._backend.interruptions() if each.model_id == ask.model_id)
        names = [node.name for each in reports for node in each.nodes if node.state != "back"]
        away = format_list(names or (each.name for each in self._backend.members() if card.model_id in each.model_ids))
        what = (
            f"the prompt has {'about ' if about else ''}{tokens} tokens, and the context of {card.model_id} is {usable}"
        )
        remedy = _more_context(card, tokens)
        facts: ErrorFacts = {"reason": "context_memory" if remedy else ""}
        if away and remedy:
            what, remedy = f"{what} without {away}", f", or bring {away} back"
            facts = {"reason": "node_away", "node": away}
        do = f"shorten it{' or send fewer images' if card.vision and any(sources_in(ask.messages)) else ''}{remedy}"
        if ask.may_truncate and not ask.truncates and can_drop_turns(ask.messages):
            do += f". To drop the oldest turns instead, {setting_remedy('truncate_chats', 'true')}"
        return ContextExceeded(_prompt_param(ask), what, do=do, prompt_tokens=(tokens, usable - 1), **facts)

    async def _with_date(self, ask: GenerationInput, messages: Sequence[Mapping[str, Any]]) -> GenerationInput:
        stores = self.stores_cache and not ask.only_counted
        start_of = partial(self.dates.start_of, messages, self.client_key_id, stores=stores)
        start = await trio.to_thread.run_sync(start_of, abandon_on_cancel=True)
        return replace(ask, template_arguments={TEMPLATE_TIME: start.isoformat(), **ask.template_arguments})

    async def _explain_miss(self, ask: GenerationInput, prompts: Sequence[Prompt]) -> None:
        ids, dropped = prompts[0].token_ids, prompts[0].dropped_messages
        # The prompts of a batch and of fill-in-the-middle are no turns of a conversation.
        is_turn = len(prompts) == 1 and not (ask.suffix or ask.exact_prompt) and ask.max_new_tokens != 0
        if not is_turn or len(ids) < LEAST_LOST_TOKENS:
            return
        explain = partial(self.recent_prompts.explain, ask, ids, dropped, self.client_key_id, stores=self.stores_cache)
        if explanation := await trio.to_thread.run_sync(explain, abandon_on_cancel=True):
            log.info("%s: %s", ask.model_id, explanation)
            self.warnings.append(explanation)

    async def _thinking_budget(self, model: TextSide) -> ThinkingBudget | None:
        if self.ask.thinking_budget is None:
            return None
        if self.ask.prompts and "thinking_budget" in self.given:
            self.warnings.append(left_out("thinking_budget", "only a chat has reasoning"))
        return await trio.to_thread.run_sync(budget_of, self.ask, model, abandon_on_cancel=True)

    def _generate(self, request: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        if request.emitted_ids:  # a cancellation must find this session too
            self.session_ids += (request.session_id,)
        return self._backend.generate(request)

    async def _run_completion(
        self,
        index: int,
        prepared: PreparedSessions,
        report: trio.MemorySendChannel[GenerationEvent],
        free: trio.Semaphore,
    ) -> None:
        echo = prepared.echoes[index]
        if self.ask.max_new_tokens == 0:
            await report.send(TextPiece(index, TextDelta(echo)))
            await report.send(Ended(index, "length", None))
        else:
            await self._run_session(index, prepared.requests[index], prepared, echo, report)
        free.release()

    async def _run_session(
        self,
        index: int,
        request: GenerateRequest,
        prepared: PreparedSessions,
        echo: str,
        report: trio.MemorySendChannel[GenerationEvent],
    ) -> None:
        tools = self.ask.tools
        answer = TextAnswer(
            prepared.model,
            prepared.stops,
            channels=not (self.ask.prompts or self.ask.exact_prompt),
            prompt_ids=request.prompt_ids,
            tools=tools.definitions if tools and tools.usable else (),
            parallel_calls=tools is None or tools.parallel,
            stop_token_ids=request.stop_token_ids,
            continues=bool(self.ask.prompts) or self.ask.continues_response or prepared.model.has_bare_template,
            streams_calls=self.ask.streams_calls,
            has_grammar=bool(request.grammar),
        )
        self._answers.append(answer)
        check = OutputCheck(self.ask, self.warnings.append)
        started_at = loaded_at = trio.current_time()
        first_token_at: float | None = None
        token_times = list[float]()
        node_ids: tuple[NodeId, ...] = ()
        helpers: tuple[NodeId, ...] = ()
        drafts: DraftCounts | None = None
        with self._metrics.session() as clock:
            async with within_budget(self._generate, request, prepared.thinking_budget, answer) as events:
                while True:
                    event = self.progress.rising(await events.receive())
                    self.progress.note(event)
                    match event:
                        case Generated(node_ids=node_ids, helper_ids=helpers):
                            clock.token()
                            if event.is_from_disk:
                                self._warn_of_disk()
                            first_token_at = first_token_at or trio.current_time()
                            self._completion_tokens += 1
                            if event.drafts:
                                drafts = event.drafts + (drafts or DraftCounts())
                            if index % self.ask.choices == 0:  # further choices have the same prompt
                                self._cached_tokens += event.cached_tokens
                            if self.ask.exact_prompt:
                                token_times.append(trio.current_time())
                            delta = answer.push(event)
                        case Finished(reason, node_ids):
                            delta = answer.finish(is_complete=reason == "stop")
                        case _:
                            if first_token_at is None and event.phase in {"planning", "placing", "loading"}:
                                loaded_at = trio.current_time()
                            await report.send(event)
                            continue
                    # Not earlier: the first text also sends the HTTP status, and an error could not change it then.
                    if echo:
                        await report.send(TextPiece(index, TextDelta(echo)))
                        echo = ""
                    delta, has_broken_call = until_broken_call(delta)
                    if prepared.next_turn:
                        prepared.next_turn.push(event, delta)
                    if delta:
                        await check.push(delta)
                        await report.send(TextPiece(index, delta))
                    if isinstance(event, Finished) or answer.is_over or has_broken_call:
                        reason = _end_of(answer, event, has_broken_call=has_broken_call)
                        break
            await check.finish(answer, reason)
            if reason == "malformed_call":
                log.warning("%s wrote a malformed tool call, which ends its response", request.model_id)
            # After the session has ended, so that its memory is free before the client sends its next request.
            ended_at = trio.current_time()
            times = loaded_at, first_token_at or ended_at, ended_at
            timing = Timing(started_at, tuple(token_times), node_ids, *times, self._names_of(node_ids), drafts, helpers)
            if prepared.next_turn and (prefill := prepared.next_turn.prefill(request, reason, node_ids)):
                self._backend.prefill_when_idle(prefill)
            await report.send(Ended(index, reason, answer.stop, timing))

    def _warn_of_disk(self) -> None:
        if not self._is_from_disk:
            self._is_from_disk = True
            texts = (each.text for each in self._backend.interruptions() if each.model_id == self.ask.model_id)
            self.warnings.append(next(texts, FROM_DISK))

    def _names_of(self, node_ids: tuple[NodeId, ...]) -> tuple[str, ...]:
        cards = self._backend.topology().by_id
        return tuple(cards[node_id].name if node_id in cards else node_id for node_id in node_ids)


class InFlight:
    """The running requests that have this node as their origin, by id, with a limit for their number."""

    def __init__(self, limit: int, recent: RecentRequests | None = None) -> None:
        self.limit = limit
        self._recent = recent or RecentRequests()
        self._by_id: dict[str, Generation] = {}
        """All requests that may have sessions."""

    @property
    def sessions(self) -> int:
        return sum(generation.concurrent_sessions for generation in self._by_id.values())

    def find(self, request_id: str) -> Generation | None:
        return self._by_id.get(request_id)

    @contextmanager
    def hold(self, request_id: str, generation: Generation) -> Generator[None]:
        """Register the request while it runs.

        Raises:
            QueueFull: its sessions would exceed the limit, or the share of its key.
        """
        if self.sessions + generation.concurrent_sessions > self.limit:
            raise QueueFull(
                f"this node has {self.sessions} running sessions and {generation.concurrent_sessions} more were requested",
                expected=f"at most {self.limit} at once",
                do="try again in a moment, or ask another node",
            )
        if key_id := generation.client_key_id:
            own = (each for each in self._by_id.values() if each.client_key_id == key_id)
            held = sum(each.concurrent_sessions for each in own)
            require_share(held, generation.concurrent_sessions, self.limit - self.sessions)
        self._by_id[request_id] = generation
        try:
            with self._recent.follow(generation.progress):
                yield
        finally:
            del self._by_id[request_id]


def _end_of(answer: TextAnswer, last: Generated | Finished, *, has_broken_call: bool) -> AnswerEnd:
    if answer.stop is None and isinstance(last, Finished) and last.reason == "length":
        return "length"
    if has_broken_call:
        return "malformed_call"
    return "tool_calls" if answer.calls else "stop"


def _prompt_param(ask: GenerationInput) -> str:
    return "prompt" if ask.prompts else "messages"


def _more_context(card: ModelCard, tokens: int) -> str:
    """The remedy for a context of more than `tokens`, as a suffix of the hint. Empty if the model does not allow that many."""
    longest = card.max_context_tokens
    return f", or free memory or add a laptop: the model allows {longest} tokens" if longest > tokens else ""


def usual_context(card: ModelCard, settings: Settings) -> int:
    """The context that is reserved at first. It grows with the conversation."""
    return min(settings.context_tokens, context_limit(card))


def session_id_for(request_id: str, answer: int) -> SessionId:
    """The session id of one completion of a request."""
    return SessionId(request_id if answer == 0 else digest_hex(request_id.encode(), answer.to_bytes(4, "big")))


def seed_for(seed: int, answer: int) -> int:
    """The 64-bit seed of one completion of a request. It depends only on `seed` and the completion's index, and is `seed` for the
    first.
    """
    if answer == 0:
        return seed
    return int(digest_hex(seed.to_bytes(8, "big"), answer.to_bytes(4, "big"), length_bytes=8), 16)
