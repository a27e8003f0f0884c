"""Estimates each path's quality from samples, and chooses between paths. Pure.

A *path* is one pair of addresses between two nodes; a link has one path per network that the nodes share (Ethernet,
Wi-Fi). Each quantity of a path is estimated in the same way:

- the **median of the last five** samples (nine for pings, which are cheap): one probe during a busy moment changes
  nothing;
- **two successive samples that agree with each other and not with the rest** replace the history: a cable was moved,
  or a laptop was carried to another room. So one outlier has no effect, and a real change is recognised after two
  samples.

Paths are compared by the transfer time of a 256 KiB message. That lies between the few KiB of a decode step, where only
latency matters, and the megabytes of a prefill chunk. A link switches paths only if that saves 20 % of this time.
Smaller differences are noise, and every switch moves all of the link's connections to the new path. Switching back to a
recently left path requires it to be twice as fast.

A link is *degraded* once its bandwidth or latency has been over twice as bad as its best value for a minute.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

WINDOW = 5
DISAGREE = 1.5
"""Ratio above which two samples disagree. Probes of an idle link vary by 10 to 20 %; a change that matters to a plan is
larger."""
REFERENCE_BYTES = 256 * 1024
SWITCH_SHARE = 0.8
"""A link switches to a path whose transfer time is below this fraction of the current path's."""
RETURN_SHARE = 0.5
"""A link returns to a path that it recently left only if the transfer time is below this fraction of the current one.

This is stricter than `SWITCH_SHARE` to prevent flapping: a link's own traffic makes the path in use look slower than an
equally good idle path.
"""
RTT_NOISE_SECONDS = 1e-3
"""Round trips that differ by less than this count as equal, since a busy machine can cause the difference."""
DEGRADED_FACTOR = 2.0
DEGRADED_AFTER_SECONDS = 60.0
DEGRADED_SLACK_SECONDS = 2e-3
"""Extra round-trip time tolerated before a link counts as degraded. A busy machine can add this much."""
FAILURES_TO_LOSE = 2
"""Number of consecutive failed probes after which a path counts as broken.

One failure is not enough, because the peer may just have been restarting.
"""


class Figure:
    """A robust estimate of one positive quantity, from its last `window` samples."""

    def __init__(self, window: int = WINDOW) -> None:
        self._samples: deque[float] = deque(maxlen=window)

    def add(self, sample: float) -> None:
        """Add a sample; values that are not positive are ignored."""
        if sample <= 0:
            return
        *older, last = self._samples or (sample,)
        if (
            older
            and _disagree(sample, rest := statistics.median(older))
            and _disagree(last, rest)
            and not _disagree(sample, last)
        ):
            self._samples = deque((last,), maxlen=self._samples.maxlen)
        self._samples.append(sample)

    @property
    def value(self) -> float:
        """The median of the samples, or 0 before the first sample."""
        return statistics.median(self._samples) if self._samples else 0.0

    @property
    def deviation(self) -> float:
        """Mean distance of the samples from `value`."""
        value = self.value
        return statistics.fmean(abs(sample - value) for sample in self._samples) if self._samples else 0.0

    @property
    def samples(self) -> int:
        return len(self._samples)

    @property
    def in_doubt(self) -> bool:
        """True if the last sample disagrees with the earlier ones; another one would show whether the link changed."""
        *older, last = self._samples or (0.0,)
        return bool(older) and _disagree(last, statistics.median(older))


def _disagree(one: float, other: float) -> bool:
    return max(one, other) > DISAGREE * min(one, other)


@dataclass
class Path:
    """The measured latency and bandwidth of one network path: a pair of IP addresses between this node and a peer."""

    rtt: Figure = field(default_factory=Figure)
    message: Figure = field(default_factory=Figure)
    bandwidth_out: Figure = field(default_factory=Figure)
    """Rate at which the peer received this end's bytes."""
    bandwidth_in: Figure = field(default_factory=Figure)
    tried_at: float | None = None
    """When the last round-trip probe ended, successful or not; None before the first."""
    bulk_at: float | None = None
    """When the bandwidth was last measured, by a probe burst or from activation frames. None if never."""
    failures: int = 0
    """Number of consecutive probes of this path that failed."""
    doubts: int = 0
    """Number of consecutive bandwidth measurements that disagreed with earlier samples.

    Each one doubles the delay before the next burst, so that an unstable link does not exhaust the probe budget.
    """
    rtt_doubts: int = 0
    """Number of consecutive round-trip probes that disagreed with earlier samples.

    Each one doubles the delay before the next probe, because samples between busy machines may never agree.
    """

    @property
    def works(self) -> bool:
        return self.rtt.value > 0 and self.failures < FAILURES_TO_LOSE

    def forget_bandwidth(self) -> None:
        self.bandwidth_out, self.bandwidth_in, self.bulk_at, self.doubts = Figure(), Figure(), None, 0

    @property
    def in_doubt(self) -> bool:
        return self.rtt.in_doubt or self.bandwidth_out.in_doubt or self.bandwidth_in.in_doubt

    def add_bandwidth(self, out_bytes_per_second: float, in_bytes_per_second: float, now: float) -> None:
        """Add a bandwidth measurement from bursts or real frames; 0 for a direction that was not measured."""
        self.bandwidth_out.add(out_bytes_per_second)
        self.bandwidth_in.add(in_bytes_per_second)
        self.bulk_at = now
        self.doubts = self.doubts + 1 if self.in_doubt else 0

    def answered(self, rtt_seconds: float, message_seconds: float, now: float) -> None:
        self.rtt.add(rtt_seconds)
        self.message.add(message_seconds)
        self.tried_at, self.failures = now, 0
        self.rtt_doubts = self.rtt_doubts + 1 if self.rtt.in_doubt else 0

    def failed(self, now: float) -> None:
        self.tried_at = now
        self.failures += 1

    def message_seconds(self) -> float:
        """Transfer time of `REFERENCE_BYTES`, averaged over both directions; latency alone if no bandwidth is known."""
        rates = [rate for rate in (self.bandwidth_out.value, self.bandwidth_in.value) if rate]
        transfer = sum(REFERENCE_BYTES / rate for rate in rates) / len(rates) if rates else 0.0
        return self.rtt.value / 2 + transfer


def is_far_shorter(rtt_seconds: float, other_seconds: float) -> bool:
    """Whether `rtt_seconds` is under half of `other_seconds`, beyond the noise of a measurement."""
    return 2 * rtt_seconds + RTT_NOISE_SECONDS < other_seconds


def best_path(paths: Mapping[str, Path], present: str | None, just_left: Collection[str] = ()) -> str | None:
    """The peer address to use: the `present` one unless another path is clearly better. None if no path works.

    Paths with a known bandwidth are preferred; any other path is considered only if it has at least two RTT samples and
    a far shorter RTT.
    """
    working = {host: path for host, path in paths.items() if path.works}
    measured = {host: path for host, path in working.items() if path.bandwidth_out.value or path.bandwidth_in.value}
    shortest = min((path.rtt.value for path in measured.values()), default=0.0)
    near = {
        host: path
        for host, path in working.items()
        if path.rtt.samples > 1 and is_far_shorter(path.rtt.value, shortest)
    }
    usable = (measured | near) or working
    best = min(sorted(usable), key=lambda host: usable[host].message_seconds(), default=None)
    if best is None or present is None or present not in usable:
        return best
    share = RETURN_SHARE if best in just_left else SWITCH_SHARE
    return best if usable[best].message_seconds() < share * usable[present].message_seconds() else present


class Health:
    """Detects that a link has become much worse than it was."""

    def __init__(self) -> None:
        self._best_rtt = float("inf")
        self._best_rate = 0.0
        self._bad_since: float | None = None

    def update(self, rtt_seconds: float, bytes_per_second: float, now: float) -> None:
        """Update from the path's current estimates; 0 means unknown."""
        if rtt_seconds > 0:
            self._best_rtt = min(self._best_rtt, rtt_seconds)
        self._best_rate = max(self._best_rate, bytes_per_second)
        slow = 0 < bytes_per_second < self._best_rate / DEGRADED_FACTOR
        late = rtt_seconds > DEGRADED_FACTOR * self._best_rtt + DEGRADED_SLACK_SECONDS
        if not slow and not late:
            self._bad_since = None
        elif self._bad_since is None:
            self._bad_since = now

    def is_degraded(self, now: float) -> bool:
        return self._bad_since is not None and now - self._bad_since >= DEGRADED_AFTER_SECONDS
