"""One seat of this node: how events change it, and its deadlines. Pure.

Only the ledger (`seats.ledger`) sends it events. `seats.seat_states` has its roles and states.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Literal, NamedTuple

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.node.instances import AHEAD, Instance
from meshinfer.seats.runner_facts import RunnerFacts, SeatUsage
from meshinfer.seats.runner_progress import LOADING_FACTOR, SLOWEST_BYTES_PER_SECOND, offload_seconds
from meshinfer.seats.seat_states import NEXT_ROLE, NEXT_STATE, ROLES, RoleTraits, SeatEvent, SeatRole
from meshinfer.system.processes import ProcessActivity
from meshinfer.topology.card import SeatReport, SeatState
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.topology.seat_channels import seat_channels
from meshinfer.wire.messages import ChannelRole
from meshinfer.wire.runner_control import ChannelLost, Heartbeat, Linked, Loaded, Loading, RunnerFailed, RunnerMessage

STANDBY = -1
"""The pseudo-epoch in the `SeatKey` of a standby, a runner that preloads another node's layers for a failover."""
HELPING = -2
_ROLE_OF_EPOCH: Mapping[int, SeatRole] = {HELPING: "helping", STANDBY: "standby", AHEAD: "ahead"}

FAILED_LINGER_SECONDS = 5.0
"""How long a failed seat stays on the node's card, so that every origin can read the error.

It exceeds the interval at which an idle node resends its card (4 s in a small mesh).
"""
WARM_SECONDS = 20.0
"""How long a seat keeps its layers in memory for a failover after another seat of its instance was lost.

A repair takes a few seconds. If a node is gone, `Settings.node_wait_seconds` is added. Raising this value withholds the
memory from other programs for longer.
"""
AHEAD_SECONDS = 30.0
"""How long a seat that has preloaded a leaving node's layers waits for the new epoch to be committed.

The leaving node has 45 s in total. If it dies before the hand-over is done, a repair uses the preloaded layers within a
few seconds.
"""
UNUSED_SECONDS = 5.0
"""How long a new instance counts as busy before its first session.

The request that triggered the load may still be compiling its grammar. Without this grace period, two such requests
could evict each other's models forever.
"""
MISSING_GRACE_SECONDS = 2.0
"""Grace period before another seat of the instance counts as lost because its live node's card does not list it.

A node resends its card within this time after a change.
"""


@dataclass(frozen=True, slots=True)
class SeatKey:
    """Identifies a seat of this node: instance, epoch and position in the placement.

    A seat that belongs to no epoch has `AHEAD`, `STANDBY` or `HELPING` as its `epoch`. The ledger checks the seat's
    role rather than these values.
    """

    instance_id: InstanceId
    epoch: int
    seat_index: int

    @classmethod
    def of_standby(cls, instance_id: InstanceId, seat_index: int) -> SeatKey:
        return cls(instance_id, STANDBY, seat_index)

    @classmethod
    def of_helping(cls, instance_id: InstanceId, seat_index: int) -> SeatKey:
        return cls(instance_id, HELPING, seat_index)

    @property
    def first_role(self) -> SeatRole:
        """The seat's initial role: "serving" for a real epoch, otherwise the role that its pseudo-epoch stands for."""
        return _ROLE_OF_EPOCH.get(self.epoch, "serving")

    @property
    def wire_epoch(self) -> int:
        """The epoch to send to the seat's runner. Negative pseudo-epochs become 0, as messages forbid them."""
        return max(self.epoch, AHEAD)

    def precedes(self, other: SeatKey) -> bool:
        """Whether `other` is a seat of the same instance with a higher epoch. Pseudo-epochs sort below real ones."""
        return self.instance_id == other.instance_id and self.epoch < other.epoch

    def __str__(self) -> str:
        epoch = f"({self.first_role})" if self.epoch < AHEAD else f"epoch {self.epoch}"
        return f"{self.seat_index} of instance {self.instance_id} {epoch}"


class SeatVerdict(NamedTuple):
    """What must happen to a seat that cannot continue, and why. `SeatLedger` carries it out."""

    action: Literal["drop", "cut", "fail", "kill"]
    """`cut` stops serving but keeps the layers loaded. `kill` fails the seat without letting its runner exit."""
    reason: str
    error_code: str = ""


@dataclass(slots=True)
class HeldSeat:
    """The state of one seat on this node: its lease, reserved memory, load progress and deadlines."""

    key: SeatKey
    placement: Placement
    begun_epoch: int
    """The epoch at which the attempt to place its instance began; retries of that attempt use higher ones."""
    promised_bytes: int
    state: SeatState
    lapses_at: float
    """When the seat expires, if it is only leased, has failed, or holds its layers for an upcoming epoch."""
    _: KW_ONLY
    role: SeatRole
    runner: RunnerFacts
    usage: SeatUsage = field(default_factory=SeatUsage)
    warm_bytes: int = 0
    """Memory that the seat's runner uses, or will use once loaded, without a reservation. Another seat may take it."""
    pool_bytes: Mapping[str, int] = field(default_factory=dict[str, int])
    """Bytes that the seat needs in each memory pool besides the main one (`topology.devices`).

    These bytes, such as a discrete GPU's, are reserved while the main pool's are, and are otherwise reclaimable.
    """
    error: str = ""
    error_code: str = ""
    planner: NodeId | None = None
    """The planner node that is placing the instance, so that the seat can react if that node is lost.

    None once all seats are committed, or if this node did not know the planner as alive at the lease.
    """
    others_load: bool = False
    """Whether another seat of the instance is still loading its layers."""
    alone_since: float | None = None
    """Since when another seat of the instance is missing from its node's card. None while all seats are announced."""
    misses_node: bool = False
    """Whether a node of the placement is lost. The flag ensures that `lapses_at` is extended only once per loss."""

    @classmethod
    def leased(
        cls, key: SeatKey, placement: Placement, needs: Mapping[str, int], now: float, begun_epoch: int = 0
    ) -> HeldSeat:
        """Create a leased seat that reserves `needs` bytes in each memory pool.

        If `begun_epoch` is omitted, any deletion of the instance also removes this seat.
        """
        further = {pool: size for pool, size in needs.items() if size and pool != MAIN_POOL}
        role, runner = key.first_role, RunnerFacts(now)
        return cls(
            key, placement, begun_epoch, needs[MAIN_POOL], "leased", 0.0, role=role, runner=runner, pool_bytes=further
        )

    # --- events ---------------------------------------------------------------------------------

    def apply(self, event: SeatEvent) -> bool:
        """Apply the transition for `event`, and return whether one exists.

        No other method changes the state or role.
        """
        state = NEXT_STATE[self.state].get(event)
        if state is None:
            return False
        self.state, self.role = state, NEXT_ROLE.get((self.role, event), self.role)
        held_bytes = 0 if state == "failed" else self.held_in(MAIN_POOL)
        self.promised_bytes, self.warm_bytes = (0, held_bytes) if self.is_evictable else (held_bytes, 0)
        return True

    def renew(self, planner: NodeId | None, lease_seconds: float, now: float) -> None:
        """Extend the deadline of a seat that is leased, or that is preloaded for an upcoming epoch."""
        if self.state == "leased":
            self.lapses_at, self.planner = now + lease_seconds, planner
        elif self.role == "ahead":
            self.lapses_at = now + AHEAD_SECONDS

    def commit(self, runner: RunnerFacts, now: float) -> None:
        """Commit the seat and attach its runner, which is either new or taken over from an earlier seat."""
        self.runner = runner
        self.apply("commit")
        self._follow_runner(now)
        if self.role == "ahead":
            self.lapses_at = now + AHEAD_SECONDS

    def grow(self, placement: Placement, needs: Mapping[str, int]) -> None:
        """Give a seat without reserved memory, such as a standby, a larger KV pool."""
        self.placement, self.warm_bytes = placement, needs[MAIN_POOL]
        self.pool_bytes = {pool: size for pool, size in needs.items() if size and pool != MAIN_POOL}

    def cut(self, why: str, now: float) -> None:
        """Take the seat out of service, but keep its layers loaded for the next epoch.

        An unfinished load continues, and keeps its stall deadline.
        """
        if self.apply("cut"):
            self.error, self.lapses_at, self.alone_since = why[:512], now + WARM_SECONDS, None
            self.runner, self.usage = replace(self.runner, is_connected=False), replace(self.usage, sessions=0)

    def fail(self, error: str, code: str, now: float) -> None:
        if self.apply("fail"):
            self.error, self.error_code, self.lapses_at = error[:512], code[:32], now + FAILED_LINGER_SECONDS
            self.runner, self.usage = replace(self.runner, resident_bytes=0), replace(self.usage, sessions=0)

    def hear(self, message: RunnerMessage, now: float) -> SeatVerdict | None:
        """Update the seat from a message of its runner. Returns a verdict if the seat cannot continue."""
        if isinstance(message, Heartbeat) and self.state == "ready":
            self.usage = self.usage.timed(message, self.runner.watch.steps, now)
        self.runner = replace(self.runner, watch=self.runner.watch.heard(message, now))
        # Kill a stuck runner even if it only keeps its layers for a failover: no new placement could use it.
        if isinstance(message, Heartbeat) and self.runner.watch.is_stuck():
            return SeatVerdict("kill", f"its runner has been in one step for {message.busy_seconds:.0f} s")
        if isinstance(message, RunnerFailed):
            return SeatVerdict("fail", failure_text(message), message.code)
        is_relevant = self.state != "cut" or isinstance(message, Loading | Loaded)
        if not is_relevant or is_of_another_epoch(message, self.key):
            return None
        if isinstance(message, ChannelLost):
            return SeatVerdict("cut", f"lost contact with seat {message.seat}: {message.reason}")
        if isinstance(message, Heartbeat):
            self.usage = self.usage.counted(message)
        self.runner = self.runner.heard(message, now)
        self._follow_runner(now)
        return None

    def _follow_runner(self, now: float) -> None:
        if self.runner.phase == "loaded":
            self.apply("loaded")
        if self.runner.is_connected and self.apply("linked"):
            self.usage = replace(self.usage, used_at=now)

    def check_runner(self, now: float, activity: ProcessActivity) -> SeatVerdict | None:
        """Record a liveness check that ran on time. Returns a `kill` for a silent runner or a stalled load."""
        if not self.has_process:
            return None
        self.runner = self.runner.checked(activity, now)
        if self.runner.watch.is_silent(now, self.silence_factor):
            return SeatVerdict("kill", "its runner is alive but sends no heartbeats")
        if self.is_loading and self.runner.watch.is_stalled:
            return SeatVerdict("kill", "its runner is alive but its loading has stalled")
        return None

    def see_others(self, instance: Instance, now: float) -> None:
        """Track whether the instance's other seats still load. Once none does, the timeout for channels starts."""
        others_load = instance.epoch == self.key.epoch and instance.others_load(self.key.seat_index)
        if self.others_load and not others_load and self.state == "linking":
            self.runner = replace(self.runner, last_progress_at=now)
        self.others_load = others_load

    def wait_for_node(self, wait_seconds: float, now: float, *, is_gone: bool) -> None:
        """When a node of the placement is first lost, keep this seat's layers for an additional `wait_seconds`."""
        if self.state == "cut" and is_gone and not self.misses_node:
            self.lapses_at = now + wait_seconds + WARM_SECONDS
        self.misses_node = is_gone

    # --- time -----------------------------------------------------------------------------------

    def deadlines(self, stall_seconds: float) -> Iterator[tuple[float, SeatVerdict]]:
        """Yield each pending deadline with the action to take then. If several have passed, the first one applies."""
        if self.state in {"leased", "failed"}:
            yield self.lapses_at, SeatVerdict("drop", "lapsed")
        elif self.state == "cut":
            yield self.lapses_at, SeatVerdict("drop", f"not repaired in time: {self.error}")
        elif self.role == "ahead":
            yield self.lapses_at, SeatVerdict("drop", f"no epoch used it within {AHEAD_SECONDS:.0f} s")
        if self.alone_since is not None and self.state not in {"cut", "failed"}:
            yield (
                self.alone_since + MISSING_GRACE_SECONDS,
                SeatVerdict("cut", "another seat of its instance is missing"),
            )
        if self.makes_progress:
            seconds = stall_seconds + max(self.extra_seconds, self.runner.watch.first_use_seconds)
            if self.runner.phase == "loading":  # allow time to read the next layer, which may be several GB
                seconds = max(seconds, self.runner.watch.next_bytes / SLOWEST_BYTES_PER_SECOND)
            why = f"no progress for {seconds:.0f} s while {self.state}"
            yield self.runner.last_progress_at + seconds, SeatVerdict("fail", why)

    def is_idle(self, now: float) -> bool:
        """Whether the seat is ready, has no session, and is not still waiting for its first session."""
        is_new = not self.usage.is_used and now < self.usage.used_at + UNUSED_SECONDS
        return self.state == "ready" and not self.usage.sessions and not is_new

    # --- queries --------------------------------------------------------------------------------

    @property
    def traits(self) -> RoleTraits:
        return ROLES[self.role]

    @property
    def is_evictable(self) -> bool:
        """Whether this seat's runner may be stopped to free memory for another seat."""
        return self.state == "cut" or not self.traits.is_promised

    def promised_in(self, pool: str) -> int:
        return self._part(self.promised_bytes, pool)

    def warm_in(self, pool: str) -> int:
        return self._part(self.warm_bytes, pool)

    def held_in(self, pool: str) -> int:
        return self.promised_in(pool) + self.warm_in(pool)

    def _part(self, main_bytes: int, pool: str) -> int:
        return main_bytes if pool == MAIN_POOL or not main_bytes else self.pool_bytes.get(pool, 0)

    @property
    def pools(self) -> tuple[str, ...]:
        """The memory pools that the seat uses. Every runner needs some memory in the main pool."""
        return (MAIN_POOL, *self.pool_bytes)

    @property
    def extra_seconds(self) -> float:
        """Extra time allowed for one of the seat's steps, if it offloads layers to a GPU or experts to disk."""
        return offload_seconds(self.placement.seats[self.key.seat_index].offload)

    @property
    def runs(self) -> bool:
        """Whether the seat has a runner, or one is being started."""
        return self.state in {"loading", "linking", "ready", "cut"}

    @property
    def makes_progress(self) -> bool:
        """Whether the seat is expected to make progress, and fails if it stalls.

        A loaded seat is exempt while it waits for other seats to load, because they have their own deadlines.
        """
        loads = self.runs and not self.is_warm
        return loads or (self.state == "linking" and not self.others_load and self.traits.has_channels)

    @property
    def is_warm(self) -> bool:
        """Whether all of the seat's layers are in memory."""
        return self.runs and self.runner.phase == "loaded"

    @property
    def is_loading(self) -> bool:
        """Whether the runner process is up but has not loaded all layers yet."""
        return self.runs and self.runner.phase == "loading"

    @property
    def has_process(self) -> bool:
        return self.is_warm or self.is_loading

    @property
    def silence_factor(self) -> float:
        """The multiplier for the runner's heartbeat timeout, which is longer while the runner is loading."""
        return LOADING_FACTOR if self.is_loading else 1.0

    @property
    def serves_any_instance(self) -> bool:
        """Whether this seat is a standby with all of a model's layers, which any instance of the model can reuse."""
        return self.role == "standby" and len(self.placement.seats) == 1

    def can_hand_over_to(self, new: HeldSeat) -> bool:
        """Whether the commit of `new` could take over this seat's runner."""
        return (self.key.precedes(new.key) or self.serves_any_instance) and self.holds_what(new.key, new.placement)

    def holds_what(self, key: SeatKey, placement: Placement) -> bool:
        """Whether this runner could serve seat `key` of `placement` without reloading. The KV pool size may differ."""
        ours, theirs = self.placement.seats[self.key.seat_index], placement.seats[key.seat_index]
        reserved = (self.placement.context_tokens, self.placement.concurrency)
        # A runner that has been in one MLX distributed group cannot join another.
        can_link = placement.channel == DIRECT or reserved == (placement.context_tokens, placement.concurrency)
        has, wants = self.placement.as_run, placement.as_run
        has_draft = key.seat_index > 0 or wants.draft in {"", has.draft} or (wants.mtp and not has.draft)
        if wants.mtp and theirs == placement.leads[-1]:
            has_draft = has.mtp and wants.draft == has.draft
        elif self.placement.mtp and ours == self.placement.leads[-1] and self.placement.profile_of(ours).offloads:
            # llama.cpp must reload to free the MTP head's weights, for which the new placement reserves no memory.
            return False
        return (
            self.has_process
            and (self.key.instance_id == key.instance_id or self.serves_any_instance)
            and self.placement.model_id == placement.model_id
            and self.placement.model_digest == placement.model_digest
            and replace(ours, engine=self.placement.engine_of(ours))
            == replace(theirs, engine=placement.engine_of(theirs))
            and can_link
            and has_draft
            # A runner without the vision encoder cannot be reused if one is needed, because it may lack the encoder's
            # files.
            and (key.seat_index > 0 or self.placement.vision >= placement.vision)
        )

    @property
    def neighbours(self) -> tuple[tuple[ChannelRole, int], ...]:
        """The role and peer seat index of each of this seat's channels. Outgoing channels come first."""
        own, channels = self.key.seat_index, seat_channels(self.placement)
        found: list[tuple[ChannelRole, int]] = [(each.role, each.target) for each in channels if each.source == own]
        return (*found, *((each.role, each.source) for each in channels if each.target == own))

    @property
    def report(self) -> SeatReport:
        """The seat as this node's card announces it."""
        return SeatReport(
            instance_id=self.key.instance_id,
            epoch=self.key.epoch,
            placement_id=self.placement.placement_id,
            seat_index=self.key.seat_index,
            state=self.state,
            # Round to two digits, so that progress changes the card at most 100 times. Each change is gossiped.
            progress=round(self.runner.progress, 2),
            promised_bytes=self.promised_bytes,
            resident_bytes=self.runner.resident_bytes,
            peak_engine_bytes=self.usage.peak_engine_bytes,
            peak_process_bytes=self.usage.peak_process_bytes,
            sessions=self.usage.sessions,
            micro_batches=self.usage.micro_batches,
            speculation=self.usage.speculation,
            step_seconds=round(self.usage.step_seconds, 4),
            error=self.error,
            error_code=self.error_code,
            pool_bytes=tuple(sorted(self.pool_bytes.items())) if self.promised_bytes else (),
            cached_tokens=self.usage.cached_tokens,
            seconds_left=self.runner.seconds_left,
        )


def failure_text(message: RunnerFailed) -> str:
    """Format a runner's failure message as the error text of its seat."""
    what = f"{message.what}{f'; expected {message.expected}' if message.expected else ''}"
    return f"{what}. {message.do}" if message.do else what


def is_of_another_epoch(message: RunnerMessage, key: SeatKey) -> bool:
    """Whether the message is a stale channel event from before the runner was rebound to seat `key`."""
    return isinstance(message, Linked | ChannelLost) and message.epoch != key.epoch
