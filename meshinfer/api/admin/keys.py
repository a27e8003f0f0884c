"""Adds, renews and removes the keys of clients (`api.security.client_keys`), and lists them with their usage."""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import asdict, replace
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
import trio
from pydantic import BaseModel, ConfigDict, Field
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
from meshinfer.api.security.client_keys import (
    RESERVED_NAMES,
    ClientKey,
    caller_name,
    client_key_id,
    expiry_of,
    key_by_id,
    new_key,
    valid_keys,
)
from meshinfer.base.display import is_printable_line
from meshinfer.base.errors import NotFound, Refused
from meshinfer.base.units import format_list
from meshinfer.wire.model_records import KEY_EXPIRY, MAX_LABEL_CHARACTERS, ModelRecord
from meshinfer.wire.record_facts import CountedKey, KeyExpiry, KeyUsage, Tally

_MAX_BODY_BYTES = 4096
_Lifetime = Annotated[float, Field(ge=0, le=100 * 366 * 86400)]


class UsageEntry(TypedDict):
    """What a caller has used on all laptops, in total, by model and by month.

    `last_used` is the Unix time of a key's latest call to any route, or null if none is recorded. A month is in UTC, such
    as `2027-01`, or `earlier`.
    """

    name: str
    requests: int
    prompt_tokens: int
    cached_tokens: int
    generated_tokens: int
    last_used: int | None
    models: dict[str, Tally]
    months: dict[str, Tally]


class KeyEntry(UsageEntry):
    """A client key without its secret. `created` and `expires` are Unix times. `expires` is null for never.

    Without `is_fully_counted`, the key is from release 0.11.0 or earlier, and may have had uses that are not recorded.
    """

    id: str
    is_fully_counted: bool
    created: int
    expires: int | None
    is_expired: bool


class KeysAnswer(TypedDict):
    """`others` has the usage of the laptops' owners, of other accounts, and of removed keys."""

    keys: list[KeyEntry]
    others: list[UsageEntry]


class OwnUsage(UsageEntry):
    expires: int | None


class RenewedKey(TypedDict):
    """`unreached` lists the nodes that keep the earlier expiry until this one reaches them."""

    name: str
    expires: int | None
    is_expired: bool
    unreached: list[str]


class NewKey(TypedDict):
    """A newly created client key. The secret `key` appears only in this response.

    `urls` are the API URLs that other machines can reach. `link` signs a browser in at the first URL. `name_url`
    has the mesh's name, if some node answers it. The link never has that name, which any host can claim.
    """

    name: str
    key: str
    expires: int | None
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
    expires_in: _Lifetime | None = None
    """Seconds until the key expires. By default, it never does."""


class _RenewBody(Strict):
    expires_in: _Lifetime | None = None
    """Seconds from now until the key expires, or null for never. By default, as many as it was last given."""


class _RemoveQuery(BaseModel):
    model_config = ConfigDict(extra="forbid")

    delete_data: bool = False
    """Confirms that the key's files, batches and stored responses go with it. Otherwise a key that has any stays."""


class KeysApi(Endpoints):
    """GET and POST /keys, PUT and DELETE /keys/{name}, GET /usage."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._adding = trio.Lock()

    @route("GET", "/keys", answer=KeysAnswer)
    async def _list(self, request: Request) -> Response:
        """The keys of clients with their usage, without their secrets."""
        del request
        usage, registry = await self._backend.usage.of_mesh(), self._backend.registry
        keys, others = list[dict[str, Any]](), defaultdict[str, KeyUsage](KeyUsage)
        for record in valid_keys(registry.records):
            key, expiry = ClientKey.of(record), expiry_of(registry, record.key)
            facts = {"id": key.key_id, "created": key.at_ms // 1000, "is_fully_counted": record.facts == CountedKey()}
            keys.append(_usage_json(key.name, usage.pop(key.key_id, KeyUsage())) | facts | _expiry_json(expiry))
        for key_id, used in sorted(usage.items()):
            others[caller_name(registry, key_id)] += used
        return JSONResponse({"keys": keys, "others": [_usage_json(*each) for each in others.items()]})

    @route("GET", "/usage", answer=OwnUsage)
    async def _own_usage(self, request: Request) -> Response:
        """The caller's own requests and tokens on all laptops, and when its key expires."""
        key_id, registry = client_key_id(request), self._backend.registry
        usage, key = (await self._backend.usage.of_mesh()).get(key_id, KeyUsage()), key_by_id(registry, key_id)
        expires = expiry_of(registry, key.key).at if key else None
        return JSONResponse(_usage_json(caller_name(registry, key_id), usage) | {"expires": expires})

    @route("POST", "/keys", body=_AddBody, answer=NewKey, status=201)
    async def _add(self, request: Request) -> Response:
        """Create a client key that allows generating, embedding and listing models on every node."""
        body = validated(_AddBody, without_nulls(await read_json_object(request, _MAX_BODY_BYTES)))
        name, expiry = body.name.strip(), KeyExpiry().after(body.expires_in, time.time())
        if not (name.strip("./") and len(name) <= MAX_LABEL_CHARACTERS and "/" not in name and is_printable_line(name)):
            rule = f"needs 1 to {MAX_LABEL_CHARACTERS} printable characters, with no slash and not only dots"
            raise BadParameter("name", f"a key's name {rule}", do="choose another, such as `phone`")
        if name in RESERVED_NAMES:
            raise BadParameter("name", f"usage without a key is listed as {name}", do="choose another, such as `phone`")
        key, record = new_key(name)
        async with self._adding:
            if self._named(name):
                raise Refused(f"there is a key named {name!r} already", do="choose another name, or remove that key")
            # The expiry is written first, so that a crash leaves no key without it.
            await self._backend.registry.put([record] if expiry.at is None else [_expiring(record, expiry), record])
        cards = sorted(self._backend.topology().nodes, key=lambda card: card.node_id != self._backend.node_id)
        urls = [card.api_url for card in cards if card.api_url]
        answer: NewKey = {"name": name, "key": key, "expires": expiry.at, "urls": urls}
        if answer["urls"]:
            answer["link"] = f"{answer['urls'][0]}/#key={key}"  # browsers do not send the URL fragment to the server
            answer["qr"] = await trio.to_thread.run_sync(qr_rows, answer["link"])
        if (mesh_name := self._backend.registry.mesh_name) and any(map(mesh_name.is_answered_by, cards)):
            answer["name_url"] = mesh_name.url
        return JSONResponse(answer, 201, headers={"cache-control": "no-store"})

    @route("PUT", "/keys/{name}", body=_RenewBody, answer=RenewedKey)
    async def _renew(self, request: Request) -> Response:
        """Set when a key expires, also after it has expired. Its secret and its data stay."""
        body = validated(_RenewBody, await read_json_object(request, _MAX_BODY_BYTES))
        found, registry = self._required(request.path_params["name"]), self._backend.registry
        last = expiry_of(registry, found[0].key)
        seconds = body.expires_in if "expires_in" in body.model_fields_set else last.lifetime_seconds
        expiry = last.after(seconds, time.time())
        await registry.put([_expiring(each, expiry) for each in found])
        return JSONResponse({"name": found[0].label, **_expiry_json(expiry), "unreached": self._unreached()})

    @route("DELETE", "/keys/{name}", answer=RemovedKey, query=_RemoveQuery)
    async def _remove(self, request: Request) -> Response:
        """Remove a key on all nodes, with all that it has stored. Absent nodes follow when they return."""
        name, query = request.path_params["name"], validated(_RemoveQuery, dict(request.query_params))
        found = self._required(name)
        if not query.delete_data:
            counts = [await stored_by(self._backend, ClientKey.of(each).key_id) for each in found]
            if stored := format_list(each["summary"] for each in counts if each["summary"]):
                what = f"removing the key {found[0].label} deletes its {stored}"
                raise Refused(what, do="confirm that with `?delete_data=true`", reason="has_data")
        await self._backend.registry.put([replace(each, label="") for each in found])
        releases = other_releases(self._backend)
        return JSONResponse({"name": found[0].label, "unreached": self._unreached(), "other_releases": releases})

    def _unreached(self) -> list[str]:
        roster, cards = self._backend.roster, self._backend.topology().by_id
        own = cards[self._backend.node_id].model_records
        away = [each.called for each in roster.roster.members if each.node_id not in cards] if roster else []
        behind = [card.name for card in cards.values() if card.model_records != own]
        return sorted(away + behind)

    def _required(self, name: str) -> list[ModelRecord]:
        """The keys of this name. There are several if both sides of a network partition created one."""
        if not (found := self._named(name)):
            raise NotFound(f"there is no key named {name[:80]!r}", do="`meshinfer keys list` shows the names")
        return found

    def _named(self, name: str) -> list[ModelRecord]:
        keys = valid_keys(self._backend.registry.records)
        return [each for each in keys if each.label.casefold() == name.strip().casefold()]


def _expiring(key: ModelRecord, expiry: KeyExpiry) -> ModelRecord:
    return ModelRecord(KEY_EXPIRY, key.key, facts=expiry)


def _usage_json(name: str, usage: KeyUsage) -> dict[str, Any]:
    parts = {"models": usage.by_model, "months": usage.by_month}
    return {"name": name, **asdict(usage.total), **msgspec.to_builtins(parts)}


def _expiry_json(expiry: KeyExpiry) -> dict[str, Any]:
    return {"expires": expiry.at, "is_expired": expiry.has_passed(time.time())}
