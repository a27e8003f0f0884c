"""Announces this node and listens for others by multicast DNS, on a fixed set of addresses.

It also answers the mesh's `.local` name, on zeroconf's sockets but with replies of its own (`name_answers`).

python-zeroconf gets an instance for IPv4 and one for IPv6, so that an error in one leaves the other working. Callbacks
run in zeroconf's threads. The methods in this module block, so call them from a worker thread.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from zeroconf import IPVersion, ServiceBrowser, ServiceInfo, ServiceStateChange, Zeroconf

from meshinfer.mesh.addresses import ip_of
from meshinfer.mesh.name_answers import OWNER_SECONDS, NameAnswers
from meshinfer.system.host import system_name
from meshinfer.system.network.local_network import explain_dropped_multicast, keep_receiving
from meshinfer.transport.addresses import format_address, parse_address, with_scopes

SERVICE = "_meshinfer._tcp.local."
RESOLVE_MILLISECONDS = 500
"""Timeout of a query for missing records; usually all records of a service arrive in one packet. A service that never
answers delays the others by this long."""
_LOOP_SECONDS = 10.0
"""Timeout for running a function in zeroconf's event loop thread. zeroconf uses the same for its own calls."""
_GROUP = ("224.0.0.251", 5353)
_QUESTION = (
    struct.pack(">6H", 0, 0, 1, 0, 0, 0)  # DNS header: one question, no other records
    + b"".join(bytes([len(label)]) + label.encode() for label in SERVICE.split("."))
    + struct.pack(">2H", 12, 1)  # type PTR, class IN
)

OnRecord = Callable[[dict[str, str], list[str]], None]
"""Called with the TXT record and `IP:port` addresses of each meshinfer service found, including this node's."""


@dataclass(frozen=True, slots=True)
class Announced:
    """The content of this node's mDNS service record."""

    instance: str
    """The mDNS instance name. It is the node id, so it is unique."""
    texts: dict[str, str]
    """The TXT entries. Each value has at most 200 bytes, since an entry may have 255 including its key."""
    start: str
    """Fixed prefix of the TXT entry `start`. A random suffix makes that entry differ in each announcement."""


@dataclass(frozen=True, slots=True)
class Alias:
    """The mesh's `.local` name, which this node and other members each answer with their own addresses."""

    name: str
    """The mDNS host name, such as `team.local`."""
    port: int
    hosts: tuple[str, ...]
    """This node's IP addresses that mDNS replies give for the name."""
    interfaces: tuple[str, ...]
    """The IP addresses at which to listen for queries. Android asks over IPv6 first, even for an IPv4 address."""


class _NameServer:
    """Answers queries for the mesh's `.local` name (`alias`) on the sockets of a zeroconf instance."""

    def __init__(self, zeroconf: Zeroconf, alias: Alias) -> None:
        assert zeroconf.loop
        self._zeroconf, self._loop = zeroconf, zeroconf.loop
        self._answers: NameAnswers | None = NameAnswers(alias.name, alias.hosts)

    def start(self) -> None:
        def start() -> None:
            assert self._answers
            for reader in self._zeroconf.engine.readers:
                reader.transport.set_protocol(_Tap(reader, self._on_packet))
            self._zeroconf.async_send(self._answers.ask_for_owner(self._loop.time()).message)

        self._in_loop(start)

    def stop(self) -> None:
        """Withdraw the addresses with an mDNS goodbye packet, and stop answering."""

        def stop() -> None:
            if answers := self._answers:
                self._answers = None
                self._zeroconf.async_send(answers.goodbye().message)

        self._in_loop(stop)

    def _on_packet(self, reader: Any, packet: bytes, source: tuple[Any, ...]) -> None:
        host, port, *flow_and_scope = source
        for reply in self._answers.handle(packet, host, port, self._loop.time()) if self._answers else ():
            if reply.is_multicast:
                self._zeroconf.async_send(reply.message)
            else:
                self._zeroconf.async_send(reply.message, host, port, tuple(flow_and_scope), reader)

    def _in_loop(self, function: Callable[[], None]) -> None:
        async def call() -> None:
            function()

        asyncio.run_coroutine_threadsafe(call(), self._loop).result(_LOOP_SECONDS)


class _Tap(asyncio.DatagramProtocol):
    """Passes each packet of zeroconf's `reader` to `on_packet`, before zeroconf can drop it as a duplicate."""

    def __init__(self, reader: Any, on_packet: Callable[[Any, bytes, tuple[Any, ...]], None]) -> None:
        self._reader, self._on_packet = reader, on_packet
        self._listener: asyncio.DatagramProtocol = reader.transport.get_protocol()

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        # A bad packet must not stop the listener. zeroconf raises many exception types, for example for a question that
        # it cannot encode in the reply.
        with suppress(Exception):
            self._on_packet(self._reader, data, addr)
        self._listener.datagram_received(data, addr)

    def error_received(self, exc: Exception) -> None:
        self._listener.error_received(exc)

    def connection_lost(self, exc: Exception | None) -> None:
        self._listener.connection_lost(exc)


@dataclass(slots=True)
class _Family:
    """The zeroconf instance and service browser for one IP version."""

    zeroconf: Zeroconf
    browser: ServiceBrowser | None
    name_server: _NameServer | None


class Responder:
    """Announces this node and finds others by mDNS. Call `open` once, `repeat` as needed, then `close`.

    Without `addresses`, it only answers the mesh's `.local` name (`alias`).
    """

    def __init__(
        self, announced: Announced, addresses: tuple[str, ...], on_record: OnRecord, alias: Alias | None = None
    ) -> None:
        self.alias = alias
        self._announced, self._addresses, self._on_record = announced, addresses, on_record
        self._families: list[_Family] = []
        self._closing = threading.Event()

    def open(self) -> str:
        """Announce and listen. Returns an empty string, or what went wrong; after an error nothing stays open."""
        hosts = [parse_address(address)[0] for address in self._addresses]
        hosts += [host for host in (self.alias.interfaces if self.alias else ()) if host not in hosts]
        if not hosts:
            return "no network interface has an address"
        logging.getLogger("zeroconf").setLevel(logging.CRITICAL)  # zeroconf logs a traceback per blocked packet
        problems: list[str] = []
        for version, interfaces in (
            (IPVersion.V4Only, [host for host in hosts if ":" not in host]),
            (IPVersion.V6Only, [host for host in hosts if ":" in host and host != "::1"]),
        ):
            if interfaces:
                try:
                    self._families.append(self._start(version, interfaces))
                except Exception as error:  # noqa: BLE001 - zeroconf raises many types; the mesh works without it
                    problems.append(f"multicast DNS on {', '.join(interfaces)} failed: {error!r}")
        if self.alias and self._families and not self._addresses:
            # Give a machine whose host name is the mesh's name time to reply. If this node has addresses, announcing
            # the service has already taken that long.
            self._closing.wait(OWNER_SECONDS)
        return "" if self._families else "; ".join(problems) or "only IPv6 loopback is there"

    def repeat(self) -> None:
        """Repeat the mDNS announcement and the query for other nodes. Known nodes are reported again."""
        for family in self._families:
            if former := family.browser:
                family.zeroconf.update_service(self._service())
                family.browser = self._browse(family.zeroconf)
                former.cancel()

    def drop_alias(self) -> None:
        """Stop answering the mesh's `.local` name, and withdraw its addresses with an mDNS goodbye packet."""
        self.alias = None
        for family in self._families:
            if server := family.name_server:
                family.name_server = None
                server.stop()

    def close(self) -> None:
        self._closing.set()
        with suppress(TimeoutError):  # a lost goodbye is harmless: the name's records have a TTL of 1 s
            self.drop_alias()
        for family in self._families:
            family.zeroconf.close()
            if family.browser:
                family.browser.cancel()  # closing zeroconf does not stop the browser's thread

    def _start(self, version: IPVersion, interfaces: list[str]) -> _Family:
        zeroconf = Zeroconf(interfaces=interfaces, ip_version=version)
        try:
            for reader in zeroconf.engine.readers:
                keep_receiving(reader.fileno)
            if name_server := self.alias and _NameServer(zeroconf, self.alias):
                name_server.start()
            if not self._addresses:
                return _Family(zeroconf, None, name_server)
            zeroconf.register_service(self._service(), cooperating_responders=True)
            return _Family(zeroconf, self._browse(zeroconf), name_server)
        except BaseException:
            zeroconf.close()
            raise

    def _browse(self, zeroconf: Zeroconf) -> ServiceBrowser:
        return ServiceBrowser(zeroconf, SERVICE, handlers=[self._on_change])

    def _service(self) -> ServiceInfo:
        return ServiceInfo(
            SERVICE,
            f"{self._announced.instance}.{SERVICE}",
            # All addresses of a node have the same port, and an SRV record holds one.
            port=parse_address(self._addresses[0])[1],
            parsed_addresses=[parse_address(address)[0] for address in self._addresses],
            server=f"{self._announced.instance}.local.",
            # Make each record unique: mDNS caches ignore an unchanged record, but peers should dial a restarted node.
            properties={**self._announced.texts, "start": self._announced.start + secrets.token_hex(4)},
        )

    def _on_change(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        """Handle a changed record. Runs in the browser's thread.

        Removed records are ignored: the failure detector decides which nodes are alive.
        """
        if state_change is ServiceStateChange.Removed or self._closing.is_set():
            return
        try:
            service = ServiceInfo(service_type, name)
            if not service.load_from_cache(zeroconf):
                service.request(zeroconf, RESOLVE_MILLISECONDS)
            texts = {key: value for key, value in service.decoded_properties.items() if value is not None}
            port = service.port or 0
            addresses = [format_address(host, port) for host in service.parsed_addresses()]
        except Exception:  # noqa: BLE001 - malformed records or a shutdown must not end the thread
            return
        self._on_record(texts, addresses)


def can_be_used(address: str) -> bool:
    """Whether a socket can bind to the local `address`.

    A new IPv6 address is unusable for 2 s, while duplicate address detection runs.
    """
    ip = ip_of(address)
    if ip is None or ip.version == 4:
        return ip is not None
    for host in with_scopes(str(ip)):
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe, suppress(OSError):
            # `getaddrinfo` supplies the numeric scope id that `bind` needs.
            probe.bind(socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0][4])
            return True
    return False


def why_unheard(addresses: Sequence[str]) -> str:
    """Explain why this machine does not receive its own mDNS announcements, and suggest a remedy.

    Sends a test query from each IPv4 address to see how it fails.
    """
    refusals: set[int | None] = set()
    for address in addresses:
        ip = ip_of(address)
        if ip is None or ip.version != 4:
            continue
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            try:
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, ip.packed)
                probe.sendto(_QUESTION, _GROUP)
            except OSError as error:
                refusals.add(error.errno)
    return explain_dropped_multicast(refusals, system_name())
