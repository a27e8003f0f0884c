"""Keys for clients and the pause, on the page."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import httpx
import pytest
import trio
from playwright.sync_api import expect

from meshinfer.api.backend import MemberEntry
from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.tools.backend import MODEL_ID, NODE_IDS, Script


@pytest.mark.ci
def test_the_link_of_a_key_opens_only_the_chat(start_node: Callable[..., Any], open_page: Callable[..., Any]) -> None:
    node = start_node(api_key="secret")
    node.backend.script = Script(answer="Hello, phone.")
    node.backend.set_card(NODE_IDS[0], api_url=node.url)
    key = httpx.post(f"{node.url}/keys", json={"name": "script"}, headers={"x-api-key": "secret"}).json()["key"]
    httpx.post(f"{node.url}/v1/responses", json={"model": MODEL_ID, "input": "hi"}, headers={"x-api-key": key})
    with open_page(node, "#key=secret") as page:
        page.get_by_role("link", name="Connect", exact=True).click()
        for name in ("<b>phone", "tablet"):
            page.get_by_label("Name of the new key").fill(name)
            page.get_by_role("button", name="Add a key").click()
            expect(page.get_by_text(f"This is the key for {name}.")).to_be_visible()
        expect(page.get_by_role("img", name="QR code of the link").first).to_be_visible()
        assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
        script = page.get_by_role("listitem").filter(has_text="script")
        expect(script).to_contain_text("tiny: 1 request")
        expect(script.get_by_text("no expiry")).to_be_visible()
        script.get_by_role("combobox").select_option("expires now")
        with page.expect_event("dialog", lambda dialog: "expire now?" in dialog.message):
            script.get_by_role("button", name="Save").click()
        expect(script.get_by_text("expired")).to_be_visible()
        script.get_by_role("combobox").press("ArrowDown")
        expect(script.get_by_role("button", name="Save")).to_be_enabled()
        listed = httpx.get(f"{node.url}/keys", headers={"x-api-key": "secret"}).json()["keys"]
        assert [each["name"] for each in listed if each["is_expired"]] == ["script"]
        script.get_by_role("button", name="Renew").click()
        expect(script.get_by_text("expired")).to_have_count(0)
        page.get_by_label("Name of the new key").fill("a/b")
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert").locator("p").first).to_contain_text("with no slash")
        link = page.get_by_text("/#key=").first.inner_text()
        (remove := page.get_by_role("button", name="Remove the key <b>phone")).click()
        expect(remove).to_have_count(0)
        with page.expect_event("dialog", lambda dialog: "deletes its 1 stored response" in dialog.message):
            (remove := page.get_by_role("button", name="Remove the key script")).click()
        expect(remove).to_have_count(0)
    with open_page(node, link.removeprefix(f"{node.url}/").strip()) as page:
        expect(page.get_by_role("navigation", name="Panels").get_by_role("link")).to_have_text(["Chat", "Connect"])
        assert "key=" not in page.url
        page.get_by_label("Message", exact=True).fill("Hello")
        page.keyboard.press("Enter")
        expect(page.get_by_text("Hello, phone.")).to_be_visible()
        page.get_by_role("link", name="Connect", exact=True).click()
        expect(page.get_by_role("heading", level=2)).to_have_text(
            ["Use it from your program", "Your usage", "Your stored data"]
        )
        expect(page.get_by_text(re.compile(r"Last used .* 1 request, \d+ tokens in"))).to_be_visible()
        httpx.put(f"{node.url}/keys/tablet", json={"expires_in": 0}, headers={"x-api-key": "secret"})
        expect(page.get_by_role("alert")).to_contain_text("This key has expired")
    assert node.backend.requests[-1].cache_salt


def test_a_pause_names_the_models_that_stop(start_node: Callable[..., Any], open_page: Callable[..., Any]) -> None:
    node = start_node()
    node.backend.pausing.needed_by = [MODEL_ID]
    with open_page(node, "#/mesh") as page:
        page.evaluate("() => { window.confirm = (text) => (window.question = text) }")
        page.get_by_label("Duration of the pause").select_option("for 2 hours")
        page.get_by_role("button", name="Pause", exact=True).click()
        expect(page.get_by_text("It is paused until")).to_be_visible()
        assert page.evaluate("window.question") == "tiny cannot run without laptop-0. Pause anyway?"
        page.get_by_role("button", name="Resume").click()
        expect(page.get_by_role("button", name="Pause", exact=True)).to_be_visible()
        node.run(lambda: node.backend.set_card(NODE_IDS[1], paused=True, paused_until=2**31, draining=True))
        expect(page.locator(".laptop", has_text="laptop-1")).to_contain_text("paused")
        node.backend.missing.append(MemberEntry(NODE_IDS[0], "laptop-0", "paused", "", node.run(trio.current_time)))
        expect(page.get_by_text("You can resume it below.")).to_be_visible()
        node.backend.missing.append(MemberEntry(NODE_IDS[1], "laptop-1", "paused", "", node.run(trio.current_time)))
        expect(page.get_by_text(re.compile("It resumes by itself on .* in its own Mesh panel"))).to_be_visible()
        reason = (
            "laptop-1 is paused: `meshinfer resume` there ends that. It cannot take part, but --layers requires it."
        )
        module = "new URL('html.js', document.querySelector('script[type=module]').src)"
        said = page.evaluate(f"async (text) => (await import({module})).said(text).join('')", reason)
        assert said.startswith(
            "laptop-1 is paused: Resume in the Mesh panel there ends that. It cannot take part, but your split requires it. "
            "The pause of laptop-1 ends by itself on "
        )
    assert not node.backend.pausing.is_paused
