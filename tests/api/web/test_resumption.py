"""A response outlives the page that asked for it, and ends on the laptops when the user no longer wants it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest
from playwright.sync_api import Page, Route, expect

from tests.api.web.conftest import Node
from tests.api.web.test_chat_history import begin, button, field, say, second_tab, texts, wait_idle
from tests.tools.backend import Script

COMPLETIONS = "**/v1/chat/completions"
ONE_COMPLETION = f"{COMPLETIONS}/*"


@pytest.fixture
def node(start_node: Callable[..., Node]) -> Node:
    return start_node()


@pytest.fixture
def page(node: Node, open_page: Callable[..., Any]) -> Iterator[Page]:
    with open_page(node) as opened:
        yield opened


def expect_deletion(page: Page) -> Any:
    return page.context.expect_event("response", lambda response: response.request.method == "DELETE")


def test_a_response_goes_on_after_reloads_and_is_then_deleted(node: Node, page: Page):
    end = begin(node, page)
    for _ in range(2):
        with page.expect_response(ONE_COMPLETION):
            page.reload()
    with expect_deletion(page) as deletion:
        end()
    expect(texts(page)).to_have_text(["slow", "abc"])
    expect(button(page, "Send")).to_be_visible()
    expect(page.locator(".event, .problem")).to_have_count(0)
    assert len(node.backend.requests) == 1
    assert httpx.get(f"{deletion.value.url}?stream=true").status_code == 404


@pytest.mark.slow
def test_a_response_that_ended_while_the_tab_was_closed_is_complete(node: Node, page: Page):
    end = begin(node, page)
    page.goto("about:blank")
    end()
    wait_idle(node)
    page.go_back()
    expect(texts(page)).to_have_text(["slow", "abc"])
    expect(page.locator(".figures")).to_contain_text("tokens")


@pytest.mark.ci
def test_one_of_the_remaining_tabs_takes_over(node: Node, page: Page):
    end = begin(node, page)
    with second_tab(page) as second, second_tab(page) as third:
        for each in (second, third):
            expect(button(each, "Stop")).to_be_visible()
        page.goto("about:blank")
        end()
        for each in (second, third):
            expect(button(each, "Send")).to_be_visible()
            expect(texts(each)).to_have_text(["slow", "abc"])
            expect(each.get_by_role("alert")).to_have_count(0)
    assert len(node.backend.requests) == 1


@pytest.mark.ci
def test_a_question_that_was_not_accepted_before_a_reload_is_sent_again(node: Node, page: Page):
    node.backend.script = Script(answer="fine")
    held = list[Route]()
    page.route(COMPLETIONS, held.append, times=1)
    with page.expect_request(COMPLETIONS):
        field(page).fill("early")
        field(page).press("Enter")
    page.reload()
    expect(texts(page)).to_have_text(["early", "fine"])
    assert len(held) == len(node.backend.requests) == 1


@pytest.mark.slow
def test_a_stop_before_the_first_byte_ends_the_response(node: Node, page: Page):
    held = list[Route]()
    page.route(COMPLETIONS, held.append, times=1)
    node.backend.script = Script(silent_after_tokens=1)
    with page.expect_request(COMPLETIONS):
        field(page).fill("early")
        field(page).press("Enter")
    button(page, "Stop").click()
    expect(page.get_by_text("Stopped.", exact=True)).to_be_visible()
    with expect_deletion(page):
        held[0].continue_()
    wait_idle(node)
    expect(texts(page)).to_have_text(["early"])


@pytest.mark.ci
def test_a_stop_without_a_network_reaches_the_laptop_at_the_next_visit(node: Node, page: Page):
    begin(node, page)
    with (
        page.route(ONE_COMPLETION, lambda route: route.abort()),
        page.expect_event("requestfailed", lambda request: request.method == "DELETE"),
    ):
        button(page, "Stop").click()
    page.reload()
    wait_idle(node)
    expect(page.get_by_text("Stopped.", exact=True)).to_be_visible()


@pytest.mark.ci
def test_a_response_that_the_laptops_have_forgotten_can_be_continued(
    start_node: Callable[..., Node], node: Node, page: Page
):
    begin(node, page)
    page.goto("about:blank")
    start_node().backend.script = Script(answer=" rest")
    page.go_back()
    expect(page.get_by_role("alert")).to_contain_text("no longer have the rest of this response")
    button(page, "Continue").click()
    expect(texts(page)).to_have_text(["slow", "a rest"])


def test_a_private_response_ends_with_its_page(node: Node, page: Page):
    page.get_by_label("Options").click()
    page.get_by_label("Private").check()
    page.keyboard.press("Escape")
    with page.expect_request(COMPLETIONS) as request:
        begin(node, page)
    assert "background" not in (request.value.post_data_json or {})
    page.reload()
    wait_idle(node)
    expect(page.get_by_text("This chat was deleted, or was private.")).to_be_visible()


@pytest.mark.slow
def test_a_stream_without_event_numbers_is_not_resumed(node: Node, page: Page):
    body = 'data: {"choices": [{"delta": {"content": "Par"}}]}\n\n'
    page.route(COMPLETIONS, lambda route: route.fulfill(body=body, headers={"x-request-id": "0" * 32}), times=1)
    say(node, page, "Which city?", "Par")
    expect(page.get_by_role("alert")).to_contain_text("The connection ended before the response was complete.")
