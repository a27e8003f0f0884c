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
from meshinfer.base.units import format_list
from meshinfer.jobs.ownership import DataRights
from meshinfer.jobs.requests import DetachedRequests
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
    only_here: NotRequired[StoredCounts]


class StoredApi(Endpoints):
    """GET and DELETE /stored."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/stored", answer=StoredAnswer)
    async def _count(self, request: Request) -> Response:
        """Count the caller's files, batches and stored responses on the laptops that are present."""
        backend, key_id = self._backend, client_key_id(request)
        answer: StoredAnswer = {"own": await stored_by(backend, key_id)}
        if not key_id:
            answer["only_here"] = _counted([*await backend.batches.only_here(), *await backend.detached.only_here()])
        return JSONResponse(answer)

    @route("DELETE", "/stored", answer=StoredCounts)
    async def _delete(self, request: Request) -> Response:
        """Delete the caller's files, batches and stored responses on all nodes. Running ones are stopped."""
        deleted = list[RequestHeader]()
        for requests in (self._backend.detached, self._backend.batches):
            deleted += (headers := await _sent_by(requests, client_key_id(request)))
            await requests.delete_all(headers)
        return JSONResponse(_counted(deleted))


async def stored_by(backend: Backend, key_id: str) -> StoredCounts:
    """Count what a client's key has stored, or this laptop's owner if the id is empty."""
    return _counted([*await _sent_by(backend.batches, key_id), *await _sent_by(backend.detached, key_id)])


async def _sent_by(requests: DetachedRequests, key_id: str) -> list[RequestHeader]:
    return [each.header for each in await requests.listed(key_id, DataRights.OWN, is_brief=True)]


def _counted(headers: Iterable[RequestHeader]) -> StoredCounts:
    kinds = Counter(each.kind for each in headers)
    files, batches, responses = kinds.pop(FILE, 0), kinds.pop(BATCH, 0), kinds.total()
    nouns = (files, "file", "s"), (batches, "batch", "es"), (responses, "stored response", "s")
    summary = format_list(f"{count:,} {noun}{plural * (count > 1)}" for count, noun, plural in nouns if count)
    return {"files": files, "batches": batches, "responses": responses, "summary": summary}
