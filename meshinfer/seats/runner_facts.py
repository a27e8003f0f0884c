"""What a runner has reported: about its process, which can outlive a seat, and about its work in one seat. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Literal

from meshinfer.seats.load_progress import LoadMeter, LoadStep
from meshinfer.seats.runner_progress import RunnerProgress
from meshinfer.system.processes import ProcessActivity
from meshinfer.topology.speculation import SpeculationReport
from meshinfer.wire.runner_control import Heartbeat, Linked, Listening, Loaded, Loading, RunnerMessage


@dataclass(frozen=True, slots=True)
class RunnerFacts:
    """The known state of one runner process. It passes to the next seat that takes the runner over."""

    last_progress_at: float
    phase: Literal["starting", "loading", "loaded"] = "starting"
    """The runner's load phase. It is `starting` until the process listens; files may be fetched meanwhile."""
    progress: float = 0.0
    done_bytes: int = 0
    """Bytes processed in the current load step (verifying, fetching or reading).

    If it stops changing, the load has stalled.
    """
    resident_bytes: int = 0
    is_connected: bool = False
    """Whether all of the runner's channels to other seats are open. They can open before the layers are loaded."""
    watch: RunnerProgress = field(default_factory=RunnerProgress)
    meter: LoadMeter = field(default_factory=LoadMeter)

    @property
    def seconds_left(self) -> int:
        """Estimated seconds until the layers are loaded; 0 if they are loaded or there is no estimate."""
        return 0 if self.phase == "loaded" else math.ceil(self.meter.seconds_left)

    def counted(self, step: LoadStep, done_bytes: int, total_bytes: int, now: float) -> RunnerFacts:
        """Record a load step's progress.

        Once the runner process is up, only its own reading of layers extends the stall deadline. Fetching does not.
        """
        meter = self.meter.counted(step, done_bytes, total_bytes, now)
        facts = replace(self, meter=meter, progress=max(self.progress, meter.done))
        if done_bytes != self.done_bytes and (step == "read" or self.phase == "starting"):
            # The runner may have freed buffers, so measure the next layer's reading from its own start.
            return replace(facts, done_bytes=done_bytes, last_progress_at=now, watch=replace(self.watch, taken_bytes=0))
        return facts

    def heard(self, message: RunnerMessage, now: float) -> RunnerFacts:
        match message:
            case Listening():
                phase = "loading" if self.phase == "starting" else self.phase
                return replace(self, phase=phase, done_bytes=0, last_progress_at=now)
            case Loading(done_bytes, total_bytes) if done_bytes > self.done_bytes:
                return self.counted("read", done_bytes, total_bytes, now)
            case Loaded(active_bytes):
                return replace(self, phase="loaded", progress=1.0, resident_bytes=active_bytes, last_progress_at=now)
            case Linked():
                return replace(self, is_connected=True, last_progress_at=now)
            case Heartbeat() if message.active_bytes != self.resident_bytes:
                return replace(self, resident_bytes=message.active_bytes)
            case _:
                return self

    def checked(self, activity: ProcessActivity, now: float) -> RunnerFacts:
        """Count a liveness check. Data that arrives from the disk is progress, also within a layer."""
        progressed_at = now if self.watch.has_read(activity) else self.last_progress_at
        return replace(self, watch=self.watch.checked(activity), last_progress_at=progressed_at)

    def rebound(self, now: float) -> RunnerFacts:
        """Return the runner's state for the next epoch's seat. An unfinished load keeps its stall deadline."""
        last_progress_at = now if self.phase == "loaded" else self.last_progress_at
        return replace(self, is_connected=False, last_progress_at=last_progress_at)


@dataclass(frozen=True, slots=True)
class SeatUsage:
    """A seat's usage statistics, which are published in its `SeatReport`."""

    sessions: int = 0
    micro_batches: int = 0
    cached_tokens: int = 0
    step_seconds: float = 0.0
    peak_engine_bytes: int = 0
    peak_process_bytes: int = 0
    used_at: float = 0.0
    """When the seat last had a session, or when it became ready if it has had none."""
    is_used: bool = False
    """Whether the seat has had a session since it became ready."""
    speculation: SpeculationReport | None = None
    running_sessions: int = 0
    """The number of sessions that are running rather than queued."""

    def counted(self, beat: Heartbeat) -> SeatUsage:
        return SeatUsage(
            sessions=beat.sessions + beat.waiting,
            running_sessions=beat.sessions,
            micro_batches=beat.micro_batches,
            cached_tokens=beat.cached_tokens,
            step_seconds=beat.step_seconds,
            peak_engine_bytes=beat.peak_engine_bytes,
            peak_process_bytes=beat.peak_process_bytes,
            used_at=self.used_at,
            is_used=self.is_used,
            speculation=beat.speculation,
        )

    def timed(self, beat: Heartbeat, steps_before: int, now: float) -> SeatUsage:
        """Reset the seat's idle timer if the heartbeat shows any work.

        The step count is checked too, because a short session can start and end between two heartbeats.
        """
        if not (beat.sessions or beat.waiting or beat.steps != steps_before):
            return self
        # A step does not count as a session if the heartbeat shows no sessions, decode time or tokens. Such a step was
        # the warm-up, or the prefill of a one-token response on a stage before the last.
        had_session = any((beat.sessions, beat.waiting, beat.step_seconds, beat.tokens))
        return replace(self, used_at=now, is_used=self.is_used or had_session)
