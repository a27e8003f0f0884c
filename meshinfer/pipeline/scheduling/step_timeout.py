"""How long the first stage waits for a step's reply before it declares the pipeline broken. Pure.

A process that is stopped or hangs closes no socket, unlike one that dies, so it takes a timeout to notice it. The
timeout is five times the moving average of earlier steps, with a floor.

Steps are acknowledged in order, so the time of a step runs from the later of two moments: when it was sent, and when
the step before it was acknowledged. In an idle pipeline a step takes the sum of all stages; behind other steps it takes
as long as the slowest stage. So the two kinds of step are timed differently:

    decode    timed from when it was sent; not measured if prefill steps were also in flight
    prefill   sent back to back, so timed per token and stage; the timeout multiplies this by the stage count

A step's time has a fixed part and a part that grows with the context length. So a step with ten times the usual context
may take up to ten times as long.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from meshinfer.wire.steps import StepControl

FACTOR = 5.0
"""Ratio of the timeout to the mean step time.

On a busy machine (eight jobs, two cores), steps take 2 to 4 times the mean.
"""
FLOOR_SECONDS = 2.0
"""Minimum timeout of a step.

It must exceed the stall of about a second when a laptop swaps memory or roams on Wi-Fi, yet detect a lost node within 3
s.
"""
_LOSS_FACTOR, _LOSS_SECONDS = 12.0, 4.0
"""Allowance for packet loss: the timeout is at least _LOSS_FACTOR mean decode steps, capped at _LOSS_SECONDS.

TCP's retransmission timeout grows with the round-trip time, for which the decode step time is an upper bound. At 150
ms, two lost packets and a stall would already come close to `FLOOR_SECONDS`.
"""
UNKNOWN_SECONDS = 30.0
"""Base timeout of the very first step, when no step has been measured yet.

`UNKNOWN_FACTOR` times an estimate from the first stage's speed is added to it. It is long because other stages or the
links may be much slower: 512 tokens at 20 tokens/s take 26 s. A real hang is detected earlier by that stage's own agent
(`seats.runner_progress`).
"""
UNKNOWN_FACTOR = 2.0
FIRST_STEPS = 3
FIRST_FACTOR = 10.0
FIRST_FLOOR_SECONDS = 5.0
"""The first three decode steps and prefill steps get a longer timeout: ten times the mean, and at least 5 s.

They may have to page in memory, compile kernels and allocate caches, which later steps need not do.
"""
SMOOTHING = 0.2
"""Weight of the newest step in the moving average of step times, which thus covers about the last ten steps."""
SHORT_CONTEXT_TOKENS = 1024
"""Contexts up to this length do not extend the timeout, because attention is then a small part of a step."""
LEAST_CHUNK_TOKENS = 8
"""Shorter chunks get the timeout of a chunk of this size, because they still read all weights."""
COLD_SECONDS = 10.0
"""After this much idle time, the operating system may have paged out the weights and KV caches."""
COLD_STEPS = 16
"""Number of sampling steps after an idle period that get extra time to page the weights back in.

Prefill steps are not counted, because they do not touch the LM head, and short ones also miss some experts.
"""
PAGING_BYTES_PER_SECOND = 80e6
"""Assumed paging rate, that of a slow disk (250 s for 20 GB). Lowering it delays detecting a hang after idling."""
SMALL_WEIGHT_BYTES = 300e6
"""Weights up to this size get no extra timeout for paging, because reloading the model is as cheap as waiting."""


def paging_seconds(weight_bytes: int, cache_bytes: int) -> float:
    """The extra time that a step may take after idling, to page weights and KV caches back in."""
    return (weight_bytes + cache_bytes) / PAGING_BYTES_PER_SECOND if weight_bytes > SMALL_WEIGHT_BYTES else 0.0


@dataclass(slots=True)
class ColdSteps:
    """Counts down the steps after start-up or idling that may be slow because memory was paged out."""

    left: int = 0
    _ended_at: float = -math.inf

    def begin(self, now: float) -> None:
        if now - self._ended_at >= COLD_SECONDS:
            self.left = COLD_STEPS

    def end(self, now: float, *, counts: bool) -> None:
        self._ended_at, self.left = now, max(0, self.left - counts)


@dataclass(slots=True)
class StepShapes:
    """Remembers which tensor shapes steps have had, because a GPU compiles kernels on the first use of each shape."""

    _seen: set[tuple[object, ...]] = field(default_factory=set[tuple[object, ...]])

    def is_new(self, tokens: int, context_tokens: int, kind: tuple[object, ...] = ()) -> bool:
        """Record a step's tensor shape, and return whether no earlier step had a similar shape."""
        shape = _size_class(tokens), (context_tokens // SHORT_CONTEXT_TOKENS).bit_length(), kind
        if shape in self._seen:
            return False
        self._seen.add(shape)
        return True

    def is_new_step(self, control: StepControl) -> bool:
        if control.recalls or not control.rows:
            return False
        rows, length = len(control.rows), max(count for _, _, count in control.rows)
        kind = _size_class(rows), control.needs_logits, control.feeds_head, control.wanted_drafts > 0
        return self.is_new(rows * length, control.context_tokens // rows, kind)


def _size_class(count: int) -> int:
    """The size for which a GPU kernel is compiled: `count` itself up to 16, otherwise the next power of two."""
    return count if count <= 16 else 1 << (count - 1).bit_length()


def context_factor(context_tokens: float, measured_tokens: float) -> float:
    """The factor by which a step's timeout grows if its context is `context_tokens` instead of `measured_tokens`."""
    return max(1.0, context_tokens / max(SHORT_CONTEXT_TOKENS, measured_tokens))


@dataclass(slots=True)
class _Mean:
    seconds: float = 0.0
    context_tokens: float = 0.0
    seen: int = 0

    def add(self, seconds: float, context_tokens: int) -> None:
        self.seen += 1
        weight = max(SMOOTHING, 1 / self.seen)
        self.seconds += weight * (seconds - self.seconds)
        self.context_tokens += weight * (context_tokens - self.context_tokens)


class StepTimeout:
    """Computes how long to wait for a step's reply, from moving averages of earlier decode and prefill steps."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._decode = _Mean()
        """Mean time of a decode step through all stages."""
        self._prefill = _Mean()
        """Mean time of one prompt token in one stage."""
        self._chunk_seconds = 0.0
        """The longest time of a prefill step through all stages."""
        self._expected_seconds = 0.0
        """The first stage's prefill time per token, as measured in its warm-up step."""
        self.fixed_seconds = 0.0
        """The fixed part of a chunk's time in one stage, which is independent of the chunk's length."""

    def expect(self, seconds_per_token: float) -> None:
        self._expected_seconds = seconds_per_token

    def allowance(self, chunk_tokens: int, context_tokens: int = 0) -> float:
        """A step's timeout in seconds. `chunk_tokens` is its number of prefill tokens, or 0 for any other step."""
        mean = self._prefill if chunk_tokens else self._decode
        factor = context_factor(context_tokens, mean.context_tokens)
        usual = factor * mean.seconds * (max(chunk_tokens, LEAST_CHUNK_TOKENS) * self._stages if chunk_tokens else 1)
        if chunk_tokens and usual:
            usual = max(usual, self.fixed_seconds * self._stages)
        if mean.seen >= FIRST_STEPS:
            trip = self._decode.seconds
            return max(FLOOR_SECONDS, FACTOR * max(usual, trip), min(_LOSS_FACTOR * trip, _LOSS_SECONDS))
        if not mean.seen and not chunk_tokens:
            # No decode step has been measured yet, so use the longest prefill step's time as an upper bound.
            usual = self._chunk_seconds * context_factor(context_tokens, self._prefill.context_tokens)
        if usual:
            return max(FIRST_FLOOR_SECONDS, FIRST_FACTOR * usual)
        return UNKNOWN_SECONDS + UNKNOWN_FACTOR * factor * self._expected_seconds * chunk_tokens * self._stages

    def observe(self, chunk_tokens: int, seconds: float, *, was_idle: bool, context_tokens: int = 0) -> None:
        """Record that a step took `seconds`.

        Args:
            chunk_tokens: the step's prompt tokens; 0 for a step that samples or runs nothing.
            seconds: the time since the step was sent. For a prefill step, it starts at the previous reply if that came later.
            was_idle: no other step was in flight when it was sent. For a decode step, other decode steps do not count.
            context_tokens: the tokens that it attended to.
        """
        if chunk_tokens:
            self._prefill.add(seconds / chunk_tokens / (self._stages if was_idle else 1), context_tokens)
            self._chunk_seconds = max(self._chunk_seconds, seconds * (1 if was_idle else self._stages))
        elif was_idle:
            self._decode.add(seconds, context_tokens)
