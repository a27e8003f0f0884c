"""Shares the time of an instance between its sessions: start-time fair queueing. Pure.

A prefill chunk takes as long as tens of decode steps, so taking turns by steps would give a long prompt nearly all the
time. Instead, each session has a *virtual time*: the seconds that its steps have taken. The lowest goes next. All
sessions of a micro-batch are charged its whole step, multiplied by `decode_weight`.

In a pipeline, a decode step waits behind every chunk in flight. So prefill also pauses while a micro-batch with a lower
virtual time is in flight.

Sessions compete like this only with those of their own priority (`Precedence`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

MOST_LEAD_SECONDS = 2.0
"""Limit on how far a session's virtual time can run ahead of the others', not counting its latest step.

This bounds how long the session must wait for the others to catch up.
"""
SHORT_RESPONSE_TOKENS = 32
"""A response's first tokens, up to this many, get as much time as a competing prefill; later tokens get less.

A short request therefore finishes quickly even while a long prompt is being prefilled.
"""

_HELD_SECONDS = 4.0
"""How long less urgent sessions are held back, before all sessions share the instance for `_SHARED_SECONDS`."""
_SHARED_SECONDS = 0.5

Turn = tuple[int, ...]
"""The session numbers that share one step: one prefilling session, or a decoding micro-batch."""


def decode_weight(generated_tokens: int, stages: int) -> int:
    """The factor by which a decode step's duration is multiplied when it is charged to its sessions.

    The factor favours prefill. With equal shares, a prefill would take three times as long while another session
    decodes, because the pipeline drains at each switch between prefill and decode.
    """
    return 1 if generated_tokens < SHORT_RESPONSE_TOKENS else 1 + stages**2


class FairShare:
    """Fair queueing among running sessions: the session that has used the least compute time goes next."""

    def __init__(self) -> None:
        self._times: dict[int, float] = {}
        self._now = 0.0
        """The lowest virtual time among competing sessions.

        Idle sessions are raised to it, so they accumulate no credit.
        """
        self._arrival = 0.0
        """The virtual time at which a new session starts.

        It grows with every step, so that a stream of new sessions cannot starve the others. It grows more slowly than
        the running sessions' virtual times, so that a new session is served first.
        """
        self._latest_growth = 0.0
        """How much the latest step adds to the virtual start time of new sessions (`_arrival`), at the next step.

        The delay credits a newly added session for having already waited during the latest step.
        """

    def add(self, session: int) -> None:
        self._times[session] = self._arrival

    def remove(self, session: int) -> None:
        del self._times[session]

    def charge(self, sessions: Iterable[int], seconds: float) -> None:
        """Charge `seconds` of virtual time to the `sessions` of a step. Ended sessions are ignored."""
        self._arrival, self._latest_growth = self._arrival + self._latest_growth, seconds / (len(self._times) + 1)
        if turn := tuple(session for session in sessions if session in self._times):
            start = min(self._start(turn), self._now + MOST_LEAD_SECONDS)
            self._times.update(dict.fromkeys(turn, start + seconds))

    def choose(
        self, prompts: Sequence[int], ready: Sequence[Turn], in_flight: Sequence[Turn], *, may_prefill: bool = True
    ) -> Turn | None:
        """Choose the sessions of the next step, or None to wait for a step in flight. Ties go to the first.

        Args:
            prompts: sessions with tokens to prefill.
            ready: micro-batches that can decode.
            in_flight: micro-batches whose tokens are being sampled.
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


class Precedence:
    """Holds less urgent work back while a more urgent session runs, with regular breaks so that it does not starve."""

    def __init__(self) -> None:
        self._held_until: float | None = None
        self._shared_until: float | None = None

    def favoured(self, priorities: Mapping[int, int], now: float) -> set[int] | None:
        """The most urgent of the running sessions, whose `priorities` are given. None if all compete equally now."""
        most = min(priorities.values(), default=0)
        favoured = {session for session, priority in priorities.items() if priority == most}
        if len(favoured) == len(priorities):
            self._held_until = self._shared_until = None
            return None
        if self._held_until is None or (self._shared_until is not None and now > self._shared_until):
            self._held_until, self._shared_until = now + _HELD_SECONDS, None
        if now < self._held_until:
            return favoured
        if self._shared_until is None:
            self._shared_until = now + _SHARED_SECONDS
        return None
