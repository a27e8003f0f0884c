"""One end's state of the link to a neighbour: the measured paths, the path in use, and what is announced. Pure.

A *path* is one pair of addresses. One of the two ends decides which path the link uses: it measures all of them and
takes the best. The other end knows only that path, from the decider's reports. Either end may become the decider, so
a `LinkState` holds both its own measurements and the reported ones; its own choice has priority.

Announced figures have hysteresis: a figure changes only when the estimate has moved by a fifth. So an idle mesh
repeats its announcements unchanged.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, field, replace
from typing import Literal

from meshinfer.base.backoff import Backoff
from meshinfer.base.ids import NodeId
from meshinfer.mesh.links.path_estimate import FAILURES_TO_LOSE, Health, Path, best_path
from meshinfer.mesh.links.probe_plan import candidate_hosts
from meshinfer.topology.link import Link, off_the_wire
from meshinfer.wire.messages import LinkReport

STEADY_SHARE = 0.2
"""A link's gossiped latency or bandwidth is updated only when its estimate has changed by more than this fraction."""
HOLD_SECONDS = 5.0
"""Hold-down time: a network path that failed while in use is not tried again for this long.

The time doubles with each loss, so that a loose cable is soon avoided.
"""
MAX_HOLD_SECONDS = 300.0
_HOLDS = Backoff(HOLD_SECONDS, MAX_HOLD_SECONDS)
MEMORY_SECONDS = 600.0
"""How long a link remembers that a network path failed or was switched away from, in order to prevent flapping."""

LinkChange = Literal["none", "drift", "first"]
"""How a link's announced measurements changed.

"drift" means that a known value changed, and "first" that a value was measured for the first time.
"""


@dataclass(frozen=True, slots=True)
class LinkInputs:
    """The addresses from which a link's candidate paths are derived."""

    addresses: tuple[str, ...] = ()
    """The peer's addresses, from its card."""
    connected_host: str | None = None
    own_addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AnnouncedFigures:
    """The measurements of a link that this node publishes in its announcement. 0 means unknown."""

    bandwidth_bytes_per_second: float = 0.0
    rtt_seconds: float = 0.0
    """Round trip of a probe frame, its transmission time included."""
    message_seconds: float = 0.0
    degraded: bool = False


@dataclass
class LinkState:
    """This node's measurements of the network paths to one neighbour, and the choice among those paths."""

    since: float
    inputs: LinkInputs = field(default_factory=LinkInputs)
    paths: dict[str, Path] = field(default_factory=dict[str, Path])
    """The paths that this end measures, by the peer's host. The path that the peer has chosen is in `reported`."""
    chosen: str | None = None
    """The peer's host on the path that this node chose. None if the peer chooses the path, or if no path works."""
    reported: Path = field(default_factory=Path)
    """The measurements that the peer has reported for the network path that it chose for this link."""
    reported_host: str | None = None
    """The peer's host on the path that the peer has chosen. None unless the peer's card confirms it."""
    reported_at: float | None = None
    announced: AnnouncedFigures = field(default_factory=AnnouncedFigures)
    busy: bool = False
    """Whether a probe of this link is in progress."""
    not_before: float = 0.0
    """Earliest time of the next probe."""
    arrival_reported_at: float = float("-inf")
    """When the bandwidth of frames from the peer was last reported to it."""
    _health: Health = field(default_factory=Health)
    relay: NodeId | None = None
    """The member that relayed this link while it was measured, or None for a direct link."""
    _connected_host: str | None = None
    _losses: dict[str, tuple[float, int]] = field(default_factory=dict[str, tuple[float, int]])
    """For each host of the peer: when the path to it last failed, and how many recent failures preceded that.

    This is stored apart from `paths`, because unplugging a cable removes the host from `paths`.
    """
    _left_at: dict[str, float] = field(default_factory=dict[str, float])

    @property
    def current(self) -> Path:
        return self.paths[self.chosen] if self.chosen else self.reported

    @property
    def host(self) -> str | None:
        """The verified host at which runners dial the peer; None until both ends agree on one."""
        return self.chosen or self.reported_host

    def set_inputs(self, inputs: LinkInputs) -> None:
        """Update the possible paths. Measurements of paths that remain are kept."""
        if inputs == self.inputs:
            return
        if not set(inputs.own_addresses) <= set(self.inputs.own_addresses):
            for path in self.paths.values():  # Probe all paths again: a new network adapter may reach the same hosts.
                path.tried_at = None
        self.inputs = inputs
        hosts = candidate_hosts(inputs.addresses, inputs.connected_host, inputs.own_addresses)
        self.paths = {host: self.paths.get(host) or Path() for host in (hosts[:1] if self.relay else hosts)}
        if self.chosen not in self.paths:
            self.chosen = None

    def connected_at(self, host: str | None, now: float) -> None:
        """Record the peer's `host` on the current agent-to-agent connection.

        If that connection has moved off the chosen path (see `mesh.paths`), the path is marked as lost.
        """
        before, self._connected_host = self._connected_host, host or self._connected_host
        if not host or not before or host == before or before != self.host:
            return
        if self.reported_host == before:
            self.reported_host = None
        if self.chosen and any(path.works for each, path in self.paths.items() if each != before):
            self.current.failures, self.current.tried_at = FAILURES_TO_LOSE, None
            self.chosen = None
            self._hold(before, now)

    def open_paths(self, now: float) -> dict[str, Path]:
        """Return the paths that may be used, which excludes recently lost paths during their hold-down time.

        If none of the remaining paths works, all paths are returned.
        """
        held = {host for host, (at, earlier) in self._losses.items() if now < at + _HOLDS.seconds(earlier)}
        paths = {host: path for host, path in self.paths.items() if host not in held}
        return paths if any(path.works for path in paths.values()) else self.paths

    def _hold(self, host: str, now: float) -> None:
        self._losses = {each: loss for each, loss in self._losses.items() if now < loss[0] + MEMORY_SECONDS}
        self._losses[host] = now, self._losses[host][1] + 1 if host in self._losses else 0

    def choose(self, now: float = 0.0) -> bool:
        """Switch to the best path. Returns whether the path changed."""
        self._left_at = {host: at for host, at in self._left_at.items() if now < at + MEMORY_SECONDS}
        best = best_path(self.open_paths(now), self.chosen, self._left_at)
        if best == self.chosen:
            return False
        if self.chosen and self.current.works and self.current.bulk_at is not None:
            self._left_at[self.chosen] = now
        self.chosen, self._health = best, Health()
        return True

    def peer_chose(self, host: str | None, report: LinkReport, now: float) -> None:
        """Record the path that the peer has chosen, with the measurements that it reports.

        `host`: the peer's address on that path; None if this node cannot dial it.
        """
        if host != self.reported_host:
            self.reported_host, self.reported, self._health = host, Path(), Health()
        self.reported_at = now
        self.reported.answered(report.rtt_seconds, report.message_seconds, now)
        if report.bandwidth_bytes_per_second:
            self.reported.add_bandwidth(report.bandwidth_bytes_per_second, 0.0, now)

    def update_announced(self, now: float, *, has_overloaded_end: bool = False) -> LinkChange:
        """Refresh the link measurements to gossip. Slowness caused by an overloaded node is not degradation."""
        path, before = self.current, self.announced
        self._health.update(*((0.0, 0.0) if has_overloaded_end else (path.rtt.value, path.bandwidth_out.value)), now)
        self.announced = AnnouncedFigures(
            _with_hysteresis(before.bandwidth_bytes_per_second, path.bandwidth_out.value),
            _with_hysteresis(before.rtt_seconds, path.rtt.value),
            _with_hysteresis(before.message_seconds, path.message.value),
            self._health.is_degraded(now),
        )
        if self.announced == before:
            return "none"
        is_first = any(new and not old for old, new in zip(astuple(before), astuple(self.announced), strict=True))
        return "first" if is_first else "drift"

    def with_figures(self, link: Link) -> Link:
        """`link` with the announced measurements added."""
        announced = self.announced
        return replace(
            link,
            bandwidth_bytes_per_second=announced.bandwidth_bytes_per_second,
            channel_rtt_seconds=off_the_wire(announced.rtt_seconds, announced.bandwidth_bytes_per_second),
            message_seconds=announced.message_seconds,
            degraded=announced.degraded,
        )


def _with_hysteresis(announced: float, value: float) -> float:
    """`value` if it differs from `announced` by more than a fifth, else `announced`."""
    return value if value and abs(value - announced) > STEADY_SHARE * announced else announced
