"""Recognises a dozing radio and periodic pauses in the delays of a link. Pure.

Ordinary Wi-Fi also delays frames, at random. So a pattern counts only if chance explains it less than once in a
thousand checks.
"""

from __future__ import annotations

import bisect
import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations

_CHANCE = 1e-3
LATE_SECONDS = 0.02
"""A frame is late if it takes this much longer than usual.

A dozing radio delays a frame by 0 to 102 ms (one beacon interval), so a higher threshold misses more of those delays.
"""
_LEAST_LATE_SHARE = 0.02
"""Minimum assumed fraction of frames that Wi-Fi delays by chance, even if a short series of pings showed none."""
_PAUSE_SECONDS = 0.03
"""The least extra delay of a ping that counts as a pause of the Wi-Fi link. AirDrop's pauses last 50 to 100 ms."""
_SHORTEST_PERIOD_SECONDS = 0.2
_LEAST_PAUSES = 4
_TOLERANCE_SECONDS = 0.02
"""How far a periodic pause may begin or end from the time that the period predicts (its *beat*)."""
_LEAST_BEATS_SHARE = 0.7
"""The fraction of the predicted times (beats) at which a pause must occur for the pauses to count as periodic."""
_MOST_PAUSES = 120
"""Only this many of a link's longest pauses are searched for a period, which limits a search to tens of ms."""


@dataclass(frozen=True, slots=True)
class RoundTrip:
    """One round trip from a series of pings sent so rapidly that no Wi-Fi radio can enter power saving."""

    ended_at: float
    seconds: float


@dataclass(frozen=True, slots=True)
class LinkPauses:
    seconds: float
    period_seconds: float


def doze_seconds(extra_seconds: Sequence[float], dense: Sequence[RoundTrip]) -> float:
    """The median delay that the receiver's Wi-Fi power saving (dozing) adds, or 0 if it does not doze.

    `extra_seconds` says how much longer than usual each frame took that followed a silence.
    """
    late = [each for each in extra_seconds if each > LATE_SECONDS]
    if not late or len(dense) < 2:
        return 0.0
    extras = [each.seconds for each in _beyond_usual(dense, LATE_SECONDS)]
    # One ping spans a whole pause, so the share of late pings alone would understate the time that pauses take.
    share = max(_LEAST_LATE_SHARE, len(extras) / len(dense), sum(extras) / _duration(dense))
    return statistics.median(late) if _at_least(len(late), len(extra_seconds), share) < _CHANCE else 0.0


def pauses_in(dense: Sequence[RoundTrip]) -> list[RoundTrip]:
    """The pings that a pause of the link delayed, each with only its delay beyond the usual round trip."""
    return _beyond_usual(dense, _PAUSE_SECONDS)


def periodic_pauses(dense: Sequence[RoundTrip]) -> LinkPauses | None:
    """The length and period of link pauses that recur regularly throughout the pings `dense`, or None."""
    pauses = sorted(pauses_in(dense), key=lambda each: each.seconds)[-_MOST_PAUSES:]
    if len(pauses) < _LEAST_PAUSES:
        return None
    # The pauses of two radios can overlap, and then only their beginnings or only their ends are periodic.
    ends = {each.ended_at: each.seconds for each in pauses}
    beginnings = {each.ended_at - each.seconds: each.seconds for each in pauses}
    found = [
        (len(hits), LinkPauses(statistics.median(lengths[at] for at in hits), period))
        for lengths in (ends, beginnings)
        for hits, period in _beats(sorted(lengths), _duration(dense))
    ]
    return max(found, key=lambda each: each[0])[1] if found else None


def _beats(times: Sequence[float], duration: float) -> Iterator[tuple[list[float], float]]:
    """Yield each statistically significant periodic series in `times` that spans most of `duration`, and its period."""
    # Each pair of early pauses proposes a period. Pauses that recur throughout must begin early, so later pairs are skipped.
    pairs = [
        (first, second)
        for first, second in combinations(times[: max(_LEAST_PAUSES, min(len(times) // 3, 16))], 2)
        if _SHORTEST_PERIOD_SECONDS <= second - first <= duration / (_LEAST_PAUSES - 1)
    ]
    by_chance = 2 * _TOLERANCE_SECONDS * len(times) / duration
    for first, second in pairs:
        hits, period = _on_beat(times, first, second - first)
        beats = max(len(hits), math.floor(duration / period))
        if len(hits) < max(_LEAST_PAUSES, _LEAST_BEATS_SHARE * beats):
            continue
        # The pair defines the period, so its own two hits are no evidence. The factor corrects for multiple
        # comparisons: each pair is tried for both beginnings and ends.
        if 2 * len(pairs) * _at_least(len(hits) - 2, beats - 2, by_chance) < _CHANCE:
            yield hits, period


def _on_beat(times: Sequence[float], first: float, period: float) -> tuple[list[float], float]:
    """The `times` that lie near `first` plus a multiple of `period`, and the period as refined by them."""
    hits: list[float] = []
    beat = 0
    while (earliest := first + beat * period - _TOLERANCE_SECONDS) <= times[-1]:
        if (at := times[bisect.bisect_left(times, earliest)]) <= earliest + 2 * _TOLERANCE_SECONDS:
            hits.append(at)
            period = (at - first) / beat if beat else period
        beat += 1
    return hits, period


def _beyond_usual(dense: Sequence[RoundTrip], least_seconds: float) -> list[RoundTrip]:
    usual = statistics.median(each.seconds for each in dense) if dense else 0.0
    return [RoundTrip(each.ended_at, each.seconds - usual) for each in dense if each.seconds > usual + least_seconds]


def _duration(dense: Sequence[RoundTrip]) -> float:
    return dense[-1].ended_at - dense[0].ended_at + dense[0].seconds


def _at_least(count: int, trials: int, share: float) -> float:
    """The probability of `count` or more successes in `trials`, each with the probability `share`."""
    share = min(1.0, share)
    return sum(math.comb(trials, k) * share**k * (1 - share) ** (trials - k) for k in range(max(0, count), trials + 1))
