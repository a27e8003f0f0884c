"""The bodies and responses of the routes for embeddings and reranking. Pure; call the adapters in a thread.

| route             | too long an input    | vectors                                               |
|-------------------|----------------------|-------------------------------------------------------|
| `/v1/embeddings`  | 400 by default       | as the model's files say; normalised after `dimensions` |
| `/api/embed`      | truncated by default | normalised                                            |
| `/api/embeddings` | truncated            | as the model's files say                              |
| `/v1/rerank`      | truncated            | a score from 0 to 1                                   |
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, NotRequired, TypedDict

from pydantic import BeforeValidator, Field, WithJsonSchema

from meshinfer.api.embeddings.job import MAX_INPUTS, Embedded, EmbeddingInput
from meshinfer.api.embeddings.vectors import as_base64, object_with_list, sigmoid, vectors_of
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import validated, what_is
from meshinfer.api.ollama.options import effective
from meshinfer.api.ollama.request import parse_keep_alive
from meshinfer.api.parameters.request_fields import (
    Int,
    ModelName,
    TokenLimit,
    Tolerant,
    positive_limit,
    refuse_misplaced,
    refuse_misspelt,
    without_nulls,
)
from meshinfer.api.spec.endpoints import described

Writer = Callable[[Embedded, str, str], Iterator[bytes]]
"""Makes the JSON of a response in pieces, from the result, the model's name and the request's id."""
Adapter = Callable[[Mapping[str, Any]], tuple[EmbeddingInput, Writer]]

_TEXT, _IDS = {"type": "string"}, {"type": "array", "items": {"type": "integer", "minimum": 0}}
_Inputs = Annotated[Any, WithJsonSchema({"anyOf": [_TEXT, _IDS, {"type": "array", "items": {"anyOf": [_TEXT, _IDS]}}]})]
_Texts = Annotated[Any, WithJsonSchema({"anyOf": [_TEXT, {"type": "array", "items": _TEXT}]})]
_DOCUMENT = {"type": "object", "required": ["text"], "properties": {"text": _TEXT}}
_Documents = Annotated[Any, WithJsonSchema({"type": "array", "items": {"anyOf": [_TEXT, _DOCUMENT]}})]
_OptionalModel = Annotated[str, Field(max_length=256)]

_INPUT_FIELDS = ("text", "texts", "content", "messages")
"""Other servers' names for the input field.

These fields are rejected. If they were ignored, Ollama's routes would treat the input as empty and return no vector.
"""

_ROLES: Mapping[str | None, Literal["", "query", "document"]] = {
    "query": "query",
    "search_query": "query",
    "document": "document",
    "search_document": "document",
    "passage": "document",
}


# --- OpenAI ---------------------------------------------------------------------------------------


class EmbeddingsBody(Tolerant):
    model: _OptionalModel = ""
    """The embedding model. Optional if the mesh has exactly one."""
    input: _Inputs
    """A text or the model's token ids, or a list of them."""
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: Annotated[Int, Field(ge=1)] | None = None
    """Truncate each vector to this many dimensions, and normalise it."""
    input_type: Literal["query", "document", "passage", "search_query", "search_document"] | None = None
    """Selects the matching prompt in the model's config_sentence_transformers.json, if there is one."""
    truncate_prompt_tokens: TokenLimit | None = None
    """Truncate inputs to this length instead of rejecting them. -1: to the model's limit."""


class _Embedding(TypedDict):
    object: Literal["embedding"]
    index: int
    embedding: list[float] | str


class _Usage(TypedDict):
    prompt_tokens: int
    total_tokens: int


class Embeddings(TypedDict):
    object: Literal["list"]
    model: str
    data: list[_Embedding]
    usage: _Usage
    warnings: NotRequired[list[str]]


@described(body=EmbeddingsBody, answer=Embeddings)
def adapt_embeddings(given: Mapping[str, Any]) -> tuple[EmbeddingInput, Writer]:
    """Compute an embedding vector for each input."""
    body = _parse(given, EmbeddingsBody)
    inputs = _inputs(body.input)
    if not inputs:
        raise BadParameter("input", "'input' is an empty list", expected="at least one text")

    def write(result: Embedded, model: str, _: str) -> Iterator[bytes]:
        vectors = vectors_of(result, body.dimensions, normalised=body.dimensions is not None)
        encoded = map(as_base64, vectors) if body.encoding_format == "base64" else vectors
        entries = ({"object": "embedding", "index": index, "embedding": each} for index, each in enumerate(encoded))
        fields = {"object": "list", "model": model, "usage": _usage(result)}
        return object_with_list(fields | _warnings(result), "data", entries)

    return EmbeddingInput(
        body.model,
        inputs,
        "input",
        role=_ROLES.get(body.input_type, ""),
        truncates=bool(body.truncate_prompt_tokens),
        max_tokens=positive_limit(body.truncate_prompt_tokens),
        least_dimensions=body.dimensions or 0,
        may_truncate=True,
    ), write


# --- Ollama ---------------------------------------------------------------------------------------


class _Options(Tolerant):
    num_ctx: Annotated[TokenLimit | None, BeforeValidator(lambda value: effective("num_ctx", value))] = None


class _OllamaBody(Tolerant):
    model: ModelName
    keep_alive: Any = None
    """How long the idle model stays loaded: seconds, or a Go duration such as `1h30m`. Negative means for ever."""
    options: _Options = _Options()


class EmbedBody(_OllamaBody):
    input: _Texts = ""
    """The texts to embed. An empty input only loads the model, or unloads it with `keep_alive: 0`."""
    truncate: bool = True
    dimensions: Annotated[Int, Field(ge=0)] = 0


class LegacyEmbedBody(_OllamaBody):
    prompt: str = ""


class OllamaEmbeddings(TypedDict):
    model: str
    embeddings: list[list[float]]
    total_duration: int
    load_duration: int
    prompt_eval_count: int
    warnings: NotRequired[list[str]]


class OllamaEmbedding(TypedDict):
    embedding: list[float]


@described(body=EmbedBody, answer=OllamaEmbeddings)
def adapt_embed(given: Mapping[str, Any]) -> tuple[EmbeddingInput, Writer]:
    """Compute a normalised embedding vector for each input."""
    body = _parse(given, EmbedBody)
    if not body.input:
        refuse_misplaced(given, ("prompt", *_INPUT_FIELDS), "input")

    def write(result: Embedded, model: str, _: str) -> Iterator[bytes]:
        fields = {
            "model": model,
            "total_duration": round(result.seconds * 1e9),
            "load_duration": round(result.load_seconds * 1e9),
            "prompt_eval_count": result.tokens,
            **_warnings(result),
        }
        return object_with_list(fields, "embeddings", vectors_of(result, body.dimensions or None, normalised=True))

    request = _ollama_input(body, () if body.input == "" else _inputs(body.input), "input", body.truncate)
    return replace(request, wanted_dimensions=body.dimensions), write


@described(body=LegacyEmbedBody, answer=OllamaEmbedding)
def adapt_legacy_embed(given: Mapping[str, Any]) -> tuple[EmbeddingInput, Writer]:
    """The vector of one text. `/api/embed` has replaced this route."""
    body = _parse(given, LegacyEmbedBody)
    if not body.prompt:
        refuse_misplaced(given, ("input", *_INPUT_FIELDS), "prompt")

    def write(result: Embedded, *_: str) -> Iterator[bytes]:
        yield to_json({"embedding": next(vectors_of(result), ())})

    return _ollama_input(body, [body.prompt] if body.prompt else (), "prompt", True), write


def _ollama_input(
    body: _OllamaBody, inputs: Sequence[str | Sequence[int]], param: str, truncates: bool
) -> EmbeddingInput:
    return EmbeddingInput(
        body.model,
        inputs,
        param,
        truncates=truncates,
        max_tokens=positive_limit(body.options.num_ctx),
        keep_alive_seconds=parse_keep_alive(body.keep_alive),
    )


# --- Jina, Cohere, vLLM and llama.cpp -------------------------------------------------------------


class RerankBody(Tolerant):
    model: _OptionalModel = ""
    """The reranker. Optional if the mesh has exactly one."""
    query: str
    documents: _Documents
    top_n: TokenLimit | None = None
    """Return only this many of the most relevant documents."""
    return_documents: bool = True
    max_tokens_per_doc: TokenLimit | None = None
    truncate_prompt_tokens: TokenLimit | None = None
    """Token limit for the query and one document together."""
    instruction: Annotated[str, Field(max_length=10_000)] = ""
    """Describes what makes a document relevant. Used by rerankers that take a prompt, such as Qwen3-Reranker."""


class _Document(TypedDict):
    text: str


class _Ranked(TypedDict):
    index: int
    relevance_score: float
    document: NotRequired[_Document]


class Ranking(TypedDict):
    id: str
    object: Literal["list"]
    model: str
    results: list[_Ranked]
    usage: _Usage
    warnings: NotRequired[list[str]]


@described(body=RerankBody, answer=Ranking)
def adapt_rerank(given: Mapping[str, Any]) -> tuple[EmbeddingInput, Writer]:
    """The documents in the order of their relevance to a query."""
    body = _parse(given, RerankBody)
    if not isinstance(body.documents, list):
        raise BadParameter("documents", what_is("documents", body.documents), expected="a list")
    _check_count(body.documents, "documents")
    texts = [_document_text(index, document) for index, document in enumerate(body.documents)]

    def write(result: Embedded, model: str, request_id: str) -> Iterator[bytes]:
        logits = [vector[0] for vector in vectors_of(result)]
        order = sorted(range(len(logits)), key=lambda index: -logits[index])[: positive_limit(body.top_n)]
        entries = (
            {"index": index, "relevance_score": sigmoid(logits[index])}
            | ({"document": {"text": texts[index]}} if body.return_documents else {})
            for index in order
        )
        fields = {"id": f"rerank-{request_id}", "object": "list", "model": model, "usage": _usage(result)}
        return object_with_list(fields | _warnings(result), "results", entries)

    return EmbeddingInput(
        body.model,
        texts,
        "documents",
        query=body.query,
        instruction=body.instruction,
        max_tokens=positive_limit(body.truncate_prompt_tokens),
        document_tokens=positive_limit(body.max_tokens_per_doc),
    ), write


def _document_text(index: int, document: Any) -> str:
    text = document.get("text") if isinstance(document, dict) else document
    if not isinstance(text, str):
        param = f"documents.{index}"
        raise BadParameter(param, what_is(param, document), expected="a text, or an object with a 'text'")
    return text


# --- parts ----------------------------------------------------------------------------------------


def _parse[Body: Tolerant](body: Mapping[str, Any], kind: type[Body]) -> Body:
    given = without_nulls(body)
    for name in filter(given.get, ("image", "images")):
        raise UnsupportedParameter(name, f"'{name}' is not supported: this route takes only text", do="leave it out")
    refuse_misspelt(given, kind.model_fields)
    return validated(kind, given)


def _inputs(given: Any) -> list[str | list[int]]:
    """The field `input` as a list of inputs."""
    if not isinstance(given, str | list):
        raise BadParameter("input", what_is("input", given), expected="a text or a list")
    inputs: list[Any] = [given] if isinstance(given, str) or (given and type(given[0]) is int) else given
    _check_count(inputs, "input")
    for index, each in enumerate(inputs):
        is_ids = isinstance(each, list) and each and all(type(token) is int and token >= 0 for token in each)
        if not (is_ids or isinstance(each, str)):
            param = f"input.{index}" if inputs is given else "input"
            raise BadParameter(param, what_is(param, each), expected="a text, or a list of token ids")
    return inputs


def _check_count(entries: Sequence[Any], param: str) -> None:
    if len(entries) > MAX_INPUTS:
        what = f"'{param}' has {len(entries)} entries"
        raise BadParameter(param, what, expected=f"at most {MAX_INPUTS}", do="divide it into several requests")


def _warnings(result: Embedded) -> dict[str, Any]:
    return {"warnings": result.warnings} if result.warnings else {}


def _usage(result: Embedded) -> _Usage:
    return {"prompt_tokens": result.tokens, "total_tokens": result.tokens}
