"""Answers the link probes of other nodes.

Round-trip probes are always allowed. Bandwidth bursts count against this node's budget, and are allowed only while they
would disturb nothing here, or if they are needed to choose between paths. Before probing, a node sends a request, and
is offered a channel and a byte allowance. The allowance stays reserved until the offer expires; the bytes used are
known once the channel has closed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Protocol

import trio

from meshinfer.base.ids import NodeId
from meshinfer.mesh.links.probe_plan import ProbeBudget, is_idle
from meshinfer.mesh.own_card import OwnCard
from meshinfer.transport.addresses import port_of
from meshinfer.transport.base import Transport
from meshinfer.transport.probe_channel import BULK_BYTES, LAPSE_SECONDS, PROBE_SECONDS, LinkMeasurement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import LINK_PROBE, ChannelOffer, LinkProbe, LinkProbeOffer

log = logging.getLogger(__name__)


class ProbeChannels(Protocol):
    """Opens and accepts the channels for link probes, which work like the channels that carry activations.

    Implemented by `transport.probe_channel.ProbeListener` and by simulations.
    """

    @property
    def certificate_der(self) -> bytes: ...

    @property
    def is_serving(self) -> bool: ...

    def listening(self) -> AbstractContextManager[None]: ...

    def offer(self, certificate_der: bytes, hosts: tuple[str, ...], bulk_bytes: int) -> ChannelOffer: ...

    async def measure(self, peer: NodeId, offer: ChannelOffer, bulk_bytes: int) -> LinkMeasurement: ...

    def take_served_bytes(self) -> int: ...

    def own_host_towards(self, host: str) -> str: ...


RESERVED_SECONDS = LAPSE_SECONDS + PROBE_SECONDS
"""How long a peer may use the byte allowance that it was offered for a bandwidth probe."""
LENT_APART_SECONDS = 1.0
"""Minimum interval between granting bandwidth probes to peers, so that two probes do not overlap.

After this time, the previous probe has started, and `is_serving` blocks further grants.
"""
MAX_HOSTS = 32


class ProbeOffers:
    """Answers peers' requests to probe a link, by offering a channel and a byte allowance for measuring bandwidth."""

    def __init__(
        self,
        transport: Transport,
        channels: ProbeChannels,
        own_card: OwnCard,
        budget: ProbeBudget,
        *,
        bursting: Callable[[], bool],
    ) -> None:
        """Args:
        transport: carries the requests.
        channels: creates the offers.
        own_card: read to see whether runners are active here.
        budget: shared with this node's own probes.
        bursting: whether one of this node's own probes is sending bursts now.
        """
        self._transport, self._channels, self._own_card = transport, channels, own_card
        self._budget, self._bursting = budget, bursting
        self._allowances: list[tuple[float, int]] = []
        """The (expiry time, bytes) of each unexpired reservation of the probe budget for a peer's bandwidth probe."""
        transport.serve(LINK_PROBE, self._on_probe)

    def settle(self, now: float) -> None:
        """Charge the bytes of peers' probes to this node's hourly probe budget, and release expired reservations."""
        self._budget.settle(0, self._channels.take_served_bytes(), now)
        for _, allowed_bytes in (entry for entry in self._allowances if entry[0] <= now):
            self._budget.settle(allowed_bytes, 0, now)
        self._allowances = [entry for entry in self._allowances if entry[0] > now]

    async def _on_probe(self, caller: NodeId, payload: bytes) -> bytes:
        request, now = decode(LinkProbe, payload), trio.current_time()
        bulk_bytes = 0
        if request.bulk_bytes and self._may_allow_bursts(now, decides_path=request.decides_path):
            bulk_bytes = self._budget.reserve(min(request.bulk_bytes, BULK_BYTES), now)
            self._allowances.append((now + RESERVED_SECONDS, bulk_bytes))
        addresses = self._transport.addresses()
        hosts = tuple(dict.fromkeys(address.rpartition(":")[0].strip("[]") for address in addresses))
        offer = self._channels.offer(request.certificate_der, hosts[:MAX_HOSTS], bulk_bytes)
        offer = replace(offer, shared_port=port_of(addresses))
        log.debug("%s probes this node, with up to %d bytes of bursts", caller, bulk_bytes)
        return encode(LinkProbeOffer(offer, bulk_bytes))

    def _may_allow_bursts(self, now: float, *, decides_path: bool) -> bool:
        """Whether a peer may run a bandwidth probe: no other probe is running, and this node's runners are idle.

        A probe that is needed to choose a network path (`decides_path`) is allowed even while runners are active.
        """
        allowed_recently = any(until - now > RESERVED_SECONDS - LENT_APART_SECONDS for until, _ in self._allowances)
        return (
            not self._bursting()
            and not self._channels.is_serving
            and not allowed_recently
            and (decides_path or is_idle(self._own_card.card))
        )
