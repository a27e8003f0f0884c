"""Shows, sets and removes the mesh's `.local` name (`wire.mesh_name`)."""

from __future__ import annotations

from collections import Counter
from typing import NotRequired, TypedDict

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.parameters.request_fields import Strict, without_nulls
from meshinfer.base.errors import BadInput, Refused
from meshinfer.config import Settings
from meshinfer.system.host import host_name
from meshinfer.topology.card import NodeCard
from meshinfer.wire.mesh_name import NO_NAME, MeshName, endpoints, local_host

_MAX_BODY_BYTES = 4096


class OpenLaptop(TypedDict):
    """A live laptop whose API other machines can reach. `answers` says whether it answers the mesh's name."""

    node_id: str
    name: str
    url: str
    answers: bool


class NameAnswer(TypedDict):
    """The mesh's name, such as `team.local`, and its URL. Both are null if it has none.

    If a request sets the name that the mesh already has, `warning` reports other meshes or hosts that use it too.
    """

    name: str | None
    url: str | None
    laptops: list[OpenLaptop]
    warning: NotRequired[str]


class _NameBody(Strict):
    name: str
    """One label of a host name, with or without `.local`."""


class MeshNameApi(Endpoints):
    """GET, PUT and DELETE /name."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._backend, self._settings = backend, settings

    @route("GET", "/name", answer=NameAnswer)
    async def _show(self, request: Request) -> Response:
        """The mesh's `.local` name, and the laptops with an open API."""
        del request
        return JSONResponse(self._answer())

    @route("PUT", "/name", body=_NameBody, answer=NameAnswer)
    async def _set(self, request: Request) -> Response:
        """Give the mesh a `.local` name, at this laptop's scheme and port, unless a laptop or another host has it."""
        typed = validated(_NameBody, without_nulls(await read_json_object(request, _MAX_BODY_BYTES))).name
        try:
            host = local_host(typed)
        except BadInput as error:
            raise BadParameter("name", error.what, expected=error.expected) from None
        from meshinfer.mesh.name_keeper import find_holder, find_rivals, rivals_warning  # noqa: PLC0415 - imports libp2p

        # The operating system answers for its own host name, and renames the machine if others answer too.
        if host == f"{host_name().lower()}.local":
            raise Refused(f"{host} is this laptop's own host name", do="choose another name")
        if is_new := host != self._answer()["name"]:
            if host.removesuffix(".local") in self._member_names():
                raise Refused(f"{host} is the name of a laptop of this mesh", do="choose another name")
            if holder := await find_holder(host, self._cards):
                raise Refused(f"another mesh or host ({holder}) already answers {host}", do="choose another name")
        await self._backend.registry.put([MeshName(host, *self._endpoint(request)).record])
        answer = self._answer()
        if not is_new and (rivals := await find_rivals(host, self._cards)):
            answer["warning"] = rivals_warning(host, rivals)
        return JSONResponse(answer)

    @route("DELETE", "/name", answer=NameAnswer)
    async def _remove(self, request: Request) -> Response:
        """Remove the mesh's name on all nodes. Absent nodes remove it when they return."""
        del request
        await self._backend.registry.put([NO_NAME])
        return JSONResponse(self._answer())

    def _cards(self) -> list[NodeCard]:
        """The live nodes, this one first."""
        return sorted(self._backend.topology().nodes, key=lambda card: card.node_id != self._backend.node_id)

    def _member_names(self) -> set[str]:
        """The names of all known laptops, in lower case, which the mesh's name must not take.

        A laptop's name is its host name by default. An mDNS query alone would miss laptops that are away or asleep.
        """
        roster = self._backend.roster
        known = (*self._cards(), *self._backend.members(), *(roster.roster.members if roster else ()))
        return {each.name.lower() for each in known}

    def _endpoint(self, request: Request) -> tuple[str, int]:
        """This node's scheme and port if it is open, else the commonest among open nodes, else those it would have."""
        cards = self._cards()
        if found := endpoints(cards[:1]) or endpoints(cards):
            return Counter(found).most_common(1)[0][0]
        _, port = request.scope.get("server") or ("", 0)
        return "https" if self._settings.tls_cert else "http", port or self._settings.api_port

    def _answer(self) -> NameAnswer:
        name = self._backend.registry.mesh_name
        laptops = [
            OpenLaptop(
                node_id=card.node_id, name=card.name, url=card.api_url, answers=bool(name and name.is_answered_by(card))
            )
            for card in self._cards()
            if card.api_url
        ]
        return {"name": name.host if name else None, "url": name.url if name else None, "laptops": laptops}
