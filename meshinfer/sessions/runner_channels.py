"""An origin's channels to the runners of an instance, shared by all its sessions there.

Each (instance, epoch, placement) has two channels, or one if a single seat is both stages:

    origin ──open, cancel──► first stage
    origin ◄────tokens────── last stage

If a response has to match a grammar, the grammar is first sent to the last stage, and the session is opened when the
grammar is ready. The file of an image is sent when the first stage asks for it.

A lost channel ends all sessions of this origin there at once, usually before gossip reports the dead node.
`InstanceChannels` also watches the view, because two faults leave these channels open. A suspended machine does not
close its sockets, and a link between two seats can fail on its own.

Requests only queue their records, and a single background task sends them. A request's task therefore never blocks on
another request's long prompt, and a client that disconnects just queues a cancellation. If the first stage stops
reading, its channel counts as lost: otherwise the origin and the runner would disagree about which sessions are open.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import DeadlineExceeded, MeshinferError, PeerLost, Refused
from meshinfer.base.ids import InstanceId, NodeId, SessionId
from meshinfer.base.locks import Locks
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.node.instances import Instance
from meshinfer.node.reachability import report_unanswered_dial, while_within_reach
from meshinfer.node.this_node import OriginChannel, ThisNode
from meshinfer.seats.channels import SeatChannels
from meshinfer.topology.placement import Placement
from meshinfer.transport.dialling import Unanswered
from meshinfer.wire.images import Image
from meshinfer.wire.messages import OpenChannel
from meshinfer.wire.prefill import PrefillChunk
from meshinfer.wire.records import (
    AskLayout,
    CancelSession,
    EmbedBatch,
    GrammarReady,
    ImageFile,
    ImageWanted,
    OpenPrefill,
    OpenSession,
    OriginRecord,
    Prefilled,
    SessionRecord,
    UseGrammar,
)

log = logging.getLogger(__name__)

CONNECT_SECONDS = 5.0
"""Timeout for opening the channels to the first and the last stage.

Each channel needs a round trip for the runner's offer, a dial and a TLS handshake.
"""
IDLE_SECONDS = 60.0
"""Unused channels are closed after this time; opening them takes about ten milliseconds."""
_REPORTS_BUFFERED = 64
"""Progress reports are dropped while a session has this many unread records. Raising it only buffers stale reports."""

ReceivedRecord = tuple[NodeId, SessionRecord]
"""A record, and the node whose runner sent it."""
_ToStage = tuple[NodeId, OriginChannel]
"""The channel to the first or the last stage, and that stage's node."""


@dataclass(frozen=True, slots=True)
class InstanceKey:
    instance_id: InstanceId
    epoch: int
    placement_id: str
    """Tells apart the placements that two sides of a network partition may each have made with the same epoch."""


class InstanceChannels:
    """This node's connections to the first and the last pipeline stage of one instance."""

    def __init__(
        self, instance: Instance, first: OriginChannel, last: OriginChannel, called: Callable[[NodeId], str]
    ) -> None:
        self.instance = instance
        self._names = {node: called(node) for node in instance.placement.node_ids}
        """The nodes' display names, copied up front because the mesh forgets a node's name once the node is lost."""
        leads = instance.placement.leads
        self._first, self._last = (leads[0].node_id, first), (leads[-1].node_id, last)
        self._channels = (self._first,) if first is last else (self._first, self._last)
        self._queues: dict[SessionId, trio.MemorySendChannel[ReceivedRecord]] = {}
        """The queue of received records for each session. Its keys are exactly the open sessions."""
        self._to_open: dict[SessionId, OpenSession | AskLayout | EmbedBatch | OpenPrefill] = {}
        """Sessions not yet sent to the first stage, in order."""
        self._grammars: dict[SessionId, UseGrammar] = {}
        """Grammars not yet sent to the last stage."""
        self._waiting: dict[SessionId, OpenSession] = {}
        """Sessions that are opened when the last stage has prepared their grammars."""
        self._images: dict[SessionId, Sequence[Image]] = {}
        """The image files of each open session."""
        self._wanted_files: dict[SessionId, ImageFile] = {}
        """Requested image files not yet sent. The first stage requests one at a time for each session."""
        self._chunks: deque[PrefillChunk] = deque()
        """Shared prefill chunks not yet sent. They are large, so they are sent after all other records."""
        self._informed: dict[SessionId, list[_ToStage]] = {}
        """For each session, the stages that were sent a record of it and so must be notified of a cancellation."""
        self._to_cancel: deque[tuple[_ToStage, SessionId]] = deque()
        """Cancellations that are still to be sent, as (stage, session id) pairs.

        The queue needs no limit, because it can only hold sessions that were open when the current send began.
        """
        self._queued = ChangeSignal()
        """Notified when there may be something to send."""
        self.lost: str = ""
        """Why the channels are lost; empty while they work."""
        self.lost_node: NodeId | None = None
        """The node whose machine or runner caused the loss of the channels, if any."""
        self._over = trio.CancelScope()
        """The cancel scope of `run`, which is cancelled when the channels are lost."""
        self.idle_since: float = trio.current_time()

    @property
    def sessions(self) -> int:
        return len(self._queues)

    def open(
        self, session: OpenSession, grammar: str = "", images: Sequence[Image] = ()
    ) -> trio.MemoryReceiveChannel[ReceivedRecord]:
        """Open a session. Its records arrive on the returned channel, which closes when the instance is lost."""
        most_scores = len(session.token_ids) if session.scores_from else 0
        receive = self._listen(session.session_id, session.max_new_tokens + most_scores)
        self._images[session.session_id] = images
        if grammar:
            emitted_ids = session.token_ids[len(session.token_ids) - session.emitted :]
            self._grammars[session.session_id] = UseGrammar(
                session.session_id, grammar, emitted_ids, session.stop_token_ids
            )
            self._waiting[session.session_id] = session
        else:
            self._to_open[session.session_id] = session
        self._queued.notify()
        return receive

    def ask(self, request: AskLayout | EmbedBatch | OpenPrefill) -> trio.MemoryReceiveChannel[ReceivedRecord]:
        """Send a request that has one reply, and return the channel for the reply. The caller must then call `end`."""
        receive = self._listen(request.session_id, 1)
        self._to_open[request.session_id] = request
        self._queued.notify()
        return receive

    def send_chunk(self, chunk: PrefillChunk) -> None:
        """Continue a shared prefill that was opened with `ask`. Its replies arrive on the same channel."""
        self._chunks.append(chunk)
        self._queued.notify()

    def _listen(self, session_id: SessionId, records: int) -> trio.MemoryReceiveChannel[ReceivedRecord]:
        if self.lost:
            raise PeerLost(self.lost)
        # The buffer holds the expected records plus some progress reports, which are dropped if it is full.
        self._queues[session_id], receive = trio.open_memory_channel[ReceivedRecord](records + _REPORTS_BUFFERED + 1)
        return receive

    def end(self, session_id: SessionId, *, cancel: bool) -> None:
        """Forget a session. With `cancel`, notify the runners, so that every stage frees it."""
        queue = self._queues.pop(session_id, None)
        if queue is not None:
            queue.close()
        if not self._queues:
            self.idle_since = trio.current_time()
        for unsent in (self._grammars, self._waiting, self._to_open, self._images, self._wanted_files):
            unsent.pop(session_id, None)
        self._chunks = deque(each for each in self._chunks if each.session_id != session_id)
        informed = self._informed.pop(session_id, [])
        if cancel and informed:
            self._to_cancel += ((stage, session_id) for stage in informed)
            self._queued.notify()

    async def run(self, this_node: ThisNode) -> None:
        """Send and receive records until a channel, a node or the instance is lost."""
        with self._over:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send)
                for node, channel in self._channels:
                    nursery.start_soon(self._read, node, channel)
                await self._watch(this_node)

    async def _watch(self, this_node: ThisNode) -> None:
        watch = this_node.mesh.changes()
        while True:
            nodes = this_node.mesh.topology().by_id
            gone = [node for node in self.instance.placement.node_ids if node not in nodes]
            if gone:
                self._lose("it has left the mesh", gone[0])
            for instance in this_node.instances():
                # React only if this exact epoch and placement is broken. Reports of an older epoch are stale, and this
                # placement can keep working while a newer or competing one is broken.
                if _key_of(instance) == _key_of(self.instance) and instance.state == "broken":
                    self._lose(f"its instance is broken: {instance.error}")
            await watch.changed()

    async def aclose(self, why: str) -> None:
        """Close the channels, which ends every session on them with `why`."""
        self.lost = self.lost or why
        for queue in self._queues.values():
            queue.close()
        self._queues.clear()
        with trio.move_on_after(1.0, shield=True):
            for _, channel in self._channels:
                await channel.aclose()

    def _lose(self, why: str, node: NodeId | None = None) -> None:
        """Mark the channels as lost, so that `run` returns; the task that called `run` then closes them."""
        if not self.lost:
            self.lost, self.lost_node = f"node {self._names[node]}: {why}" if node else why, node
        self._over.cancel()

    async def _send(self) -> None:
        node = self._first[0]
        try:
            while True:
                while (following := self._next_record()) is not None:
                    (node, channel), record = following
                    await channel.send(record)
                await self._queued.wait()
        except MeshinferError as error:
            self._lose(str(error), node)

    def _next_record(self) -> tuple[_ToStage, OriginRecord] | None:
        """The next record to send, and its stage. Cancellations go first: they are small and free stage memory."""
        if self._to_cancel:
            stage, session_id = self._to_cancel.popleft()
            return stage, CancelSession(session_id)
        unsent = self._grammars or self._to_open or self._wanted_files
        if not unsent:
            return (self._first, self._chunks.popleft()) if self._chunks else None
        session_id = next(iter(unsent))
        stage = self._last if unsent is self._grammars else self._first
        informed = self._informed.setdefault(session_id, [])
        if stage not in informed:
            informed.append(stage)
        return stage, unsent.pop(session_id)

    async def _read(self, node: NodeId, channel: OriginChannel) -> None:
        try:
            while True:
                record = await channel.receive()
                if isinstance(record, GrammarReady):
                    if session := self._waiting.pop(record.session_id, None):
                        self._to_open[record.session_id] = session
                        self._queued.notify()
                    continue
                if isinstance(record, ImageWanted):
                    self._queue_file(record)
                    continue
                queue = self._queues.get(record.session_id)
                # Drop progress reports if the client reads slowly, so that they leave buffer space for the tokens.
                if queue is not None and not (isinstance(record, Prefilled) and _is_behind(queue)):
                    try:
                        queue.send_nowait((node, record))
                    except trio.WouldBlock:
                        log.debug("session %s: dropped a progress report", record.session_id)
                    except trio.BrokenResourceError:
                        self._queues.pop(record.session_id, None)
        except MeshinferError as error:
            self._lose(str(error), node)

    def _queue_file(self, wanted: ImageWanted) -> None:
        for image in self._images.get(wanted.session_id, ()):
            if image.digest == wanted.digest:
                self._wanted_files[wanted.session_id] = ImageFile(wanted.session_id, image)
                self._queued.notify()


class RunnerChannels:
    """The channels of this origin to all instances; `run` runs their tasks."""

    def __init__(self, this_node: ThisNode, channels: SeatChannels) -> None:
        self._this_node = this_node
        self._seat_channels = channels
        self._open: dict[InstanceKey, InstanceChannels] = {}
        self._connecting = Locks[InstanceKey]()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            while True:
                await sleep_to_tick(IDLE_SECONDS / 4)
                for channels in list(self._open.values()):
                    if channels.sessions == 0 and trio.current_time() - channels.idle_since > IDLE_SECONDS:
                        await channels.aclose("they were not used")

    def placements_at_work(self) -> list[Placement]:
        """The placements of the instances on which this node's requests have an open session."""
        return [each.instance.placement for each in self._open.values() if each.sessions and not each.lost]

    async def get(self, instance: Instance) -> InstanceChannels:
        """The channels to `instance`; opens them if there are none.

        Raises:
            PeerLost: its runners cannot be reached.
        """
        key = _key_of(instance)
        had_to_wait = self._connecting.is_held(key)
        async with self._connecting.hold(key):
            channels = self._open.get(key)
            if channels is None or channels.lost:
                # Fail at once if the previous holder of the lock has just failed to dial these runners.
                if had_to_wait and (ends := self._this_node.blocked_ends(instance.placement)):
                    raise PeerLost(
                        f"the runner of {self._this_node.called(min(ends))} did not answer a dial a moment ago"
                    )
                channels = await self._connect(instance)
                self._open[key] = channels
                assert self._nursery is not None
                self._nursery.start_soon(self._keep, key, channels)
            return channels

    async def _keep(self, key: InstanceKey, channels: InstanceChannels) -> None:
        try:
            await channels.run(self._this_node)
        finally:
            if self._open.get(key) is channels:
                del self._open[key]
            await channels.aclose(channels.lost or "this node is shutting down")

    async def _connect(self, instance: Instance) -> InstanceChannels:
        seconds = self._this_node.mesh.timeouts.extended(CONNECT_SECONDS, waits=2)  # either stage may be late
        try:
            with trio.fail_after(seconds):
                last_index = instance.placement.stages[-1][0]
                # Dial the last stage first: it needs the channel for tokens before the first stage admits a session.
                last = await self._dial_within_reach(instance, last_index)
                try:
                    first = last if last_index == 0 else await self._dial_within_reach(instance, 0)
                except BaseException:
                    with trio.move_on_after(1.0, shield=True):
                        await last.aclose()
                    raise
        except trio.TooSlowError as error:
            raise PeerLost(
                f"the runners of instance {instance.instance_id} did not answer within {seconds:.0f} s"
            ) from error
        return InstanceChannels(instance, first, last, self._this_node.called)

    async def _dial_within_reach(self, instance: Instance, seat_index: int) -> OriginChannel:
        node = instance.placement.seats[seat_index].node_id
        return await while_within_reach(self._this_node, node, partial(self._dial, instance, seat_index))

    async def _dial(self, instance: Instance, seat_index: int) -> OriginChannel:
        node = instance.placement.seats[seat_index].node_id
        request = OpenChannel(
            instance.instance_id, instance.epoch, -1, seat_index, "origin", self._this_node.origin_certificate_der
        )
        try:
            channel = await self._this_node.open_channel(await self._seat_channels.ask(node, request))
        except Unanswered:
            report_unanswered_dial(self._this_node, node)
            raise
        except (Refused, DeadlineExceeded) as error:
            raise PeerLost(
                f"node {self._this_node.called(node)} has no seat {seat_index} of instance {instance.instance_id}: {error}"
            ) from error
        self._this_node.blocked_paths.opened(node)
        return channel


def _is_behind(queue: trio.MemorySendChannel[ReceivedRecord]) -> bool:
    return queue.statistics().current_buffer_used >= _REPORTS_BUFFERED


def _key_of(instance: Instance) -> InstanceKey:
    return InstanceKey(instance.instance_id, instance.epoch, instance.placement.placement_id)
