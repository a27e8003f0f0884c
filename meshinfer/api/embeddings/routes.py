"""The endpoints for embeddings and reranking. `ADAPTERS` has one line per route."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from functools import wraps
from itertools import chain

import trio
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshinfer.api.admin.metrics import Metrics
from meshinfer.api.admin.recent_requests import RecentRequests, RequestProgress, client_key, client_name
from meshinfer.api.backend import Backend
from meshinfer.api.embeddings.adapters import Adapter, adapt_embed, adapt_embeddings, adapt_legacy_embed, adapt_rerank
from meshinfer.api.embeddings.job import Embedded, EmbeddingInput, EmbeddingJob, JobResources
from meshinfer.api.embeddings.vectors import check_finite
from meshinfer.api.errors import BadParameter, meshinfer_error_in, warning_headers
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.budget import account_of
from meshinfer.api.http.response import cancel_when_client_leaves
from meshinfer.api.naming.model_lookup import model_to_run
from meshinfer.api.naming.models import facts_in_time
from meshinfer.api.obstacles import BatchObstacles
from meshinfer.api.parameters.priority import priority_of
from meshinfer.api.security.client_keys import client_key_id, needs_owner, require_share, until_removal
from meshinfer.api.spec.endpoints import JSON
from meshinfer.base.errors import DeadlineExceeded, MeshinferError, NoRoom, QueueFull
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.sessions.service import EMBEDDINGS_PER_REQUEST
from meshinfer.text.library import TextLibrary
from meshinfer.wire.record_facts import Tally

ADAPTERS: Mapping[str, Adapter] = {
    "/v1/embeddings": adapt_embeddings,
    "/api/embed": adapt_embed,
    "/api/embeddings": adapt_legacy_embed,
    "/v1/rerank": adapt_rerank,
    "/v2/rerank": adapt_rerank,
}

_CHUNK_BYTES = 2**20
"""Responses above this size are encoded and sent in chunks, because vectors are five times larger as JSON."""
_CLIENT_LEFT = 499
"""The status that nginx uses for a client that disconnected. It appears only in the metrics."""


class EmbeddingsApi:
    """The embedding and reranking endpoints. They have a queue limit of their own, so indexing never causes a 429 for a chat."""

    def __init__(
        self, backend: Backend, settings: Settings, metrics: Metrics, recent: RecentRequests, library: TextLibrary
    ) -> None:
        self._backend, self._settings, self._recent = backend, settings, recent
        self._shared = JobResources(backend, library, metrics)
        self._running = Counter[str]()
        """Number of running requests, by client key id."""

    def routes(self) -> list[Route]:
        return [Route(path, self._endpoint(adapt), methods=["POST"]) for path, adapt in ADAPTERS.items()]

    def _endpoint(self, adapt: Adapter) -> Callable[[Request], Awaitable[Response]]:
        # The endpoint inherits the adapter's docstring and OpenAPI description.
        @wraps(adapt, assigned=("__doc__",))
        async def respond(request: Request) -> Response:
            given = await read_json_object(request, self._settings.api_body_limit_bytes)
            account = account_of(request)
            parsed, write = await account.in_thread(adapt, given, limiter=self._shared.threads)
            if key_id := client_key_id(request):
                if parsed.keep_alive_seconds == 0 and not parsed.inputs:
                    raise needs_owner("unload a model", key_id)
                parsed = replace(parsed, keep_alive_seconds=None)
            priority = getattr(request.state, "priority", None) or priority_of(given, is_guest=bool(key_id))
            parsed = replace(parsed, priority=priority)
            model_id = await self._model_id(parsed, may_store=not key_id)
            progress = RequestProgress(request.state.request_id, model_id, trio.current_time(), client_key_id=key_id)
            progress.route, progress.client = request.url.path, client_name(request.headers.get("user-agent", ""))
            result = await self._run_listed(parsed, progress, request)
            if result is None:
                return Response(status_code=_CLIENT_LEFT)

            def begin() -> tuple[bytes, Iterator[bytes]]:
                check_finite(result)
                chunks = _chunks(write(result, parsed.model or progress.model_id, progress.request_id))
                return next(chunks), chunks

            first, others = await account.in_thread(begin, limiter=self._shared.threads)
            headers = warning_headers(result.warnings)
            if len(first) < _CHUNK_BYTES:
                return Response(first, headers=headers, media_type=JSON)
            # Starlette iterates over the chunks in a thread.
            return StreamingResponse(chain([first], others), headers=headers, media_type=JSON)

        return respond

    async def _model_id(self, request: EmbeddingInput, *, may_store: bool) -> ModelId:
        """Resolve the request's model, by default the mesh's only model for the task.

        The default is for clients written for llama.cpp's single-model server, which omit the model name.
        """
        if request.model:
            return (await model_to_run(self._backend, request.model, may_store=may_store)).model_id
        cards = await facts_in_time(self._backend.model_card, [entry.model_id for entry in self._backend.models()])
        found = [model_id for model_id, card in cards.items() if card.embedder and card.embedder.task == request.task]
        if len(found) != 1:
            raise BadParameter("model", "'model' is missing", do="add it; GET /v1/models lists all models")
        return found[0]

    async def _run_listed(self, parsed: EmbeddingInput, progress: RequestProgress, request: Request) -> Embedded | None:
        """Run the job within the queue limit, and list it in the recent requests. Returns None on a disconnect."""
        key_id, running = progress.client_key_id, self._running.total()
        if running >= (limit := EMBEDDINGS_PER_REQUEST * self._settings.request_queue_limit):
            raise QueueFull(
                f"this node has {running} running requests for embeddings",
                expected=f"at most {limit} at once",
                do="send more inputs in each request, or try again in a moment",
            )
        if key_id:
            require_share(self._running[key_id], 1, limit - running)
        self._running[key_id] += 1
        try:
            with self._recent.follow(progress, lambda: _spent(progress)):
                outcome = await self._run(parsed, progress, request)
                if outcome is not None:
                    progress.end(outcome)
        finally:
            self._running[key_id] -= 1
        if isinstance(outcome, MeshinferError):
            raise outcome
        return outcome

    async def _run(
        self, parsed: EmbeddingInput, progress: RequestProgress, request: Request
    ) -> Embedded | MeshinferError | None:
        job = EmbeddingJob(parsed.with_settings(self._settings), progress, self._shared, account_of(request))
        seconds = self._settings.request_deadline_seconds
        outcome: Embedded | MeshinferError | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_when_client_leaves, request.receive, nursery.cancel_scope)
                with trio.move_on_after(seconds or math.inf) as limit:
                    async with until_removal(self._backend.registry, progress.client_key_id):
                        outcome = await job.run(client_key(request))
                if limit.cancelled_caught:
                    outcome = DeadlineExceeded(f"no complete response after {seconds:.0f} s", do="send fewer inputs")
                nursery.cancel_scope.cancel()
        except (MeshinferError, BaseExceptionGroup) as error:
            if (outcome := meshinfer_error_in(error)) is None:
                raise
            obstacles = BatchObstacles.of(self._backend, ModelId(progress.model_id), parsed.priority)
            # Only a lack of room can be temporary. An input that is too long fails however many laptops are present.
            if obstacles and outcome.code == NoRoom.code:
                return await obstacles.explained(outcome)
        return outcome


def _spent(progress: RequestProgress) -> Tally | None:
    return Tally(1, progress.prompt_tokens) if progress.state == "complete" and progress.prompt_tokens else None


def _chunks(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Group `pieces` into one or more chunks. Every chunk except the last has at least `_CHUNK_BYTES`."""
    chunk = bytearray()
    for piece in pieces:
        chunk += piece
        if len(chunk) >= _CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    yield bytes(chunk)
