"""What must not cost a conversation its prefix cache, and the explanation of what does."""

from __future__ import annotations

import json
import logging
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.prompting.cache_misses import digest_of
from meshinfer.api.prompting.conversation_dates import IDLE_TIME, ConversationDates
from tests.api.api_server import MODEL, Server, running
from tests.tools.backend import FakeBackend, Script
from tests.tools.text import tiny_tokenizer, write_tiny_text

SCHEMA = {"type": "object", "properties": {}}
CHAT = "/v1/chat/completions"


def says(role: str, content: str) -> dict[str, str]:
    return {"role": role, "content": content}


def secret(seed: int) -> str:
    """400 tokens."""
    return "".join(random.Random(seed).choices("qxz", k=400))


def functions(*names: str) -> list[dict[str, Any]]:
    return [{"type": "function", "function": {"name": name, "parameters": SCHEMA}} for name in names]


TURNS = [says("system", secret(0)), says("user", secret(1)), says("assistant", secret(2)), says("user", secret(3))]
ONLY_READ = {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": functions("read")}}
CALL = '<tool_call>\n{"name": "write", "arguments": {}}\n</tool_call>'


async def post(server: Server, path: str = CHAT, headers: Any = None, **body: Any) -> str:
    """The warning of the response."""
    response = await server.http("POST", path, json={"model": MODEL, **body}, headers=headers)
    assert response.is_success, response.text
    return response.headers.get("x-meshinfer-warning", "")


@pytest.mark.parametrize(
    ("path", "body", "limit"),
    [
        (CHAT, {"messages": TURNS, "tools": functions("read", "write")}, {"tool_choice": "none"}),
        (CHAT, {"messages": TURNS, "tools": functions("read", "write")}, {"tool_choice": ONLY_READ}),
        (CHAT, {"messages": TURNS, "functions": [{"name": "read"}]}, {"function_call": "none"}),
        ("/v1/responses", {"input": TURNS, "tools": [{"type": "function", "name": "read"}]}, {"tool_choice": "none"}),
        (
            "/v1/messages",
            {"messages": TURNS[1:], "max_tokens": 9, "tools": [{"name": "read", "input_schema": SCHEMA}]},
            {"tool_choice": {"type": "none"}},
        ),
    ],
)
async def test_forbidding_calls_changes_only_the_grammar(tmp_path: Path, path: str, body: Any, limit: Any):
    async with running(tmp_path, context_tokens=4096) as server:
        await post(server, path, **body)
        await post(server, path, **body, **limit)
    free, limited = server.backend.requests
    assert free.prompt_ids == limited.prompt_ids
    assert limited.grammar
    assert not free.grammar


LATE_SCHEMA = {"type": "object", "properties": {"pages": {"type": "integer"}}}
READ, WRITE = {"name": "read", "input_schema": SCHEMA}, {"name": "write", "input_schema": LATE_SCHEMA}
READ_ITEM, WRITE_ITEM = (
    {"type": "function", "name": it["name"], "parameters": it["input_schema"]} for it in (READ, WRITE)
)
REFERENCE = {"type": "tool_reference", "tool_name": "write"}
SEARCH = {"id": "a", "name": "tool_search_tool_bm25", "input": {}}
FOUND = {"type": "tool_search_tool_search_result", "tool_references": [REFERENCE]}


def blocks(role: str, *content: Any) -> dict[str, Any]:
    return {"role": role, "content": content}


ADDITIONS: dict[str, list[dict[str, Any]]] = {
    "result": [
        blocks("assistant", {"type": "tool_use", **SEARCH}),
        blocks("user", {"type": "tool_result", "tool_use_id": "a", "content": [REFERENCE]}),
    ],
    "server search": [
        blocks(
            "assistant",
            {"type": "server_tool_use", **SEARCH},
            {"type": "tool_search_tool_result", "tool_use_id": "a", "content": FOUND},
            {"type": "text", "text": "Found."},
        )
    ],
    "addition": [blocks("system", {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": WRITE}})],
    "item search": [
        {"type": "tool_search_call", "call_id": "a", "arguments": {}},
        {"type": "tool_search_output", "call_id": "a", "tools": [WRITE_ITEM]},
    ],
    "item addition": [{"type": "additional_tools", "role": "developer", "tools": [WRITE_ITEM]}],
    "item update": [{"type": "configuration_update", "tools": {"add": [{"definition": WRITE_ITEM}]}}],
}
REMOVAL = blocks("system", {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "write"}})
REMOVAL_ITEM = {"type": "configuration_update", "tools": {"remove": [{"type": "function", "name": "write"}]}}
PLAIN_TURNS = "{% for each in messages %}[{{ each.content }}]{% endfor %}"


def prompts_of(server: Server) -> list[str]:
    return [tiny_tokenizer().decode(list(each.prompt_ids), False) for each in server.backend.requests]


@pytest.mark.ci
@pytest.mark.parametrize("has_tools", [True, False])
async def test_a_late_tool_is_defined_and_removed_where_that_happens(tmp_path: Path, has_tools: bool):
    backend = FakeBackend(tmp_path, script=Script(answer=CALL))
    async with running(tmp_path, backend=backend, context_tokens=4096) as server:
        for kind, addition in ADDITIONS.items():
            backend.requests.clear()
            is_item, chat = kind.startswith("item"), [says("user", "First."), says("assistant", "Done.")]
            tools = [READ_ITEM] * has_tools if is_item else [*[READ] * has_tools, {**WRITE, "defer_loading": True}]
            path, field = ("/v1/responses", "input") if is_item else ("/v1/messages", "messages")
            is_called = []
            for change in ([], addition, [REMOVAL_ITEM if is_item else REMOVAL]):
                chat += [*change, says("user", "Go."), says("assistant", "Done.")]
                response = await server.http("POST", path, json={"model": MODEL, "tools": tools, field: chat[:-1]})
                is_called.append('"name":"write"' in response.text)
            before, added, removed = prompts_of(server)
            assert added.startswith(before), kind
            assert removed.startswith(added), kind
            assert ("pages" in before, added.count("pages"), is_called[1:]) == (False, 1, [True, False]), kind
            assert "no longer be called: write" in removed
            assert [bool(each.grammar) for each in backend.requests] == [False, False, True]
            assert "pages" not in backend.requests[2].grammar


async def test_a_stored_conversation_keeps_the_old_definition_and_enforces_the_new(tmp_path: Path):
    old = {**WRITE_ITEM, "parameters": {"type": "object", "properties": {"lines": {"type": "string"}}}}
    body: dict[str, Any] = {"model": MODEL, "tools": [old], "tool_choice": {"type": "function", "name": "write"}}
    backend = FakeBackend(tmp_path, script=Script(answer=CALL))
    write_tiny_text(tmp_path / "tiny", chat_template=PLAIN_TURNS)  # the usual one shows no schemas
    async with running(tmp_path, backend=backend, context_tokens=4096) as server:
        for items in ([], ADDITIONS["item update"], ADDITIONS["item addition"]):
            response = await server.http("POST", "/v1/responses", json=body | {"input": [*items, says("user", "Go.")]})
            body["previous_response_id"] = response.json()["id"]
    first, second, third = prompts_of(server)
    assert second.startswith(first)
    assert third.startswith(second)
    assert (third.count("lines"), third.count("pages")) == (1, 1)
    assert ["pages" in each.grammar for each in backend.requests] == [False, True, True]


async def test_truncation_keeps_a_late_definition(tmp_path: Path):
    items = [TURNS[1], *ADDITIONS["item search"], *TURNS[2:] * 3]
    async with running(tmp_path, context_tokens=2048) as server:
        await post(server, "/v1/responses", input=items, truncation="auto")
    (prompt,) = prompts_of(server)
    assert (secret(1) in prompt, "pages" in prompt) == (False, True)


async def test_a_late_effort_is_stated_late_in_the_templates_words(tmp_path: Path):
    backend = FakeBackend(tmp_path)
    write_tiny_text(
        tmp_path / "tiny", chat_template="Think {{ reasoning_effort }}\n" + PLAIN_TURNS + "{{ reasoning_effort }}"
    )
    chat = [says("user", "a"), says("assistant", "b"), says("user", "c")]
    async with running(tmp_path, backend=backend) as server:
        items = [{"type": "configuration_update", "reasoning": {"effort": each}} for each in ("low", "high")]
        await post(server, "/v1/responses", input=[chat[0], items[0], chat[1], items[1], chat[2]])
        messages = [*chat, {"role": "system", "output_config": {"effort": "high"}}]
        await post(server, "/v1/messages", messages=messages, output_config={"effort": "low"})
    assert prompts_of(server) == ["Think low\n[a][b][Think high\n\nc]high", "Think low\n[a][b][c\n\nThink high]high"]


async def test_a_summary_without_tools_keeps_them_in_the_prompt(tmp_path: Path):
    call = {"type": "function_call", "call_id": "a", "name": "read", "arguments": "{}"}
    history = [*TURNS, call, {"type": "function_call_output", "call_id": "a", "output": "ok"}]
    async with running(tmp_path, context_tokens=4096) as server:
        await post(server, "/v1/responses", input=history, tools=[{"type": "function", "name": "read"}])
        assert await post(server, "/v1/responses", input=[*history, *TURNS[2:]], tools=[]) == ""
        filler = says("user", "q" * (4096 - 100 - len(server.backend.requests[1].prompt_ids)))
        await post(server, "/v1/responses", input=[*history, *TURNS[2:], filler], tools=[])
    turn, summary, crowded = server.backend.requests
    assert not crowded.grammar, "the tools would leave no room"
    assert turn.prompt_ids == summary.prompt_ids[: len(turn.prompt_ids)]
    assert summary.grammar


async def test_a_summary_after_a_tool_search_keeps_the_first_tools(tmp_path: Path):
    history = [TURNS[1], *ADDITIONS["item search"]]
    async with running(tmp_path, context_tokens=4096) as server:
        await post(server, "/v1/responses", input=history, tools=[READ_ITEM])
        await post(server, "/v1/responses", input=[*history, *TURNS[2:]])
    turn, summary = prompts_of(server)
    assert summary.startswith(turn)


async def test_a_forbidden_call_that_escapes_the_grammar_reaches_no_client(tmp_path: Path):
    async with running(
        tmp_path, backend=FakeBackend(tmp_path, script=Script(answer=CALL)), context_tokens=4096
    ) as server:
        body = {"model": MODEL, "messages": TURNS[-1:], "tools": functions("read", "write")}
        auto, none, limited = [
            (await server.http("POST", CHAT, json=body | {"tool_choice": each})).json()
            for each in ("auto", "none", ONLY_READ)
        ]
    assert auto["choices"][0]["finish_reason"] == "tool_calls"
    assert not none["choices"][0]["message"].get("tool_calls")
    assert "'tool_choice' forbids" in limited["error"]["message"]


async def test_a_conversation_keeps_its_time_also_after_a_restart(tmp_path: Path):
    template = "{{ strftime_now('%d %X.%f') }}{% for each in messages %}{{ each.content }}{% endfor %}"
    prompts: list[tuple[int, ...]] = []
    for messages in (TURNS[:2], TURNS, TURNS[:2], [*TURNS, *TURNS[2:]]):
        backend = FakeBackend(tmp_path)
        write_tiny_text(tmp_path / "tiny", chat_template=template)
        async with running(tmp_path, backend=backend, context_tokens=4096) as server:
            billing = says("system", f"x-anthropic-billing-header: cch={len(prompts)};")
            await post(server, messages=[billing, *messages])
        prompts.append(backend.requests[0].prompt_ids)
    first, second, new_conversation, third = prompts
    assert first == second[: len(first)]
    assert second == third[: len(second)]
    assert new_conversation != first


def test_a_date_ends_with_the_cache_and_stays_with_its_client(tmp_path: Path):
    times = [datetime(2026, 1, 1, 23, 59, tzinfo=UTC)]
    dates = ConversationDates(tmp_path / "dates.json", lambda: times[-1])
    dates.start_of(TURNS, "private", stores=False)
    assert not any(tmp_path.iterdir())
    messages = TURNS[:2]
    for _ in range(6):
        assert dates.start_of(messages, "") == times[0]
        messages = [*messages, *TURNS[2:]]
        times.append(times[-1] + IDLE_TIME - timedelta(days=1))
    assert dates.start_of(messages, "other key") == times[-1]
    times.append(times[-1] + IDLE_TIME)
    assert dates.start_of(messages, "") == times[-1]


def test_dates_of_earlier_releases_are_kept_without_their_guessable_digests(tmp_path: Path):
    began, path = datetime(2026, 1, 1, tzinfo=UTC), tmp_path / "dates.json"
    link = digest_of(("", TURNS[:2]))
    path.write_text(json.dumps({link: [began.isoformat()] * 2}), encoding="utf-8")
    for _ in range(2):
        assert ConversationDates(path, lambda: began + timedelta(days=1)).start_of(TURNS, "") == began
    assert not {link, digest_of((link, TURNS[2:3]))} & json.loads(path.read_text(encoding="utf-8")).keys()


def test_a_shared_greeting_shares_no_date():
    times = [datetime(2026, 1, 1, tzinfo=UTC)]
    dates = ConversationDates(None, lambda: times[-1])
    for day in range(3):
        opening = [says("assistant", "How can I help?"), says("user", secret(day))]
        assert dates.start_of(opening, "") == times[-1]
        times.append(times[-1] + timedelta(days=1))
        assert dates.start_of([*opening, *TURNS[2:]], "") == times[-2]


def changed(index: int, content: str) -> list[dict[str, str]]:
    return [says(each["role"], content) if at == index else each for at, each in enumerate(TURNS)]


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"tools": functions("write", "read")}, "tools changed"),
        ({"messages": changed(0, f"12:01 {secret(0)}")}, "message 1 (system) changed"),
        ({"messages": changed(2, secret(9))}, "message 3 (assistant) changed"),
        ({"messages": [*TURNS, says("assistant", secret(4)), says("user", secret(5))]}, ""),
        ({"messages": [says("system", "Cleared."), TURNS[1]]}, "message 1 (system) changed"),
        ({"messages": changed(3, secret(9))}, ""),
        ({"messages": [TURNS[0], says("user", secret(9))]}, ""),
        ({}, ""),
    ],
)
async def test_a_near_match_says_where_it_parts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, change: Any, cause: str
):
    caplog.set_level(logging.INFO, "meshinfer.api")
    body = {"messages": TURNS, "tools": functions("read", "write")}
    async with running(tmp_path, context_tokens=4096) as server:
        assert await post(server, **body) == ""
        warning = await post(server, **body | change)
        assert await post(server, **body | change) == "", "it is cached now"
    assert warning.partition(" tokens: ")[2] == cause
    assert warning in caplog.text
    assert secret(0)[:12] not in caplog.text


async def test_a_private_prompt_is_not_remembered(tmp_path: Path):
    async with running(tmp_path, context_tokens=4096) as server:
        await post(server, headers={"Cache-Control": "no-store"}, messages=TURNS)
        assert await post(server, messages=changed(0, secret(9))) == ""
