"""The page in headless Chromium, against the HTTP API of a node with a fake agent behind it.

Chromium is the one on the PATH, preferably its headless shell. The tests are skipped only where there is none.
"""

from __future__ import annotations

import logging
import shutil
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import Page, Request, ViewportSize, expect, sync_playwright
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.app import listen, make_app, serve
from meshinfer.base.units import GIB
from meshinfer.config import Settings
from meshinfer.system.network.peer_account import PeerAccount
from tests.tools.backend import FakeBackend

log = logging.getLogger(__name__)


PROGRAMS = (
    "chromium-headless-shell",  # Playwright's own default; it needs a quarter less CPU time than the whole browser
    *("chromium", "chromium-browser", "google-chrome", "google-chrome-stable"),
    "/Applications/Google Chrome.app/Contents/MacOS/Google Chrome",
)
PATIENCE_MS = 30_000
OPEN_ATTEMPTS = 5
# Without these, Chromium looks for updates and accounts.
QUIET = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--disable-gpu",
)
FAKE_CAMERA = ("--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream")
SCREENS: dict[str, ViewportSize] = {
    "wide": {"width": 1280, "height": 800},
    "narrow": {"width": 360, "height": 740},
}


class Node:
    """A node's API in a thread of its own, because Playwright's calls block.

    Each test renews it: the port stays, so Chromium keeps the page's files and the compiled scripts.
    """

    def __init__(self) -> None:
        self.backend: FakeBackend
        self.account: PeerAccount | None = None
        """Replaces the account of all connections, which the browser keeps between tests."""
        self._app: ASGIApp
        self._jobs: list[trio.CancelScope] = []
        self._ready = threading.Event()
        self._scope = trio.CancelScope()
        self._thread = threading.Thread(target=trio.run, args=(self._serve,))
        self._thread.start()
        assert self._ready.wait(30)

    async def _serve(self) -> None:
        self.token = trio.lowlevel.current_trio_token()
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                self.url = (await self._nursery.start(serve, self._answer, listen(Settings(Path(), api_port=0)))).url
                self._ready.set()
                await trio.sleep_forever()

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self.account:
            scope = {**scope, "state": {"peer_account": self.account}}
        await self._app(scope, receive, send)

    def renew(self, home: Path, memory_bytes: int, settings: dict[str, Any], kind: type[FakeBackend]) -> None:
        """Forget everything that was asked of the node."""

        def replace() -> None:
            self.backend = kind(home, node_memory_bytes=memory_bytes)
            self._app = make_app(self.backend, Settings(home, **settings))
            while self._jobs:
                self._jobs.pop().cancel()
            self._nursery.start_soon(self._run_job, self.backend.pulls.run, ())

        self.run(replace)

    def start(self, job: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Run a job in the node's thread until the node is renewed."""
        self.run(lambda: self._nursery.start_soon(self._run_job, job, arguments))

    async def _run_job(self, job: Callable[..., Awaitable[None]], arguments: tuple[Any, ...]) -> None:
        with trio.CancelScope() as scope:
            self._jobs.append(scope)
            await job(*arguments)

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        if self.is_running:
            self.run(self._scope.cancel)
            self._thread.join()

    def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call `function` in the node's thread. Events of trio have to be set there."""
        return trio.from_thread.run_sync(function, *arguments, trio_token=self.token)


@pytest.fixture(scope="package")
def nodes() -> Iterator[list[Node]]:
    """All nodes that were started. Only the last one may still run."""
    started: list[Node] = []
    yield started
    for node in started:
        node.stop()


@pytest.fixture
def start_node(nodes: list[Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Node]:
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))  # the page offers the models in it

    def start(*, memory_bytes: int = GIB, kind: type[FakeBackend] = FakeBackend, **settings: Any) -> Node:
        if not nodes or not nodes[-1].is_running:
            nodes.append(Node())
        nodes[-1].renew(tmp_path, memory_bytes, settings, kind)
        return nodes[-1]

    return start


class Tab:
    """One tab of one browser for all tests: starting either takes longer than most tests."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.errors: list[str] = []
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda news: self.errors.append(news.text) if "Content Security" in news.text else None)
        page.on("dialog", lambda dialog: dialog.accept())
        self._has_network_changed = False
        page.on("requestfailed", self._note_failure)
        self._tools = page.context.new_cdp_session(page)

    def _note_failure(self, request: Request) -> None:
        log.warning("%s failed: %s", request.url, request.failure)  # pytest shows it if the test fails
        self._has_network_changed |= request.failure == "net::ERR_NETWORK_CHANGED"

    def open(self, node: Node, path: str, screen: str) -> None:
        """Open the page as in a new browser.

        Chromium aborts queued requests, also on loopback, when an address of this machine changes. Tests of the network
        cause that, so the page is then opened again.
        """
        self.close()
        self.page.set_viewport_size(SCREENS[screen])
        for _ in range(OPEN_ATTEMPTS):
            self._has_network_changed = False
            self._tools.send(
                "Storage.clearDataForOrigin", {"origin": node.url, "storageTypes": "cookies,local_storage,indexeddb"}
            )
            self.page.goto(f"{node.url}/{path}")
            if not self._has_network_changed:
                return
            self.page.goto("about:blank")
            self.errors.clear()
        pytest.fail(f"the network changed during each of {OPEN_ATTEMPTS} attempts to open the page")

    def close(self) -> None:
        self.page.goto("about:blank")
        errors, self.errors = self.errors, []
        assert errors == []


def chromium_path() -> str:
    """The browser's program. Skips the test if there is none."""
    path = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if path is None:
        pytest.skip(f"no Chromium on the PATH (looked for {', '.join(PROGRAMS)})")
    return path


@pytest.fixture(scope="package")
def tab() -> Iterator[Tab]:
    path = chromium_path()
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=(*QUIET, *FAKE_CAMERA))
        context = browser.new_context(reduced_motion="reduce")
        context.set_default_timeout(PATIENCE_MS)
        expect.set_options(timeout=PATIENCE_MS)
        yield Tab(context.new_page())
        browser.close()


@pytest.fixture(params=["narrow", pytest.param("wide", marks=pytest.mark.slow)])
def screen(request: pytest.FixtureRequest) -> str:
    """Each test runs on both screens, on the wide one only with `-m slow`: what fits a phone rarely fails elsewhere."""
    return request.param


@pytest.fixture
def open_page(tab: Tab, screen: str) -> Callable[..., AbstractContextManager[Page]]:
    """Opens the page of a node. An error in a script, or a violation of the page's policy, fails the test."""

    @contextmanager
    def opened(node: Node, path: str = "") -> Iterator[Page]:
        tab.open(node, path, screen)
        yield tab.page
        tab.close()

    return opened
