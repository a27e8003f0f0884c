"""Detects that the operating system blocks access to the local network, and advises how to allow it.

Failed dials cannot reveal such a block: Linux drops a refused TCP packet silently, and an absent peer gives
EHOSTUNREACH just as macOS's Local Network privacy does. A UDP datagram can reveal it, because `sendto` fails at once
only if the local system blocks the packet. The probes are:

    multicast with a TTL of 0      never leaves the machine; sent every few seconds
    an empty datagram to a peer    only if that peer is missing, or if multicast is refused
    a TCP connection to that peer  only if its datagram is refused: a firewall may allow TCP alone

On Windows, a blocked TCP connection fails at once, so a connection serves as the probe. Blocks on incoming traffic are
detected by reading the Windows firewall's rules.
"""

from __future__ import annotations

import errno
import ipaddress
import logging
import socket
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal

import trio

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.mesh.addresses import ip_of
from meshinfer.system.host import system_name
from meshinfer.system.network.local_network import (
    firewall_hint,
    is_refusal,
    reads_firewall,
    refusal_advice,
    refuses_connections,
    refuses_silent_hosts,
)
from meshinfer.transport.addresses import lan_interfaces, parse_address, vpn_interfaces
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

LOOK_SECONDS = 5.0
PEERS_SECONDS = 15.0
"""Interval of LAN access probes to an unchanged set of peers. It is long, as their firewalls may log each probe."""
CONNECT_SECONDS = 4.0
"""Timeout of the TCP connection that tests LAN access. It exceeds the 3 s after which Linux reports an absent host."""
ABSENT_SECONDS = 2.0
"""An EHOSTUNREACH that arrives after this delay means that the peer is absent, not that the LAN is blocked.

The delay shows that ARP timed out, so the packet had passed the local firewall.
"""
PEERS_TRIED = 4
FIREWALL_SECONDS = 30.0
"""Interval for re-reading the firewall's rules while they allow incoming connections.

It is long because each check reads about a thousand rules.
"""
_MULTICAST_GROUP = "224.0.0.251"
_MULTICAST_PORTS = (5353, 9)
"""Ports for the multicast probe: mDNS and discard.

The second port distinguishes a blocked LAN from a rule that blocks only mDNS. Such a rule merely stops discovery, which
has its own warning.
"""
Share = Literal["none", "some", "all"]


def refused_multicast(interfaces: Sequence[ipaddress.IPv4Interface]) -> Share:
    """Whether the operating system blocks none, some or all of the multicast probes on these interfaces."""
    refused = [_is_refused(_MULTICAST_GROUP, port, each.ip) for each in interfaces for port in _MULTICAST_PORTS]
    return "none" if not any(refused) else "all" if all(refused) else "some"


def _is_refused(host: str, port: int, interface: ipaddress.IPv4Address | None = None) -> bool:
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.setblocking(False)
            if interface is not None:
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, interface.packed)
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 0)
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
            probe.sendto(b"", (host, port))
    except OSError as error:
        return is_refusal(error, system_name())
    return False


async def _refuses_peer(address: str, *, multicast: Share) -> bool:
    host, port = parse_address(address)
    if not _is_refused(host, port):
        return False
    began = trio.current_time()
    with trio.move_on_after(CONNECT_SECONDS), trio.socket.socket() as probe:
        try:
            await probe.connect((host, port))
        except OSError as error:
            is_absent = error.errno == errno.EHOSTUNREACH and trio.current_time() > began + ABSENT_SECONDS
            # ECONNREFUSED may come from the peer or from a local reject rule. If only some multicast probes were
            # blocked, the firewall filters by port, so assume that the peer replied.
            has_answered = error.errno == errno.ECONNREFUSED and multicast == "some"
            return not (is_absent or has_answered)
        return False
    return True


async def _refuses_connection(address: str, platform: str) -> bool:
    with trio.move_on_after(ABSENT_SECONDS), trio.socket.socket() as probe:
        try:
            await probe.connect(parse_address(address))
        except OSError as error:
            return is_refusal(error, platform)
    return False


def on_lan(addresses: Iterable[str], interfaces: Sequence[ipaddress.IPv4Interface]) -> list[str]:
    """Keep only the addresses of other machines in the subnets of `interfaces`, not those from other networks."""
    own = {each.ip for each in interfaces}
    return [
        address
        for address in dict.fromkeys(addresses)
        if (ip := ip_of(address)) is not None and ip not in own and any(ip in each.network for each in interfaces)
    ]


async def is_refused(peers: Sequence[str], *, multicast: Share, platform: str = system_name()) -> bool:
    """Whether the operating system blocks the LAN, judged by probes to `peers` and by the `multicast` result."""
    if refuses_silent_hosts(platform) or not peers:
        return multicast == "all"
    verdicts: list[bool] = []

    async def judge(address: str) -> None:
        if refuses_connections(platform):
            verdicts.append(await _refuses_connection(address, platform))
        else:
            verdicts.append(await _refuses_peer(address, multicast=multicast))

    async with trio.open_nursery() as nursery:
        for address in peers[:PEERS_TRIED]:
            nursery.start_soon(judge, address)
    return any(verdicts)


def _advice_here(interfaces: Sequence[ipaddress.IPv4Interface]) -> str:
    return refusal_advice(vpn_interfaces(), str(interfaces[0].network))


async def refusal(peers: Iterable[str]) -> str:
    """Check once whether the system blocks the LAN. Returns a warning, or an empty string if it does not."""
    interfaces = lan_interfaces()
    is_so = await is_refused(on_lan(peers, interfaces), multicast=refused_multicast(interfaces))
    return _advice_here(interfaces) if is_so else ""


@dataclass(eq=False)
class LanAccess:
    """Checks LAN access periodically, and calls `on_change` with a warning, or with "" when access returns."""

    missing: Callable[[], Collection[str]]
    """Addresses of the known nodes that this node does not reach, the most recently met first."""
    reached: Callable[[], Collection[str]]
    """Returns the addresses of the known nodes that are currently reachable."""
    on_change: Callable[[str], None]

    async def run(self) -> None:
        warning, tried, tried_at = "", None, 0.0
        while True:
            # Run the first check at once, so that its result is on the card when `service install` reads it.
            if tried is not None:
                await sleep_to_tick(LOOK_SECONDS)
            interfaces, now = lan_interfaces(), trio.current_time()
            multicast = refused_multicast(interfaces)
            peers = on_lan([*self.missing(), *(self.reached() if multicast == "all" or warning else ())], interfaces)
            if not warning and (multicast, peers) == tried and now < tried_at + PEERS_SECONDS:
                continue
            tried, tried_at = (multicast, peers), now
            found = _advice_here(interfaces) if await is_refused(peers, multicast=multicast) else ""
            if found != warning:
                warning = found
                text = found or "the local network is allowed again"
                log.log(
                    logging.WARNING if found else logging.INFO, "%s", text, extra={"topic": WarningTopic.LAN_ACCESS}
                )
                self.on_change(found)


async def watch_firewall(
    port: Callable[[], int], needs_discovery: Callable[[], bool], on_change: Callable[[str], None]
) -> None:
    """Watch for a firewall that blocks the agent's `port`. `on_change` gets a warning, or "" once the port is open."""
    warning = ""
    while reads_firewall():
        read = partial(firewall_hint, port(), needs_discovery=needs_discovery())
        if (found := await trio.to_thread.run_sync(read, abandon_on_cancel=True)) != warning:
            warning = found
            text = found or "the firewall lets other nodes in"
            log.log(logging.WARNING if found else logging.INFO, "%s", text, extra={"topic": WarningTopic.FIREWALL})
            on_change(found)
        await sleep_to_tick(LOOK_SECONDS if warning else FIREWALL_SECONDS)
