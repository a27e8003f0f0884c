"""Records when this node could not respond, and classifies the cause.

To a neighbour, a laptop that sleeps, one that is overloaded and a link that drops packets all look the same: pings get
no reply. Only the laptop itself can tell them apart, by whether its own timers were late.

    what the node saw                                   verdict
    the clock jumped, or one very long stall            asleep
    many stalls, or hardly any processor time           overloaded
    one stall                                           frozen
    nothing                                             the network
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import trio

from meshinfer.system.hardware.power import suspended_seconds
from meshinfer.topology.card import Pace
from meshinfer.wire.dropouts import DropoutCause

_STALL_SECONDS = 0.5
"""Shortest event-loop stall that counts towards an overload. Shorter ones are common, and cause no ping loss."""
_FROZEN_SECONDS = 1.0
"""Shortest stall that can get this node declared dead. That takes 1.5 s, but a stall is measured up to 0.25 s short."""
_ASLEEP_SECONDS = 30.0
"""An event-loop stall of at least this length counts as system sleep, which the clock of Windows does not reveal."""
_OVERLOAD_STALLS, _OVERLOAD_SECONDS = 5, 60.0
"""This node counts as overloaded if its event loop stalls this many times within this many seconds."""
_HOLD_SECONDS = 30.0
"""How long this node still counts as overloaded after the last evidence. It covers three polls of the CPU load."""
_SETTLE_SECONDS = 8.0
"""How long after a stall's end lost pings and outages are still attributed to it. A ping waits up to 6 s."""
_KEPT = 1024
_CAUSES: tuple[DropoutCause, ...] = ("asleep", "overloaded", "frozen")
"""Causes of an outage, in order of precedence: an overloaded node also has stalls that count as "frozen"."""


def sleepless_time() -> float:
    """Seconds on a monotonic clock that also runs while the machine is suspended."""
    return trio.current_time() + round(suspended_seconds(), 1)  # rounding keeps simulations deterministic


class _Span(NamedTuple):
    start: float
    end: float
    cause: DropoutCause


class Standstills:
    """Records when this agent was asleep, stalled or overloaded. Pure: callers pass times from `sleepless_time`."""

    def __init__(self) -> None:
        self.started_at = 0.0
        self._stalls = deque[float](maxlen=_OVERLOAD_STALLS)
        self._spans = {cause: deque[_Span](maxlen=_KEPT) for cause in _CAUSES}

    def stood_still(self, seconds: float, now: float, *, was_asleep: bool = False) -> None:
        if was_asleep or seconds >= _ASLEEP_SECONDS:
            self._add(_Span(now - seconds, now, "asleep"))
            return
        if seconds >= _FROZEN_SECONDS:
            self._add(_Span(now - seconds, now, "frozen"))
        if seconds >= _STALL_SECONDS:
            self._stalls.append(now)
            if len(self._stalls) == _OVERLOAD_STALLS and now - self._stalls[0] <= _OVERLOAD_SECONDS:
                self._add(_Span(self._stalls[0], now + _HOLD_SECONDS, "overloaded"))

    def starved(self, now: float) -> None:
        """Record that other programs leave this node hardly any processor time."""
        self._add(_Span(now, now + _HOLD_SECONDS, "overloaded"))

    def pace(self, now: float) -> Pace:
        if (overloads := self._spans["overloaded"]) and overloads[-1].end > now:
            return "overloaded"
        is_recent = any(spans[-1].end > now - _SETTLE_SECONDS for spans in self._spans.values() if spans)
        return "stalled" if is_recent else "prompt"

    def cause_at(self, time: float) -> DropoutCause:
        """Why this node may have been silent at `time`."""
        if time < self.started_at:
            return "ended"
        for cause in _CAUSES:
            if any(each.start - 1 <= time <= each.end + _SETTLE_SECONDS for each in self._spans[cause]):
                return cause
        return "network"

    def _add(self, span: _Span) -> None:
        spans = self._spans[span.cause]
        if spans and spans[-1].end >= span.start:
            span = span._replace(start=min(spans.pop().start, span.start))
        spans.append(span)
