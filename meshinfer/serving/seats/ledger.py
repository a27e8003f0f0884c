"""The seats that this node holds: a pure state machine, and the only place that promises memory.

A planner proposes a seat; this ledger accepts or refuses it by the memory that is free on this node. A seat may need
memory in several pools, such as the RAM and a GPU (`topology.devices`). It gets all of it or none.

               commit            layers loaded          channels open
    leased ─────────────▶ loading ─────────────▶ linking ─────────────▶ ready
      │                      │                      ▲                     │
      │ lease lapsed         │ runner failed        │ next epoch          │ another seat
      │ or released          ▼                      │ committed           │ was lost
      │                    failed                   └─────── cut ◀────────┘
      │                      │ after 5 s                      │ unrepaired, or when its memory is needed
      ▼                      ▼                                ▼
    (gone)                 (gone)                           (gone)

`linking`: the runner opens its channels to other seats. `cut`: the instance broke, and the layers stay in memory for
its next epoch. A seat can also be cut while it is loading; the loading then continues. A runner can fail in any state
that has one.

A lease is a promise with a deadline on this node's own clock. If the planner dies before it has committed every seat,
its open leases end as soon as this node learns of the death, and the committed seats are cut.

Each instance counts epochs (`serving.seats.epochs`). A lease is refused if its epoch is not newer than what this node
has seen, or if the instance was deleted since the planner began to place it. The commit of a newer epoch takes over the
memory of the older one. If it gives this node the same layers again, their runner is rebound to the new epoch and keeps
them, so a repair loads only what was lost. If that repair fails, the seat is cut again and waits for the next repair.

When a partition heals, two placements of one instance may meet, and one of them wins. The other one is superseded: if
it still has sessions, its seats continue with them until they end or the memory is needed
(docs/internals/planner.md).

A seat can be loaded ahead of its epoch, as epoch 0 (`AHEAD`), while the present epoch continues without it. The commit
of the next epoch then finds its layers in memory. If no commit uses it, the seat ends after 30 s. A standby
(`serving.seats.backups`) waits for such a commit without a deadline and without a promise, and is not reported as a seat.

`serving.seats.runner_progress` detects whether a seat's runner still makes progress.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet

from meshinfer.base.errors import BadInput, NoRoom, Refused
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.units import format_bytes
from meshinfer.serving.instances import AHEAD, Instance
from meshinfer.serving.seats.epochs import DeletedMeanwhile, EpochBook, StaleEpoch
from meshinfer.serving.seats.held_seat import HeldSeat, SeatKey
from meshinfer.serving.seats.instance_changes import SeatInView, decide
from meshinfer.serving.seats.runner_progress import RunnerProgress, is_late
from meshinfer.serving.seats.seat_effects import EndRunner, RebindRunner, SeatEffect, StartRunner
from meshinfer.topology.card import SeatReport
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Deletion, SeatRef
from meshinfer.wire.runner_control import (
    ChannelLost,
    ConnectionTaken,
    Heartbeat,
    Linked,
    LinkSample,
    Listening,
    Loaded,
    Loading,
    RunnerFailed,
    RunnerMessage,
)

FAILED_LINGER_SECONDS = 5.0
"""How long a failed seat is announced: longer than a quiet node waits before it repeats its card (4 s in a small mesh),
so that every origin can read the reason."""
WARM_SECONDS = 20.0
"""How long layers stay in memory after another seat of the instance was lost. A repair takes a few seconds. If a node
is gone, `Settings.node_wait_seconds` is added. Raising it keeps memory from other programs."""
AHEAD_SECONDS = 30.0
"""How long a seat that was loaded ahead waits for its epoch. The node that is leaving has 45 s in all. If it dies
before the hand-over is done, a repair uses these layers within a few seconds."""
UNUSED_SECONDS = 5.0
"""How long an instance that has had no session yet counts as busy: the request that had it placed may still be preparing its
grammar. Without this, two such requests could evict each other's models forever."""
MISSING_GRACE_SECONDS = 2.0
"""How long a live node's seat may be missing from this node's view: a node repeats its card this soon after a
change."""


class SeatLedger:
    """All seats of this node, and the memory that is promised to them."""

    def __init__(
        self,
        node_id: NodeId,
        usable_bytes: int,
        lease_seconds: float,
        load_stall_seconds: float,
        compile_seconds: float = 0.0,
        wait_seconds: float = 0.0,
    ) -> None:
        self._node_id = node_id
        self._wait_seconds = wait_seconds
        self._usable = {MAIN_POOL: usable_bytes}
        self._lease_seconds = lease_seconds
        self._load_stall_seconds = load_stall_seconds + compile_seconds
        self._compile_seconds = compile_seconds
        self._seats: dict[SeatKey, HeldSeat] = {}
        """Seats that are leased, have a runner, or failed and are still announced."""
        self._checked_at = 0.0
        """When the runners were last checked (`look_at_runners`)."""
        self._epochs = EpochBook()

    def limit_promises(self, usable_bytes: int, pools: Mapping[str, int] | None = None) -> None:
        """Limit the sum of all promises, in the main pool and in further ones. What the node can offer changes while it runs."""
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
        """Promise `need_bytes` to this seat and return the seconds until the promise lapses. Idempotent.

        Args:
            key: the seat.
            placement: the placement that it belongs to.
            need_bytes: memory for its layers, its caches and its runner.
            now: this node's monotonic clock.
            begun_epoch: the epoch at which this attempt to place the instance began; its retries use higher ones.
                0 means the epoch of `key`.
            planner: if given, the promise also ends when this node is lost.
            pools: memory that it needs in further pools.

        Raises:
            DeletedMeanwhile: the instance was deleted after this attempt began.
            StaleEpoch: this node has seen a newer epoch, or another placement in the same epoch.
            NoRoom: the message says how much is needed, free and missing.
            BadInput: the placement gives this seat to another node.
        """
        self._check_seat_is_ours(key, placement)
        begun_epoch = begun_epoch or key.epoch
        if self.is_deleted(key.instance_id, begun_epoch, now):
            # The deletion also covers this epoch, which other nodes may have granted already, and the next one, where
            # its repair would begin. Later epochs may be new requests.
            is_automatic = self._epochs.was_automatic(key.instance_id)
            void = self._epochs.delete(key.instance_id, key.epoch, now, is_automatic)
            raise DeletedMeanwhile(key, void, is_automatic)
        held = self._seats.get(key)
        if held is not None and held.placement.placement_id == placement.placement_id and held.state != "failed":
            if held.state == "leased":
                held.lapses_at, held.planner = now + self._lease_seconds, planner
            elif key.epoch == AHEAD:
                held.lapses_at = now + AHEAD_SECONDS
            return self._lease_seconds
        further = {pool: size for pool, size in (pools or {}).items() if size and pool != MAIN_POOL}
        new = HeldSeat(key, placement, begun_epoch, need_bytes, "leased", 0.0, now, planner=planner, pool_bytes=further)
        if key.epoch == AHEAD:
            if held is not None and held.state != "failed":
                raise Refused(
                    f"seat {key} belongs to another placement here",
                    expected=f"{held.placement.placement_id}",
                    do="wait until it is used or lapses",
                )
            return self._promise(new)
        newest = self.next_epoch(key.instance_id) - 1
        same_plan = any(
            seat.key.instance_id == key.instance_id
            and seat.key.epoch == key.epoch
            and seat.placement.placement_id == placement.placement_id
            for seat in self._seats.values()
        )
        if key.epoch < newest or (key.epoch == newest and not same_plan):
            raise StaleEpoch(key, newest)
        return self._promise(new)

    def has_layers_of(self, key: SeatKey, placement: Placement) -> bool:
        """Whether this node holds the layers of that seat already, or is loading them."""
        exists = key.seat_index < len(placement.seats)
        return exists and any(seat.holds_what(key, placement) for seat in self._seats.values())

    def _promise(self, new: HeldSeat) -> float:
        key = new.key
        replaced = [s for s in self._seats.values() if s.key.instance_id == key.instance_id and s.key.epoch < key.epoch]
        for pool in new.pools:
            need_bytes = new.promised_in(pool)
            free = self._free_bytes(pool) + sum(seat.promised_in(pool) for seat in replaced)
            if need_bytes > free and not self._is_in_memory(new):
                free = max(0, free)  # negative if `limit_promises` has lowered the limit below what is promised
                where = "here" if pool == MAIN_POOL else f"in this node's {pool}"
                raise NoRoom(
                    f"its layers need {format_bytes(need_bytes)} and {format_bytes(free)} are free {where} "
                    f"({format_bytes(need_bytes - free)} short)",
                    do="free memory, or plan again with this node's current free memory",
                )
        self._epochs.saw(key.instance_id, key.epoch)
        new.lapses_at = new.last_progress_at + self._lease_seconds
        self._seats[key] = new
        return self._lease_seconds

    def _free_bytes(self, pool: str) -> int:
        return self._usable.get(pool, 0) - sum(seat.promised_in(pool) for seat in self._seats.values())

    def _is_in_memory(self, new: HeldSeat) -> bool:
        """Whether a runner holds all that `new` needs. It then keeps it, however little memory is available now."""
        seats = self._seats.values()
        if any(seat.state == "leased" and seat.key.instance_id != new.key.instance_id for seat in seats):
            return False  # that lease may count on this memory
        held = (seat for seat in seats if seat.key.epoch < new.key.epoch and seat.holds_what(new.key, new.placement))
        return any(all(new.promised_in(pool) <= seat.held_in(pool) for pool in new.pools) for seat in held)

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
        older = [
            seat
            for seat in self._seats.values()
            if seat.key.instance_id == ref.instance_id and seat.key.epoch < ref.epoch
        ]
        rebound: list[SeatEffect] = []
        started: list[SeatEffect] = []
        for seat in ours:
            if seat.state != "leased":
                continue
            seat.last_progress_at = now
            if seat.key.epoch == AHEAD:
                seat.lapses_at = now + AHEAD_SECONDS
            warm = next(
                (old for old in older if old.holds_what(seat.key, seat.placement) and not self._is_overdue(old, now)),
                None,
            )
            if warm is None:
                started.append(self._start(seat))
            else:
                older.remove(warm)
                del self._seats[warm.key]
                seat.state, seat.loaded = "linking" if warm.loaded else "loading", warm.loaded
                seat.listens, seat.progress, seat.done_bytes = True, warm.progress, warm.done_bytes
                if not warm.loaded:  # a new epoch does not restart the deadline of a load that hangs
                    seat.last_progress_at = warm.last_progress_at
                seat.resident_bytes = warm.resident_bytes
                seat.watch = warm.watch  # the process is the same, so what was observed of it still holds
                rebound.append(RebindRunner(warm.key, seat.key, seat.placement))
        stopped = [
            effect
            for old in older
            if not old.is_standby
            for effect in self._drop(old, f"epoch {ref.epoch} took its place", at_once=self._is_overdue(old, now))
        ]
        in_the_way = [key for key, standby in self.standbys().items() if started and not standby.loaded]
        stopped += [effect for key in in_the_way for effect in self.end_standby(key, "a seat has to load")]
        return [*stopped, *self._free_warm_layers(), *rebound, *started]

    def _start(self, seat: HeldSeat) -> StartRunner:
        extra_seconds = max(self._compile_seconds, seat.extra_seconds)
        seat.state, seat.watch = "loading", RunnerProgress(compile_seconds=extra_seconds)
        return StartRunner(seat.key, seat.placement)

    def release(self, ref: SeatRef, now: float) -> tuple[int, list[SeatEffect]]:
        """Free the seats held under `ref` and return the bytes that can be promised again.

        Layers that an older epoch left in memory stay, unless this epoch has taken them over.
        """
        freed = 0
        effects: list[SeatEffect] = []
        why = ref.reason or "released"
        for seat in self._of(ref):
            freed += seat.promised_bytes + seat.warm_bytes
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
                # This may be a repair that has reached a higher epoch. A repair of that one is void as well.
                void = self._epochs.delete(instance_id, seat.key.epoch, now, deletion.is_automatic)
                freed += 0 if seat.is_standby else seat.promised_bytes + seat.warm_bytes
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
        """Load a standby, if no runner and no lease has the memory that it `needs` in each pool."""
        fits = all(size <= self._free_bytes(pool) - self.warm_bytes(pool) for pool, size in needs.items())
        if not fits or key in self.standbys():
            return []
        standby = self._seats[key] = HeldSeat.standby(key, placement, needs, now)
        return [self._start(standby)]

    def end_standby(self, key: SeatKey, reason: str) -> list[SeatEffect]:
        """End a standby, unless a lease counts on its layers."""
        standby = self.standbys().get(key)
        return self._drop(standby, reason, at_once=True) if standby and not self._is_awaited(standby) else []

    def free_standbys(self) -> list[SeatEffect]:
        """End standbys until all that is held fits. While there are leases, their commit decides: it may rebind runners."""
        has_leases = any(seat.state == "leased" for seat in self._seats.values())
        return [] if has_leases else self._free_warm_layers(only_standbys=True)

    def standbys(self) -> dict[SeatKey, HeldSeat]:
        return {key: seat for key, seat in self._seats.items() if seat.is_standby and seat.runs}

    # --- messages and checks of runners ---------------------------------------------------------

    def runner_said(self, key: SeatKey, message: RunnerMessage, now: float) -> list[SeatEffect]:
        """Update a seat by a message of its runner."""
        seat = self._seats.get(key)
        if seat is None or not seat.runs:
            return []
        if isinstance(message, Heartbeat) and seat.state == "ready":
            # A short session begins and ends between two heartbeats.
            has_computed = message.steps != seat.watch.steps
            if message.sessions or message.waiting or has_computed:
                seat.used_at = now
                # Without any of these, the step was the warm-up, or the prompt of a one-token response on an early stage.
                seat.is_used |= any((message.sessions, message.waiting, message.step_seconds, message.tokens))
        seat.watch = seat.watch.heard(message, now)
        if isinstance(message, Heartbeat) and seat.watch.is_stuck():  # also if it is cut: a repair could not use it
            what = f"its runner has been in one step for {message.busy_seconds:.0f} s"
            return self.fail(key, what, now, at_once=True)
        is_relevant = seat.state != "cut" or isinstance(message, Loading | Loaded | RunnerFailed)
        if not is_relevant or is_of_another_epoch(message, key):
            return []
        match message:
            case Listening():
                # Progress so far was that of fetching the files from a peer. Loading starts at zero.
                seat.progress, seat.done_bytes, seat.last_progress_at, seat.listens = 0.0, 0, now, True
            case Loading(done_bytes, total_bytes):
                if done_bytes > seat.done_bytes:
                    seat.done_bytes, seat.last_progress_at = done_bytes, now
                    seat.progress = min(1.0, done_bytes / total_bytes) if total_bytes else 0.0
            case Loaded(active_bytes):
                seat.progress, seat.resident_bytes, seat.last_progress_at, seat.loaded = 1.0, active_bytes, now, True
            case Linked():
                seat.is_connected, seat.last_progress_at = True, now
            case Heartbeat():
                seat.resident_bytes = message.active_bytes
                seat.peak_engine_bytes = message.peak_engine_bytes
                seat.peak_process_bytes = message.peak_process_bytes
                seat.sessions = message.sessions + message.waiting
                seat.micro_batches, seat.cached_tokens = message.micro_batches, message.cached_tokens
                seat.step_seconds = message.step_seconds
            case ChannelLost(_, _, other, reason):
                return self._cut(seat, f"lost contact with seat {other}: {reason}", now)
            case LinkSample() | ConnectionTaken():
                pass  # these concern a link and the runner's process, not the seat
            case RunnerFailed():
                what = f"{message.what}{f'; expected {message.expected}' if message.expected else ''}"
                return self.fail(key, f"{what}. {message.do}" if message.do else what, now, message.code)
        if seat.loaded and seat.state != "cut":
            seat.used_at = seat.used_at if seat.state == "ready" else now
            seat.state = "ready" if seat.is_connected else "linking"
        return []

    def look_at_runners(self, now: float) -> list[SeatEffect]:
        """Fail seats whose runner is silent or stalled. The caller must check every `runner_progress.LOOK_SECONDS`."""
        was_late, self._checked_at = is_late(now - self._checked_at), now
        effects: list[SeatEffect] = []
        for seat in list(self._seats.values()):
            if was_late or not (seat.is_warm or seat.is_loading):
                continue
            seat.watch = seat.watch.checked()
            if seat.watch.is_silent(now, seat.silence_factor):
                effects += self.fail(seat.key, "its runner is alive but sends no heartbeats", now, at_once=True)
            elif seat.is_loading and seat.watch.is_stalled:
                effects += self.fail(seat.key, "its runner is alive but its loading has stalled", now, at_once=True)
        return effects

    def unreachable_channels(self, out_of_reach: AbstractSet[NodeId], now: float) -> list[tuple[SeatKey, ChannelLost]]:
        """Channels to treat as broken: a runner waits for its neighbour, and this node cannot reach that one's node.

        Their sockets do not show it, since a dead link takes many seconds to break one. Call this after
        `look_at_runners`.
        """
        why = "no data arrives, and this node cannot reach that seat's node"
        found: list[tuple[SeatKey, ChannelLost]] = []
        for seat in self._seats.values():
            if seat.state == "ready" and seat.watch.is_waiting(now) and not is_late(now - self._checked_at):
                lost = [ends for ends in seat.neighbours if seat.placement.seats[ends[1]].node_id in out_of_reach]
                found += [(seat.key, ChannelLost(seat.key.epoch, *ends, why)) for ends in lost[:1]]
        return found

    def fail(self, key: SeatKey, error: str, now: float, code: str = "", *, at_once: bool = False) -> list[SeatEffect]:
        """Free the seat now and announce `error` for `FAILED_LINGER_SECONDS`. `code` is the class of the error."""
        seat = self._seats.get(key)
        if seat is None or seat.state == "failed":
            return []
        effects: list[SeatEffect] = [EndRunner(key, error, at_once)] if seat.runs else []
        seat.state, seat.error, seat.lapses_at = "failed", error[:512], now + FAILED_LINGER_SECONDS
        seat.error_code = code[:32]
        seat.promised_bytes = seat.resident_bytes = seat.warm_bytes = seat.sessions = 0
        return effects

    # --- changes of the view, and deadlines -----------------------------------------------------

    def view_changed(
        self, instances: Iterable[Instance], not_lost: AbstractSet[NodeId], now: float
    ) -> list[SeatEffect]:
        """Do what `serving.seats.instance_changes` decides about seats whose instance has changed.

        `not_lost` are the live nodes and those not seen yet (`serving.instances.UnseenNodes`).
        """
        by_id = {instance.instance_id: instance for instance in instances}
        effects: list[SeatEffect] = []
        for seat in list(self._seats.values()):
            if seat.state == "leased" and seat.planner is not None and seat.planner not in not_lost:
                del self._seats[seat.key]
        for seat in list(self._seats.values()):
            instance = by_id.get(seat.key.instance_id)
            if not seat.runs or seat.is_standby or instance is None or instance.epoch < seat.key.epoch:
                continue
            others_load = instance.epoch == seat.key.epoch and instance.others_load(seat.key.seat_index)
            if seat.others_load and not others_load and seat.state == "linking":
                seat.last_progress_at = now  # all others have loaded: the deadline for opening channels starts now
            seat.others_load = others_load
            fits_again = all(seat.warm_in(pool) <= self._free_bytes(pool) for pool in seat.pools)
            it = SeatInView(seat, instance, self._node_id, not_lost, self._is_awaited(seat), fits_again)
            decision, why = decide(it)
            match decision:
                case "drop":
                    effects += self._drop(seat, why)
                case "cut":
                    effects += self._cut(seat, why, now)
                    if seat.state == "cut" and it.gone and not seat.misses_node:
                        seat.lapses_at = now + self._wait_seconds + WARM_SECONDS
                    seat.misses_node = bool(it.gone)
                case "finish sessions":
                    self._end_promise(seat)
                    seat.is_superseded = True
                case "promise again":
                    seat.is_superseded = False
                    seat.promised_bytes, seat.warm_bytes = seat.warm_bytes, 0
                case "complete":
                    seat.alone_since = None
                    seat.planner = seat.planner if it.is_being_placed else None
                case "incomplete":
                    seat.alone_since = now if seat.alone_since is None else seat.alone_since
                case "nothing":
                    pass
        return effects + self.tick(now)

    def tick(self, now: float) -> list[SeatEffect]:
        """End leases and seats whose deadline has passed."""
        effects: list[SeatEffect] = []
        for seat in list(self._seats.values()):
            if seat.state in {"leased", "failed"} and now >= seat.lapses_at:
                del self._seats[seat.key]
            elif seat.state == "cut" and now >= seat.lapses_at:
                effects += self._drop(seat, f"not repaired in time: {seat.error}")
            elif seat.key.epoch == AHEAD and now >= seat.lapses_at:
                effects += self._drop(seat, f"no epoch used it within {AHEAD_SECONDS:.0f} s")
            elif seat.alone_since is not None and now >= seat.alone_since + MISSING_GRACE_SECONDS:
                effects += self._cut(seat, "another seat of its instance is missing", now)
            elif seat.makes_progress and now >= seat.last_progress_at + self._stall_seconds(seat):
                effects += self.fail(
                    seat.key, f"no progress for {self._stall_seconds(seat):.0f} s while {seat.state}", now
                )
        return effects

    def next_wakeup(self) -> float | None:
        """When `tick` must be called next; None if no deadline is pending."""
        due = [seat.lapses_at for seat in self._seats.values() if seat.state in {"leased", "cut", "failed"}]
        for seat in self._seats.values():
            if seat.key.epoch == AHEAD and seat.runs:
                due.append(seat.lapses_at)
            if seat.alone_since is not None:
                due.append(seat.alone_since + MISSING_GRACE_SECONDS)
            if seat.makes_progress:
                due.append(seat.last_progress_at + self._stall_seconds(seat))
        return min(due, default=None)

    # --- queries --------------------------------------------------------------------------------

    @property
    def has_superseded_seats(self) -> bool:
        """True while a superseded seat is finishing its sessions.

        Session counts do not trigger watches, so the caller must poll.
        """
        return any(seat.is_superseded for seat in self._seats.values())

    @property
    def promised_bytes(self) -> int:
        return sum(seat.promised_bytes for seat in self._seats.values())

    @property
    def held_bytes(self) -> int:
        """Promised memory, plus that of cut and superseded seats and of standbys."""
        return sum(seat.promised_bytes + seat.warm_bytes for seat in self._seats.values())

    def warm_bytes(self, pool: str) -> int:
        """Memory of a pool that runners hold without a promise."""
        return sum(seat.warm_in(pool) for seat in self._seats.values())

    @property
    def is_calm(self) -> bool:
        """Whether all seats are ready, and all standbys loaded."""
        seats = self._seats.values()
        return all(seat.loaded or not seat.runs if seat.is_standby else seat.state == "ready" for seat in seats)

    def idle_seconds(self, instance_id: InstanceId, now: float) -> float | None:
        """For how long the instance's seats here have been idle. None if they are busy, or about to be."""
        seats = [seat for seat in self._seats.values() if seat.key.instance_id == instance_id and seat.promised_bytes]
        for seat in seats:
            if seat.state != "ready" or seat.sessions or (not seat.is_used and now < seat.used_at + UNUSED_SECONDS):
                return None
        return min((max(0.0, now - seat.used_at) for seat in seats), default=None)

    def reports(self) -> tuple[SeatReport, ...]:
        """One per seat, sorted, for this node's card."""
        order = sorted(self._seats, key=lambda key: (key.instance_id, key.epoch, key.seat_index))
        return tuple(self._seats[key].report for key in order if not self._seats[key].is_standby)

    def placements(self) -> tuple[Placement, ...]:
        """The placements that the reports refer to, without duplicates."""
        found = {seat.placement.placement_id: seat.placement for seat in self._seats.values() if not seat.is_standby}
        return tuple(found[placement_id] for placement_id in sorted(found))

    def running(self) -> frozenset[SeatKey]:
        """Seats that have a runner, or whose runner is being started."""
        return frozenset(seat.key for seat in self._seats.values() if seat.runs)

    # --- inside ---------------------------------------------------------------------------------

    def _check_seat_is_ours(self, key: SeatKey, placement: Placement) -> None:
        placement.validate()
        if key.seat_index >= len(placement.seats) or placement.seats[key.seat_index].node_id != self._node_id:
            raise BadInput(
                f"seat {key.seat_index} of placement {placement.placement_id} is not this node's",
                expected="a seat whose node is the one that is asked",
            )

    def _stall_seconds(self, seat: HeldSeat) -> float:
        return self._load_stall_seconds + seat.extra_seconds

    def _of(self, ref: SeatRef) -> list[HeldSeat]:
        return [
            seat
            for seat in self._seats.values()
            if (seat.key.instance_id, seat.key.epoch) == (ref.instance_id, ref.epoch)
            and seat.placement.placement_id == ref.placement_id
        ]

    def _is_awaited(self, seat: HeldSeat) -> bool:
        """Whether a newer epoch has leased the same layers here: its commit will rebind the runner of `seat`."""
        return any(
            new.state == "leased" and new.key.epoch > seat.key.epoch and seat.holds_what(new.key, new.placement)
            for new in self._seats.values()
        )

    @staticmethod
    def _end_promise(seat: HeldSeat) -> None:
        """Keep the layers in memory only until another seat needs it (`_free_warm_layers`)."""
        if seat.promised_bytes:
            seat.warm_bytes, seat.promised_bytes = seat.promised_bytes, 0

    def _free_warm_layers(self, *, only_standbys: bool = False) -> list[SeatEffect]:
        """Drop runners without a promise until the promises fit: standbys, seats in the order of their cut, superseded seats."""
        effects: list[SeatEffect] = []
        seats = self._seats.values()
        for seat in sorted(seats, key=lambda s: (not s.is_standby, s.is_superseded, s.lapses_at, s.key.instance_id)):
            is_warm = not only_standbys and (seat.state == "cut" or seat.is_superseded)
            if (seat.is_standby or is_warm) and any(map(self._is_overfull, seat.pools)):
                effects += self._drop(seat, "its memory is needed", at_once=seat.is_standby)
        return effects

    def _is_overfull(self, pool: str) -> bool:
        return sum(seat.held_in(pool) for seat in self._seats.values()) > self._usable.get(pool, 0)

    def _cut(self, seat: HeldSeat, why: str, now: float) -> list[SeatEffect]:
        """Keep the layers for the next epoch, for `WARM_SECONDS`: this epoch cannot continue.

        If they are still being loaded, the loading continues, with the same deadline for its next progress.
        """
        if seat.state == "cut":
            return []
        if not (seat.is_warm or seat.is_loading):
            return self._drop(seat, why)
        if self._is_overdue(seat, now):  # this runner is the cause, and a repair could not use it
            return self.fail(seat.key, f"its runner did not respond when the instance broke ({why})", now, at_once=True)
        seat.state, seat.error, seat.lapses_at = "cut", why[:512], now + WARM_SECONDS
        self._end_promise(seat)
        seat.is_superseded = False
        seat.is_connected, seat.sessions, seat.alone_since = False, 0, None
        return []

    def _is_overdue(self, seat: HeldSeat, now: float) -> bool:
        """Whether its runner is the likely cause of the loss.

        Always false just after this node was suspended: then every runner looks late.
        """
        return not is_late(now - self._checked_at) and seat.watch.is_overdue(now, seat.silence_factor)

    def _drop(self, seat: HeldSeat, reason: str, *, at_once: bool = False) -> list[SeatEffect]:
        del self._seats[seat.key]
        return [EndRunner(seat.key, reason, at_once)] if seat.runs else []


def is_of_another_epoch(message: RunnerMessage, key: SeatKey) -> bool:
    """Whether the message is about channels of an epoch that the runner has left: it does not concern seat `key`."""
    return isinstance(message, Linked | ChannelLost) and message.epoch != key.epoch
