"""This node's part in a trial of the mesh (`cli.report.trial`): it tells its versions, and drops a stage on request."""

from __future__ import annotations

import logging
import platform

import trio

from meshinfer.agent.pausing import GOSSIP_SECONDS, Pausing
from meshinfer.base.errors import Refused
from meshinfer.base.ids import InstanceId, NodeId, digest_hex
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.models.formats.extras import installed_build
from meshinfer.node.this_node import ThisNode
from meshinfer.seats.runners import SeatRunners
from meshinfer.system.hardware.gpu_drivers import driver_versions
from meshinfer.topology.engines import profile_of
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.trial import DROP_STAGE, VERSIONS, DropReply, DropRequest, SoftwareVersions

log = logging.getLogger(__name__)

AWAY_SECONDS = 90.0
"""How long a node stays away after dropping a stage, if no other node takes it. Its responses wait that long."""
_CALL_SECONDS = 10.0


class TrialCalls:
    """Makes and serves the calls of `wire.trial`. Both raise MeshinferError if the node does not reply."""

    def __init__(self, this_node: ThisNode, runners: SeatRunners, pausing: Pausing) -> None:
        self._node, self._runners, self._pausing = this_node, runners, pausing
        self._handlers = {VERSIONS: self._on_versions, DROP_STAGE: self._on_drop}
        for method, handler in self._handlers.items():
            this_node.transport.serve(method, handler)

    async def versions(self, node_id: NodeId) -> SoftwareVersions:
        return decode(SoftwareVersions, await self._call(node_id, VERSIONS, b"", _CALL_SECONDS))

    async def drop_stage(self, instance_id: InstanceId, node_id: NodeId) -> DropReply:
        """Have an instance lose a node. Returns when the node takes layers again."""
        request, seconds = encode(DropRequest(instance_id)), AWAY_SECONDS + _CALL_SECONDS
        return decode(DropReply, await self._call(node_id, DROP_STAGE, request, seconds))

    async def _call(self, node_id: NodeId, method: str, request: bytes, seconds: float) -> bytes:
        if node_id == self._node.node_id:
            return await self._handlers[method](node_id, request)
        return await self._node.mesh.call(node_id, method, request, seconds)

    async def _on_versions(self, _caller: NodeId, _payload: bytes) -> bytes:
        engines = self._node.own_card().engines
        return encode(await self._node.in_thread(lambda: _versions(engines)))

    async def _on_drop(self, _caller: NodeId, payload: bytes) -> bytes:
        node, instance_id = self._node, decode(DropRequest, payload).instance_id
        if node.own_card().takes_nothing or not (held := self._runners.loaded(instance_id)):
            raise Refused(f"{node.own_card().name} is paused, or has no layers of this model", do="name another laptop")
        dropped, watch = held[0].placement, node.mesh.changes()
        log.info("a trial drops this laptop's layers of %s", dropped.model_id)
        has_moved = False
        with self._pausing.seeming_paused(), trio.move_on_after(AWAY_SECONDS):
            self._runners.fail_seats(lambda placement, _: placement == dropped, "a trial has dropped it")
            while instance := node.instance(instance_id):
                if has_moved := instance.state == "ready" and node.node_id not in instance.placement.node_ids:
                    break
                await watch.changed()
        # The trial restores placements next, so the planner must know that this node is back.
        await trio.sleep(GOSSIP_SECONDS)
        return encode(DropReply(has_moved))


def _versions(engines: tuple[str, ...]) -> SoftwareVersions:
    def described(name: str) -> str:
        build = digest_hex(installed_build(profile_of(name).extra).encode())
        backend = (each.removesuffix(".dist-info") for each in INSTALLED[name].backend() if not each.isdigit())
        return ", ".join((INSTALLED[name].describe(build), *backend))

    system = f"{platform.platform()}, Python {platform.python_version()}"
    drivers = " ".join(driver_versions().split())
    return SoftwareVersions(system[:512], drivers[:2048], "; ".join(map(described, engines))[:1024])
