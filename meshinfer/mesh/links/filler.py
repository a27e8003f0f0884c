"""Keeps this laptop's Wi-Fi awake while it works on a request with other laptops.

A radio dozes after 100 ms without traffic, and the access point then holds its frames until the next beacon. A stage of
a slow pipeline waits longer than that for every token. So the agent sends *filler*: empty UDP datagrams to the discard
port of the next laptop in the pipeline.

Any frame keeps a radio awake, so filler bypasses the mesh's connections, and no program reads it. It therefore cannot
be mistaken for progress or a heartbeat, fill a buffer, or wait for a runner's GIL. It also keeps the receiver awake,
which helps relays, because those send no filler.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache

import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.system.network.wifi import wifi_towards

_FILLER_SECONDS = 0.04
"""The interval between the empty UDP datagrams that keep the Wi-Fi radio out of power saving.

Linux lets the radio doze after 100 ms without traffic. With a longer interval, an event loop that is 50 ms late could
cause such a gap.
"""
DISCARD_PORT = 9
_POLL_SECONDS = 0.25
"""Polling interval for the set of peers that need Wi-Fi keep-alives. Runners report their sessions equally often."""
_ROUTE_SECONDS = 30.0
"""How long the adapter towards a host is remembered. Listing the adapters blocks for up to tens of milliseconds."""

Partners = Callable[[], Iterable[Sequence[NodeId]]]
"""Returns, for each job running on this node, the nodes that it exchanges activations with, next stage first."""


async def keep_wifi_awake(
    partners: Partners,
    next_hop: Callable[[NodeId], str | None],
    *,
    is_wifi: Callable[[str], object] = wifi_towards,
    port: int = DISCARD_PORT,
) -> None:
    """Send keep-alive datagrams to the first Wi-Fi peer in each list of `partners`, until cancelled.

    Args:
        partners: returns, for each running job, the nodes that it exchanges frames with.
        next_hop: returns the host to which this node sends a partner's frames, or None if there is none.
        is_wifi: returns whether packets to a host leave by Wi-Fi.
        port: the destination port of the keep-alive datagrams.
    """
    is_wireless, routes_until = cache(is_wifi), 0.0

    def targets() -> set[str]:
        nonlocal routes_until
        if trio.current_time() >= routes_until:
            is_wireless.cache_clear()
            routes_until = trio.current_time() + _ROUTE_SECONDS
        first = (next(filter(is_wireless, filter(None, map(next_hop, nodes))), "") for nodes in partners())
        return set(first) - {""}

    while True:
        if hosts := targets():
            with _sender(hosts, port) as send:
                while targets() == hosts:
                    for _ in range(round(_POLL_SECONDS / _FILLER_SECONDS)):
                        send()
                        await trio.sleep(_FILLER_SECONDS)
            await trio.lowlevel.checkpoint()
        else:
            await sleep_to_tick(_POLL_SECONDS)


@contextmanager
def _sender(hosts: Iterable[str], port: int) -> Generator[Callable[[], None]]:
    """Yield a function that sends one datagram to each host, and never blocks or raises.

    A lost datagram delays a frame by one beacon interval at most.
    """
    ends: list[tuple[socket.socket, tuple[object, ...]]] = []

    def send() -> None:
        for sender, address in ends:
            with suppress(OSError):
                # The socket is unconnected, because a connected one would raise the error of an earlier ICMP reply
                # instead of sending.
                sender.sendto(b"", address)

    with ExitStack() as stack:
        for host in hosts:
            with suppress(OSError):
                family, _, _, _, address = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)[0]
                sender = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                sender.setblocking(False)
                ends.append((sender, address))
        yield send
