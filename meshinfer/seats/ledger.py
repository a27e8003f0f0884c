"""The seats that this node holds: a pure state machine, and the only place that promises memory.

A planner proposes a seat; this ledger accepts or refuses it according to the memory that is free on this node. The
ledger passes each event to the seats that it concerns (`seats.held_seat`), and returns what must happen to
their runners.

A lease is a promise with a deadline on this node's own clock. If the planner dies before it has committed every seat,
its open leases end as soon as this node learns of the death, and the committed seats are *cut*: they keep their layers
loaded for the next epoch.

Each instance counts epochs (`seats.epochs`). A lease is refused if its epoch is not newer than what this node
has seen, or if the instance was deleted since the planner began to place it. The commit of a newer epoch takes over the
memory of the older one. If it gives this node the same layers again, their runner is rebound to the new epoch and keeps
them, so a repair loads only what was lost. If that repair fails, the seat is cut again and waits for the next repair.

A commit takes over the runner of a standby, or of a seat that was loaded ahead, in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace

from meshinfer.base.errors import BadInput, Refused
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.timeouts import Timeouts
from meshinfer.node.instances import Instance
from meshinfer.seats.epochs import DeletedMeanwhile, EpochBook, StaleEpoch
from meshinfer.seats.held_seat import HeldSeat, SeatKey, SeatVerdict
from meshinfer.seats.instance_changes import SeatInView, decide
from meshinfer.seats.load_progress import LoadStep
from meshinfer.seats.memory_budget import MemoryBudget
from meshinfer.seats.runner_facts import RunnerFacts
from meshinfer.seats.runner_progress import RunnerProgress, is_late, offload_first_use_seconds
from meshinfer.seats.seat_effects import EndRunner, RebindRunner, SeatEffect, StartRunner
from meshinfer.system.processes import ProcessActivity
from meshinfer.topology.card import SeatReport
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Deletion, SeatRef
from meshinfer.wire.runner_control import (
    ChannelLost,
    RunnerMessage,
)


class SeatLedger:
    """Grants leases, and tracks all seats of this node and the memory that is reserved for them."""

    def __init__(
        self,
        node_id: NodeId,
        usable_bytes: int,
        lease_seconds: float,
        load_stall_seconds: float,
        compile_seconds: float = 0.0,
        wait_seconds: float = 0.0,
        first_use_seconds: float = 0.0,
        timeouts: Timeouts | None = None,
    ) -> None:
        self._node_id = node_id
        self._wait_seconds = wait_seconds
        self._usable = {MAIN_POOL: usable_bytes}
        self._lease_seconds = lease_seconds
        self._timeouts = timeouts or Timeouts()
        self._load_stall_seconds = load_stall_seconds + compile_seconds
        self._compile_seconds, self._first_use_seconds = compile_seconds, first_use_seconds
        self._seats: dict[SeatKey, HeldSeat] = {}
        """Seats that are leased, have a runner, or failed and are still announced."""
        self._checked_at = 0.0
        """When the runners' liveness was last checked. A long gap since then means that this node itself stalled."""
        self._epochs = EpochBook()

    def limit_promises(self, usable_bytes: int, pools: Mapping[str, int] | None = None) -> None:
        """Set the memory that seats may reserve in the main pool and the other `pools`.

        These limits can change while the node runs.
        """
        self._usable = {**(pools or {}), MAIN_POOL: usable_bytes}

    # --- calls of planners ----------------------------------------------------------------------

    def lease(
        self,
        key: SeatKey,
        placement: Placement,
        need_bytes: int,
        now: float,
        begun_epoch: int = 0,
        planner: NodeId | None = None,
        pools: Mapping[str, int] | None = None,
    ) -> float:
        """Reserve `need_bytes` for the seat `key`, and return the seconds until the lease expires. Idempotent.

        Args:
            key: the seat.
            placement: the placement that it belongs to.
            need_bytes: memory for its layers, its caches and its runner.
            now: this node's monotonic clock.
            begun_epoch: the epoch at which this attempt to place the instance began; its retries use higher ones.
                0 means the epoch of `key`.
            planner: if given, the lease also ends when that planner node is lost.
            pools: memory that the seat needs in pools besides the main one.

        Raises:
            DeletedMeanwhile: the instance was deleted after this attempt began.
            StaleEpoch: this node has seen a newer epoch, or another placement in the same epoch.
            NoRoom: the message says how much is needed, free and missing.
            BadInput: the placement gives this seat to another node.
        """
        self._check_seat_is_ours(key, placement)
        begun_epoch = begun_epoch or key.epoch
        if self.is_deleted(key.instance_id, begun_epoch, now):
            # Extend the deletion to this lease's epoch, which other nodes may already have granted, and to the next
            # epoch, which a repair would use. Later epochs stay allowed, because they may come from new requests.
            is_automatic = self._epochs.was_automatic(key.instance_id)
            void = self._epochs.delete(key.instance_id, key.epoch, now, is_automatic)
            raise DeletedMeanwhile(key, void, is_automatic)
        seat = self._seats.get(key)
        if seat is None or seat.state == "failed" or seat.placement.placement_id != placement.placement_id:
            seat = HeldSeat.leased(key, placement, {**(pools or {}), MAIN_POOL: need_bytes}, now, begun_epoch)
            if seat.role == "ahead":
                self._check_key_is_free(key)
            else:
                self._check_epoch_is_new(key, placement)
            self._budget.require_room(seat)
            self._epochs.saw(key.instance_id, key.epoch)
            self._seats[key] = seat
        seat.renew(planner, self._lease_seconds, now)
        return self._lease_seconds

    def _check_seat_is_ours(self, key: SeatKey, placement: Placement) -> None:
        placement.validate()
        if key.seat_index >= len(placement.seats) or placement.seats[key.seat_index].node_id != self._node_id:
            raise BadInput(
                f"seat {key.seat_index} of placement {placement.placement_id} is not this node's",
                expected="a seat whose node is the one that is asked",
            )

    def _check_key_is_free(self, key: SeatKey) -> None:
        if (held := self._seats.get(key)) and held.state != "failed":
            raise Refused(
                f"seat {key} belongs to another placement here",
                expected=f"{held.placement.placement_id}",
                do="wait until it is used or lapses",
            )

    def _check_epoch_is_new(self, key: SeatKey, placement: Placement) -> None:
        newest = self.next_epoch(key.instance_id) - 1
        same_plan = self._of(SeatRef(key.instance_id, key.epoch, placement.placement_id))
        if key.epoch < newest or (key.epoch == newest and not same_plan):
            raise StaleEpoch(key, newest)

    def has_layers_of(self, key: SeatKey, placement: Placement) -> bool:
        """Whether this node holds the layers of that seat already, or is loading them."""
        exists = key.seat_index < len(placement.seats)
        return exists and any(seat.holds_what(key, placement) for seat in self._seats.values())

    def commit(self, ref: SeatRef, now: float) -> list[SeatEffect]:
        """Start loading the seats that were leased under `ref`.

        Raises:
            Refused: there is no such lease, or it has lapsed.
        """
        ours = [seat for seat in self._of(ref) if seat.state != "failed"]
        if not ours:
            raise Refused(
                f"this node holds no lease for instance {ref.instance_id} epoch {ref.epoch}: it has run out or was never "
                "granted",
                do="lease first",
            )
        older = [seat for seat in self._seats.values() if seat.key.precedes(ours[0].key) or seat.serves_any_instance]
        rebound: list[SeatEffect] = []
        started: list[SeatEffect] = []
        for seat in ours:
            if seat.state != "leased":
                continue
            warm = next((old for old in older if old.can_hand_over_to(seat) and not self._is_overdue(old, now)), None)
            if warm is None:
                started.append(self._start(seat, now))
            else:
                older.remove(warm)
                del self._seats[warm.key]
                seat.commit(warm.runner.rebound(now), now)
                rebound.append(RebindRunner(warm.key, seat.key, seat.placement))
        stopped: list[SeatEffect] = []
        for old in older:
            if old.role != "standby":
                stopped += self._drop(old, f"epoch {ref.epoch} took its place", at_once=self._is_overdue(old, now))
        for key, standby in self.standbys().items():
            if started and not standby.is_warm:
                stopped += self.end_standby(key, "a seat has to load")
        return [*stopped, *self._make_room(self._seats.values()), *rebound, *started]

    def release(self, ref: SeatRef, now: float) -> tuple[int, list[SeatEffect]]:
        """Free the seats of the placement `ref`. Returns the freed bytes, and the actions on their runners.

        Layers that an older epoch left in memory stay, unless this epoch has taken them over.
        """
        freed = 0
        effects: list[SeatEffect] = []
        why = ref.reason or "released"
        for seat in self._of(ref):
            freed += seat.held_in(MAIN_POOL)
            effects += self._cut(seat, why, now) if ref.keeps_layers else self._drop(seat, why)
        self._epochs.saw(ref.instance_id, ref.epoch)
        return freed, effects

    def delete(self, deletion: Deletion, now: float = 0.0) -> tuple[int, list[SeatEffect]]:
        """Free all seats of the instance, including those of a repair under way. Returns the bytes that this freed."""
        instance_id = deletion.instance_id
        void = self._epochs.delete(instance_id, deletion.epoch, now, deletion.is_automatic)
        freed = 0
        effects: list[SeatEffect] = []
        for seat in list(self._seats.values()):
            if seat.key.instance_id == instance_id and seat.begun_epoch <= void:
                # The seat may belong to a repair in a higher epoch. Extend the deletion to that epoch and its next repair.
                void = self._epochs.delete(instance_id, seat.key.epoch, now, deletion.is_automatic)
                freed += seat.held_in(MAIN_POOL) if seat.traits.is_announced else 0
                effects += self._drop(seat, "deleted")
        return freed, effects

    def is_deleted(self, instance_id: InstanceId, begun_epoch: int, now: float = 0.0) -> bool:
        """Whether the instance was deleted since a planner began to place it, at `begun_epoch`."""
        return self._epochs.is_deleted(instance_id, begun_epoch, now)

    def was_deleted_automatically(self, instance_id: InstanceId) -> bool:
        return self._epochs.was_automatic(instance_id)

    def saw_epoch(self, instance_id: InstanceId, epoch: int) -> None:
        """Record an epoch that another node has used."""
        self._epochs.saw(instance_id, epoch)

    def next_epoch(self, instance_id: InstanceId) -> int:
        """The lowest epoch for which this node would still grant a new lease."""
        return self._epochs.next(instance_id)

    # --- standbys -------------------------------------------------------------------------------

    def stand_by(self, key: SeatKey, placement: Placement, needs: Mapping[str, int], now: float) -> list[SeatEffect]:
        """Start a standby runner, if the bytes that it `needs` in each memory pool are neither used nor reserved."""
        fits = all(size <= self._budget.idle_bytes(pool) for pool, size in needs.items())
        if not fits or key in self.standbys():
            return []
        standby = self._seats[key] = HeldSeat.leased(key, placement, needs, now)
        return [self._start(standby, now)]

    def grow_standby(self, key: SeatKey, placement: Placement, needs: Mapping[str, int]) -> list[SeatEffect]:
        """Grow a standby's KV pool to that of `placement`, if the additional memory is neither used nor reserved."""
        standby = self.standbys().get(key)
        if standby is None or any(
            size > standby.held_in(pool) + self._budget.idle_bytes(pool) for pool, size in needs.items()
        ):
            return []
        standby.grow(placement, needs)
        return [RebindRunner(key, key, placement)]

    def end_standby(self, key: SeatKey, reason: str) -> list[SeatEffect]:
        """End a standby, unless a lease will reuse its layers."""
        standby = self.standbys().get(key)
        return self._drop(standby, reason, at_once=True) if standby and not self._is_awaited(standby) else []

    def free_standbys(self) -> list[SeatEffect]:
        """Stop standbys until this node's runners fit in its usable memory.

        Nothing is stopped while a lease is pending, because its commit may reuse a standby's runner.
        """
        if any(seat.state == "leased" for seat in self._seats.values()):
            return []
        return self._make_room(seat for seat in self._seats.values() if seat.traits.is_expendable)

    def standbys(self) -> dict[SeatKey, HeldSeat]:
        """Return the running standbys. The seats that help with shared prefills are included."""
        return {key: seat for key, seat in self._seats.items() if seat.traits.is_expendable and seat.runs}

    # --- messages and checks of runners ---------------------------------------------------------

    def runner_said(self, key: SeatKey, message: RunnerMessage, now: float) -> list[SeatEffect]:
        """Apply a runner's message to its seat, and return the resulting effects."""
        seat = self._seats.get(key)
        return self._enforce(seat, seat.hear(message, now), now) if seat and seat.runs else []

    def files_progressed(self, key: SeatKey, step: LoadStep, done_bytes: int, total_bytes: int, now: float) -> None:
        """Record the agent's progress in verifying or fetching a seat's files."""
        if (seat := self._seats.get(key)) and seat.runs:
            seat.runner = seat.runner.counted(step, done_bytes, total_bytes, now)

    def runner_starts(self, key: SeatKey, now: float) -> None:
        """Record progress for a starting runner that uses CPU time but cannot send messages yet."""
        if seat := self._seats.get(key):
            seat.runner = replace(seat.runner, last_progress_at=now)

    def look_at_runners(self, now: float, activities: Mapping[SeatKey, ProcessActivity] = {}) -> list[SeatEffect]:
        """Fail seats whose runner is silent or stalled. The caller must check every `runner_progress.LOOK_SECONDS`.

        `activities` describes the processes of the runners that are loading.
        """
        was_late, self._checked_at = is_late(now - self._checked_at), now
        seats = [] if was_late else list(self._seats.values())
        verdicts = ((seat, seat.check_runner(now, activities.get(seat.key, ProcessActivity()))) for seat in seats)
        return [effect for seat, verdict in verdicts for effect in self._enforce(seat, verdict, now)]

    def woke(self, now: float) -> None:
        """Restart all runners' heartbeat timeouts from `now`, because heartbeats are rare while the node is dormant."""
        for seat in self._seats.values():
            seat.runner = replace(seat.runner, watch=seat.runner.watch.woken(now))

    def unreachable_channels(self, out_of_reach: AbstractSet[NodeId], now: float) -> list[tuple[SeatKey, ChannelLost]]:
        """Find the channels on which a runner is waiting for a neighbour whose node is unreachable.

        They are treated as broken, because a socket takes many seconds to fail after its link dies. Call this after
        `look_at_runners`.
        """
        why = "no data arrives, and this node cannot reach that seat's node"
        found: list[tuple[SeatKey, ChannelLost]] = []
        for seat in self._seats.values():
            if seat.state == "ready" and seat.runner.watch.is_waiting(now) and not is_late(now - self._checked_at):
                lost = [ends for ends in seat.neighbours if seat.placement.seats[ends[1]].node_id in out_of_reach]
                found += [(seat.key, ChannelLost(seat.key.epoch, *ends, why)) for ends in lost[:1]]
        return found

    def fail(self, key: SeatKey, error: str, now: float, code: str = "", *, at_once: bool = False) -> list[SeatEffect]:
        """Free the seat now and announce `error` for `FAILED_LINGER_SECONDS`. `code` is the class of the error."""
        seat = self._seats.get(key)
        if seat is None:
            return []
        effects: list[SeatEffect] = [EndRunner(key, error, at_once)] if seat.runs else []
        seat.fail(error, code, now)
        return effects

    # --- changes of the view, and deadlines -----------------------------------------------------

    def view_changed(
        self, instances: Iterable[Instance], not_lost: AbstractSet[NodeId], now: float
    ) -> list[SeatEffect]:
        """Do what `seats.instance_changes` decides about seats whose instance has changed.

        `not_lost` contains the live nodes, and the nodes whose card has not arrived yet
        (`node.instances.UnseenNodes`).
        """
        by_id = {instance.instance_id: instance for instance in instances}
        effects: list[SeatEffect] = []
        for seat in list(self._seats.values()):
            if seat.state == "leased" and seat.planner is not None and seat.planner not in not_lost:
                del self._seats[seat.key]
        for seat in list(self._seats.values()):
            instance = by_id.get(seat.key.instance_id)
            if seat.runs and seat.traits.is_announced and instance is not None and instance.epoch >= seat.key.epoch:
                effects += self._follow_view(seat, instance, not_lost, now)
        return effects + self.tick(now)

    def _follow_view(
        self, seat: HeldSeat, instance: Instance, not_lost: AbstractSet[NodeId], now: float
    ) -> list[SeatEffect]:
        seat.see_others(instance, now)
        fits_again = self._budget.can_promise_again(seat)
        it = SeatInView(seat, instance, self._node_id, not_lost, self._is_awaited(seat), fits_again)
        decision, why = decide(it)
        effects: list[SeatEffect] = []
        match decision:
            case "drop":
                effects = self._drop(seat, why)
            case "cut":
                effects = self._cut(seat, why, now)
                seat.wait_for_node(self._wait_seconds, now, is_gone=bool(it.gone))
            case "finish sessions":
                seat.apply("supersede")
            case "promise again":
                seat.apply("reinstate")
            case "complete":
                seat.alone_since = None
                seat.planner = seat.planner if it.is_being_placed else None
            case "incomplete":
                seat.alone_since = now if seat.alone_since is None else seat.alone_since
            case "nothing":
                pass
        return effects

    def tick(self, now: float) -> list[SeatEffect]:
        """End leases and seats whose deadline has passed."""
        effects: list[SeatEffect] = []
        for seat in list(self._seats.values()):
            passed = (verdict for at, verdict in self._deadlines(seat) if now >= at)
            effects += self._enforce(seat, next(passed, None), now)
        return effects

    def next_wakeup(self) -> float | None:
        """When `tick` must be called next; None if no deadline is pending."""
        due = (at for seat in self._seats.values() for at, _ in self._deadlines(seat))
        return min(due, default=None)

    def _deadlines(self, seat: HeldSeat) -> list[tuple[float, SeatVerdict]]:
        waits = 0 if seat.state == "failed" else 2  # a lease and its commit may both be late
        due = seat.deadlines(self._load_stall_seconds)
        return [(self._timeouts.extended(at, waits=waits), verdict) for at, verdict in due]

    # --- queries --------------------------------------------------------------------------------

    @property
    def has_superseded_seats(self) -> bool:
        """Whether a seat is finishing its sessions after a rival placement of its instance has displaced it.

        The caller must then poll, because a changed session count is not signalled as a change of the mesh.
        """
        return any(seat.role == "superseded" for seat in self._seats.values())

    @property
    def promised_bytes(self) -> int:
        return sum(seat.promised_bytes for seat in self._seats.values())

    @property
    def held_bytes(self) -> int:
        """Bytes of the main memory pool that all seats hold, including unreserved memory such as that of standbys."""
        return sum(seat.held_in(MAIN_POOL) for seat in self._seats.values())

    def warm_bytes(self, pool: str) -> int:
        """Return the bytes of a memory pool that runners use without a reservation, and that can thus be reclaimed."""
        return self._budget.warm_bytes(pool)

    @property
    def is_calm(self) -> bool:
        """Whether all seats are ready, and all standbys loaded."""
        are_ready = all(seat.state == "ready" for seat in self._announced())
        return are_ready and all(standby.is_warm for standby in self.standbys().values())

    def idle_seconds(self, instance_id: InstanceId, now: float) -> float | None:
        """For how long the instance's seats here have been idle. None if they are busy, or about to be."""
        seats = [seat for seat in self._seats.values() if seat.key.instance_id == instance_id and seat.promised_bytes]
        if not all(seat.is_idle(now) for seat in seats):
            return None
        return min((max(0.0, now - seat.usage.used_at) for seat in seats), default=None)

    def reports(self) -> tuple[SeatReport, ...]:
        """Return a sorted report of each announced seat, for this node's card."""
        reports = (seat.report for seat in self._announced())
        return tuple(sorted(reports, key=lambda report: (report.instance_id, report.epoch, report.seat_index)))

    def placements(self) -> tuple[Placement, ...]:
        """The distinct placements of the seats that this node announces on its card."""
        found = {seat.placement.placement_id: seat.placement for seat in self._announced()}
        return tuple(found[placement_id] for placement_id in sorted(found))

    def running(self) -> frozenset[SeatKey]:
        """The keys of the seats that have a runner, or whose runner is being started."""
        return frozenset(seat.key for seat in self.running_seats())

    def running_seats(self) -> list[HeldSeat]:
        return [seat for seat in self._seats.values() if seat.runs]

    # --- inside ---------------------------------------------------------------------------------

    @property
    def _budget(self) -> MemoryBudget:
        return MemoryBudget(self._usable, self._seats.values())

    def _announced(self) -> list[HeldSeat]:
        return [seat for seat in self._seats.values() if seat.traits.is_announced]

    def _of(self, ref: SeatRef) -> list[HeldSeat]:
        return [
            seat
            for seat in self._seats.values()
            if (seat.key.instance_id, seat.key.epoch) == (ref.instance_id, ref.epoch)
            and seat.placement.placement_id == ref.placement_id
        ]

    def _is_awaited(self, seat: HeldSeat) -> bool:
        """Whether a newer epoch has leased the same layers on this node, so that it will reuse the runner of `seat`."""
        return any(new.state == "leased" and seat.can_hand_over_to(new) for new in self._seats.values())

    def _start(self, seat: HeldSeat, now: float) -> StartRunner:
        offload = seat.placement.seats[seat.key.seat_index].offload
        watch = RunnerProgress(
            compile_seconds=max(self._compile_seconds, seat.extra_seconds),
            first_use_seconds=max(self._first_use_seconds, offload_first_use_seconds(offload)),
        )
        seat.commit(RunnerFacts(now, watch=watch), now)
        return StartRunner(seat.key, seat.placement)

    def _make_room(self, candidates: Iterable[HeldSeat]) -> list[SeatEffect]:
        effects: list[SeatEffect] = []
        for seat in self._budget.to_evict(candidates):
            effects += self._drop(seat, "its memory is needed", at_once=seat.traits.is_expendable)
        return effects

    def _enforce(self, seat: HeldSeat, verdict: SeatVerdict | None, now: float) -> list[SeatEffect]:
        if verdict is None:
            return []
        match verdict.action:
            case "drop":
                return self._drop(seat, verdict.reason)
            case "cut":
                return self._cut(seat, verdict.reason, now)
            case "fail" | "kill":
                return self.fail(seat.key, verdict.reason, now, verdict.error_code, at_once=verdict.action == "kill")

    def _cut(self, seat: HeldSeat, why: str, now: float) -> list[SeatEffect]:
        """Take a broken instance's seat out of service. Its runner is kept only if a failover could reuse it."""
        if seat.state == "cut":
            return []
        if not seat.has_process:
            return self._drop(seat, why)
        if self._is_overdue(seat, now):
            return self.fail(seat.key, f"its runner did not respond when the instance broke ({why})", now, at_once=True)
        seat.cut(why, now)
        return []

    def _is_overdue(self, seat: HeldSeat, now: float) -> bool:
        """Whether the seat's runner is so unresponsive that it has probably broken the instance.

        Always false just after this node was suspended: then every runner looks late.
        """
        return not is_late(now - self._checked_at) and seat.runner.watch.is_overdue(now, seat.silence_factor)

    def _drop(self, seat: HeldSeat, reason: str, *, at_once: bool = False) -> list[SeatEffect]:
        del self._seats[seat.key]
        return [EndRunner(seat.key, reason, at_once)] if seat.runs else []
