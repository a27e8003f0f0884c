"""Lists and removes the members of the mesh, and pauses this node."""

from __future__ import annotations

import math
from typing import Annotated, TypedDict

from pydantic import BaseModel, ConfigDict, Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend, MeshRoster
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.parameters.request_fields import Strict, without_nulls
from meshinfer.base.errors import NotFound, Refused
from meshinfer.base.ids import ModelId, NodeId, nodes_named
from meshinfer.wire.codec import PROTOCOL_VERSION
from meshinfer.wire.roster import RosterEntry

_MAX_BODY_BYTES = 4096


class MemberRow(TypedDict):
    """A laptop that has joined the mesh.

    `was_removed` is true if it has rejoined with a removed identity, which release 0.3.0 allowed. Such a laptop
    `needs_code`: it must be given the new join code if it is away during a change of the mesh key.
    """

    node_id: str
    name: str
    is_present: bool
    needs_code: bool
    was_removed: bool


class OtherRelease(TypedDict):
    """A member that speaks another protocol version, and so counts as away. `is_newer`: this laptop must update."""

    node_id: str
    name: str
    protocol: int
    is_newer: bool
    summary: str
    remedy: str


class MembersAnswer(TypedDict):
    members: list[MemberRow]
    other_releases: list[OtherRelease]


class RemovalPreview(TypedDict):
    """The consequences of removing a laptop.

    `needed_by` lists the models that cannot run without the laptop, and `from_disk` the models that would read experts
    from disk. `need_code` lists the other members that would need the new join code. Members with
    `other_releases` would trust the laptop until they meet an updated member again.
    """

    node_id: str
    name: str
    is_present: bool
    needed_by: list[str]
    from_disk: list[str]
    need_code: list[str]
    other_releases: list[OtherRelease]


class RemovalAnswer(TypedDict):
    """The result of removing a laptop, with the names of the remaining members.

    Members in `updated` have the new mesh key, members in `away` get it when they return, and members in `need_code`
    need the new join code. `only_copies` counts the files, batches and stored responses that exist only on the removed
    laptop. It is null if that laptop was not asked to hand over its data, or did not report a count.
    """

    node_id: str
    name: str
    updated: list[str]
    away: list[str]
    need_code: list[str]
    only_copies: int | None
    other_releases: list[OtherRelease]


class PauseAnswer(TypedDict):
    """This node's pause state.

    `until` is a Unix time, or null if no end is set. `needed_by` lists the models that cannot run without this node,
    and `from_disk` the models that would read experts from disk.
    """

    paused: bool
    until: float | None
    needed_by: list[str]
    from_disk: list[str]


class _RemoveQuery(BaseModel):
    model_config = ConfigDict(extra="forbid")

    now: bool = False
    """Change the mesh key at once, without first moving the laptop's layers to other nodes."""


class _PauseBody(Strict):
    seconds: Annotated[float, Field(gt=0)] | None = None
    """Duration of the pause. By default, the node stays paused until it is resumed."""


def other_releases(backend: Backend) -> list[OtherRelease]:
    """The absent laptops of the roster that were last seen with another protocol version."""
    if backend.roster is None or backend.roster.is_outcast:  # a removed laptop does not learn of the others' updates
        return []
    members, present = backend.roster.roster.members, backend.topology().by_id
    absent = (each for each in members if each.node_id not in present and not each.main_node_id)
    return [_other_release(each) for each in absent if each.protocol != PROTOCOL_VERSION]


def _other_release(member: RosterEntry) -> OtherRelease:
    name, is_newer = member.called, member.protocol > PROTOCOL_VERSION
    if is_newer:
        summary = f"{name} runs a newer meshinfer, and cannot work with this laptop"
        remedy = f"run `meshinfer update` here; without internet, run `meshinfer share` on {name} and its line here"
    else:
        summary = f"{name} was last seen with an older meshinfer, and cannot work with this laptop"
        remedy = (
            f"update {name} with `meshinfer update`; without internet, run `meshinfer share` here and its line there"
        )
    return {
        "node_id": member.node_id,
        "name": name,
        "protocol": member.protocol,
        "is_newer": is_newer,
        "summary": summary,
        "remedy": remedy,
    }


class MembersApi(Endpoints):
    """The routes below /members, and /pause."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/members", answer=MembersAnswer)
    async def _list(self, request: Request) -> Response:
        """All laptops that have joined the mesh, also those that are away."""
        del request
        present, returned = self._backend.topology().by_id, self._roster().roster.returned_ids
        rows = [
            {
                "node_id": node,
                "name": each.called,
                "is_present": node in present,
                "needs_code": node in returned,
                "was_removed": node in returned,
            }
            for node, each in self._laptops().items()
        ]
        return JSONResponse({"members": rows, "other_releases": other_releases(self._backend)})

    @route("GET", "/members/{node:path}", answer=RemovalPreview)
    async def _preview(self, request: Request) -> Response:
        """Preview the consequences of removing a laptop."""
        member = self._to_remove(request.path_params["node"])
        others = (each for each in self._laptops().values() if each != member)
        releases = [each for each in other_releases(self._backend) if each["node_id"] != member.node_id]
        return JSONResponse(
            {
                "node_id": member.node_id,
                "name": member.called,
                "is_present": member.node_id in self._backend.topology().by_id,
                **await self._models_without(member.node_id, takes_files=True),
                "need_code": [each.called for each in others if each.node_id in self._roster().roster.returned_ids],
                "other_releases": releases,
            }
        )

    @route("DELETE", "/members/{node:path}", answer=RemovalAnswer, query=_RemoveQuery)
    async def _remove(self, request: Request) -> Response:
        """Remove a laptop: move its layers, files and batches to other nodes, and change the mesh key."""
        query = validated(_RemoveQuery, dict(request.query_params))
        member, roster = self._to_remove(request.path_params["node"]), self._roster()
        only_copies = None if query.now else await self._backend.pausing.ask_to_hand_over(member.node_id)
        nodes = [each.node_id for each in roster.roster.members if each.machine_id == member.node_id]
        updated = await roster.remove(nodes or [member.node_id])
        answer: RemovalAnswer = {
            "node_id": member.node_id,
            "name": member.called,
            "updated": [],
            "away": [],
            "need_code": [],
            "only_copies": only_copies,
            "other_releases": other_releases(self._backend),
        }
        for node, each in self._laptops().items():
            catches_up = node not in roster.roster.returned_ids
            answer["updated" if node in updated else "away" if catches_up else "need_code"].append(each.called)
        return JSONResponse(answer)

    @route("GET", "/pause", answer=PauseAnswer)
    async def _show_pause(self, request: Request) -> Response:
        """Whether this node is paused, and which models cannot run without it."""
        del request
        return await self._pause_response()

    @route("PUT", "/pause", answer=PauseAnswer, body=_PauseBody)
    async def _pause(self, request: Request) -> Response:
        """Move this node's layers to other nodes, and accept no new layers. The node still serves the API."""
        body = validated(_PauseBody, without_nulls(await read_json_object(request, _MAX_BODY_BYTES)))
        await self._backend.pausing.pause(body.seconds or math.inf)
        return await self._pause_response()

    @route("DELETE", "/pause", answer=PauseAnswer)
    async def _resume(self, request: Request) -> Response:
        """End the pause of this node."""
        del request
        await self._backend.pausing.resume()
        return await self._pause_response()

    async def _pause_response(self) -> Response:
        pausing = self._backend.pausing
        models = await self._models_without(self._backend.node_id)
        until = pausing.until if pausing.is_paused and math.isfinite(pausing.until) else None
        return JSONResponse({"paused": pausing.is_paused, "until": until, **models})

    async def _models_without(self, machine: NodeId, *, takes_files: bool = False) -> dict[str, list[ModelId]]:
        needing = await self._backend.pausing.models_needing(machine, takes_files=takes_files)
        failovers = (await self._backend.losses()).failovers if needing else ()
        from_disk = {each.model_id for each in failovers if each.node_id == machine and each.from_disk}
        return {"needed_by": [each for each in needing if each not in from_disk], "from_disk": sorted(from_disk)}

    def _roster(self) -> MeshRoster:
        if self._backend.roster is None:
            raise Refused(
                "this mesh is open, so it has no key and no list of members", do="start the agents without --open"
            )
        return self._backend.roster

    def _laptops(self) -> dict[NodeId, RosterEntry]:
        """Return the members of the mesh, excluding the nodes of additional GPUs.

        A roster entry that came from the address book has no name, so its name is taken from the live member list.
        """
        names = {each.node_id: each.name for each in self._backend.members()}
        return {
            each.node_id: each if each.name else RosterEntry(each.node_id, names.get(each.node_id, ""))
            for each in self._roster().roster.members
            if not each.main_node_id
        }

    def _to_remove(self, text: str) -> RosterEntry:
        self._roster().check_may_remove()
        laptops = self._laptops()
        found = nodes_named(text.removeprefix("…"), {node: each.called for node, each in laptops.items()})
        known = ", ".join(
            f"{each.called} ({node[-8:]})" for node, each in laptops.items() if node in (found or laptops)
        )
        if not found:
            raise NotFound(f"no member is called {text[:128]!r}", expected=f"one of {known}")
        if len(found) > 1:
            raise BadParameter("node", f"{len(found)} members are called {text!r}", expected=f"the id of one: {known}")
        if found[0] == self._backend.node_id:
            raise Refused(
                "a laptop cannot remove itself, because it would know the new key",
                do=f"run `meshinfer remove {laptops[found[0]].called}` on another laptop",
            )
        return laptops[found[0]]
