"""Adds, lists and removes the keys of clients (`api.security.client_keys`)."""

from __future__ import annotations

from dataclasses import replace
from typing import NotRequired, TypedDict

import trio
from pydantic import BaseModel, ConfigDict
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.invitation import qr_rows
from meshinfer.api.admin.members import OtherRelease, other_releases
from meshinfer.api.admin.stored import stored_by
from meshinfer.api.backend import Backend
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.parameters.request_fields import Strict, without_nulls
from meshinfer.api.security.client_keys import ClientKey, new_key, valid_keys
from meshinfer.base.display import is_printable_line
from meshinfer.base.errors import NotFound, Refused
from meshinfer.base.units import format_list
from meshinfer.wire.model_records import MAX_LABEL_CHARACTERS, ModelRecord

_MAX_BODY_BYTES = 4096


class KeyEntry(TypedDict):
    """A client key without its secret. `created` is a Unix time."""

    name: str
    id: str
    created: int


class KeysAnswer(TypedDict):
    keys: list[KeyEntry]


class NewKey(TypedDict):
    """A newly created client key. The secret `key` appears only in this response.

    `urls` are the API URLs that other machines can reach. `link` signs a browser in at the first URL. `name_url`
    has the mesh's name, if some node answers it. The link never has that name, which any host can claim.
    """

    name: str
    key: str
    urls: list[str]
    link: NotRequired[str]
    qr: NotRequired[list[str]]
    name_url: NotRequired[str]


class RemovedKey(TypedDict):
    """A removed client key. `unreached` lists the nodes that still accept it until the removal reaches them.

    It reaches those with `other_releases` only after an update.
    """

    name: str
    unreached: list[str]
    other_releases: list[OtherRelease]


class _AddBody(Strict):
    name: str
    """Who or what uses the key."""


class _RemoveQuery(BaseModel):
    model_config = ConfigDict(extra="forbid")

    delete_data: bool = False
    """Confirms that the key's files, batches and stored responses go with it. Otherwise a key that has any stays."""


class KeysApi(Endpoints):
    """GET and POST /keys, DELETE /keys/{name}."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._adding = trio.Lock()

    @route("GET", "/keys", answer=KeysAnswer)
    async def _list(self, request: Request) -> Response:
        """The keys of clients, without their secrets."""
        del request
        keys = map(ClientKey.of, valid_keys(self._backend.registry.records))
        return JSONResponse({"keys": [{"name": k.name, "id": k.key_id, "created": k.at_ms // 1000} for k in keys]})

    @route("POST", "/keys", body=_AddBody, answer=NewKey, status=201)
    async def _add(self, request: Request) -> Response:
        """Create a client key that allows generating, embedding and listing models on every node."""
        name = validated(_AddBody, without_nulls(await read_json_object(request, _MAX_BODY_BYTES))).name.strip()
        if not (name.strip("./") and len(name) <= MAX_LABEL_CHARACTERS and "/" not in name and is_printable_line(name)):
            expected = f"1 to {MAX_LABEL_CHARACTERS} characters without a slash, such as `phone`"
            raise BadParameter("name", f"{name[:80]!r} cannot name a key", expected=expected)
        key, record = new_key(name)
        async with self._adding:
            if self._named(name):
                raise Refused(f"there is a key named {name!r} already", do="choose another name, or remove that key")
            await self._backend.registry.put([record])
        cards = sorted(self._backend.topology().nodes, key=lambda card: card.node_id != self._backend.node_id)
        answer: NewKey = {"name": name, "key": key, "urls": [card.api_url for card in cards if card.api_url]}
        if answer["urls"]:
            answer["link"] = f"{answer['urls'][0]}/#key={key}"  # browsers do not send the URL fragment to the server
            answer["qr"] = await trio.to_thread.run_sync(qr_rows, answer["link"])
        if (mesh_name := self._backend.registry.mesh_name) and any(map(mesh_name.is_answered_by, cards)):
            answer["name_url"] = mesh_name.url
        return JSONResponse(answer, 201, headers={"cache-control": "no-store"})

    @route("DELETE", "/keys/{name}", answer=RemovedKey, query=_RemoveQuery)
    async def _remove(self, request: Request) -> Response:
        """Remove a key on all nodes, with all that it has stored. Absent nodes follow when they return."""
        name, query = request.path_params["name"], validated(_RemoveQuery, dict(request.query_params))
        # Several keys can share a name, if both sides of a network partition created one.
        if not (found := self._named(name)):
            raise NotFound(f"there is no key named {name[:80]!r}", do="`meshinfer keys list` shows the names")
        if not query.delete_data:
            counts = [await stored_by(self._backend, ClientKey.of(each).key_id) for each in found]
            if stored := format_list(each["summary"] for each in counts if each["summary"]):
                what = f"removing the key {found[0].label} deletes its {stored}"
                raise Refused(what, do="confirm that with `?delete_data=true`", reason="has_data")
        await self._backend.registry.put([replace(each, label="") for each in found])
        roster, cards = self._backend.roster, self._backend.topology().by_id
        own = cards[self._backend.node_id].model_records
        away = [each.called for each in roster.roster.members if each.node_id not in cards] if roster else []
        behind = [card.name for card in cards.values() if card.model_records != own]
        releases = other_releases(self._backend)
        return JSONResponse({"name": found[0].label, "unreached": sorted(away + behind), "other_releases": releases})

    def _named(self, name: str) -> list[ModelRecord]:
        keys = valid_keys(self._backend.registry.records)
        return [each for each in keys if each.label.casefold() == name.strip().casefold()]
