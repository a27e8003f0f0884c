"""Takes this node's share of the models that other nodes spread (`spreading`).

The other node asks every ANSWER_SECONDS until the share is here. Meanwhile it is fetched in the background, so that a piece may
take longer than one call.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.transport.base import Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import TAKE_SHARE, ShareRequest, ShareTaken

log = logging.getLogger(__name__)

ANSWER_SECONDS = 30.0
KEEP_SECONDS = 3 * ANSWER_SECONDS
"""How long a result is kept for a node that does not ask again."""

Take = Callable[[ShareRequest, NodeId], Awaitable[tuple[str, ...]]]
"""`ModelFiles.take_share`"""


@dataclass(eq=False, slots=True)
class _Taking:
    """A share that is being fetched."""

    ended: trio.Event = field(default_factory=trio.Event)
    missing: tuple[str, ...] = ()
    error: MeshinferError | None = None


class Shares:
    """The shares that other nodes ask this one to take."""

    def __init__(self, transport: Transport, take: Take) -> None:
        self._take = take
        self._taking: dict[tuple[NodeId, int], _Taking] = {}
        """By the node that asks and the number of its request."""
        self._requests, self._to_run = trio.open_memory_channel[tuple[ShareRequest, NodeId, _Taking]](0)
        transport.serve(TAKE_SHARE, self._on_request)

    async def run(self) -> None:
        """Fetch shares until cancelled."""
        async with trio.open_nursery() as nursery:
            async for request, peer, taking in self._to_run:
                nursery.start_soon(self._run, request, peer, taking)

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        request = decode(ShareRequest, payload)
        key = peer, request.number
        taking = self._taking.get(key)
        if taking is None:
            taking = self._taking[key] = _Taking()
            await self._requests.send((request, peer, taking))
        with trio.move_on_after(ANSWER_SECONDS):
            await taking.ended.wait()
        if taking.error is not None:
            raise taking.error
        return encode(ShareTaken(is_complete=taking.ended.is_set(), missing=taking.missing))

    async def _run(self, request: ShareRequest, peer: NodeId, taking: _Taking) -> None:
        try:
            taking.missing = await self._take(request, peer)
        except MeshinferError as error:
            taking.error = error
        except Exception:  # a bug must only end this share
            log.exception("taking a share of %s failed", request.info.card.model_id)
            taking.error = MeshinferError("internal error", do="look into its log")
        taking.ended.set()
        await trio.sleep(KEEP_SECONDS)
        del self._taking[peer, request.number]
