"""The page shows errors and pulls by their fields, whatever their texts say."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from playwright.sync_api import expect

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.topology.card import TransferReport
from tests.tools.backend import NODE_IDS, Script


def test_the_reason_of_an_error_selects_its_sentence(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    cases = {
        "too little free memory": NoRoom("it would run with --experts-on-disk", reason="memory"),
        "The disk of ben is too full": NoRoom("no space", reason="disk", node="ben"),
        "It needs ben.": NoRoom("seat 1 is missing", reason="node_away", summary="it needs ben"),
    }
    with open_page(node) as page:
        for sentence, error in cases.items():
            node.backend.script = Script(fail=error)
            page.get_by_role("textbox", name="Message").fill("hello")
            page.keyboard.press("Enter")
            expect(page.locator(".problem > p").last).to_contain_text(sentence)


def test_a_step_after_the_download_is_named(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    theirs = TransferReport(ModelId("owner/theirs"), "any text", GIB, GIB, 0, "indexing")
    with open_page(node, "#/models") as page:
        node.run(lambda: node.backend.set_card(NODE_IDS[1], transfers=(theirs,)))
        expect(page.locator(".transfer span")).to_have_text("Indexing the files on laptop-1: 99 %")
