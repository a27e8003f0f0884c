"""Runs and serves one node's requests that outlive their connection. `replication` connects this to the mesh.

A worker generates the response and writes it to a journal, whether or not anybody reads. Readers follow the journal
from any position. This package treats events as bytes; the API's worker knows their protocol.
"""

from __future__ import annotations

import contextvars
import logging
import time
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import batched, islice
from typing import NamedTuple, Protocol

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import BadInput, MeshinferError, NodeLeaving, NoRoom, NotFound, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.jobs.effects import CopyEffect, CopyView, LedgerEffect
from meshinfer.jobs.journal import Diverged, Journal, RequestOutcome, Value, ValuePart
from meshinfer.jobs.ledger import CopyLedger
from meshinfer.jobs.ownership import DataRights, rights_of
from meshinfer.jobs.privacy import CopyPrivacy
from meshinfer.jobs.storage import VolatileStorage
from meshinfer.jobs.store import CopyTable, RequestCopy
from meshinfer.jobs.tombstones import Tombstones, handle_for
from meshinfer.wire.detached import RequestHeader, RequestSummary, SummariesRequest, Tombstone
from meshinfer.wire.requests import Waiting

log = logging.getLogger(__name__)

ASK_SECONDS = 1.5
"""Time limit for asking a node which requests it stores. Raising it delays a takeover if a second node is silent."""
REACH_SECONDS = 15.0
"""How long a client waits for an origin to reply or be replaced. Detecting a suspended node takes up to 6 s."""
_SILENT_SECONDS = 60.0
"""When a client asks for a request's status, a follower checks on the origin if that has been silent this long."""
_HEARTBEAT_SECONDS = 1.5
"""Interval of heartbeats on a stream without events. The web page fails over if it misses a few in a row."""
_CATCH_UP_SECONDS = 5.0
"""How long a resuming client waits for this node's log to reach the client's position, before it is refused."""
_CANCEL_SECONDS = 20.0
"""Time limit for a cancellation, which may have to wait for a takeover."""
_BATCH_EVENTS = 256
"""Maximum number of events that a reader gets at once. Copying them blocks the event loop for 0.3 ms."""
_ASK_AGAIN = "send the request again"

Work = Callable[["JournalWriter"], Awaitable[None]]


class JournalWorker(Protocol):
    """The part of the API that understands the content of journals."""

    async def resume(self, writer: JournalWriter) -> None:
        """Continue a request from its journal, and end it."""
        ...

    def is_same(self, one: bytes, other: bytes, /) -> bool:
        """Whether two versions of an event differ only in statistics and warnings."""
        ...


class SentItem(NamedTuple):
    """A file, a batch or a response, as its owner sees it in the list of all that is stored."""

    header: RequestHeader
    size_bytes: int
    expires_at: float


def cut_off() -> PeerLost:
    return PeerLost("this node is cut off from the one that runs the response", do="try again, or ask another node")


class JournalWriter:
    """A worker's access to its journal. It is fenced: once another node has taken over, writes have no effect."""

    def __init__(self, copy: RequestCopy, requests: DetachedRequests) -> None:
        self.header, self.epoch, self.journal = copy.header, copy.version.epoch, copy.journal
        self.cancellation = trio.CancelScope()
        """Cancelled if a client cancels the request, or no client reads it for too long. The worker then ends it."""
        self.is_abandoned = False
        self.scope, self.done = trio.CancelScope(), trio.Event()
        self._copy, self._requests = copy, requests
        self._events = 0

    @property
    def goes_on_after_restart(self) -> bool:
        """Whether this node is leaving, and has the request on its disk. An error is then no reason to end it."""
        return self._requests.is_suspending(self._copy)

    def read(self, name: str) -> list[bytes]:
        """The journal's values under `name`. This blocks, so call it in a thread."""
        return self._requests.bytes_of(self.journal.values[name])

    def put(self, name: str, values: Sequence[Value], *, is_kept: bool = False) -> None:
        if not self.scope.cancel_called:
            self.journal.put(name, values, is_kept=is_kept)
            self._written()

    def reserve(self, size_bytes: int) -> None:
        """Reserve storage for the next `put`. Raises NoRoom beyond the API key's quota, or while the disk is full."""
        self._requests.require_room(size_bytes, self.header.client_key_id)
        if not self.scope.cancel_called:
            self.journal.reserve(size_bytes)

    def add_step(self, step: bytes) -> None:
        if not self.scope.cancel_called:
            self.journal.add_step(step)
            self._written()

    def add_event(self, event: bytes) -> None:
        """Append the next stream event. Events regenerated after a takeover are only compared with the logged ones.

        Raises:
            Diverged: a repeated event differs.
        """
        index, self._events = self._events, self._events + 1
        if index < self.journal.events:
            if (known := self.journal.event(index)) != event and not self._requests.is_same(known, event):
                raise Diverged("the laptop that took over the response decodes its tokens differently", do=_ASK_AGAIN)
        elif not self.scope.cancel_called:
            self.journal.add_event(event)
            self._copy.waiting = None
            self._written()

    def skip_replay(self) -> None:
        """After a takeover, append new events at the log's end, without first regenerating the recorded ones."""
        self._events = self.journal.events

    def note(self, waiting: Waiting | None) -> None:
        if not self.scope.cancel_called:
            self._copy.waiting = waiting
            self._written()

    def end(self, outcome: RequestOutcome, event: bytes) -> None:
        if not self.scope.cancel_called:
            # Record a response that nobody read as failed, so that after a split brain the other origin's version wins.
            self.journal.end("failed" if self.is_abandoned else outcome, event)
            self._copy.waiting = None
            self._written()

    def _written(self) -> None:
        self._copy.touched_at = time.time()
        self._requests.changed(self._copy)


class DetachedRequests:
    """Runs and stores requests that outlive their connection, on one node. A subclass adds replication."""

    def __init__(
        self,
        store: CopyTable | None = None,
        storage: VolatileStorage | None = None,
        tombstones: Tombstones | None = None,
    ) -> None:
        self._storage = storage or VolatileStorage(store)
        self.store = self._storage.store
        self._ledger = CopyLedger(self.store, tombstones or Tombstones(None), self.is_same)
        self.owners = self._storage.owners
        self._worker: JournalWorker | None = None
        self._has_worker = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._has_left = False
        self._writers: dict[str, JournalWriter] = {}
        self._changes: dict[str, ChangeSignal] = {}
        self._storage.on_write = self._wake_all

    def use(self, worker: JournalWorker) -> None:
        self._worker = worker
        self._has_worker.set()

    def is_same(self, one: bytes, other: bytes) -> bool:
        return self._worker is not None and self._worker.is_same(one, other)

    # --- writing --------------------------------------------------------------------------------

    def start(
        self,
        header: RequestHeader,
        values: Mapping[str, Sequence[Value]],
        work: Work | None,
        *,
        is_copied: bool,
        event: bytes = b"",
    ) -> RequestCopy:
        """Open a journal with the inputs `values` and any first `event`, and run the request in the background.

        `work` generates the response. If it is None, `JournalWorker.resume` does so from `values`, as after a takeover.

        Raises:
            NoRoom: running requests take too much memory, or its result could not be kept.
            NodeLeaving: this node is about to exit.
        """
        if self._view().is_leaving:
            raise NodeLeaving("this node is leaving", do="try again at another node")
        if not self.store.admits(size_bytes := self._size_of(values), header.client_key_id):
            raise self.no_room(header.client_key_id)
        if refusal := self.store.refusal(header, size_bytes * header.is_durable, is_copied=is_copied):
            raise refusal
        copy = self._open(header, is_copied=is_copied)
        for name, each in values.items():
            copy.journal.put(name, each)
        if event:
            copy.journal.add_event(event)
        self._run(copy, work)
        self.changed(copy)
        return copy

    def keep(
        self, header: RequestHeader, values: Mapping[str, Sequence[Value]], *, is_copied: bool, event: bytes = b""
    ) -> None:
        """Store a file, or the results of a request that has ended with its connection. The caller has checked the room."""
        if self._privacy().forbids(header):
            return
        copy = self._open(header, is_copied=is_copied)
        for name, each in values.items():
            copy.journal.put(name, each, is_kept=True)
        copy.journal.end("complete", event)
        self.changed(copy)

    @contextmanager
    def uploading(self, header: RequestHeader) -> Generator[Journal]:
        """Yield a journal that holds an upload's data chunks and counts them against its client key's quota.

        The journal is closed early if the upload must be deleted.
        """
        journal = self._ledger.begin_upload(header)
        try:
            yield journal
        finally:
            self._ledger.end_upload(journal)
            self._act()

    def require_storing(self) -> None:
        """Raise Refused if this node must not write requests to its disk."""
        self._storage.require_storing()

    def require_room(self, size_bytes: int, client_key_id: str) -> None:
        """Raise NoRoom unless a running request of this key may grow by `size_bytes`."""
        if failure := self._storage.failure:
            raise NoRoom(failure.what, do=failure.do, reason="disk")
        if not self.store.usage(size_bytes, client_key_id).admits_results:
            raise self.no_room(client_key_id)

    def no_room(self, client_key_id: str = "") -> NoRoom:
        return self.store.no_room(client_key_id)

    async def save(self) -> None:
        """Wait until all changes are on disk. Raises NoRoom if the disk is full."""
        await self._storage.save()

    async def until_saved(self, request_id: str) -> None:
        """Wait until this node's disk has all of a durable request, unless the disk fails."""
        if self.store.get(request_id) and not (
            self._storage.is_saved(request_id, wholly=True) or self._storage.failure
        ):
            with suppress(NoRoom):
                await self.save()

    def is_suspending(self, copy: RequestCopy) -> bool:
        return self._storage.is_on_disk(copy) and self._view().is_leaving

    def changed(self, copy: RequestCopy) -> None:
        """Call this after any change of `copy`, to replicate and save it, to wake the readers and to apply the limits.

        At the origin, it first carries out what clients have asked for: a cancellation, or closing an open fork.
        """
        if copy.is_origin:
            if copy.wants_fork_closed:
                copy.wants_fork_closed = False
                copy.journal.close_fork()
            if copy.is_cancelled and (writer := self._writers.get(copy.request_id)):
                writer.cancellation.cancel()
        copy.released = max(copy.released, self._replicate(copy))
        self._wake(copy)
        self._storage.note_change(copy)
        self._ledger.make_room(copy)
        self._act()

    def _size_of(self, values: Mapping[str, Sequence[Value]]) -> int:
        return self.store.size_of(part for each in values.values() for value in each for part in value)

    def _open(self, header: RequestHeader, *, is_copied: bool) -> RequestCopy:
        privacy = self._privacy()
        is_copied = is_copied and privacy.stores_cache and not privacy.forbids(header)
        header = replace(self.owners.received(header), is_durable=header.is_durable and is_copied)
        copy = self._ledger.open(header, self._view(), is_copied=is_copied)
        self._act()
        return copy

    def _act(self) -> None:
        """Carry out the effects that the replication state machine has queued. Call this after each of its events."""
        while self._ledger.effects:
            self._carry_out(self._ledger.effects.popleft())

    def _carry_out(self, effect: LedgerEffect) -> None:
        match effect:
            case CopyEffect("run", copy) if not copy.is_dropped:
                log.info("request %s continues at this node after %d events", copy.header.handle, copy.journal.events)
                self._run(copy)
            case CopyEffect("changed", copy) if not copy.is_dropped:
                self.changed(copy)
            case CopyEffect("altered", copy):
                self._storage.note_change(copy)
            case CopyEffect("stop", copy):
                self._stop(copy)
            case CopyEffect("dropped", copy):
                self._stop(copy)
                self._wake(copy)
            case "freed":
                self._storage.note_change()
            case _:
                pass

    def _run(self, copy: RequestCopy, work: Work | None = None) -> None:
        """Start the task that generates a response. Without `work`, it resumes the request from its journal."""
        before, writer = self._stop(copy), JournalWriter(copy, self)
        self._writers[copy.request_id] = writer
        # A node that takes over after hours of sleep must not generate a response for which nobody waits any more.
        copy.read_at = trio.current_time() - max(0.0, time.time() - copy.touched_at)
        if self._nursery:
            self._nursery.start_soon(self._work, copy, writer, work, before)
        else:
            trio.lowlevel.spawn_system_task(self._work, copy, writer, work, before, context=contextvars.copy_context())

    def _stop(self, copy: RequestCopy) -> JournalWriter | None:
        if writer := self._writers.get(copy.request_id):
            writer.scope.cancel()
        return writer

    async def _work(
        self, copy: RequestCopy, writer: JournalWriter, work: Work | None, before: JournalWriter | None
    ) -> None:
        try:
            if before:  # the previous worker's session has the same id, so it must end first
                await before.done.wait()
            with writer.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._cancel_when_unread, copy, writer)
                    if work is None:
                        await self._has_worker.wait()
                        assert self._worker is not None
                        work = self._worker.resume
                    try:
                        await work(writer)
                    except MeshinferError as error:
                        self._abort_unless_stopped(copy, writer, error)
                    nursery.cancel_scope.cancel()
        except Exception:  # a bug must end one request, not the agent
            log.exception("request %s failed", copy.header.handle)
            self._abort_unless_stopped(
                copy, writer, MeshinferError("internal error", do="`meshinfer logs` on that laptop shows it")
            )
        finally:
            writer.done.set()
            if self._writers.get(copy.request_id) is writer:
                del self._writers[copy.request_id]

    def _abort_unless_stopped(self, copy: RequestCopy, writer: JournalWriter, error: MeshinferError) -> None:
        if not (writer.scope.cancel_called or writer.goes_on_after_restart):
            copy.journal.fail(error)
            self.changed(copy)

    async def _cancel_when_unread(self, copy: RequestCopy, writer: JournalWriter) -> None:
        while (seconds := copy.read_at + copy.header.unread_seconds - trio.current_time()) > 0:  # noqa: ASYNC110
            await trio.sleep(seconds)
        log.info("request %s is cancelled, because nobody reads it", copy.header.handle)
        writer.is_abandoned = True
        writer.cancellation.cancel()

    # --- reading --------------------------------------------------------------------------------

    def rights(self, header: RequestHeader, client_key_id: str) -> DataRights:
        """What a client's key may do with a request. An empty id means this laptop's owner. Threads may call this."""
        copy = self.store.with_handle(header.handle)
        return rights_of(copy.header if copy else header, client_key_id, self.owners.laptop_id)

    def held(self, request_id: str, client_key_id: str | None, laptop_id: str = "") -> RequestCopy | None:
        """This node's copy of a request, if a caller at this laptop or at `laptop_id` may read it.

        A key of None may read all. Threads may call this.
        """
        copy, laptop_id = self.store.get(request_id), laptop_id or self.owners.laptop_id
        if copy is None or time.time() >= copy.expires_at:
            return None
        may_read = client_key_id is None or rights_of(copy.header, client_key_id, laptop_id) >= DataRights.BY_ID
        return copy if may_read else None

    async def fetch(self, request_ids: Collection[str], client_key_id: str | None) -> None:
        """Get copies of the requests that the key may read, and that only other nodes hold."""
        del request_ids, client_key_id

    async def find(self, request_id: str, client_key_id: str) -> RequestCopy | None:
        await self.fetch((request_id,), client_key_id)
        return self.held(request_id, client_key_id)

    async def listed(self, client_key_id: str, least: DataRights, *, is_brief: bool = False) -> list[RequestSummary]:
        """The summaries of the mesh's requests to which a key, or this laptop's owner, has at least these rights."""
        least = max(least, DataRights.LISTED) if client_key_id else least  # only an owner sees others' progress
        found = await self.summaries(SummariesRequest(client_key_id or None, is_brief=is_brief))
        return [each for each in found if self.rights(each.header, client_key_id) >= least]

    async def sent_by(self, client_key_id: str) -> tuple[list[SentItem], set[NodeId]]:
        """All that a caller has stored on the present laptops, and the nodes that could not say what they have.

        Of a copy that stays sealed, only the header is known. It counts with no size, and with the longest life.
        """
        summaries, silent = await self._survey(SummariesRequest(client_key_id or None, is_brief=True))
        now = time.time()
        found = [SentItem(each, 0, now + each.life_seconds) for each in await self.unseal_all()]
        found += (SentItem(each.header, each.size_bytes, now + each.seconds_left) for each in summaries)
        own = {each.header.handle: each for each in found if self.rights(each.header, client_key_id) >= DataRights.OWN}
        return [*own.values()], silent

    def hidden_of(self, client_key_id: str) -> list[SentItem]:
        """What a caller has on this disk under a mesh id that is not known to be this mesh's."""
        own = (each for each in self._storage.hidden() if self.rights(each.header, client_key_id) >= DataRights.OWN)
        return [SentItem(each.header, self._storage.sealed_bytes(each.header.handle), each.expires_at) for each in own]

    async def unseal_all(self) -> list[RequestHeader]:
        """Unseal the copies that this node can open, on all nodes. Returns the headers of the others."""
        return []

    async def only_here(self) -> list[RequestHeader]:
        """The requests, or their results, of which no other live node has a copy."""
        return [each.header for each in self.store]

    async def summaries(self, request: SummariesRequest) -> list[RequestSummary]:
        """Summarise the requests on all nodes. Raises PeerLost if one asked for by id may be at an unreachable node."""
        return (await self._survey(request))[0]

    async def _survey(self, request: SummariesRequest) -> tuple[list[RequestSummary], set[NodeId]]:
        """The result of `summaries`, and the nodes that did not contribute to it."""
        return [*self._own_summaries(request)], set()

    def _own_summaries(self, request: SummariesRequest) -> Iterator[RequestSummary]:
        if not (request.request_id or request.after):  # what a list lacks must not stay on the disk
            self._expire_now()
        ids = [request.request_id] if request.request_id else sorted(each.request_id for each in self.store)
        caller = request.client_key_id, request.laptop_id
        copies = [copy for each in ids if each > request.after and (copy := self.held(each, *caller))]
        for copy in copies if request.cancels and request.request_id else ():
            copy.is_cancelled = True
            self.changed(copy)
            self._ask_origin(copy)
        return (
            self._summary(each, is_brief=request.is_brief) for each in copies if request.is_brief or each.journal.events
        )

    def _expire_now(self) -> None:
        self._ledger.expire(self._view())
        self._act()

    def _summary(self, copy: RequestCopy, *, is_brief: bool) -> RequestSummary:
        if not copy.journal.is_ended and trio.current_time() > copy.heard_at + _SILENT_SECONDS:
            self._ask_origin(copy)
        journal, waits_for = copy.journal, copy.waiting.waits_for if copy.waiting else ""
        first, last = (b"", b"") if is_brief else (journal.event(0), journal.event(journal.events - 1))
        events = journal.events, first, last
        texts = waits_for[:1024], str(journal.abort or "")[:1024]
        stored = journal.own_bytes if is_brief else 0, max(0.0, copy.expires_at - time.time())
        return RequestSummary(
            copy.header, copy.version, *events, copy.is_cancelled, *texts, journal.has_result, *stored
        )

    async def await_end(self, copy: RequestCopy, seconds: float) -> None:
        """Wait for this node's copy of a request that has ended at its origin."""
        if not copy.journal.is_ended:  # the origin sends no updates after this node has refused one, as on a full disk
            self._ask_origin(copy)
        await self.until(copy, lambda: copy.journal.is_ended, seconds)

    def poll(self, copy: RequestCopy) -> None:
        """Record that a client has asked for the request's state, and has seen its result if it has ended."""
        copy.read_at, copy.is_read = trio.current_time(), True
        if copy.is_ended:
            copy.served = copy.events

    async def admit(self, copy: RequestCopy, position: int) -> None:
        """Check that a reader which already has `position` events can continue with this node's copy.

        Raises:
            Diverged: it has read another version. PeerLost: the version that it has read is out of reach.
            BadInput: the request has ended before that position.
        """
        if position:
            await self._confirm(copy)

        def is_known() -> bool:
            fork = copy.journal.fork
            is_shared = position <= copy.journal.events and (fork is None or position <= fork.position)
            return is_shared or position <= copy.served or copy.journal.abort is not None

        if not (copy.journal.is_ended and copy.journal.fork is None):
            await self.until(copy, is_known, _CATCH_UP_SECONDS)
        if copy.journal.abort:
            raise self._refusal(copy)
        if is_known():
            return
        if (fork := copy.journal.fork) is None:
            raise BadInput(f"the response has no event {position - 1}", expected=f"less than {copy.journal.events}")
        if not fork.is_takeover:
            raise cut_off()
        self._ledger.diverge(copy, self._view())
        self._act()
        raise self._refusal(copy)

    async def read(self, copy: RequestCopy, position: int) -> AsyncGenerator[list[bytes] | Waiting | None]:
        """Yield the events from `position` on, in batches. In between, yield the request's state as a heartbeat.

        Call `admit` first. Raises the error of an aborted request, NotFound if it is deleted, and PeerLost.
        """
        begun = trio.current_time()
        beat_at, phase = begun + _HEARTBEAT_SECONDS, None
        while True:
            copy.read_at, copy.is_read = trio.current_time(), True
            if copy.journal.is_ended:
                await self.until_saved(copy.request_id)
            if copy.is_evicted:
                raise PeerLost("this node has no memory for the response", do="ask another node")
            if copy.is_dropped and copy.header.client_key_id in self._privacy().removed_keys:
                raise NotFound("this key was removed, and its response was deleted", reason="key_removed")
            if copy.is_dropped:
                raise NotFound("the response was deleted", reason="deleted")
            if copy.journal.abort:
                raise self._refusal(copy)
            if position < (end := self._readable(copy, position)):
                events = [copy.journal.event(index) for index in range(position, min(end, position + _BATCH_EVENTS))]
                position += len(events)
                copy.served = max(copy.served, position)
                yield events
            elif copy.is_ended and position >= copy.events:
                return
            elif self._has_left:
                raise NodeLeaving("this node is leaving", do="resume the response at another node")
            elif (new := _phase_of(copy.waiting)) not in (phase, None) or trio.current_time() >= beat_at:
                self._require_origin(copy, begun)
                phase = new
                yield copy.waiting
            else:
                with trio.move_on_after(beat_at - trio.current_time()):
                    await self._change(copy)
                continue
            beat_at = trio.current_time() + _HEARTBEAT_SECONDS
            phase = _phase_of(copy.waiting) and phase

    def _readable(self, copy: RequestCopy, position: int) -> int:
        """The number of events that a client at `position` may read now.

        They are on this node's disk too, because a restart that lacks an event may generate another. Where versions of
        the response may diverge (a fork), this first asks the origin to commit to its own version.
        """
        if (fork := copy.journal.fork) and fork.position <= position < copy.events and not copy.wants_fork_closed:
            copy.wants_fork_closed = True
            self.changed(copy)
            self._ask_origin(copy)
        committed = min(copy.released, self._storage.saved_length(copy))
        events = copy.journal.events_within(committed)
        if fork := copy.journal.fork:
            return min(fork.position, events)
        # Serve no events past a point of possible divergence until a follower and the disk know that this version is
        # being read. Otherwise this client would be refused after a takeover.
        return events if copy.journal.fork_closed_at <= committed else position

    async def cancel(self, copy: RequestCopy) -> None:
        """End a running request, and wait until it has ended. Raises PeerLost if its origin is out of reach."""
        copy.is_cancelled = True
        self.changed(copy)
        with trio.move_on_after(_CANCEL_SECONDS):
            while not (copy.is_ended or copy.is_dropped):
                self._ask_origin(copy)
                await self.until(copy, lambda: copy.is_ended, _HEARTBEAT_SECONDS)
            return
        raise PeerLost("the node that runs the response does not answer", do="try again in a moment")

    async def delete(self, copy: RequestCopy) -> None:
        """Stop a request, and delete it on all nodes. Raises NoRoom if its bytes remain on this node's disk."""
        if copy.is_copied:
            await self.delete_all([copy.header])
        self._ledger.drop(copy)
        self._act()

    async def delete_all(self, headers: Iterable[RequestHeader]) -> None:
        """Stop and delete requests on all nodes, whichever holds them. The caller has checked the access rights."""
        await self._announce(
            [Tombstone(each.handle, each.life_seconds + each.unread_seconds, None) for each in headers]
        )

    async def delete_unseen(self, named: str, client_key_id: str | None, life_seconds: float) -> None:
        """Delete a request or a result file by its id. Each node with a copy checks the key's rights, perhaps later."""
        await self._announce([Tombstone(handle_for(named), life_seconds, client_key_id)])

    async def _announce(self, tombstones: Sequence[Tombstone]) -> None:
        # Deleting 10,000 responses at once would block the event loop for 2 s.
        for index, group in enumerate(batched(tombstones, 256, strict=False)):
            if index:
                await trio.lowlevel.cancel_shielded_checkpoint()
            view = self._view()
            for tombstone in group:
                self._ledger.apply_tombstone(tombstone, None, view)
            self._act()

    def is_deleted(self, named: str) -> bool:
        return self._ledger.tombstones.has_deleted(named)

    async def data_of(self, parts: Sequence[ValuePart]) -> list[bytes]:
        """Read the bytes of the data chunks `parts`. Raises PeerLost if one is damaged or deleted."""
        return await self._storage.data_of(parts)

    def bytes_of(self, values: Iterable[Value]) -> list[bytes]:
        """Read whole values. This blocks, so call it in a thread. Raises as `data_of` does."""
        values = list(values)
        data = iter(self._storage.read([part for value in values for part in value]))
        return [b"".join(islice(data, len(value))) for value in values]

    async def until(self, copy: RequestCopy, is_so: Callable[[], object], seconds: float) -> None:
        """Wait at most `seconds` for a condition that depends only on `copy`."""
        with trio.move_on_after(seconds):
            while not (is_so() or copy.is_dropped):
                await self._change(copy)

    async def _change(self, copy: RequestCopy) -> None:
        await self._changes.setdefault(copy.request_id, ChangeSignal()).wait()

    def _wake(self, copy: RequestCopy) -> None:
        if (changes := self._changes.pop(copy.request_id, None)) is not None:
            changes.notify()

    def _wake_all(self) -> None:
        while self._changes:
            self._changes.popitem()[1].notify()

    async def _confirm(self, copy: RequestCopy) -> None:
        """Wait for an update from the origin, which proves that this node's copy is not stale."""
        asked_at = trio.current_time()

        def is_confirmed() -> bool:
            return copy.is_origin or copy.heard_at > asked_at

        self._ask_origin(copy)
        await self.until(copy, is_confirmed, REACH_SECONDS)
        if not (is_confirmed() or copy.is_dropped):
            raise cut_off()

    def _ask_origin(self, copy: RequestCopy) -> None:
        """Ask the origin for a log update. Its acknowledgement forwards local clients' actions, such as a cancel."""
        self._ledger.seek_origin(copy)
        self._act()

    def _require_origin(self, copy: RequestCopy, since: float) -> None:
        """Raise PeerLost if a reader that began at `since` has waited too long without an update from an origin."""
        silent_seconds = trio.current_time() - max(since, copy.heard_at)
        if not copy.is_origin and silent_seconds > REACH_SECONDS:
            raise cut_off()
        if silent_seconds > ASK_SECONDS:
            self._ask_origin(copy)

    def _refusal(self, copy: RequestCopy) -> MeshinferError:
        """The error to raise for a reader of an aborted journal.

        The reader may have been following another version of the response, on a laptop that is now absent. While that
        laptop may still return, the error is a retryable PeerLost. Otherwise it is the error that aborted the journal.
        """
        abort = copy.journal.abort
        assert abort is not None
        return cut_off() if self._ledger.may_return(copy, self._view()) else type(abort)(abort.what, do=abort.do)

    # --- overridden in `replication` ------------------------------------------------------------

    async def until_copied(self, copy: RequestCopy, seconds: float) -> None:
        """Wait at most `seconds` until a second laptop has the journal so far, if there is one."""
        del copy, seconds

    def _view(self) -> CopyView:
        # `keep` may be called outside an event loop. No timer runs there, so the monotonic time does not matter.
        now = trio.current_time() if trio.lowlevel.in_trio_run() else 0.0
        return CopyView(now, time.time(), laptop_id=self.owners.laptop_id)

    def _privacy(self) -> CopyPrivacy:
        return CopyPrivacy()

    def _replicate(self, copy: RequestCopy) -> int:
        """Send a change to the followers. Returns the commit offset, up to which readers may see the journal."""
        return copy.journal.usable


def _phase_of(waiting: Waiting | None) -> tuple[object, ...] | None:
    return waiting and (waiting.phase, waiting.waits_for, waiting.interruption and waiting.interruption.key)
