"""The routes that remove a member and pause a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.wire.codec import PROTOCOL_VERSION
from meshinfer.wire.roster import RosterEntry
from tests.api.api_server import MODEL, running
from tests.tools.backend import NODE_IDS, FakeBackend

OTHERS = (
    RosterEntry(NodeId("12D3KooWOldRelease"), "old"),
    RosterEntry(NodeId("12D3KooWAsleep"), "asleep", protocol=PROTOCOL_VERSION),
    RosterEntry(NodeId("12D3KooWSecondGpu"), "laptop-1-gpu1", NODE_IDS[1]),
)


def with_members(directory: Path, *members: RosterEntry) -> FakeBackend:
    backend = FakeBackend(directory)
    backend.roster.roster = backend.roster.roster.with_members(members)
    return backend


async def test_earlier_releases_are_named_beforehand_and_a_laptop_goes_with_its_gpus(tmp_path: Path) -> None:
    async with running(tmp_path, backend=(backend := with_members(tmp_path, *OTHERS))) as server:
        backend.pausing.needed_by = [ModelId(MODEL)]
        preview = (await server.http("GET", "/members/LAPTOP-1")).json()
        assert (preview["needed_by"], backend.roster.roster.removed) == ([MODEL], ())
        assert [(each["name"], each["is_newer"]) for each in preview["other_releases"]] == [("old", False)]
        removal = (await server.http("DELETE", "/members/laptop-1")).json()
        assert (removal["updated"], removal["away"], removal["other_releases"]) == (
            ["laptop-0", "laptop-2"],
            ["old", "asleep"],
            preview["other_releases"],
        )
        assert backend.pausing.handed_over == [NODE_IDS[1]]
        assert set(backend.roster.roster.removed) == {NODE_IDS[1], OTHERS[2].node_id}
        await server.http("DELETE", "/members/laptop-2?now=true")
        assert backend.pausing.handed_over == [NODE_IDS[1]]
        assert [each["name"] for each in (await server.http("GET", "/members")).json()["members"]] == [
            "laptop-0",
            "old",
            "asleep",
        ]


@pytest.mark.parametrize(
    ("name", "status", "text"),
    [("nobody", 404, "laptop-2"), ("laptop-0", 409, "on another laptop"), ("laptop-1", 400, "KooWTwin")],
)
async def test_an_unclear_removal_changes_nothing(tmp_path: Path, name: str, status: int, text: str) -> None:
    async with running(
        tmp_path, backend=with_members(tmp_path, RosterEntry(NodeId("12D3KooWTwin"), "laptop-1"))
    ) as server:
        response = await server.http("DELETE", f"/members/{name}")
        assert (response.status_code, text in response.text) == (status, True)
        assert server.backend.roster.roster.removed == ()


async def test_an_open_mesh_removes_nobody(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        server.backend.roster = None
        assert "--open" in (await server.http("DELETE", "/members/laptop-1")).text


async def test_a_pause_has_an_end_only_if_one_is_given(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        assert (await server.http("PUT", "/pause", json={})).json() == {
            "paused": True,
            "until": None,
            "needed_by": [],
            "from_disk": [],
        }
        assert (await server.http("PUT", "/pause", json={"seconds": 60})).json()[
            "until"
        ] == server.backend.pausing.until
        assert (await server.http("PUT", "/pause", json={"seconds": -1})).status_code == 400
        assert not (await server.http("DELETE", "/pause")).json()["paused"]


async def test_a_removed_laptop_asks_no_member_to_update(tmp_path: Path) -> None:
    async with running(tmp_path, backend=(backend := with_members(tmp_path, *OTHERS))) as server:
        backend.roster.is_outcast = True
        assert (await server.http("GET", "/members")).json()["other_releases"] == []
