"""Chats are backed up to a file, and an import of that file loses nothing and duplicates nothing."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.api.web.conftest import Node, Tab
from tests.api.web.test_chat import FILL_STORAGE
from tests.api.web.test_chat_history import button, listed, say, second_tab, texts
from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.releases.conftest import DATA


@pytest.fixture
def screen() -> str:
    return "wide"


@pytest.fixture
def node(start_node: Callable[..., Node]) -> Node:
    return start_node()


@pytest.fixture
def page(node: Node, open_page: Callable[..., Any]) -> Iterator[Page]:
    with open_page(node) as opened:
        yield opened


def back_up(page: Page) -> bytes:
    with page.expect_download() as download:
        button(page, "Back up chats").first.click()
    return Path(download.value.path()).read_bytes()


def restore(page: Page, content: bytes) -> Locator:
    """Import a file, and return the place of the report."""
    with page.expect_file_chooser() as chooser:
        button(page, "Import").click()
    chooser.value.set_files({"name": "chats.json", "mimeType": "application/json", "buffer": content})
    return page.locator(".backup")


def backup_of(*chats: Any, version: int = 1) -> bytes:
    return json.dumps({"format": "meshinfer-chats", "version": version, "chats": chats}).encode()


def chat(name: str, *said: str, **fields: Any) -> dict[str, Any]:
    roles = ({"role": "user"}, {"role": "assistant", "model": "fake/tiny"})
    messages = [{**roles[index % 2], "content": text} for index, text in enumerate(said)]
    return {"id": name, "updated": 1, "messages": messages, **fields}


@pytest.mark.ci
def test_chats_of_earlier_releases_move_with_files_images_and_versions(node: Node, page: Page, tab: Tab):
    node.backend.take_images()
    browser = tab.page.context.browser
    assert browser is not None
    for release in ("0.2.0", "0.6.0"):
        stored = json.loads((DATA / release / "browser.json").read_text(encoding="utf-8"))
        with closing(browser.new_page(storage_state={"origins": [stored | {"origin": node.url}]})) as old:
            old.goto(node.url)
            saved = back_up(old)
        expect(restore(page, saved)).to_contain_text("Imported 1 chat.")
        expect(restore(page, saved)).to_contain_text("This browser already had 1 chat.")
    page.reload()
    expect(listed(page)).to_have_count(2)
    page.get_by_role("link", name="one", exact=True).click()
    button(page, "Previous version").click()
    expect(texts(page)).to_have_text(["one", "A", "two", "B"])
    page.get_by_role("link", name="What is it?").click()
    expect(page.get_by_role("article").first).to_contain_text("notes.txt")
    say(node, page, "Sure?", "Yes.")
    assert [(image.width, image.height) for image in node.backend.requests[-1].image_files] == [(48, 32)]


@pytest.mark.ci
def test_an_older_backup_overwrites_nothing_and_restores_a_deleted_chat(node: Node, page: Page):
    page.get_by_label("Options").click()
    page.get_by_label("System prompt").fill("RULE")
    page.keyboard.press("Escape")
    say(node, page, "<b>one", "A")
    older = back_up(page)
    say(node, page, "two", "B")
    expect(restore(page, older)).to_contain_text("already had 1 chat")
    expect(texts(page)).to_have_text(["<b>one", "A", "two", "B"])
    newer = back_up(page)
    with second_tab(page) as other:
        listed(other).hover()
        button(other, "Delete <b>one").click()
        expect(listed(page)).to_have_count(0)
        expect(restore(page, older)).to_contain_text("Imported 1 chat.")
        expect(restore(page, newer)).to_contain_text("Updated 1 chat.")
        expect(listed(other)).to_have_text(["<b>one"])
    page.reload()
    expect(texts(page)).to_have_text(["<b>one", "A", "two", "B"])
    page.get_by_label("Options").click()
    expect(page.get_by_label("System prompt")).to_have_value("RULE")


def test_a_chat_that_went_on_in_two_places_keeps_both_ends(page: Page):
    here, there = chat("a", "one", "A", "here", "B"), chat("a", "one", "A", "there", "C", updated=2)
    expect(restore(page, backup_of(here))).to_contain_text("Imported")
    expect(restore(page, backup_of(there))).to_contain_text("Updated")
    expect(restore(page, backup_of(here, there))).to_contain_text("already had 2 chats")
    page.get_by_role("link", name="one").click()
    expect(page.get_by_role("group", name="Versions")).to_have_text("1 / 2")
    expect(texts(page)).to_have_text(["one", "A", "there", "C"])
    button(page, "Next version").click()
    expect(texts(page)).to_have_text(["one", "A", "here", "B"])


def test_a_wrong_file_is_explained_and_changes_nothing(page: Page):
    good, bad = chat("a", "one", "A"), chat("a", updated=2, messages=[{"role": "user", "content": 7}])
    expect(restore(page, backup_of(good))).to_contain_text("Imported")
    stored = page.evaluate("JSON.stringify(localStorage)")
    for content, cause in (
        (b"\x89PNG", "chats.json is not a backup of chats. Choose a file from"),
        (backup_of(good)[:-9], "is incomplete or damaged"),
        (b"null", "is not a backup"),
        (backup_of(good, version=2), "is from a later release"),
        (backup_of(bad, None), "is damaged"),
        (backup_of(good, bad), "Skipped 1 chat with damaged content."),
    ):
        expect(restore(page, content)).to_contain_text(cause)
    assert page.evaluate("JSON.stringify(localStorage)") == stored
    page.evaluate(FILL_STORAGE)
    expect(restore(page, backup_of(chat("b", "two")))).to_contain_text("no space to store 1 chat")


@pytest.mark.parametrize("screen", ["narrow"])
def test_a_phone_backs_up_all_but_its_private_chats(node: Node, page: Page):
    say(node, page, "open", "A")
    page.get_by_role("link", name="New chat").click()
    expect(page.get_by_role("article")).to_have_count(0)
    page.get_by_label("Options").click()
    page.get_by_label("Private").check()
    page.keyboard.press("Escape")
    say(node, page, "secret", "B")
    button(page, "Earlier conversations").click()
    saved = back_up(page)
    assert [each["messages"][0]["content"] for each in json.loads(saved)["chats"]] == ["open"]
    expect(restore(page, saved)).to_contain_text("already had")
    assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
