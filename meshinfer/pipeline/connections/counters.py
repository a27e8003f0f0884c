"""The counters in a runner's heartbeats. The engine thread updates them, and another thread sends them to the agent.

The agent can therefore detect a hung engine thread: its counters stand still while `busy_seconds` grows. Each field is
written by one thread, without a lock, so a heartbeat may mix values that are a moment apart.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import astuple, dataclass, field, fields

from meshinfer.pipeline.scheduling.step_timeout import ColdSteps, StepShapes, context_factor, paging_seconds
from meshinfer.system.hardware.memory import peak_resident_bytes, resident_bytes
from meshinfer.topology.speculation import SpeculationReport
from meshinfer.wire.runner_control import Heartbeat, MeanChunk
from meshinfer.wire.steps import StepControl

_SMOOTHING = 0.1
"""Weight of the newest step in the moving averages of step times.

The first ten steps are weighted equally, so that the much slower first step does not dominate.
"""
_LEAST_CHUNK_TOKENS = 64
"""Shorter steps say little about the rate of prefill, because reading the weights takes most of their time."""


@dataclass(slots=True)
class RunnerCounters:
    """The counters of one runner. Fields that `Heartbeat` shares are documented there."""

    steps: int = 0
    busy_since: float | None = None
    """When the current step began (monotonic clock); None when idle."""
    busy_tokens: int = 0
    prompt_seconds: float = 0.0
    """Duration of the slowest prefill step. The first prefill is a warm-up, and is ignored once a second has run."""
    prompt_tokens: int = 0
    sessions: int = 0
    waiting: int = 0
    active_bytes: int = 0
    peak_engine_bytes: int = 0
    cache_bytes: int = 0
    step_seconds: float = 0.0
    tokens: int = 0
    recomputed_tokens: int = 0
    kept_bytes: int = 0
    micro_batches: int = 0
    timer: Callable[[], float] = time.perf_counter
    """The engine's clock (`engine.mlx.machine.platform.Platform.timer`): on Linux CPUs, the CPU time of the engine thread."""
    computing_seconds: float = 0.0
    clock: Callable[[], float] = time.monotonic
    """Returns the monotonic time in seconds. Simulations substitute a virtual clock."""
    cached_tokens: int = 0
    restoring_bytes: int = 0
    is_encoding: bool = False
    has_computed_nan: bool = False
    step_sessions: float = 1.0
    step_context_tokens: float = 0.0
    chunks: MeanChunk = field(default_factory=MeanChunk)
    weight_bytes: int = 0
    speculation: SpeculationReport | None = None
    is_new_shape: bool = False
    _shapes: StepShapes = field(default_factory=StepShapes, init=False)
    _cold: ColdSteps = field(default_factory=ColdSteps, init=False)
    _computing_since: float = 0.0
    _busy_before_wait: float = 0.0
    _decode_steps: int = 0
    _prompt_steps: int = 0
    _chunks: int = 0
    _busy_context_tokens: int = 0
    _prompt_context_tokens: int = 0
    """Context length, in tokens, of the slowest prefill step (`prompt_seconds`).

    `_busy_context_tokens` is the context length of the current step.
    """

    def begin_step(self, tokens: int, context_tokens: int = 0, control: StepControl | None = None) -> None:
        """Record the start of a step that attends to `context_tokens`.

        `tokens` is the step's number of prompt or draft tokens, or 0 for a plain decode step. `control` describes
        a pipeline's step, if this stage computes it.
        """
        shapes = self._shapes
        self.is_new_shape = (
            shapes.is_new_step(control) if control else tokens > 0 and shapes.is_new(tokens, context_tokens)
        )
        self._busy_context_tokens = context_tokens
        self._cold.begin(now := self.clock())
        self.busy_tokens, self.busy_since = tokens, now
        self._computing_since = self.timer()

    def end_step(self, *, decode: bool, reads_all_weights: bool = True) -> None:
        """Record that this stage has finished the current step, and update the timing statistics."""
        assert self.busy_since is not None
        seconds, computing = self.clock() - self.busy_since, self.timer() - self._computing_since
        tokens = self.busy_tokens
        self._cold.end(self.busy_since + seconds, counts=reads_all_weights)
        self.be_idle()
        self.steps += 1
        if tokens:
            self._prompt_steps += 1
            if self._prompt_steps <= 2 or seconds > self.prompt_seconds:
                self.prompt_seconds, self.prompt_tokens = seconds, tokens
                self._prompt_context_tokens = self._busy_context_tokens
        if tokens >= _LEAST_CHUNK_TOKENS and self._prompt_steps > 1:
            self._chunks += 1
            weight, new = max(_SMOOTHING, 1 / self._chunks), (tokens, self._busy_context_tokens, seconds)
            means = zip(astuple(self.chunks), new, strict=True)
            self.chunks = MeanChunk(*(mean + weight * (each - mean) for mean, each in means))
        if decode:
            self._decode_steps += 1
            weight = max(_SMOOTHING, 1 / self._decode_steps)
            self.step_seconds += weight * (seconds - self.step_seconds)
            self.computing_seconds += weight * (computing - self.computing_seconds)
            self.step_sessions += weight * (max(1, self.sessions) - self.step_sessions)
            self.step_context_tokens += weight * (self._busy_context_tokens - self.step_context_tokens)

    @contextmanager
    def encoding(self) -> Generator[None]:
        """Mark the runner as busy with the vision encoder. This time is excluded from the step statistics."""
        self.is_encoding = True
        self.begin_step(0)
        try:
            yield
        finally:
            self.be_idle()
            self.is_encoding = False

    def wait(self) -> None:
        """Pause the busy timer while the current step waits for another node."""
        if self.busy_since is not None:
            self._busy_before_wait, self.busy_since = self.busy_seconds, None

    def go_on(self) -> None:
        """Resume timing the current step, which was paused while the step waited for another node."""
        self.busy_since = self.clock() - self._busy_before_wait

    def be_idle(self) -> None:
        """Mark the runner as idle, because the step has finished or its instance has ended."""
        self.busy_since, self.busy_tokens, self.restoring_bytes, self.is_new_shape = None, 0, 0, False

    @property
    def busy_seconds(self) -> float:
        since = self.busy_since
        return 0.0 if since is None else self.clock() - since

    @property
    def paging_seconds(self) -> float:
        return paging_seconds(self.weight_bytes, self.cache_bytes + self.kept_bytes) if self._cold.left else 0.0

    @property
    def untimed_steps(self) -> int:
        return max(0, self.steps - self._decode_steps)

    @property
    def decode_factor(self) -> float:
        return context_factor(self._busy_context_tokens, self.step_context_tokens)

    @property
    def prompt_factor(self) -> float:
        return context_factor(self._busy_context_tokens, self._prompt_context_tokens)

    def heartbeat(self) -> Heartbeat:
        return self.heartbeat_with(resident_bytes(), peak_resident_bytes())

    def heartbeat_with(self, resident_bytes: int, peak_process_bytes: int) -> Heartbeat:
        own = {name: getattr(self, name) for name in _REPORTED}
        return Heartbeat(**own, resident_bytes=resident_bytes, peak_process_bytes=peak_process_bytes)


_REPORTED = {each.name for each in fields(Heartbeat)} - {"resident_bytes", "peak_process_bytes"}
