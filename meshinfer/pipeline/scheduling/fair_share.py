"""Shares the time of an instance between its sessions: start-time fair queueing. Pure.

A prefill chunk takes as long as tens of decode steps, so taking turns by steps would give a long prompt nearly all the
time. Instead, each session has a *virtual time*: the seconds that its steps have taken. The lowest goes next. All
sessions of a micro-batch are charged its whole step, with its `decode_weight`.

In a pipeline, a decode step waits behind every chunk in flight. So prefill also pauses while a micro-batch with a lower
virtual time is in flight.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

MOST_LEAD_SECONDS = 2.0
"""A session that ran out of turn is at most this far ahead of the others, plus one step. It may have to wait that long."""
SHORT_RESPONSE_TOKENS = 32
"""A response has an equal share for this many tokens, so that a short question passes a long prompt."""

Turn = tuple[int, ...]
"""The sessions of one step: a prompt, or a micro-batch."""


def decode_weight(generated_tokens: int, stages: int) -> int:
    """How many times its duration a decode step is charged.

    With equal shares, a prompt takes three times as long beside a response, because the pipeline drains at each change of turns.
    """
    return 1 if generated_tokens < SHORT_RESPONSE_TOKENS else 1 + stages**2


class FairShare:
    """The virtual times of the running sessions."""

    def __init__(self) -> None:
        self._times: dict[int, float] = {}
        self._now = 0.0
        """The lowest virtual time of those that compete. A session that did not compete has saved nothing."""
        self._arrival = 0.0
        """Virtual time of a new session. It grows with every step, so that a stream of new sessions starves nobody, and
        more slowly than the others', so that a new session goes first."""
        self._latest_growth = 0.0
        """Reaches `_arrival` one step late, because a session that is added after a step has waited during it."""

    def add(self, session: int) -> None:
        self._times[session] = self._arrival

    def remove(self, session: int) -> None:
        del self._times[session]

    def charge(self, sessions: Iterable[int], seconds: float) -> None:
        """Record that a step of `sessions` took `seconds`. Those that have ended are ignored."""
        self._arrival, self._latest_growth = self._arrival + self._latest_growth, seconds / (len(self._times) + 1)
        if turn := tuple(session for session in sessions if session in self._times):
            start = min(self._start(turn), self._now + MOST_LEAD_SECONDS)
            self._times.update(dict.fromkeys(turn, start + seconds))

    def choose(
        self, prompts: Sequence[int], ready: Sequence[Turn], in_flight: Sequence[Turn], *, may_prefill: bool = True
    ) -> Turn | None:
        """Whose step is next; None if it is better to wait for an answer. Among equals the first one wins.

        Args:
            prompts: sessions with tokens to prefill.
            ready: micro-batches that can decode.
            in_flight: those whose tokens are being sampled.
            may_prefill: whether the pipeline has room for another chunk.
        """
        prefills = [(session,) for session in prompts]
        first = min((*ready, *prefills, *in_flight), key=self._start, default=None)
        if first is None:
            return None
        self._now = self._start(first)
        self._arrival = max(self._arrival, self._now)
        if may_prefill and first in prefills:
            return first
        return min(ready, key=self._start, default=None)

    def _start(self, turn: Turn) -> float:
        return max(self._now, min(self._times[session] for session in turn))
