"""Validation and ordering of node ids and addresses that come from untrusted sources."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable

from meshinfer.base.errors import BadInput
from meshinfer.transport.addresses import format_address, parse_address

# Looser than base58: the pattern only makes an id safe for logs and files. The handshake proves the id itself.
_NODE_ID = re.compile(r"[A-Za-z0-9]{1,64}")

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


def is_node_id(text: str) -> bool:
    return _NODE_ID.fullmatch(text) is not None


def ip_of(address: str) -> IpAddress | None:
    """The IP address in `host:port`; None if the host is a name or the address is malformed."""
    try:
        return ipaddress.ip_address(parse_address(address)[0])
    except BadInput, ValueError:
        return None


def worth_dialling(addresses: Iterable[str], limit: int) -> tuple[str, ...]:
    """Return up to `limit` distinct `IP:port` entries, skipping unspecified and multicast addresses.

    Host names are dropped: otherwise an untrusted peer could make this node resolve arbitrary names.
    """
    kept: dict[str, None] = {}
    for address in addresses:
        ip = ip_of(address)
        if ip is not None and not ip.is_unspecified and not ip.is_multicast:
            kept[_without_scope(address)] = None
            if len(kept) == limit:
                break
    return tuple(kept)


def _without_scope(address: str) -> str:
    """Strip the IPv6 scope, which names an interface of the announcing machine and means nothing on this one."""
    if "%" not in address:
        return address
    host, port = parse_address(address)
    return format_address(host.partition("%")[0], port)


def nearness(address: str, own_addresses: Iterable[str]) -> tuple[int, int]:
    """Sort key: the addresses most likely to work, and to be fast, come first.

    Loopback comes first if this node announces a loopback address itself, and last otherwise. The other addresses are
    ordered by the longest prefix they share with one of our own: same subnet first, then same site. An address that
    equals one of this machine's own comes after those. It probably belongs to a virtual machine bridge, which has the
    same address on every host.
    """
    ip = ip_of(address)
    own_ips = [own for own in map(ip_of, own_addresses) if own is not None]
    if ip is None:
        return (1, 0)
    if ip.is_loopback:
        return (0, 0) if any(own.is_loopback for own in own_ips) else (2, 0)
    if ip in own_ips:
        return (1, 1)
    shared = (
        own.max_prefixlen - (int(own) ^ int(ip)).bit_length()
        for own in own_ips
        if own.version == ip.version and not own.is_loopback
    )
    return (1, -max(shared, default=0))
