"""Batches in the Activity panel."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import expect

from meshinfer.extras.batches.cli.submission import BatchApi
from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.extras.batches.api.test_batches import lines
from tests.tools.backend import Script


@pytest.mark.ci
def test_a_batch_is_shown_and_cancelled(
    start_node: Callable[..., Any], open_page: Callable[..., Any], tmp_path
) -> None:
    node = start_node()
    node.backend.script = Script(load=trio.Event())
    (requests := tmp_path / "requests.jsonl").write_bytes(b"{\n" + lines(3))
    name = "reviews_of_all_customers_in_the_last_quarter_of_the_year.csv"
    BatchApi(node.url, "").create(requests, name)
    with open_page(node, "#/activity") as page:
        card = page.get_by_role("listitem").filter(has_text=name)
        expect(card).to_contain_text("0 of 4 requests done")
        expect(card.get_by_role("progressbar")).to_be_visible()
        assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
        expect(page.get_by_text("No other request is running.")).to_be_visible()
        card.get_by_role("button", name=f"Cancel {name}").click()
        expect(card).to_contain_text("4 without a result")
        expect(card).to_contain_text("meshinfer batch collect batch_")
        with page.expect_download() as saved:
            card.get_by_role("button", name="Download the errors").click()
        assert len(saved.value.path().read_bytes().splitlines()) == 4
        assert page.evaluate(TOO_WIDE) == []


@pytest.mark.ci
def test_a_needed_model_is_refused_before_the_question_and_only_while_it_is_needed(
    start_node: Callable[..., Any], open_page: Callable[..., Any], tmp_path: Path
) -> None:
    node = start_node()
    node.backend.script = Script(load=(loaded := node.run(trio.Event)))
    (requests := tmp_path / "requests.jsonl").write_bytes(lines(1))
    BatchApi(node.url, "").create(requests, "reviews.csv")
    with open_page(node, "#/activity") as page:
        expect(page.get_by_text("No other request is running.")).to_be_visible()
        page.get_by_role("link", name="Models").click()
        page.evaluate("() => { window.confirm = () => (window.wasAsked = true) }")
        page.get_by_role("button", name="Delete tiny").click()
        expect(page.get_by_role("alert")).to_contain_text("is needed by the batch reviews.csv")
        node.run(loaded.set)
        expect(page.get_by_role("alert")).to_have_count(0)
        assert not page.evaluate("window.wasAsked")
    assert node.backend.models()
