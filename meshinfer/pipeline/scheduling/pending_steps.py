"""Tracks and times the steps that the first stage has issued and the last stage has not acknowledged. Pure.

The last stage replies in order. The time of each step sets the timeout of later ones
(`pipeline.scheduling.step_timeout`), the size of later chunks (`pipeline.scheduling.chunk_size`), and what its sessions
are charged (`pipeline.scheduling.fair_share`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from meshinfer.base.errors import ProtocolError
from meshinfer.pipeline.scheduling.step_timeout import FACTOR, UNKNOWN_SECONDS, ColdSteps, StepShapes, StepTimeout
from meshinfer.wire.steps import StepControl

_SCORING_FACTOR = 4
"""Factor that extends the timeout of a prefill chunk that also computes prompt log-probabilities.

Such a chunk must run the LM head too, which takes up to four batches on llama.cpp.
"""


@dataclass(slots=True)
class PendingStep:
    """A step in flight."""

    step: int
    control: StepControl
    issued_at: float
    began_at: float
    """When the first stage became free for this step, which on a GPU can be after it was issued."""
    sent_at: float
    """The time at which the first stage finished computing its layers for this step."""
    tells_time: bool = False
    """Whether the step's duration is a valid timing sample: it ran alone, or beside decode steps only."""
    follows_chunk: bool = False
    """Whether the step was issued while a prefill chunk was in flight."""
    is_overlooked: bool = False
    """Whether the first stage encoded an image meanwhile, so that only its own part of the step can be timed."""
    seconds: float = 0.0
    """The step's measured duration, set when its reply arrives.

    For a prefill chunk, this is the time in the slowest stage. For other steps, it is the time through the whole
    pipeline, excluding any wait behind prefill chunks.
    """
    is_new_shape: bool = False
    """Whether no earlier step had this tensor shape, so that a GPU may have to compile kernels for it."""

    @property
    def is_decode(self) -> bool:
        return self.control.samples and not self.control.parts

    @property
    def chunk_tokens(self) -> int:
        """The number of tokens that the step prefills, with padding."""
        counts = [count for _, _, count in self.control.rows]
        return 0 if self.control.samples or self.control.recalls else len(counts) * max(counts, default=0)

    @property
    def sessions(self) -> list[int]:
        return [number for number, _, _ in self.control.rows]


class PendingSteps:
    """The steps in flight, oldest first.

    Args:
        stages: number of stages.
        later_layers: the later stages' total layer count divided by the first stage's.
        compile_seconds: how much longer than usual a step may take, because stages compile kernels for it.
        paging_seconds: extra time allowed for paging in the first steps after idling.
        first_use_seconds: replaces a lower `compile_seconds` for the first step of each shape.
    """

    def __init__(
        self,
        stages: int,
        later_layers: float,
        compile_seconds: float = 0.0,
        paging_seconds: float = 0.0,
        first_use_seconds: float = 0.0,
    ) -> None:
        self._shapes, self._first_use_seconds = StepShapes(), first_use_seconds
        self._cold, self._paging_seconds = ColdSteps(), paging_seconds
        self._stages, self._later_layers, self._compile_seconds = stages, later_layers, compile_seconds
        self.timeout = StepTimeout(stages)
        self._steps: deque[PendingStep] = deque()
        self._issued = self._sent = 0
        self._answered_at = 0.0
        self._chunk_answered_at = 0.0

    def __iter__(self) -> Iterator[PendingStep]:
        return iter(self._steps)

    @property
    def awaits_answer(self) -> bool:
        return bool(self._steps)

    @property
    def has_unsent(self) -> bool:
        """Whether the first stage still computes a step."""
        return self._sent < self._issued

    def issue(self, control: StepControl, now: float) -> PendingStep:
        """Assign the next step number, and record the step as in flight."""
        self._issued += 1
        self._cold.begin(now)
        pending = PendingStep(self._issued, control, now, now, now, tells_time=not self._steps)
        pending.is_new_shape = bool(self._first_use_seconds) and self._shapes.is_new_step(control)
        pending.follows_chunk = any(other.chunk_tokens for other in self._steps)
        if pending.is_decode:
            pending.tells_time = all(other.is_decode for other in self._steps)
        else:
            self.may_be_noticed_late()
        self._steps.append(pending)
        return pending

    def ran_ahead(self) -> None:
        """Time the latest step from the previous reply, because it was submitted before it was issued."""
        self._steps[-1].issued_at = self._answered_at

    def sent(self, now: float) -> None:
        """Record that the first stage has finished its oldest step. With only one stage, `answered` does that."""
        self._sent = min(self._sent + 1, self._issued)
        for pending in self._steps:
            if pending.step > self._sent:
                pending.began_at = now
            if pending.step >= self._sent:
                pending.sent_at = now

    def may_be_noticed_late(self) -> None:
        """Exclude the steps in flight from decode timing, because the busy first stage may read their replies late."""
        for pending in self._steps:
            pending.tells_time = False

    def overlook(self) -> None:
        """Exclude the steps in flight from all timing, because the vision encoder has delayed reading their replies."""
        for pending in self._steps:
            pending.tells_time, pending.is_overlooked = False, True

    def answered(self, step: int, now: float) -> PendingStep:
        """Handle the reply to the oldest step in flight: remove the step, and measure its duration.

        Raises:
            ProtocolError: `step` is not the oldest step in flight.
        """
        if not self._steps or step != self._steps[0].step:
            oldest = self._steps[0].step if self._steps else "none"
            raise ProtocolError(f"an answer to step {step}", expected=f"one to the oldest step in flight: {oldest}")
        pending = self._steps.popleft()
        control, self._sent = pending.control, max(self._sent, step)
        self._cold.end(now, counts=control.samples)
        # Exclude cache lookups, resume steps and speculative steps from the timeout's averages.
        if control.cache and not (
            control.recalls or control.parts or control.has_draft_tokens or pending.is_overlooked
        ):
            # Replies to decode steps may arrive together, so time them from their sending, not from the previous reply.
            since = pending.sent_at if pending.is_decode else max(pending.sent_at, self._answered_at)
            self.timeout.observe(
                pending.chunk_tokens, now - since, was_idle=pending.tells_time, context_tokens=control.context_tokens
            )
        pending.seconds = now - max(pending.issued_at, self._chunk_answered_at)
        if pending.chunk_tokens:
            if not pending.follows_chunk:
                pending.seconds /= control.parts.count("compute") or self._stages
            pending.seconds = max(pending.seconds, pending.sent_at - pending.began_at)
        if pending.is_overlooked:
            pending.seconds = pending.sent_at - pending.began_at
        if pending.chunk_tokens or control.restore:
            self._chunk_answered_at = now
        self._answered_at = now
        return pending

    def oldest_due(self) -> tuple[int, float, float]:
        """The oldest step's number, the time at which the wait for its reply began, and its timeout in seconds."""
        oldest = self._steps[0]
        control = oldest.control
        allowed = self.timeout.allowance(oldest.chunk_tokens, control.context_tokens)
        if control.has_draft_tokens:  # without fast kernels, each draft token takes as long as a decode step
            tokens = len(control.rows) * control.rows[0][2]
            allowed = max(allowed, self.timeout.allowance(tokens, control.context_tokens))
        if control.scored_ids:
            allowed *= _SCORING_FACTOR
        if control.restore:  # a long timeout is safe, because a hung stage's own agent detects the hang earlier
            allowed = control.restore.most_seconds + UNKNOWN_SECONDS
        # Averages do not predict unusually slow steps, such as one that copies a long KV cache. So also extrapolate the
        # first stage's time for this step to the later layers.
        allowed = max(allowed, FACTOR * self._later_layers * (oldest.sent_at - oldest.began_at))
        allowed += self._paging_seconds if self._cold.left else 0.0
        allowed += max(self._compile_seconds, self._first_use_seconds * oldest.is_new_shape)
        return oldest.step, max(oldest.sent_at, self._answered_at), allowed

    def wait_again(self, now: float) -> None:
        """Restart the timeout of the oldest step."""
        self._answered_at = now
