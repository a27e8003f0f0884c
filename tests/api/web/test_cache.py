"""The prefix cache on the page: showing, clearing and switching it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from playwright.sync_api import expect

from meshinfer.base.errors import DeadlineExceeded
from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.tools.backend import NODE_IDS


def test_the_cache_is_cleared_and_switched(start_node: Callable[..., Any], open_page: Callable[..., Any]) -> None:
    node = start_node()
    node.backend.cache.fill(NODE_IDS[1])
    node.backend.cache.failures[NODE_IDS[2]] = DeadlineExceeded("late")
    seat = {"backup_node_id": NODE_IDS[1], "has_replica": True, "behind_tokens": 128, "standby": "ready"}
    failover = {"model_id": "fake/tiny", "node_id": NODE_IDS[0], "pause_seconds": 1.8, "seats": [seat]}
    losses = {"losses": {}, "lost_layers": {}, "failovers": [failover]}
    with open_page(node) as page, page.route("**/topology/losses", lambda route: route.fulfill(json=losses)):
        page.get_by_role("link", name="Mesh", exact=True).click()
        expect(page.get_by_text("tiny pauses for about 1.8 s: laptop-1 is on standby")).to_be_visible()
        clear = page.get_by_role("button", name="Clear the cache of tiny")
        expect(clear).to_be_visible()
        assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
        clear.click()
        expect(page.get_by_text("Freed 1.0 MiB on 2 nodes. laptop-2 was not reached")).to_be_visible()
        expect(clear).to_have_count(0)
        with page.expect_event("dialog") as asked:
            page.get_by_role("button", name="Switch off for all nodes").click()
        assert "New batches and uploaded files are then refused" in asked.value.message
        expect(page.get_by_text("off for the mesh")).to_have_count(2)
        for switch in ("off", "on"):
            page.get_by_role("button", name=f"Switch {switch} for this node").click()
        expect(page.get_by_text("It stays off on laptop-0, until it is switched on for all nodes.")).to_be_visible()
        page.get_by_role("button", name="Switch on for all nodes").click()
        expect(page.get_by_text("off for the mesh")).to_have_count(0)


def test_a_loss_is_said_to_mean_the_disk_or_a_wait(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
) -> None:
    failover = {
        "model_id": "fake/tiny",
        "node_id": NODE_IDS[0],
        "pause_seconds": 5,
        "seats": [],
        "tokens_per_second": 6,
    }
    failover |= {"wait_seconds": 30, "from_disk": {"wait_seconds": 30, "longest_tokens": 90_000}}
    dense = {"model_id": "fake/large", "explanation": "it needs 9 GiB", "not_from_disk": "it is a dense model"}
    lost = {NODE_IDS[1]: {"models": [], "layers": {}, "instances": [dense]}}
    losses = {"losses": lost, "lost_layers": {}, "failovers": [failover]}
    with open_page(start_node()) as page, page.route("**/topology/losses", lambda route: route.fulfill(json=losses)):
        page.get_by_role("link", name="Mesh", exact=True).click()
        expect(page.get_by_text("tiny pauses for about 35 s, then goes on from disk at about 6")).to_contain_text(
            "90,000"
        )
        expect(page.get_by_text("It waits instead of running from disk, because it is a dense model")).to_be_visible()
