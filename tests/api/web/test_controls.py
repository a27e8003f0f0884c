"""The chat's controls do what a person means: with a double click, from another tab, and by keyboard alone."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest
from playwright.sync_api import Page, Route, expect

from meshinfer.base.errors import PeerLost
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


@pytest.mark.ci
def test_an_interrupted_response_offers_to_continue_and_keeps_its_count(node: Node, page: Page):
    node.backend.script = Script(answer="abcdefgh", fail=PeerLost("ben is gone"), fail_after_tokens=6)
    field(page).fill("go")
    button(page, "Send").click()
    expect(page.get_by_role("alert")).to_be_visible()
    expect(page.locator(".figures")).to_contain_text("6 tokens")
    expect(page.locator(".context")).to_contain_text("about 7 of")
    expect(page.locator("footer").get_by_role("button", name="Try again")).to_be_visible()
    node.backend.script = Script(answer="gh")
    with page.expect_response("**/v1/chat/completions"):
        page.get_by_role("alert").get_by_role("button", name="Continue").click()
    expect(texts(page)).to_have_text(["go", "abcdefgh"])
    expect(page.locator(".figures")).to_contain_text(re.compile("[89] tokens"))  # the usage may count the end token


@pytest.mark.ci
def test_a_page_that_still_connects_does_not_say_that_models_are_missing(page: Page):
    held: list[Route] = []
    page.route("**/events", lambda route: held.append(route))  # noqa: PLW0108 - Playwright sets an attribute on it
    page.reload()
    expect(page.get_by_label("Model", exact=False).first).to_contain_text("Connecting")
    expect(page.get_by_text("There is no model here yet")).to_have_count(0)
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.ci
def test_an_empty_file_is_named_and_an_empty_list_is_no_tab_stop(page: Page):
    page.locator(".composer > button").first.focus()
    page.keyboard.press("Shift+Tab")
    expect(page.locator(".attached:focus")).to_have_count(0)
    page.locator(".composer input[multiple]").set_input_files(
        {"name": "a.txt", "mimeType": "text/plain", "buffer": b""}
    )
    expect(page.get_by_text("a.txt is empty.")).to_be_visible()
