"""Simulated link probes: the true properties of each link plus noise, on trio's clock.

Implements the same interface as `transport.probe_channel.ProbeListener` (`mesh.links.probe_offers.ProbeChannels`). Each
offer is valid once. A burst lasts a realistic time, and both ends count its bytes. A probe of an unreachable host times
out. All random choices come from the given `rng`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from contextlib import contextmanager

import trio

from meshinfer.base.errors import PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.topology.speed import LinkSpeed
from meshinfer.transport.probe_channel import DIAL_SECONDS, MAX_BURST_BYTES, MESSAGE_BYTES, MESSAGES, LinkMeasurement
from meshinfer.wire.messages import ChannelOffer

Truth = Callable[[NodeId, NodeId, str], LinkSpeed | None]
"""A function of (source, target, target's host) that returns the path's true speed, or None if it is unreachable."""
BURST_SECONDS = 0.05
"""Duration of the largest burst that a probe needs."""


class SimProbes:
    """The simulated link probes of all nodes. Call `of(node)` to create a node's probe listener."""

    def __init__(
        self,
        truth: Truth,
        rng: random.Random,
        spread: float = 0.1,
        own_host: Callable[[NodeId, str], str] = lambda _node, _host: "",
    ) -> None:
        """Args:
        truth: the true properties of each path and direction.
        rng: the source of measurement noise.
        spread: maximum relative error of a measurement, in either direction.
        own_host: the local address from which a node dials a host.
        """
        self.truth, self.rng, self.spread, self.own_host = truth, rng, spread, own_host
        self.doors: dict[NodeId, SimProbeListener] = {}

    def of(self, node: NodeId) -> SimProbeListener:
        door = self.doors[node] = SimProbeListener(self, node)
        return door

    def off(self, value: float) -> float:
        return value * (1 + self.rng.uniform(-self.spread, self.spread))


class SimProbeListener:
    """One node's end of all its probes."""

    def __init__(self, probes: SimProbes, node: NodeId) -> None:
        self._probes, self._node = probes, node
        self._tokens: set[bytes] = set()
        self._serving = 0
        self._served_bytes = 0
        self._listens = False
        self.spent_bytes = 0
        """The total traffic of the probes that this node has started or served."""

    @property
    def certificate_der(self) -> bytes:
        return self._node.encode()

    @property
    def is_serving(self) -> bool:
        return self._serving > 0

    @contextmanager
    def listening(self) -> Generator[None]:
        self._listens = True
        try:
            yield
        finally:
            self._listens = False

    def offer(self, certificate_der: bytes, hosts: tuple[str, ...], bulk_bytes: int) -> ChannelOffer:
        del certificate_der, bulk_bytes
        token = self._probes.rng.randbytes(16)
        self._tokens.add(token)
        return ChannelOffer(hosts, 1, self._node.encode(), token)

    def take_served_bytes(self) -> int:
        taken, self._served_bytes = self._served_bytes, 0
        return taken

    def own_host_towards(self, host: str) -> str:
        return self._probes.own_host(self._node, host)

    async def measure(self, peer: NodeId, offer: ChannelOffer, bulk_bytes: int) -> LinkMeasurement:
        probes, door = self._probes, self._probes.doors.get(peer)
        out = probes.truth(self._node, peer, offer.hosts[0])
        back = probes.truth(peer, self._node, offer.hosts[0])
        if door is None or not door.takes(offer.token) or out is None or back is None:
            await trio.sleep(DIAL_SECONDS)
            raise PeerLost(f"nobody at {offer.hosts[0]}")
        door.begin()
        try:
            rtt = out.latency_seconds + back.latency_seconds + out.message_seconds + back.message_seconds
            rtt += MESSAGE_BYTES / out.bandwidth_bytes_per_second
            await trio.sleep(rtt * (MESSAGES + 4))
            spent = MESSAGE_BYTES * (MESSAGES + 2)
            if bulk_bytes:
                for link in (out, back):
                    size = int(min(bulk_bytes // 2, MAX_BURST_BYTES, BURST_SECONDS * link.bandwidth_bytes_per_second))
                    spent += size
                    await trio.sleep(link.latency_seconds + size / link.bandwidth_bytes_per_second)
        finally:
            door.end()
        door.used(spent)
        self.spent_bytes += spent
        rates = [probes.off(link.bandwidth_bytes_per_second) if bulk_bytes else 0.0 for link in (out, back)]
        return LinkMeasurement(probes.off(rtt), probes.off(out.message_seconds), rates[0], rates[1], spent)

    # --- the other node's end -------------------------------------------------------------------

    def takes(self, token: bytes) -> bool:
        """Redeem a probe token, and return whether it was valid. Each token works once."""
        if not self._listens:
            raise Refused("the node does not listen")
        known = token in self._tokens
        self._tokens.discard(token)
        return known

    def begin(self) -> None:
        self._serving += 1

    def end(self) -> None:
        self._serving -= 1

    def used(self, byte_count: int) -> None:
        self._served_bytes += byte_count
        self.spent_bytes += byte_count
