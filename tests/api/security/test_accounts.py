"""Only the agent's account is the owner. Other accounts are guests, and the home's secret stands in for an unknown one."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import trio
from typer.testing import CliRunner

from meshinfer import Node
from meshinfer.api.http import server as http_server
from meshinfer.api.security.access import ACCESS, ApiRole
from meshinfer.base.errors import Forbidden
from meshinfer.cli.app import app
from meshinfer.cli.conversation.autostart import preload
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.extras.coding_agents.launch import _served
from meshinfer.jobs.ownership import account_id
from meshinfer.system.network.peer_account import UNKNOWN_ACCOUNT, PeerAccount
from meshinfer.transport.home_lock import note_api, one_agent
from meshinfer.transport.home_secret import secret_for
from tests.api.api_server import ASK, Server, running
from tests.tools.real_agents.machines import needs_root

NOBODY, DAEMON = 65534, 1
as_root = pytest.mark.skipif(bool(needs_root("curl")), reason=needs_root("curl"))


async def curl(server: Server, path: str, *options: str, user: int = 0, group: Path | None = None) -> tuple[int, Any]:
    """The status and the JSON that an account gets. `group` is a control group for the request."""
    enter = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(group)] if group else []
    command = [*enter, "curl", "-qs", "--noproxy", "*", "-w", "%{http_code}", *options, server.url + path]
    output = (await trio.run_process(command, capture_stdout=True, user=user)).stdout  # pyright: ignore[reportCallIssue]
    return int(output[-3:]), json.loads(output[:-3])


@pytest.mark.ci
@as_root
async def test_another_account_chats_but_has_only_its_own_data(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        users, upload = (0, NOBODY, DAEMON), ("-F", "purpose=user_data", "-F", "file=text;filename=a.txt")
        files = {user: (await curl(server, "/v1/files", *upload, user=user))[1]["id"] for user in users}
        for user in (NOBODY, DAEMON):
            assert (await curl(server, "/v1/chat/completions", "-d", json.dumps(ASK), user=user))[0] == 200
            assert [each["id"] for each in (await curl(server, "/v1/files", user=user))[1]["data"]] == [files[user]]
        for other in (0, DAEMON):
            assert (await curl(server, f"/v1/files/{files[other]}/content", user=NOBODY))[0] == 404
        assert len({each.cache_salt for each in server.backend.requests}) == 2
        status, refusal = await curl(server, "/invitation", "-XPOST", user=NOBODY)
        assert (status, "`meshinfer page`" in refusal["error"]["remedy"]) == (403, True)
        assert (await curl(server, "/invitation", "-XPOST"))[0] == 200


@pytest.fixture
def container() -> Iterator[Path]:
    """A control group with the name that Docker gives a container's."""
    roots = [Path(each.mountpoint) for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2"]
    if sys.platform != "linux" or not (roots and os.access(roots[0], os.W_OK)):
        pytest.skip("no control group")
    (group := roots[0] / f"docker-meshinfer-test-{os.getpid()}.scope").mkdir()
    yield group
    group.rmdir()


@as_root
async def test_a_container_with_the_same_uid_is_a_guest(tmp_path: Path, container: Path) -> None:
    async with running(tmp_path) as server:
        assert [(await curl(server, path, group=container))[0] for path in ("/v1/models", "/keys")] == [200, 403]


def test_no_two_accounts_share_their_data() -> None:
    accounts = (UNKNOWN_ACCOUNT, PeerAccount("1001"), PeerAccount("1002"), PeerAccount("1001", is_container=True))
    assert (
        len({account_id(laptop, each.name, each.is_container) for laptop in ("anna", "ben") for each in accounts}) == 8
    )


@pytest.fixture
def unknown_accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "peer_account", lambda *_: UNKNOWN_ACCOUNT)


@pytest.mark.usefixtures("unknown_accounts")
async def test_an_unknown_account_is_refused_on_every_route_of_the_owner(tmp_path: Path) -> None:
    async with running(tmp_path) as server, httpx.AsyncClient(base_url=server.url) as client:
        for name in (name for name, role in ACCESS.items() if role is ApiRole.OWNER):
            response = await client.request(*re.sub(r"{.*?}", "unknown", name).split())
            assert (response.status_code, "meshinfer page" in response.text) == (403, True), name
        dials = Dials(server.url, "", ASK["model"], None, None, None)
        await trio.to_thread.run_sync(partial(preload, dials, is_optional=True))  # as a chat in a terminal begins
        with pytest.raises(Forbidden):
            await trio.to_thread.run_sync(preload, dials)
        assert (await trio.to_thread.run_sync(_served, server.url, "", dials.model, None)).key == "unused"
    async with running(tmp_path, api_without_key=True) as server:
        assert (await server.http("GET", "/keys")).is_success


@pytest.mark.ci
@pytest.mark.usefixtures("unknown_accounts")
async def test_the_homes_secret_admits_commands_and_a_browser(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def command(*words: str) -> str:
        result = await trio.to_thread.run_sync(CliRunner().invoke, app, words)
        return result.stdout if result.exit_code == 0 else "refused"

    monkeypatch.setenv("MESHINFER_HOME", str(tmp_path))
    async with (
        running(tmp_path) as server,
        running(tmp_path) as other,
        httpx.AsyncClient(base_url=server.url) as browser,
    ):
        with one_agent(tmp_path):
            note_api(tmp_path, server.url)
            await trio.to_thread.run_sync(Node(server.url).unload, ASK["model"])
            key = (await command("keys", "add", "phone")).strip()
            assert "phone" in await command("keys", "list", "--api", server.url.replace("127.0.0.1", "localhost"))
            for options in (("--api-key", key), ("--api", other.url)):  # the secret goes to no other address
                assert await command("keys", "add", "other", *options) == "refused"
            link = await command("page")
            assert secret_for(server.url) not in link + await command("connect", "curl")
        assert not secret_for(server.url)  # another account may take the port now
        sign_in = {"link": link.partition(f"{server.url}/#sign-in=")[2].strip()}
        assert [(await browser.post("/page/sign-in", json=sign_in)).status_code for _ in range(2)] == [204, 401]
        assert (await browser.get("/keys")).is_success
