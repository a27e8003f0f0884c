"""Shows and deletes all that a caller has stored (`jobs.holdings`, `jobs.ownership`)."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, NamedTuple, NotRequired, TypedDict

import trio
from pydantic import BaseModel, ConfigDict, Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.security.client_keys import client_key_id, needs_owner
from meshinfer.base.errors import Forbidden
from meshinfer.base.ids import NodeId
from meshinfer.jobs.holdings import KINDS, Holding, StoredKind, holding_of, in_words
from meshinfer.jobs.local_inputs import delete_inputs, local_inputs
from meshinfer.jobs.ownership import is_unidentified
from meshinfer.prefix_cache.privacy import CacheReport
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.wire.detached import BATCH, FILE, RequestHeader

_IN_MESH: tuple[StoredKind, ...] = "files", "batches", "responses"
_ANY_KIND = "|".join(KINDS)


class StoredCounts(TypedDict):
    """Uploaded files, batches with their results, and responses. `summary` is empty, or says the same in words."""

    files: int
    batches: int
    responses: int
    summary: str


class StoredAnswer(TypedDict):
    """What the caller has stored. A laptop's owner also learns what no other present laptop has, whoever sent it."""

    kinds: dict[str, Holding]
    """`files`, `batches`, `responses` and `hidden`. An owner also gets this laptop's `inputs`, and everybody's `cache`."""
    own: StoredCounts
    away: list[str]
    """The laptops that could not be asked, and may have more."""
    hidden: StoredCounts
    """What this laptop holds for the caller in another mesh, or in this one until it meets a member after a `join`."""
    only_here: NotRequired[StoredCounts]


class _DeleteQuery(BaseModel):
    model_config = ConfigDict(extra="forbid")  # ignoring a misspelt filter would delete more than was meant

    kinds: Annotated[str, Field(pattern=f"^({_ANY_KIND})(,({_ANY_KIND}))*$")] = ",".join(_IN_MESH)
    """The kinds to delete, as `GET /stored` names them, separated by commas."""


class _CachedModel(NamedTuple):
    size_bytes: int
    expires_at: float


class StoredApi(Endpoints):
    """GET and DELETE /stored."""

    def __init__(self, backend: Backend, home: Path) -> None:
        self._backend, self._home = backend, home

    @route("GET", "/stored", answer=StoredAnswer)
    async def _show(self, request: Request) -> Response:
        """All that the caller has stored on the laptops that are present, with sizes and expiry."""
        backend, key_id = self._backend, self._caller(request)
        (batches, silent), (responses, mute) = [
            await each.sent_by(key_id) for each in (backend.batches, backend.detached)
        ]
        own, hidden = [*batches, *responses], [*backend.batches.hidden_of(key_id), *backend.detached.hidden_of(key_id)]
        kinds: dict[str, Holding] = {
            kind: holding_of(each for each in own if _kind_of(each.header) == kind) for kind in _IN_MESH
        }
        kinds["hidden"] = holding_of(hidden)
        if not key_id:
            inputs = await trio.to_thread.run_sync(local_inputs, self._home, backend.batches.is_deleted)
            kinds["inputs"], kinds["cache"] = holding_of(inputs), await self._cache(silent)
        answer: StoredAnswer = {
            "kinds": kinds,
            "own": _counted(each.header for each in own),
            "away": self._away(silent | mute),
            "hidden": _counted(each.header for each in hidden),
        }
        if not key_id:
            answer["only_here"] = _counted([*await backend.batches.only_here(), *await backend.detached.only_here()])
        return JSONResponse(answer)

    @route("DELETE", "/stored", answer=StoredCounts, query=_DeleteQuery)
    async def _delete(self, request: Request) -> Response:
        """Delete the caller's files, batches and stored responses, or other `kinds`, on all nodes. Running ones stop."""
        backend, key_id, deleted = self._backend, self._caller(request), list[RequestHeader]()
        kinds = validated(_DeleteQuery, dict(request.query_params)).kinds.split(",")
        if key_id and ("inputs" in kinds or "cache" in kinds):
            raise needs_owner("delete this laptop's inputs of batches, or the prefix cache", key_id)
        for requests in (backend.detached, backend.batches):
            headers = [each.header for each in (await requests.sent_by(key_id))[0] if _kind_of(each.header) in kinds]
            headers += (each.header for each in requests.hidden_of(key_id) if "hidden" in kinds)
            await requests.delete_all(headers)
            deleted += headers
        if "cache" in kinds:
            await backend.cache.clear(ALL_MODELS, None)
        if "inputs" in kinds:
            await trio.to_thread.run_sync(delete_inputs, self._home)
        return JSONResponse(_counted(deleted))

    async def _cache(self, silent: set[NodeId]) -> Holding:
        """The prefix cache, which counts once for each laptop and model. Adds the nodes that do not answer to `silent`."""
        models, cards = list[_CachedModel](), self._backend.topology().nodes
        reports = await self._backend.cache.reports([each.node_id for each in cards if not each.main_node_id])
        for node_id, report in reports.items():
            if isinstance(report, CacheReport):
                models += (
                    _CachedModel(each.size_bytes, each.used_at + report.max_age_seconds) for each in report.models
                )
                if report.hidden_bytes and node_id == self._backend.node_id:
                    models.append(_CachedModel(report.hidden_bytes, time.time() + report.max_age_seconds))
            else:
                silent.add(node_id)
        return holding_of(models)

    def _away(self, silent: set[NodeId]) -> list[str]:
        backend, present = self._backend, self._backend.topology().by_id
        if backend.roster:
            members = {each.node_id: each.called for each in backend.roster.roster.members if not each.main_node_id}
        else:  # an open mesh knows only the nodes that it has lost lately
            members = {each.node_id: each.name or each.node_id for each in backend.members()}
        names = {node_id: name for node_id, name in members.items() if node_id not in present or node_id in silent}
        return sorted(({each: present[each].name for each in silent if each in present} | names).values())

    def _caller(self, request: Request) -> str:
        if is_unidentified(key_id := client_key_id(request), self._backend.detached.owners.laptop_id):
            raise Forbidden(
                "this request's account is unknown, so its stored data cannot be told from others'",
                do="name a file, batch or response by its id, or use a key from `meshinfer keys add`",
            )
        return key_id


async def stored_by(backend: Backend, key_id: str) -> StoredCounts:
    """Count what a client's key has stored, or this laptop's owner if the id is empty."""
    sent = [(await each.sent_by(key_id))[0] for each in (backend.batches, backend.detached)]
    return _counted(each.header for items in sent for each in items)


def _kind_of(header: RequestHeader) -> StoredKind:
    return "files" if header.kind == FILE else "batches" if header.kind == BATCH else "responses"


def _counted(headers: Iterable[RequestHeader]) -> StoredCounts:
    counts = Counter(map(_kind_of, headers))
    summary = in_words({kind: counts[kind] for kind in _IN_MESH})
    return {
        "files": counts["files"],
        "batches": counts["batches"],
        "responses": counts["responses"],
        "summary": summary,
    }
