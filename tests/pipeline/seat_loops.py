"""Real seat loops in one process, for any engine."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, cast

from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Arrived, Mail, Mailbox, Opened
from meshinfer.pipeline.seat_loop import SeatLoop
from meshinfer.wire.frames import Frame, FrameKind
from meshinfer.wire.records import ORIGIN_RECORDS, RUNNER_RECORDS, OpenSession, OriginRecord, RunnerRecord
from meshinfer.wire.runner_control import LoadSeat, Rebind
from tests.pipeline.resume_kit import Origin


class _Channel:
    def __init__(self, role: str, seat: int, deliver: Callable[[Frame], Any] | None = None) -> None:
        self.role, self.seat, self.peer, self.is_open = role, seat, role, True
        self.dialled = deliver is not None and role != "origin"
        self._deliver = deliver

    def start(self, *_given: Any) -> None: ...

    def lend(self, *, wanted: bool) -> bool:
        return False

    def end(self, _reason: str) -> None: ...

    def finish(self, _reason: str) -> None: ...

    def send(self, *frames: Frame) -> bool:
        assert self._deliver is not None
        for frame in frames:
            self._deliver(frame)
        return True


class _LateMailbox(Mailbox):
    """Hands out the reply to a step only to a seat that waits for it."""

    def take(self, timeout_seconds: float, *, seats_only: bool = False) -> Mail | None:
        is_hidden = not timeout_seconds and self._seats and isinstance(self._seats[0], Arrived)
        return None if is_hidden else super().take(timeout_seconds, seats_only=seats_only)


class SeatLoops:
    """The seats of an instance, and an origin. Sending a step runs the next stage. A subclass loads the stages."""

    waits = False
    """Whether the first seat is idle before each reply."""

    def __init__(self, load: LoadSeat, grammars: Any = None) -> None:
        self._load, self._grammars = load, grammars
        self.steppers = [self._stepper(seat) for seat in range(len(load.placement.seats))]
        self.origin = Origin([])
        self.records: list[RunnerRecord] = []
        self._clock = itertools.count(1000, 0.001)
        self._link()

    def open(self, *records: OpenSession) -> None:
        for record in records:
            self.origin.records[record.session_id], self.origin.emitted[record.session_id] = record, []
            self.origin.scores[record.session_id] = []
            self.send(replace(record, epoch=self._load.epoch))

    def send(self, record: OriginRecord) -> None:
        frame = Frame(FrameKind.RECORD, 0, 0, ORIGIN_RECORDS.encode(record))
        self._mailboxes[0].put(Arrived(self._origins[0], frame))

    def tokens(self, record: OpenSession) -> list[int]:
        return self.origin.emitted[record.session_id]

    @property
    def has_step_in_flight(self) -> bool:
        return self._loops[0]._steps.submitted is not None

    def work(self, until: Callable[[], bool] = lambda: False) -> None:
        """Run until the condition holds, or nothing is left to do."""
        with self._at(0):
            while not until():
                self._loops[0]._work()
                if not cast("Any", self._loops[0].scheduler).has_work:
                    return

    def run(self, *records: OpenSession) -> list[list[int]]:
        self.open(*records)
        self.work()
        return [self.tokens(record) for record in records]

    def next_epoch(self, lost: int | None = None, **changes: Any) -> None:
        """Reopen all unfinished sessions, after replacing the seat `lost` and these fields of the placement."""
        self._load = replace(self._load, epoch=self._load.epoch + 1, placement=replace(self._load.placement, **changes))
        for seat, loop in enumerate(self._loops):
            self._mailboxes[seat].put(Rebind(self._load.epoch, self._load.placement, seat))
            with self._at(seat):
                loop._serve()
        if lost is not None:
            self.steppers[lost] = self._stepper(lost)
        self._link()
        for record in self.origin.unfinished(self._load.epoch):
            self.send(record)

    def _at(self, seat: int) -> AbstractContextManager[None]:
        """A context for all that a seat does."""
        return nullcontext()

    def _stepper(self, seat: int) -> Any:
        raise NotImplementedError

    def _hear(self, frame: Frame) -> None:
        self.records.append(record := RUNNER_RECORDS.decode(frame.control, 1 << 20))
        self.origin.hear("origin", record)

    def _link(self) -> None:
        last = len(self.steppers) - 1
        self._mailboxes = [_LateMailbox() if self.waits else Mailbox() for _ in self.steppers]
        self._origins: list[Any] = [_Channel("origin", -1, self._hear) for _ in self.steppers]
        self._loops: list[SeatLoop] = []
        channels = [[origin] for origin in self._origins]
        for source in range(last + 1 if last else 0):
            target, role = (source + 1, "activations") if source < last else (0, "samples")
            incoming = cast("Channel", _Channel(role, source))
            channels[target].append(incoming)
            channels[source].append(_Channel(role, target, self._delivery(target, incoming)))
        for seat, stepper in enumerate(self.steppers):
            with self._at(seat):
                load, mailbox = replace(self._load, seat_index=seat), self._mailboxes[seat]
                counters = RunnerCounters(clock=self._clock.__next__)  # the same order of steps in every run
                self._loops.append(SeatLoop(load, stepper, mailbox, counters, lambda _: None, self._grammars))
        for seat in reversed(range(last + 1)):
            with self._at(seat):
                for channel in channels[seat]:
                    self._loops[seat]._handle(Opened(channel))
                if not last:
                    self._loops[seat]._linked()

    def _delivery(self, seat: int, channel: Channel) -> Callable[[Frame], None]:
        def deliver(frame: Frame) -> None:
            if seat == 0:
                self._mailboxes[0].put(Arrived(channel, frame))
            else:
                with self._at(seat):
                    self._loops[seat]._handle(Arrived(channel, frame))
                    self._loops[seat]._steps.collect()

        return deliver
