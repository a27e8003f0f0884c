"""A person's first hour in the page, on real agents with the real small model. Screenshots go to the test's directory."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
from playwright.sync_api import Locator, Page, expect

from meshinfer.api.security.sign_in import SignInCookies
from meshinfer.base.units import MIB
from meshinfer.models.catalogue import SMOLLM2_ID
from meshinfer.models.store import ModelStore
from meshinfer.system import agent_process
from meshinfer.system.agent_process import RunningAgent
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE
from tests.tools.hub_server import HubServer, hub_server
from tests.tools.small_model import small_model_store

MODEL, KEY = "test/SmolLM2", "s3cret"
SECOND = "<i>laptop-2</i>"
LONG_MS = 180_000

Start = Callable[..., RunningAgent]


@pytest.fixture
def hub() -> Iterator[HubServer]:
    with hub_server({MODEL: ModelStore(small_model_store()).path(SMOLLM2_ID)}) as server:
        yield server


@pytest.fixture
def start(hub: HubServer, tmp_path: Path) -> Iterator[Start]:
    """Starts an agent with an empty home. With 8,192 tokens of context, the model needs two of them."""
    with ExitStack() as stack:

        def started(name: str, join_code: str = "") -> RunningAgent:
            home = tmp_path / re.sub(r"\W", "", name)
            environment = {**os.environ, "HF_ENDPOINT": hub.url, "HF_HUB_CACHE": str(tmp_path / "hf")}
            environment |= {JOIN_CODE_VARIABLE: join_code} if join_code else {}
            options = ("--loopback", "--name", name, "--memory", "450MiB", "--api-key", KEY, "--concurrency", "1")
            options += ("--kv-cache", "f32")
            agent = agent_process.start(home, *options, environment=environment, log_file=home.with_suffix(".log"))
            stack.callback(lambda: agent.is_alive and agent.kill())
            return agent

        yield started


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_first_hour(hub: HubServer, start: Start, open_page: Callable[..., Any], tmp_path: Path):
    first = start("laptop-1")
    with open_page(first, f"#sign-in={SignInCookies(KEY).new_link()}") as page:

        def step(do: Callable[..., Any], *arguments: Any) -> Any:
            try:
                return do(page, *arguments)
            finally:
                page.screenshot(path=tmp_path / f"{do.__name__}.png")

        step(sign_out_and_in)
        step(pull_with_a_pause, hub)
        step(read_why_it_does_not_fit)
        second = step(add_a_node, start)
        step(load)
        step(chat)
        step(look_at_the_mesh)
        step(copy_a_snippet, first)
        step(watch_a_program, first)
        step(unload_and_delete)
        step(lose_the_other_node, second)
        step(lose_this_node, first)


def go_to(page: Page, panel: str) -> None:
    page.get_by_role("navigation", name="Panels").get_by_role("link", name=panel).click()


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name)


def sign_out_and_in(page: Page) -> None:
    button(page, "Sign out").click()
    page.get_by_label("API key").fill(KEY)
    page.keyboard.press("Enter")
    expect(button(page, "Sign out")).to_be_visible()


def pull_with_a_pause(page: Page, hub: HubServer) -> None:
    go_to(page, "Models")
    hub.hold_at = 40 * MIB
    page.get_by_label("Search models").fill(MODEL)
    offer = page.get_by_role("list", name="Models to download")
    expect(offer).to_contain_text(re.compile("MiB.*Fits on laptop-1"), timeout=LONG_MS)
    button(page, "Download SmolLM2").click()
    expect(page.get_by_text(re.compile(r"% · [34]\d\.\d MiB of"))).to_be_visible(timeout=LONG_MS)
    button(page, "Pause").click()
    expect(button(page, "Continue SmolLM2")).to_be_visible()
    page.reload()
    button(page, "Continue SmolLM2").click()
    expect(button(page, "Load …")).to_be_visible(timeout=LONG_MS)
    assert re.match(r"bytes=\d{8}-", [span for _, name, span in hub.served if name == "model.gguf"][-1])


def plan(page: Page) -> Locator:
    go_to(page, "Models")
    button(page, "Load …").click()
    page.get_by_label("Context to reserve").select_option("8192")
    return page.get_by_role("button", name="Load", exact=True)


def read_why_it_does_not_fit(page: Page) -> None:
    confirm = plan(page)
    expect(page.get_by_text("This does not fit.")).to_be_visible()
    page.get_by_text("Details").click()
    expect(page.get_by_text(re.compile(r"would fit with")).first).to_be_visible()
    expect(confirm).to_be_disabled()


def add_a_node(page: Page, start: Start) -> RunningAgent:
    page.keyboard.press("Escape")
    go_to(page, "Connect")
    button(page, "Show the join code").click()
    expect(page.get_by_role("img", name="QR code of the join command")).to_be_visible()
    second = start(SECOND, page.locator(".code-words").inner_text())
    expect(page.get_by_text(f"{SECOND} joined.")).to_be_visible()
    return second


def load(page: Page) -> None:
    confirm = plan(page)
    expect(page.get_by_text(re.compile(r"8,192 tokens grows")).first).to_be_visible()
    confirm.click()
    expect(page.get_by_text("ready", exact=True)).to_be_visible(timeout=LONG_MS)
    page.get_by_text("Why there?").click()
    expect(page.locator("details[open]")).to_contain_text(re.compile("No node holds it alone.*tokens/s"))


def chat(page: Page) -> None:
    go_to(page, "Chat")
    page.get_by_label("Options").click()
    page.get_by_label("Temperature").fill("0")
    page.keyboard.press("Tab")
    page.keyboard.press("Escape")
    message, answer = page.get_by_label("Message", exact=True), page.get_by_role("article").last
    message.fill("What is the name of the capital of France?")
    message.press("Enter")
    expect(answer).to_contain_text(re.compile(r"Paris.*first token", re.DOTALL), timeout=LONG_MS)
    expect(button(page, "Send")).to_be_visible()
    message.fill("Write a long story about a laptop.")
    message.press("Enter")
    expect(page.get_by_role("article").nth(3).locator(".markdown")).to_contain_text(re.compile(r"\w \w"))
    button(page, "Stop").click()
    expect(answer.get_by_text("Stopped.")).to_be_visible()


def look_at_the_mesh(page: Page) -> None:
    go_to(page, "Mesh")
    expect(page.locator(".picture .node")).to_have_count(2)
    expect(page.locator(".picture .share")).to_have_count(2)
    expect(page.locator("main i", has_text="laptop-2")).to_have_count(0)


def copy_a_snippet(page: Page, agent: RunningAgent) -> None:
    go_to(page, "Connect")
    page.get_by_label("API key in these snippets").fill(KEY)  # the page forgets it at a reload
    for value in (f"{agent.url}/v1", MODEL, KEY):
        expect(page.locator("pre").last).to_contain_text(value)


def watch_a_program(page: Page, agent: RunningAgent) -> None:
    go_to(page, "Activity")
    body = {"model": MODEL, "prompt": "a secret: 1, 2, 3, 4,", "temperature": 0, "max_tokens": 4000, "stream": True}
    headers = {"Authorization": f"Bearer {KEY}"}
    with httpx.stream("POST", f"{agent.url}/v1/completions", json=body, headers=headers, timeout=60, trust_env=False):
        expect(page.get_by_role("listitem").filter(has_text="python-httpx")).to_contain_text("tokens/s")
    expect(page.get_by_role("region", name="Recent requests")).to_contain_text("python-httpx")
    expect(page.get_by_text("secret")).to_have_count(0)


def unload_and_delete(page: Page) -> None:
    go_to(page, "Models")
    button(page, "Unload").click()
    expect(page.get_by_text("No model is loaded.")).to_be_visible()
    button(page, "Delete SmolLM2").click()
    expect(page.get_by_role("heading", name="On this mesh")).to_have_count(0)  # the other node's layers are deleted too


def lose_the_other_node(page: Page, agent: RunningAgent) -> None:
    go_to(page, "Mesh")
    for process in (*agent.runners(), psutil.Process(agent.process.pid)):
        process.suspend()
    expect(page.get_by_role("heading", name=f"{SECOND} lost")).to_be_visible()


def lose_this_node(page: Page, agent: RunningAgent) -> None:
    agent.kill()
    expect(page.get_by_role("alert")).to_contain_text(" is not responding.")
    expect(page.get_by_role("alert")).to_contain_text("What you see is from")
