"""Detached requests that are also on disk: files and batches. They survive a restart of all laptops.

A node that starts holds its saved copies without an origin, so the holders compare them as after a loss. These requests
can be large. So other nodes describe and cancel them by a summary, and get a copy only to read their content.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError, NoRoom, PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.units import format_bytes
from meshinfer.serving.detached.disk import DiskStore
from meshinfer.serving.detached.journal import ValuePart
from meshinfer.serving.detached.replication import ASK_SECONDS, REACH_SECONDS, RETRY_SECONDS, ReplicatedRequests
from meshinfer.serving.detached.store import RequestCopy
from meshinfer.serving.this_node import ThisNode
from meshinfer.wire.codec import MAX_MESSAGE_BYTES, decode, encode
from meshinfer.wire.detached import MAX_BATCH, SUMMARIES, RequestSummary, SummariesReply, SummariesRequest

log = logging.getLogger(__name__)

_DIRECTORY = "batches"
_SAVE_RETRY_SECONDS = 10.0
_SILENT_SECONDS = 60.0
"""A holder that is asked for a summary checks on an origin that has been silent for this long."""


class DurableRequests(ReplicatedRequests):
    """The files and batches of a node in a mesh."""

    def __init__(self, this_node: ThisNode, removed_keys: Callable[[], frozenset[str]] = frozenset) -> None:
        self._disk = DiskStore(this_node.settings.home / _DIRECTORY)
        super().__init__(this_node, removed_keys, self._disk, topic="batches")
        self._fetch_seconds = math.inf  # a copy that stops arriving expires
        self._saving, self._has_changes = trio.Lock(), trio.Event()
        this_node.transport.serve(SUMMARIES, self._on_summaries)

    async def run(self) -> None:
        for copy in self.store:
            self._doubt(copy)
            self._has_copies.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_saved)
            await super().run()

    async def leave(self) -> None:
        await super().leave()
        await self._save_if_possible()

    def require_storing(self) -> None:
        if not self._this_node.own_card().stores_cache:
            raise Refused(
                "files and batches are stored on disk, and this laptop's cache is off",
                do="run `meshinfer cache on`, with --mesh if it is off for the whole mesh",
            )

    def no_room(self) -> NoRoom:
        return NoRoom(
            f"the files and batches would exceed their share of {format_bytes(self.store.limit_bytes)} on this laptop",
            do="delete some",
            reason="disk",
        )

    # --- the disk -------------------------------------------------------------------------------

    async def save(self) -> None:
        with trio.CancelScope(shield=True):  # what is written must be recorded as written
            async with self._saving:
                if changes := self._disk.changes():
                    await self._this_node.in_thread(partial(self._disk.write, changes))
                    self._disk.written(changes)

    async def data_of(self, parts: Sequence[ValuePart]) -> list[bytes]:
        found = self._disk.unsaved(parts)
        if saved := [part.digest for part in parts if part.digest not in found]:
            found |= await self._this_node.in_thread(partial(self._disk.read, saved))
        if lost := {part.digest for part in parts} - found.keys():
            for copy in self.store:
                if not lost.isdisjoint(copy.journal.parts):
                    log.warning("the copy of %s on this laptop's disk is damaged", copy.request_id)
                    self._evict(copy)
            raise PeerLost("this node's copy is damaged or deleted", do="try again")
        return [found[part.digest] for part in parts]

    def changed(self, copy: RequestCopy) -> None:
        super().changed(copy)
        self._has_changes.set()

    def _drop(self, copy: RequestCopy) -> None:
        super()._drop(copy)
        self._has_changes.set()

    def _drop_incoming(self, request_id: str) -> None:
        super()._drop_incoming(request_id)
        self._has_changes.set()

    async def _on_copy(self, peer: NodeId, payload: bytes) -> bytes:
        reply = await super()._on_copy(peer, payload)
        await self.save()  # which also keeps the sender from outrunning the disk
        return reply

    async def _keep_saved(self) -> None:
        while True:
            self._has_changes = trio.Event()
            if await self._save_if_possible():
                await self._has_changes.wait()
            else:
                await trio.sleep(_SAVE_RETRY_SECONDS)

    async def _save_if_possible(self) -> bool:
        try:
            await self.save()
        except NoRoom as error:
            log.debug("%s", error)
            return False
        return True

    def _apply_privacy_rules(self, removed_keys: Collection[str], *, holds_for_others: bool) -> None:
        """Unlike a response in memory, nothing outlasts a clear, or stays on a laptop whose cache is off."""
        for copy in self.store:
            if self._is_cleared(copy.header) or not holds_for_others:
                self._drop(copy)
        super()._apply_privacy_rules(removed_keys, holds_for_others=holds_for_others)

    # --- summaries ------------------------------------------------------------------------------

    async def summaries(self, request: SummariesRequest) -> list[RequestSummary]:
        """Raises PeerLost if the one request that is asked for may be at a silent node."""
        own = self.held(request.request_id, request.client_key_id)
        if own and own.is_origin:
            return await super().summaries(request)
        with trio.move_on_after(REACH_SECONDS):
            while True:
                found, is_complete = await self._gather(request)
                if found or is_complete or (not request.request_id and self._has_met_peers()):
                    return found
                await trio.sleep(RETRY_SECONDS[0])
        raise PeerLost("a node that may have it does not answer", do="try again, or ask another node")

    async def _gather(self, request: SummariesRequest) -> tuple[list[RequestSummary], bool]:
        """The latest summary of each request on all live nodes, and whether every node has replied."""
        found, silent = await super().summaries(request), set[NodeId]()

        async def ask(node: NodeId) -> None:
            try:
                while True:
                    reply = await self._this_node.mesh.call(node, SUMMARIES, encode(asked[node]), ASK_SECONDS)
                    page = decode(SummariesReply, reply)
                    found.extend(page.summaries)
                    if page.continues_after <= asked[node].after:
                        return
                    asked[node] = replace(request, after=page.continues_after)
            except MeshinferError:
                silent.add(node)

        asked = dict.fromkeys(self._peers, request)
        async with trio.open_nursery() as nursery:
            for node in asked:
                nursery.start_soon(ask, node)
        valid = (
            each for each in found if not (self._tombstones.covering(each.header) or self._is_forbidden(each.header))
        )
        latest = {each.header.request_id: each for each in sorted(valid, key=lambda each: (each.version, each.events))}
        return list(latest.values()), self._has_met_peers() and silent <= self._this_node.mesh.out_of_reach()

    async def _on_summaries(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        page, size_bytes = list[RequestSummary](), 0
        for summary in await super().summaries(decode(SummariesRequest, payload)):
            size_bytes += len(encode(summary))
            if size_bytes > MAX_MESSAGE_BYTES // 2 or len(page) == MAX_BATCH:
                return encode(SummariesReply(tuple(page), page[-1].header.request_id))
            page.append(summary)
        return encode(SummariesReply(tuple(page)))

    def _summary(self, copy: RequestCopy) -> RequestSummary:
        if not copy.journal.is_ended and trio.current_time() > copy.heard_at + _SILENT_SECONDS:
            self._doubt(copy)
        return super()._summary(copy)
