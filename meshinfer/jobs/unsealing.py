"""Gives sealed copies (`sealing`) their ids again after a restart.

A node asks each peer that joins or restarts for its sealed headers. It answers with the ids that it has in memory, or that
its secrets unlock. It asks again when it learns a client's key, and before it lists.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from itertools import batched

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId, SessionId
from meshinfer.jobs.requests import ASK_SECONDS
from meshinfer.jobs.storage import VolatileStorage
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.detached import MAX_BATCH, RequestHeader, SealedReply, UnsealRequest
from meshinfer.wire.warning_topics import WarningTopic

_RETRIES = Backoff(2.0, 30.0)
_WAIT_SECONDS = 5.0
"""A node that has just started waits this long for a peer with the ids, before it warns."""


class Unsealing:
    """`unseal` moves this node's copies with the given ids into its store. `method` is the name of the RPC."""

    def __init__(
        self, this_node: ThisNode, storage: VolatileStorage, unseal: Callable[[Iterable[str]], None], method: str
    ) -> None:
        self._this_node, self._storage, self._unseal, self._method = this_node, storage, unseal, method
        self._unasked, self._news = set[NodeId](), ChangeSignal()
        self._topic = WarningTopic.SEALED_BATCHES if storage.is_synchronous else WarningTopic.SEALED_RESPONSES
        self._warning: str | None = None
        """None until the peers have had time to appear."""
        this_node.transport.serve(method, self._on_request)

    def ask_soon(self, nodes: Iterable[NodeId]) -> None:
        self._unasked.update(nodes)
        self._news.notify()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_new_peers)
            await trio.sleep(_WAIT_SECONDS)
            self._warning = ""
            self.update_warning()

    async def _ask_new_peers(self) -> None:
        """Ask each twice: one that has joined with a new code may not have recognised its earlier mesh at first."""
        news, failures, again = self._news.watch(), 0, set[NodeId]()
        while True:
            new, self._unasked = self._unasked, set()
            silent = (await self.exchange((new | again) & self._this_node.mesh.topology().by_id.keys()))[1]
            again, failures = new | silent, failures + 1 if silent else 0
            with trio.move_on_after(_RETRIES.seconds(failures) if again else math.inf):
                await news.changed()

    async def exchange(self, nodes: Collection[NodeId]) -> tuple[list[RequestHeader], set[NodeId]]:
        """Unseal what this node can, here and at `nodes`. Returns the headers that stay sealed, and the silent nodes."""
        self._unseal(self._ids_of(each.header for each in self._storage.sealed()))
        left, silent = [each.header for each in self._storage.sealed()], set[NodeId]()

        async def call(node: NodeId, request: UnsealRequest) -> tuple[RequestHeader, ...]:
            reply = await self._this_node.mesh.call(node, self._method, encode(request), ASK_SECONDS)
            return decode(SealedReply, reply).headers

        async def ask(node: NodeId, after: str = "") -> None:
            try:
                while (page := await call(node, UnsealRequest(after=after))) and page[-1].handle > after:
                    left.extend(each for each in page if not self._id_of(each))
                    for ids in batched(self._ids_of(page), MAX_BATCH, strict=False):
                        await call(node, UnsealRequest(ids, after=None))
                    after = page[-1].handle
            except MeshinferError:
                silent.add(node)

        async with trio.open_nursery() as nursery:
            for node in sorted(nodes):
                nursery.start_soon(ask, node)
        return left, silent

    def _id_of(self, header: RequestHeader) -> SessionId | None:
        copy = self._storage.store.with_handle(header.handle)
        return copy.header.request_id if copy else self._storage.owners.unlocked(header)

    def _ids_of(self, headers: Iterable[RequestHeader]) -> list[SessionId]:
        return [*filter(None, map(self._id_of, headers))]

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        request = decode(UnsealRequest, payload)
        self._unseal(request.request_ids)
        if (after := request.after) is None:
            return encode(SealedReply())
        headers = sorted((each.header for each in self._storage.sealed()), key=lambda each: each.handle)
        return encode(SealedReply(tuple(each for each in headers if each.handle > after)[:MAX_BATCH]))

    def update_warning(self) -> None:
        if self._warning is None:
            return
        kind, text = "batches" if self._storage.is_synchronous else "background responses", ""
        if count := sum(not each.is_ended for each in self._storage.sealed()):
            text = (
                f"unfinished {kind} ({count}) wait here, encrypted. They go on when the laptop that received them is "
                "back, or their sender asks for them with their id or key"
            )
        if text != self._warning:
            self._this_node.mesh.warn(self._topic, text)
            self._warning = text
