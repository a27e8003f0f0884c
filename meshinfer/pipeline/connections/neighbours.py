"""A seat's channels to the other seats of its instance, for one epoch.

Steps and all-reduces can pass over a transport of the engine, such as MLX's ring. The TLS channels are then used to set
up that transport.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface.channels import EngineChannel, EngineHop
from meshinfer.pipeline.connections.all_reduce import RankExchange
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Broken, Mailbox
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.topology.placement import DIRECT
from meshinfer.topology.seat_channels import is_ring_pipeline, seat_channels
from meshinfer.wire.frames import Frame, FrameKind
from meshinfer.wire.messages import ChannelRole
from meshinfer.wire.runner_control import (
    LoadSeat,
    Rebind,
)


class Neighbours:
    """Tracks the channels that a seat needs to other seats, and which of them are open."""

    def __init__(self, load: LoadSeat, mailbox: Mailbox) -> None:
        self._load, self._mailbox = load, mailbox
        own = load.seat_index
        self._needed: set[tuple[ChannelRole, int, bool]] = {
            (each.role, each.target if own == each.source else each.source, own == each.source)
            for each in seat_channels(load.placement)
            if own in {each.source, each.target}
        }
        """The channels that this seat needs, each as (role, other seat, whether this side dials)."""
        self._opened: dict[tuple[ChannelRole, int, bool], Channel] = {}
        self._group = sorted(key for key in self._needed if key[0] == "sums")
        """The all-reduce channels in `_needed`: to the other tensor ranks, or to all stages if they use MLX's ring."""
        self._engine_channel: EngineChannel | None = None
        """The engine's own transport between seats, such as MLX's ring. None if only TLS channels are used."""
        self._engine_hop: EngineHop | None = None
        """Carries steps between stages over the engine's transport. None if steps use the TLS channels."""

    def __contains__(self, channel: Channel) -> bool:
        return channel in self._opened.values()

    @property
    def is_complete(self) -> bool:
        """Whether this seat has opened all its channels to other seats. It stays True if a channel breaks later."""
        return len(self._opened) == len(self._needed)

    def add(self, channel: Channel) -> bool:
        """Register an opened channel. Returns False if the seat does not need it or already has it."""
        key = channel.role, channel.seat, channel.dialled
        if key not in self._needed or key in self._opened:
            return False
        self._opened[key] = channel
        return True

    def connect_group(
        self, stage: PipelineStage, progress: RunnerCounters, exchange: Callable[..., RankExchange]
    ) -> None:
        """Set up all-reduce and the engine's transport, if the placement has them. All channels must be open."""
        if not self._group:
            return
        others = [self._opened[key] for key in self._group]
        all_reduce = exchange(self._load.epoch, others, progress, self._check)
        stage.set_exchange(all_reduce.exchange)
        if (kind := self._load.placement.channel) != DIRECT:
            rank = sum(other.seat < self._load.seat_index for other in others)
            self._engine_channel = stage.open_channel(kind, rank, others, all_reduce, progress, self._check)
            if is_ring_pipeline(self._load.placement):
                self._engine_hop = self._engine_channel.pipeline_hop(stage.max_payload_bytes)

    def step(self) -> AbstractContextManager[None]:
        """A context for computing a step. It raises PipelineBroken if a rank on the engine's transport is lost."""
        return self._engine_channel.step() if self._engine_channel and not self._engine_hop else nullcontext()

    def send_step(self, seats: Sequence[int], frame: Frame) -> None:
        for seat in seats:
            channel = self._opened["activations", seat, True]
            if self._engine_hop:
                self._engine_hop.send(channel, frame)
            else:
                channel.send(frame)

    def send_answer(self, frame: Frame) -> None:
        self._opened["samples", 0, True].send(frame)

    def receive_step(self, frame: Frame) -> Frame:
        """Return the step in `frame`. If the frame only announces a step, receive that step over MLX's ring."""
        if frame.kind != FrameKind.RING:
            return frame
        if self._engine_hop is None:
            raise ProtocolError("a step over MLX's ring", expected="steps over this channel")
        return self._engine_hop.receive(frame)

    def end_of_epoch(self) -> Broken | Rebind | None:
        """The first queued report of a broken channel to a seat, or of a new epoch. Either aborts the current step."""
        for mail in self._mailbox.news():
            if isinstance(mail, Rebind):
                return mail
            if mail.role != "origin" and (mail.channel is None or mail.channel in self):
                return mail
        return None

    def _check(self) -> None:
        """Abort the current step if the epoch has ended. Called while waiting for a late rank.

        Raises:
            PipelineBroken: a channel has broken, or a new epoch has begun.
        """
        match self.end_of_epoch():
            case Rebind(epoch=epoch):
                raise PipelineBroken("sums", self._group[0][1], f"the instance goes on as epoch {epoch}")
            case Broken(role, seat, reason, _, unanswered):
                raise PipelineBroken(role, seat, reason, unanswered=unanswered)
            case None:
                pass

    def close_channels(self, why: str) -> None:
        for channel in self._opened.values():
            channel.end(why)

    def close_engine_channel(self, why: str) -> None:
        if self._engine_channel:
            self._engine_channel.close(why)
