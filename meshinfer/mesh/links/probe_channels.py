"""The interface for running link probes, implemented by `transport.probe_channel.ProbeListener` and by simulations."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol

from meshinfer.base.ids import NodeId
from meshinfer.transport.probe_channel import LinkMeasurement
from meshinfer.wire.messages import ChannelOffer


class ProbeChannels(Protocol):
    """Channels like those that carry activations, for measuring links and for being measured."""

    @property
    def certificate_der(self) -> bytes: ...

    @property
    def is_serving(self) -> bool: ...

    def listening(self) -> AbstractContextManager[None]: ...

    def offer(self, certificate_der: bytes, hosts: tuple[str, ...], bulk_bytes: int) -> ChannelOffer: ...

    async def measure(self, peer: NodeId, offer: ChannelOffer, bulk_bytes: int) -> LinkMeasurement: ...

    def take_served_bytes(self) -> int: ...

    def own_host_towards(self, host: str) -> str: ...
