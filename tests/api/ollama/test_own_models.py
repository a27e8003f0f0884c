"""Own models, and the order of defaults in every protocol."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncGenerator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models.formats.filenames import GGUF_VOCABULARY
from meshinfer.models.formats.gguf import GgufValueType, encode_header
from meshinfer.planning.model_card import EmbedderCard, ModelCard
from meshinfer.text.gguf.templates import chat_templates
from meshinfer.wire.model_records import UNLISTED, ModelRecord
from tests.api.api_server import MODEL, Server, running
from tests.api.ollama.test_client import HELLO, ask
from tests.tools.backend import FakeBackend
from tests.tools.text import CHAT_TEMPLATE, tiny_tokenizer, write_tiny_text

PARAMETERS = {"temperature": 0.25, "typical_p": 0.5, "repeat_penalty": 1.5, "num_predict": 3, "seed": 7, "think": True}
FUNCTION = {"name": "add", "parameters": {"type": "object"}}
OTHER = [{"role": "system", "content": "OTHER"}, *HELLO]
TOOLS = {"tools": [{"type": "function", "function": FUNCTION}]}
ROUTES: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = {
    "/v1/chat/completions": (
        {"messages": HELLO},
        TOOLS,
        {"messages": OTHER, "max_tokens": 2, "reasoning_effort": "none"},
    ),
    "/v1/responses": (
        {"input": "hello"},
        {"tools": [{"type": "function", **FUNCTION}]},
        {"instructions": "OTHER", "max_output_tokens": 2, "reasoning": {"effort": "none"}},
    ),
    "/v1/messages": (
        {"messages": HELLO},
        {"tools": [{"name": "add", "input_schema": {"type": "object"}}]},
        {"system": "OTHER", "max_tokens": 2, "thinking": {"type": "disabled"}},
    ),
    "/api/chat": ({"messages": HELLO}, TOOLS, {"messages": OTHER, "options": {"num_predict": 2}, "think": False}),
    "/api/generate": ({"prompt": "hello"}, {}, {"system": "OTHER", "options": {"num_predict": 2}, "think": False}),
}
"""For each: a question, its tools, and fields that replace the model's settings."""


@pytest.fixture
async def server(tmp_path: Path) -> AsyncGenerator[Server]:
    async with running(tmp_path, context_tokens=2048) as started:
        write_tiny_text(tmp_path / "tiny", chat_template="thinks={{ enable_thinking }}" + CHAT_TEMPLATE)
        yield started


async def post(server: Server, path: str, **body: Any) -> Any:
    response = await server.http("POST", path, json={"stream": False, **body})
    assert response.status_code == 200, response.text
    return response.json()


def last_prompt(server: Server) -> str:
    return tiny_tokenizer().decode(list(server.backend.requests[-1].prompt_ids))


async def listed(server: Server) -> list[str]:
    return [each["name"] for each in (await server.http("GET", "/api/tags")).json()["models"]]


@pytest.mark.ci
@pytest.mark.parametrize("path", ROUTES)
@pytest.mark.parametrize("is_from_ollama", [False, True])
async def test_the_request_comes_first_then_the_model_then_the_protocol(
    server: Server, tmp_path: Path, path: str, is_from_ollama: bool
):
    settings, (question, tools, others) = {"system": "CLERK", "parameters": PARAMETERS}, ROUTES[path]
    stored = {"temperature": 0.6, "top_k": 20, "modelfile": settings if is_from_ollama else {}}
    (tmp_path / "tiny" / "generation_config.json").write_text(json.dumps(stored))
    await post(server, "/api/create", model="clerk:v1", **{"from": MODEL}, **({} if is_from_ollama else settings))

    for more in ({}, tools):
        assert (await post(server, path, model="clerk:v1", **question, **more))["model"] == "clerk:v1"
        request = server.backend.requests[-1]
        own = request.sampling
        assert (request.model_id, request.max_new_tokens) == (MODEL, 3)
        assert (own.temperature, own.typical_p, own.repetition_penalty, own.seed, own.top_k) == (0.25, 0.5, 1.5, 7, 20)
        assert (own.top_p == 0.9) == path.startswith("/api/")
        assert last_prompt(server).startswith("thinks=True")
        assert last_prompt(server).count("CLERK") == 1

    await post(server, path, model="clerk:v1", **question | others, temperature=1, typical_p=1, repeat_last_n=9, seed=8)
    request = server.backend.requests[-1]
    given = request.sampling
    assert (request.max_new_tokens, given.temperature, given.penalty_last_n, given.seed) == (2, 1, 9, 8)
    assert given.typical_p != 0.5
    assert last_prompt(server).startswith("thinks=Falsesystem\nOTHER\nuser")


async def test_counts_include_the_system_prompt_and_examples(server: Server):
    await post(
        server, "/api/create", name="clerk", modelfile=f"FROM {MODEL}\nSYSTEM A\nMESSAGE user B\nMESSAGE assistant C"
    )
    body = {"model": "clerk", "messages": HELLO}
    used = (await post(server, "/v1/messages", **body, max_tokens=1))["usage"]["input_tokens"]
    assert "system\nA\nuser\nB\nassistant\nC\nuser\nhello" in last_prompt(server)
    assert (await post(server, "/v1/messages/count_tokens", **body))["input_tokens"] == used
    assert (await post(server, "/tokenize", **body, chat_template_kwargs={"enable_thinking": False}))["count"] == used


async def test_a_model_inherits_and_then_stands_alone(server: Server):
    await ask(
        server, lambda client: client.create("one", from_=MODEL, system="A", parameters={"top_k": 3, "stop": ["x"]})
    )
    await ask(server, lambda client: list(client.create("two", from_="one", parameters={"top_k": 4}, stream=True)))
    await ask(server, lambda client: client.delete("one"))
    shown = await ask(server, lambda client: client.show("two"))
    assert shown.modelfile == f'FROM {MODEL}\nSYSTEM "A"\nPARAMETER stop "x"\nPARAMETER top_k 4\n'
    assert await listed(server) == [f"{MODEL}:latest", "two:latest"]


async def test_weights_go_with_their_last_name(server: Server):
    await ask(server, lambda client: (client.copy(MODEL, "gpt-4o"), client.delete(MODEL)))
    assert await listed(server) == ["gpt-4o:latest"]
    refused = await server.http("POST", "/api/chat", json={"model": MODEL, "messages": HELLO})
    assert (refused.status_code, "gpt-4o" in refused.text) == (404, True)
    assert server.backend.node_id in server.backend.models()[0].node_ids
    await ask(server, lambda client: client.delete("gpt-4o"))
    assert all(server.backend.node_id not in entry.node_ids for entry in server.backend.models())


async def test_weights_that_another_laptop_keeps_for_a_private_model_stay_listed(server: Server):
    await server.backend.registry.put([ModelRecord(UNLISTED, MODEL, MODEL)])
    before = await listed(server)
    await ask(server, lambda client: (client.copy(MODEL, "gpt-4o"), client.delete("gpt-4o")))
    assert await listed(server) == before
    assert server.backend.node_id in server.backend.models()[0].node_ids


async def test_lists_have_the_pulled_name_and_chat_models_first(tmp_path: Path):
    class WithEmbedder(FakeBackend):
        async def model_card(self, model_id: ModelId) -> ModelCard:
            card = await super().model_card(ModelId(MODEL))
            return replace(card, embedder=EmbedderCard("embed", 8)) if model_id == MODEL else card

    async with running(tmp_path, backend=WithEmbedder(tmp_path)) as server:
        await post(server, "/api/pull", model="llama3.2:1b")
        assert await listed(server) == ["llama3.2:1b", f"{MODEL}:latest"]
        name, weights, embedder = (await server.http("GET", "/v1/models")).json()["data"]
    assert (name["id"], name["root"], embedder["id"]) == ("llama3.2:1b", weights["id"], MODEL)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"model": "my model"}, "cannot be the name"),
        ({"from": "missing"}, "no model is called"),
        ({"from": "/etc/model.gguf"}, "is a file"),
        ({"parameters": {"top_p": "much"}}, "top_p"),
        ({"parameters": {"think": "much"}}, "think"),
        ({"parameters": {"top_a": 0.5}}, "top_a"),
        ({"modelfile": "FROM x\nPARAMETER xtc_threshold 2"}, "line 2"),
        ({"template": "{% for each in messages %}{{ each.content }}{% endfor %}"}, "Jinja belongs in"),
        ({"quantize": "q4_K_M"}, "quantize"),
        ({"system": "x" * 300_000}, "at most 240"),
    ],
)
async def test_what_cannot_be_honoured_creates_nothing(server: Server, fields: dict[str, Any], said: str):
    response = await server.http("POST", "/api/create", json={"model": "clerk", "from": MODEL, **fields})
    assert response.is_client_error
    assert said in response.json()["error"]
    assert await listed(server) == [f"{MODEL}:latest"]


async def test_text_completions_take_the_parameters_but_no_system_prompt(server: Server):
    await post(server, "/api/create", model="clerk", system="CLERK", parameters=PARAMETERS, **{"from": MODEL})
    await post(server, "/v1/completions", model="clerk", prompt="hello")
    assert (last_prompt(server), server.backend.requests[-1].max_new_tokens) == ("hello", 3)


async def test_settings_under_the_id_of_the_weights_can_be_reset(server: Server):
    for system in ("PIRATE", ""):
        await post(server, "/api/create", model=MODEL, system=system, **{"from": MODEL})
        assert (await post(server, "/api/show", model="tiny")).get("system", "") == system


async def test_deleting_one_of_two_pulled_names_keeps_the_other(server: Server):
    await ask(
        server, lambda client: (client.pull("all-minilm"), client.pull("all-minilm:v2"), client.delete("all-minilm"))
    )
    assert await listed(server) == [f"{MODEL}:latest", "all-minilm:v2"]
    await ask(server, lambda client: client.delete("all-minilm:v2"))
    assert await listed(server) == [f"{MODEL}:latest"]


@pytest.mark.ci
@pytest.mark.parametrize("path", ROUTES)
async def test_an_inherited_template_makes_the_prompt_on_every_route(server: Server, path: str):
    text = f'FROM {MODEL}\nTEMPLATE "Q: {{{{ .Prompt }}}} A:"\nPARAMETER num_predict 20'
    await post(server, "/api/create", model="tuned", modelfile=text)
    await post(server, "/api/create", model="heir", **{"from": "tuned"})
    await post(server, path, model="heir", **ROUTES[path][0])
    assert last_prompt(server) == "Q: hello A:"


async def test_what_a_template_leaves_out_is_told_once(server: Server):
    await post(server, "/api/create", model="bare", template="{{ .Prompt }}", **{"from": MODEL})
    body = {"model": "bare", "messages": OTHER, "stream": False}
    replies = [await server.http("POST", "/api/chat", json=body) for _ in range(2)]
    assert ["no .System" in each.headers.get("x-meshinfer-warning", "") for each in replies] == [True, False]


async def test_lines_that_are_deleted_from_a_shown_modelfile_are_gone(server: Server, tmp_path: Path):
    stored = {"temperature": 0.25, "modelfile": {"system": "CAPTAIN", "parameters": {"temperature": 0.25, "top_k": 3}}}
    (tmp_path / "tiny" / "generation_config.json").write_text(json.dumps(stored))
    lines = (await post(server, "/api/show", model=MODEL))["modelfile"].splitlines()
    kept = "\n".join(line for line in lines if "CAPTAIN" not in line and "temperature" not in line)
    await post(server, "/api/create", model="neutral", modelfile=kept)
    await post(server, "/api/create", model="heir", **{"from": "neutral"})
    await post(server, "/api/chat", model="heir", messages=HELLO)
    sampling = server.backend.requests[-1].sampling
    assert ("CAPTAIN" in last_prompt(server), sampling.temperature, sampling.top_k) == (False, 0.8, 3)


async def test_a_final_message_of_the_assistant_is_continued(server: Server):
    await post(server, "/api/chat", model=MODEL, messages=[*HELLO, {"role": "assistant", "content": "apple, ban"}])
    assert last_prompt(server).endswith("assistant\napple, ban")


async def test_values_out_of_range_count_as_in_ollama(server: Server):
    options = {"repeat_penalty": 0, "frequency_penalty": 3, "top_p": 90, "top_k": 2.5, "temperature": -1}
    body = {"model": MODEL, "messages": HELLO, "options": options, "keep_alive": ".5m", "stream": False}
    reply = await server.http("POST", "/api/chat", json=body)
    own = server.backend.requests[-1].sampling
    assert (own.repetition_penalty, own.frequency_penalty, own.penalty_last_n) == (1, 3, 64)
    assert (own.top_p, own.top_k, own.temperature) == (1, 2, 0)
    assert "'top_p' is 90, which counts as 1" in reply.headers["x-meshinfer-warning"]


async def test_a_grammar_lets_the_model_end_with_its_special_stop(server: Server):
    await post(server, "/api/chat", model=MODEL, messages=HELLO, format="json", options={"stop": ["<|im_start|>"]})
    assert tiny_tokenizer().token_to_id("<|im_start|>") in server.backend.requests[-1].stop_token_ids


async def test_show_lists_what_is_guessed(server: Server, tmp_path: Path):
    async def caveats() -> list[str]:
        return (await post(server, "/api/show", model=MODEL))["model_info"].get("meshinfer.caveats", [])

    assert await caveats() == []
    keys = {"general.architecture": "llama", "tokenizer.ggml.model": "gpt2"}
    header, _ = encode_header({key: (text, (GgufValueType.STRING,)) for key, text in keys.items()})
    (tmp_path / "tiny" / GGUF_VOCABULARY).write_bytes(header)
    guess, _ = chat_templates({"tokenizer.ggml.tokens": ["<|im_start|>"]})
    (tmp_path / "tiny" / "tokenizer_config.json").write_text(json.dumps({"chat_template": guess}))
    os.utime(tmp_path / "tiny" / "tokenizer.json", (1, 1))
    template, tokenizer = await caveats()
    assert ("format of conversations is guessed" in template, "names no pre-tokenizer" in tokenizer) == (True, True)
