"""Asks the local network who answers a `.local` name, with a one-shot query (RFC 6762, 5.1).

The system's resolver would return the first reply or merge all, but finding a name conflict needs each host's reply.
"""

from __future__ import annotations

import ipaddress
import secrets
import socket
from contextlib import suppress

import trio
from zeroconf import DNSAddress, DNSIncoming, DNSOutgoing, DNSQuestion  # pyright: ignore[reportPrivateImportUsage]

from meshinfer.mesh.name_answers import has_host_name
from meshinfer.system.network.adapters import network_adapters
from meshinfer.transport.addresses import Address

REPLY_SECONDS = 0.5
"""Time to collect replies to an mDNS query. Hosts reply within 120 ms, and Wi-Fi may hold a multicast for 300 ms."""
MAX_REPLIES = 64
_PORT = 5353
_QUERY, _CLASS_IN, _TYPE_A, _TYPE_AAAA = 0, 1, 1, 28
_PACKET_BYTES = 9000


class HostNameReply(tuple[str, ...]):
    """The addresses of a machine whose own host name is the queried name."""

    __slots__ = ()


async def ask_for(host: str) -> list[tuple[str, ...]]:
    """The addresses in each reply to a query for `host`, IPv4 first. Takes REPLY_SECONDS."""
    replies: list[tuple[str, ...]] = []

    async def ask_at(ip: Address, index: int) -> None:
        family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
        # An error means that the interface is down, or that a firewall refuses.
        with suppress(OSError), trio.socket.socket(family, socket.SOCK_DGRAM) as asking:
            if ip.version == 4:
                asking.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, ip.packed)
            await asking.sendto(
                _query(host), ("224.0.0.251", _PORT) if ip.version == 4 else ("ff02::fb", _PORT, 0, index)
            )
            while len(replies) < MAX_REPLIES:
                if found := addresses_in(await asking.recv(_PACKET_BYTES), host):
                    replies.append(found)

    with trio.move_on_after(REPLY_SECONDS):
        async with trio.open_nursery() as nursery:
            for adapter in network_adapters():
                if adapter.kind in {"lan", "bridge"}:
                    for ip in {each.version: each.ip for each in adapter.addresses}.values():
                        nursery.start_soon(ask_at, ip, adapter.index or 0)
    return replies


def addresses_in(packet: bytes, host: str) -> tuple[str, ...]:
    """The addresses of `host` in a DNS reply, IPv4 first; none if it is malformed. Pure."""
    reply = DNSIncoming(packet)
    records = reply.answers() if reply.valid and reply.is_response() else ()
    packed = {each.address for each in records if isinstance(each, DNSAddress) and each.name.lower() == f"{host}."}
    found = tuple(str(ipaddress.ip_address(each)) for each in sorted(sorted(packed), key=len) if len(each) in {4, 16})
    return HostNameReply(found) if found and has_host_name(reply, f"{host}.") else found


def _query(host: str) -> bytes:
    # A random id, because responders ignore a packet that they have just seen.
    query = DNSOutgoing(_QUERY, multicast=False, id_=secrets.randbits(16))
    for kind in (_TYPE_A, _TYPE_AAAA):
        query.add_question(DNSQuestion(f"{host}.", kind, _CLASS_IN))
    return query.packets()[0]
