"""The page of a client goes on at another laptop when its own is lost. Any other page says what remains."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from playwright.sync_api import Locator, Page, expect
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshinfer.api.app import listen, make_app, serve
from meshinfer.base.ids import NodeId
from meshinfer.config import Settings
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.wire.mesh_name import MeshName
from tests.api.web.conftest import Node, Tab
from tests.api.web.test_attachments import attach
from tests.api.web.test_backup import back_up
from tests.api.web.test_chat_history import begin, button, field, last_prompt, say, texts, wait_idle
from tests.api.web.test_panels import NAMELESS, TOO_WIDE
from tests.tools.backend import NODE_IDS, FakeBackend, Script

MOVED = "laptop-0 was lost. This page now runs on laptop-1"
MODULE = "await import(new URL('{}', document.querySelector('script[type=module]').src))"
PREFETCH_HAS_BEGUN = "() => performance.getEntriesByType('resource').some(({ name }) => name.endsWith('/temml.js'))"


class Laptop:
    """One more API of the node's fake mesh, on a port of its own. It can be killed, suspended and started again."""

    def __init__(self, node: Node, node_id: NodeId, home: Path) -> None:
        self._node, self._node_id, self._home, self._port = node, node_id, home, 0
        self._awake = node.run(trio.Event)
        self.tokens = set[bytes]()
        """The `Authorization` headers that it has received."""
        self.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    def start(self) -> None:
        settings = Settings(self._home, api_port=self._port, api_key="secret")
        listener = listen(settings)
        self._port = listener.getsockname()[1]
        self._scope, self._ended = self._node.run(lambda: (trio.CancelScope(), trio.Event()))
        self._node.run(lambda: self._node.backend.set_card(self._node_id, api_url=self.url))
        self._app: ASGIApp = self._node.run(make_app, _SeenFrom(self._node.backend, self._node_id), settings)
        self.wake()

        async def run() -> None:
            with self._scope:
                await serve(self._answer, listener)
            self._ended.set()

        self._node.start(run)

    def kill(self) -> None:
        self._node.run(self._scope.cancel)
        trio.from_thread.run(self._ended.wait, trio_token=self._node.token)

    def suspend(self) -> None:
        self._awake = self._node.run(trio.Event)

    def wake(self) -> None:
        self._node.run(self._awake.set)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_when_awake(message: Message) -> None:
            await self._awake.wait()
            await send(message)

        self.tokens.update(value for name, value in scope.get("headers", ()) if name == b"authorization")
        await self._awake.wait()
        await self._app(scope, receive, send_when_awake)


class _OneMesh(FakeBackend):
    """All APIs of this backend see the same detached requests, as those of a real mesh do."""

    @cached_property
    def detached(self) -> DetachedRequests:
        return DetachedRequests()


class _SeenFrom:
    """A backend under another node id."""

    def __init__(self, backend: FakeBackend, node_id: NodeId) -> None:
        self._backend, self.node_id = backend, node_id

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)


@dataclass
class Room:
    node: Node
    own: Laptop
    other: Laptop
    key: str

    def owner(self, method: str, path: str, body: Any = None) -> Any:
        reply = httpx.request(method, self.node.url + path, json=body, headers={"x-api-key": "secret"})
        return reply.raise_for_status().json()


@pytest.fixture
def room(start_node: Callable[..., Node], tmp_path: Path) -> Room:
    node = start_node(api_key="secret", kind=_OneMesh)
    made = Room(node, Laptop(node, NODE_IDS[0], tmp_path), Laptop(node, NODE_IDS[1], tmp_path), "")
    made.key = made.owner("POST", "/keys", {"name": "phone"})["key"]
    return made


@pytest.fixture
def page(room: Room, open_page: Callable[..., Any]) -> Iterator[Page]:
    """A client's page, once it is prepared for a failover."""
    with open_page(room.own, "#key=" + room.key) as opened:
        wait_prepared(opened)
        yield opened


def wait_prepared(page: Page) -> None:
    """Wait until the page has a token, which starts its prefetch, and then until that has ended."""
    page.wait_for_function(PREFETCH_HAS_BEGUN, polling=50)
    page.evaluate(f"async () => void await ({MODULE.format('lazy.js')}).preload()")


def notice(page: Page) -> Locator:
    return page.locator("main > .moved")


@pytest.mark.ci
@pytest.mark.parametrize("fault", ["kill", pytest.param("suspend", marks=pytest.mark.slow)])
def test_the_page_goes_on_at_another_laptop_and_returns(room: Room, page: Page, fault: str, tmp_path: Path):
    end = begin(room.node, page)
    room.own.kill() if fault == "kill" else room.own.suspend()
    expect(notice(page)).to_contain_text(MOVED)
    end()
    expect(texts(page)).to_have_text(["slow", "abc"])
    expect(page.get_by_text("laptop-0 was lost during this response.")).to_be_visible()
    assert len(room.node.backend.requests) == 1

    room.node.backend.script = Script(answer="$x^2$\n\n```python\nimport os\n```")
    expect(button(page, "Send")).to_be_visible()
    attach(page, ("a.txt", b"Read elsewhere."))
    field(page).fill("more")
    field(page).press("Enter")
    expect(page.locator("math")).to_be_visible()
    expect(page.locator(".code-keyword")).to_have_text("import")
    assert "Read elsewhere." in last_prompt(room.node)
    assert len({request.cache_salt for request in room.node.backend.requests}) == 1
    room.node.run(lambda: room.node.backend.set_card(NodeId("12D3KooWFakeD"), name="new", api_url=""))
    expect(page.get_by_text("4 nodes")).to_be_visible()
    assert json.loads(back_up(page))["chats"][0]["messages"][1]["content"] == "abc"
    assert page.evaluate(TOO_WIDE) == page.evaluate(NAMELESS) == []
    page.screenshot(path=tmp_path / "moved.png")

    room.own.start() if fault == "kill" else room.own.wake()
    expect(notice(page)).to_have_count(0)
    room.other.kill()
    say(room.node, page, "back?", "Yes.")
    assert not room.own.tokens


@pytest.mark.slow
def test_one_loss_is_one_line_although_it_pauses_twice(room: Room, page: Page):
    pace = room.node.run(trio.Event)
    room.node.backend.script = Script(answer="abc", pace=pace, pause="repairing")
    field(page).fill("slow")
    field(page).press("Enter")
    expect(page.locator(".waiting")).to_contain_text("The response will resume shortly.")
    room.node.run(pace.set)
    expect(page.locator(".event")).to_contain_text(["It resumed after"])
    anna, ben = {"nodes": ["anna"], "seconds": 1}, {"nodes": ["ben"], "seconds": 1}
    joined = f"async (pauses) => pauses.reduce(({MODULE.format('answer.js')}).withPause, [])"
    assert page.evaluate(joined, [anna, anna, {"seconds": 1}, ben]) == [anna | {"seconds": 3}, ben]


@pytest.mark.slow
def test_a_page_whose_first_probe_failed_still_moves(room: Room, open_page: Callable[..., Any], tab: Tab):
    tab.page.route("**/page/failover", lambda route: route.abort(), times=1)
    with open_page(room.own, "#key=" + room.key) as page:
        wait_prepared(page)
        room.own.kill()
        expect(notice(page)).to_contain_text(MOVED)


@pytest.mark.ci
def test_a_response_outlasts_a_gap_in_the_network(room: Room, page: Page):
    end = begin(room.node, page)
    room.other.suspend()
    room.own.suspend()
    expect(page.get_by_role("alert")).to_contain_text("Check this device's network")
    expect(page.locator(".waiting")).to_contain_text("Reconnecting")
    end()
    wait_idle(room.node)
    room.own.wake()
    expect(texts(page)).to_have_text(["slow", "abc"])
    expect(page.locator(".problem, .moved, .event")).to_have_count(0)


@pytest.mark.slow
def test_a_question_for_a_lost_laptop_goes_to_the_next(room: Room, page: Page):
    page.route("**/v1/chat/completions", lambda route: (room.own.kill(), route.abort())[1], times=1)
    say(room.node, page, "Which city?", "Paris.")
    expect(notice(page)).to_contain_text(MOVED)


@pytest.mark.ci
def test_a_sign_out_at_another_laptop_lasts(room: Room, page: Page):
    room.own.kill()
    expect(notice(page)).to_be_visible()
    with page.expect_response("**/page/sign-out") as reached:
        button(page, "Sign out").click()
    expect(page.get_by_label("API key")).to_be_visible()
    request = reached.value.request
    token = {"authorization": request.headers["authorization"]}
    assert httpx.post(request.url.replace("sign-out", "failover"), headers=token, trust_env=False).status_code == 401
    room.own.start()
    page.reload()
    expect(page.get_by_label("API key")).to_be_visible()


@pytest.mark.ci
def test_a_removed_key_is_signed_out_and_does_not_move(room: Room, page: Page):
    room.owner("DELETE", "/keys/phone")
    expect(page.get_by_label("API key")).to_be_visible()


@pytest.mark.ci
def test_the_owners_page_names_what_remains(room: Room, open_page: Callable[..., Any], tmp_path: Path):
    with open_page(room.own, "#key=secret") as page:
        say(room.node, page, "Which city?", "Paris.")
        room.own.kill()
        alert = page.get_by_role("alert")
        expect(alert).to_contain_text("laptop-0 is not responding.")
        expect(alert).to_contain_text("laptop-1 and laptop-2 were still running.")
        expect(alert).to_contain_text("Use the page on laptop-2 itself, or run meshinfer open there")
        expect(alert.get_by_role("link", name="laptop-1")).to_have_attribute("href", room.other.url)
        assert b"Paris." in back_up(page)
        assert page.evaluate(TOO_WIDE) == []
        page.screenshot(path=tmp_path / "lost.png")
    assert not room.other.tokens


@pytest.mark.ci
def test_the_name_of_the_mesh_is_only_for_keys_of_clients(room: Room, open_page: Callable[..., Any]):
    port = int(room.own.url.rpartition(":")[2])
    record = MeshName("team.local", "http", port).record
    trio.from_thread.run(room.node.backend.registry.put, [record], trio_token=room.node.token)
    name_url = f"http://team.local:{port}"
    with open_page(room.own, "#key=secret") as page:
        page.get_by_role("link", name="Connect", exact=True).click()
        page.get_by_label("Name of the new key").fill("tablet")
        button(page, "Add a key").click()
        expect(page.get_by_text("team.local")).to_have_text([name_url])
        expect(page.get_by_text("/#key=")).to_contain_text(room.own.url)
    with open_page(room.own, "#key=" + room.key) as page:
        page.get_by_role("link", name="Connect", exact=True).click()
        expect(page.locator("pre")).to_contain_text(name_url)
        assert page.evaluate(TOO_WIDE) == []
        page.get_by_label("API key in these snippets").fill("secret")
        expect(page.locator("pre")).to_contain_text(room.own.url)
