"""`/metrics` reports what the mesh does."""

from __future__ import annotations

from pathlib import Path

import trio

from meshinfer.api.admin.metrics import Metrics
from meshinfer.base.errors import NoRoom
from meshinfer.wire.records import DraftCounts
from meshinfer.wire.requests import Generated
from tests.api.api_server import ASK, MODEL, Server, running
from tests.tools.backend import Script

CHAT = "/v1/chat/completions"


def samples(text: str) -> dict[str, float]:
    pairs = (line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#"))
    return {name.removeprefix("meshinfer_"): float(value) for name, value in pairs}


async def _scrape(server: Server) -> dict[str, float]:
    return samples((await server.http("GET", "/metrics")).text)


async def test_only_served_prompts_count_and_each_counts_once(tmp_path: Path):
    async with running(tmp_path) as server:
        assert (await server.http("POST", "/v1/completions", json={"model": MODEL, "prompt": [1] * 600})).is_error
        server.backend.script = Script(fail=NoRoom("no memory"))
        assert (await server.http("POST", CHAT, json=ASK)).is_error
        server.backend.script = Script(cached_tokens=3)
        usage = (await server.http("POST", CHAT, json={**ASK, "n": 2})).json()["usage"]
        found = await _scrape(server)
    assert found['tokens_total{kind="prompt"}'] == found["prefix_cache_query_tokens_total"] == usage["prompt_tokens"]
    assert found["prefix_cache_hit_tokens_total"] == 3
    assert found["models_loaded"] == found["models_stored"] == 1
    assert sum(name.startswith('node_memory_bytes{kind="usable"') and size > 0 for name, size in found.items()) == 3


async def test_a_failover_shows_while_it_lasts_and_counts_once(tmp_path: Path):
    async with running(tmp_path) as server:
        server.backend.script = Script(pace=(repaired := trio.Event()), pause="repairing")
        async with server.stream({**ASK, "stream": True}) as response:
            async for line in response.aiter_lines():
                if "repairing" in line and not repaired.is_set():
                    assert (await _scrape(server))['requests{phase="repairing"}'] == 1
                    repaired.set()
        found = await _scrape(server)
    assert (found["failovers_total"], found['requests{phase="repairing"}']) == (1, 0)


async def test_a_prompt_that_is_only_scored_counts_once(tmp_path: Path):
    body = {"model": MODEL, "prompt": [1, 2, 3], "max_tokens": 0, "echo": True, "logprobs": 1, "n": 3}
    async with running(tmp_path) as server:
        assert (await server.http("POST", "/v1/completions", json=body)).is_success
        assert (await _scrape(server))['tokens_total{kind="prompt"}'] == 3


def test_draft_tokens_add_up():
    metrics = Metrics(lambda: 1)
    for drafts in (DraftCounts(4, 3), None, DraftCounts(2, 0)):
        metrics.generated(Generated(0, 0, drafts=drafts), 0)
    found = samples(metrics.text().decode())
    assert (found["draft_proposed_tokens_total"], found["draft_accepted_tokens_total"]) == (6, 3)
