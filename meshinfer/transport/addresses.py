"""`host:port` addresses: the ones that this node announces to its peers, and their parser.

`0.0.0.0` stands for all IPv4 addresses, and `::` for all of both families. A node that listens on every interface
announces the address of each one, the most likely to work first:

    1  Ethernet, Wi-Fi, Thunderbolt
    2  VPNs: only other members of the VPN reach them
    3  bridges: a shared connection (`bridge100`, `br-lan`), or perhaps only virtual machines
    4  link-local: the only addresses of two laptops that are connected by a cable

Addresses that other machines cannot dial are left out: bridges to containers, further addresses of the loopback
interface (WSL has 10.255.255.254 there), and loopback unless it was asked for or there is nothing else. An IPv6
link-local address is announced only for an interface that has no other address. Its scope differs on each machine, so
it is announced without a scope, and the dialler tries its own interfaces (`with_scopes`).

The list is computed on each call (0.1 ms), so a node's next card reflects a change of network. On Windows, the list may
be up to 2 s old.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Iterator, Sequence

from meshinfer.base.display import with_masked_login
from meshinfer.base.errors import BadInput
from meshinfer.system.network.adapters import AdapterKind, NetworkAdapter, network_adapters
from meshinfer.system.network.sockets import own_host_towards

MAX_ADDRESSES = 16
"""Maximum addresses to announce. A node's card can hold 32, but peers dial them in turn, so more would add delay."""

WILDCARDS = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - only recognised here; never announced

_RANKS: dict[AdapterKind, int] = {"vpn": 1, "bridge": 2}
_TRANSLATED = ipaddress.ip_network("192.0.0.0/29")
"""Host-internal addresses through which a machine on an IPv6-only network reaches IPv4 hosts (RFC 7335)."""
_ELSEWHERE = ("192.0.2.1", "2001:db8::1")
"""Reserved example addresses, for finding the interface with the default route. Nothing is sent to them."""

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def port_of(addresses: Sequence[str]) -> int:
    """The port that all of a node's addresses share; 0 if it has none."""
    return parse_address(addresses[0])[1] if addresses else 0


def parse_address(text: str) -> tuple[str, int]:
    """Split `host:port` or `[IPv6]:port`.

    Raises:
        BadInput: `text` has neither form.
    """
    host, _, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    # str.isdecimal would also accept digits of other scripts.
    if not 0 < len(host) <= 255 or not re.fullmatch(r"[0-9]{1,5}", port) or not 0 < int(port) < 65536:
        raise BadInput(
            f"{with_masked_login(text)[:120]!r} is not an address", expected="host:port, such as 192.168.1.20:52416"
        )
    return host, int(port)


def format_address(host: str, port: int) -> str:
    """Format an address as `host:port` or `[IPv6]:port`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def dialable_hosts(listen_hosts: Iterable[str], *, include_loopback: bool) -> tuple[str, ...]:
    """The hosts at which other machines can reach a node that listens on `listen_hosts`, most likely first.

    A host that is not a wildcard is always included, whatever interface it belongs to.
    """
    explicit: list[Address] = []
    interfaces: dict[Address, int] = {}
    for host in listen_hosts:
        if host not in WILDCARDS:
            explicit.append(ipaddress.ip_address(host))
        else:
            for address, rank in _interface_addresses():
                if host == "::" or address.version == 4:
                    interfaces[address] = min(rank, interfaces.get(address, rank))
    in_order = sorted(interfaces, key=lambda address: _preference(address, interfaces[address]))
    external = [address for address in in_order if not address.is_loopback]
    dialable = [*explicit, *external]
    if include_loopback or not dialable:
        dialable += [address for address in in_order if address.is_loopback]
    return tuple(str(address) for address in dict.fromkeys(dialable))[:MAX_ADDRESSES]


def client_hosts(listen_host: str) -> tuple[str, ...]:
    """The addresses to give to other machines' clients of a server on the IP address `listen_host`, best first.

    A client tries only one address, so all belong to one interface: the LAN with the default route, or else the likeliest
    one. Empty if there is none. IPv6 link-local addresses are left out, because a URL cannot name the client's scope.
    """
    found = map(ipaddress.ip_address, dialable_hosts((listen_host,), include_loopback=False))
    usable = [ip for ip in found if not (ip.is_loopback or (ip.version == 6 and ip.is_link_local))]
    adapters = {each.ip: adapter for adapter in network_adapters() for each in adapter.addresses}
    routed = set(map(own_host_towards, _ELSEWHERE))
    best = [ip for ip in usable if str(ip) in routed and ip in adapters and adapters[ip].kind == "lan"] or usable
    return tuple(str(ip) for ip in usable if adapters.get(ip) is adapters.get(best[0]))


def lan_neighbour_hosts(host: str) -> tuple[str, ...]:
    """One IPv4 and one IPv6 address of the interface that has `host`. Empty unless it is a LAN or a LAN bridge."""
    for adapter in network_adapters():
        if adapter.kind in {"lan", "bridge"} and host in map(str, found := _usable(adapter)):
            ordered = sorted(found, key=lambda address: _preference(address, 0), reverse=True)
            return tuple({address.version: str(address) for address in ordered}.values())
    return ()


def with_scopes(host: str) -> tuple[str, ...]:
    """The forms of `host` to dial. An IPv6 link-local address is repeated with each possible interface's scope."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return (host,)  # a host name, not an IP address
    if not isinstance(address, ipaddress.IPv6Address) or not address.is_link_local or address.scope_id:
        return (host,)
    scopes = {
        adapter.index: None
        for adapter in network_adapters()
        if adapter.index is not None
        and adapter.kind != "container"
        and any(ip.version == 6 and ip.is_link_local for ip in _usable(adapter))
    }
    return tuple(f"{host}%{scope}" for scope in scopes) or (host,)


def lan_interfaces() -> list[ipaddress.IPv4Interface]:
    """The IPv4 addresses, with their subnets, of all interfaces but loopback, VPNs and bridges to containers."""
    found = (each for adapter in network_adapters() if adapter.kind in {"lan", "bridge"} for each in _ipv4(adapter))
    return [each for each in found if not each.ip.is_loopback and each.ip not in _TRANSLATED]


def vpn_interfaces() -> list[str]:
    """The names of the VPN interfaces. Requiring an IPv4 address skips the system tunnels that every Mac has."""
    return [adapter.name for adapter in network_adapters() if adapter.kind == "vpn" and _ipv4(adapter)]


def _ipv4(adapter: NetworkAdapter) -> list[ipaddress.IPv4Interface]:
    return [each for each in adapter.addresses if isinstance(each, ipaddress.IPv4Interface)]


def _interface_addresses() -> Iterator[tuple[Address, int]]:
    """Yield each address to announce with its interface's preference rank, where lower is better."""
    for adapter in network_adapters():
        if adapter.kind == "container":
            continue
        found = _usable(adapter)
        others = [address for address in found if not (address.version == 6 and address.is_link_local)]
        # Fall back to IPv6 link-local addresses, except on a VPN, where they are unreachable.
        for address in others or (found if adapter.kind != "vpn" else ()):
            yield address, _RANKS.get(adapter.kind, 0)


def _usable(adapter: NetworkAdapter) -> list[Address]:
    found = (each.ip for each in adapter.addresses)
    if adapter.kind == "loopback":
        return [address for address in found if address.is_loopback]
    return [
        address for address in found if not (address.is_unspecified or address.is_multicast or address in _TRANSLATED)
    ]


def _preference(address: Address, rank: int) -> tuple[bool, int, int, Address]:
    """Sort key: link-local last; IPv4 before IPv6, because MLX's ring backend supports IPv4 only."""
    return (address.is_link_local, rank, address.version, address)
