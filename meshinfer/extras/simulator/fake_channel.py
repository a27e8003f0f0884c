"""A simulated channel from an origin to a runner of the exact engine."""

from __future__ import annotations

from typing import Protocol

import trio

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.clocks import shared_time, sleep_until_shared
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.wire.records import OriginRecord, RunnerRecord


def certificate_of(origin: NodeId) -> bytes:
    """The certificate that the node uses when it dials runners."""
    return f"origin {origin}".encode(errors="surrogatepass")


class ChannelEnd(Protocol):
    """The part of a runner that its channels use."""

    node_id: NodeId
    network: SimNetwork

    async def moves(self) -> None:
        """Wait while the runner is stopped or hangs."""
        ...

    def take_channel(self, channel: FakeChannel) -> None:
        """Accept the channel of an origin."""
        ...

    def take(self, record: OriginRecord, channel: FakeChannel) -> None: ...

    def origin_lost(self, channel: FakeChannel) -> None:
        """End the sessions of this channel, because its origin has disconnected."""
        ...


class FakeChannel:
    """The origin's end of a channel to a fake runner. Records arrive in order, each after the network's latency."""

    def __init__(self, runner: ChannelEnd, origin: NodeId, relay: NodeId | None = None) -> None:
        self.runner = runner
        self.origin = origin
        self._relay = relay
        runner.network.ends_with(relay, self.hang_up)
        self._closed = False
        # Large buffers instead of back-pressure, because the responses in simulations are short.
        self._send, self._receive = trio.open_memory_channel[tuple[float, RunnerRecord]](100_000)
        self._ask, self._asked = trio.open_memory_channel[tuple[float, OriginRecord]](100_000)
        runner.take_channel(self)

    async def send(self, record: OriginRecord) -> None:
        await trio.lowlevel.checkpoint()
        if self._closed:
            raise PeerLost("the runner is gone")
        self._ask.send_nowait((shared_time(), record))

    async def receive(self) -> RunnerRecord:
        network, there, here = self.runner.network, self.runner.node_id, self.origin
        try:
            sent_at, record = await self._receive.receive()
        except (trio.EndOfChannel, trio.ClosedResourceError) as error:
            await network.clear(there, here, channel=True, relay=self._relay)  # a cut link also delays the close
            raise PeerLost("the channel to the runner was closed") from error
        await sleep_until_shared(sent_at + network.delay_seconds(self._relay))
        await network.clear(there, here, channel=True, relay=self._relay)
        if network.transmit:
            await network.transmit(there, here, record)
        return record

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()
        self.hang_up()

    def deliver(self, record: RunnerRecord) -> None:
        if not self._closed:
            self._send.send_nowait((shared_time(), record))

    def hang_up(self) -> None:
        """Close the channel, whichever side ended it."""
        self._closed = True
        self._send.close()
        self._ask.close()

    async def carry(self) -> None:
        """Deliver the origin's records to the runner until the channel is closed. The runner runs this."""
        network, there, here = self.runner.network, self.origin, self.runner.node_id
        async for sent_at, record in self._asked:
            await sleep_until_shared(sent_at + network.delay_seconds(self._relay))
            await network.clear(there, here, channel=True, relay=self._relay)
            if network.transmit:
                await network.transmit(there, here, record)
            await self.runner.moves()
            self.runner.take(record, self)
        await network.clear(there, here, channel=True, relay=self._relay)
        self.runner.origin_lost(self)
