"""The chat's controls do what a person means: with a double click, from another tab, and by keyboard alone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest
from playwright.sync_api import Page, expect

from tests.api.web.conftest import Node
from tests.api.web.test_chat_history import begin, button, field, say, second_tab, texts
from tests.tools.backend import Script


@pytest.fixture
def node(start_node: Callable[..., Node]) -> Node:
    return start_node()


@pytest.fixture
def page(node: Node, open_page: Callable[..., Any]) -> Iterator[Page]:
    with open_page(node) as opened:
        yield opened


def test_a_double_click_sends_once(node: Node, page: Page):
    node.backend.script = Script(answer="abc", silent_after_tokens=1)
    field(page).fill("slow")
    button(page, "Send").click()
    button(page, "Stop").dispatch_event("click", {"detail": 2})
    expect(texts(page)).to_have_text(["slow", "a"])
    expect(button(page, "Stop")).to_be_visible()


@pytest.mark.ci
def test_a_response_that_another_tab_stops_is_called_stopped(node: Node, page: Page):
    begin(node, page)
    with second_tab(page) as second:
        button(second, "Stop").click()
        for each in (page, second):
            expect(each.get_by_text("Stopped.", exact=True)).to_be_visible()
    with page.expect_response("**/v1/chat/completions") as response:
        begin(node, page)
    # The deletion often arrives before the other tab's change of the storage.
    httpx.delete(f"{response.value.url}/chatcmpl-{response.value.headers['x-request-id']}", trust_env=False)
    expect(page.get_by_text("Stopped.", exact=True)).to_have_count(2)
    expect(page.get_by_role("alert")).to_have_count(0)


def test_escape_closes_the_list_and_stops_a_repeated_response(node: Node, page: Page, screen: str):
    say(node, page, "one", "AB")
    expect(page.locator(".figures")).not_to_contain_text("tokens/s")  # it was too short to measure
    node.backend.script = Script(answer="abc", silent_after_tokens=1)
    button(page, "Try again").press("Enter")
    expect(field(page)).to_be_focused()
    if screen == "narrow":
        menu = button(page, "Earlier conversations")
        menu.press("Enter")
        expect(page.get_by_role("link", name="one")).to_be_focused()
        page.keyboard.press("Escape")
        expect(menu).to_be_focused()
        expect(menu).to_have_attribute("aria-expanded", "false")
    expect(button(page, "Stop")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.get_by_text("Stopped.", exact=True)).to_be_visible()


def test_the_focus_stays_near_a_control_that_goes(node: Node, page: Page, screen: str):
    say(node, page, "one", "A")
    node.backend.script = Script(answer="B")
    button(page, "Try again").click()
    expect(texts(page)).to_have_text(["one", "B"])
    button(page, "Previous version").press("Enter")
    expect(page.get_by_role("group", name="Versions")).to_be_focused()
    page.get_by_label("Options").press("Enter")
    page.get_by_label("System prompt").press("Escape")
    expect(page.get_by_label("Options")).to_be_focused()
    if screen == "narrow":
        button(page, "Earlier conversations").click()
    button(page, "Rename one").press("Enter")
    page.get_by_label("Name of the chat").press("Enter")
    expect(page.locator(".conversations li")).to_be_focused()
    button(page, "Delete one").press("Enter")
    expect(page.locator("main:focus-within")).to_have_count(1)
