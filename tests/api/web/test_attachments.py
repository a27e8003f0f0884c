"""An attachment reaches the model whole, or the page says what is missing."""

from __future__ import annotations

import base64
import io
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from PIL import Image
from playwright.sync_api import Locator, Page, Route, expect

from meshinfer.base.ids import NodeId
from tests.api.images.pictures import flag, saved
from tests.api.web.conftest import Node
from tests.api.web.test_backup import back_up, restore
from tests.api.web.test_chat_history import button, field, last_prompt, say
from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.extras.documents.handmade import at, pdf
from tests.tools.backend import Script

DOCUMENTS = "**/documents?*"
FILL_DRAFTS = """() => {
    for (let size = 2 ** 22; size > 1000; size /= 2) try { sessionStorage.setItem(size, "x".repeat(size)) } catch {}
}"""


@pytest.fixture
def node(start_node: Callable[..., Node]) -> Node:
    started = start_node()
    started.backend.take_images()
    return started


@pytest.fixture
def page(node: Node, open_page: Callable[..., Any]) -> Iterator[Page]:
    with open_page(node) as opened:
        yield opened
        opened.unroute_all()
        opened.evaluate("sessionStorage.clear()")


def attach(page: Page, *files: tuple[str, bytes]) -> None:
    chosen = page.locator(".composer input[type=file]")
    chosen.set_input_files([{"name": name, "mimeType": "", "buffer": content} for name, content in files])


def added(page: Page) -> Locator:
    """The documents that have been read."""
    return page.locator(".composer summary")


def reply(route: Route, text: str) -> None:
    route.fulfill(json={"format": "text", "text": text, "images": [], "notices": [], "sections": [], "beginnings": []})


def send_while_reading(page: Page, name: str) -> Route:
    """Attach a file and press Enter. Returns the request that reads the file, which has no response yet."""
    held = list[Route]()
    page.route(DOCUMENTS, held.append, times=1)
    attach(page, (name, b"1"))
    expect(page.get_by_role("list", name="Files")).to_contain_text("reading")
    field(page).fill("Well?")
    field(page).press("Enter")
    while not held:
        page.wait_for_timeout(10)  # Playwright calls handlers only while it waits
    return held[0]


@pytest.mark.ci
def test_files_of_one_name_arrive_and_every_refusal_and_notice_is_shown(node: Node, page: Page, tmp_path: Path):
    with closing(page.context.new_page()) as printer:
        printer.set_content('<p>Grüße 50,000</p><p style="break-before: page">The end</p>')
        printed = printer.pdf()
    polish = "Imię;Kwota\r\nPaweł Dąbrowski;12,50 zł\r\n".encode("cp1250")
    attach(page, ("a.pdf", printed), ("cut.pdf", printed[:200]), ("b.bin", bytes(range(9)) * 9), ("a.csv", polish))
    attach(page, ("a.csv", b"second"))
    expect(added(page)).to_contain_text(["a.pdf", "a.csv", "a (2).csv"])
    expect(page.get_by_role("alert")).to_contain_text(["cut.pdf", "b.bin"])
    expect(page.locator(".composer .notice")).to_contain_text("a.csv")
    added(page).first.press("Enter")
    expect(page.get_by_label("Text of a.pdf")).to_contain_text("Grüße 50,000")
    assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
    page.screenshot(path=tmp_path / "added.png")
    for name in ("cut.pdf", "b.bin"):
        button(page, f"Remove {name}").click()
    with page.expect_request("**/v1/chat/completions") as request:
        say(node, page, "What is it?", "A")
    content = (request.value.post_data_json or {})["messages"][-1]["content"]
    assert all(part in content for part in ("Grüße 50,000", "The end", "Paweł", "a (2).csv:\n```\nsecond\n```"))
    page.reload()
    expect(page.get_by_role("note")).to_contain_text(["encoding"])
    page.locator(".said summary").last.click()
    expect(page.get_by_label("Text of a (2).csv")).to_have_text("second")
    used = len(node.backend.requests[-1].prompt_ids)
    expect(page.get_by_label("Context used")).to_have_js_property("value", used + 2)  # "A" and the end token
    expect(page).to_have_title("What is it? · meshinfer")
    page.screenshot(path=tmp_path / "sent.png")


def test_a_message_waits_for_its_file_and_stays_if_that_fails_or_is_too_long(node: Node, page: Page):
    node.backend.script = Script(answer="fine")
    send_while_reading(page, "a.txt").fulfill(status=404)
    expect(page.get_by_role("alert")).to_contain_text("a.txt was not read")
    button(page, "Remove a.txt").click()
    reply(send_while_reading(page, "long.txt"), "x" * 20_000)
    expect(page.locator(".composer .notice")).to_contain_text("and tiny takes 4,096")
    button(page, "Remove long.txt").click()
    reply(send_while_reading(page, "b.txt"), "short")
    expect(page.locator(".markdown")).to_have_text("fine")
    assert len(node.backend.requests) == 1
    assert "b.txt:\n```\nshort\n```\n\nWell?" in last_prompt(node)


@pytest.mark.ci
def test_the_parts_of_a_long_document_can_be_chosen(node: Node, page: Page):
    attach(page, ("long.txt", "".join(f"the end of line {number}\n" for number in range(2000)).encode()))
    expect(page.locator(".composer .notice")).to_contain_text(re.compile(r"About \d of the 14 parts of long.txt would"))
    button(page, "Use only those").click()
    parts = page.get_by_label("parts of long.txt to send")
    expect(parts).to_have_value(re.compile("^1"))
    expect(page.locator(".composer .notice")).to_have_count(0)
    for choice, expected in (("15", page.get_by_role("alert")), ("14", added(page))):
        parts.fill(choice)
        parts.press("Enter")
        expect(expected).to_contain_text("long.txt")
    say(node, page, "Well?", "fine")
    assert ("line 1999" in last_prompt(node), "line 0" in last_prompt(node)) == (True, False)


def book(pages: int, lines: int) -> bytes:
    text = "".join(at(50, 750 - 12 * line, f"line {line} " + "of a long book " * 4) for line in range(lines))
    return pdf(*[text] * pages)


def choose(page: Page, pages: str) -> Locator:
    chosen = page.get_by_label("pages of a.pdf to send")
    chosen.fill(pages)
    chosen.press("Enter")
    return chosen


def sent_pages(node: Node) -> list[int]:
    return [*map(int, re.findall(r"\[page (\d+)\]", last_prompt(node)))]


@pytest.mark.ci
def test_exactly_the_chosen_pages_are_sent(node: Node, page: Page):
    attach(page, ("a.pdf", book(60, 4)))
    expect(choose(page, "58-70,3,")).to_have_value("3,58-60")
    choose(page, "61-65")
    expect(page.get_by_role("alert")).to_contain_text("from 1 to 60")
    field(page).fill("Well?")
    field(page).press("Enter")
    expect(button(page, "Send")).to_be_disabled()
    page.reload()
    chosen = choose(page, "1-30")
    expect(page.locator(".composer .notice")).to_contain_text("of the 30 pages")
    expect(chosen).to_be_focused()
    page.reload()
    chosen.fill("1-3,40-60")
    button(page, "Use only those").click()
    expect(chosen).to_have_value(re.compile(r"^1-3,40-4\d$"))
    last = int(chosen.input_value()[-2:])
    say(node, page, "Well?", "fine")
    assert (len(node.backend.requests), sent_pages(node)) == (1, [1, 2, 3, *range(40, last + 1)])


@pytest.mark.ci
def test_a_refused_message_is_shortened_by_pages_and_its_document_then_stays(node: Node, page: Page):
    attach(page, ("a.pdf", book(60, 4)))
    expect(page.locator(".composer .notice")).to_contain_text("would fit")
    button(page, "Send").click()
    button(page, "Shorten the message").click()
    expect(page.get_by_label("pages of a.pdf to send")).to_be_visible()
    page.reload()
    choose(page, "7-16")
    for turn in range(4):
        say(node, page, "And then? " * 50, f"fine {turn}")
    expect(page.locator(".message").last).to_contain_text("did not see")
    expect(page.get_by_text("prefix cache miss")).to_have_count(0)
    expect(page.locator(".said summary")).to_contain_text("only pages 7-16")
    assert sent_pages(node) == [*range(7, 17)]
    attach(page, ("b.txt", b"word " * 400))
    button(page, "Send").click()
    expect(page.get_by_role("alert").get_by_role("link", name="Start a new chat")).to_be_visible()


@pytest.mark.ci
def test_two_long_documents_share_the_context_and_a_lost_file_gets_advice(page: Page):
    names = [f"{'a very long name ' * 12}{number}.pdf" for number in (1, 2)]
    attach(page, *((name, book(20, 4)) for name in names))
    notice = page.locator(".composer .notice")
    expect(notice).to_contain_text(re.compile("1.pdf would fit.*2.pdf would fit"))
    button(page, "Send").click()
    expect(button(page, "Shorten the message")).to_be_visible()
    assert page.locator(".said summary").first.evaluate("(name) => name.offsetHeight") < 60
    page.reload()
    button(page, "Shorten the message").click()
    expect(notice).to_contain_text("To choose pages, remove")


@pytest.mark.ci
def test_a_document_beyond_the_size_limit_is_advised_by_the_context(page: Page):
    attach(page, ("huge.txt", b"the end of a line\n" * 120_000))
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"About 1 of the \d+ parts"))
    button(page, "Use only those").click()
    expect(added(page)).to_have_count(1)
    expect(page.locator(".composer .notice")).to_have_count(0)


def test_the_file_of_a_draft_leaves_the_browser_with_the_draft_or_in_a_private_chat(node: Node, page: Page):
    stored = 'import("./page/database.js").then((it) => it.transact("readonly", (store) => store.count()))'
    attach(page, ("a.txt", b"first"))
    say(node, page, "Well?", "fine")
    attach(page, ("b.txt", b"second"))
    expect(added(page)).to_have_count(1)
    assert page.evaluate(stored) == 1
    page.get_by_label("Options").click()
    page.get_by_label("Private").check()
    assert page.evaluate(stored) == 0


@pytest.mark.ci
def test_a_reload_reads_attachments_again_or_names_those_that_it_loses(page: Page):
    page.route(DOCUMENTS, lambda route: reply(route, "x" * 5000))
    page.evaluate(FILL_DRAFTS)
    attach(page, ("long.txt", b"1"))
    expect(added(page)).to_have_count(1)
    send_while_reading(page, "slow.txt")
    page.reload()
    expect(added(page)).to_contain_text(["long.txt", "slow.txt"])
    page.evaluate('import("./page/database.js").then((it) => it.transact("readwrite", (store) => store.clear()))')
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text(["long.txt was lost", "slow.txt was lost"])
    expect(field(page)).to_have_value("Well?")


@pytest.mark.ci
def test_the_pages_of_a_scan_follow_the_model_and_stay_with_their_file(node: Node, page: Page):
    def set_capabilities(*names: str) -> None:
        """Stand in for the choice of another model. The page asks again when a node joins."""
        listed = {"models": [{"model_id": "fake/tiny", "capabilities": names, "context_length": 4096}]}
        page.route(f"{node.url}/models", lambda route: route.fulfill(json=listed))
        node.run(lambda: node.backend.set_card(NodeId(f"12D3KooWFake{len(names)}"), name="new"))

    attach(page, ("scan.tif", saved(flag(), "TIFF", save_all=True, append_images=[flag().rotate(90, expand=True)])))
    expect(added(page)).to_contain_text("2 images")
    set_capabilities("completion")
    expect(page.get_by_role("alert")).to_contain_text("scan.tif")
    set_capabilities("completion", "vision")
    expect(added(page)).to_contain_text("2 images")
    say(node, page, "What is it?", "A")
    assert "scan.tif, page 2:" in last_prompt(node)
    page.get_by_label("Earlier conversations").dispatch_event("click")
    backup = back_up(page)
    page.evaluate("localStorage.clear()")
    expect(restore(page, backup)).to_contain_text("Imported 1")
    page.reload()
    page.get_by_label("Edit this message").click()
    added(page).click()
    expect(page.locator(".composer").get_by_role("img")).to_have_count(2)
    button(page, "Remove scan.tif").click()
    say(node, page, "And now?", "B")
    assert [len(request.image_files) for request in node.backend.requests] == [2, 0]


@pytest.mark.slow
def test_white_on_transparency_stays_visible_and_an_animation_is_named(node: Node, page: Page):
    large = Image.new("RGBA", (2100, 2100))
    large.paste("white", (500, 500, 1500, 1500))
    frames = {"save_all": True, "append_images": [Image.new("RGB", flag().size, "green")]}
    moving = [(f"a.{kind}", saved(flag(), kind, **frames)) for kind in ("gif", "png", "webp")]
    attach(page, ("logo.png", saved(large)), ("still.gif", saved(flag(), "GIF")), *moving)
    notices = [f"{name} is animated. The model sees only its first frame." for name, _ in moving]
    expect(page.locator(".composer .notice")).to_have_text(notices)
    url = page.get_by_role("img", name="logo.png").get_attribute("src") or ""
    converted = Image.open(io.BytesIO(base64.b64decode(url.partition(",")[2]))).convert("L")
    assert (converted.getpixel((0, 0)), converted.getpixel((1000, 1000))) == (0, 255)
    say(node, page, "What is it?", "A")
    expect(page.get_by_role("note")).to_have_text(notices)
