"""A phone chats with three laptops, and the one that served its page is killed in the middle of a response.

Each laptop and the phone's Chromium has a network namespace of its own, so the phone is a client like any other.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect, sync_playwright

from tests.api.web.conftest import QUIET, SCREENS, chromium_path
from tests.e2e.mesh import MODEL, PLACE_SECONDS, SETTLE_SECONDS, STORY_TIE_AT, assert_same_text, wait_until
from tests.tools.real_agents.agent_group import AgentGroup, agent_group
from tests.tools.real_agents.machines import CabledMachines

pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.root,
    pytest.mark.skipif(bool(CabledMachines.why_not()), reason=CabledMachines.why_not()),
    pytest.mark.timeout(600),
]

NAMES = ("anna", "ben", "chris")
STORY = "Write a story about a laptop."
TOKENS = 96
"""The response must outlast the kill, which comes after a tenth of it."""
PATIENCE_MS = 120_000
REQUEST = """import sys, urllib.request as web
request = web.Request(sys.argv[1], sys.argv[2].encode() or None, {"content-type": "application/json"})
sys.stdout.buffer.write(web.build_opener(web.ProxyHandler({})).open(request).read())"""
WATCH_PAUSES = """() => {
    let [text, since] = ["", performance.now()];
    window.longestPause = 0;
    new MutationObserver(() => {
        const now = document.querySelector("article.assistant .markdown")?.textContent;
        if (now === text) return;
        window.longestPause = Math.max(window.longestPause, performance.now() - since);
        [text, since] = [now, performance.now()];
    }).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""


class OpenLaptops(CabledMachines):
    """Laptops that are open to clients with keys. They have no owner's key."""

    def options(self, name: str) -> tuple[str, ...]:
        del name
        return ("--set", "api_open=true")


def as_owner(mesh: AgentGroup[OpenLaptops], name: str, path: str, body: Any = None) -> Any:
    """Send a request from the laptop itself, which needs no key."""
    url = f"http://127.0.0.1:{mesh.agents[name].url.rpartition(':')[2]}{path}"
    command = [*mesh.machines.prefix(name), sys.executable, "-I", "-c", REQUEST, url, json.dumps(body) if body else ""]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PLACE_SECONDS, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def split_the_model(mesh: AgentGroup[OpenLaptops]) -> None:
    def has_met_all(name: str) -> bool:
        nodes = as_owner(mesh, name, "/topology")["nodes"].values()
        return [len(node["links"]) for node in nodes] == [len(NAMES) - 1] * len(NAMES)

    def is_ready() -> bool:
        return [each["state"] for each in as_owner(mesh, "anna", "/instance")["instances"]] == ["ready"]

    wait_until(lambda: all(map(has_met_all, NAMES)), SETTLE_SECONDS, "the laptops meet")
    layers = [f"{name}=10" for name in NAMES]
    as_owner(mesh, "anna", "/instance", {"model_id": MODEL, "context": 512, "concurrency": 1, "layers": layers})
    wait_until(is_ready, PLACE_SECONDS, "the model is loaded")


@contextmanager
def phone(machines: OpenLaptops) -> Generator[Page]:
    launcher = machines.move_in("phone") / "chromium"
    command = shlex.join((*machines.prefix("phone"), chromium_path()))
    launcher.write_text(f'#!/bin/sh\nexec {command} "$@"\n', encoding="utf-8")
    launcher.chmod(0o755)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=launcher, args=(*QUIET, "--no-proxy-server"))
        page = browser.new_page(viewport=SCREENS["narrow"], reduced_motion="reduce")
        page.set_default_timeout(PATIENCE_MS)
        yield page
        browser.close()


def ask(page: Page, question: str) -> None:
    page.get_by_label("Message", exact=True).fill(question)
    page.keyboard.press("Enter")


def completed_text(page: Page) -> str:
    response = page.locator("article.assistant").last
    response.get_by_role("button", name="Try again").wait_for()
    assert page.get_by_role("alert").all_text_contents() == []
    return response.locator(".markdown").inner_text()


def test_a_response_completes_in_the_page_of_a_killed_laptop(
    model_store: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    # Chromium aborts queued requests when an address changes. The phone starts before the laptops, so that its IPv6
    # address, which takes 2 s, is valid before the page loads.
    with agent_group(OpenLaptops, model_store, 0) as mesh, phone(mesh.machines) as page:
        for name in NAMES:
            mesh.start(name)
        split_the_model(mesh)
        link = as_owner(mesh, "anna", "/keys", {"name": "phone"})["link"]
        page.goto(link)
        page.get_by_text("3 nodes").wait_for()
        assert not page.evaluate("isSecureContext")
        page.get_by_label("Options").click()
        page.get_by_label("Temperature").fill("0")
        page.get_by_label("Max output tokens").fill(str(TOKENS))
        page.keyboard.press("Escape")
        ask(page, STORY)
        undisturbed = completed_text(page)
        assert {*page.locator(".route bdi").all_text_contents()} == {*NAMES}

        page.get_by_role("link", name="New chat").click()
        expect(page.get_by_role("article")).to_have_count(0)
        ask(page, STORY)
        page.get_by_text(undisturbed[:STORY_TIE_AT].strip()).wait_for()
        page.evaluate(WATCH_PAUSES)
        mesh.kill("anna")
        assert_same_text(completed_text(page), undisturbed, tie_at=STORY_TIE_AT)
        expect(page.get_by_text("anna was lost during this response.")).to_be_visible()
        expect(page.get_by_text("anna was lost. This page now runs on")).to_be_visible()
        page.screenshot(path=tmp_path / "phone.png")
        with capsys.disabled():
            print(f"\nThe response paused for {page.evaluate('longestPause') / 1000:.1f} s (goal: 15 s).")  # noqa: T201

        page.get_by_label("Options").click()
        page.get_by_label("Max output tokens").fill("4")
        page.keyboard.press("Escape")
        ask(page, "Give it a title.")
        expect(page.locator("article.assistant")).to_have_count(2)
        assert completed_text(page)
