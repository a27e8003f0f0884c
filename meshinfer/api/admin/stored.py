"""Counts and deletes all that a caller has stored: files, batches and responses (`jobs.ownership`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NotRequired, TypedDict

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import Forbidden
from meshinfer.base.units import format_list
from meshinfer.jobs.ownership import is_unidentified
from meshinfer.wire.detached import BATCH, FILE, RequestHeader


class StoredCounts(TypedDict):
    """Uploaded files, batches with their results, and responses. `summary` is empty, or says the same in words."""

    files: int
    batches: int
    responses: int
    summary: str


class StoredAnswer(TypedDict):
    """What the caller has stored. A laptop's owner also learns what no other present laptop has, whoever sent it."""

    own: StoredCounts
    away: list[str]
    """The laptops that could not be asked, and may have more."""
    hidden: StoredCounts
    """What this laptop holds for the caller in another mesh, or in this one until it meets a member after a `join`."""
    only_here: NotRequired[StoredCounts]


class StoredApi(Endpoints):
    """GET and DELETE /stored."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/stored", answer=StoredAnswer)
    async def _count(self, request: Request) -> Response:
        """Count the caller's files, batches and stored responses on the laptops that are present."""
        backend, key_id = self._backend, self._caller(request)
        own, present = await stored_by(backend, key_id), backend.topology().by_id
        members = backend.roster.roster.members if backend.roster else ()
        away = sorted(each.called for each in members if each.node_id not in present and not each.main_node_id)
        hidden = _counted([*backend.batches.hidden_of(key_id), *backend.detached.hidden_of(key_id)])
        answer: StoredAnswer = {"own": own, "away": away, "hidden": hidden}
        if not key_id:
            answer["only_here"] = _counted([*await backend.batches.only_here(), *await backend.detached.only_here()])
        return JSONResponse(answer)

    @route("DELETE", "/stored", answer=StoredCounts)
    async def _delete(self, request: Request) -> Response:
        """Delete the caller's files, batches and stored responses on all nodes. Running ones are stopped."""
        key_id, deleted = self._caller(request), list[RequestHeader]()
        for requests in (self._backend.detached, self._backend.batches):
            deleted += (headers := await requests.sent_by(key_id))
            await requests.delete_all(headers)
        return JSONResponse(_counted(deleted))

    def _caller(self, request: Request) -> str:
        if is_unidentified(key_id := client_key_id(request), self._backend.detached.owners.laptop_id):
            raise Forbidden(
                "this request's account is unknown, so its stored data cannot be told from others'",
                do="name a file, batch or response by its id, or use a key from `meshinfer keys add`",
            )
        return key_id


async def stored_by(backend: Backend, key_id: str) -> StoredCounts:
    """Count what a client's key has stored, or this laptop's owner if the id is empty."""
    return _counted([*await backend.batches.sent_by(key_id), *await backend.detached.sent_by(key_id)])


def _counted(headers: Iterable[RequestHeader]) -> StoredCounts:
    kinds = Counter(each.kind for each in headers)
    files, batches, responses = kinds.pop(FILE, 0), kinds.pop(BATCH, 0), kinds.total()
    nouns = (files, "file", "s"), (batches, "batch", "es"), (responses, "stored response", "s")
    summary = format_list(f"{count:,} {noun}{plural * (count > 1)}" for count, noun, plural in nouns if count)
    return {"files": files, "batches": batches, "responses": responses, "summary": summary}
