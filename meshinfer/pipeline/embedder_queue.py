"""Decides which inputs an embedder computes next. Pure.

Each client has two *flows*: one for its queries, and one for its bulk work. Flows share the runner by start-time fair
queueing over tokens, so a query waits for one step at most. A step takes inputs of several batches, but never mixes
queries with bulk work.

While a chat runs on the node, each flow is rate-limited by a token bucket of compute seconds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from meshinfer.pipeline.connections.channel import Channel
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.records import EmbedBatch

STEP_SECONDS = 0.25
"""Target duration of a step, which cannot be interrupted. Raising it delays queries; lowering it costs throughput."""
LEAST_STEP_TOKENS = 128
"""Minimum token budget of a step. A shorter step takes nearly as long, because it still reads all weights."""
MOST_STEP_TOKENS = 16_384
SHARE_BESIDE_CHATS = 0.1
"""Share of compute time that a client's embeddings may use while a chat runs on the node. Raising it slows the chat."""
BURST_SECONDS = 2.0
"""Capacity of a client's token bucket, in seconds of compute.

Queries and short documents take less than this, so they are not throttled.
"""
LONGEST_PAUSE_SECONDS = 30.0
"""Longest time for which a client is throttled after a long input.

A longer pause could trigger the origin's timeout for requests that make no progress.
"""


@dataclass(eq=False, slots=True)
class QueuedBatch:
    """A batch of embedding inputs that is waiting or partly computed."""

    record: EmbedBatch
    channel: Channel
    computed: int = 0
    """Number of the batch's inputs whose vectors have been computed."""
    vectors: list[bytes] = field(default_factory=list[bytes])


class StepPart(NamedTuple):
    """The inputs that one batch contributes to a step, and their total number of tokens."""

    batch: QueuedBatch
    inputs: Sequence[EmbedderInput]
    tokens: int


@dataclass(slots=True)
class _Flow:
    batches: deque[QueuedBatch] = field(default_factory=deque[QueuedBatch])
    virtual_tokens: int = 0
    rested_at: float = -math.inf
    """The time at which this client's rate limit (a token bucket of compute seconds) is fully refilled."""

    @property
    def has_credit_at(self) -> float:
        return self.rested_at - BURST_SECONDS / SHARE_BESIDE_CHATS


class EmbedderQueue:
    """A fair queue of the embedding batches from all origins."""

    def __init__(self) -> None:
        self.gives_way = False
        """Whether embedding work is throttled because a chat is running on this node."""
        self.step_tokens = LEAST_STEP_TOKENS
        self._flows: dict[tuple[str, str, bool], _Flow] = {}
        self._virtual_now = 0

    @property
    def batches(self) -> list[QueuedBatch]:
        return [batch for flow in self._flows.values() for batch in flow.batches]

    def add(self, batch: QueuedBatch) -> None:
        flow = self._flows.setdefault(_flow_key(batch), _Flow())
        flow.virtual_tokens = max(flow.virtual_tokens, self._virtual_now)
        flow.batches.append(batch)

    def remove(self, batch: QueuedBatch) -> None:
        self._flows[_flow_key(batch)].batches.remove(batch)

    def remove_if(self, is_ended: Callable[[QueuedBatch], bool]) -> None:
        for batch in filter(is_ended, self.batches):
            self.remove(batch)

    def due_at(self) -> float:
        """The earliest time at which a step may run. Infinite if no batch is queued."""
        return min(map(self._due_at, self._flows.values()), default=math.inf)

    def _due_at(self, flow: _Flow) -> float:
        if not flow.batches:
            return math.inf
        return flow.has_credit_at if self.gives_way and flow.batches[0].record.gives_way else -math.inf

    def next_step(self, now: float) -> list[StepPart]:
        """Choose the inputs of the next step. Returns an empty list if nothing is due."""
        self._flows = {key: flow for key, flow in self._flows.items() if flow.batches or flow.rested_at > now}
        due = [flow for flow in self._flows.values() if self._due_at(flow) <= now]
        due.sort(key=lambda flow: (flow.virtual_tokens, flow.batches[0].record.is_bulk))
        if not due:
            return []
        self._virtual_now = max(self._virtual_now, due[0].virtual_tokens)
        is_bulk, left = due[0].batches[0].record.is_bulk, self.step_tokens
        parts: list[StepPart] = []
        for batch in (batch for flow in due for batch in flow.batches if batch.record.is_bulk == is_bulk):
            inputs, end, tokens = batch.record.inputs, batch.computed, 0
            while end < len(inputs) and tokens < left:
                tokens += len(inputs[end].token_ids)
                end += 1
            parts.append(StepPart(batch, inputs[batch.computed : end], tokens))
            if (left := left - tokens) <= 0:
                break
        return parts

    def charge(self, parts: Sequence[StepPart], seconds: float, now: float) -> None:
        """Charge a finished step's tokens and duration to its clients, for fair queueing, and adapt the step size."""
        tokens = sum(part.tokens for part in parts)
        for part in parts:
            flow = self._flows[_flow_key(part.batch)]
            flow.virtual_tokens = max(flow.virtual_tokens, self._virtual_now) + part.tokens
            flow.rested_at = max(flow.rested_at, now - seconds) + seconds * part.tokens / tokens / SHARE_BESIDE_CHATS
            # A client can overdraw its rate limit, and is then paused, only while a chat is running on this node.
            pause = LONGEST_PAUSE_SECONDS if self.gives_way else 0.0
            flow.rested_at = min(flow.rested_at, now + BURST_SECONDS / SHARE_BESIDE_CHATS + pause)
        # Adapt the step size only after a full or a slow step, because a small step underestimates the throughput.
        if tokens >= self.step_tokens or seconds > STEP_SECONDS:
            fitting = int(tokens * STEP_SECONDS / max(seconds, 1e-6))
            self.step_tokens = max(LEAST_STEP_TOKENS, min(fitting, 4 * self.step_tokens, MOST_STEP_TOKENS))


def _flow_key(batch: QueuedBatch) -> tuple[str, str, bool]:
    return batch.channel.peer, batch.record.client, batch.record.is_bulk
