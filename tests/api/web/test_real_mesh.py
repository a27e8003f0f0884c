"""The page of a real mesh: a person watches an answer survive the loss of a node.

The test leaves the README's two screenshots in its directory (`--basetemp`).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from meshinfer.base.errors import PeerLost
from tests.api.web.test_images import hand_over
from tests.e2e.command import meshinfer
from tests.e2e.mesh import MODEL, instances
from tests.e2e.vision_mesh import assert_text_of_reference, picture, smolvlm, vision_mesh
from tests.tools.real_agents.agent_group import agent_group, wait_for
from tests.tools.real_agents.machines import OneMachine
from tests.tools.small_model import small_model_store

QUESTION = "What are three benefits of walking every day?"
LONG_MS = 120_000


def _ask(page: Page, text: str) -> None:
    page.get_by_label("Options").click()
    page.get_by_label("Temperature").fill("0")
    page.keyboard.press("Escape")
    page.get_by_label("Message", exact=True).fill(text)
    page.keyboard.press("Enter")


@pytest.mark.slow
def test_an_answer_goes_on_in_the_page_when_a_node_is_killed(open_page: Callable[..., Any], tmp_path: Path):
    try:
        store = small_model_store()
    except PeerLost as lost:
        pytest.skip(str(lost))
    with agent_group(OneMachine, store, 0) as mesh:
        for name in ("ada", "bob", "carol"):
            mesh.start(name)
        mesh.wait_settled()
        mesh.place(mesh.node_ids())
        with open_page(mesh.agents["ada"]) as page:
            panels, answer = page.get_by_role("navigation", name="Panels"), page.get_by_role("article").last
            expect(page.get_by_text("3 nodes")).to_be_visible()
            laptops = answer.get_by_role("group", name="Computed by")
            _ask(page, "Write a long story about a laptop.")
            expect(laptops.locator(".tag")).to_contain_text(["ada", "bob", "carol"], timeout=LONG_MS)
            panels.get_by_role("link", name="Mesh").click()
            expect(page.get_by_role("list", name="Loaded models")).to_contain_text("tokens/s")
            page.screenshot(path=tmp_path / "mesh.png")
            page.go_back()
            page.get_by_role("button", name="Stop").click()
            page.get_by_role("link", name="New chat").click()
            expect(page.get_by_role("article")).to_have_count(0)
            _ask(page, QUESTION)
            laptops.wait_for(timeout=LONG_MS)
            mesh.kill("carol")
            expect(answer.get_by_text("carol was lost during this response.")).to_be_visible(timeout=LONG_MS)
            expect(page.get_by_role("button", name="Send")).to_be_visible(timeout=LONG_MS)
            page.reload()
            expect(laptops).to_contain_text(re.compile(r"(ada|bob).*at first by .*carol"))
            expect(answer.locator(".markdown")).to_be_visible()
            page.screenshot(path=tmp_path / "chat.png")
            panels.get_by_role("link", name="Mesh").click()
            expect(page.get_by_role("heading", name="carol lost")).to_be_visible()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("screen", ["wide"])
def test_smolvlm_sees_an_image_from_the_page_and_from_the_terminal(open_page: Callable[..., Any], tmp_path: Path):
    source, circle, question = smolvlm(tmp_path / "source"), picture("circle", "red"), "What color is it?"
    file = tmp_path / "my circle.png"
    file.write_bytes(circle)
    with vision_mesh(tmp_path, source) as mesh, open_page(mesh.agents["beta"]) as page:
        hand_over(page, "paste", file.name, circle)
        _ask(page, question)
        expect(page.get_by_role("button", name="Try again")).to_be_visible(timeout=LONG_MS)
        page.screenshot(path=tmp_path / "image.png")
        shown = page.get_by_role("article").last.locator(".markdown").inner_text().strip()
        printed = meshinfer("chat", MODEL, f"{question} '{file}'", "--api", mesh.url("alpha"))
        page.get_by_role("link", name="New chat").click()
        expect(page.get_by_role("article")).to_have_count(0)
        hand_over(page, "paste", "square.png", picture("square", "blue"))
        _ask(page, question)
        wait_for("the request runs", 60, lambda: instances(mesh.url("beta"))[0]["seats"][0]["sessions"])
        mesh.agents["alpha"].kill()
        expect(page.get_by_role("button", name="Try again")).to_be_visible(timeout=LONG_MS)
        expect(page.get_by_role("article").last.locator(".markdown")).to_contain_text("blue", ignore_case=True)
    assert "red" in shown.lower()
    assert "red" in printed.stdout.lower(), printed.stderr
    for text in (shown, printed.stdout):
        assert_text_of_reference(text, source, circle, question, 64)
