"""Embeddings and reranking over HTTP, with the official clients."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import ollama
import openai
import pytest
import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.polling import wait_until
from meshinfer.sessions.service import EMBEDDINGS_PER_REQUEST
from tests.api.api_server import ASK, MODEL, Server, running
from tests.api.embeddings.backend import CAT, CLS, EMBEDDER, MAX_TOKENS, RERANKER, SEP, WORDS, EmbeddingBackend
from tests.tools.backend import Script

LONG = "cat " * 40
FOREIGN = [WORDS.index(each) for each in (":", "##x", ":", "##z", ":", "##q", ":", "##j")]
"""The model's tokenizer never continues a word after a colon."""
RERANK = {"model": RERANKER, "query": "cat", "documents": ["dog", {"text": "cat cat"}, "the"]}


@pytest.fixture
def backend(tmp_path: Path) -> EmbeddingBackend:
    return EmbeddingBackend(tmp_path)


@pytest.fixture
async def server(tmp_path: Path, backend: EmbeddingBackend) -> AsyncIterator[Server]:
    async with running(tmp_path, backend=backend, request_queue_limit=1) as started:
        yield started


async def _post(server: Server, path: str, body: Any) -> Any:
    response = await server.http("POST", path, json=body)
    assert response.status_code == 200, response.text
    return response.json()


async def test_openai_gets_a_vector_for_texts_and_token_ids(server: Server, backend: EmbeddingBackend):
    def ask(client: openai.OpenAI) -> None:
        texts = client.embeddings.create(model=EMBEDDER, input=["cat", "The dog"])  # as base64
        assert [(each.index, each.embedding) for each in texts.data] == [(0, [3, 4, 3, 0.5]), (1, [3, 4, 4, 0.5])]
        assert (texts.model, texts.usage.prompt_tokens, texts.usage.total_tokens) == (EMBEDDER, 7, 7)
        for given in ("cat", [CAT], [[CLS, CAT, SEP]]):
            short = client.embeddings.create(model="embedder", input=given, dimensions=2, encoding_format="float")
            assert [each.embedding for each in short.data] == [[0.6, 0.8]]
            assert backend.embedded[-1].inputs[0].token_ids == (CLS, CAT, SEP)

    await server.openai(ask)


async def test_ollama_truncates_normalises_and_loads(server: Server, backend: EmbeddingBackend):
    def ask() -> None:
        with ollama.Client(server.url) as client:
            result = client.embed(f"{EMBEDDER}:latest", [LONG, ""], keep_alive="1m")
            assert [math.hypot(*each) for each in result.embeddings] == pytest.approx([1, 1])
            assert result.prompt_eval_count == MAX_TOKENS + 2
            assert (result.total_duration or 0) >= (result.load_duration or 0) > 0
            assert client.embed(EMBEDDER, "cat", dimensions=2).embeddings == [[0.6, 0.8]]
            assert client.embeddings(EMBEDDER, "cat").embedding == [3, 4, 3, 0.5]
            assert client.embed(EMBEDDER, "").embeddings == []
            assert client.embed(EMBEDDER, [], keep_alive=0).embeddings == []
            with pytest.raises(ollama.ResponseError, match=r"exceeds the context length.*42 tokens"):
                client.embed(EMBEDDER, LONG, truncate=False)
            assert client.show(EMBEDDER).capabilities == ["embedding"]

    await trio.to_thread.run_sync(ask)
    assert backend.embedded[0].inputs[0].token_ids == (CLS, *[CAT] * (MAX_TOKENS - 2), SEP)
    assert len(backend.embedded) == 4, "an empty input loads the model, unless it is to be unloaded"
    assert backend.keep_alive == {EMBEDDER: 60}


@pytest.mark.parametrize("path", ["/v1/rerank", "/rerank", "/v2/rerank"])
async def test_documents_are_sorted_by_relevance(server: Server, path: str):
    ranked = await _post(server, path, RERANK)
    assert [(each["index"], each["document"]["text"]) for each in ranked["results"]] == [
        (1, "cat cat"), (2, "the"), (0, "dog")
    ]  # fmt: skip
    assert [each["relevance_score"] for each in ranked["results"]] == pytest.approx([0.8808, 0.5, 0.2689], abs=1e-4)
    best = await _post(server, path, {**RERANK, "model": None, "top_n": 1, "return_documents": False})
    assert [sorted(each) for each in best["results"]] == [["index", "relevance_score"]]
    assert (best["model"], best["usage"]["total_tokens"]) == (RERANKER, 16)
    assert (await _post(server, path, {**RERANK, "documents": []}))["results"] == []


async def test_bad_requests_are_refused_before_any_model_loads(server: Server, backend: EmbeddingBackend):
    embed = {"model": EMBEDDER, "input": "cat"}
    for path, body, words in (
        (
            "/v1/embeddings",
            {**embed, "input": ["cat", LONG]},
            "length is 16 tokens. However, your input resulted in 42",
        ),
        ("/v1/embeddings", {**embed, "input": [[5, 90000]]}, "check_embedding_ctx_length=False"),
        ("/v1/embeddings", {**embed, "input": LONG}, "meshinfer config set truncate_embeddings true"),
        ("/v1/embeddings", {**embed, "input": [FOREIGN]}, "not from the tokenizer of fake/embedder"),
        ("/api/embeddings", embed, "Send it in 'prompt'"),
        ("/api/embed", {"model": EMBEDDER, "prompt": "cat"}, "Send it in 'input'"),
        ("/api/embed", {**embed, "images": ["aGk="]}, "takes only text"),
        ("/v1/embeddings", {**embed, "input": []}, "empty list"),
        ("/v1/embeddings", {**embed, "input": ["cat", None]}, "'input.1' is missing"),
        ("/v1/embeddings", {**embed, "input": [[]]}, "'input.0'"),
        ("/v1/embeddings", {**embed, "input": [1, -1]}, "token ids"),
        ("/v1/embeddings", {**embed, "input": [""] * 16_385}, "at most 16384"),
        ("/v1/embeddings", {**embed, "dimensions": 5}, "at most 4"),
        ("/v1/embeddings", {**embed, "dimension": 2}, "perhaps 'dimensions'"),
        ("/v1/embeddings", {**embed, "truncate_prompt_tokens": 2}, "2 fixed tokens"),
        ("/v1/embeddings", {**embed, "model": MODEL}, "does not support embeddings: it only generates text"),
        ("/api/embed", {**embed, "model": RERANKER}, "/v1/rerank"),
        ("/v1/rerank", {**RERANK, "model": EMBEDDER}, "does not support reranking"),
        ("/v1/rerank", {**RERANK, "documents": [{"image": "x"}]}, "an object with a 'text'"),
        ("/v1/chat/completions", {**ASK, "model": EMBEDDER}, "does not support chat: it is an embedding model"),
        ("/api/generate", {"model": RERANKER, "prompt": "cat"}, "it is a reranker"),
    ):
        response = await server.http("POST", path, json=body)
        assert (response.status_code, words in response.text) == (400, True), response.text
        assert isinstance(response.json()["error"], str if path.startswith("/api") else dict)
    assert (await server.http("POST", "/v1/embeddings", json={**embed, "model": "no/such"})).status_code == 404
    assert not backend.embedded
    assert not backend.requests


async def test_doubtful_input_that_is_accepted_gets_a_warning(tmp_path: Path, backend: EmbeddingBackend):
    async with running(tmp_path, backend=backend, truncate_embeddings=True, check_token_ids=False) as server:
        for path, body, words in (
            ("/v1/embeddings", {"input": ["cat", LONG, LONG]}, "'input[1]' and 1 more: truncated to 16 tokens"),
            ("/v1/embeddings", {"input": FOREIGN}, "read as token ids of"),
            ("/v1/embeddings", {"input": "猫と犬"}, "no tokens for much of the text"),
            ("/api/embed", {"input": "cat", "dimensions": 5}, "have only 4"),
            ("/v1/rerank", {**RERANK, "documents": [LONG]}, "truncated"),
        ):
            response = await server.http("POST", path, json={"model": EMBEDDER, **body})
            assert words in response.headers["x-meshinfer-warning"] == response.json()["warnings"][0]
        refused = await server.http("POST", "/api/embed", json={"model": EMBEDDER, "input": LONG, "truncate": False})
        assert refused.status_code == 400


async def test_ids_between_the_special_tokens_are_trusted(server: Server):
    assert "warnings" not in await _post(server, "/v1/embeddings", {"input": [[CLS, *FOREIGN, SEP], "cat"]})


async def test_failures_have_their_status(server: Server, backend: EmbeddingBackend):
    backend.filler = math.nan
    response = await server.http("POST", "/api/embed", json={"model": EMBEDDER, "input": "cat"})
    assert (response.status_code, "not a number" in response.text) == (500, True)
    backend.script = Script(fail=NoRoom("no memory"))
    response = await server.http("POST", "/v1/rerank", json=RERANK)
    assert (response.status_code, response.headers["retry-after"]) == (503, "5")
    assert 'route="/v1/rerank",status="503"' in (await server.http("GET", "/metrics")).text


async def test_a_full_queue_spares_chats_and_a_disconnect_cancels(server: Server, backend: EmbeddingBackend):
    backend.script = Script(load=trio.Event())
    async with trio.open_nursery() as nursery:
        for _ in range(EMBEDDINGS_PER_REQUEST):
            nursery.start_soon(_post, server, "/v1/rerank", RERANK)
        await wait_until(lambda: backend.embedding == EMBEDDINGS_PER_REQUEST, 0.01)
        backend.script = Script()
        assert (await server.http("POST", "/v1/rerank", json=RERANK)).status_code == 429
        await _post(server, "/v1/chat/completions", ASK)
        nursery.cancel_scope.cancel()
    await wait_until(lambda: backend.embedding == 0, 0.01)
    await _post(server, "/v1/rerank", RERANK)


async def test_a_large_response_is_sent_in_pieces(server: Server, backend: EmbeddingBackend):
    backend.dimensions = 1024
    response = await server.http("POST", "/v1/embeddings", json={"input": ["cat", "the cat"] * 300})
    assert response.headers["transfer-encoding"] == "chunked"
    assert [each["embedding"][2] for each in response.json()["data"]] == [3, 4] * 300


async def test_lists_say_what_each_model_does(server: Server):
    models = (await server.http("GET", "/models")).json()["models"]
    assert [each["capabilities"] for each in models] == [["embedding"], ["rerank"], ["completion"]]
    assert (await _post(server, "/tokenize", {"content": "hello"}))["count"] == 1, "it chooses the language model"
