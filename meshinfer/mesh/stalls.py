"""Finds links that connect and then stall, and switches them to smaller packets if those get through.

A VPN with too large an MTU loses full-size packets silently. Handshakes pass, but the first large message hangs.
So a path is checked when a neighbour connects or falls silent, by echo requests on separate connections:

    full size    a smaller size    full size again    verdict
    passes                                            full size
    stalls       passes            stalls             that smaller size, for all connections and channels
    stalls       passes            passes             full size: the stall was a brief outage
    stalls       all stall                            the link stalls

An echo counts as stalled only if the peer's agent has just answered on that connection. So a busy, suspended or absent
peer yields no verdict. A faulty path is rechecked regularly, and returns to full size once that passes.

A link may stall only after more data than an echo carries. So it also counts as stalling if several connections in a
row stop replying and then close.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.nurseries import TaskHost
from meshinfer.system.network.sockets import is_own_address
from meshinfer.transport.addresses import parse_address
from meshinfer.transport.base import Transport
from meshinfer.transport.router import Router
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

_PACKET_BYTES = (1280, 1024, 576)
"""Reduced packet sizes to try, from IPv6's minimum MTU to IPv4's. Each entry adds up to 2 s to a check."""
_PAUSE_SECONDS = 5.0
"""Minimum interval between MTU checks of a link. Each costs 18 KB, and bad Wi-Fi would trigger them often."""
_RECHECK_SECONDS = 30.0
"""Interval between MTU checks of a path that loses large packets. Raising it prolongs small packets and warnings."""
_TRIES = 3
"""After this many inconclusive MTU checks in a row, the next waits until the peer reconnects or falls silent."""
_SILENT_ENDS, _SERIES_SECONDS = 3, 45.0
"""A link counts as stalling if this many connections stop replying and close, each within this time of the last."""
_MAX_LINKS = 256

_Verdict = int | Literal["stalls"] | None
"""Result of an MTU check: the packet size to use (0 for full size), "stalls" if none passes, None if inconclusive."""


async def _judge(passes: Callable[[int], Awaitable[bool | None]]) -> _Verdict:
    if (outcome := await passes(0)) is not False:
        return 0 if outcome else None
    for size in _PACKET_BYTES:
        if (outcome := await passes(size)) is None:
            return None
        if outcome:
            return {True: 0, False: size, None: None}[await passes(0)]
    return "stalls"


@dataclass(slots=True)
class _Link:
    host: str
    """The peer's address on its latest direct connection."""
    wake: ChangeSignal | None = None
    """Signals the task that monitors this link to run another MTU check. None while no such task runs."""
    echoes_stall: bool = False
    silent_ends: int = 0
    series_until: float = -math.inf

    def stalls(self, now: float) -> bool:
        return self.echoes_stall or (self.silent_ends >= _SILENT_ENDS and now < self.series_until)


class StallWatch(TaskHost):
    """Checks the direct links to other machines, sets their packet sizes, and warns of stalls.

    Args:
        addresses: returns the addresses at which a node may listen.
        called: returns a node's name, or an empty string.
        warn: sets the card's warning about a topic, or removes it if the text is empty.
    """

    def __init__(
        self,
        transport: Transport,
        router: Router,
        *,
        addresses: Callable[[NodeId], Iterable[str]],
        called: Callable[[NodeId], str],
        warn: Callable[[str, str], None],
    ) -> None:
        self._transport, self._router, self._limits = transport, router, router.packet_limits
        self._addresses, self._called, self._warn = addresses, called, warn
        self._links: dict[NodeId, _Link] = {}
        self._warnings = {WarningTopic.SMALL_PACKETS: "", WarningTopic.STALLED_LINK: ""}

    def stalls(self, peer: NodeId) -> bool:
        """Whether `peer` runs, but its connections stall at every packet size."""
        return peer in self._links and self._links[peer].stalls(trio.current_time())

    def check(self, peer: NodeId) -> None:
        """Schedule a test of whether large packets reach `peer`, which has just connected or stopped replying."""
        host = self._transport.peer_host(peer)
        if not self._nursery or not host or is_own_address(host):
            return
        link = self._links[peer] = self._links.pop(peer, None) or _Link(host)
        link.host = host
        if len(self._links) > _MAX_LINKS:
            del self._links[next(iter(self._links))]
        if link.wake is not None:
            link.wake.notify()
        else:
            link.wake = ChangeSignal()
            self._nursery.start_soon(self._watch, peer, link, link.wake, name=f"check the path to {peer}")

    def ended_in_silence(self, peer: NodeId) -> None:
        """Record that the connection to `peer` has closed after it had stopped replying."""
        if link := self._links.get(peer):
            now = trio.current_time()
            link.silent_ends = link.silent_ends + 1 if now < link.series_until else 1
            link.series_until = now + _SERIES_SECONDS

    def forget(self, nodes: Iterable[NodeId]) -> None:
        for node in nodes:
            self._links.pop(node, None)

    def update_warnings(self) -> None:
        """Publish on this node's card one warning for stalling links and one for reduced packet sizes. Log new ones."""
        texts = dict.fromkeys(self._warnings, "")
        for peer, link in sorted(self._links.items()):
            if link.stalls(trio.current_time()):
                texts[WarningTopic.STALLED_LINK] = (
                    f"{self._describe(peer, link)} connects and then stalls, although both run. "
                    "Check a VPN, its MTU or a filter between them, or use another network"
                )
            elif (size := self._limits.of(link.host)) and self._transport.peer_host(peer) == link.host:
                texts[WarningTopic.SMALL_PACKETS] = (
                    f"{self._describe(peer, link)} stalls on large packets, so packets of {size} bytes are used. "
                    "Lower the MTU of that network or VPN"
                )
        for topic, text in texts.items():
            if text != self._warnings[topic]:
                self._warnings[topic] = text
                self._warn(topic, text)
                if text:
                    log.warning("%s", text, extra={"topic": topic})

    def _describe(self, peer: NodeId, link: _Link) -> str:
        own, other = self._called(self._transport.node_id), self._called(peer) or "the laptop"
        return f"the link from {own[:24]} to {other[:24]} at {link.host[:45]}"  # a card's warning has 256 characters

    async def _watch(self, peer: NodeId, link: _Link, wake: ChangeSignal) -> None:
        """Check the link repeatedly, until it is healthy or `_TRIES` checks in a row are inconclusive."""
        tries = 0
        while self._links.get(peer) is link:
            asked = wake.watch()
            verdict = await self._check(peer, link)
            tries = tries + 1 if verdict is None else 0
            await trio.sleep(_PAUSE_SECONDS)
            if verdict or (self._limits.of(link.host) and peer in self._transport.peers()):
                with trio.move_on_after(_RECHECK_SECONDS - _PAUSE_SECONDS):
                    await asked.changed()
            elif not asked.has_changed and not 0 < tries < _TRIES:
                break
        link.wake = None

    async def _check(self, peer: NodeId, link: _Link) -> _Verdict:
        # Dial only the host at which a handshake authenticated the peer, because anybody can announce addresses.
        host = link.host
        places = map(parse_address, self._addresses(peer))
        port = next((port for each, port in places if each.partition("%")[0] == host.partition("%")[0]), 0)
        verdict = await _judge(partial(self._router.passes, peer, host, port)) if port else None
        link.echoes_stall = verdict == "stalls"
        if isinstance(verdict, int) and verdict != self._limits.of(host):
            self._limits.set(host, verdict)
            link.silent_ends = 0
            if not verdict:
                log.info("%s carries large packets again", self._describe(peer, link))
            try:
                if self._transport.peer_host(peer) in {host, None}:
                    await self._router.reconnect(peer, host, port)
            except MeshinferError as error:
                log.debug("no new connection to %s: %s", peer, error)
        return verdict
