"""Decides the replies to multicast DNS queries for the mesh's name. Pure.

RFC 6762 has a responder multicast a record at most once a second, and zeroconf also ignores a repeated query for that long.
Our records live for only a second, and Windows gives up after little more. So each query is answered at once:

| query | reply |
|---|---|
| from another port than 5353 (legacy unicast) | unicast, with the query's id and questions |
| with the QU bit | unicast and multicast, because a unicast reaches only one of the sockets on a port |
| any other | multicast |

A machine in the network may use the mesh's name as its own host name (an *owner*). macOS, Windows and Avahi rename such
a machine when it hears others answer for that name. So an owner's probes are never answered. While an owner is present,
other machines get only unicast replies, which the owner does not receive.
"""

# pyright: reportPrivateImportUsage=false

from __future__ import annotations

import ipaddress
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from zeroconf import DNSAddress, DNSIncoming, DNSNsec, DNSOutgoing, DNSQuestion, DNSRecord

ALIAS_TTL_SECONDS = 1
"""How long resolvers may cache the addresses of the mesh's name. A longer TTL identifies an ordinary host name.

A client may be given a lost laptop's address for this long. The SDKs of OpenAI and Anthropic make their last attempt
1.1 to 1.5 s after a refused connection, so raising it makes such requests fail. The cache-flush bit is no substitute: it
spares records younger than 1 s, takes effect only after another second, and needs a node to detect the loss first.
"""
OWNER_SECONDS = 0.4
"""How long to wait for a reply to `ask_for_owner` from a machine whose host name is the mesh's name.

Raising it delays this node's first multicast reply.
"""
_OWNER_KEPT_SECONDS = 60.0
"""A machine whose host name is the mesh's name is queried again if it has been silent for this long.

Raising it prolongs the time for which replies are only unicast after that machine has left.
"""
_MAX_OWNERS = 16
_MULTICASTS_PER_SECOND = 30
"""Rate limit of multicast replies to mDNS queries for the mesh's name. Further queries get unicast replies.

Wi-Fi sends multicasts at its lowest rate, so a higher limit lets a flood of queries take more air time.
"""
_PORT = 5353
_QUERY, _RESPONSE = 0, 0x8400
_CLASS_IN, _CACHE_FLUSH = 1, 0x8000
_TYPE_A, _TYPE_AAAA, _TYPE_NSEC, _TYPE_ANY = 1, 28, 47, 255


@dataclass(frozen=True, slots=True)
class NamePacket:
    """A packet to multicast, or to send back to the source of a query."""

    message: DNSOutgoing
    is_multicast: bool


class NameAnswers:
    """Answers `name`, such as `team.local`, with the IP addresses `hosts`. `now` is in seconds on a monotonic clock."""

    def __init__(self, name: str, hosts: Sequence[str]) -> None:
        self._name, self._label = f"{name}.", name.partition(".")[0].encode()
        self._addresses = [
            (_TYPE_A if ip.version == 4 else _TYPE_AAAA, ip.packed) for ip in map(ipaddress.ip_address, hosts)
        ]
        self._owners: dict[str, float] = {}
        """For each machine whose host name is the mesh's name, by address: when it was last heard, oldest first."""
        self._multicasts_from = math.inf
        self._multicast_times = deque([-math.inf], maxlen=_MULTICASTS_PER_SECOND)

    def ask_for_owner(self, now: float) -> NamePacket:
        """Build a query that detects a machine whose host name is the mesh's name.

        Multicast replies are suspended for OWNER_SECONDS, so that such a machine has time to reply.
        """
        self._owners.clear()
        self._multicasts_from = now + OWNER_SECONDS
        query = DNSOutgoing(_QUERY)
        query.add_question(DNSQuestion(self._name, _TYPE_ANY, _CLASS_IN))
        return NamePacket(query, is_multicast=True)

    def goodbye(self) -> NamePacket:
        """Build the packet that withdraws this node's addresses.

        It omits the cache-flush bit, which would withdraw the other nodes' addresses too.
        """
        message = DNSOutgoing(_RESPONSE)
        for kind, address in self._addresses:
            message.add_answer_at_time(DNSAddress(self._name, kind, _CLASS_IN, 0, address), 0)
        return NamePacket(message, is_multicast=True)

    def handle(self, packet: bytes, host: str, port: int, now: float) -> list[NamePacket]:
        """The packets to send after `packet` has arrived from `host` and `port`."""
        if self._label not in packet.lower() or not (message := DNSIncoming(packet)).valid:
            return []
        if (message.is_response() or message.is_probe()) and has_host_name(message, self._name):
            self._owners.pop(host, None)
            self._owners = dict([*self._owners.items(), (host, now)][-_MAX_OWNERS:])
            return []
        questions = [each for each in message.questions if each.name.lower() == self._name]
        if not (message.is_query() and questions):
            return []
        if port != _PORT:
            return [self._reply(message, questions, is_multicast=False, is_legacy=True)]
        if host in self._owners:
            return []
        is_stale = self._owners and now > max(self._owners.values()) + _OWNER_KEPT_SECONDS
        packets = [self.ask_for_owner(now)] if is_stale else []
        if multicasts := self._may_multicast(now):
            self._multicast_times.append(now)
            packets.append(self._reply(message, questions, is_multicast=True))
        if not multicasts or any(each.unicast for each in questions):
            packets.append(self._reply(message, questions, is_multicast=False))
        return packets

    def _may_multicast(self, now: float) -> bool:
        is_flooded = len(self._multicast_times) == _MULTICASTS_PER_SECOND and now < self._multicast_times[0] + 1
        return now >= self._multicasts_from and not (self._owners or is_flooded)

    def _reply(
        self, query: DNSIncoming, questions: list[DNSQuestion], *, is_multicast: bool, is_legacy: bool = False
    ) -> NamePacket:
        """Build a reply with the requested records as answers, and the others as additional records.

        An NSEC record states that other requested types do not exist. Without it, macOS would wait 5 s for them.
        """
        class_ = _CLASS_IN | _CACHE_FLUSH  # zeroconf omits the cache-flush bit in a unicast
        records: list[DNSRecord] = [
            DNSAddress(self._name, kind, class_, ALIAS_TTL_SECONDS, address) for kind, address in self._addresses
        ]
        present = {each.type for each in records}
        asked = {kind for each in questions for kind in (present if each.type == _TYPE_ANY else (each.type,))}
        if asked - present:
            asked.add(_TYPE_NSEC)
        records.append(DNSNsec(self._name, _TYPE_NSEC, class_, ALIAS_TTL_SECONDS, self._name, sorted(present)))
        message = DNSOutgoing(_RESPONSE, is_multicast, query.id)
        for question in query.questions if is_legacy else ():
            message.add_question(question)
        for record in records:
            if record.type in asked:
                message.add_answer_at_time(record, 0)
            else:
                message.add_additional_answer(record)
        return NamePacket(message, is_multicast)


def has_host_name(message: DNSIncoming, name: str) -> bool:
    """Whether an mDNS reply or probe claims `name` (with final dot) as a machine's host name, not as a mesh's name."""
    return any(
        isinstance(each, DNSAddress)
        and each.name.lower() == name
        and (message.is_probe() or each.ttl > ALIAS_TTL_SECONDS)
        for each in message.answers()
    )
