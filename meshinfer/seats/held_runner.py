"""A runner process that has been given a seat."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from pathlib import Path

import trio

from meshinfer.base.ids import NodeId
from meshinfer.node.runner import Runner
from meshinfer.planning.model_card import ModelCard
from meshinfer.seats.failed_loads import LoadAttempt
from meshinfer.seats.held_seat import SeatKey
from meshinfer.topology.compile_times import GPU_FIRST_USE_SECONDS
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.runner_control import Heartbeat

GONE_SECONDS = 5.0
"""How long an origin must be dead or unreachable before this node's runners end its sessions.

Declaring a node dead takes 2 to 3 s, and a live node refutes that within 5 s. Raising this wastes computation on
responses that no one reads.
"""


@dataclass(frozen=True, slots=True)
class _Origin:
    certificate_der: bytes
    """The TLS certificate with which the origin dials the runner."""
    seen_at: float


@dataclass(slots=True)
class VanishedOrigins:
    """Detects origins that have vanished silently, so that the runner can free their sessions. Pure.

    An origin that dies resets its channels, and the first stage frees its sessions at once. A machine that sleeps or
    loses its network sends no reset: the kernels at both ends keep unsent data for a quarter of an hour, and the kernel
    of a stopped process even acknowledges everything. Only the mesh knows that such a node is gone. The agent then
    notifies the runner, which ends the channel as if the peer had closed it. Nothing is lost: the origin has the
    tokens, and reopens its sessions when it is back.
    """

    _known: dict[NodeId, _Origin] = field(default_factory=dict[NodeId, _Origin])
    """The origins that asked for a channel to the runner and still count as alive, even after their last session."""

    def asked(self, node: NodeId, certificate_der: bytes, now: float) -> None:
        """Record that the origin `node` has asked for a channel, which proves it alive even if gossip disagrees."""
        self._known[node] = _Origin(certificate_der, now)

    def vanished(self, reached: AbstractSet[NodeId], now: float) -> list[bytes]:
        """Certificates of the origins that have vanished, each reported once. Call it regularly."""
        for node, origin in list(self._known.items()):
            if node in reached:
                self._known[node] = _Origin(origin.certificate_der, now)
        gone = [node for node, origin in self._known.items() if now >= origin.seen_at + GONE_SECONDS]
        return [self._known.pop(node).certificate_der for node in gone]


@dataclass(eq=False, slots=True)
class HeldRunner:
    """The agent's record of a seat's runner process. The next epoch's seat may take the same process over."""

    key: SeatKey
    placement: Placement
    runner: Runner
    connecting: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the task that opens this seat's outgoing channels."""
    card: ModelCard | None = None
    """The sizes and costs of the layers of the seat's model, from which the runner's memory is predicted."""
    heartbeat: Heartbeat | None = None
    loads: bool = True
    """Whether the runner is still loading its layers."""
    origins: VanishedOrigins = field(default_factory=VanishedOrigins)
    """The origins that have channels to this runner."""
    weight_bytes: int = 0
    """Memory of the runner's arrays just after it loaded its layers; 0 until then."""
    block_format: str = ""
    """The format of the runner's KV cache blocks, known once it has loaded its layers. Empty if it stores no blocks."""
    gives_way: bool = False
    """Whether this embedding runner currently yields to chat requests, as set by the last `GiveWay` message."""
    patience_seconds: float = 0.0
    """The value of the last `BePatient` message."""
    slept_seconds: float = 0.0
    """The machine's total time in suspend when the runner started."""
    is_settled: bool = False
    """Whether the runner's fault was already reported, or it is being stopped.

    A crash is then not blamed on its device.
    """
    attempt: LoadAttempt | None = None
    """The load attempt to record if the runner fails. None once its seat has been ready."""
    path: Path | None = None
    """The directory from which the runner loads its layers."""
    has_loaded: trio.Event = field(default_factory=trio.Event)
    is_rebound: trio.Event = field(default_factory=trio.Event)

    @property
    def seat(self) -> Seat:
        return self.placement.seats[self.key.seat_index]

    @property
    def devices(self) -> tuple[str, ...]:
        """The runner's engine name, followed by the ids of the llama.cpp GPUs that it uses."""
        return self.placement.engine_of(self.seat), *(gpu.device_id for gpu in self.seat.offload.gpus)

    def hangs(self, seconds: float) -> bool:
        """Whether the runner has been in one step for at least `seconds`, not counting waits for a disk.

        The first step with a new batch shape may compile kernels, so it gets at least `GPU_FIRST_USE_SECONDS`.
        """
        beat = self.heartbeat
        if beat is None or beat.restoring_bytes or self.seat.offload.disk_expert_layers:
            return False
        return beat.busy_seconds >= max(seconds, GPU_FIRST_USE_SECONDS * beat.is_new_shape) + beat.paging_seconds
