"""`pipeline.seat_loop`: errors end a session, a channel or an epoch, but not the process."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import mlx.core as mx
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.loading import loader
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Arrived, Mailbox, Opened
from meshinfer.pipeline.seat_loop import SeatLoop
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.placement import Seat
from meshinfer.transport.certificates import fingerprint
from meshinfer.wire.frames import Frame, FrameKind
from meshinfer.wire.messages import ChannelRole
from meshinfer.wire.records import (
    ORIGIN_RECORDS,
    RUNNER_RECORDS,
    OpenSession,
    RunnerRecord,
    Sampling,
    SessionFailed,
    Token,
)
from meshinfer.wire.runner_control import ChannelLost, Heartbeat, OriginGone, Rebind, RunnerMessage
from meshinfer.wire.steps import CacheOperation, StepControl
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.resume_kit import FragilePipeline, sharp_model, wanted


class OriginChannel:
    """A channel to an origin that records what is sent."""

    role, seat, dialled, is_open = "origin", -1, False, True

    def __init__(self, peer: str = "origin") -> None:
        self.peer = peer
        self.records: list[RunnerRecord] = []
        self.ends: list[str] = []

    def start(self, *_given: Any) -> None: ...

    def end(self, reason: str) -> None:
        self.ends.append(reason)

    def finish(self, _reason: str) -> None: ...

    def send(self, *frames: Frame) -> bool:
        self.records += [RUNNER_RECORDS.decode(frame.control, 1 << 20) for frame in frames]
        return True


def one_seat() -> tuple[FragilePipeline, MlxStage]:
    """A tiny model on a single seat."""
    pipeline = FragilePipeline("llama")
    layers = pipeline.structure.layer_count
    placement = replace(pipeline.load.placement, seats=(Seat(pipeline.load.placement.seats[0].node_id, 0, layers),))
    pipeline.load = replace(pipeline.load, placement=placement)
    stage = Stage(sharp_model("llama"), 0, layers, pipeline.structure)
    stepper = MlxStage(loader.LoadedSeat(stage, "llama", VOCABULARY, 0), max_rows=4, max_tokens=64, context_tokens=256)
    return pipeline, stepper


def test_failed_step_ends_the_epoch_but_not_the_process(monkeypatch: pytest.MonkeyPatch):
    pipeline, stepper = one_seat()
    load, mailbox, said = pipeline.load, Mailbox(), list[RunnerMessage]()
    real = stepper.step

    def wrong(control: StepControl, *given: Any) -> Any:
        if control.samples:
            raise ProtocolError("session 1 replays 8 tokens", expected="as many as were kept")
        return real(control, *given)

    def open_session(record: OpenSession) -> OriginChannel:
        origin = OriginChannel()
        channel = cast("Channel", origin)
        mailbox.put(Opened(channel))
        mailbox.put(Arrived(channel, Frame(FrameKind.RECORD, 0, 0, ORIGIN_RECORDS.encode(record))))
        return origin

    def work_until(loop: SeatLoop, origin: OriginChannel, kind: type[Any]) -> Any:
        for _ in range(100):
            loop._work()
            if found := [record for record in origin.records if isinstance(record, kind)]:
                return found[-1]
        raise AssertionError(origin.records)

    record = wanted(1, [5, 6, 7], 3, Sampling(seed=0, temperature=0))
    loop = SeatLoop(load, stepper, mailbox, RunnerCounters(), said.append)
    monkeypatch.setattr(stepper, "step", wrong)
    failure = work_until(loop, open_session(record), SessionFailed)
    assert (failure.code, "as many as were kept" in failure.what) == ("peer_lost", True)
    assert [(m.role, m.seat) for m in said if isinstance(m, ChannelLost)] == [("activations", 0)]
    assert (stepper.caches.count, stepper.sessions.kept, stepper.sessions.size_bytes) == (0, 0, 0)

    # The agent reuses the loaded layers in the next epoch.
    monkeypatch.setattr(stepper, "step", real)
    rebind = Rebind(2, load.placement, 0)
    mailbox.put(rebind)
    assert loop.run() == rebind
    again = SeatLoop(replace(load, epoch=2), stepper, mailbox, RunnerCounters(), said.append)
    origin = open_session(replace(record, epoch=2, resumed=True))
    while not cast("Token", work_until(again, origin, Token)).finish:
        pass
    assert [r.index for r in origin.records if isinstance(r, Token)] == [0, 1, 2]


def test_returned_origin_keeps_its_new_channel():
    """The agent reported the origin as gone, but a new channel opened before the runner read that report."""
    pipeline, stepper = one_seat()
    mailbox = Mailbox()
    loop = SeatLoop(pipeline.load, stepper, mailbox, RunnerCounters(), list[RunnerMessage]().append)
    before, after = (OriginChannel(fingerprint(b"of the origin")) for _ in range(2))
    mailbox.put(Opened(cast("Channel", before)))
    loop._work()
    mailbox.put(OriginGone(b"of the origin"))
    mailbox.put(Opened(cast("Channel", after)))
    loop._work()
    assert before.ends
    assert not after.ends


def test_memory_is_reported_during_the_warm_up(monkeypatch: pytest.MonkeyPatch):
    pipeline, stepper = one_seat()
    mailbox, progress, beats = Mailbox(), RunnerCounters(), list[Heartbeat]()
    real = stepper.warm_up

    def warm_up(tokens: int) -> None:
        beats.append(progress.heartbeat())
        real(tokens)

    monkeypatch.setattr(stepper, "warm_up", warm_up)
    mailbox.put(Rebind(2, pipeline.load.placement, 0))
    SeatLoop(pipeline.load, stepper, mailbox, progress, list[RunnerMessage]().append).run()
    assert [beat.active_bytes > 0 for beat in beats] == [True]


class StageChannel(OriginChannel):
    """A channel to another seat that records the frames."""

    def __init__(self, role: ChannelRole, seat: int, *, dialled: bool) -> None:
        super().__init__()
        self.role, self.seat, self.dialled = role, seat, dialled  # type: ignore[assignment]
        self.frames: list[Frame] = []

    def send(self, frame: Frame) -> bool:
        self.frames.append(frame)
        return True


@pytest.mark.parametrize(("encoding", "types"), [("exact", ["float32"]), ("int8", ["int8", "bfloat16"])])
def test_activations_are_sent_as_the_placement_says(encoding: ActivationEncoding, types: list[str]):
    pipeline, mailbox = FragilePipeline("llama"), Mailbox()
    load = replace(pipeline.load, placement=replace(pipeline.load.placement, activations=encoding))
    loop = SeatLoop(load, pipeline.stages[0], mailbox, RunnerCounters(), list[RunnerMessage]().append)
    following = StageChannel("activations", 1, dialled=True)
    for channel in (following, StageChannel("samples", 2, dialled=False)):
        mailbox.put(Opened(cast("Channel", channel)))
    loop._work()
    operations = (CacheOperation("new", 1), CacheOperation("merge", 2, (1,)))
    control = StepControl(operations, 2, ((1, 0, 3),))
    loop._run_step(1, control, mx.array([[5, 6, 7]]))
    sent = following.frames[-1]
    assert [tensor.spec.dtype for tensor in sent.tensors] == ["int32", *types]
    tokens, carried = pipeline.stages[1].accept(control, sent.tensors)
    pipeline.stages[1].run(control, tokens, carried)
