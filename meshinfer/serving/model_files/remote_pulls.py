"""Cancels pulls of other nodes."""

from __future__ import annotations

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.serving.model_files.pulls import Pulls
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import CANCEL_PULL, ModelInfoRequest, PullCancelled

CALL_SECONDS = 10.0
"""The process of a pull has five seconds to stop."""


class RemotePulls:
    """Cancels pulls of other nodes, and those of this node when another one asks."""

    def __init__(self, transport: Transport, call: Call, own: Pulls) -> None:
        self._call, self._own = call, own
        transport.serve(CANCEL_PULL, self._on_request)

    async def cancel(self, model_id: ModelId, node_id: NodeId) -> bool:
        """End the pull of `model_id` on another node. False if its agent runs none."""
        answer = await self._call(node_id, CANCEL_PULL, encode(ModelInfoRequest(model_id)), CALL_SECONDS)
        return decode(PullCancelled, answer).was_running

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(PullCancelled(await self._own.cancel(decode(ModelInfoRequest, payload).model_id)))
