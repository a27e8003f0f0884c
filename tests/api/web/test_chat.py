"""Chatting in the page: what a person does and sees."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
import trio
from playwright.sync_api import Page, expect

from meshinfer.base.errors import NoRoom, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.wire.interruptions import AbsentNode, Interruption
from tests.tools.backend import Script
from tests.tools.text import tiny_tokenizer

ANSWER = """<think>Let me see.</think>**Bold** and `code`, <img src=x onerror=alert(1)>, [bad](javascript:alert(1)), [good](https://example.org).

```python
print("<b>hello</b>")
```

| a | b |
|---|---|
| 1 | 2 |
"""
FILL_STORAGE = """() => {
    for (let size = 2 ** 21, id = 0; size > 8; id += 1) {
        const messages = [{ role: "user", content: "x".repeat(size) }];
        try {
            localStorage.setItem(`meshinfer.conversation.${id}`, JSON.stringify({ id, updated: id, messages }));
        } catch {
            size /= 2;
        }
    }
}"""


def _ask(page: Page, text: str) -> None:
    page.get_by_label("Message", exact=True).fill(text)
    page.keyboard.press("Enter")


def test_an_answer_is_formatted_and_its_markup_stays_text(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.script = Script(answer=ANSWER)
    with open_page(node) as page:
        _ask(page, "<script>alert(1)</script> hi")
        answer = page.get_by_role("article").last
        expect(answer.get_by_role("button", name="Try again")).to_be_visible()
        expect(page.get_by_role("article").first).to_have_text("<script>alert(1)</script> hi")
        expect(answer.get_by_text("Let me see.")).to_be_hidden()
        answer.get_by_text("Thought").click()  # it has no duration if the whole answer arrived at once
        expect(answer.get_by_text("Let me see.")).to_be_visible()
        expect(answer.locator("strong")).to_have_text("Bold")
        expect(answer.locator("pre")).to_have_text('print("<b>hello</b>")')
        expect(answer.locator("img")).to_have_count(0)
        expect(answer.get_by_text("<img src=x onerror=alert(1)>")).to_be_visible()
        expect(answer.get_by_role("link")).to_have_text(["good"])
        expect(answer.get_by_role("cell")).to_have_text(["1", "2"])
        page.reload()
        expect(page.get_by_role("article").last.locator("strong")).to_have_text("Bold")


def test_a_person_sees_the_loading_and_that_an_answer_goes_on_after_a_loss(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node(api_first_token_wait_seconds=0.05, api_heartbeat_seconds=0.05)
    load, pace = node.run(trio.Event), node.run(trio.Event)
    node.backend.script = Script(answer="one two", load=load, pace=pace, pause="repairing")
    with open_page(node) as page:
        _ask(page, "hello")
        answer = page.get_by_role("article").last
        expect(answer.get_by_text("Loading the model")).to_be_visible()
        expect(answer.get_by_role("progressbar")).to_have_attribute("value", "0.5")
        node.run(load.set)
        expect(answer.get_by_text("moved or restarted. The response will resume shortly.")).to_be_visible()
        node.run(pace.set)
        expect(answer.get_by_text("one two")).to_be_visible()
        expect(answer.get_by_text("moved or restarted during this response. It resumed after")).to_be_visible()


def test_a_response_names_the_laptop_that_it_waits_for(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node(api_heartbeat_seconds=0.05)
    node.backend.script = Script(answer="one two", pace=node.run(trio.Event), pause="repairing", waits_for="ben's\n<b>")
    with open_page(node) as page:
        _ask(page, "hello")
        answer = page.get_by_role("article").last
        expect(answer).to_contain_text("will resume by itself. Waiting for ben's <b>")
        page.get_by_role("button", name="Stop").click()
        expect(answer.get_by_text("Stopped.")).to_be_visible()


def test_every_panel_reports_a_loss_in_the_agents_words(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node(api_heartbeat_seconds=0.05)
    node.backend.script = Script(answer="one two", pace=node.run(trio.Event), pause="repairing", waits_for="ben")
    with open_page(node) as page:
        _ask(page, "hello")
        expect(page.get_by_role("article").last).to_contain_text("Waiting for ben")
        ben = AbsentNode(NodeId("ben"), "ben", "lost", "09:30:00")
        node.backend.interrupted = [Interruption(node.backend.requests[0].model_id, (ben,), "switch", 25.0)]
        story = node.backend.interrupted[0].text
        expect(page.get_by_role("article").last).to_contain_text(story)
        expect(page.locator(".model-choice select")).to_contain_text("waiting for ben")
        page.get_by_role("link", name="Mesh", exact=True).click()
        expect(page.get_by_text(story).first).to_be_visible()
        expect(page.locator("header .dot")).to_have_class("dot busy")
        node.backend.interrupted = []
        expect(page.locator("header .dot")).to_have_class("dot good")


def test_a_pause_for_memory_blames_no_node(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node(api_heartbeat_seconds=0.05)
    pace = node.run(trio.Event)
    node.backend.script = Script(answer="one two", pace=pace, pause="loading")
    with open_page(node) as page:
        _ask(page, "hello")
        answer = page.get_by_role("article").last
        expect(answer.locator("strong")).to_have_text("The response will resume shortly.")
        node.run(pace.set)
        expect(answer.get_by_text("one two")).to_be_visible()
        expect(answer).not_to_contain_text("left")


def test_stopping_keeps_what_was_written_and_ends_the_request(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.script = Script(answer="abcdef", pace=node.run(trio.Event))
    with open_page(node) as page:
        _ask(page, "hello")
        answer = page.get_by_role("article").last
        expect(answer.locator(".markdown")).to_have_text("a")
        page.get_by_role("button", name="Stop").click()
        expect(answer.get_by_text("Stopped.")).to_be_visible()
        expect(answer.locator(".markdown")).to_have_text("a")
        trio.from_thread.run(node.backend.wait_idle, trio_token=node.token)
        expect(page.get_by_role("button", name="Send")).to_be_visible()


def test_a_question_can_be_changed(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    node.backend.script = Script(answer="fine")
    with open_page(node) as page:
        _ask(page, "first question")
        expect(page.get_by_text("fine")).to_be_visible()
        page.get_by_role("button", name="Edit this message").click()
        expect(page.get_by_label("Message", exact=True)).to_have_value("first question")
        _ask(page, "better question")
        expect(page.get_by_text("fine")).to_be_visible()
        expect(page.get_by_role("article")).to_have_count(2)
        expect(page.get_by_role("article").first.get_by_role("paragraph")).to_have_text("better question")


@pytest.mark.ci
def test_a_failure_is_one_sentence_with_a_button(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    node.backend.script = Script(fail=NoRoom("the model needs 9 GiB and 2 GiB are free", do="add a node"))
    with open_page(node) as page:
        _ask(page, "hello")
        alert = page.get_by_role("alert")
        expect(alert.get_by_text("The mesh has too little free memory for tiny.")).to_be_visible()
        expect(alert.get_by_role("link", name="Add a laptop")).to_be_visible()
        expect(alert.get_by_text("needs 9 GiB and 2 GiB are free")).to_be_hidden()
        alert.get_by_text("Details").click()
        expect(alert.get_by_text("needs 9 GiB and 2 GiB are free")).to_be_visible()
        node.backend.script = Script(fail=PeerLost("seat 1 is gone"))
        page.get_by_role("button", name="Try again").click()
        expect(alert).to_contain_text("stopped responding")
        expect(alert).not_to_contain_text(re.compile("seat", re.IGNORECASE))
        node.backend.script = Script(answer="there you are")
        alert.get_by_role("button", name="Try again").click()
        expect(page.get_by_text("there you are")).to_be_visible()
        expect(alert).to_have_count(0)
        page.get_by_label("Options").click()
        page.get_by_label("Max output tokens").fill("99999999999")
        page.keyboard.press("Escape")
        _ask(page, "again")
        alert.get_by_role("button", name="Reset the options").click()
        expect(page.get_by_text("there you are")).to_have_count(2)


@pytest.mark.ci
def test_a_long_chat_goes_on_and_its_answers_keep_their_laptops(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.script = Script(answer="fine")
    with open_page(node) as page:
        _ask(page, "x" * 5000)
        page.get_by_role("button", name="Shorten the message").click()
        expect(page.get_by_label("Message", exact=True)).to_have_value("x" * 5000)
        for count in (1, 2):
            _ask(page, "x" * 2500)
            expect(page.get_by_text("first token after")).to_have_count(count)
            expect(page.get_by_role("button", name="Send")).to_be_visible()
        page.reload()
        answer = page.get_by_role("article").last
        expect(answer).to_contain_text("did not see the 2 oldest messages")
        laptops = answer.get_by_role("group", name="Computed by").locator(".tag")
        expect(laptops).to_contain_text(["laptop-0", "laptop-1", "laptop-2"])


def test_full_storage_has_a_button_that_makes_space(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    node.backend.script = Script(answer="fine")
    with open_page(node) as page:
        page.evaluate(FILL_STORAGE)
        _ask(page, "hello")
        expect(page.get_by_text("first token after")).to_be_visible()
        page.get_by_role("alert").get_by_role("button", name="Delete the oldest chats").click()
        expect(page.get_by_role("alert")).to_have_count(0)
        page.reload()
        expect(page.get_by_text("fine")).to_be_visible()


def test_conversations_are_listed_and_can_be_deleted(
    start_node: Callable[..., Any], open_page: Callable[..., Any], screen: str
):
    node = start_node()
    node.backend.script = Script(answer="fine")
    with open_page(node) as page:
        for text in ("first question", "second question"):
            page.get_by_role("link", name="New chat").click()
            expect(page.get_by_role("article")).to_have_count(0)
            _ask(page, text)
            expect(page.get_by_text("fine")).to_be_visible()
        if screen == "narrow":
            page.get_by_role("button", name="Earlier conversations").click()
        listed = page.get_by_role("navigation", name="Conversations").get_by_role("listitem")
        expect(listed).to_have_text(["second question", "first question"])
        listed.last.hover()
        page.get_by_role("button", name="Delete first question").click()
        expect(listed).to_have_text(["second question"])


FORMULAS = r"""The \( a x^2 \) of
\[
x
= \frac{1}{2}
\]
costs $5 or $6, and $y_1$ is $HOME/$USER.

| left | right |
|---|--:|
| 1 | 2 |
"""


def test_formulas_are_drawn_and_prices_stay_text(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    node.backend.script = Script(answer=FORMULAS)
    with open_page(node) as page:
        _ask(page, "hello")
        answer = page.get_by_role("article").last
        expect(answer.locator("math")).to_have_count(3)
        expect(answer.locator("mfrac")).to_have_text("12")
        expect(answer.get_by_text("costs $5 or $6, and")).to_contain_text("is $HOME/$USER.")


def _hand_over(page: Page, event: str, *, text: str = "", files: dict[str, str] | None = None) -> bool:
    """Paste or drop something. True if the browser would do with it what it does on any page."""
    return page.get_by_label("Message", exact=True).evaluate(
        """(field, [event, text, files]) => {
            const data = new DataTransfer();
            if (text) data.setData("text/plain", text);
            for (const [name, content] of Object.entries(files)) data.items.add(new File([content], name));
            const options = { bubbles: true, cancelable: true, dataTransfer: data, clipboardData: data };
            return field.dispatchEvent(event === "paste" ? new ClipboardEvent(event, options) : new DragEvent(event, options));
        }""",
        [event, text, files or {}],
    )


@pytest.mark.ci
def test_a_dropped_file_and_a_long_pasted_text_are_sent_with_the_question(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.script = Script(answer="fine")
    with open_page(node) as page:
        assert _hand_over(page, "paste", text="short")
        assert not _hand_over(page, "drop", files={"<b>.txt": "Grüße\n", "photo.png": "\0"})
        expect(page.get_by_role("alert")).to_contain_text("photo.png")
        assert not _hand_over(page, "paste", text="word " * 2000)
        added = page.get_by_role("list", name="Files").get_by_role("listitem")
        expect(added).to_have_count(2)
        for name in ("Pasted text 1", "photo.png"):
            page.get_by_role("button", name=f"Remove {name}").click()
        page.get_by_label("Message", exact=True).fill("What is in it?")
        page.reload()  # nothing is lost
        expect(added).to_have_text(["<b>.txt 8 B of text"])
        page.keyboard.press("Enter")
        expect(page.get_by_text("fine")).to_be_visible()
        expect(page.get_by_role("article").first).to_contain_text("<b>.txt")
        (request,) = node.backend.requests
        prompt = tiny_tokenizer().decode(list(request.prompt_ids))
        assert "<b>.txt:\n```\nGrüße\n```\n\nWhat is in it?" in prompt


@pytest.mark.ci
def test_options_survive_news_that_arrive_while_they_are_typed(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    with open_page(node) as page:
        page.get_by_label("Options").click()
        for count, (label, text) in enumerate({"System prompt": "hello", "Temperature": "0.05"}.items(), start=4):
            page.get_by_label(label).press_sequentially(text[:-1])
            node.run(lambda name: node.backend.set_card(name, name=name), f"12D3KooWFake{count}")
            expect(page.get_by_text(f"{count} nodes")).to_be_visible()
            page.keyboard.type(text[-1])
            assert page.get_by_label(label).input_value() == text
        page.keyboard.press("Escape")
        _ask(page, "hello")
        expect(page.get_by_role("article").last.get_by_role("button", name="Try again")).to_be_visible()
        assert node.backend.requests[0].sampling.temperature == 0.05


@pytest.mark.ci
def test_a_message_that_only_lacks_memory_offers_another_laptop(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.context_tokens = 512
    with open_page(node) as page:
        _ask(page, "x" * 2000)
        alert = page.get_by_role("alert")
        expect(alert).to_contain_text("The mesh has too little memory for a message this long.")
        expect(alert.get_by_role("link", name="Add a laptop")).to_be_visible()
        expect(alert.get_by_role("button", name="Shorten the message")).to_be_visible()
