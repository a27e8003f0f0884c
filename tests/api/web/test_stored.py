"""A user's stored data in the Connect panel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import httpx
import pytest
from playwright.sync_api import expect

from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.tools.backend import MODEL_ID


@pytest.mark.ci
def test_stored_data_is_shown_and_deleted_by_kind(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
) -> None:
    node = start_node()
    response = httpx.post(f"{node.url}/v1/responses", json={"model": MODEL_ID, "input": "hi"}).json()
    file = httpx.post(f"{node.url}/v1/files", data={"purpose": "batch"}, files={"file": bytes(2048)}).json()
    with open_page(node, "#/connect") as page:
        cards = page.locator("section.stored").get_by_role("listitem")
        expect(cards).to_contain_text(["Stored responses", "Uploaded files"])
        expect(cards.nth(1)).to_contain_text("KiB · expires ")
        assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
        page.get_by_role("button", name="Delete stored responses").click()
        expect(cards.first).to_contain_text("Uploaded files")
    paths = f"/v1/responses/{response['id']}", f"/v1/files/{file['id']}"
    assert [httpx.get(node.url + each).status_code for each in paths] == [404, 200]
