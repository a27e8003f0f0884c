"""The routes that `meshinfer report` needs from other laptops: their versions, and the loss of a stage."""

from __future__ import annotations

from dataclasses import asdict

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.parameters.node_names import node_named
from meshinfer.base.ids import InstanceId
from meshinfer.node.instances import unknown_instance
from meshinfer.wire.trial import DropReply, SoftwareVersions


class TrialApi(Endpoints):
    """Serves /topology/versions/{node} and /instance/{instance_id}/drop/{node}."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/topology/versions/{node:path}", answer=SoftwareVersions)
    async def _versions(self, request: Request) -> Response:
        """The versions of a node's system, drivers and engines."""
        node_id = node_named(self._backend, request.path_params["node"], "node")
        return JSONResponse(asdict(await self._backend.versions(node_id)))

    @route("POST", "/instance/{instance_id}/drop/{node:path}", answer=DropReply)
    async def _drop(self, request: Request) -> Response:
        """Try a failover: kill the instance's runners on a node, and wait until other nodes have taken its layers."""
        instance_id = InstanceId(request.path_params["instance_id"])
        if all(each.instance_id != instance_id for each in self._backend.instances()):
            raise unknown_instance(instance_id)
        node_id = node_named(self._backend, request.path_params["node"], "node")
        return JSONResponse(asdict(await self._backend.drop_stage(instance_id, node_id)))
