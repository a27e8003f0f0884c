"""The main loop of a runner's one engine thread, which serves one seat of an instance.

    origins ──records──► first stage ──steps──► stage ──steps──► … ──steps──► last stage ──records──► origins
                              ▲                                                   │
                              └──────────────────────answers──────────────────────┘

Every seat runs its layers (`pipeline.seat_steps`). The first one also carries out the scheduler's actions
(`pipeline.scheduling.turns`), and the last one samples (`pipeline.last_stage`). With a single seat one process does all
of it, and steps and their replies ("answers") are function calls. Everything from other threads arrives through the
mailbox.

If a stage is a tensor group, its first rank is the seat in this picture. The other ranks get the same steps. In the
middle of a step, the ranks run all-reduces (`pipeline.connections.all_reduce`); at its end, only the first rank sends
the result on.

If a channel between seats breaks, the instance ends: every session and the agent are notified, the other seats'
channels are closed so that the whole pipeline notices, and caches are freed except those of sessions that may be opened
again (`pipeline.caching.prefix_cache`). The process stays: its agent either stops it or lets the loaded layers serve a
seat of the next epoch.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from meshinfer.base.errors import ProtocolError, Refused
from meshinfer.base.threads import pause
from meshinfer.engine.interface.arrays import Array
from meshinfer.pipeline.connections.all_reduce import RankExchange
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Arrived, Broken, Mail, Mailbox, Opened
from meshinfer.pipeline.connections.neighbours import Neighbours
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.grammars import GrammarPrepared, Grammars
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.nan_watch import NanWatch
from meshinfer.pipeline.scheduling.scheduler import Scheduler, max_step_tokens
from meshinfer.pipeline.scheduling.turns import reply_with_layout, run_ahead, take_turn
from meshinfer.pipeline.seat_steps import SeatStep, SeatSteps
from meshinfer.pipeline.shared_prefill import PrefillWorker
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.vision.image_encoding import ImageEncoding
from meshinfer.transport.arrivals import Arrival
from meshinfer.transport.certificates import fingerprint
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import MAX_CONTROL_BYTES, Frame, FrameKind
from meshinfer.wire.prefill import PrefillChunk
from meshinfer.wire.records import (
    MAX_RECORD_BYTES,
    ORIGIN_RECORDS,
    AskLayout,
    CancelSession,
    ImageFile,
    OpenPrefill,
    OpenSession,
    RunnerRecord,
    SessionFailed,
    UseGrammar,
)
from meshinfer.wire.runner_control import (
    BePatient,
    ChannelLost,
    ClearCache,
    GiveWay,
    Linked,
    LinkSample,
    LoadSeat,
    OriginGone,
    Rebind,
    RunnerMessage,
    StopRunner,
)
from meshinfer.wire.steps import StepAnswer, StepControl

log = logging.getLogger(__name__)

IDLE_SECONDS = 0.5
"""How long an idle runner waits for a message before it updates its heartbeat counters again."""
WRITER_POLL_SECONDS = 0.02
"""Polling interval of an idle runner while blocks of ended sessions are being written to disk."""
MAIL_PER_TURN = 64
"""Maximum number of messages handled between two steps, so that a flood of requests cannot delay running sessions."""
REFRESH_SECONDS = 0.2
"""Minimum interval between updates of the memory counters in heartbeats.

Counting the caches' bytes takes about 0.1 ms for 30 layers.
"""
REASON_FIRST_SECONDS = 0.1
"""Pause between reporting an unreachable seat to the agent and closing the other channels.

Neighbours notice a closed channel within a millisecond, but the report spreads more slowly, by gossip. Without the
pause, the planner could start a repair before it learns the cause, and choose the same nodes again.
"""
WARM_UP_TOKENS = 16
"""Number of tokens in the warm-up step.

Longer steps take less time per token, so the warm-up's time per token gives an upper bound for later steps. The warm-up
is brief: on one server core, ten layers of SmolLM2-135M take 0.11 s for 16 tokens, against 0.04 s for one.
"""


class SeatStopped(Exception):
    """Raised to exit `SeatLoop.run` between two steps when the agent stops this runner."""


class _Rebound(Exception):
    """Raised to leave the main loop when the agent assigns this runner to a new epoch (`Rebind`)."""

    def __init__(self, message: Rebind) -> None:
        self.message = message
        super().__init__()


class SeatLoop:
    """Serves one seat of an instance.

    Args:
        load: the seat and its instance.
        stage: the loaded layers.
        mailbox: delivers the messages from other threads.
        progress: the counters that heartbeats report, and the clock.
        tell: sends a message to the agent, without waiting.
        grammars: the grammars of the sessions sampled here. Without them, constrained decoding is refused.
        sleep: blocks this thread for some seconds.
        exchange: connects the ranks of a group.
        watch: checks the results for NaN.
    """

    def __init__(
        self,
        load: LoadSeat,
        stage: PipelineStage,
        mailbox: Mailbox,
        progress: RunnerCounters,
        tell: Callable[[RunnerMessage], None],
        grammars: Grammars | None = None,
        *,
        sleep: Callable[[float], None] = pause,
        exchange: Callable[..., RankExchange] = RankExchange,
        watch: NanWatch | None = None,
    ) -> None:
        self._now, self._sleep, self._exchange = progress.clock, sleep, exchange
        self._load = load
        self._stage = stage
        self._mailbox = mailbox
        self._progress = progress
        progress.weight_bytes = load.weight_bytes
        self._send_to_agent = tell
        stages, own = load.placement.stages, load.seat_index
        index, last = load.placement.stage_of(own), len(stages) - 1
        self._is_alone = len(load.placement.seats) == 1
        """Whether this seat is the whole instance, with no other stages or tensor ranks."""
        self._other_ranks = [other for other in stages[index] if other != own]
        stage.set_stage(index, last + 1)
        stage.set_limits(
            max_rows=load.placement.slots,
            max_tokens=max_step_tokens(load),
            context_tokens=load.placement.slot_tokens,
            snapshots=load.placement.snapshots,
            draft_tokens=load.placement.context_tokens,
        )
        self._last_stage = (
            LastStage(self._send_record, stage.vocab_size, load.placement.slots, stage.sampler, grammars)
            if own == stages[last][0]
            else None
        )
        self._prefills = PrefillWorker(load, stage, progress, watch)
        self._neighbours = Neighbours(load, mailbox)
        self._steps = SeatSteps(load, stage, self._neighbours, progress, self._last_stage, watch)
        self._patience_seconds = 0.0
        self._scheduler = self._steps.scheduler = self._new_scheduler() if own == 0 else None
        stage.set_exchange(None)  # drop the all-reduce exchange of an earlier epoch
        self._origin_channels: dict[str, Channel] = {}
        """Open channels to origins, by the fingerprint of their certificates."""
        self._step = 0
        """Number of the last step that arrived."""
        self._early: list[Frame] = []
        """Steps that arrived before this seat had opened all its channels. They run once the channels are open."""
        self._broken = ""
        """Why this instance cannot continue; empty while it can."""
        self._refreshed_at = 0.0

    def _new_scheduler(self) -> Scheduler:
        return Scheduler(self._load, self._stage, ImageEncoding(self._stage, self._progress.encoding), self._now)

    @property
    def scheduler(self) -> Scheduler | None:
        """The scheduler if this is the first seat, otherwise None."""
        return self._scheduler

    def run(self) -> Rebind:
        """Run the main loop until the agent assigns the loaded layers to a new epoch, and return that `Rebind`."""
        if self._neighbours.is_complete:
            self._linked()
        elif self._load.is_standby:
            self._warm_up()
        self._progress.be_idle()
        return self._serve()

    def _serve(self) -> Rebind:
        try:
            while True:
                self._work()
        except _Rebound as rebound:
            self._drop_sessions(f"the instance goes on as epoch {rebound.message.epoch}")
            self._neighbours.close_engine_channel("its epoch is over")
            # Move the sessions' KV caches to the prefix cache. Meanwhile, other threads send `SessionFailed` to the
            # origins.
            self._stage.keep_sessions()
            self._neighbours.close_channels("its epoch is over")
            for origin in self._origin_channels.values():
                # `finish` closes the channel only after its queued `SessionFailed` records have been sent.
                origin.finish("its epoch is over")
            return rebound.message

    def _work(self) -> None:
        scheduler = self._scheduler
        try:
            handled = 0
            busy = self._prefills.has_work or (scheduler is not None and scheduler.has_work)
            wait_seconds = 0 if busy else self._write_while_idle()
            while handled < MAIL_PER_TURN and (mail := self._next_mail(0 if handled else wait_seconds)):
                self._handle(mail)
                handled += 1
            if scheduler is None or self._prefills.has_work:
                self._steps.collect()
            if not self._prefills.work(scheduler) and scheduler is not None and scheduler.has_work:
                self._take_turn(scheduler)
        except PipelineBroken as error:
            self._break(error)
        except ProtocolError as error:
            # `_receive` handles invalid frames from peers, so a ProtocolError here comes from this seat's own step.
            self._break(PipelineBroken("activations", self._load.seat_index, f"its own step failed: {error}"))
            # Some session's state is inconsistent. Drop all, so that resumed sessions prefill from the start.
            self._stage.clear()
        self._refresh()

    def _take_turn(self, scheduler: Scheduler) -> None:
        collect = partial(self._steps.collect, partial(run_ahead, scheduler, self._stage) if self._is_alone else None)
        scheduler.patience_seconds = self._patience_seconds
        take_turn(scheduler, self._stage, self._run_step, collect, self._wait, self._now)

    def _write_while_idle(self) -> float:
        """Use idle time to write one pending KV cache block. Returns how long to wait for the next message."""
        writer = self._stage.writer
        if writer is None or not writer.has_ended or self._stage.sessions.positions():
            return IDLE_SECONDS
        if writer.catch_up(self._now()):
            return 0
        return WRITER_POLL_SECONDS if writer.is_writing else IDLE_SECONDS

    # --- incoming messages ----------------------------------------------------------------------

    def _wait(self, timeout_seconds: float) -> bool:
        """Wait up to `timeout_seconds` for one message, and handle it. Returns False if none arrived."""
        mail = self._next_mail(timeout_seconds)
        if mail is not None:
            self._handle(mail)
        return mail is not None

    def _next_mail(self, timeout_seconds: float) -> Mail | None:
        mail = self._mailbox.take(0)
        if mail is None and timeout_seconds:
            if not self._is_alone:
                self._stage.build_ahead()
            mail = self._mailbox.take(timeout_seconds)
        return mail

    def _handle(self, mail: Mail) -> None:
        if not isinstance(mail, Arrived):
            self._steps.collect()
        match mail:
            case Opened(channel):
                self._start(channel)
            case Broken("origin", _, reason, channel):
                if channel is not None:
                    self._origin_lost(channel, reason)
            case Broken(role, seat, reason, channel, unanswered):
                if channel is None or channel in self._neighbours:
                    raise PipelineBroken(role, seat, reason, unanswered=unanswered)
            case Arrived(channel, frame):
                if channel in self._neighbours or self._origin_channels.get(channel.peer) is channel:
                    self._receive(channel, frame)
            case OriginGone(certificate_der):
                if (origin := self._origin_channels.get(fingerprint(certificate_der))) is not None:
                    origin.end("its node has vanished")
            case ClearCache():
                self._prefills.close(Refused("its prefix cache was cleared"))
                self._stage.sessions.forget_all()
                if self._scheduler is not None:
                    self._scheduler.images.forget_all()
            case GrammarPrepared():
                if self._last_stage is not None:
                    self._last_stage.prepared(mail)
            case Rebind():
                raise _Rebound(mail)
            case StopRunner():
                self._prefills.close()
                raise SeatStopped
            case BePatient(seconds):
                self._patience_seconds = seconds
            case GiveWay():
                pass  # `GiveWay` throttles only embedding models, so a language model ignores it

    def _start(self, channel: Channel) -> None:
        def deliver(frame: Frame) -> None:
            self._mailbox.put(Arrived(channel, frame))

        def on_end(reason: str) -> None:
            self._mailbox.put(Broken(channel.role, channel.seat, reason, channel))

        def on_arrival(arrival: Arrival) -> None:
            self._send_to_agent(LinkSample(channel.seat, arrival.half_bytes, arrival.half_seconds))

        if channel.role == "origin":
            if (before := self._origin_channels.get(channel.peer)) is not None:
                before.end("the same origin has opened another")
            self._origin_channels[channel.peer] = channel
        elif self._broken or not self._neighbours.add(channel):
            channel.end(f"seat {self._load.seat_index} does not need this channel")
            return
        if channel.role == "sums":
            pass  # an all-reduce channel needs no threads: `RankExchange` uses its socket directly
        elif channel.role == "activations" and not channel.dialled:
            channel.start(self._stage.max_payload_bytes, deliver, on_end, on_arrival)
        else:
            channel.start(0, deliver, on_end)
        if channel.role != "origin" and self._neighbours.is_complete:
            self._linked()

    def _linked(self) -> None:
        self._stage.sessions.count_down(self._now())
        self._send_to_agent(Linked(self._load.epoch, self._stage.block_format))
        # Warm up only after reporting the seat as ready, so that the warm-up overlaps with the gossip delay.
        if not self._progress.prompt_tokens:
            self._warm_up()
        self._neighbours.connect_group(self._stage, self._progress, self._exchange)
        if self._scheduler is not None:
            self._scheduler.expect(self._progress.prompt_seconds / self._progress.prompt_tokens)
        early, self._early = self._early, []
        for frame in early:
            self._receive_step(frame)

    def _warm_up(self) -> None:
        self._refresh()  # Report the memory use first, because the agent derives the warm-up's time limit from it.
        self._progress.begin_step(WARM_UP_TOKENS)
        self._stage.warm_up(WARM_UP_TOKENS)
        self._progress.end_step(decode=False)

    def _receive(self, channel: Channel, frame: Frame) -> None:
        try:
            if channel.role == "origin":
                self._receive_record(channel, frame)
            elif self._broken:
                return
            elif channel.role == "activations":
                self._receive_step(frame, channel)
            else:
                assert self._scheduler is not None
                self._steps.arrived_at = self._now()
                self._check_epoch(frame)
                answer = decode(StepAnswer, frame.control, MAX_CONTROL_BYTES[frame.kind])
                self._mailbox.read_directly(channel if answer.tokens else None)
                self._scheduler.answered(frame.step, answer)
        except ProtocolError as error:
            channel.end(f"the peer sent an invalid frame: {error}")
            if channel.role != "origin":
                raise PipelineBroken(channel.role, channel.seat, str(error)) from error

    def _receive_record(self, channel: Channel, frame: Frame) -> None:
        record = ORIGIN_RECORDS.decode(frame.control, MAX_RECORD_BYTES)
        if not isinstance(record, OpenSession | CancelSession):  # only these leave the engine alone
            self._steps.collect()
        if isinstance(record, OpenSession | AskLayout):
            if self._scheduler is None or not self._neighbours.is_complete or self._broken:
                code = "peer_lost" if self._broken else "refused"
                what = (
                    self._broken
                    or f"seat {self._load.seat_index} takes no sessions; expected the first seat, with all channels open"
                )
                send_record(channel, SessionFailed(record.session_id, code, what[:2048]))
            elif isinstance(record, OpenSession):
                self._scheduler.open(record, channel)
            else:
                reply_with_layout(self._scheduler, record, channel)
        elif isinstance(record, ImageFile):
            if self._scheduler is not None:
                self._scheduler.images.arrived(record, channel)
        elif isinstance(record, UseGrammar):
            if self._last_stage is not None and not self._broken:
                self._last_stage.use_grammar(channel.peer, record)
            else:
                what = self._broken or f"seat {self._load.seat_index} is not the last one"
                send_record(channel, SessionFailed(record.session_id, "refused", what[:2048]))
        elif isinstance(record, OpenPrefill | PrefillChunk):
            self._prefills.receive(record, channel)
        elif isinstance(record, CancelSession):
            self._prefills.cancel(channel, record.session_id)
            if self._scheduler is not None and not self._broken:
                self._scheduler.cancel(record.session_id, channel)
            if self._last_stage is not None:
                self._last_stage.cancel(channel.peer, record.session_id)

    def _receive_step(self, frame: Frame, channel: Channel | None = None) -> None:
        self._steps.arrived_at = self._now()
        self._check_epoch(frame)
        if not self._neighbours.is_complete:
            self._early.append(frame)
            return
        frame = self._neighbours.receive_step(frame)
        if frame.step != self._step + 1:
            raise ProtocolError(f"step {frame.step}", expected=f"step {self._step + 1}")
        self._step = frame.step
        control = decode(StepControl, frame.control, MAX_CONTROL_BYTES[frame.kind])
        self._mailbox.read_directly(channel if control.samples else None)
        tokens, carried = self._stage.accept(control, frame.tensors)
        self._run(SeatStep(frame.step, control, tokens, carried, frame.tensors[:1]))

    def _check_epoch(self, frame: Frame) -> None:
        if frame.epoch != self._load.epoch:
            raise ProtocolError(f"a frame of epoch {frame.epoch}", expected=f"epoch {self._load.epoch}")

    # --- steps ----------------------------------------------------------------------------------

    def _run_step(self, step: int, control: StepControl, tokens: Array | None) -> None:
        """On the first seat, run a step that the local scheduler has issued, and send it to the other seats."""
        # Update the session counts for heartbeats first, because in a tensor group the step may block on a stopped
        # rank.
        self._count_sessions()
        if self._is_alone:
            self._run(SeatStep(step, control, tokens))
        else:
            tensors = () if tokens is None else self._stage.to_tensors([tokens])
            if self._other_ranks:
                frame = Frame(FrameKind.STEP, self._load.epoch, step, encode(control), tensors)
                self._neighbours.send_step(self._other_ranks, frame)
            self._run(SeatStep(step, control, tokens, (), tensors))

    def _run(self, step: SeatStep) -> None:
        self._steps.run(step)
        if step.control.restore:  # report the restored KV cache's memory at once
            self._refreshed_at = 0.0
        self._refresh()

    def _send_record(self, origin: str, record: RunnerRecord) -> bool:
        channel = self._origin_channels.get(origin)
        return channel is not None and self._steps.send_record(channel, record)

    # --- ends -----------------------------------------------------------------------------------

    def _origin_lost(self, channel: Channel, reason: str) -> None:
        log.info("the channel to an origin ended: %s", reason)
        self._prefills.cancel(channel)
        if self._origin_channels.get(channel.peer) is channel:
            del self._origin_channels[channel.peer]
            if self._last_stage is not None:
                self._last_stage.origin_lost(channel.peer)
        if self._scheduler is not None and not self._broken:
            self._scheduler.origin_lost(channel)

    def _break(self, error: PipelineBroken) -> None:
        """Handle a broken pipeline: notify the agent, fail all sessions, close the channels, and keep the KV caches."""
        if self._broken:
            return
        self._broken = str(error)
        self._progress.be_idle()  # this seat's own step may have failed halfway
        log.warning("the pipeline is broken: %s", error)
        self._send_to_agent(ChannelLost(self._load.epoch, error.role, error.seat, error.why[:512], error.unanswered))
        self._drop_sessions(self._broken)
        if error.unanswered:
            self._sleep(REASON_FIRST_SECONDS)
        self._neighbours.close_channels("the pipeline is broken")
        self._neighbours.close_engine_channel("the pipeline is broken")
        # Cache the interrupted sessions last, because it takes milliseconds and must not delay the notifications.
        self._stage.keep_sessions()

    def _drop_sessions(self, why: str) -> None:
        self._prefills.close(Refused(why))
        for part in (self._scheduler, self._last_stage):
            if part is not None:
                part.fail_all("peer_lost", why[:2048])
        if self._scheduler is not None:
            # Steps in flight will never get a reply, so start with an empty scheduler.
            self._scheduler = self._steps.scheduler = self._new_scheduler()
        self._steps.drop()
        self._progress.busy_since = None
        self._refreshed_at = 0.0

    def _refresh(self) -> None:
        """Update the heartbeat's session counts now, and its memory counters at most once every REFRESH_SECONDS."""
        self._count_sessions()
        now = self._now()
        if now - self._refreshed_at < REFRESH_SECONDS:
            return
        self._refreshed_at = now
        self._stage.sessions.lapse(now)
        progress = self._progress
        progress.recomputed_tokens = self._stage.recomputed_tokens
        progress.kept_bytes = self._stage.sessions.size_bytes
        memory = self._stage.read_memory()
        progress.active_bytes, progress.peak_engine_bytes = memory.active, memory.peak
        progress.cache_bytes = self._stage.cache_bytes
        progress.cached_tokens = sum(self._stage.sessions.positions().values())

    def _count_sessions(self) -> None:
        progress = self._progress
        # Update the speculation counts first, so that a heartbeat that shows no sessions has their final values.
        progress.speculation = None if self._scheduler is None else self._scheduler.speculation
        if self._scheduler is not None:
            progress.sessions, progress.waiting = self._scheduler.running, self._scheduler.waiting
            progress.sessions += self._prefills.is_for_own_instance
            progress.micro_batches = self._scheduler.micro_batches
        elif self._last_stage is not None:
            progress.sessions = self._last_stage.sessions
        else:
            progress.sessions = self._stage.batched_rows
