"""The page creates, edits and deletes an own model, and chats with it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import expect

PROMPT = 'Say "<b>no</b>".\n# always'


@pytest.mark.ci
def test_an_own_model_from_creation_to_deletion(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    with open_page(start_node(), "#/models") as page:
        page.get_by_role("button", name="Create a model").click()
        page.get_by_label("Name", exact=True).fill("clerk:v1")
        page.get_by_label("System prompt").fill(PROMPT)
        page.get_by_label("Temperature").fill("0")
        page.get_by_label("Thinking").select_option("off")
        page.reload()  # the open form survives
        page.get_by_role("button", name="Save").click()
        page.get_by_role("button", name="Edit").click()
        expect(page.get_by_label("System prompt")).to_have_value(PROMPT)
        expect(page.get_by_label("Temperature")).to_have_value("0")
        expect(page.get_by_label("Thinking")).to_have_value("false")

        page.locator(".own-model").get_by_role("link", name="Chat").click()
        expect(page.locator(".model-choice select")).to_have_value("clerk:v1")
        page.go_back()
        page.get_by_role("button", name="Delete tiny").click()
        expect(page.get_by_text("Its weights stay for clerk:v1.")).to_be_visible()
        expect(page.get_by_role("button", name="Delete tiny")).to_have_count(0)
        page.get_by_role("button", name="Edit").click()
        page.get_by_role("button", name="Save").click()
        expect(page.locator(".own-form")).to_have_count(0)
        page.get_by_role("button", name="Delete clerk:v1").click()
        expect(page.locator(".own-model")).to_have_count(0)
