"""Text and options as clients really send them, in each protocol: surrogates, samplers, suffixes and tokenising."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.parameters.sampling_options import SamplingOptions
from meshinfer.wire.records import Sampling
from tests.api.api_server import ASK, MODEL, running
from tests.tools.backend import MODEL_ID, FakeBackend, Script
from tests.tools.text import tiny_tokenizer

ROUTES: dict[str, dict[str, Any]] = {
    "/v1/chat/completions": ASK,
    "/v1/completions": {"model": MODEL, "prompt": "hello"},
    "/v1/responses": {"model": MODEL, "input": "hello"},
    "/v1/messages": ASK,
    "/api/chat": ASK,
    "/api/generate": {"model": MODEL, "prompt": "hello"},
}
SAME_NAMES: dict[str, Any] = {
    "temperature": 0.5, "top_p": 0.7, "top_k": 3, "min_p": 0.1, "typical_p": 0.9, "top_n_sigma": 2, "seed": 7,
    "presence_penalty": 0.1, "frequency_penalty": 0.2, "repetition_penalty": 1.1, "dry_multiplier": 0.8, "dry_base": 2,
    "dry_allowed_length": 3, "xtc_probability": 0.5, "xtc_threshold": 0.2, "min_tokens": 4,
}  # fmt: skip
OTHERS = {"repeat_last_n": 64, "dry_penalty_last_n": 99, "dry_sequence_breakers": ["ll"], "logit_bias": {"5": 1}}


def with_options(path: str, options: dict[str, Any]) -> dict[str, Any]:
    return {**ROUTES[path], **({"options": options} if path.startswith("/api") else options)}


def test_every_option_is_tried():
    """`test_thinking_budget.py` tries the budget, which no sampler gets."""
    assert {*SAME_NAMES, *OTHERS, "ignore_eos", "thinking_budget"} == set(SamplingOptions.model_fields)


async def test_every_protocol_honours_a_sampling_option_or_refuses_it_by_name(tmp_path: Path):
    breakers = sum(1 << tiny_tokenizer().get_vocab()[piece] for piece in ("ll", "hell", "hello")).to_bytes(34, "little")
    expected = Sampling(**SAME_NAMES, penalty_last_n=64, dry_last_n=99, dry_breakers=breakers, logit_bias=((5, 1),))
    async with running(tmp_path) as server:
        for path in ROUTES:
            neutral = {"mirostat": 0, "mirostat_tau": 5, "tfs_z": 1, "n": 1}
            await server.http("POST", path, json=with_options(path, SAME_NAMES | OTHERS | neutral))
            assert server.backend.requests.pop().sampling == expected, path
            for name in ("mirostat", "tfs_z", "top_a", "dynatemp_range"):
                refused = await server.http("POST", path, json=with_options(path, {name: 2}))
                is_ignored = path.startswith("/api/") and name in {"mirostat", "tfs_z"}  # as in Ollama
                assert (refused.status_code, name in refused.text) == ((200, False) if is_ignored else (400, True)), (
                    path
                )


async def test_ollama_also_takes_options_beside_the_messages(tmp_path: Path):
    async with running(tmp_path) as server:
        body = {**ASK, "temperature": 0, "top_k": 5, "max_tokens": 3, "options": {"top_k": 2, "ignore_eos": True}}
        await server.http("POST", "/api/chat", json=body)
        (request,) = server.backend.requests
    assert (request.sampling.temperature, request.sampling.top_k, request.max_new_tokens) == (0, 2, 3)
    assert request.sampling.min_tokens > 10**9


def everywhere(text: str) -> list[tuple[str, dict[str, Any]]]:
    function = {"name": "f", "arguments": json.dumps({"a": text})}
    history = [
        {"role": "user", "content": text},
        {"role": "assistant", "content": text, "tool_calls": [{"id": "1", "function": function}]},
        {"role": "tool", "tool_call_id": "1", "content": text},
    ]
    schema = {"enum": [text]}
    return [
        ("/v1/chat/completions", {"messages": history, "stop": text, "guided_json": json.dumps(schema)}),
        ("/v1/completions", {"prompt": text, "echo": True}),
        ("/v1/responses", {"input": text, "instructions": text, "metadata": {text: text}}),
        ("/v1/messages", {"messages": history[:1], "system": text, "stop_sequences": [text]}),
        ("/api/chat", {"messages": history, "format": schema}),
        ("/api/generate", {"prompt": text}),
    ]


@pytest.mark.parametrize("escaped", [True, False])
async def test_a_lone_surrogate_is_a_replacement_character(tmp_path: Path, escaped: bool):
    async with running(tmp_path) as server:
        for text in ("cut \ud83d", "cut \ufffd"):
            for path, body in everywhere(text):
                content = json.dumps({"model": MODEL, **body}, ensure_ascii=escaped).encode(errors="surrogatepass")
                answer = await server.http("POST", path, content=content)
                assert answer.status_code == 200, answer.text
    seen = [(request.prompt_ids, request.grammar) for request in server.backend.requests]
    assert seen[:6] == seen[6:]


async def test_a_body_may_be_utf_16(tmp_path: Path):
    async with running(tmp_path) as server:
        for encoding in ("utf-8", "utf-16"):
            await server.http("POST", "/api/chat", content=json.dumps(ASK).encode(encoding))
        plain, wide = server.backend.requests
    assert wide.prompt_ids == plain.prompt_ids


async def test_a_suffix_needs_a_model_with_tokens_for_it(tmp_path: Path):
    coder, tokenizer = FakeBackend(tmp_path / "coder", script=Script("b")), tiny_tokenizer()
    tokenizer.add_special_tokens(["<fim_prefix>", "<fim_suffix>", "<fim_middle>"])
    tokenizer.save(str(await coder.text_directory(MODEL_ID) / "tokenizer.json"))
    body = {"model": MODEL, "prompt": "a", "suffix": "c", "stream": False}
    async with running(tmp_path, backend=coder) as server, running(tmp_path) as other:
        completion = (await server.http("POST", "/v1/completions", json=body)).json()["choices"][0]
        generated = (await server.http("POST", "/api/generate", json=body)).json()
        refused = await other.http("POST", "/api/generate", json=body)
        shown = [(await each.http("POST", "/api/show", json={"model": MODEL})).json() for each in (server, other)]
    assert (completion["text"], completion["finish_reason"], generated["response"]) == ("b", "stop", "b")
    prompts = {tokenizer.decode(request.prompt_ids, skip_special_tokens=False) for request in coder.requests}
    assert prompts == {"<fim_prefix>a<fim_suffix>c<fim_middle>"}
    assert (refused.status_code, "'suffix'" in refused.text) == (400, True)
    assert ["insert" in each["capabilities"] for each in shown] == [True, False]


async def test_texts_and_conversations_are_tokenised_as_prompts_are(tmp_path: Path):
    text = "<s>hello é😀"
    async with running(tmp_path) as server:

        async def post(path: str, **body: Any) -> Any:
            return (await server.http("POST", path, json=body)).json()

        tokens = (await post("/tokenize", content=text))["tokens"]
        assert tokens == tiny_tokenizer().encode(text).ids
        assert await post("/detokenize", tokens=tokens) == {"content": text, "prompt": text}
        counted = await post("/v1/tokenize", model=MODEL, prompt=text)
        assert counted == {"tokens": tokens, "count": len(tokens), "max_model_len": 512}
        pieces = (await post("/tokenize", content="<s>é", with_pieces=True, parse_special=False))["tokens"]
        assert [each["piece"] for each in pieces] == ["<", "s", ">", [0xC3], [0xA9]]
        await post("/v1/chat/completions", **ASK)
        assert (await post("/tokenize", **ASK))["tokens"] == list(server.backend.requests[0].prompt_ids)
        assert (await post("/detokenize", tokens=[10**6]))["error"]["param"] == "tokens"
        assert (await post("/tokenize"))["error"]["param"] == "content"
        assert (await post("/tokenize", model="no/such", content=""))["error"]["code"] == "model_not_found"
