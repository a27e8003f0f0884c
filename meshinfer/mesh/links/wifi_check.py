"""Checks on request whether the Wi-Fi links to this node's neighbours doze or pause periodically.

    dense series     a ping every 15 ms: no radio dozes, so late replies are pauses of the link
    sparse series    silence ── ping ──► the peer's radio may doze; the peer holds its reply
                     silence ◄─ reply ── this node's radio may doze

A reply has the peer's timestamps. They give each one-way delay, except for the offset between the clocks, which
cancels out when the dense series' median is subtracted.
All neighbours are pinged together, because any frame keeps this node's radio awake.

The nodes' own periodic tasks could look like pauses of the link. So both ends watch their event loops, and discard each
ping during which one lagged. `wifi_patterns` analyses the rest. Failure detection and link estimates ignore all these
pings.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.mesh.links.probe_plan import is_idle
from meshinfer.mesh.links.wifi_patterns import LATE_SECONDS, RoundTrip, doze_seconds, pauses_in, periodic_pauses
from meshinfer.system.network.wifi import wifi_towards
from meshinfer.topology.graph import Topology
from meshinfer.transport.base import Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.wifi import TIMED_PING, RadioReport, TimedPing, TimedReply, WifiReport

_CALL_SECONDS = 3.0
_MOST_LINKS = 8
"""The maximum number of links in one check. With more, the pings would delay each other."""
_DENSE_GAP_SECONDS = 0.015
_DENSE_SECONDS, _LONG_DENSE_SECONDS = 4.0, 12.0
"""Duration of the rapid pings that detect periodic pauses of a Wi-Fi link, and their duration once a pause is seen.

The series must span four periods, so it detects periods of up to 3 s.
"""
_SILENCE_SECONDS = 0.2
"""The idle time before each ping that tests for Wi-Fi power saving. It must be long enough for a radio to doze.

Linux dozes after 100 ms, counted from a delayed acknowledgement that TCP may send 40 ms after a message.
"""
_BEACON_SECONDS = 0.1024
_ROUNDS, _MOST_ROUNDS = 8, 24
"""Minimum and maximum number of pings per link in the test for Wi-Fi power saving (dozing).

The test continues past the minimum while some frames were late, but too few to prove dozing. That can take many pings,
because the mesh's regular pings keep the radio awake during about half of the silences.
"""
_GOLDEN = 0.618
"""The idle time before each power-saving test ping grows by this fraction of a beacon interval, modulo one interval.

The pings thus sample all phases of the beacon cycle evenly.
"""
_WATCH_SECONDS = 0.005
_LATE_LOOP_SECONDS = 0.01
"""A ping is discarded if an event loop lagged by this much.

With a value near `LATE_SECONDS`, delays from busy cores would be attributed to the link.
"""
_RECENT_SECONDS = 0.05
"""How long a stall of the event loop counts as recent. A message that it has delayed is handled within this time."""


class _LoopWatch:
    """Measures the lag of this process's event loop. It runs only during a Wi-Fi check."""

    def __init__(self) -> None:
        self._until = -math.inf
        self._due = math.inf
        self._stalls: deque[tuple[float, float]] = deque(maxlen=64)
        """The (end time, duration) of each recent stall of the event loop."""
        self._calls = ChangeSignal()

    async def run(self) -> None:
        async for _ in self._calls.watch(from_start=True):
            while (now := trio.current_time()) < self._until:
                self._due = now + _WATCH_SECONDS
                await trio.sleep_until(self._due)
                if (late := trio.current_time() - self._due) > _WATCH_SECONDS:
                    self._stalls.append((trio.current_time(), late))
            self._due = math.inf

    def recent_seconds(self) -> float:
        """Return the event loop's current and recent lag, and keep measuring it for the duration of the next ping."""
        now = trio.current_time()
        self._until = now + _CALL_SECONDS
        self._calls.notify()
        return max(0.0, now - self._due) + sum(late for end, late in self._stalls if end > now - _RECENT_SECONDS)


@dataclass(frozen=True, slots=True)
class _Sample:
    ended_at: float
    out_seconds: float
    """The ping's one-way delay to the peer, plus the offset of the peer's clock from this node's."""
    back_seconds: float
    """The reply's one-way delay from the peer, minus the offset of the peer's clock from this node's."""


@dataclass(slots=True)
class _Link:
    own: RadioReport
    peer: RadioReport
    dense: list[_Sample] = field(default_factory=list[_Sample])
    sparse: list[_Sample] = field(default_factory=list[_Sample])
    has_failed: bool = False

    @property
    def round_trips(self) -> list[RoundTrip]:
        return [RoundTrip(each.ended_at, each.out_seconds + each.back_seconds) for each in self.dense]

    @property
    def is_measured(self) -> bool:
        """Whether the link has a result: no ping failed, and enough samples were free of event loop lag."""
        return not self.has_failed and len(self.sparse) >= _ROUNDS // 2

    def wake_delays(self) -> list[tuple[RadioReport, list[float]]]:
        """For this node's radio and the peer's, the extra delay of each frame that it received after a silence."""
        out = statistics.median(each.out_seconds for each in self.dense)
        back = statistics.median(each.back_seconds for each in self.dense)
        return [
            (self.own, [each.back_seconds - back for each in self.sparse if self.own.adapter]),
            (self.peer, [each.out_seconds - out for each in self.sparse if self.peer.adapter]),
        ]

    def is_in_doubt(self) -> bool:
        dense = self.round_trips
        delays = (each for _, each in self.wake_delays())
        return any(max(each, default=0) > LATE_SECONDS and not doze_seconds(each, dense) for each in delays)

    def report(self) -> WifiReport:
        dense = self.round_trips
        own, peer = (replace(end, doze_seconds=doze_seconds(each, dense)) for end, each in self.wake_delays())
        pauses = periodic_pauses(dense)
        return WifiReport(own, peer, True, *((pauses.seconds, pauses.period_seconds) if pauses else ()))


class WifiCheck:
    """Checks this node's links, and answers the checks of its neighbours while `run` is active.

    Args:
        transport: for the pings.
        topology: shows whether any node is busy.
        adapter_towards: returns the Wi-Fi adapter that reaches a host, or an empty string.
    """

    def __init__(
        self,
        transport: Transport,
        topology: Callable[[], Topology],
        adapter_towards: Callable[[str], str] = wifi_towards,
    ) -> None:
        self._transport, self._topology, self._adapter_towards = transport, topology, adapter_towards
        self._watch, self._one_check = _LoopWatch(), trio.Lock()
        self._adapters: dict[str, str] = {}
        """Cached Wi-Fi adapter by peer host. A peer's host changes when its link moves between Wi-Fi and a cable."""
        self._adapters_until = -math.inf
        transport.serve(TIMED_PING, self._on_ping)

    async def run(self) -> None:
        await self._watch.run()

    async def check(self) -> list[WifiReport]:
        """Check the direct links that use Wi-Fi, which takes 8 to 30 s if there are any."""
        async with self._one_check:
            links = await self._wifi_links()
            is_quiet = self._is_quiet()
            if is_quiet:
                async with trio.open_nursery() as nursery:
                    for link in links:
                        nursery.start_soon(self._dense_series, link)
                is_quiet = self._is_quiet() and await self._sparse_series(links)
        return [
            each.report() if is_quiet and each.is_measured else WifiReport(each.own, each.peer, is_measured=False)
            for each in links
        ]

    def _is_quiet(self) -> bool:
        """Whether no node runs a request or transfer, whose traffic would keep radios awake and mimic link pauses."""
        return all(is_idle(card) and not card.transfers for card in self._topology().nodes)

    async def _wifi_links(self) -> list[_Link]:
        links: list[_Link] = []

        async def greet(peer: NodeId) -> None:
            try:
                theirs = (await self._call(peer, 0.0)).adapter
            except MeshinferError:
                return
            if (own := self._adapter(peer)) or theirs:
                links.append(_Link(RadioReport(self._transport.node_id, own), RadioReport(peer, theirs)))

        async with trio.open_nursery() as nursery:
            for peer in filter(self._transport.peer_host, self._transport.peers()):
                nursery.start_soon(greet, peer)
        return sorted(links, key=lambda each: each.peer.node_id)[:_MOST_LINKS]

    async def _dense_series(self, link: _Link) -> None:
        began = trio.current_time()
        for seconds in (_DENSE_SECONDS, _LONG_DENSE_SECONDS):
            while trio.current_time() < began + seconds and not link.has_failed:
                await self._ping(link, link.dense, 0.0)
                await trio.sleep(_DENSE_GAP_SECONDS)
            if not pauses_in(link.round_trips):
                break
        link.has_failed |= len(link.dense) < _ROUNDS

    async def _sparse_series(self, links: Sequence[_Link]) -> bool:
        """Ping each link after silences that let its radios doze. Returns whether the mesh is still idle."""
        for number in range(_MOST_ROUNDS):
            links = [each for each in links if not each.has_failed]
            if not any(len(each.sparse) < _ROUNDS or each.is_in_doubt() for each in links):
                break
            silence_seconds = _SILENCE_SECONDS + number * _GOLDEN % 1 * _BEACON_SECONDS
            await trio.sleep(silence_seconds)
            async with trio.open_nursery() as nursery:
                for link in links:
                    nursery.start_soon(self._ping, link, link.sparse, silence_seconds)
        return self._is_quiet()

    async def _ping(self, link: _Link, samples: list[_Sample], hold_seconds: float) -> None:
        late_seconds, began = self._watch.recent_seconds(), trio.current_time()
        try:
            reply = await self._call(link.peer.node_id, hold_seconds)
        except MeshinferError:
            link.has_failed = True
            return
        now = trio.current_time()
        if max(late_seconds, reply.late_seconds, self._watch.recent_seconds()) < _LATE_LOOP_SECONDS:
            samples.append(_Sample(now, reply.received_at - began, now - reply.sent_at))
        elif samples and samples[-1].ended_at > began - _RECENT_SECONDS:
            # Discard the previous sample too. The stall may have delayed its reply after the peer had timestamped it,
            # which only the present reply reveals.
            samples.pop()

    async def _call(self, peer: NodeId, hold_seconds: float) -> TimedReply:
        request = encode(TimedPing(hold_seconds))
        return decode(TimedReply, await self._transport.call(peer, TIMED_PING, request, _CALL_SECONDS))

    async def _on_ping(self, caller: NodeId, payload: bytes) -> bytes:
        request, adapter = decode(TimedPing, payload), self._adapter(caller)
        late_seconds, received_at = self._watch.recent_seconds(), trio.current_time()
        await trio.sleep(request.hold_seconds)
        late_seconds = max(late_seconds, self._watch.recent_seconds())
        return encode(TimedReply(received_at, trio.current_time(), late_seconds, adapter))

    def _adapter(self, peer: NodeId) -> str:
        """The Wi-Fi adapter towards `peer`. It is remembered while pings follow each other, as the lookup is slow."""
        now = trio.current_time()
        if now > self._adapters_until:
            self._adapters.clear()
        self._adapters_until = now + _CALL_SECONDS
        if not (host := self._transport.peer_host(peer)):
            return ""
        if host not in self._adapters:
            self._adapters[host] = self._adapter_towards(host)[:64]
        return self._adapters[host]
