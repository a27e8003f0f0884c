"""No chat is lost, revived or mixed with another: not by an edit, a reload, or a second tab."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from playwright.sync_api import Locator, Page, expect

from tests.api.web.conftest import Node
from tests.api.web.test_chat import FILL_STORAGE
from tests.tools.backend import NODE_IDS, Script
from tests.tools.text import tiny_tokenizer

pytestmark = pytest.mark.ci


@pytest.fixture
def screen() -> str:
    """The list of chats is always in sight."""
    return "wide"


@pytest.fixture
def node(start_node: Callable[..., Node]) -> Node:
    return start_node()


@pytest.fixture
def page(node: Node, open_page: Callable[..., Any]) -> Iterator[Page]:
    with open_page(node) as opened:
        yield opened


def field(page: Page) -> Locator:
    return page.get_by_label("Message", exact=True)


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


def texts(page: Page) -> Locator:
    return page.locator(".said > p, .markdown")


def listed(page: Page) -> Locator:
    return page.get_by_role("navigation", name="Conversations").get_by_role("listitem")


def say(node: Node, page: Page, question: str, answer: str) -> None:
    node.backend.script = Script(answer=answer)
    field(page).fill(question)
    field(page).press("Enter")
    expect(page.locator(".markdown").last).to_have_text(answer)
    expect(button(page, "Send")).to_be_visible()


def begin(node: Node, page: Page) -> Callable[[], None]:
    """Begin the answer `abc`, which waits after its first letter. Returns what lets it end."""
    pace = node.run(trio.Event)
    node.backend.script = Script(answer="abc", pace=pace)
    field(page).fill("slow")
    field(page).press("Enter")
    expect(page.locator(".markdown").last).to_have_text("a")
    return lambda: node.run(pace.set)


def last_prompt(node: Node) -> str:
    return tiny_tokenizer().decode(list(node.backend.requests[-1].prompt_ids))


def wait_idle(node: Node) -> None:
    trio.from_thread.run(node.backend.wait_idle, trio_token=node.token)


@contextmanager
def second_tab(page: Page) -> Iterator[Page]:
    with closing(page.context.new_page()) as other:
        other.on("dialog", lambda dialog: dialog.accept())
        other.goto(page.url)
        yield other


def test_a_new_chat_is_empty_and_has_the_last_options(node: Node, page: Page):
    page.get_by_label("Options").click()
    page.get_by_label("System prompt").fill("RULE")
    page.get_by_label("Temperature").fill("7")
    page.get_by_label("System prompt").press("Escape")
    page.locator("input[type=file]").first.set_input_files({"name": "a.txt", "mimeType": "text/plain", "buffer": b"1"})
    say(node, page, "one", "A")
    page.get_by_role("link", name="New chat").click()
    expect(page.get_by_text("System prompt: RULE")).to_be_visible()
    expect(field(page)).to_have_value("")
    expect(page.get_by_role("list", name="Files")).to_have_count(0)
    page.get_by_label("Options").click()
    page.get_by_label("System prompt").fill("SECRET")
    page.get_by_label("Private").check()
    page.keyboard.press("Escape")
    say(node, page, "two", "B")
    assert node.backend.requests[-1].sampling.temperature == 2
    assert "SECRET" not in page.evaluate("JSON.stringify([localStorage, sessionStorage])")


def set_private(page: Page, is_private: bool) -> None:
    page.get_by_label("Options").click()
    page.get_by_label("Private").set_checked(is_private)
    page.keyboard.press("Escape")


def storage(page: Page) -> str:
    return page.evaluate("JSON.stringify([localStorage, sessionStorage, document.title])")


def visit_models(page: Page) -> None:
    for panel in ("Models", "Chat"):
        link = page.get_by_role("navigation", name="Panels").get_by_role("link", name=panel)
        link.click()
        expect(link).to_have_attribute("aria-current", "page")


def test_only_the_user_switches_private_off(node: Node, page: Page):
    banner = page.get_by_text("Private chat.")
    set_private(page, True)
    field(page).fill("SECRET")
    visit_models(page)
    expect(field(page)).to_have_value("SECRET")
    for leave in (lambda: None, page.reload, page.get_by_role("link", name="New chat").click):
        leave()
        expect(page.get_by_role("article")).to_have_count(0)
        expect(banner).to_be_visible()
        say(node, page, "SECRET", "A")
        assert "SECRET" not in storage(page)
    assert not any(each.stores_cache for each in node.backend.requests)
    expect(page.get_by_role("link", name="Private: SECRET")).to_have_count(2)
    set_private(page, False)
    page.reload()
    expect(texts(page)).to_have_text(["SECRET", "A"])
    page.get_by_role("link", name="New chat").click()
    expect(page.get_by_role("article")).to_have_count(0)
    expect(banner).to_be_hidden()


def test_a_chat_that_becomes_private_leaves_nothing_in_any_tab(node: Node, page: Page):
    page.get_by_label("Options").click()
    page.get_by_label("System prompt").fill("SECRET rule")
    page.keyboard.press("Escape")
    say(node, page, "SECRET question", "SECRET response")
    with closing(page.context.new_page()) as other:
        other.goto(page.url)
        for tab in (other, page):
            field(tab).fill("SECRET draft")
            button(tab, "Edit this message").click()
            expect(field(tab)).to_have_value("SECRET question")
            field(tab).fill("SECRET edit")
        set_private(page, True)
        for tab in (page, other):
            expect(tab.get_by_text("Private chat.")).to_be_visible()
            assert "SECRET" not in storage(tab)
    visit_models(page)
    expect(field(page)).to_have_value("SECRET edit")
    button(page, "Cancel").click()
    expect(field(page)).to_have_value("SECRET draft")
    assert "SECRET" not in storage(page)


def test_a_changed_edit_is_discarded_only_after_a_question(node: Node, page: Page):
    say(node, page, "one", "A")
    say(node, page, "two", "B")
    page.evaluate("window.asked = 0; window.confirm = () => ++asked > 1; 0")
    edits = button(page, "Edit this message")
    for edit, text in ((edits.last, "two"), (edits.first, "one")):
        edit.click()
        expect(field(page)).to_have_value(text)
    field(page).fill("better")
    for edit, asked, text in ((edits.first, 0, "better"), (edits.last, 1, "better"), (edits.last, 2, "two")):
        edit.click()
        expect(field(page)).to_have_value(text)
        assert page.evaluate("asked") == asked


def test_edits_and_further_tries_keep_the_earlier_versions(node: Node, page: Page):
    say(node, page, "one", "A")
    say(node, page, "two", "B")
    node.backend.script = Script(answer="C")
    button(page, "Try again").click()
    expect(texts(page)).to_have_text(["one", "A", "two", "C"])
    button(page, "Previous version").click()
    button(page, "Edit this message").first.click()
    expect(texts(page)).to_have_text(["one", "A", "two", "B"])
    field(page).fill("better")
    page.reload()
    expect(field(page)).to_have_value("better")
    say(node, page, "best", "D")
    expect(texts(page)).to_have_text(["best", "D"])
    assert "two" not in last_prompt(node)
    page.reload()
    button(page, "Previous version").click()
    button(page, "Next version").last.click()
    expect(texts(page)).to_have_text(["one", "A", "two", "C"])


def test_the_up_arrow_edits_and_escape_cancels(node: Node, page: Page):
    say(node, page, "one", "A")
    field(page).press("ArrowUp")
    expect(field(page)).to_have_value("one")
    field(page).press("Escape")
    expect(field(page)).to_have_value("")
    say(node, page, "two", "B")
    expect(texts(page)).to_have_text(["one", "A", "two", "B"])


def test_a_stopped_answer_can_be_continued(node: Node, page: Page):
    begin(node, page)
    button(page, "Stop").click()
    expect(page.locator(".event")).to_contain_text("Stopped.")
    expect(page.get_by_role("alert")).to_have_count(0)
    node.backend.script = Script(answer=" rest")
    button(page, "Continue").click()
    expect(texts(page)).to_have_text(["slow", "a rest"])
    expect(button(page, "Try again")).to_be_visible()
    expect(button(page, "Continue")).to_have_count(0)
    assert last_prompt(node).endswith("assistant\na")


def test_an_answer_stays_in_its_chat_and_keeps_its_new_name(node: Node, page: Page):
    end = begin(node, page)
    listed(page).hover()
    button(page, "Rename slow").click()
    page.keyboard.type("Mine <b>\n")
    page.get_by_role("link", name="New chat").click()
    expect(page.get_by_role("article")).to_have_count(0)
    say(node, page, "other", "B")
    end()
    wait_idle(node)
    expect(texts(page)).to_have_text(["other", "B"])
    page.get_by_role("link", name="Mine <b>").click()
    expect(texts(page)).to_have_text(["slow", "abc"])


@pytest.mark.parametrize("is_in_other_tab", [False, True])
def test_a_deleted_chat_ends_its_answer_and_stays_deleted(node: Node, page: Page, is_in_other_tab: bool):
    begin(node, page)
    field(page).fill("typed")
    with second_tab(page) as other:
        deleting = other if is_in_other_tab else page
        listed(deleting).hover()
        button(deleting, "Delete slow").click()
        wait_idle(node)
        expect(field(page)).to_have_value("typed" if is_in_other_tab else "")
        page.reload()
        for each in (page, other):
            expect(each.get_by_text("What would you like to know?")).to_be_visible()
            expect(listed(each)).to_have_count(0)


def test_a_second_tab_follows_an_answer_and_can_stop_it(node: Node, page: Page):
    begin(node, page)
    with second_tab(page) as other:
        expect(texts(other)).to_have_text(["slow", "a"])  # the first tab saves once a second
        button(other, "Stop").click()
        wait_idle(node)
        expect(page.get_by_text("Stopped.", exact=True)).to_be_visible()
        expect(texts(other)).to_have_text(["slow", "a"])
        say(node, other, "two", "B")
        expect(texts(page)).to_have_text(["slow", "a", "two", "B"])
        expect(button(page, "Send")).to_be_visible()
        say(node, page, "three", "C")
        expect(texts(other)).to_have_text(["slow", "a", "two", "B", "three", "C"])


def test_a_full_storage_keeps_what_it_had(node: Node, page: Page):
    say(node, page, "one", "A")
    page.evaluate(FILL_STORAGE)
    say(node, page, "two", "B")
    expect(page.get_by_role("alert")).to_contain_text("storage is full")
    page.reload()
    expect(texts(page)).to_contain_text(["one", "A"])


def test_a_chat_is_exported_as_markdown(node: Node, page: Page):
    say(node, page, "Why a/b?", "Grüße")
    with page.expect_download() as download:
        button(page, "Export as Markdown").click()
    assert download.value.suggested_filename == "Why ab.md"
    saved = Path(download.value.path()).read_text(encoding="utf-8")
    assert saved == "# Why a/b?\n\n## You\n\nWhy a/b?\n\n## tiny\n\nGrüße\n"


def test_an_export_has_neither_html_nor_control_characters(node: Node, page: Page):
    say(node, page, "<img src=x> `<b>` 1 < 2\x1b[31m\n\n```html\n<p>\n```", "Yes")
    with page.expect_download() as download:
        button(page, "Export as Markdown").click()
    saved = Path(download.value.path()).read_text(encoding="utf-8")
    assert "\\<img src=x> `<b>` 1 < 2\ufffd[31m\n\n```html\n<p>\n```\n" in saved


def test_the_chat_stays_open_across_panels(node: Node, page: Page):
    say(node, page, "Which city?", "Paris.")
    page.get_by_role("link", name="Mesh", exact=True).click()
    expect(page.locator(".messages")).to_have_count(0)
    page.get_by_role("link", name="Chat", exact=True).click()
    expect(page.get_by_role("article").last).to_contain_text("Paris.")


def test_thinking_and_samplers_reach_the_request(node: Node, page: Page):
    page.get_by_label("Options").click()
    page.get_by_label("Thinking").select_option("off")
    page.get_by_label("Top-k").fill("7")
    page.keyboard.press("Escape")
    with page.expect_request("**/chat/completions") as request:
        say(node, page, "Go", "Gone.")
    assert (request.value.post_data_json["reasoning_effort"], node.backend.requests[-1].sampling.top_k) == ("off", 7)


def refuse_questions(page: Page) -> None:
    page.evaluate("window.asked = []; window.confirm = (question) => !asked.push(question); 0")


def test_a_chat_that_becomes_private_leaves_the_disks_also_after_a_reload(node: Node, page: Page):
    say(node, page, "one", "A")
    store = node.backend.cache.stores[NODE_IDS[1]]
    node.backend.cache.fill(NODE_IDS[1])
    others_bytes = store.size_bytes
    for is_reached in (True, False):
        node.backend.cache.fill(NODE_IDS[1], salt=node.backend.requests[-1].cache_salt)
        assert store.size_bytes > others_bytes
        if is_reached:
            with page.expect_response("**/cache/chats/*"):
                set_private(page, True)
            set_private(page, False)
            say(node, page, "two", "B")
        else:
            with page.route("**/cache/chats/*", lambda route: route.abort()):
                set_private(page, True)
                expect(page.get_by_text("Its cache is being deleted")).to_be_visible()
            with page.expect_response("**/cache/chats/*"):
                page.reload()
        assert store.size_bytes == others_bytes


def test_a_private_chat_an_edit_and_a_name_stay_unless_the_user_agrees(node: Node, page: Page):
    set_private(page, True)
    say(node, page, "SECRET", "A")
    refuse_questions(page)
    page.get_by_label("Options").click()
    page.get_by_label("Private").click()
    expect(page.get_by_label("Private")).to_be_checked()
    page.keyboard.press("Escape")
    assert "SECRET" not in storage(page)
    button(page, "Edit this message").click()
    expect(field(page)).to_have_value("SECRET")
    field(page).fill("changed")
    field(page).press("Escape")
    button(page, "Cancel").click()
    expect(field(page)).to_have_value("changed")
    listed(page).hover()
    button(page, "Rename SECRET").click()
    page.get_by_label("Name of the chat").fill("Salaries")
    page.keyboard.press("Escape")
    expect(page.get_by_label("Name of the chat")).to_have_value("Salaries")
    assert [each.split()[0] for each in page.evaluate("asked")] == ["Store", "Discard", "Discard", "Discard"]


def test_a_new_chat_keeps_its_options_and_files_through_a_reload_and_a_suggestion(node: Node, page: Page):
    httpx.post(f"{node.url}/api/copy", json={"source": "fake/tiny", "destination": "zebra"}, trust_env=False)
    choice = page.get_by_role("combobox", name="Model")
    choice.select_option("zebra")
    page.get_by_label("Options").click()
    page.get_by_label("System prompt").fill("RULE")
    page.get_by_label("Max output tokens").fill("7")
    page.reload()
    expect(page.get_by_text("System prompt: RULE")).to_be_visible()
    expect(choice).to_have_value("zebra")
    page.locator("input[type=file]").first.set_input_files({"name": "a.txt", "mimeType": "text/plain", "buffer": b"1"})
    page.get_by_role("button", name="Plan a week").click()
    expect(field(page)).to_have_value("Plan a week of simple dinners for two people.")
    say(node, page, "one", "A")
    expect(page.get_by_role("article").first).to_contain_text("a.txt")
    assert node.backend.requests[-1].max_new_tokens == 7
