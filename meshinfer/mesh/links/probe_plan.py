"""Decides which path of a link to probe next. Pure: the driver passes in its measurements and gets the next probe.

Round-trip probes are cheap (45 KiB) and come first: every path is measured within seconds of its appearance, so that
a planner has figures. Bandwidth bursts cost megabytes and disturb the link that they measure. So they run only

- while no runner is active at either end, except for a path's first burst if it is needed to choose between paths,
- if neither a burst nor a real frame has measured the bandwidth for ten minutes (real frames are the better
  measurement, since their transfer time is what a plan predicts), or earlier if the last sample disagrees with the
  others,
- within the byte budgets of both ends.

The node with the lower id probes both directions and chooses the path. If its probes fail on every path, the other node
takes over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from meshinfer.base.backoff import Backoff
from meshinfer.mesh.addresses import nearness
from meshinfer.mesh.links.path_estimate import Path, is_far_shorter
from meshinfer.topology.card import NodeCard
from meshinfer.transport.addresses import format_address

ROUND_TRIPS_SECONDS = 120.0
"""Interval of round-trip probes on the path in use. Halving it doubles their cost of 1.4 MB an hour per link."""
EARLY_ROUND_TRIPS_SECONDS = {1: 5.0, 2: 5.0, 3: 10.0}
"""Shorter intervals for the first round-trip probes, by number of samples so far.

The first samples are taken while agents start and benchmark their engines. They can be far too high (4 ms instead of
0.2 ms). Without prompt repeats, that would rule out tensor parallelism for a minute.
"""
OTHERS_SECONDS = 300.0
"""Round-trip probe interval on working paths that are not in use.

It bounds how late a better path is noticed if no card announces a change.
"""
WATCHED_SECONDS = 15.0
"""Round-trip probe interval on unused paths while a model runs and the current path's RTT exceeds 1 ms.

The short interval finds a faster path, such as a cable, sooner. It costs 11 MB an hour per path.
"""
LOST_SECONDS = 15.0
"""Probe interval on paths that do not work, such as an unplugged cable.

A failing probe blocks a thread for up to 2 s.
"""
BURSTS_SECONDS = 600.0
"""Interval between bandwidth probes on the path in use. A measurement from activation frames restarts it."""
EARLY_BURSTS_SECONDS = {1: 20.0, 2: 60.0}
"""Shorter intervals after a path's first and second bandwidth probe, by number of samples so far.

The first probes run while agents start and the machines are busy: they have shown 10 Mbit/s on links of 40. Such a
figure would otherwise stand for ten minutes.
"""
OTHERS_BURSTS_SECONDS = 3600.0
DOUBT_SECONDS = 10.0
"""Delay before probing a path again after an outlying sample. It doubles while the samples keep disagreeing."""
MAX_PATHS = 4
"""Maximum number of paths measured per link.

This covers a laptop's Ethernet, Wi-Fi, Thunderbolt bridge and one virtual network.
"""

Kind = Literal["round trips", "bursts"]


@dataclass(frozen=True, slots=True)
class Job:
    """A link probe to run: the peer's address, and whether to measure latency or bandwidth."""

    host: str
    kind: Kind


def candidate_hosts(addresses: Iterable[str], connected_host: str | None, own_addresses: Iterable[str]) -> list[str]:
    """IPv4 hosts at which the peer may be reachable, the most likely first.

    The host of the current connection counts even if the card does not list it, because it is known to work. A peer on
    this machine is reached over loopback. Links without IPv4 are measured only by the agents' pings, and use the host
    of their connection.
    """
    own = tuple(own_addresses)
    hosts = dict.fromkeys(address.rpartition(":")[0].strip("[]") for address in addresses)
    known = [connected_host] if connected_host else []
    near = sorted(hosts, key=lambda host: nearness(format_address(host, 1), own))
    reachable = (host for host in near if nearness(format_address(host, 1), own)[0] < 2)
    found = [host for host in dict.fromkeys([*known, *reachable]) if ":" not in host]
    if any(host.startswith("127.") for host in found):
        # This machine's other addresses are no faster than loopback, and their channels break when an adapter goes away.
        own_hosts = {address.rpartition(":")[0] for address in own}
        found = [host for host in found if host.startswith("127.") or host not in own_hosts]
    return found[:MAX_PATHS]


def is_idle(card: NodeCard) -> bool:
    """Whether all runners of the node are idle, so that a bandwidth probe and inference cannot disturb each other."""
    return all(seat.sessions == 0 and seat.state != "linking" and not seat.loads for seat in card.seats)


def contenders(paths: Mapping[str, Path], chosen: str | None) -> list[str]:
    """The paths whose bandwidth must be measured before the best path can be chosen, the one in use first."""
    working = {host: path for host, path in paths.items() if path.works}
    if chosen is None or chosen not in working or len(working) < 2:
        return []
    rtt_seconds = working[chosen].rtt.value
    unknown = (
        host
        for host, path in working.items()
        if path.bulk_at is None and not is_far_shorter(rtt_seconds, path.rtt.value)
    )
    return sorted(unknown, key=lambda host: host != chosen)


def next_job(
    paths: Mapping[str, Path], chosen: str | None, now: float, *, may_burst: bool, is_watched: bool = False
) -> Job | None:
    """The most urgent probe of one link that is due at `now`.

    Args:
        paths: the candidate paths by the peer's host, the most likely first.
        chosen: the path in use; None before the first choice.
        now: the current time, on the same clock as the paths' timestamps.
        may_burst: both ends are idle and the budget is not used up.
        is_watched: a better path would speed up a running model.
    """
    for host, path in paths.items():
        if path.tried_at is None:
            return Job(host, "round trips")
    for host, path in paths.items():
        assert path.tried_at is not None
        if not path.works:
            # Retry soon after one failure, and rarely after several.
            wait = LOST_SECONDS if path.failures > 1 else 1.0
        else:
            wait = OTHERS_SECONDS
            if is_watched:
                wait = EARLY_ROUND_TRIPS_SECONDS.get(path.rtt.samples, WATCHED_SECONDS)
            if host == chosen:
                wait = EARLY_ROUND_TRIPS_SECONDS.get(path.rtt.samples, ROUND_TRIPS_SECONDS)
            if path.rtt.in_doubt:
                wait = min(wait, Backoff(DOUBT_SECONDS).seconds(path.rtt_doubts - 1))
        if now - path.tried_at >= wait:
            return Job(host, "round trips")
    if not may_burst:
        return None
    in_order = sorted(paths.items(), key=lambda item: (item[1].bulk_at is not None, item[0] != chosen))
    for host, path in in_order:
        wait = BURSTS_SECONDS if host == chosen else OTHERS_BURSTS_SECONDS
        if host == chosen:
            samples = max(path.bandwidth_out.samples, path.bandwidth_in.samples)
            wait = EARLY_BURSTS_SECONDS.get(samples, wait)
        if path.in_doubt:
            wait = min(wait, Backoff(DOUBT_SECONDS).seconds(path.doubts))
        if path.works and (path.bulk_at is None or now - path.bulk_at >= wait):
            return Job(host, "bursts")
    return None


WINDOW_SECONDS = 3600.0


class ProbeBudget:
    """Limits the bytes spent on link probes in any sliding hour."""

    def __init__(self, bytes_per_hour: int) -> None:
        self._limit = bytes_per_hour
        self._spent: deque[tuple[float, int]] = deque()
        """The (time, bytes spent) of each probe, oldest first. `available` drops entries older than an hour."""
        self._total = 0
        self._reserved = 0

    def available(self, now: float) -> int:
        while self._spent and self._spent[0][0] <= now - WINDOW_SECONDS:
            self._total -= self._spent.popleft()[1]
        return max(0, self._limit - self._total - self._reserved)

    def reserve(self, wanted_bytes: int, now: float) -> int:
        """Reserve up to `wanted_bytes`, as far as available. Must be followed by `settle`."""
        granted = min(wanted_bytes, self.available(now))
        self._reserved += granted
        return granted

    def settle(self, reserved_bytes: int, used_bytes: int, now: float) -> None:
        """Release a reservation, and charge `used_bytes` to the budget.

        Round-trip probes are charged here too. They reserve nothing, so the budget never blocks them.
        """
        self._reserved -= reserved_bytes
        self._total += used_bytes
        if used_bytes:
            self._spent.append((now, used_bytes))

    def spent(self, now: float) -> int:
        """Bytes spent on link probes in the last hour."""
        self.available(now)
        return self._total
