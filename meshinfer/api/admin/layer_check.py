"""POST /instance/{instance_id}/check: compares every device of an instance with its CPU, on the model's own layers."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TypedDict

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.base.ids import NodeId
from meshinfer.node.instances import unknown_instance

if TYPE_CHECKING:
    from meshinfer.wire.layer_check import CheckedPart, DeviceReport


class CheckedLayers(TypedDict):
    """The check's result for one or a few layers, or for the LM head.

    `errors` has the relative error of each kind of step, and is empty if `skipped` gives a reason.
    """

    kind: str
    errors: dict[str, float]
    tolerance: float
    skipped: str


class CheckedDevice(TypedDict):
    """A device that runs layers `[start, end)`.

    `fault` describes a wrong result that a second run has confirmed, or is empty. `earlier_fault` and `passed_earlier`
    give the stored result of earlier checks.
    """

    device: str
    engine: str
    drivers: str
    start: int
    end: int
    parts: list[CheckedLayers]
    fault: str
    earlier_fault: str
    passed_earlier: bool


class CheckedNode(TypedDict):
    """A node of the instance. `error` says why it has checked nothing, or is empty."""

    node_id: str
    devices: list[CheckedDevice]
    error: str


class CheckAnswer(TypedDict):
    nodes: list[CheckedNode]


class LayerCheckApi(Endpoints):
    """The route of `meshinfer doctor --self-test --model`."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("POST", "/instance/{instance_id}/check", answer=CheckAnswer)
    async def _check(self, request: Request) -> Response:
        """Compare the instance's devices with the CPU, on one layer of each kind. Take the model off a faulty GPU."""
        named = request.path_params["instance_id"]
        instance = next((each for each in self._backend.instances() if each.instance_id == named), None)
        if instance is None:
            raise unknown_instance(named)
        if instance.state != "ready":
            raise Refused(f"{instance.placement.model_id} is {instance.state}", do="wait until it is ready")
        nodes = {each: CheckedNode(node_id=each, devices=[], error="") for each in instance.placement.node_ids}

        async def ask(node_id: NodeId) -> None:
            try:
                reply = await self._backend.check_layers(instance.instance_id, node_id)
                nodes[node_id]["devices"] = list(map(_device_json, reply.reports))
                nodes[node_id]["error"] = "" if reply.reports else "it no longer runs this model"
            except MeshinferError as error:
                nodes[node_id]["error"] = error.what

        async with trio.open_nursery() as nursery:
            for node_id in nodes:
                nursery.start_soon(ask, node_id)
        return JSONResponse({"nodes": list(nodes.values())})


def _device_json(report: DeviceReport) -> CheckedDevice:
    fields: dict[str, Any] = asdict(report) | {"parts": list(map(_part_json, report.parts))}
    return CheckedDevice(**fields)


def _part_json(part: CheckedPart) -> CheckedLayers:
    errors = {each.step: each.error for each in part.errors}
    return CheckedLayers(kind=part.kind, errors=errors, tolerance=part.tolerance, skipped=part.skipped)
