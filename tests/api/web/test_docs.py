"""The description of the HTTP API at /docs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import expect


@pytest.mark.ci
def test_a_route_shows_its_fields_without_a_key(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    with open_page(start_node(api_key="secret"), "docs") as page:
        page.get_by_text("/bench/completions").click()
        route = page.locator("#post_bench_completions")
        expect(route.get_by_text("Length of a prompt of random tokens.")).to_be_visible()
        page.get_by_text("/instance/previews", exact=True).click()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
