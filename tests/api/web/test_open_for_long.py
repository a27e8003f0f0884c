"""The page beside a busy mesh: what it and its node need does not grow with the number of events."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
import trio
from playwright.sync_api import Page, expect

from meshinfer.api.admin import events
from meshinfer.base.ids import NodeId
from tests.tools.backend import FakeBackend

NODES = 16
INTERVAL_SECONDS = 0.02
"""25 times as often as a node sends events, so half a minute stands for more than ten."""
ROUND_SECONDS = 8.0
ROUNDS = 4
GROWTH = 1.15
SAMPLES = 8
"""The smallest counts: events that arrive between a collection and its measurement leave new garbage."""


async def keep_busy(backend: FakeBackend, interval_seconds: float, paused: threading.Event) -> None:
    """Change every node's load all the time. Every tenth time, one node leaves or comes back."""
    ids = [NodeId(f"12D3KooWBusy{number}") for number in range(NODES)]
    for number in range(10**9):
        for node_id in ids:
            gone = node_id == ids[0] and number // 10 % 2 == 1
            backend.set_card(node_id, name=f"node {node_id[-2:]}", load=number % 100 / 100, leaving=gone)
        await trio.sleep(interval_seconds)
        while paused.is_set():  # noqa: ASYNC110 - another thread sets it
            await trio.sleep(interval_seconds)


def used(page: Page, node: Any) -> dict[str, float]:
    """The page's memory without garbage, its elements and listeners, and the processor time of the node's thread."""
    tools = page.context.new_cdp_session(page)
    samples = list[tuple[float, dict[str, float]]]()
    for _ in range(SAMPLES):
        tools.send("HeapProfiler.collectGarbage")
        samples.append((tools.send("Runtime.getHeapUsage")["usedSize"], tools.send("Memory.getDOMCounters")))
    heap, elements = min(samples, key=lambda sample: sample[0])
    tools.detach()
    seconds = node.run(time.thread_time)
    return {"heap": heap, "elements": elements["nodes"], "listeners": elements["jsEventListeners"], "seconds": seconds}


@pytest.mark.slow
def test_memory_and_processor_time_stay_flat(
    start_node: Callable[..., Any], open_page: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(events, "LOOK_SECONDS", INTERVAL_SECONDS)
    node, paused = start_node(), threading.Event()
    node.start(keep_busy, node.backend, INTERVAL_SECONDS, paused)
    with open_page(node, "#/mesh") as page:
        expect(page.locator(".picture .node")).to_have_count(3 + NODES)
        rounds: list[dict[str, float]] = []
        for _ in range(ROUNDS + 1):
            page.wait_for_timeout(ROUND_SECONDS * 1000)
            paused.set()  # on busy cores, the page's backlog of events would count as growth
            page.wait_for_timeout(2000)
            rounds.append(used(page, node))
            paused.clear()
    first, last = rounds[1], rounds[-1]  # the first round fills the list of news
    for what in ("heap", "elements", "listeners"):
        assert last[what] < first[what] * GROWTH, rounds
    spent = [after["seconds"] - before["seconds"] for before, after in pairwise(rounds)]
    assert spent[-1] < 2 * spent[0], rounds
