"""Completes the prefix cache after a repair, while no client needs the pipeline.

A replaced stage has no caches of earlier conversations, so the next turn of each would wait until that stage has prefilled all
of it again. Instead, the first stage opens sessions of its own for the latest conversations, one after another: they are
recalled like any other, their missing parts are computed (`pipeline.resume`), and then they end. As soon as a client
opens a session, that one goes first. On the way, the replaced stage takes the snapshots that the others have.

If the first stage itself was replaced, it does not know these conversations, but the last stage does. Therefore it asks.
The answer also shows that all stages are connected.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from meshinfer.pipeline.prefix_cache import HOLD_SECONDS, SessionTable
from meshinfer.wire.frames import MAX_CONTROL_BYTES, Frame, FrameKind
from meshinfer.wire.steps import StepAnswer

MOST_SEQUENCES = 4
"""Conversations that are completed. Raising it keeps laptops busy for longer after each repair, also if no client comes back."""
_MOST_REPORTED_TOKENS = MAX_CONTROL_BYTES[FrameKind.ANSWER] // 5 - 100
"""A token id takes up to 5 bytes."""


def reported(sequences: Sequence[tuple[int, ...]]) -> tuple[tuple[int, ...], ...]:
    """Those of the last stage's kept sequences that fit into its answer."""
    fitting: list[tuple[int, ...]] = []
    for sequence in sequences:
        if len(sequence) + sum(len(each) for each in fitting) <= _MOST_REPORTED_TOKENS:
            fitting.append(sequence)
    return tuple(fitting)


def answer_with_kept(answer: StepAnswer, sessions: SessionTable[Any]) -> StepAnswer:
    """Add the last stage's latest conversations to its answer."""
    sequences = reported(sessions.kept_sequences(MOST_SEQUENCES))
    return replace(answer, kept_sequences=sequences, kept_snapshots=tuple(map(sessions.snapshot_positions, sequences)))


class NoOrigin:
    """Stands for the origin's channel of a session that the first stage has opened itself."""

    peer = "none"

    def send(self, _frame: Frame) -> bool:
        return True


class CacheBackfill:
    """Decides which prefix cache entries to complete, and when."""

    def __init__(self) -> None:
        self._sequences: list[tuple[int, ...]] = []
        """The tokens of the conversations that are not complete yet."""
        self._begins_at = 0.0
        self.snapshots: dict[tuple[int, ...], tuple[int, ...]] = {}
        """The positions of each sequence's snapshots."""

    def plan(self, own: Sequence[tuple[int, ...]], of_last_stage: Sequence[tuple[int, ...]], now: float) -> None:
        """Complete these sequences, beginning when interrupted sessions have been reopened."""
        self._sequences = list(own or of_last_stage)
        self._begins_at = now + HOLD_SECONDS

    def is_due(self, now: float) -> bool:
        return bool(self._sequences) and now >= self._begins_at

    def take(self) -> tuple[int, ...]:
        """The next sequence."""
        return self._sequences.pop(0)

    def put_back(self, sequence: tuple[int, ...]) -> None:
        """Complete a sequence later: a client came first."""
        self._sequences.insert(0, sequence)
