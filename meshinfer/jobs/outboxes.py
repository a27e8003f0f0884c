"""Sends an origin's journals and tombstones to the other nodes, and advances each journal's commit offset.

Each peer has at most one call in flight, which carries the changes of all requests. So the number of calls depends
neither on the number of requests nor on their speed, and pings never wait behind them.

An event is committed (*released* to readers) once an in-sync follower has it. A follower that makes no progress drops
out of sync, and the response continues without it. That follower may still take over, so the journal gets a fork.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.base.polling import wait_until
from meshinfer.jobs.journal import ValuePart
from meshinfer.jobs.store import CopyTable, FollowerState, RequestCopy
from meshinfer.jobs.tombstones import Tombstones
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.detached import (
    MAX_BATCH,
    PART_BYTES,
    CopyReply,
    CopyRequest,
    JournalAck,
    JournalUpdate,
    result_file_ids,
)

_log = logging.getLogger(__name__)

_PACE_SECONDS = 0.15
"""Minimum interval between the calls that carry only new tokens. Raising it makes a stream arrive in larger bursts."""
_HOLD_SECONDS = 1.0
"""How long stream events are held back for a stalled follower. Raising it lengthens the pause when that node sleeps."""
_FIRST_HOLD_SECONDS = 5.0
"""How long a response's first events are held back while its inputs, perhaps photos, are copied to a follower."""
_CALL_SECONDS = 10.0
_RETRY_SECONDS = 0.5
_MESSAGE_BYTES = 3 * PART_BYTES
_UPDATE_BYTES = 4096
"""Bytes reserved in a message for one replication update's metadata, and for its acknowledgement."""


_Sent = tuple[RequestCopy, FollowerState, JournalUpdate, list[ValuePart]]


@dataclass
class _Outbox:
    """What is still to be sent to one peer, as ordered sets of request ids and names of tombstones."""

    running: dict[str, None] = field(default_factory=dict[str, None])
    ended: dict[str, None] = field(default_factory=dict[str, None])
    deleted: dict[str, None] = field(default_factory=dict[str, None])
    urgent: ChangeSignal = field(default_factory=ChangeSignal)
    done: trio.Event = field(default_factory=trio.Event)


class Outboxes:
    """The outgoing side of replication.

    Args:
        acknowledged: called after a follower has acknowledged an update, with that acknowledgement.
        changed: called when readers may see more of a copy, or its journal has a new fork (a point of divergence).
        data_of: reads parts, which may be on disk.
    """

    def __init__(
        self,
        this_node: ThisNode,
        store: CopyTable,
        tombstones: Tombstones,
        acknowledged: Callable[[RequestCopy, JournalAck], None],
        changed: Callable[[RequestCopy], None],
        data_of: Callable[[Sequence[ValuePart]], Awaitable[list[bytes]]],
        method: str,
    ) -> None:
        self._this_node, self._store, self._tombstones = this_node, store, tombstones
        self._acknowledged, self._changed, self._data_of, self._method = acknowledged, changed, data_of, method
        self._outboxes: dict[NodeId, _Outbox] = {}
        self._held_back: dict[str, RequestCopy] = {}
        """The requests whose latest log entries wait for an in-sync follower's acknowledgement."""
        self._holds = ChangeSignal()
        self.must_save = False
        """See `JournalUpdate.must_save`."""
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._watch_followers()
            finally:
                self._nursery = None

    async def _watch_followers(self) -> None:
        while True:
            if not self._held_back:
                await self._holds.wait()
            await trio.sleep(_HOLD_SECONDS / 4)
            for copy in tuple(self._held_back.values()):
                self._check_followers(copy)

    def send(self, copy: RequestCopy, *, only: NodeId | None = None, is_urgent: bool = False) -> None:
        """Queue a log update for each live follower of the request, or for the follower `only`."""
        live = self._this_node.mesh.topology().by_id
        for node, follower in copy.followers.items():
            if only in (None, node) and node in live and not follower.is_refusing and (outbox := self._outbox(node)):
                (outbox.running if copy.journal.events or not copy.journal.is_ended else outbox.ended)[
                    copy.request_id
                ] = None
                if is_urgent or copy.journal.is_ended or copy.journal.fork_closed_at > follower.sent:
                    outbox.urgent.notify()

    def send_tombstones(self, nodes: Iterable[NodeId], names: Iterable[str]) -> None:
        if deleted := dict.fromkeys(names):
            for outbox in filter(None, map(self._outbox, nodes)):
                outbox.deleted |= deleted
                outbox.urgent.notify()

    async def flushed(self) -> None:
        """Wait until all queued log updates and tombstones are sent."""
        while self._outboxes:
            await next(iter(self._outboxes.values())).done.wait()

    async def tombstones_sent(self, names: frozenset[str]) -> None:
        await wait_until(lambda: all(names.isdisjoint(outbox.deleted) for outbox in self._outboxes.values()), 0.01)

    def released(self, copy: RequestCopy) -> int:
        """The commit offset: the most that an in-sync follower has applied, or the whole journal if none is in sync."""
        in_sync = [each for each in copy.followers.values() if each.is_in_sync]
        for follower in in_sync:
            if follower.usable < copy.journal.usable:
                follower.behind_since = min(follower.behind_since, trio.current_time())
                self._held_back[copy.request_id] = copy
                self._holds.notify()
        return max((each.usable for each in in_sync), default=copy.journal.usable)

    def _check_followers(self, copy: RequestCopy) -> None:
        del self._held_back[copy.request_id]
        if copy.is_origin and not copy.is_dropped:
            were_in_sync = [each for each in copy.followers.values() if each.is_in_sync]
            for follower in were_in_sync:
                if trio.current_time() > follower.behind_since + (
                    _HOLD_SECONDS if follower.usable else _FIRST_HOLD_SECONDS
                ):
                    copy.mark_out_of_sync(follower)
            if all(each.is_in_sync for each in were_in_sync):
                self.released(copy)
            else:
                self._changed(copy)

    def _outbox(self, node: NodeId) -> _Outbox | None:
        if node not in self._outboxes and self._nursery:
            self._outboxes[node] = _Outbox()
            self._nursery.start_soon(self._run_outbox, node, self._outboxes[node], name="copies of requests")
        return self._outboxes.get(node)

    async def _run_outbox(self, node: NodeId, outbox: _Outbox) -> None:
        """Send a peer's queued updates until none is left or it is lost. If it returns, all are offered again."""
        failures = 0
        while (outbox.running or outbox.ended or outbox.deleted) and node in self._this_node.mesh.topology().by_id:
            urgent, begun = outbox.urgent.watch(), trio.current_time()
            sent, deleted = self._updates(node, outbox), tuple(islice(outbox.deleted, MAX_BATCH))
            try:
                updates = [
                    replace(update, parts=tuple(await self._data_of(parts)), must_save=self.must_save)
                    for _, _, update, parts in sent
                ]
                acks = await self._call(node, CopyRequest(tuple(updates), self._tombstones.messages(deleted)))
            except MeshinferError as error:
                _log.debug("copies of requests did not reach %s: %s", self._this_node.called(node), error)
                for copy, *_ in sent:
                    self.send(copy, only=node)
                failures += 1
                await trio.sleep(_RETRY_SECONDS * min(failures, 20))
                continue
            failures = 0
            for name in deleted:
                del outbox.deleted[name]
            for (copy, follower, update, _), ack in zip(sent, acks, strict=True):
                if copy.is_origin and copy.followers.get(node) is follower and not copy.is_dropped:
                    self._note(copy, node, update, ack)
            if not (outbox.ended or outbox.deleted):
                with trio.move_on_after(max(0.0, begun + _PACE_SECONDS - trio.current_time())):
                    await urgent.changed()
        del self._outboxes[node]
        outbox.done.set()

    async def _call(self, node: NodeId, request: CopyRequest) -> Sequence[JournalAck]:
        reply = await self._this_node.mesh.call(node, self._method, encode(request), _CALL_SECONDS)
        if len(acks := decode(CopyReply, reply).acks) != len(request.updates):
            raise ProtocolError(f"{len(acks)} acknowledgements", expected=str(len(request.updates)))
        return acks

    def _updates(self, node: NodeId, outbox: _Outbox) -> list[_Sent]:
        """Take the next message's log updates from the outbox. Updates that clients are waiting for come first."""
        sent, room = list[_Sent](), _MESSAGE_BYTES
        for request_id in tuple(islice(chain(outbox.running, outbox.ended), MAX_BATCH)):
            if room < _UPDATE_BYTES:
                break
            outbox.running.pop(request_id, None)
            outbox.ended.pop(request_id, None)
            copy = self._store.get(request_id)
            if copy and copy.is_origin and copy.is_copied and (follower := copy.followers.get(node)):
                update, parts = _update(copy, follower, room - _UPDATE_BYTES)
                follower.sent = max(follower.sent, update.offset + len(update.data))
                room -= _UPDATE_BYTES + len(update.data) + sum(part.size_bytes for part in parts)
                sent.append((copy, follower, update, parts))
                # Send the tombstones of deleted result files too, so that the follower does not ask for their data.
                for position in copy.journal.erased:
                    outbox.deleted[result_file_ids(copy.header.handle)[position]] = None
        return sent

    def _note(self, copy: RequestCopy, node: NodeId, update: JournalUpdate, ack: JournalAck) -> None:
        follower, length = copy.followers[node], len(copy.journal.data)
        if ack.status != "held":
            copy.mark_out_of_sync(follower)
            follower.is_refusing, follower.refusal = True, ack.status
        else:
            if ack.usable != follower.usable:
                follower.behind_since = math.inf
            follower.received, follower.usable = min(ack.received, length), min(ack.usable, length)
            follower.wanted = ack.wanted
            if ack.usable < update.length:
                self.send(copy, only=node, is_urgent=True)
            elif not self._is_on_this_machine(node):
                follower.is_in_sync = True
        self._acknowledged(copy, ack)

    def _is_on_this_machine(self, node: NodeId) -> bool:
        card = self._this_node.mesh.topology().by_id.get(node)
        return card is not None and card.machine_id == self._this_node.own_card().machine_id


def _update(copy: RequestCopy, follower: FollowerState, room: int) -> tuple[JournalUpdate, list[ValuePart]]:
    """Build a follower's next log update, and list the data chunks whose bytes the caller must add to it."""
    journal, parts = copy.journal, list[ValuePart]()
    for part in filter(None, map(journal.parts.get, follower.wanted)):
        if part.size_bytes > room:
            break
        parts.append(part)
        room -= part.size_bytes
    update = JournalUpdate(
        copy.header,
        copy.version,
        tuple(copy.followers),
        age_seconds=max(0.0, time.time() - copy.touched_at),
        length=len(journal.data),
        offset=follower.received,
        data=bytes(journal.data[follower.received : follower.received + room]),
        is_ended=journal.is_ended,
        has_resigned=copy.has_resigned,
        waiting=copy.waiting,
        size_bytes=copy.size_bytes,
    )
    return update, parts
