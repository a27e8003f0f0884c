"""Conversations at and beyond the usable context, in each protocol."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from meshinfer.api.backend import MemberEntry
from meshinfer.api.naming import models
from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.text.quoting import quoted
from tests.api.api_server import ASK, MODEL, running
from tests.tools.backend import FakeBackend, Script
from tests.tools.text import tiny_tokenizer

NODES = ["laptop-0", "laptop-1", "laptop-2"]
LONG = [
    {"role": "system", "content": "be brief"},
    *[{"role": role, "content": f"turn {turn}"} for turn in range(400) for role in ("user", "assistant")],
    {"role": "user", "content": "hello"},
]


def roomy(directory: Path) -> FakeBackend:
    backend = FakeBackend(directory)
    backend.context_tokens = 2048
    return backend


def events(response: httpx.Response) -> list[dict[str, Any]]:
    return [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]


async def test_a_prompt_may_outgrow_what_a_loaded_model_has_reserved(tmp_path: Path):
    async with running(tmp_path, backend=roomy(tmp_path), request_deadline_seconds=0) as server:
        for content in ("hello", "x" * 1500):
            body = {"model": MODEL, "messages": [{"role": "user", "content": content}]}
            assert (await server.http("POST", "/v1/chat/completions", json=body)).status_code == 200
        request = server.backend.requests[-1]
    assert (len(request.prompt_ids) + request.max_new_tokens, request.workload.context_tokens) == (2048, 512)


@pytest.mark.parametrize(("num_ctx", "limit"), [(None, 2048), (64, 512), (1024, 1024), (10**6, 2048)])
async def test_ollama_drops_the_oldest_turns_and_says_so(tmp_path: Path, num_ctx: int | None, limit: int):
    async with running(tmp_path, backend=roomy(tmp_path)) as server:
        body = {"model": MODEL, "messages": LONG, "options": {"num_ctx": num_ctx}}
        response = await server.http("POST", "/api/chat", json=body)
    last = json.loads(response.text.splitlines()[-1])
    assert last["dropped_messages"] == int(response.headers["x-meshinfer-dropped-messages"]) > 600
    assert limit * 0.4 < last["prompt_eval_count"] < limit


async def test_ollama_refuses_if_the_client_forbids_truncation(tmp_path: Path):
    async with running(tmp_path) as server:
        response = await server.http("POST", "/api/chat", json={"model": MODEL, "messages": LONG, "truncate": False})
    assert response.status_code == 400
    assert "the context of fake/tiny is 512" in response.json()["error"]


async def test_the_context_of_generate_loses_its_oldest_turns(tmp_path: Path):
    answers: list[dict[str, Any]] = [{"context": None}]
    async with running(tmp_path) as server:
        for _ in range(8):
            body = {"model": MODEL, "prompt": "x" * 80, "stream": False, "context": answers[-1]["context"]}
            answers.append((await server.http("POST", "/api/generate", json=body)).json())
    assert 0 < max(answer.get("dropped_messages", 0) for answer in answers) <= 6
    assert all(answer["prompt_eval_count"] < 512 for answer in answers[1:])


async def test_chat_completions_drop_turns_on_request_and_name_their_nodes(tmp_path: Path):
    body = {"model": MODEL, "messages": LONG, "truncation": "auto", "stop": "."}
    async with running(tmp_path, backend=FakeBackend(tmp_path, script=Script("hi. there"))) as server:
        whole = (await server.http("POST", "/v1/chat/completions", json=body)).json()
        streamed = {**body, "stream": True, "stream_options": {"include_usage": True}}
        chunks = events(await server.http("POST", "/v1/chat/completions", json=streamed))
    assert chunks[0]["dropped_messages"] == whole["dropped_messages"] > 700
    assert chunks[-1]["nodes"] == chunks[-2]["nodes"] == whole["nodes"] == NODES


async def test_a_chat_keeps_its_documents_or_is_refused(tmp_path: Path):
    lease, response = (
        {"role": "user", "content": quoted("lease", "rent " * 50)},
        {"role": "assistant", "content": "ok"},
    )
    body = {"model": MODEL, "truncation": "keep_documents"}
    async with running(tmp_path) as server:
        kept = await server.http("POST", "/v1/chat/completions", json=body | {"messages": [lease, response, *LONG]})
        prompt = tiny_tokenizer().decode(list(server.backend.requests[-1].prompt_ids))
        refused = await server.http(
            "POST", "/v1/chat/completions", json=body | {"messages": [lease, response] * 9 + LONG}
        )
    assert (kept.json()["dropped_messages"] > 700, lease["content"] in prompt) == (True, True)
    error = refused.json()["error"]
    assert (error["code"], error["reason"]) == ("context_length_exceeded", "documents")


async def test_responses_drop_items_on_request_and_tell_codex_in_the_stream(tmp_path: Path):
    body = {"model": MODEL, "input": LONG, "stream": True}
    async with running(tmp_path) as server:
        refused = await server.http("POST", "/v1/responses", json=body)
        codex = await server.http("POST", "/v1/responses", json=body, headers={"user-agent": "codex_cli_rs/1"})
        dropped = await server.http("POST", "/v1/responses", json={**body, "truncation": "auto"})
    assert refused.status_code == 400
    assert refused.json()["error"]["message"].startswith("This model's maximum context length is 512 tokens.")
    assert events(codex)[-1]["response"]["error"]["code"] == "context_length_exceeded"
    assert events(dropped)[-1]["type"] == "response.completed"
    assert int(dropped.headers["x-meshinfer-dropped-messages"]) > 700


async def test_a_model_of_an_absent_node_is_unavailable_and_not_unknown(tmp_path: Path):
    class Asleep(FakeBackend):
        async def model_card(self, model_id: ModelId) -> Any:
            raise NoRoom(f"{model_id} needs ben")

    async with running(tmp_path, backend=Asleep(tmp_path)) as server:
        server.backend.missing.append(MemberEntry(NodeId("ben"), "ben", "dead", "", 0.0, (), (ModelId("far/away"),)))
        for name, status in (("far/away", 503), ("never/seen", 404)):
            assert (await server.http("POST", "/api/show", json={"model": name})).status_code == status
            assert (await server.http("GET", f"/v1/models/{name}")).status_code == status


async def test_lists_name_the_usable_context_and_pass_over_an_unreachable_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    class Unreachable(FakeBackend):
        async def usable_context(self, model_id: ModelId) -> int:
            if model_id == "far/away":
                await trio.sleep_forever()
            return await super().usable_context(model_id)

    monkeypatch.setattr(models, "CARD_SECONDS", 0.2)
    async with running(tmp_path, backend=Unreachable(tmp_path, script=Script("hi"))) as server:
        for name in ("far/away", "is/broken"):
            await server.http("POST", "/api/pull", json={"model": name, "stream": False})
        await server.http("POST", "/v1/chat/completions", json=ASK)
        ours, *others = (await server.http("GET", "/v1/models")).json()["data"]
        tagged = (await server.http("GET", "/api/tags")).json()["models"]
        catalogue = (await server.http("GET", "/models")).json()["models"]
    assert ours["context_length"] == ours["max_model_len"] == ours["max_input_tokens"] == 512
    assert [other.get("context_length") for other in others] == [None, None]
    assert [model["details"].get("context_length") for model in tagged] == [512, None, None]
    assert [model["context_length"] for model in catalogue] == [512, None, None]
