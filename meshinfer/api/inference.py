"""The HTTP endpoints that run a language model. `ADAPTERS` maps each path to the adapter for its protocol."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial, wraps

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from meshinfer.api.admin.bench import adapt_bench
from meshinfer.api.admin.metrics import Metrics
from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.anthropic.request import adapt_count, adapt_messages
from meshinfer.api.attachments import AttachmentReaders
from meshinfer.api.backend import Backend
from meshinfer.api.decisions.generation import DecisionGeneration
from meshinfer.api.decisions.ollama import adapt_system_one
from meshinfer.api.decisions.openai import adapt_decision
from meshinfer.api.decisions.questions import DecisionInput
from meshinfer.api.detached.generation import DetachedGeneration
from meshinfer.api.detached.routes import DetachedApi
from meshinfer.api.detached.worker import DetachedWorker, RequestOrder
from meshinfer.api.dialect import Adapter, GenerationInput
from meshinfer.api.documents import Documents
from meshinfer.api.embeddings.routes import EmbeddingsApi
from meshinfer.api.generation import Generation
from meshinfer.api.http.budget import RequestBudget, account_of
from meshinfer.api.http.response import GenerationResponse
from meshinfer.api.images.parts import attachments_in
from meshinfer.api.images.reader import ImageReader
from meshinfer.api.in_flight import InFlight
from meshinfer.api.naming.model_lookup import import_if_needed, up_to_date
from meshinfer.api.naming.model_names import MeantModel, plain_name
from meshinfer.api.ollama.response import adapt_ollama_chat, adapt_ollama_generate
from meshinfer.api.openai.chat import adapt_chat
from meshinfer.api.openai.completions import adapt_completion
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.api.openai.responses.store import RESPONSES, StoredResponses
from meshinfer.api.preparation import RequestContext
from meshinfer.api.prompting.conversation_dates import ConversationDates
from meshinfer.api.prompting.tokenize import TokenisingApi
from meshinfer.api.received import ReceivedRequest, receive_request
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import NotFound
from meshinfer.base.ids import handle_of, session_id_for
from meshinfer.config import Settings
from meshinfer.prefix_cache.store import cache_directory
from meshinfer.text.library import TextLibrary

# Matches a request id (32 hex digits) or its public hash (16), after an optional prefix such as `chatcmpl-`.
_REQUEST_ID = re.compile(r"(?:[a-z]+[-_])?(?:([0-9a-f]{32})|([0-9a-f]{16}))")


ADAPTERS: Mapping[str, Adapter] = {
    "/v1/chat/completions": adapt_chat,
    "/v1/completions": adapt_completion,
    "/v1/decisions": adapt_decision,
    "/v1/systemone": adapt_system_one,
    "/v1/messages": adapt_messages,
    "/v1/messages/count_tokens": adapt_count,
    "/api/chat": adapt_ollama_chat,
    "/api/generate": adapt_ollama_generate,
    "/bench/completions": adapt_bench,
}
"""The protocol adapter for each path that runs a language model. All paths share one handler."""


class InferenceApi:
    """The endpoints of `ADAPTERS`, detached requests, tokenization, embeddings, and POST /v1/cancel/{id}."""

    def __init__(
        self,
        backend: Backend,
        settings: Settings,
        metrics: Metrics,
        recent: RecentRequests,
        library: TextLibrary,
        budget: RequestBudget,
        documents: Documents,
    ) -> None:
        """Create the endpoints. `recent` records the requests for `GET /events`."""
        self._backend, self._settings, self._metrics = backend, settings, metrics
        self._library = library
        self._in_flight = InFlight(settings.request_queue_limit, recent)
        self._requests = backend.detached
        self._responses = ResponsesApi(StoredResponses(self._requests))
        self._embeddings = EmbeddingsApi(backend, settings, metrics, recent, self._library)
        self._readers = AttachmentReaders(ImageReader(fetches_urls=settings.fetch_image_urls), documents)
        dates = ConversationDates(cache_directory(settings.home) / "dates.json" if settings.disk_cache else None)
        self._shared_context = RequestContext(dates=dates)
        parts = {"backend": backend, "library": self._library, "settings": settings, "metrics": metrics}
        self._worker = DetachedWorker(
            self._responses,
            self._in_flight,
            self._shared_context,
            partial(DetachedGeneration, **parts, readers=self._readers),
            budget,
        )
        self._requests.use(self._worker)
        self._detached = DetachedApi(self._responses.memory, self._worker)

    def routes(self) -> list[Route]:
        adapters = {**ADAPTERS, RESPONSES: self._responses.adapt}
        generating = [Route(path, self._endpoint(path, adapt), methods=["POST"]) for path, adapt in adapters.items()]
        return [
            *generating,
            *self._detached.routes(),
            *self._embeddings.routes(),
            *TokenisingApi(self._backend, self._settings, self._library, self._readers.documents).routes(),
            Route("/v1/cancel/{request_id}", self._cancel, methods=["POST"]),
        ]

    def _endpoint(self, path: str, adapt: Adapter) -> Callable[[Request], Awaitable[ASGIApp]]:
        # The endpoint inherits the adapter's docstring and OpenAPI description.
        @wraps(adapt, assigned=("__doc__",))
        async def respond(request: Request) -> ASGIApp:
            received = await receive_request(request, path, adapt, self._backend, self._settings, self._responses)
            if model := received.model:
                await self._provide(model, received.input, may_store=not client_key_id(request))
                self._backend.registry.last_used[model.model_id] = plain_name(received.name)
            context = received.context(self._shared_context)
            return await self._detach(received, context) if received.input.is_detached else self._run(received, context)

        return respond

    async def _detach(self, received: ReceivedRequest, context: RequestContext) -> ASGIApp:
        """Start a request that is replicated, so that it outlives its connection and this node."""
        asked = received.input
        truncates = asked.truncates or (asked.may_truncate and self._settings.truncate_chats)
        facts = replace(received.facts, model_id=asked.model_id)
        order = RequestOrder(received.path, facts, context.client, received.client, context.own_settings, truncates)
        return await self._detached.start(order, received.body, asked, received.dialect, account_of(received.request))

    def _run(self, received: ReceivedRequest, context: RequestContext) -> ASGIApp:
        """Create the response of a request that ends with its connection."""
        request_id = received.request.state.request_id
        generation = (DecisionGeneration if isinstance(received.input, DecisionInput) else Generation)(
            received.input,
            request_id,
            self._backend,
            self._library,
            self._settings,
            self._metrics,
            self._readers,
            client_key_id=client_key_id(received.request),
            context=context,
        )
        generation.progress.route, generation.progress.client = received.request.url.path, received.client
        return GenerationResponse(
            request_id,
            generation,
            received.dialect,
            self._in_flight,
            self._settings,
            streams_context_error=received.is_from_codex,
            until_stored=self._requests.until_saved,
        )

    async def _provide(self, model: MeantModel, generation_input: GenerationInput, *, may_store: bool) -> None:
        """Import the model from another program's store, such as Ollama's, if the request has to run it.

        A request that only counts tokens needs the model's weights only if it has images, or documents, which may
        contain images.
        """
        if generation_input.only_counted and not any(attachments_in(generation_input.messages)):
            await up_to_date(self._backend, model)
        elif not (generation_input.unload and generation_input.max_new_tokens == 0):
            await import_if_needed(self._backend, model, may_store=may_store)

    async def _cancel(self, request: Request) -> Response:
        """Cancel all choices of a request, by the id of its response, its x-request-id header or its id in /events."""
        named, key_id = request.path_params["request_id"], client_key_id(request)
        request_id, handle = match.groups("") if (match := _REQUEST_ID.fullmatch(named)) else ("", "")
        generation = self._in_flight.find(handle := handle or handle_of(request_id))
        # A caller without a client key is the laptop's owner, and may cancel any request on this node. That includes
        # embedding requests, for which `generation` is None.
        may_stop = not key_id or (generation is not None and generation.client_key_id == key_id)
        copy, cancelled = None, False
        if may_stop and isinstance(generation, DetachedGeneration):
            copy = self._requests.held(generation.progress.request_id, None)
        elif request_id and not generation:
            copy = await self._requests.find(request_id, key_id)
        if copy and not copy.is_ended:
            await self._requests.cancel(copy)
            cancelled = True
        elif may_stop:
            for session_id in generation.session_ids if generation else (session_id_for(handle),):
                cancelled = await self._backend.cancel(session_id) or cancelled
        if not cancelled:
            raise NotFound(
                f"no request {named[:64]!r} is running on this node",
                do="send this to the node that received the request; complete responses cannot be cancelled",
            )
        return JSONResponse({"id": named, "cancelled": True})
