"""Requests hold a bounded amount of memory, keys take turns, and no guest delays the owner."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import h2.events
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from meshinfer.api.errors import BodyTooLarge
from meshinfer.api.http import budget
from meshinfer.api.http.budget import RequestAccount, RequestBudget
from meshinfer.api.http.key_turns import KeyTurns
from meshinfer.api.prompting import prompts
from meshinfer.base.errors import QueueFull
from meshinfer.base.polling import wait_until
from meshinfer.base.units import MIB
from tests.api.api_server import ASK, MODEL, running
from tests.api.http.test_connections import Http2Client
from tests.api.security.test_client_keys import OWNER, bearer, keyed
from tests.tools.backend import Script

CHAT, RESPONSES = "/v1/chat/completions", "/v1/responses"


@pytest.mark.parametrize("seed", range(5))
async def test_requests_that_grow_stay_within_the_budget_and_all_end(autojump_clock: MockClock, seed: int):
    dice, shared, accounts = random.Random(seed), RequestBudget(wait_seconds=10**9), list[RequestAccount]()

    def check() -> None:
        for is_guest in (False, True):
            *others, _ = sorted(each.size_bytes for each in accounts if bool(each.client_key_id) == is_guest) or [0]
            assert sum(others) <= 384 * MIB
        for key_id in "abc":
            *others, _ = sorted(each.size_bytes for each in accounts if each.client_key_id == key_id) or [0]
            assert sum(others) <= 128 * MIB

    async def request(key_id: str) -> None:
        with shared.account(key_id) as account, trio.move_on_after(dice.choice([5, 10**8])):
            accounts.append(account)
            for _ in range(3):
                await account.reserve(dice.choice([1000, MIB, 20 * MIB, 120 * MIB]))
                check()
                await trio.sleep(dice.random())
                account.release(dice.choice([0, account.size_bytes // 2]))

    async with trio.open_nursery() as nursery:
        for key_id in ["", "a", "b", "c"] * 40:
            nursery.start_soon(request, key_id)
    assert trio.current_time() < 10**8, "no request waited for its time limit"
    with shared.account("a") as first, shared.account("a") as second:
        first.charge(128 * MIB)
        second.charge(300 * MIB)


async def test_large_requests_take_turns_and_delay_neither_small_ones_nor_the_owner(autojump_clock: MockClock):
    shared, served = RequestBudget(), list[tuple[str, float]]()

    async def request(name: str, size_bytes: int) -> None:
        with shared.account(name.partition(" ")[0]) as account:
            await account.reserve(size_bytes)
            served.append((name, trio.current_time()))
            await trio.sleep(1)

    large = [("ann", 200 * MIB)] * 4 + [("bob", 200 * MIB)]
    async with trio.open_nursery() as nursery:
        for each in (*large, ("ann medium", 64 * MIB), ("ann small", MIB), ("bob medium", 64 * MIB), ("", 300 * MIB)):
            nursery.start_soon(request, *each)
            await wait_all_tasks_blocked()
    assert [name for name, at in served if at == 0] == ["ann", "ann medium", "ann small", "bob medium", ""]
    assert [name for name, at in served if at > 0] == ["ann", "bob", "ann", "ann"]


async def test_what_cannot_wait_is_refused_except_generated_tokens(autojump_clock: MockClock):
    shared = RequestBudget()
    with shared.account("ann") as large, shared.account("ann") as full, shared.account("ann") as late:
        large.charge(200 * MIB)
        full.charge(128 * MIB)
        with pytest.raises(QueueFull):
            late.charge(1)
        with pytest.raises(QueueFull):
            await late.reserve(1)
        late.record(MIB)
        with pytest.raises(BodyTooLarge):
            large.record(200 * MIB)
        assert [each.size_bytes for each in (large, full, late)] == [200 * MIB, 128 * MIB, MIB]


async def test_keys_take_turns_and_the_owner_waits_for_none(autojump_clock: MockClock):
    turns, served = KeyTurns(), list[tuple[str, float]]()

    async def job(key_id: str) -> None:
        async with turns.turn(key_id):
            served.append((key_id, trio.current_time()))
            await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for key_id in ("ann", "ann", "ann", "bob", "bob", ""):
            nursery.start_soon(job, key_id)
            await wait_all_tasks_blocked()
    assert served == [("ann", 0), ("", 0), ("bob", 1), ("ann", 2), ("bob", 3), ("ann", 4)]


# --- over HTTP, with a budget of a few hundred kilobytes --------------------------------------------


@pytest.fixture
def _small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"_KEY_BYTES": 400_000, "_SMALL_BYTES": 100_000, "_EXPANSION_BYTES": 100_000}.items():
        monkeypatch.setattr(budget, name, value)
    monkeypatch.setattr(budget, "_MOST_UNREAD", 1)


@pytest.mark.usefixtures("_small_budget")
async def test_bodies_beyond_a_keys_share_wait_or_are_refused(tmp_path: Path):
    body, statuses = json.dumps(ASK).encode() + b" " * 250_000, Counter[int]()
    async with keyed(tmp_path) as node, trio.open_nursery() as nursery:
        node.backend.script = Script(load=(loaded := trio.Event()))

        async def send(content: Any) -> None:
            statuses[(await node.client.post(CHAT, content=content, headers=bearer(node.ann))).status_code] += 1

        async def chunked() -> AsyncGenerator[bytes]:
            yield body

        nursery.start_soon(send, body)
        await node.running(1)
        for content in (body, body, chunked()):
            nursery.start_soon(send, content)
        await wait_until(lambda: statuses[429] > 0, 0.01)
        for key in (node.ann, node.bob, OWNER):
            nursery.start_soon(node.ask, key, "POST", CHAT, ASK)
        await node.running(4)
        loaded.set()
        await wait_until(lambda: statuses.total() == 4, 0.01)
    assert statuses == {200: 3, 429: 1}


async def test_a_stream_of_http_2_is_refused_instead_of_blocking_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(budget, "_POOL_BYTES", 1)
    async with running(tmp_path) as server:
        server.backend.script = Script(load=trio.Event())
        async with await trio.open_tcp_stream("127.0.0.1", int(server.url.rpartition(":")[2])) as stream:
            client = Http2Client(stream)
            for _ in range(2):
                await client.post(CHAT, json.dumps(ASK).encode())
            response: Any = await client.until(h2.events.ResponseReceived)
            assert (":status", "429") in response.headers


@pytest.mark.usefixtures("_small_budget")
async def test_references_and_choices_count_with_what_they_expand_to(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(prompts, "_MAX_REQUEST_TOKENS", 1000)
    async with running(tmp_path, api_body_limit_bytes=200_000) as server:

        async def post(path: str, **body: Any) -> Any:
            return (await server.http("POST", path, json={"model": MODEL, **body})).json()

        stored = await post(RESPONSES, input="Hello", metadata={"note": "a" * 10_000})
        reference = {"type": "item_reference", "id": stored["output"][0]["id"]}
        assert (await post(RESPONSES, input=[reference] * 2))["status"] == "completed"
        assert (await post(RESPONSES, input=[reference] * 40))["error"]["code"] == "body_too_large"
        echoing = {"prompt": ["a" * 200] * 4, "echo": True, "max_tokens": 0}
        assert len((await post("/v1/completions", **echoing, n=2))["choices"]) == 8
        assert (await post("/v1/completions", **echoing, n=128))["error"]["code"] == "body_too_large"
        assert "1000 tokens in total" in (await post("/v1/completions", prompt=["a" * 200] * 6))["error"]["message"]
