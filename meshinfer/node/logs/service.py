"""Reads the redacted log of any node in the mesh."""

from __future__ import annotations

from functools import partial

from meshinfer.base.ids import NodeId
from meshinfer.node.logs.log_file import read_log
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.logs import READ_LOG, LogPage, LogQuery

_READ_SECONDS = 20.0
"""The time limit for a page of another node's log. It is long, because an overloaded node's log is wanted most."""


class MeshLogs:
    """Serves this node's log to the others, and reads theirs."""

    def __init__(self, this_node: ThisNode) -> None:
        self._node = this_node
        this_node.transport.serve(READ_LOG, self._on_query)

    async def read(self, node_id: NodeId, query: LogQuery) -> LogPage:
        if node_id == self._node.node_id:
            return await self._node.in_thread(partial(read_log, self._node.settings.home, query))
        return decode(LogPage, await self._node.mesh.call(node_id, READ_LOG, encode(query), _READ_SECONDS))

    async def _on_query(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self.read(self._node.node_id, decode(LogQuery, payload)))
