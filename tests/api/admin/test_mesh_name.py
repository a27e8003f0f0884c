"""The routes of the mesh's name."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.api.backend import MemberEntry
from meshinfer.base.ids import NodeId
from meshinfer.mesh.name_query import HostNameReply
from meshinfer.system.host import host_name
from meshinfer.topology.graph import Topology
from tests.api.api_server import running
from tests.tools.backend import FakeBackend


@pytest.fixture(autouse=True)
def replies(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """What the network replies to a query for the name. The real query runs only in namespaces."""
    found: list[tuple[str, ...]] = []

    async def ask_for(_host: str) -> list[tuple[str, ...]]:
        return found

    monkeypatch.setattr("meshinfer.mesh.name_keeper.ask_for", ask_for)
    return found


class OpenBackend(FakeBackend):
    """The nodes have these URLs, and the protocol level of this release."""

    urls: tuple[str, ...] = ("", "", "")

    def topology(self) -> Topology:
        plain = super().topology()
        cards = (replace(card, api_url=url) for card, url in zip(plain.nodes, self.urls, strict=True))
        return replace(plain, nodes=tuple(cards))


async def test_a_name_is_off_by_default_and_can_be_set_and_removed(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        nameless = {"name": None, "url": None, "laptops": []}
        assert (await server.http("GET", "/name")).json() == nameless
        assert (await server.http("PUT", "/name", json={"name": "Team.local"})).json()["name"] == "team.local"
        assert (await server.http("GET", "/name")).json()["url"].startswith("http://team.local:")
        assert "name_url" not in (await server.http("POST", "/keys", json={"name": "phone"})).json()
        assert (await server.http("DELETE", "/name")).json() == nameless


async def test_only_laptops_at_the_names_scheme_and_port_answer_it(
    tmp_path: Path, replies: list[tuple[str, ...]]
) -> None:
    backend = OpenBackend(tmp_path)
    backend.urls = ("http://10.0.0.1:7000", "http://10.0.0.2:7000", "https://10.0.0.3:7000")
    async with running(tmp_path, backend=backend) as server:
        assert "warning" not in (await server.http("PUT", "/name", json={"name": "team"})).json()
        replies += [("10.0.0.2", "fd00::2"), ("10.0.0.9",)]
        answer = (await server.http("PUT", "/name", json={"name": "team"})).json()
        assert [each["answers"] for each in answer["laptops"]] == [True, True, False]
        assert "(10.0.0.9) also answers team.local" in answer["warning"]
        key = (await server.http("POST", "/keys", json={"name": "phone"})).json()
        assert (key["name_url"], key["link"].partition("/#")[0]) == ("http://team.local:7000", backend.urls[0])
        backend.urls = ("", "", backend.urls[2])
        assert (await server.http("GET", "/name")).json()["url"] == "http://team.local:7000"


async def test_a_name_that_a_member_or_a_stranger_has_is_refused(
    tmp_path: Path, replies: list[tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.mesh.name_keeper._WITHDRAWAL_SECONDS", 0)
    backend = OpenBackend(tmp_path)
    backend.urls = ("", "http://10.0.0.2:7000", "")
    backend.missing = [MemberEntry(NodeId("away"), "Asleep", "dead", "", 0)]
    async with running(tmp_path, backend=backend) as server:
        for name, found, cause in (
            ("laptop-1", [], "a laptop of this mesh"),
            ("asleep", [], "a laptop of this mesh"),
            ("studio", [HostNameReply(("10.0.0.2",))], "(10.0.0.2) already answers studio.local"),
            ("studio", [("10.0.0.2",)], "(10.0.0.2) already answers"),
            ("printer", [("10.0.0.9",)], "(10.0.0.9) already answers"),
        ):
            replies[:] = found
            refused = await server.http("PUT", "/name", json={"name": name})
            assert (refused.status_code, cause in refused.text) == (409, True), refused.text
        assert server.backend.registry.mesh_name is None


async def test_a_member_that_takes_the_name_as_its_host_name_is_reported(
    tmp_path: Path, replies: list[tuple[str, ...]]
) -> None:
    backend = OpenBackend(tmp_path)
    backend.urls = ("", "http://10.0.0.2:7000", "")
    async with running(tmp_path, backend=backend) as server:
        await server.http("PUT", "/name", json={"name": "team"})
        replies.append(HostNameReply(("10.0.0.2",)))
        assert "(10.0.0.2) also answers" in (await server.http("PUT", "/name", json={"name": "team"})).json()["warning"]


async def test_a_bad_name_changes_nothing(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        for name in (
            "",
            ".local",
            "a.b",
            "a b",
            "-a",
            "a_b",
            "büro",
            "\N{KELVIN SIGN}",
            "a" * 64,
            7,
            None,
            host_name(),
        ):
            assert (await server.http("PUT", "/name", json={"name": name})).status_code in {400, 409}, name
        assert server.backend.registry.mesh_name is None
