"""The simulated mailbox, channels, all-reduce and stage that run `pipeline.seat_loop.SeatLoop` in virtual time.

Frames pass between seats as objects, in order, each after the network's latency. A cut link or a stopped node delays
both frames and the closing of a channel. Back-pressure is not modelled.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Self, cast

import trio

from meshinfer.base.ids import NodeId
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.channels import FrameSender
from meshinfer.extras.simulator.clocks import shared_time, sleep_until_shared
from meshinfer.extras.simulator.exact_engine import ExactStage
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.extras.simulator.virtual_thread import VirtualThread
from meshinfer.pipeline.connections.all_reduce import PATIENCE_SECONDS, WAIT_SECONDS
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Mail, Mailbox
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.topology.placement import ChannelKind
from meshinfer.wire.frames import Frame, FrameKind
from meshinfer.wire.messages import ChannelRole
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl


class VirtualMailbox(Mailbox):
    """The mailbox of a simulated engine thread."""

    def __init__(self, thread: VirtualThread) -> None:
        super().__init__(is_bounded=False)
        self._thread = thread

    def put(self, mail: Mail) -> None:
        super().put(mail)
        self._thread.wake()

    def take(self, timeout_seconds: float, *, seats_only: bool = False) -> Mail | None:
        mail = super().take(0, seats_only=seats_only)
        if mail is None and timeout_seconds:
            self._thread.wait(timeout_seconds)
            return super().take(0, seats_only=seats_only)
        return mail


class VirtualChannel(Channel):
    """A runner's end of a channel. `transmit` sends a frame to the other end, or None to close the channel."""

    def __init__(
        self, role: ChannelRole, seat: int, peer: str, transmit: Callable[[Frame | None], None], *, dialled: bool
    ) -> None:
        super().__init__(role, seat, peer, cast("Any", None), dialled=dialled)  # a virtual channel has no socket
        self.unread: deque[Frame | None] = deque()
        """The frames that arrived before `start`.

        All-reduce channels are never started, so all their frames stay here until read.
        """
        self.on_unread: Callable[[], None] = lambda: None
        self._transmit = transmit
        self._deliver: Callable[[Frame], None] | None = None

    def start(
        self,
        max_payload_bytes: int,
        deliver: Callable[[Frame], None],
        on_end: Callable[[str], None],
        on_arrival: Any = None,
    ) -> None:
        del max_payload_bytes, on_arrival
        self._deliver, self._on_end = deliver, on_end
        while self.unread:
            self.arrive(self.unread.popleft())

    def arrive(self, frame: Frame | None) -> None:
        """Handle a frame from the other end; None means that it has closed the channel."""
        if self._deliver is None:
            self.unread.append(frame)
            self.on_unread()
        elif frame is None:
            self.end("the peer closed the channel")
        elif self.is_open:
            self._deliver(frame)

    def send(self, *frames: Frame) -> bool:
        for frame in frames if self.is_open else ():
            self._transmit(frame)
        return self.is_open

    def finish(self, reason: str) -> None:
        self.end(reason)  # a virtual channel has no send queue to flush

    def end(self, reason: str) -> None:
        if self.is_open:
            self._end_reason = reason
            self._transmit(None)
            self._on_end(reason)


class VirtualWire:
    """One direction of a channel between two runners."""

    def __init__(self, network: SimNetwork, source: NodeId, target: NodeId, relay: NodeId | None = None) -> None:
        self._network, self._source, self._target, self._relay = network, source, target, relay
        network.ends_with(relay, lambda: self.transmit(None))
        self._send, self._sent = trio.open_memory_channel[tuple[float, Frame | None]](math.inf)

    def transmit(self, frame: Frame | None) -> None:
        self._send.send_nowait((shared_time(), frame))

    async def carry(self, target: VirtualChannel) -> None:
        """Deliver frames until the channel is closed."""
        async for sent_at, frame in self._sent:
            await sleep_until_shared(sent_at + self._network.delay_seconds(self._relay))
            await self._network.clear(self._source, self._target, channel=True, relay=self._relay)
            if self._network.transmit:
                await self._network.transmit(self._source, self._target, frame)
            target.arrive(frame)
            if frame is None:
                return


class VirtualExchange:
    """`pipeline.connections.all_reduce.RankExchange` over virtual channels."""

    def __init__(
        self,
        thread: VirtualThread,
        epoch: int,
        others: Sequence[VirtualChannel],
        progress: RunnerCounters,
        check: Callable[[], None],
    ) -> None:
        self._thread, self._epoch, self._others, self._progress, self._check = thread, epoch, others, progress, check
        for other in others:
            other.on_unread = thread.wake

    def exchange(self, data: memoryview) -> list[memoryview]:
        for other in self._others:
            other.send(Frame(FrameKind.STEP, self._epoch, 0, bytes(data)))
        return [memoryview(self._receive(other).control) for other in self._others]

    def _receive(self, other: VirtualChannel) -> Frame:
        began, is_late = shared_time(), False
        while not other.unread:
            if shared_time() - began >= WAIT_SECONDS:
                is_late = True
                self._progress.wait()
                self._check()
            if shared_time() - began >= PATIENCE_SECONDS:
                raise PipelineBroken("sums", other.seat, "its part of an all-reduce did not come")
            self._thread.wait(WAIT_SECONDS)
        if is_late:
            self._progress.go_on()
        if (frame := other.unread.popleft()) is None:
            raise PipelineBroken("sums", other.seat, "the peer closed the channel")
        return frame


class TimedStage(ExactStage):
    """A stage that calls `compute` for each forward pass, with its `StepControl` and its number of prompt tokens."""

    def __init__(
        self, load: LoadSeat, compute: Callable[[StepControl, int], None], *, is_recurrent: bool = False
    ) -> None:
        super().__init__(load, is_recurrent=is_recurrent)
        self._spend = compute
        self._was_in_ring = False

    def warm_up(self, tokens: int) -> None:
        self._spend(StepControl(), tokens)

    def forward(self, control: StepControl, tokens: Array, carried: Sequence[Array]) -> Any:
        if not self._ahead:
            self._spend(control, 0 if control.samples else tokens.size)
        return super().forward(control, tokens, carried)

    def open_channel(self, kind: ChannelKind, rank: int, others: Sequence[Channel], *_: Any, **_named: Any) -> _Ring:
        """Open a simulated MLX ring. As with MLX, a process can join only one ring in its lifetime."""
        del kind, rank
        if self._was_in_ring:
            raise PipelineBroken("sums", others[0].seat, "a process was in a ring of MLX before")
        self._was_in_ring = True
        return _Ring()


class _Ring:
    """A stand-in for an MLX ring, which sends all frames over the seats' ordinary channels.

    It implements both `EngineChannel` and `EngineHop`.
    """

    def step(self) -> AbstractContextManager[None]:
        return nullcontext()

    def pipeline_hop(self, max_payload_bytes: int) -> Self:
        del max_payload_bytes
        return self

    def send(self, channel: FrameSender, frame: Frame) -> None:
        channel.send(frame)

    def receive(self, notice: Frame) -> Frame:
        return notice

    def close(self, why: str) -> None: ...
