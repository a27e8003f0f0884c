"""Routes that show, clear, enable and disable the on-disk prefix cache of the mesh.

| route         | |
|---------------|----------------------------------------------------------------------------------------------|
| GET /cache    | every node's cache by model, and how far the replicas are behind                             |
| DELETE /cache | clears it on all nodes, also in memory. `?model=NAME` and `?node=bob` limit that             |
| PUT /cache    | `{"enabled": false}` switches it off on this node, and with `"scope": "mesh"` on all of them |

No route deletes anything else. All three return the same structure, which lists the affected nodes.

`DELETE /cache/chats/{cache_id}` clears one chat of the caller from all disks. Clients may use it, so it returns nothing.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, Literal, NotRequired, TypedDict

from pydantic import BaseModel, ConfigDict
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.plan_schemas import documented_as
from meshinfer.api.backend import Backend
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.naming.model_lookup import look_up
from meshinfer.api.parameters.node_names import node_named
from meshinfer.api.parameters.request_fields import CacheId, ModelName, Strict, without_nulls
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.node.cache_control import CacheReports
from meshinfer.planning.failover.replicas import replica_node
from meshinfer.prefix_cache.privacy import CachedModel, CacheReport, CacheState, report_json
from meshinfer.topology.cache_rules import ALL_MODELS

_MAX_BODY_BYTES = 4096
_GONE = {"dead": "it was lost", "left": "it has left"}


class _CachedModel(TypedDict):
    model_id: str
    size_bytes: int
    used_at: float


class NodeCache(TypedDict):
    """A node's prefix cache on disk: its own blocks and the replicas that it holds."""

    node_id: str
    name: str
    state: CacheState
    size_bytes: int
    max_bytes: int
    max_age_seconds: float
    models: list[Annotated[_CachedModel, documented_as(CachedModel)]]
    freed_bytes: NotRequired[int]


class UnreachedNode(TypedDict):
    """A node that did not reply, or that was lost or has left in the last few minutes."""

    node_id: str
    name: str
    reason: str


class ReplicaRow(TypedDict):
    """The replica of the KV cache of layers `[start, end)`, which run on `node_id`.

    `tokens` is the length of the latest conversation in the replica. `behind_tokens` is the replica's largest lag in
    any recent conversation. Both are up to 2 s old, and null without a working replica.
    """

    instance_id: str
    model_id: str
    seat_index: int
    start: int
    end: int
    node_id: str
    replica_node_id: str | None
    tokens: int | None
    behind_tokens: int | None


class CacheAnswer(TypedDict):
    mesh_enabled: bool
    nodes: list[NodeCache]
    unreached: list[UnreachedNode]
    replicas: list[ReplicaRow]


class _ClearQuery(BaseModel):
    model_config = ConfigDict(extra="forbid")  # ignoring a misspelt filter would clear the whole cache

    model: ModelName | None = None
    """The model whose cache to clear. Defaults to all models."""
    node: str | None = None
    """Name or id of a node; the whole mesh if it is left out."""


class _ChatPath(BaseModel):
    cache_id: CacheId


class _SwitchBody(Strict):
    enabled: bool
    """Whether to store the prefix cache on disk. `false` also deletes the stored cache."""
    scope: Literal["node", "mesh"] = "node"
    """Whether to change this node's switch or the mesh-wide switch.

    A node stores its cache only while both switches are on. Both survive restarts.
    """


class CacheApi(Endpoints):
    """The routes of the prefix cache."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/cache", answer=CacheAnswer)
    async def _show(self, request: Request) -> Response:
        """The prefix cache on the disk of every node, and its replicas."""
        del request
        return self._response(await self._backend.cache.reports(tuple(self._backend.topology().by_id)))

    @route("DELETE", "/cache", answer=CacheAnswer, query=_ClearQuery)
    async def _clear(self, request: Request) -> Response:
        """Clear the prefix cache, on disks and in memory. Nodes that are away clear theirs when they return."""
        query = validated(_ClearQuery, dict(request.query_params))
        model_id = ALL_MODELS if query.model is None else await self._model_named(query.model)
        node = None if query.node is None else node_named(self._backend, query.node, "node")
        return self._response(await self._backend.cache.clear(model_id, node), has_cleared=True, of_mesh=node is None)

    @route("DELETE", "/cache/chats/{cache_id}", status=204, media_types=())
    async def _clear_chat(self, request: Request) -> Response:
        """Delete from all disks the cache of the caller's chat completions with this `cache_id`, and store no more."""
        await self._backend.cache.clear_chat(client_key_id(request), validated(_ChatPath, request.path_params).cache_id)
        return Response(status_code=204)

    @route("PUT", "/cache", answer=CacheAnswer, body=_SwitchBody)
    async def _switch(self, request: Request) -> Response:
        """Switch the prefix cache on disk on or off, for this node or for the mesh."""
        body = validated(_SwitchBody, without_nulls(await read_json_object(request, _MAX_BODY_BYTES)))
        cache, of_mesh = self._backend.cache, body.scope == "mesh"
        reports = await (cache.switch_mesh if of_mesh else cache.switch_node)(on=body.enabled)
        return self._response(reports, has_cleared=not body.enabled, of_mesh=of_mesh)

    async def _model_named(self, name: str) -> ModelId:
        """Resolve a name to a model that the mesh has or has cached.

        Any `owner/name` is accepted, because an absent node may hold cache blocks of that model.
        """
        known = [entry.model_id for entry in self._backend.models()]
        if name not in known:
            reports = await self._backend.cache.reports(tuple(self._backend.topology().by_id))
            known += [each.model_id for one in reports.values() if isinstance(one, CacheReport) for each in one.models]
        model_id = (await look_up(self._backend, name, known)).model_id
        if model_id not in known and "/" not in name:
            raise UnknownModel(
                f"no node has {model_id} or a cache of it", do="`meshinfer cache` lists the cached models"
            )
        return model_id

    def _response(self, reports: CacheReports, *, has_cleared: bool = False, of_mesh: bool = True) -> Response:
        cards = self._backend.topology().by_id
        nodes: list[dict[str, Any]] = []
        unreached: list[UnreachedNode] = []
        for node_id, report in reports.items():
            name = cards[node_id].name if node_id in cards else node_id
            if isinstance(report, CacheReport) and node_id in cards and cards[node_id].main_node_id:
                continue  # the node of an additional GPU shares the main node's store
            if isinstance(report, CacheReport):
                nodes.append({"node_id": node_id, "name": name, **report_json(report, has_cleared=has_cleared)})
            else:
                unreached.append({"node_id": node_id, "name": name, "reason": "it does not answer"})
        for member in self._backend.members() if of_mesh else ():
            if member.node_id not in reports:
                reason = _GONE.get(member.state, "it does not answer")
                unreached.append({"node_id": member.node_id, "name": member.name or member.node_id, "reason": reason})
        return JSONResponse(
            {
                "mesh_enabled": not cards[self._backend.node_id].cache_rules.is_off,
                "nodes": sorted(nodes, key=lambda node: (node["name"], node["node_id"])),
                "unreached": sorted(unreached, key=lambda node: (node["name"], node["node_id"])),
                "replicas": self._replicas(reports),
            }
        )

    def _replicas(self, reports: CacheReports) -> list[ReplicaRow]:
        topology = self._backend.topology()
        cards = dict(topology.by_id)
        for node_id, current in reports.items():
            if isinstance(current, CacheReport) and node_id in cards:
                cards[node_id] = replace(cards[node_id], replicas=current.replicas)
        replicas: list[ReplicaRow] = []
        for instance in self._backend.instances():
            placement = instance.placement
            for index, seat in enumerate(
                placement.seats if instance.state == "ready" and not placement.embedder else ()
            ):
                holder = replica_node(placement, index, topology.nodes)
                report = cards[holder].replica_of(placement.placement_id, index) if holder else None
                replicas.append(
                    {
                        "instance_id": instance.instance_id,
                        "model_id": placement.model_id,
                        "seat_index": index,
                        "start": seat.start,
                        "end": seat.end,
                        "node_id": seat.node_id,
                        "replica_node_id": holder,
                        "tokens": report.tokens if report else None,
                        "behind_tokens": report.behind_tokens if report else None,
                    }
                )
        return replicas
