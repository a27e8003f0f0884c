"""Starts the probes of this node's links and keeps their results. The probes run in `transport.probe_channel`.

The results are latency and bandwidth to each neighbour, in both directions, as runners see them:

    real frames ──► runner ──► its agent ─────┐
    probe channel ──► deciding end ───────────┼──► paths, estimates ──► links of this node's announcement
    reports of the peer ──────────────────────┘          └──► best_host: the address that runners dial

Each link is published by its source. The rate at which bytes *arrive* is known only to the target, which therefore
reports it to the source. The end with the lower id chooses the pair of addresses, since it has measured all of them;
its reports name the pair, so both ends and their runners use the same one.

`probe_plan` decides what to probe when, and `path_estimate` and `state` evaluate the samples. `probe_offers`
answers the probes of other nodes. `far_links` handles links to nodes that are not neighbours.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import move_on_at_tick, own_dormancy
from meshinfer.base.units import KIB, format_bytes, format_seconds
from meshinfer.mesh.links.coordinates import OwnCoordinate
from meshinfer.mesh.links.path_estimate import RTT_NOISE_SECONDS, is_far_shorter
from meshinfer.mesh.links.probe_offers import ProbeChannels, ProbeOffers
from meshinfer.mesh.links.probe_plan import (
    DOUBT_SECONDS,
    Job,
    ProbeBudget,
    candidate_hosts,
    contenders,
    is_idle,
    next_job,
)
from meshinfer.mesh.links.state import LinkChange, LinkInputs, LinkState
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.routes import Routes
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.transport.base import Transport
from meshinfer.transport.probe_channel import BULK_BYTES, LinkMeasurement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import LINK_PROBE, LINK_REPORT, Done, LinkProbe, LinkProbeOffer, LinkReport

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
"""Polling interval for due probes. A new neighbour's first probe starts within this time."""
JOBS_AT_ONCE = 4
"""Maximum parallel round-trip probes, each on a different link. A bandwidth burst runs alone."""
_DORMANT_SECONDS = 360.0
"""Polling interval for due link probes on a dormant (idle) node, where probes would otherwise cost more than pings."""
_WAKE_SECONDS = 5.0
"""Link probes wait this long after an idle node wakes, so that cards show which runners are too busy to disturb."""
CALL_SECONDS = 3.0
LEAST_BULK_BYTES = 256 * KIB
"""Minimum size of a bandwidth probe, both directions together. Less would be too short even on a slow link."""
REFUSED_SECONDS = 5.0
"""Delay before retrying a probe that the peer declined because another probe or its runners were active."""
REFRESH_SHARE = 0.25
"""Fraction of the hourly byte budget for probes that is reserved for links whose bandwidth was never measured."""
FALLBACK_SECONDS = 15.0
"""The node with the lower id probes a link. If it reports no path within this time, the other node starts probing."""
ARRIVALS_APART_SECONDS = 5.0
"""Minimum interval between reports to a peer of the bandwidth measured on its activation frames."""
FAILOVER_SECONDS = 10.0
"""After a member is lost, bandwidth probes pause for this long on links to or from nodes with seats.

The pause protects the failover: seats appear idle while their sessions are resuming.
"""


@dataclass(frozen=True, slots=True)
class LinkProberStatistics:
    links: int
    measured: int
    """Number of links whose round-trip time has been measured by a link probe, and not only by pings."""
    probes: int
    probes_failed: int
    spent_bytes: int
    """Probe traffic in the last hour, in both directions, including other nodes' probes of this node."""
    reports_received: int


class LinkProber:
    """Probes the links to this node's neighbours, and keeps the estimates."""

    def __init__(
        self,
        transport: Transport,
        channels: ProbeChannels,
        own_card: OwnCard,
        *,
        topology: Callable[[], Topology],
        members: Callable[[], Collection[NodeId]],
        ping_seconds: Callable[[NodeId], float],
        on_change: Callable[[], None],
        on_drift: Callable[[], None],
        bytes_per_hour: int,
        rng: random.Random,
        routes: Routes | None = None,
    ) -> None:
        """
        Args:
            transport: for calls between agents.
            channels: for the probes themselves.
            own_card: read to see whether runners are active here; this node's coordinate is written to it.
            topology: all live nodes.
            members: neighbours that this node considers alive.
            ping_seconds: smoothed ping round trip to a neighbour; 0 if unknown.
            on_change: a link has a measurement that was unknown before.
            on_drift: an announced measurement has changed.
            bytes_per_hour: `Settings.probe_bytes_per_hour`.
            rng: jitter for retries.
            routes: lets probes take the routes that channels take.
        """
        self._routes = routes
        self._transport, self._channels, self._own_card = transport, channels, own_card
        self._own = transport.node_id
        self._topology, self._members, self._ping_seconds = topology, members, ping_seconds
        self._on_change, self._on_drift, self._rng = on_change, on_drift, rng
        self._states: dict[NodeId, LinkState] = {}
        """Link state for each member that is connected or has only just disconnected."""
        self._bytes_per_hour = bytes_per_hour
        self._budget = ProbeBudget(bytes_per_hour)
        self._offers = ProbeOffers(transport, channels, own_card, self._budget, bursting=lambda: self._bursting)
        self._jobs = 0
        self._bursting = False
        self._failover_until = -math.inf
        self._probe_ends = ChangeSignal()
        """Notified when a probe ends. It wakes the main loop, which announces the result and starts the next probe."""
        self._coordinate = OwnCoordinate(own_card, rng)
        self._nursery: trio.Nursery | None = None
        self._probes = self._failed = self._reports = 0
        transport.serve(LINK_REPORT, self._on_report)

    async def run(self) -> None:
        with self._channels.listening():
            async with trio.open_nursery() as nursery:
                self._nursery, ends = nursery, self._probe_ends.watch()
                try:
                    while True:
                        now = trio.current_time()
                        if now >= own_dormancy().woke_at + _WAKE_SECONDS or self._states.keys() != {*self._members()}:
                            self._update(nursery, now)
                        # A sample far from the estimate may mean a changed link, so even a dormant node probes again soon.
                        is_in_doubt = any(state.current.in_doubt for state in self._states.values())
                        with move_on_at_tick(LOOK_SECONDS, DOUBT_SECONDS if is_in_doubt else _DORMANT_SECONDS):
                            await ends.changed()
                finally:
                    self._nursery = None

    def note_connection(self, peer: NodeId) -> None:
        """Check whether the agent's connection to `peer` has moved off the chosen path to another address.

        If so, the chosen path counts as lost, and `best_host` changes at once.
        """
        state, host = self._states.get(peer), self._transport.peer_host(peer)
        if state and host and not self._is_own(host):
            state.connected_at(host, trio.current_time())

    # --- queries --------------------------------------------------------------------------------

    def with_figures(self, links: Iterable[Link]) -> tuple[Link, ...]:
        """Return `links` with the probed bandwidth and latency filled in."""
        return tuple(state.with_figures(link) if (state := self._states.get(link.target)) else link for link in links)

    def best_host(self, peer: NodeId) -> str | None:
        """The verified address at which runners should dial `peer`; None until both ends agree on one."""
        state = self._states.get(peer)
        return state.host if state else None

    def arrived(self, peer: NodeId, byte_count: int, seconds: float) -> None:
        """Record a bandwidth sample from a large frame that `peer` sent.

        Only the frame's second half is timed: its `byte_count` bytes took `seconds` to arrive.
        """
        state, now = self._states.get(peer), trio.current_time()
        if state is None or seconds <= 0 or self._nursery is None:
            return
        rate = byte_count / seconds
        state.current.add_bandwidth(0.0, rate, now)
        if now - state.arrival_reported_at >= ARRIVALS_APART_SECONDS:
            state.arrival_reported_at = now
            self._nursery.start_soon(self._report, peer, LinkReport(bandwidth_bytes_per_second=rate))

    def statistics(self) -> LinkProberStatistics:
        measured = sum(state.current.rtt.value > 0 for state in self._states.values())
        spent = self._budget.spent(trio.current_time())
        return LinkProberStatistics(len(self._states), measured, self._probes, self._failed, spent, self._reports)

    # --- scheduling -----------------------------------------------------------------------------

    def _update(self, nursery: trio.Nursery, now: float) -> None:
        """Add and drop link states to match the current neighbours, and start the link probes that are due."""
        self._offers.settle(now)
        members = set(self._members())
        gone = self._states.keys() - members
        for peer in gone:
            del self._states[peer]
        if gone:
            self._failover_until = now + FAILOVER_SECONDS
        self._coordinate.forget(gone)
        topology = self._topology()
        connected = self._transport.peers()
        own_addresses = self._own_card.card.addresses  # much cheaper than querying the system
        for peer in sorted(members & connected):
            state = self._state(peer, now)
            self.note_connection(peer)
            if self._decides(peer, state, now):
                card = topology.by_id.get(peer)
                addresses = card.addresses if card else ()
                state.set_inputs(LinkInputs(addresses, self._transport.peer_host(peer), own_addresses))
                if not state.chosen and any(path.works for path in state.paths.values()):
                    nursery.start_soon(self._choose_path, peer, state)
        # Probe unmeasured links first, in case the budget runs out. Bandwidth bursts wait until every path has had a
        # round-trip probe (`all_tried`). Peers that do not reply to probe requests are left out of that condition.
        probeable = [state for peer, state in self._states.items() if peer in connected and now >= state.not_before]
        all_tried = all(path.tried_at is not None for state in probeable for path in state.open_paths(now).values())
        in_order = sorted(self._states, key=lambda peer: (self._states[peer].current.bulk_at or 0.0, peer))
        for peer in in_order:
            state = self._states[peer]
            if peer in connected and not state.busy and now >= state.not_before:
                self._start(nursery, peer, state, topology.by_id.get(peer), now, all_tried=all_tried)
        self._update_announced(now)
        rtts = ((peer, state.current.rtt.value or self._ping_seconds(peer)) for peer, state in self._states.items())
        self._coordinate.update(topology, rtts, now)

    def _state(self, peer: NodeId, now: float) -> LinkState:
        """The state of the link to `peer`. It is reset when its relay changes, because the measurements no longer hold."""
        relay = self._routes.relay_of(peer) if self._routes else None
        state = self._states.get(peer)
        if state is None or state.relay != relay:
            if state is not None:
                self._on_change()
            state = self._states[peer] = LinkState(now, relay=relay)
        return state

    def _is_own(self, host: str) -> bool:
        """Whether `host` is an address of this machine, in which case all network paths to it are equally fast."""
        return host.startswith("127.") or any(each.startswith(f"{host}:") for each in self._own_card.card.addresses)

    def _decides(self, peer: NodeId, state: LinkState, now: float) -> bool:
        # If a link is relayed, both ends probe it: each has its own route, and must detect when a direct one returns.
        if state.relay:
            return True
        return self._own < peer or (state.reported_at is None and now - state.since >= FALLBACK_SECONDS)

    def _start(
        self,
        nursery: trio.Nursery,
        peer: NodeId,
        state: LinkState,
        card: NodeCard | None,
        now: float,
        *,
        all_tried: bool,
    ) -> None:
        if self._bursting or self._jobs >= JOBS_AT_ONCE or not self._decides(peer, state, now):
            return
        left = self._budget.available(now)
        is_first = state.current.bulk_at is None
        is_free = (
            self._jobs == 0
            and all_tried
            and not self._channels.is_serving
            and not (now < self._failover_until and (self._own_card.card.seats or (card and card.seats)))
        )
        may_burst = (
            is_free
            and left >= LEAST_BULK_BYTES + (0 if is_first else int(REFRESH_SHARE * self._bytes_per_hour))
            and is_idle(self._own_card.card)
            and (card is None or is_idle(card))
        )
        is_watched = (
            bool(self._own_card.card.seats or (card and card.seats))
            and state.current.rtt.value > RTT_NOISE_SECONDS
            and left >= REFRESH_SHARE * self._bytes_per_hour / 2
        )
        job = next_job(state.open_paths(now), state.chosen, now, may_burst=may_burst, is_watched=is_watched)
        if job is None and is_free and left >= LEAST_BULK_BYTES and (hosts := self._contenders(state, now)):
            job = Job(hosts[0], "bursts")
        if job is not None:
            state.busy, self._bursting = True, job.kind == "bursts"
            self._jobs += 1
            nursery.start_soon(self._probe, peer, state, job, name=f"link probe {peer}")

    def _contenders(self, state: LinkState, now: float) -> list[str]:
        return [host for host in contenders(state.open_paths(now), state.chosen) if not self._is_own(host)]

    def _update_announced(self, now: float) -> None:
        """Update the announced figures from the estimates, and log links that become degraded or recover."""
        changes: set[LinkChange] = set()
        overloaded = {card.node_id for card in self._topology().nodes if card.pace == "overloaded"}
        for peer, state in self._states.items():
            was_degraded = state.announced.degraded
            has_overloaded_end = not overloaded.isdisjoint((peer, self._transport.node_id))
            changes.add(state.update_announced(now, has_overloaded_end=has_overloaded_end))
            if state.announced.degraded != was_degraded:
                log.log(
                    logging.INFO if was_degraded else logging.WARNING,
                    "the link to %s %s: %s/s, round trip %s",
                    self._topology().called(peer),
                    "has recovered" if was_degraded else "has degraded to less than half its best performance",
                    format_bytes(state.current.bandwidth_out.value),
                    format_seconds(state.current.rtt.value),
                )
        if "first" in changes:
            self._on_change()
        elif "drift" in changes:
            self._on_drift()

    # --- probing --------------------------------------------------------------------------------

    async def _probe(self, peer: NodeId, state: LinkState, job: Job) -> None:
        bursts = job.kind == "bursts"
        reserved = self._budget.reserve(BULK_BYTES, trio.current_time()) if bursts else 0
        used = 0
        self._probes += 1
        try:
            measured = await self._measure(peer, state, job, reserved)
            if measured is not None:
                used = measured.spent_bytes
                await self._record(peer, state, job, measured)
        finally:
            self._budget.settle(reserved, used, trio.current_time())
            state.busy = False
            self._jobs -= 1
            if bursts:
                self._bursting = False
            self._probe_ends.notify()

    async def _measure(self, peer: NodeId, state: LinkState, job: Job, bulk_bytes: int) -> LinkMeasurement | None:
        """Run one probe of one path; None if it did not take place or failed."""
        decides_path = job.host in self._contenders(state, trio.current_time())
        request = encode(LinkProbe(self._channels.certificate_der, bulk_bytes, decides_path))
        try:
            granted = decode(LinkProbeOffer, await self._transport.call(peer, LINK_PROBE, request, CALL_SECONDS))
        except MeshinferError as error:  # a failed request says nothing about the path to be probed
            log.debug("%s cannot be probed now: %s", peer, error)
            state.not_before = trio.current_time() + REFUSED_SECONDS * self._rng.uniform(0.5, 1.5)
            return None
        allowed = min(bulk_bytes, granted.bulk_bytes)
        if job.kind == "bursts" and allowed < LEAST_BULK_BYTES:
            state.not_before = trio.current_time() + REFUSED_SECONDS * self._rng.uniform(0.5, 1.5)
            return None
        offer = replace(granted.offer, hosts=(job.host,))
        # Only the probe of the first candidate address may fall back to a relay or a reverse connection. Otherwise the
        # probes of all unreachable addresses would measure that same fallback route.
        if self._routes:
            offer = self._routes.with_route(peer, offer, is_exact=job.host != next(iter(state.paths), None))
        try:
            return await self._channels.measure(peer, offer, allowed)
        except MeshinferError as error:
            log.debug("cannot probe %s at %s: %s", peer, job.host, error)
            self._failed += 1
            path = state.paths.get(job.host)
            if path is not None:
                path.failed(trio.current_time())
                await self._choose_path(peer, state)
            return None

    async def _record(self, peer: NodeId, state: LinkState, job: Job, measured: LinkMeasurement) -> None:
        now = trio.current_time()
        path = state.paths.get(job.host)
        if path is None:  # the peer no longer announces this host
            return
        rtt_before = path.rtt.value
        path.answered(measured.rtt_seconds, measured.message_seconds, now)
        if job.host != state.chosen and is_far_shorter(path.rtt.value, rtt_before):
            path.forget_bandwidth()  # measure the bandwidth again: it has probably improved with the latency
        if measured.out_bytes_per_second or measured.in_bytes_per_second:
            path.add_bandwidth(measured.out_bytes_per_second, measured.in_bytes_per_second, now)
        if not await self._choose_path(peer, state) and job.host == state.chosen:
            report = LinkReport(
                bandwidth_bytes_per_second=measured.in_bytes_per_second,
                rtt_seconds=measured.rtt_seconds,
                message_seconds=measured.message_seconds,
            )
            await self._report(peer, self._with_hosts(report, job.host))

    async def _choose_path(self, peer: NodeId, state: LinkState) -> bool:
        """Switch to the best path and report it to the peer. Returns whether the path changed."""
        before = state.chosen
        if not state.choose(trio.current_time()):
            return False
        log.info(
            "the link to %s now uses %s (was %s)",
            self._topology().called(peer),
            state.chosen or "the address of the agents' connection",
            before or "none",
        )
        if state.chosen is not None:
            path = state.paths[state.chosen]
            report = LinkReport(path.bandwidth_in.value, path.rtt.value, path.message.value)
            await self._report(peer, self._with_hosts(report, state.chosen))
        return True

    def _with_hosts(self, report: LinkReport, host: str) -> LinkReport:
        return replace(report, callee_host=host, caller_host=self._channels.own_host_towards(host))

    async def _report(self, peer: NodeId, report: LinkReport) -> None:
        try:
            await self._transport.call(peer, LINK_REPORT, encode(report), CALL_SECONDS)
        except MeshinferError as error:
            log.debug("cannot report the link to %s: %s", peer, error)

    # --- reports from peers ---------------------------------------------------------------------

    async def _on_report(self, caller: NodeId, payload: bytes) -> bytes:
        report, now = decode(LinkReport, payload), trio.current_time()
        state = self._state(caller, now) if caller in self._members() else self._states.get(caller)
        if state is not None:
            self._reports += 1
            if not report.callee_host:
                state.current.add_bandwidth(report.bandwidth_bytes_per_second, 0.0, now)
            else:
                self._accept_decision(caller, state, report, now)
        return encode(Done())

    def _accept_decision(self, caller: NodeId, state: LinkState, report: LinkReport, now: float) -> None:
        """Adopt the pair of addresses that the peer has chosen, with the measurements that it reports."""
        card = self._topology().by_id.get(caller)
        known = candidate_hosts(
            card.addresses if card else (), self._transport.peer_host(caller), self._transport.addresses()
        )
        # Ignore an address that is not on the peer's card. It is a NAT's external address, which this node cannot dial.
        state.peer_chose(report.caller_host if report.caller_host in known else None, report, now)
