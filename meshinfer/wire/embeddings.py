"""Requests for embeddings, and for the scores of a reranker. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.ids import ModelId, SessionId


@dataclass(frozen=True, slots=True)
class EmbedderInput:
    """One tokenized input, with special tokens: a text to embed, or a query and a document to rerank."""

    token_ids: Annotated[tuple[Annotated[int, between(0, 2**31 - 1)], ...], sized(1, 2**20)]
    second_start: Annotated[int, between(0, 2**20)] = 0
    """Index of the first token of the second segment (token type 1), or 0 if there is no second segment."""
    prompt_tokens: Annotated[int, between(0, 2**20)] = 0
    """The length of the instruction prefix, such as `query: `, in tokens. Some models exclude it from pooling."""


@dataclass(frozen=True, slots=True)
class EmbedRequest:
    """A request for an embedding model or a reranker. The API has already checked the inputs' token ids and lengths."""

    session_id: SessionId
    model_id: ModelId
    inputs: tuple[EmbedderInput, ...]
    client: str = ""
    """Identifies the client program, for fair queueing."""
    priority: int = 0
    """The request's priority. A lower number is more urgent."""
    is_guest: bool = False
