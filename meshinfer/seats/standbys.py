"""Tracks the seats for which this node is the backup (`planning.failover.replicas`), and runs their standbys.

A *standby* is a runner that has loaded and warmed up the layers of such a seat. If a repair moves the seat here, it
reuses that runner and loads nothing. The ledger reserves no memory for a standby, so planners count its memory as free.

    starts   when the instance has been ready for a while, nothing else loads here, the files are here, and memory is idle
    ends     when a seat or another program needs the memory, on battery, or when this node is no longer the backup

A standby that has failed or lost its memory starts again only after a back-off.

`Backups` reviews all this after a change of the view or of the ledger, when one of its delays ends, and after each
reading of the battery.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.change_signal import ChangeSignal, Watch
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.ticks import own_dormancy, sleep_to_tick
from meshinfer.node.dormancy import wake_node
from meshinfer.node.instances import Instance, is_copy_of
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.memory import seat_memory, with_usable
from meshinfer.planning.failover.repair import taken_over, with_warm_seats
from meshinfer.planning.failover.replicas import backup_node, can_repair, uses_blocks
from meshinfer.planning.files.stored_layers import has_files
from meshinfer.planning.shared_prefill import HEADROOM
from meshinfer.seats.held_seat import WARM_SECONDS, SeatKey
from meshinfer.seats.ledger import SeatLedger
from meshinfer.seats.seat_effects import SeatEffect
from meshinfer.system.hardware.power import Battery
from meshinfer.topology.card import BackupReport, NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement, Seat

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
"""Minimum interval between recomputing which seats this node backs up. A large mesh can change 20 times a second."""
SETTLE_SECONDS = 5.0
"""How long a seat must have served before its backup node preloads the same layers in a standby runner.

This gives priority to the first response, and to responses that a repair resumes.
"""
NO_ROOM_SECONDS = 10.0
"""Interval between attempts to start a standby that does not fit in memory."""
BACK_OFF_SECONDS = 60.0
"""Delay before restarting a standby that was evicted or failed. It doubles up to `LONGEST_BACK_OFF_SECONDS`."""
LONGEST_BACK_OFF_SECONDS = 3600.0
REPAIR_LOOK_SECONDS = 5.0
"""Minimum interval between checks of whether the remaining nodes could run the model if a seat's node were lost."""
REPAIRABLE_SECONDS = 600.0
"""How long a seat's KV cache is still replicated after a failover was last found to fit in the mesh's memory.

A failover may soon fit again, because other programs constantly allocate and free memory.
"""
BATTERY_SECONDS = 30.0
MAX_BACKUPS = 64
"""Maximum number of seats that one node backs up. A node's card cannot list more."""


@dataclass(slots=True)
class Backup:
    """Another node's seat that this node would take over in a failover, with the state of its standby runner."""

    placement: Placement
    epoch: int
    seat: Seat
    uses_blocks: bool
    seen_at: float
    """When any live node last announced the instance of the backed-up seat."""
    not_before: float
    """The earliest time at which the standby for this seat may start. Infinite while this node runs the whole model."""
    is_serving: bool = True
    has_started: bool = False
    back_offs: int = 0
    checked_at: float = -math.inf
    repairable_at: float = -math.inf
    """The last time a check found that the model could run without the seat's machine."""
    is_in_view: bool = True
    """Whether any live node announced the seat's instance at the last check. If none does, this record is kept for
    `WARM_SECONDS` after the first check that misses the instance.
    """

    @property
    def is_futile(self) -> bool:
        return self.checked_at >= self.repairable_at + REPAIRABLE_SECONDS

    def is_for(self, placement: Placement, seat: Seat) -> bool:
        """Whether this backup's standby could also serve `seat` of `placement`. The KV pool size may differ."""

        def loaded(each: Placement, of: Seat) -> tuple[object, ...]:
            return of, each.model_digest, each.engine_of(of), each.kv_format, each.draft, each.mtp, each.vision

        return loaded(self.placement, self.seat) == loaded(placement, seat)

    def back_off(self, now: float) -> None:
        self.not_before = now + Backoff(BACK_OFF_SECONDS, LONGEST_BACK_OFF_SECONDS).seconds(self.back_offs)
        self.has_started, self.back_offs = False, self.back_offs + 1


def next_backups(
    before: Mapping[SeatKey, Backup], own_id: NodeId, instances: Sequence[Instance], topology: Topology, now: float
) -> dict[SeatKey, Backup]:
    """Compute which seats this node backs up after the mesh has changed, by the key of each seat's standby. Pure.

    An instance's backups are reassigned only while it is ready, so a broken instance keeps them for its repair.
    """
    found: dict[SeatKey, Backup] = {}
    states = {instance.instance_id: instance.state for instance in instances}
    for key, backup in before.items():
        if key.instance_id not in states:
            # Keep the backup for a while. An instance that has lost all its nodes vanishes from gossip, but the next
            # request places it again.
            seen_at = now if backup.is_in_view else backup.seen_at
            if backup.seat.node_id not in topology.by_id and now < seen_at + WARM_SECONDS:
                found[key] = replace(backup, is_serving=False, is_in_view=False, seen_at=seen_at)
        elif states[key.instance_id] != "ready":
            found[key] = replace(backup, is_serving=False, is_in_view=True, seen_at=now)
    for instance in instances:
        placement = instance.placement
        for index, seat in enumerate(placement.seats if instance.state == "ready" and not placement.embedder else ()):
            node = backup_node(placement, index, topology.nodes)
            if node is None or node.node_id != own_id:
                continue
            key = SeatKey.of_standby(instance.instance_id, index)
            usable = uses_blocks(topology.by_id[seat.node_id], node)
            found[key] = new = Backup(placement, instance.epoch, seat, usable, now, now + SETTLE_SECONDS)
            if (old := before.get(key)) and old.is_for(placement, seat):
                new.not_before = old.not_before if old.is_serving else max(old.not_before, new.not_before)
                new.has_started, new.back_offs = old.has_started, old.back_offs
                new.checked_at, new.repairable_at = old.checked_at, old.repairable_at
    return dict(list(found.items())[:MAX_BACKUPS])


class Backups:
    """Announces which seats this node backs up, and starts and stops their standbys; `run` starts the service."""

    def __init__(
        self,
        this_node: ThisNode,
        ledger: SeatLedger,
        perform: Callable[[list[SeatEffect]], Awaitable[None]],
        is_measuring: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_measuring = is_measuring
        self._this_node = this_node
        self._ledger = ledger
        self._perform = perform
        self._backups: dict[SeatKey, Backup] = {}
        self._back_off_deadlines: dict[SeatKey, float] = {}
        """When each stopped standby may restart. Unlike the short delays in `not_before`, these wake a dormant node."""
        self._deciding = trio.Lock()
        self._changes = ChangeSignal()
        self._ledger_state: object = None
        self._view_changed_at = self._check_failed_at = -math.inf
        self.read_battery = this_node.read_battery
        """Returns the state of this machine's battery. It may block."""
        self.expected_cards: Callable[[ModelId], Sequence[NodeCard]] = lambda _: ()
        """Returns the last known cards of the absent nodes that may return to serve a model."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_view)
            nursery.start_soon(self._follow_battery)
            reviewed_at, watch = -math.inf, self._changes.watch()
            while True:
                self.announce()
                await self._wait(watch, reviewed_at)
                reviewed_at, watch = trio.current_time(), self._changes.watch()
                async with self._deciding:
                    await self._follow_view()
                    await self._keep_standbys()

    def ledger_changed(self) -> None:
        """Re-evaluate the backups if this node's seats have changed. Call this after every change of `SeatLedger`.

        Changes that only update a runner's counters are ignored.
        """
        state = self._ledger.is_calm, [(seat.key, seat.role, seat.is_warm) for seat in self._ledger.running_seats()]
        if state != self._ledger_state:
            self._ledger_state = state
            self._changes.notify()

    def announce(self) -> None:
        """Publish on this node's card which seats it backs up, and whether their standby runners are loaded."""
        standbys = self._ledger.standbys()
        reports = tuple(
            BackupReport(
                key.instance_id,
                backup.placement.model_id,
                backup.seat,
                standby=standbys[key].placement.seats[key.seat_index] if key in standbys else None,
                is_loaded=key in standbys and standbys[key].is_warm,
                uses_blocks=backup.uses_blocks,
                chunk_tokens=standbys[key].placement.chunk_tokens if key in standbys else 0,
                shrinks_chunks=key in standbys and standbys[key].placement.shrinks_chunks,
                placement=backup.placement if len(backup.placement.node_ids) == 1 else None,
                is_futile=backup.is_futile,
            )
            for key, backup in sorted(self._backups.items(), key=lambda each: (each[0].instance_id, each[0].seat_index))
        )
        if reports != self._this_node.own_card().backups:
            self._this_node.announce(backups=reports)

    async def start_now(self, instance_id: InstanceId) -> bool:
        """Start a single-node instance's standby early, for a shared prefill. Returns whether it was started."""
        key = SeatKey.of_standby(instance_id, 0)
        async with self._deciding:
            backup = self._backups.get(key)
            if backup is None or backup.has_started or backup.back_offs or self._has_whole(backup.placement):
                return False
            # Start the standby only if its files are here. Otherwise a separate prefill helper is ready sooner, because
            # it fetches fewer layers.
            if self._has_files(backup):
                await self._start(key, backup)
            return backup.has_started

    async def _wait(self, watch: Watch, reviewed_at: float) -> None:
        """Wait for a change or a deadline that may affect which seats this node backs up, or their standbys.

        When an evicted standby may start again, a dormant node wakes, so that it measures its free memory first.
        """
        deadlines = {key: at for key, at in self._back_off_deadlines.items() if key in self._backups}
        wake_at = min(deadlines.values(), default=math.inf)
        dormancy = own_dormancy()
        with dormancy.move_on_at(wake_at if dormancy.is_dormant else min(wake_at, self._next_deadline(reviewed_at))):
            await watch.changed()
        await trio.sleep_until(max(reviewed_at + LOOK_SECONDS, trio.current_time()))
        now = trio.current_time()
        self._back_off_deadlines = {key: at for key, at in deadlines.items() if at > now}
        if now >= wake_at:
            await wake_node(self._this_node)

    def _next_deadline(self, reviewed_at: float) -> float:
        """The next time after `reviewed_at` at which a backup's timer expires, or infinity if none is running."""
        deadlines = [self._check_failed_at + REPAIR_LOOK_SECONDS]
        for backup in self._backups.values():
            if not backup.is_in_view:
                deadlines.append(backup.seen_at + WARM_SECONDS)
            if backup.is_serving and backup.checked_at < self._view_changed_at:
                deadlines.append(backup.checked_at + REPAIR_LOOK_SECONDS)
            if backup.is_serving and not backup.has_started:
                deadlines.append(backup.not_before)
                if self._is_measuring():  # poll, because nothing signals the end of the speed probes
                    deadlines.append(reviewed_at + LOOK_SECONDS)
        return min((each for each in deadlines if each > reviewed_at), default=math.inf)

    async def _watch_view(self) -> None:
        """Re-evaluate the backups after each mesh change. Stop standbys at once if they no longer fit in memory."""
        watch = self._this_node.mesh.changes()
        while True:
            await watch.changed()
            self._view_changed_at = trio.current_time()
            self._changes.notify()
            if self._ledger.standbys():
                self._limit_promises()
                if effects := self._ledger.free_standbys():
                    await self._perform(effects)

    def _limit_promises(self) -> None:
        own = self._this_node.own_card()
        self._ledger.limit_promises(own.memory_usable_bytes, {each.pool: each.usable_bytes for each in own.pools})

    async def _follow_view(self) -> None:
        this_node, before = self._this_node, self._backups
        instances, topology, now = this_node.instances(), this_node.mesh.topology(), trio.current_time()
        if not before and (not instances or len(topology.nodes) == 1):
            return
        after = await this_node.in_thread(partial(next_backups, before, this_node.node_id, instances, topology, now))
        for backup in after.values():
            if backup.is_serving and now >= backup.checked_at + REPAIR_LOOK_SECONDS:
                await self._check_repair(backup, topology, now)
        self._backups = after
        own = (key for key, seat in self._ledger.standbys().items() if seat.role == "standby")
        outdated = [key for key in own if not (key in after and after[key].has_started)]
        await self._end(outdated, "this node is no longer its backup")

    async def _check_repair(self, backup: Backup, topology: Topology, now: float) -> None:
        this_node, placement = self._this_node, backup.placement
        backup.checked_at = now
        try:
            card = (await this_node.model_cards.get(placement.model_id)).card
        except MeshinferError:  # the nodes that store the model do not reply
            self._check_failed_at = now
            return
        nodes = topology.nodes, self.expected_cards(placement.model_id)
        chunk_tokens = this_node.settings.prefill_chunk_tokens
        if await this_node.in_thread(partial(can_repair, placement, backup.seat, card, *nodes, chunk_tokens)):
            backup.repairable_at = now

    async def _follow_battery(self) -> None:
        while True:
            battery: Battery | None = await self._this_node.in_thread(self.read_battery)
            on_battery = battery is not None and not battery.plugged_in
            if on_battery != self._this_node.own_card().on_battery:
                self._this_node.announce(on_battery=on_battery)
            # Re-evaluate the backups in any case: deletions and waits for absent nodes expire without a signal.
            self._changes.notify()
            await sleep_to_tick(BATTERY_SECONDS)

    async def _keep_standbys(self) -> None:
        if not self._backups or not self._this_node.settings.standby:
            return
        now = trio.current_time()
        if self._this_node.own_card().on_battery or self._this_node.is_draining:
            await self._end(list(self._ledger.standbys()), "this node is on battery, or about to leave")
            return
        standbys = self._ledger.standbys()
        for key, backup in self._backups.items():
            if key not in standbys and self._has_whole(backup.placement):
                backup.has_started, backup.not_before = False, math.inf
            elif backup.not_before == math.inf:
                backup.not_before = now + SETTLE_SECONDS
            elif backup.has_started and key not in standbys:
                backup.back_off(now)
                self._back_off_deadlines[key] = backup.not_before
        for key, backup in self._backups.items():
            if self._may_start(key, backup, now):
                backup.not_before = now + NO_ROOM_SECONDS
                try:
                    await self._start(key, backup)
                except MeshinferError as error:  # the model's card is unavailable
                    log.debug("no standby for seat %s: %s", key, error)

    def _has_whole(self, placement: Placement) -> bool:
        """Whether this node already runs the whole model of a single-seat `placement`, and so needs no standby."""
        held = (each.placement for each in self._ledger.running_seats())
        return len(placement.seats) == 1 and any(
            len(each.seats) == 1 and each.model_digest == placement.model_digest and each.model_id == placement.model_id
            for each in held
        )

    def _may_start(self, key: SeatKey, backup: Backup, now: float) -> bool:
        return (
            backup.is_serving
            and not backup.has_started
            # A model that reads experts from disk after a failover needs this memory to move back into RAM.
            and not backup.placement.stands_in_for
            and now >= backup.not_before
            and self._ledger.is_calm
            # Starting a runner would cancel the speed probe, and a node without measured speeds is given no work.
            and not self._is_measuring()
            and not any(is_copy_of(backup.placement, each.placement) for each in self._this_node.instances())
            and not self._ledger.is_deleted(key.instance_id, backup.epoch, now)
            and self._has_files(backup)
        )

    def _has_files(self, backup: Backup) -> bool:
        seat = backup.seat
        return has_files(self._this_node.own_card(), backup.placement, seat.start, seat.end, seat.rank, seat.ranks)

    async def _start(self, key: SeatKey, backup: Backup) -> None:
        """Start a standby for the seat that a repair would move here, if it fits beside this node's other runners."""
        this_node, old, index = self._this_node, backup.placement, key.seat_index
        card = await this_node.with_draft((await this_node.model_cards.get(old.model_id)).card, old.draft)
        chunk_tokens, own = this_node.settings.prefill_chunk_tokens, this_node.own_card()
        idle = with_usable(own, lambda pool, usable: int(usable * (1 - HEADROOM)) - self._ledger.warm_bytes(pool))
        topology = this_node.mesh.topology()

        def plan() -> Placement | None:
            cards = (idle if each.node_id == own.node_id else each for each in topology.nodes)
            freed = Topology.of((each.with_freed(key.instance_id) for each in cards), topology.links)
            among = with_warm_seats(old, [index], freed, card, chunk_tokens)
            found = taken_over(old, index, own.node_id, among, card, chunk_tokens)
            return found and found.placement

        placement: Placement | None = await this_node.in_thread(plan)
        now = trio.current_time()
        if placement is None or not self._ledger.is_calm or self._ledger.is_deleted(key.instance_id, backup.epoch, now):
            return
        needs = seat_memory(card, replace(placement, snapshots=0), index, own, chunk_tokens).needs
        self._limit_promises()
        if effects := self._ledger.stand_by(key, placement, needs, now):
            backup.has_started = True
            await self._perform(effects)

    async def _end(self, keys: Sequence[SeatKey], reason: str) -> None:
        if effects := [effect for key in keys for effect in self._ledger.end_standby(key, reason)]:
            await self._perform(effects)
