"""The record of one seat of this node: its promised memory, its state, and what its runner has reported.

Only the ledger (`serving.seats.ledger`) changes it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.serving.seats.runner_progress import LOADING_FACTOR, RunnerProgress, offload_seconds
from meshinfer.topology.card import SeatReport, SeatState
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.topology.seat_channels import seat_channels
from meshinfer.wire.messages import ChannelRole

STANDBY = -1
"""The epoch in the key of a standby. It is below all others, so the commit of any epoch can take the runner over."""


@dataclass(frozen=True, slots=True)
class SeatKey:
    """Identifies a seat of this node: instance, epoch and position in the placement."""

    instance_id: InstanceId
    epoch: int
    seat_index: int

    def __str__(self) -> str:
        epoch = "(standby)" if self.epoch == STANDBY else f"epoch {self.epoch}"
        return f"{self.seat_index} of instance {self.instance_id} {epoch}"


@dataclass(slots=True)
class HeldSeat:
    """A seat of this node. The states are those of `serving.seats.ledger`."""

    key: SeatKey
    placement: Placement
    begun_epoch: int
    """The epoch at which the attempt to place its instance began; retries of that attempt use higher ones."""
    promised_bytes: int
    """0 once the seat is cut or failed, and while it is superseded."""
    state: SeatState
    lapses_at: float
    """leased: when the promise ends. Loaded ahead: when the wait for its epoch ends. cut: when its layers are freed.
    failed: when the record is deleted. Unused in other states."""
    last_progress_at: float
    progress: float = 0.0
    done_bytes: int = 0
    """Bytes fetched from a peer, then bytes loaded. A load whose count does not grow has stalled."""
    resident_bytes: int = 0
    peak_engine_bytes: int = 0
    peak_process_bytes: int = 0
    sessions: int = 0
    micro_batches: int = 0
    step_seconds: float = 0.0
    planner: NodeId | None = None
    """The node that is placing the instance. None once all seats are committed, or if this node does not know the
    planner and so would not notice its death."""
    error: str = ""
    error_code: str = ""
    warm_bytes: int = 0
    """Memory that the runner of a cut or superseded seat or of a standby uses, or will use once it has loaded. It is not
    promised: another seat may take it."""
    is_superseded: bool = False
    """The seat is ready but superseded: another placement of its instance has won, and it only finishes its
    sessions."""
    others_load: bool = False
    """Another seat of the instance has not loaded its layers yet."""
    alone_since: float | None = None
    """When another seat of the instance went missing from the view; None while all are there."""
    is_connected: bool = False
    """All its channels to other seats are open."""
    listens: bool = False
    """The runner process is up and loading."""
    loaded: bool = False
    watch: RunnerProgress = field(default_factory=RunnerProgress)
    used_at: float = 0.0
    """When it last had a session; before the first one, when it became ready."""
    is_used: bool = False
    """It has had a session."""
    pool_bytes: Mapping[str, int] = field(default_factory=dict[str, int])
    """What it needs in the node's further pools (`topology.devices`). That is promised or warm whenever the main pool's part is."""
    cached_tokens: int = 0
    misses_node: bool = False
    """It is cut and a node of its placement is gone, which has postponed `lapses_at`."""

    @classmethod
    def standby(cls, key: SeatKey, placement: Placement, needs: Mapping[str, int], now: float) -> HeldSeat:
        """Once loaded, it stays `linking`. Any deletion of its instance ends it."""
        further = {pool: size for pool, size in needs.items() if size and pool != MAIN_POOL}
        return cls(key, placement, 0, 0, "loading", 0.0, now, warm_bytes=needs[MAIN_POOL], pool_bytes=further)

    @property
    def is_standby(self) -> bool:
        return self.key.epoch == STANDBY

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
        """The pools in which it needs memory. Every runner needs some in the main pool."""
        return (MAIN_POOL, *self.pool_bytes)

    @property
    def extra_seconds(self) -> float:
        """How much longer than usual one of its steps may take, because of where its layers are."""
        return offload_seconds(self.placement.seats[self.key.seat_index].offload)

    @property
    def runs(self) -> bool:
        """The seat has a runner, or one is being started."""
        return self.state in {"loading", "linking", "ready", "cut"}

    @property
    def makes_progress(self) -> bool:
        """Whether the seat fails if nothing happens.

        A loaded seat only waits while others are loading: those have deadlines of their own.
        """
        loads = self.runs and not self.loaded
        return loads or (self.state == "linking" and not self.others_load and not self.is_standby)

    @property
    def is_warm(self) -> bool:
        """All its layers are in memory."""
        return self.loaded and self.runs

    @property
    def is_loading(self) -> bool:
        """The runner process is up and has not loaded all layers yet."""
        return self.runs and self.listens and not self.loaded

    @property
    def silence_factor(self) -> float:
        """Factor on the time for which the runner may be silent: a runner that loads gets more."""
        return LOADING_FACTOR if self.is_loading else 1.0

    def holds_what(self, key: SeatKey, placement: Placement) -> bool:
        """Whether the runner could serve that seat without loading anything again. The pool may have another size."""
        ours, theirs = self.placement.seats[self.key.seat_index], placement.seats[key.seat_index]
        reserved = (self.placement.context_tokens, self.placement.concurrency)
        # A runner that has been in a group of MLX cannot join another.
        can_link = placement.channel == DIRECT or reserved == (placement.context_tokens, placement.concurrency)
        has_draft = key.seat_index > 0 or placement.draft in {"", self.placement.draft}
        if placement.mtp and theirs == placement.leads[-1]:
            has_draft = self.placement.mtp and placement.draft == self.placement.draft
        return (
            (self.is_warm or self.is_loading)
            and self.key.instance_id == key.instance_id
            and self.placement.model_digest == placement.model_digest
            and replace(ours, engine=self.placement.engine_of(ours))
            == replace(theirs, engine=placement.engine_of(theirs))
            and can_link
            and has_draft
            and (key.seat_index > 0 or self.placement.vision == placement.vision)
        )

    @property
    def neighbours(self) -> tuple[tuple[ChannelRole, int], ...]:
        """The channels of this seat, each with the seat at its other end. Those that it dials come first."""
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
            # Each change of the card is gossiped. Two digits limit those by progress to 100.
            progress=round(self.progress, 2),
            promised_bytes=self.promised_bytes,
            resident_bytes=self.resident_bytes,
            peak_engine_bytes=self.peak_engine_bytes,
            peak_process_bytes=self.peak_process_bytes,
            sessions=self.sessions,
            micro_batches=self.micro_batches,
            step_seconds=round(self.step_seconds, 4),
            error=self.error,
            error_code=self.error_code,
            pool_bytes=tuple(sorted(self.pool_bytes.items())) if self.promised_bytes else (),
            cached_tokens=self.cached_tokens,
        )
