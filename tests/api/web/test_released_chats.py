"""Chats that the page of a release stored in a browser open: with a file and an image (3ad14132), or with versions (0.6.0)."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from playwright.sync_api import expect

from tests.api.web.conftest import Tab
from tests.api.web.test_chat_history import texts
from tests.releases.conftest import DATA
from tests.tools.backend import Script


@pytest.mark.ci
def test_a_stored_chat_opens_and_goes_on(start_node: Callable[..., Any], tab: Tab):
    node = start_node()
    node.backend.take_images()
    node.backend.script = Script(answer="Still red.")
    stored = json.loads((DATA / "0.2.0" / "browser.json").read_text(encoding="utf-8"))
    browser = tab.page.context.browser
    assert browser is not None
    with closing(browser.new_page(storage_state={"origins": [stored | {"origin": node.url}]})) as page:
        page.goto(node.url)
        page.get_by_role("link", name="What is it?").click()
        expect(page.get_by_role("article")).to_contain_text(["notes.txt", "A red flag."])
        page.get_by_role("button", name="Try again").click()
        expect(page.get_by_role("article").last).to_contain_text("Still red.")
    assert [(image.width, image.height) for image in node.backend.requests[-1].image_files] == [(48, 32)]


def test_a_stored_chat_keeps_its_versions(start_node: Callable[..., Any], tab: Tab):
    node = start_node()
    stored = json.loads((DATA / "0.6.0" / "browser.json").read_text(encoding="utf-8"))
    browser = tab.page.context.browser
    assert browser is not None
    with closing(browser.new_page(storage_state={"origins": [stored | {"origin": node.url}]})) as page:
        page.goto(node.url)
        page.get_by_role("link", name="one", exact=True).click()
        expect(texts(page)).to_have_text(["one", "A", "two", "C"])
        page.get_by_role("button", name="Previous version").click()
        expect(texts(page)).to_have_text(["one", "A", "two", "B"])
