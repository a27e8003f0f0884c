"""The service behind this node's seats.

    call of a planner ───┐                    ┌──▶ `seats.runners`: start, rebind and stop processes
    change of the view ──┼──▶ `seats.ledger` ─┤
    deadline ────────────┘     decides        └──▶ this node's card: seats, placements, promised memory

A planner calls it over the network, or directly if it is this node.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import BadInput, MeshinferError, PeerLost, Refused
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.node.dormancy import wake_node
from meshinfer.node.instances import Instance, instances
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.extra_slots import extra_slot_bytes
from meshinfer.planning.capacity.memory import seat_memory
from meshinfer.seats.epochs import DeletedMeanwhile, StaleEpoch
from meshinfer.seats.held_seat import SeatKey
from meshinfer.seats.helping import Helping
from meshinfer.seats.ledger import SeatLedger
from meshinfer.seats.runner_progress import LOOK_SECONDS
from meshinfer.seats.runners import SeatRunners
from meshinfer.seats.standbys import Backups
from meshinfer.topology.card import SeatReport
from meshinfer.topology.compile_times import shape_compile_seconds, step_compile_seconds
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import Placement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import (
    COMMIT,
    DELETE,
    LEASE,
    RELEASE,
    Deletion,
    Done,
    Lease,
    LeaseAnswer,
    SeatRef,
)

PROGRESS_SECONDS = 1.0
"""Minimum interval between card announcements that only report load progress.

Announcements are rate limited to a burst of six, then two per second. If a 0.3 s load announced every 10 % of progress,
the announcement of `ready` would be delayed by half a second.
"""


class SeatAnnouncements:
    """Decides when this node announces its seats and its blocked paths again. Pure.

        a seat or a blocked path changed     at once
        only the progress of a load          at most once a second
        only counters                        when the caller asks for it; these are sessions, resident bytes and the like

    Announcements are rate limited, so frequent ones about progress would delay the important ones.
    """

    def __init__(self) -> None:
        self._announced: tuple[tuple[SeatReport, ...], ...] = ()
        """The last announced seat reports without their counters, in two forms: with and without load progress."""
        self._announced_at = -math.inf
        self._last_reports: tuple[SeatReport, ...] | None = None
        """The last announced seat reports, including their counters."""
        self._blocked: tuple[NodeId, ...] = ()

    def is_due(
        self, reports: tuple[SeatReport, ...], blocked: tuple[NodeId, ...], now: float, *, counters: bool = False
    ) -> bool:
        """Whether to announce this state now. With `counters`, a changed counter is enough."""
        with_progress = now >= self._announced_at + PROGRESS_SECONDS
        compared = tuple(report.substance if with_progress else _without_progress(report) for report in reports)
        has_changed = compared not in self._announced or blocked != self._blocked
        # Update the counters when a seat becomes idle, so that `ps` right after a response shows its draft token
        # statistics. This is cheap, because a change of counters alone triggers no gossip.
        pairs = zip(reports, self._last_reports or (), strict=False)
        counters = counters or any(not new.sessions and new.speculation != old.speculation for new, old in pairs)
        return has_changed or (counters and reports != self._last_reports)

    def announced(self, reports: tuple[SeatReport, ...], blocked: tuple[NodeId, ...], now: float) -> None:
        self._announced = (tuple(report.substance for report in reports), tuple(map(_without_progress, reports)))
        self._announced_at, self._last_reports, self._blocked = now, reports, blocked


def _without_progress(report: SeatReport) -> SeatReport:
    return replace(report.substance, progress=0.0)


REPORT_SECONDS = 2.0
"""How often the seats' fast-changing counters (sessions, resident bytes) are put on the card."""
LEAVING = "this node is about to leave"


class SeatService:
    """Serves planners' lease, commit, release and delete calls, and passes mesh changes and timers to `SeatLedger`."""

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node = this_node
        settings = this_node.settings
        self._ledger = SeatLedger(
            this_node.node_id,
            this_node.own_card().memory_usable_bytes,
            settings.lease_seconds,
            settings.load_stall_seconds,
            step_compile_seconds(this_node.own_card()),
            settings.node_wait_seconds,
            shape_compile_seconds(this_node.own_card()),
            this_node.mesh.timeouts,
        )
        self.runners = SeatRunners(this_node, self._ledger, self._changed)
        gate = self.runners.probe_gate
        self.backups = Backups(this_node, self._ledger, self.runners.perform, lambda: gate.is_measuring)
        self.helping = Helping(this_node, self._ledger, self.backups, self.runners.perform)
        self._ledger_changes = ChangeSignal()
        self._announcements = SeatAnnouncements()
        self._standby_count = 0
        self.on_deletion: Callable[[Deletion], None] | None = None
        """Called whenever an instance is deleted, even if it has no seats on this node."""
        for method, handler in (
            (LEASE, self._on_lease),
            (COMMIT, self._on_commit),
            (RELEASE, self._on_release),
            (DELETE, self._on_delete),
        ):
            this_node.transport.serve(method, handler)

    async def run(self) -> None:
        """Run this node's seats until cancelled. All runner processes have ended when this returns."""
        async with self.runners.at_work() as nursery:
            nursery.start_soon(self._watch_view)
            nursery.start_soon(self._watch_clock)
            nursery.start_soon(self._refresh_counters)
            nursery.start_soon(self.backups.run)
            nursery.start_soon(self.helping.run)

    # --- for planners: over the network, or this node's own ---------------------------------------

    async def lease(self, lease: Lease, planner: NodeId) -> LeaseAnswer:
        """Reserve memory for a seat at the request of `planner`. A refusal is a normal reply, not an error.

        A leaving node still accepts a seat whose layers it already holds. Another leaving node may need that seat for
        its hand-over, which then precedes this node's own.

        Raises:
            PeerLost: this node is about to leave, so planners must treat it as gone.
        """
        key = SeatKey(lease.instance_id, lease.epoch, lease.seat_index)
        if self._this_node.is_draining and not self._ledger.has_layers_of(key, lease.placement):
            raise PeerLost(LEAVING, do="use another node")
        await wake_node(self._this_node)
        own = self._this_node.own_card()
        self._ledger.limit_promises(own.memory_usable_bytes, {each.pool: each.usable_bytes for each in own.pools})
        try:
            needs = await self._needs(lease)
            known = planner if planner in self._this_node.mesh.topology().by_id else None
            lapses = self._ledger.lease(
                key, lease.placement, needs[MAIN_POOL], trio.current_time(), lease.begun_epoch, known, needs
            )
        except DeletedMeanwhile as error:
            epoch, is_automatic = error.deletion.epoch, error.deletion.is_automatic
            return LeaseAnswer(False, newest_epoch=epoch, why=str(error), is_deleted=True, is_automatic=is_automatic)
        except StaleEpoch as error:
            return LeaseAnswer(granted=False, newest_epoch=error.newest, why=str(error))
        except MeshinferError as error:
            return LeaseAnswer(granted=False, why=str(error)[:2048])
        self._changed()
        return LeaseAnswer(granted=True, lapses_in_seconds=lapses)

    async def _needs(self, lease: Lease) -> dict[str, int]:
        """Compute the seat's needs in each memory pool from local data, without relying on the planner's estimate."""
        placement = lease.placement
        placement.validate()
        if lease.seat_index >= len(placement.seats):
            raise BadInput(f"seat {lease.seat_index}", expected=f"one of {len(placement.seats)} seats")
        info = await self._this_node.model_cards.get(placement.model_id)
        if info.card.digest != placement.model_digest:
            raise Refused(
                f"this node's {placement.model_id} has digest {info.card.digest[:16]}",
                expected=placement.model_digest[:16],
                do="pull the same revision of the model on every node",
            )
        if placement.embedder != (info.card.embedder is not None):
            raise Refused(f"the planner does not know what kind of model {placement.model_id} is", do="update it")
        chunk = self._this_node.settings.prefill_chunk_tokens
        seat = placement.seats[lease.seat_index]
        drafts = seat.end == placement.layer_count if placement.mtp else seat.start == 0
        card = await self._this_node.with_draft(info.card, placement.draft) if drafts else info.card
        own = self._this_node.own_card()
        needs = Counter(seat_memory(card, placement, lease.seat_index, own, chunk).needs)
        needs.update(extra_slot_bytes(card, placement, lease.seat_index, own, chunk))
        if (auto := placement.auto_draft) and auto.seat_in(placement) == seat:
            needs.update(dict(auto.pool_bytes))
        return dict(needs)

    async def commit(self, ref: SeatRef) -> Done:
        """Start loading the seats that were leased for the placement `ref`. Raises Refused if there is no lease."""
        await self.runners.perform(self._ledger.commit(ref, trio.current_time()))
        return Done()

    async def release(self, ref: SeatRef) -> Done:
        """Free the seats under `ref`. When this returns, their memory is free, except for layers kept for a repair."""
        freed, effects = self._ledger.release(ref, trio.current_time())
        await self.runners.perform(effects)
        return Done(freed)

    async def delete(self, deletion: Deletion) -> Done:
        """Free all seats of an instance.

        When this returns, their memory is free, and no repair can restore the instance.
        """
        freed, effects = self._ledger.delete(deletion, trio.current_time())
        if self.on_deletion is not None:
            self.on_deletion(deletion)
        await self.runners.perform(effects)
        return Done(freed)

    def is_deleted(self, instance_id: InstanceId, begun_epoch: int) -> bool:
        """Whether the instance was deleted since a planner began to place it, at `begun_epoch`."""
        return self._ledger.is_deleted(instance_id, begun_epoch, trio.current_time())

    def was_deleted_automatically(self, instance_id: InstanceId) -> bool:
        """Whether the instance was last unloaded for being idle, rather than by a user."""
        return self._ledger.was_deleted_automatically(instance_id)

    def idle_seconds(self, instance_id: InstanceId) -> float | None:
        """How long the instance's seats on this node have been idle; None if they are busy or about to be."""
        return self._ledger.idle_seconds(instance_id, trio.current_time())

    def saw_epoch(self, instance_id: InstanceId, epoch: int) -> None:
        """Record an epoch that another node has used."""
        self._ledger.saw_epoch(instance_id, epoch)

    def next_epoch(self, instance_id: InstanceId) -> int:
        """The lowest epoch for which this node would still grant a new lease."""
        return self._ledger.next_epoch(instance_id)

    @property
    def has_sessions(self) -> bool:
        """Whether a session runs or waits at any seat of this node."""
        return any(each.sessions for each in self._ledger.reports())

    def placements_at_work(self, since: float) -> list[Placement]:
        """The placements whose ready seat on this node holds a session, or has computed a step after `since`."""
        ready = (seat for seat in self._ledger.running_seats() if seat.state == "ready")
        # A stage after the first reports no session during a prefill, so its cached tokens count as work too.
        return [
            seat.placement
            for seat in ready
            if seat.usage.sessions or seat.usage.cached_tokens or seat.usage.used_at > since
        ]

    def was_used(self, model_id: ModelId, since: float) -> bool:
        """Whether a local seat of the model became ready or did work after `since`. Broken instances count too."""
        seats = self._ledger.running_seats()
        return any(seat.placement.model_id == model_id and seat.usage.used_at > since for seat in seats)

    @property
    def loads_standby(self) -> bool:
        return any(not each.is_warm for each in self._ledger.standbys().values())

    def sessions(self, instance: Instance) -> int:
        """The number of sessions that run or wait at this node's seats of an instance."""
        key = instance.instance_id, instance.epoch
        return max(
            (each.sessions for each in self._ledger.reports() if (each.instance_id, each.epoch) == key), default=0
        )

    def running_sessions(self, instance: Instance) -> int:
        """The number of running sessions at this node's seats of an instance, without the queued ones."""
        key, seats = (instance.instance_id, instance.epoch), self._ledger.running_seats()
        own = (each for each in seats if (each.key.instance_id, each.key.epoch) == key)
        return max((each.usage.running_sessions for each in own), default=0)

    async def drain(self, instance_ids: Collection[InstanceId], seconds: float) -> None:
        """Wait until this node's seats of these instances have no sessions, of any origin; at most `seconds`."""

        def is_idle() -> bool:
            return not any(each.sessions for each in self._ledger.reports() if each.instance_id in instance_ids)

        with trio.move_on_after(seconds):
            # Poll at the heartbeat interval, because the session counts arrive with the runners' heartbeats.
            await wait_until(is_idle, LOOK_SECONDS)

    async def release_all(self, reason: str) -> None:
        """Free all seats of this node."""
        for report in self._ledger.reports():
            await self.release(SeatRef(report.instance_id, report.epoch, report.placement_id, reason))

    # --- handlers -------------------------------------------------------------------------------

    async def _on_lease(self, peer: NodeId, payload: bytes) -> bytes:
        return encode(await self.lease(decode(Lease, payload), peer))

    async def _on_commit(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self.commit(decode(SeatRef, payload)))

    async def _on_release(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self.release(decode(SeatRef, payload)))

    async def _on_delete(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self.delete(decode(Deletion, payload)))

    # --- watching -------------------------------------------------------------------------------

    async def _watch_view(self) -> None:
        watch = self._this_node.mesh.changes()
        while True:
            topology = self._this_node.mesh.topology()
            now = trio.current_time()
            not_seen_yet = self._this_node.unseen_nodes.strangers(topology, now)
            not_lost = topology.by_id.keys() | not_seen_yet
            effects = self._ledger.view_changed(instances(topology, not_seen_yet), not_lost, now)
            await self.runners.perform(effects)
            poll_at = now + REPORT_SECONDS if self._ledger.has_superseded_seats else math.inf
            with trio.move_on_at(min(poll_at, self._this_node.unseen_nodes.next_wakeup(now))):
                await watch.changed()

    async def _watch_clock(self) -> None:
        while True:
            due = self._ledger.next_wakeup()
            with trio.move_on_at(due if due is not None else math.inf):
                await self._ledger_changes.wait()
                continue
            await self.runners.perform(self._ledger.tick(trio.current_time()))

    async def _refresh_counters(self) -> None:
        while True:
            if self._this_node.own_card().blocked:  # even a dormant node must take expired `blocked` peers off its card
                await sleep_to_tick(REPORT_SECONDS, REPORT_SECONDS)
            else:
                await sleep_to_tick(REPORT_SECONDS)
            self._announce(counters=True)

    # --- this node's card -----------------------------------------------------------------------

    def _changed(self) -> None:
        before, self._standby_count = self._standby_count, len(self._ledger.standbys())
        if self._standby_count < before:
            # A standby or prefill helper has ended. Leave dormancy, so that the card shows this at once.
            self._this_node.dormancy.note_activity()
        self._announce()
        self._ledger_changes.notify()
        self.backups.ledger_changed()

    def _announce(self, *, counters: bool = False) -> None:
        """Publish this node's seats, and the peers whose runners it cannot reach, if an announcement is due."""
        reports, now = self._ledger.reports(), trio.current_time()
        blocked = tuple(sorted(self._this_node.blocked_paths.blocked(now)))
        if self._announcements.is_due(reports, blocked, now, counters=counters):
            self._announcements.announced(reports, blocked, now)
            self._this_node.announce(
                seats=reports,
                placements=self._ledger.placements(),
                memory_promised_bytes=self._ledger.promised_bytes,
                blocked=blocked,
            )
