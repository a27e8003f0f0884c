"""At its thinking budget, a completion's reasoning is closed and the answer follows."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from trio.testing import MockClock

from meshinfer.api.parameters.thinking_budget import ThinkingBudget, within_budget
from meshinfer.extras.simulator.cluster import at_once
from meshinfer.wire.requests import Finished, Generated, GenerateRequest
from tests.api.api_server import ASK, MODEL, running
from tests.sim.whole_agents import three_of
from tests.tools.backend import FakeBackend, Script
from tests.tools.text import THINKING_TEMPLATE, write_tiny_text

CHAT = "/v1/chat/completions"
CALL = '<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>'


class Thinker(FakeBackend):
    """Writes `text`, and `Done.` once another has closed its reasoning."""

    def __init__(self, directory: Path, text: str) -> None:
        super().__init__(directory)
        self._text, self._thinking = text, write_tiny_text(directory / "thinking", chat_template=THINKING_TEMPLATE)

    async def text_directory(self, model_id: str) -> Path:
        del model_id
        return self._thinking

    def _tokens(self, request: GenerateRequest, script: Script) -> list[int]:
        whole, emitted = super()._tokens(request, replace(script, answer=self._text)), [*request.emitted_ids]
        is_own = whole[: len(emitted)] == emitted
        return whole if is_own else emitted + super()._tokens(request, replace(script, answer="Done."))


async def test_every_protocol_has_a_budget(tmp_path: Path):
    thinking = {"type": "enabled", "budget_tokens": 5}
    async with running(tmp_path, backend=Thinker(tmp_path, "123456789")) as server:
        await server.http(
            "POST", "/api/create", json={"model": "brief", "from": MODEL, "parameters": {"thinking_budget": 5}}
        )
        for path, fields in (
            ("/v1/messages", {"thinking": thinking}),
            (CHAT, {"thinking": thinking}),
            (CHAT, {"reasoning": {"max_tokens": 5}}),
            (CHAT, {"thinking_token_budget": 5}),
            (CHAT, {"chat_template_kwargs": {"thinking_budget": 5}}),
            (CHAT, {"model": "brief"}),
            ("/v1/responses", {"input": "hello", "reasoning": {"max_tokens": 5}}),
            ("/api/chat", {"think": True, "options": {"thinking_budget": 5}}),
        ):
            text = (await server.http("POST", path, json={**ASK, "stream": False, **fields})).text
            assert '"12345"' in text, fields
            assert '"Done."' in text


@pytest.mark.parametrize(
    ("text", "budget", "thought", "answer"),
    [
        ("1</think>23456789", 12, "1", "23456789"),
        ("12</think>3", 5, "12", "3"),
        ("1€2345", 2, "1€", "Done."),
        ("12", 3, "12", ""),
        ("123", -1, "123", ""),
        (f"1{CALL}", 20, "1", ""),
    ],
)
async def test_a_budget_cuts_only_reasoning(tmp_path: Path, text: str, budget: int, thought: str, answer: str):
    body = {**ASK, "thinking_budget": budget, "tools": [{"type": "function", "function": {"name": "f"}}]}
    async with running(tmp_path, backend=Thinker(tmp_path, text), context_tokens=2048) as server:
        (choice,) = (await server.http("POST", CHAT, json=body)).json()["choices"]
    assert (choice["message"]["reasoning_content"], choice["message"]["content"] or "") == (thought, answer)
    assert choice["finish_reason"] == ("tool_calls" if CALL in text else "stop")


@pytest.mark.ci
@pytest.mark.parametrize("lost_at", [5, 21, 30])
async def test_a_failover_changes_no_token(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, lost_at: int):
    del autojump_clock
    monkeypatch.setattr("trio.to_thread.run_sync", at_once)
    async with three_of(4) as cluster:
        origin, budget, steps = cluster.nodes[0], ThinkingBudget(20, (8, 9), (8, 9)), list[Any]()
        cluster.fabric.witness = steps.append

        async def tokens(lost_at: int | None) -> list[int]:
            answer: Any = SimpleNamespace(can_close_reasoning=True)
            request, ids = cluster.request((1, 2, 3) * 100, 60, 7, 600), list[int]()
            async with within_budget(origin.services.sessions.generate, request, budget, answer) as events:
                while not isinstance(event := await events.receive(), Finished):
                    if isinstance(event, Generated):
                        assert event.index == len(ids)
                        ids.append(event.token_id)
                        answer.can_close_reasoning = len(ids) < 22
                        if event.index == lost_at:
                            holders = origin.instances()[0].placement.node_ids
                            cluster.stop(next(node for node in cluster.nodes[1:] if node.node_id in holders))
            return ids

        undisturbed = await tokens(None)
        assert (len(undisturbed), undisturbed[20:22]) == (60, [8, 9])
        resumed_at = min(step.start for step in steps if step.session_id != steps[0].session_id)
        assert resumed_at == 319  # nothing is recomputed
        assert await tokens(lost_at) == undisturbed
