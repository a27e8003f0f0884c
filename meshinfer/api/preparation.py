"""Turns an API request (`GenerationInput`) into one engine request for each completion: prompt, sampling and limits.

`Preparation.of` looks up the model and applies the defaults. The steps follow in the order of its methods: `tokenise`,
`check`, `explain_cache_miss`, `sessions`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

import trio

from meshinfer.api.backend import Backend
from meshinfer.api.dialect import GenerationInput
from meshinfer.api.embeddings.tasks import require_language_model
from meshinfer.api.errors import BadParameter, ContextExceeded, setting_remedy
from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount
from meshinfer.api.images.parts import sources_in
from meshinfer.api.parameters.model_defaults import configured_text, session_sampling, visible_settings, with_defaults
from meshinfer.api.parameters.thinking_budget import ThinkingBudget, budget_of
from meshinfer.api.prompting.billing_line import without_billing_lines
from meshinfer.api.prompting.cache_misses import LEAST_LOST_TOKENS, RecentPrompts
from meshinfer.api.prompting.conversation_dates import ConversationDates
from meshinfer.api.prompting.next_turn import NextTurn, has_next_turn
from meshinfer.api.prompting.prompts import LaidOutImages, Prompt, tokenised_prompts
from meshinfer.api.prompting.truncation import Truncation, dropping_order, earlier_documents, prompt_budget
from meshinfer.base.errors import BadInput, ErrorFacts
from meshinfer.base.ids import SessionId, digest_hex
from meshinfer.base.units import format_list
from meshinfer.config import Settings
from meshinfer.models.sampling import NOT_WITH_TOOLS, recommended_sampling
from meshinfer.planning.capacity.pool_sizes import context_limit
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.blocks import chat_salt, tenant_salt
from meshinfer.text.interface import TEMPLATE_TIME, TextSide
from meshinfer.text.library import TextLibrary
from meshinfer.text.tokens.encoding import PromptTooLong
from meshinfer.wire.model_records import ModelSettings
from meshinfer.wire.records import BATCH_PRIORITY, Sampling
from meshinfer.wire.requests import GenerateRequest

log = logging.getLogger(__name__)

MOST_COUNTED_TOKENS = 500_000
"""Prompt length up to which a token count request is exact. Much longer prompts are estimated.

An exact count holds the GIL while it copies the tokens: 80 ms for 8 MB of text.
"""
_SESSIONS_PER_TURN = 128
"""Number of sessions to prepare before yielding to the event loop. This many take 2 to 5 ms."""


@dataclass(frozen=True, slots=True)
class RequestContext:
    """What a request needs besides its body: its client, its model's settings, and state shared with other requests."""

    client: str = ""
    """Identifies the client program, for fair queueing."""
    stores_cache: bool = True
    """Whether the request's KV cache may be stored on disk."""
    own_settings: ModelSettings = field(default_factory=ModelSettings)
    """The settings of the user-defined model that the request names, if any."""
    given: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The parameters that the client set explicitly, which override the model's defaults (`model_defaults`)."""
    priority: int = field(default=0, kw_only=True)
    tenant: str = field(default="", kw_only=True)
    """Separates the request from others of its key in every cache (`request_fields.tenant_of`)."""
    account: RequestAccount = field(default=NO_ACCOUNT, kw_only=True)
    # The following fields are shared by all requests of an agent.
    dates: ConversationDates = field(default_factory=ConversationDates)
    chat_dates: ConversationDates = field(default_factory=ConversationDates)
    """The start dates of chats with a `cache_id`. They stay in memory, so that a deleted chat leaves none on disk."""
    recent_prompts: RecentPrompts = field(default_factory=RecentPrompts)
    told: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    """The template warnings that were already sent, as (model id, warning) pairs."""


@dataclass(frozen=True, slots=True)
class TokenisedInput:
    """A request's tokenised prompts, with the versions of the request that they were rendered from."""

    request: GenerationInput
    """The request from which the prompts were rendered. It may include the previous turn's tools, for a cache hit."""
    dated: GenerationInput
    """The request with only the tools that the client sent, and with the conversation's start date for the template."""
    prompts: tuple[Prompt, ...]
    token_count: int


@dataclass(frozen=True, slots=True)
class PreparedSessions:
    """The sessions that will generate an API request's completions, and what is needed to parse their output."""

    model: TextSide
    requests: tuple[GenerateRequest, ...]
    """One session request for each completion."""
    echoes: tuple[str, ...]
    """The text to echo at the start of each completion, usually empty."""
    stops: tuple[str, ...]
    thinking_budget: ThinkingBudget | None = None
    next_turn: NextTurn | None = None


@dataclass(frozen=True, slots=True)
class Preparation:
    """Renders, tokenises and checks one API request, with its model's defaults applied, and builds its sessions."""

    backend: Backend
    settings: Settings
    context: RequestContext
    client_key_id: str
    """The id of the caller's client key, which also salts the prefix cache. Empty for the owner."""
    request: GenerationInput
    sent_messages: tuple[Mapping[str, Any], ...]
    """The messages that the client sent, without the system prompt and examples from the model's settings."""
    example_count: int
    images: LaidOutImages
    card: ModelCard
    model: TextSide
    seed: int
    usable_tokens: int
    whole_tokens: int
    """The longest context, in tokens, that would fit if the currently absent laptops (`absent_names`) returned."""
    absent_names: str
    chosen: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The parameters that the request or the Modelfile sets explicitly, and not the model's recommended defaults."""
    withheld: Literal["", "included", "left out"] = ""
    """Whether the prompt includes the model's messages, if it has any that the caller may not read."""

    @classmethod
    async def of(
        cls,
        request: GenerationInput,
        images: LaidOutImages,
        context: RequestContext,
        *,
        client_key_id: str,
        backend: Backend,
        library: TextLibrary,
        settings: Settings,
        random_bits: Callable[[int], int],
    ) -> Preparation:
        """Load the model's card and tokenizer."""
        card = await backend.model_card(request.model_id)
        if not request.unload:  # `ollama stop` sends an unload request, which must also work for an embedder
            require_language_model(card)
        directory = await backend.text_directory(request.model_id)
        model, own = await configured_text(library, directory, context.own_settings, request.template)
        # With tools, drop the presence and frequency penalties that came with an Ollama model, because they are tuned
        # for chat, not code. A penalty that the user saved in a model still applies.
        if request.tools:
            unwanted = {*NOT_WITH_TOOLS} - {*context.own_settings.parameters}
            own = replace(
                own, parameters={name: value for name, value in own.parameters.items() if name not in unwanted}
            )
        withheld, visible = "", visible_settings(own)
        if visible.messages != own.messages and request.messages and not request.is_raw:
            # A caller's template can spell out the messages through its errors, or through the number of tokens.
            is_readable = request.shows_prompt or request.echo or request.template
            withheld, own = ("left out", visible) if is_readable else ("included", own)
        completed = with_defaults(
            request, own, context.given, recommended_sampling(request.model_id, model.usual_sampling)
        )
        usable_tokens = await backend.usable_context(request.model_id)
        whole_tokens, absent_names = await backend.context_with_absent(request.model_id)
        return cls(
            backend,
            settings,
            context,
            client_key_id,
            completed,
            sent_messages=tuple(without_billing_lines(request.messages)),
            example_count=sum(role != "system" for role, _ in own.messages),
            images=images,
            card=card,
            model=model,
            seed=random_bits(63) if completed.seed is None else completed.seed,
            usable_tokens=usable_tokens,
            whole_tokens=max(usable_tokens, whole_tokens),
            absent_names=format_list(absent_names),
            chosen={**own.options, **context.given},
            withheld=withheld,
        )

    @property
    def _salt(self) -> str:
        return tenant_salt(self.client_key_id, self.context.tenant)

    def template_warnings(self) -> list[str]:
        """Return warnings about request features that the model's Ollama TEMPLATE does not handle as expected.

        Each warning is returned only once per model.
        """
        request, warned = self.request, self.context.told
        if not request.messages or request.is_raw or request.only_counted:
            return []
        applies = {
            "chat": True,
            "tools": request.tools,
            "system": any(each["role"] == "system" for each in request.messages),
            "think": "enable_thinking" in request.template_arguments,
        }
        notes = (note for occasion, note in self.model.template_notes.items() if applies.get(occasion))
        new = [note for note in notes if (request.model_id, note) not in warned]
        for note in new:
            warned.add((request.model_id, note))
            log.info("%s: %s", request.model_id, note)
        return new

    async def tokenise(self) -> TokenisedInput:
        """Render and tokenise the request's prompts. Raises ContextExceeded if a prompt is far too long."""
        # Tokenise in a thread, because templates and long prompts take tens of milliseconds, which would delay all
        # streams.
        try:
            return await self.context.account.in_thread(self._tokenise, abandon_on_cancel=True)
        except PromptTooLong as error:
            if not self.request.only_counted:
                raise self._too_long(error.tokens, is_estimate=True) from None
            return TokenisedInput(self.request, self.request, (Prompt((0,)),), error.tokens)

    def _tokenise(self) -> TokenisedInput:
        request, dated, salt = self.request, self._dated(), self._salt
        # If the client has omitted the previous turn's tools, restore them so that the prefix cache still hits. Do so
        # only if the prompt then leaves enough context for the response.
        if tools := self.context.recent_prompts.withdrawn_tools(replace(request, messages=self.sent_messages), salt):
            room = prompt_budget(self.usable_tokens, self.usable_tokens, request.max_new_tokens)
            with suppress(PromptTooLong):
                (prompt,) = self._prompts(replace(dated, tools=tools))
                if not prompt.dropped_messages and len(prompt.token_ids) <= room:
                    return TokenisedInput(replace(request, tools=tools), dated, (prompt,), len(prompt.token_ids))
        prompts = self._prompts(dated)
        return TokenisedInput(request, dated, prompts, sum(len(prompt.token_ids) for prompt in prompts))

    def _dated(self) -> GenerationInput:
        request, context = self.request, self.context
        if not (self.model.prints_date and request.messages):
            return request
        # A batch may run on another laptop than its sender's, whose disk must not get digests of its rows.
        stores = context.stores_cache and not request.only_counted and context.priority != BATCH_PRIORITY
        start = (context.chat_dates if request.cache_id else context.dates).start_of(
            self.sent_messages, self._salt, stores=stores
        )
        return replace(request, template_arguments={TEMPLATE_TIME: start.isoformat(), **request.template_arguments})

    def _prompts(self, turn: GenerationInput) -> tuple[Prompt, ...]:
        """Tokenise `turn`, which is this request or its predicted next turn, under this request's length limits."""
        request, truncation, context = self.request, None, self.usable_tokens
        if request.truncates:
            # Truncate to the context that would fit with the absent laptops, so that losing a laptop never drops chat
            # turns. If the prompt does not fit now, `check` raises an error that names those laptops.
            context = self.whole_tokens
            # Without `num_ctx`, the conversation may grow to the whole context.
            window = min(_reserved_tokens(request, self.settings), context) if request.context_tokens else context
            budget = prompt_budget(context, window, request.max_new_tokens)
            truncation = Truncation(budget, window - 1, request.keeps_documents)
        most_tokens = MOST_COUNTED_TOKENS if request.only_counted else context - 1
        salt = self._salt if self.context.stores_cache else None
        vocab_size = self.card.vocab_size

        def render(it: GenerationInput) -> tuple[Prompt, ...]:
            return tokenised_prompts(it, self.model, vocab_size, self.seed, most_tokens, truncation, self.images, salt)

        try:
            return render(turn)
        except BadInput as error:
            if self.withheld != "included" or isinstance(error, PromptTooLong):
                raise
        # A template's error can quote any message, so report only one that the caller's messages cause by themselves.
        render(replace(turn, messages=self.sent_messages))
        raise BadInput(
            "the model's chat template refuses this conversation after the messages that the model was saved with",
            do="begin with a user's message, or ask the model's owner",
        )

    def dropped_examples(self, prompt: Prompt) -> int:
        """How many of the messages that truncation dropped are examples from the Modelfile, not the client's own."""
        if not (self.example_count and prompt.dropped_messages):
            return 0
        messages = self.request.messages
        dropped = dropping_order(messages, keeps_documents=self.request.keeps_documents)[: prompt.dropped_messages]
        spoken = [index for index, each in enumerate(messages) if each["role"] not in ("system", "developer")]
        return len({*dropped} & {*spoken[: self.example_count]})

    def check(self, prompts: Sequence[Prompt]) -> None:
        """Raises BadParameter if the request exceeds the model's context or vocabulary."""
        request, card, usable = self.request, self.card, self.usable_tokens
        longest = max(len(prompt.token_ids) for prompt in prompts)
        if longest >= usable and not request.only_counted:
            raise self._too_long(longest)
        if _has_exact_length(request) and (total := longest + (request.max_new_tokens or 0)) > usable:
            raise ContextExceeded(
                "output_tokens",
                f"prompt and completion take {total} tokens, and the context of {request.model_id} is {usable}",
                expected=f"at most {usable} tokens in total",
                do=f"request fewer tokens{_more_context(card, total - 1)}",
            )
        for token_id, _ in request.sampling.get("logit_bias", ()):
            if token_id >= card.vocab_size:
                raise BadParameter(
                    "logit_bias", f"'logit_bias' names token {token_id}", expected=f"ids below {card.vocab_size}"
                )

    def _too_long(self, tokens: int, *, is_estimate: bool = False) -> ContextExceeded:
        request, card, usable = self.request, self.card, self.usable_tokens
        what = f"the prompt has {'about ' * is_estimate}{tokens} tokens, and the context of {card.model_id} is {usable}"
        do = f"shorten it{' or send fewer images' if card.vision and any(sources_in(request.messages)) else ''}"
        remedy = _more_context(card, tokens)
        facts: ErrorFacts = {"reason": "context_memory" if remedy else ""}
        if tokens < self.whole_tokens:
            away = self.absent_names
            what, remedy = f"{what} without {away}", f", or bring {away} back"
            facts = {"reason": "node_away", "node": away}
        elif request.keeps_documents and earlier_documents(request.messages):
            what, do = f"with this chat's earlier documents, {what}", "start a new chat"
            facts = {"reason": "documents"}
        do += remedy
        if request.may_truncate and not request.truncates and dropping_order(request.messages, keeps_documents=False):
            do += f". To drop the oldest turns instead, {setting_remedy('truncate_chats', 'true')}"
        return ContextExceeded(prompt_param(request), what, do=do, prompt_tokens=(tokens, usable - 1), **facts)

    async def explain_cache_miss(self, tokenised: TokenisedInput) -> list[str]:
        """Return a warning if the prompt misses the prefix cache although it nearly matches a recent prompt."""
        request, context = replace(tokenised.request, messages=self.sent_messages), self.context
        first, *others = tokenised.prompts
        # Explain cache misses only for a single ordinary prompt, not for lists of prompts, fill-in-the-middle or
        # benchmarks.
        is_turn = not (others or request.suffix or request.exact_prompt) and request.max_new_tokens != 0
        if not is_turn or len(first.token_ids) < LEAST_LOST_TOKENS:
            return []
        explain = partial(context.recent_prompts.explain, stores=context.stores_cache)
        explanation = await context.account.in_thread(
            explain, request, first.token_ids, first.dropped_messages, self._salt, abandon_on_cancel=True
        )
        if explanation:
            log.info("%s: %s", request.model_id, explanation)
        return [explanation] if explanation else []

    async def sessions(self, tokenised: TokenisedInput, session_ids: Sequence[SessionId]) -> PreparedSessions:
        """Build the `GenerateRequest` of each requested completion, with its own seed and its prompt."""
        request, model = tokenised.request, self.model
        sampling = session_sampling(request, model, tokenised.prompts[0].token_ids, self.chosen)
        if request.dry_breakers:
            breakers = partial(model.breaker_bits, request.dry_breakers)
            sampling["dry_breakers"] = await self.context.account.in_thread(breakers, abandon_on_cancel=True)
        prompts = [tokenised.prompts[index // request.choices] for index in range(request.answers)]
        stop_token_ids, sessions = self._stop_token_ids(prompts[0]), list[GenerateRequest]()
        for index, prompt in enumerate(prompts):
            # With a given seed, a prompt in a list gets the same completion as it would alone.
            seed = seed_for(self.seed, index if request.seed is None else index % request.choices)
            sessions.append(self.session(session_ids[index], prompt, Sampling(seed=seed, **sampling), stop_token_ids))
            if len(sessions) % _SESSIONS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
        budget = next_turn = None
        if request.thinking_budget is not None:
            budget = await trio.to_thread.run_sync(budget_of, request, model, abandon_on_cancel=True)
        # Do not prefill the predicted next turn if the previous turn's tools were added back. A client that omits its
        # tools is asking for a summary, so no next turn follows.
        if has_next_turn(request) and request.tools is tokenised.dated.tools:
            next_turn = NextTurn(tokenised.dated, model, self._prompts, self.card.needs_snapshots)
        echoes = tuple(prompt.echo for prompt in prompts)
        return PreparedSessions(model, tuple(sessions), echoes, request.stops, budget, next_turn)

    def _stop_token_ids(self, prompt: Prompt) -> tuple[int, ...]:
        request, model = self.request, self.model
        if request.exact_prompt and request.exact_prompt.ignores_eos:
            return ()
        token_ids = model.infill_stop_ids if request.suffix else model.stop_token_ids
        # With a grammar, turn stop strings that are special tokens into stop tokens. The grammar would otherwise
        # prevent the model from generating them.
        return model.with_special_stops(token_ids, request.stops) if prompt.grammar else token_ids

    def session(
        self, session_id: SessionId, prompt: Prompt, sampling: Sampling, stop_token_ids: tuple[int, ...]
    ) -> GenerateRequest:
        """Build the `GenerateRequest` that generates one completion of `prompt`, with this request's limits."""
        request, available = self.request, self.usable_tokens - len(prompt.token_ids)
        max_new_tokens = min(request.max_new_tokens or available, available)
        files = {image.digest: image for image, _ in self.images}
        return GenerateRequest(
            session_id=session_id,
            model_id=request.model_id,
            prompt_ids=prompt.token_ids,
            max_new_tokens=max_new_tokens,
            stop_token_ids=stop_token_ids,
            sampling=sampling,
            grammar=prompt.grammar,
            workload=workload_of(request, self.card, self.settings),
            is_open_ended=max_new_tokens == available and not _has_exact_length(request),
            deadline_seconds=self.settings.request_deadline_seconds,
            shares_caches=request.exact_prompt is None or request.exact_prompt.uses_mesh,
            guesses=request.exact_prompt is None or request.exact_prompt.guesses,
            client=self.context.client,
            priority=self.context.priority,
            cache_salt=chat_salt(self._salt, request.cache_id),
            outline=prompt.outline,
            stores_cache=self.context.stores_cache,
            images=prompt.images,
            image_files=tuple({each.digest: files[each.digest] for each in prompt.images}.values()),
        )


def workload_of(request: GenerationInput, card: ModelCard, settings: Settings) -> Workload:
    """Return the context and concurrency that an instance initially reserves for this request."""
    context_tokens = min(_reserved_tokens(request, settings), context_limit(card))
    return Workload(context_tokens=context_tokens, concurrency=settings.concurrency)


def _reserved_tokens(request: GenerationInput, settings: Settings) -> int:
    return max(settings.context_tokens, request.context_tokens or 0)


def _has_exact_length(request: GenerationInput) -> bool:
    """Whether `request` is a benchmark with a fixed output length, which must not be shortened to fit the context."""
    return bool(request.exact_prompt and request.max_new_tokens)


def prompt_param(request: GenerationInput) -> str:
    """Return the name of the request field that holds the prompt, for error messages."""
    return "prompt" if request.prompts else "messages"


def _more_context(card: ModelCard, tokens: int) -> str:
    """Return the advice on obtaining a context longer than `tokens`, to append to an error's remedy.

    The result is empty if the model's own context limit is too small.
    """
    longest = card.max_context_tokens
    return f", or free memory or add a laptop: the model allows {longest} tokens" if longest > tokens else ""


def seed_for(seed: int, answer: int) -> int:
    """Derive the 64-bit seed of completion number `answer` from the request's seed.

    The first completion uses `seed` unchanged.
    """
    if answer == 0:
        return seed
    return int(digest_hex(seed.to_bytes(8, "big"), answer.to_bytes(4, "big"), length_bytes=8), 16)
