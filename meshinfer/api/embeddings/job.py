"""Runs one request for embeddings or relevance scores, independent of protocol and HTTP."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

import trio

from meshinfer.api.admin.metrics import Metrics
from meshinfer.api.admin.recent_requests import RequestProgress
from meshinfer.api.admin.unloading import unload_everywhere
from meshinfer.api.backend import Backend
from meshinfer.api.embeddings.foreign_ids import are_foreign
from meshinfer.api.embeddings.tasks import Task, require_task
from meshinfer.api.errors import BadParameter, ContextExceeded, setting_remedy
from meshinfer.api.http.budget import NO_ACCOUNT, TOKEN_BYTES, RequestAccount
from meshinfer.base.ids import ModelId, handle_of, session_id_for
from meshinfer.base.polling import wait_until
from meshinfer.config import Settings
from meshinfer.planning.model_card import ModelCard
from meshinfer.text.interface import EncodedInput, TextSide
from meshinfer.text.library import TextLibrary
from meshinfer.wire.embeddings import EmbedderInput, EmbedRequest

MAX_INPUTS = 16_384
"""Maximum number of inputs in one request (OpenAI allows 2,048). At 4,096 dimensions, the vectors take 256 MiB."""
MAX_REQUEST_TOKENS = 4_000_000
"""Maximum number of tokens in one request. This many token ids use 150 MB of memory."""
_BATCH_INPUTS, _BATCH_TOKENS = 512, 2**20
"""Maximum inputs and tokens for one tokenizer call. A disconnect or an error takes effect only between calls."""
_LOAD_POLL_SECONDS = 0.05
_THREADS = 4
"""Thread limit shared by all embedding jobs, so that hundreds of small requests cannot starve chats of threads."""

_LANGCHAIN = (
    "with LangChain's OpenAIEmbeddings, which sends ids of OpenAI's tokenizer, set check_embedding_ctx_length=False"
)


@dataclass(frozen=True, slots=True)
class EmbeddingInput:
    """A client's request for embeddings or reranking, independent of its protocol."""

    model: str
    """The model's name as the client wrote it. An empty name selects the mesh's only model for the task."""
    inputs: Sequence[str | Sequence[int]]
    """The texts, token ids or documents to process. With no inputs, the model is only loaded."""
    param: str
    """The name of the request field that holds the inputs, for errors and warnings."""
    query: str | None = None
    """The query against which a reranker scores the inputs. None for an embedding request."""
    instruction: str = ""
    role: Literal["", "query", "document"] = ""
    truncates: bool = True
    max_tokens: int | None = None
    """Token limit for one input. It applies only if it is below the model's own limit."""
    document_tokens: int | None = None
    least_dimensions: int = 0
    keep_alive_seconds: float | None = None
    may_truncate: bool = False
    """Whether `Settings.truncate_embeddings` may switch on truncation for this request."""
    checks_ids: bool = True
    wanted_dimensions: int = 0
    """The requested vector size. A model with fewer dimensions causes a warning rather than an error."""
    priority: int = 0

    def with_settings(self, settings: Settings) -> EmbeddingInput:
        truncates = self.truncates or (self.may_truncate and settings.truncate_embeddings)
        return replace(self, truncates=truncates, checks_ids=settings.check_token_ids)

    @property
    def task(self) -> Task:
        return "embed" if self.query is None else "rerank"


@dataclass(frozen=True, slots=True)
class Embedded:
    """The result of a job."""

    data: bytes
    """The result matrix as little-endian float32, with shape [inputs, dimensions]."""
    dimensions: int
    tokens: int
    seconds: float
    load_seconds: float
    warnings: tuple[str, ...] = ()
    """Warnings about inputs that were truncated or that the model may misinterpret."""


@dataclass(frozen=True, slots=True)
class JobResources:
    """The resources that all embedding jobs of a node share."""

    backend: Backend
    library: TextLibrary
    metrics: Metrics
    threads: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(_THREADS))
    polling: defaultdict[ModelId, trio.Lock] = field(default_factory=lambda: defaultdict(trio.Lock))
    """A lock for each model, so that only one job polls for readiness while the model loads."""


class EmbeddingJob:
    """Runs one client's request for embeddings or reranking."""

    def __init__(
        self,
        request: EmbeddingInput,
        progress: RequestProgress,
        shared: JobResources,
        account: RequestAccount = NO_ACCOUNT,
    ) -> None:
        self._account = account
        self._request, self._progress = request, progress
        self._shared, self._backend = shared, shared.backend
        self._model_id = ModelId(progress.model_id)
        self._loaded_at: float | None = None
        self._flagged = defaultdict[str, list[str]](list)
        """Maps each warning to the names of the inputs that it applies to."""

    async def run(self, client: str) -> Embedded:
        """Run the job. `client` identifies the client for fair queueing.

        Failures raise a MeshinferError, possibly inside an exception group.
        """
        request, started = self._request, self._progress.started
        card = await self._backend.model_card(self._model_id)
        dimensions = require_task(card, request.task).dimensions
        if request.least_dimensions > dimensions:
            what = f"'dimensions' is {request.least_dimensions}, and the vectors of {card.model_id} have {dimensions}"
            raise BadParameter("dimensions", what, expected=f"at most {dimensions}")
        if request.wanted_dimensions > dimensions:
            self._flagged[f"the vectors have only {dimensions}"].append("dimensions")
        data = b""
        if request.inputs:
            await self._account.reserve(self._most_bytes(card, dimensions))
            data = await self._embed(await self._tokenised(card), client)
        elif request.keep_alive_seconds == 0:
            await unload_everywhere(self._backend, self._model_id)
        elif request.task == "embed":
            await self._embed((EmbedderInput((0,)),), client)  # any input loads the model
        if request.keep_alive_seconds is not None and (request.inputs or request.keep_alive_seconds):
            await self._backend.keep_loaded(self._model_id, request.keep_alive_seconds)
        now = trio.current_time()
        warnings = tuple(
            f"'{first}'{f' and {len(others)} more' if others else ''}: {what}"
            for what, (first, *others) in self._flagged.items()
        )
        return Embedded(
            data, dimensions, self._progress.prompt_tokens, now - started, (self._loaded_at or now) - started, warnings
        )

    def _most_bytes(self, card: ModelCard, dimensions: int) -> int:
        """Estimate the memory of the token ids and the vectors. A reranker's query recurs in every input."""
        request, limit = self._request, card.max_context_tokens
        tokens = sum(min(len(each) + len(request.query or ""), limit) for each in request.inputs)
        return min(tokens, MAX_REQUEST_TOKENS) * TOKEN_BYTES + 4 * dimensions * len(request.inputs)

    async def _tokenised(self, card: ModelCard) -> tuple[EmbedderInput, ...]:
        request, progress = self._request, self._progress
        model = await self._shared.library.get(await self._backend.text_directory(self._model_id))
        limit = min(card.max_context_tokens, request.max_tokens or card.max_context_tokens)
        count = max(1, min(_BATCH_INPUTS, _BATCH_TOKENS // limit))
        inputs: list[EmbedderInput] = []
        for start in range(0, len(request.inputs), count):
            encode = partial(
                _encode,
                request,
                range(start, min(start + count, len(request.inputs))),
                model,
                card,
                limit,
                self._flagged,
            )
            batch = await self._account.in_thread(encode, abandon_on_cancel=True, limiter=self._shared.threads)
            inputs += batch
            progress.prompt_tokens += sum(len(each.token_ids) for each in batch)
            if progress.prompt_tokens > MAX_REQUEST_TOKENS:
                what = f"'{request.param}' has more than {MAX_REQUEST_TOKENS} tokens in total"
                raise BadParameter(request.param, what, do="divide it into several requests")
        return tuple(inputs)

    async def _embed(self, inputs: tuple[EmbedderInput, ...], client: str) -> bytes:
        session_id, is_guest = session_id_for(handle_of(self._progress.request_id)), bool(self._progress.client_key_id)
        batch = EmbedRequest(session_id, self._model_id, inputs, client, self._request.priority, is_guest)
        data = b""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_loading)
            data = await self._backend.embed(batch)
            nursery.cancel_scope.cancel()
        self._shared.metrics.prompt_tokens(self._progress.prompt_tokens)
        return data

    async def _watch_loading(self) -> None:
        def is_ready() -> bool:
            instances = self._backend.instances()
            return any(each.placement.model_id == self._model_id and each.state == "ready" for each in instances)

        self._progress.phase = "loading"
        if not is_ready():
            async with self._shared.polling[self._model_id]:
                await wait_until(is_ready, _LOAD_POLL_SECONDS)
        self._progress.phase, self._loaded_at = "embedding", trio.current_time()


def _encode(
    request: EmbeddingInput,
    indices: range,
    model: TextSide,
    card: ModelCard,
    limit: int,
    flagged: defaultdict[str, list[str]],
) -> list[EmbedderInput]:
    """Tokenize and validate the inputs at `indices`, and record warnings in `flagged`. Call this in a thread."""
    given = request.inputs[indices.start : indices.stop]
    encoded: Sequence[EncodedInput]
    if request.query is None:
        _check_ids(request, [each for each in given if not isinstance(each, str)], model, card)
        encoded = model.encode_inputs(given, limit, request.role)
    else:
        encoded = model.encode_pairs(
            request.query, [*map(str, given)], limit, request.instruction, request.document_tokens
        )
    unknown = [model.special_ids[name] for name in ("[UNK]", "<unk>") if name in model.special_ids]
    for index, each, (ids, _, tokens, _) in zip(indices, given, encoded, strict=True):
        name = f"{request.param}[{index}]" if len(request.inputs) > 1 else request.param
        if not ids:
            raise BadParameter(request.param, f"'{name}' is empty", expected="a text")
        if tokens > limit and not request.truncates:
            # The message matches Ollama's wording.
            what = f"the input length exceeds the context length: '{name}' has {tokens} tokens"
            do = f"divide '{name}' into shorter texts"
            if request.may_truncate:
                do += f". To truncate such texts instead, {setting_remedy('truncate_embeddings', 'true')}"
            raise ContextExceeded(
                request.param,
                what,
                expected=f"at most {limit}",
                do=do,
                prompt_tokens=(tokens, limit - 1),
                reason="input_length",
            )
        if tokens > limit:
            flagged[f"truncated to {limit} tokens"].append(name)
        if 3 * sum(map(ids.count, unknown)) >= len(ids):
            flagged[f"{card.model_id} has no tokens for much of the text"].append(name)
        if not isinstance(each, str) and not model.special_name(each[-1]):
            flagged[f"read as token ids of {card.model_id}; {_LANGCHAIN}"].append(name)
    return [EmbedderInput(ids, second_start, prompt_tokens) for ids, second_start, _, prompt_tokens in encoded]


def _check_ids(request: EmbeddingInput, inputs: Sequence[Sequence[int]], model: TextSide, card: ModelCard) -> None:
    """Raises BadParameter for ids of another tokenizer."""
    if (highest := max(map(max, inputs), default=0)) >= card.vocab_size:
        what = f"'{request.param}' has token {highest}, and {card.model_id} has {card.vocab_size} tokens"
        raise BadParameter(request.param, what, do=f"send texts; {_LANGCHAIN}")
    # Skip inputs that begin and end with special tokens: only a client that uses the model's tokenizer sends those.
    bare = [ids for ids in inputs if not (model.special_name(ids[0]) and model.special_name(ids[-1]))]
    if request.checks_ids and bare and are_foreign(bare, model):
        raise BadParameter(
            request.param,
            f"the token ids in '{request.param}' are not from the tokenizer of {card.model_id}",
            do=f"send texts; {_LANGCHAIN}. If the ids are right, {setting_remedy('check_token_ids', 'false')}",
        )
