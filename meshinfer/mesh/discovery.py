"""Finds agents on the local network without configuration, by multicast DNS.

Each agent registers one service of type `_meshinfer._tcp.local.`, named by its node id; the TXT record names its mesh.
`responder` runs python-zeroconf, in threads, so neither its start nor its shutdown blocks the trio loop. Two settings
differ from its defaults:

- No probing for name conflicts (`cooperating_responders`). The instance name is the hash of a public key, so conflicts
  cannot occur, and probing would take 1.3 s of the 2 s within which agents should find each other (measured on loopback
  and on a bare veth: 1.3 to 1.5 s with probing, 0.5 s without).
- An explicit list of interfaces: exactly the IP addresses at which the transport can be dialled. This needs neither a default
  route nor a name server, and leaves out container bridges. The list is checked every few seconds; `DiscoverySchedule`
  decides when a new responder starts and when the present one announces again.

Records are unauthenticated. They are validated, bounded, and used only as hints for dialling; the handshake proves
identities. The user is notified once about each foreign mesh on the network. A warning also appears if this machine
does not receive its own announcements.

The same responder answers the mesh's name (`name_keeper`), because a unicast query reaches only one socket of a port.
"""

from __future__ import annotations

import logging
import secrets
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.display import is_printable_line
from meshinfer.base.ids import NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import move_on_at_tick, own_dormancy, tick_seconds
from meshinfer.mesh.addresses import is_node_id, worth_dialling
from meshinfer.mesh.responder import Alias, Announced, Responder, can_be_used, why_unheard
from meshinfer.mesh.roster_keeper import RosterKeeper
from meshinfer.system.hardware.power import suspended_seconds
from meshinfer.transport.addresses import format_address

log = logging.getLogger(__name__)

ALONE_SECONDS = 15.0
"""mDNS announcement interval while this node has no peers and is awake.

It allows two attempts within 30 s, because Wi-Fi does not retransmit lost multicast packets.
"""
IN_COMPANY_SECONDS = 300.0
"""mDNS announcement interval while this node has peers.

Announcements continue so that separate partitions of the mesh find each other once they share a network.
"""
SUSPENDED_SECONDS = 2.0
"""Shortest system suspension after which discovery restarts.

A shorter suspension needs no restart, because each mDNS announcement is sent three times within a second, and queries
follow.
"""

Action = Literal["open", "repeat"]


class DiscoverySchedule:
    """Decides when to restart the mDNS responder and when to repeat its announcement. Pure.

    zeroconf announces a service in the first second only, and queries for other services only in the first 14 s and
    again after an hour. It would miss a machine that is suspended at those times, or that joins the network later with
    an unchanged address. So discovery

        opens     with the first addresses, after each change of them, after a suspension and after an error
        repeats   its announcement and its query every 15 s while this node is alone and awake, otherwise every 5 minutes

    `now` is in seconds on any monotonic clock.
    """

    def __init__(self) -> None:
        self._addresses: tuple[str, ...] | None = None
        self._suspended_seconds = 0.0
        self._announced_at = 0.0
        self._failed = False

    def next(
        self, addresses: tuple[str, ...], suspended_seconds: float, now: float, *, is_alone: bool
    ) -> Action | None:
        """Return the discovery action that is due, if any.

        `suspended_seconds` is the total time for which the machine has been suspended since boot.
        """
        was_suspended = suspended_seconds - self._suspended_seconds >= SUSPENDED_SECONDS
        interval = ALONE_SECONDS if is_alone else IN_COMPANY_SECONDS
        action: Action | None = None
        if addresses != self._addresses or was_suspended or self._failed:
            action = "open"
        elif now - self._announced_at >= interval:
            action = "repeat"
        self._addresses, self._suspended_seconds, self._failed = addresses, suspended_seconds, False
        if action:
            self._announced_at = now
        return action

    def failed(self) -> None:
        """Record that the last action failed, so that discovery restarts at the next check."""
        self._failed = True


RECHECK_SECONDS = 5.0
"""Interval of the check for changed interfaces. Listing them takes 0.1 ms."""
_DORMANT_RECHECK_SECONDS = 15.0
"""How often a dormant (idle) node checks for changed interfaces. Raising it delays its discovery in a new network."""
_ASLEEP_POLL_SECONDS = 0.5
UNHEARD_SECONDS = 10.0
"""Time within which this node must receive its own mDNS announcement, or the user is warned.

It normally takes milliseconds. Raising this delays the warning.
"""
CLOSE_SECONDS = 2.0
"""Timeout for closing the mDNS responder. Sending the goodbye packets takes 0.5 s."""
ADDRESSES_PER_NODE = 16
WAITING_HINTS = 256
"""Capacity of the queue of discovered nodes from zeroconf's thread to trio. Overflow drops the oldest."""
MAX_OTHER_MESHES = 64
MAX_TEXT = 64
MAX_TEXT_BYTES = 200
"""Size limit of a TXT value. A whole entry, including its key, has at most 255 bytes."""
JOINERS = "\u200c\u200d"
"""Zero-width characters that names may contain, because Persian words and composed emoji need them."""


@dataclass(frozen=True, slots=True)
class PeerSeen:
    """A discovery result: a node of this mesh has announced itself by mDNS."""

    node_id: NodeId
    name: str
    addresses: tuple[str, ...]
    platform: str = ""
    """The discovered node's platform, from its TXT record, in the same form as `NodeCard.platform`."""
    start: str = field(default="", compare=False)
    """A marker from the TXT record that changes with each announcement."""


@dataclass(frozen=True, slots=True)
class AnotherMesh:
    """A discovery result: an agent that belongs to a different mesh has announced itself on this network."""

    mesh_id: str
    node_id: NodeId
    name: str

    @property
    def message(self) -> str:
        return (
            f"another mesh ({self.mesh_id}, node {self.name}) is nearby; "
            f"to join it, run `meshinfer join CODE` with the code that `meshinfer invite` prints there"
        )


Hint = PeerSeen | AnotherMesh


@dataclass(frozen=True, slots=True)
class Self:
    """The identity that this agent announces in its mDNS TXT record."""

    node_id: NodeId
    mesh_id: str
    """The mesh's public identifier: a digest of the mesh key, or the name of an open mesh."""
    name: str
    version: str
    start: str = field(default_factory=lambda: secrets.token_hex(4))
    """A random marker of this process, by which it recognises its own mDNS records."""
    platform: str = ""


def read_hint(
    own: Self,
    texts: dict[str, str],
    addresses: Iterable[str],
    is_member: Callable[[NodeId], bool] = lambda _node: False,
) -> Hint | None:
    """Interpret a service record; None if it is unusable. Pure, and never raises on malformed input.

    This node also receives its own record and recognises it by `start`. A record with our id and another `start` comes
    from an earlier run, or from an agent with a copy of our key; it is returned as an ordinary hint.

    Args:
        own: this node.
        texts: the TXT record.
        addresses: `IP:port`, from the A, AAAA and SRV records.
        is_member: whether a node belongs to this mesh. A member's mesh id differs from ours if either side missed a key change.
    """
    node_id, mesh_id = texts.get("node", ""), texts.get("mesh", "")
    if not is_node_id(node_id) or not _is_plain(mesh_id):
        return None
    name = texts.get("name", "")
    name = name if _is_plain(name) else node_id[-8:]
    if node_id == own.node_id and (mesh_id != own.mesh_id or texts.get("start", "").startswith(own.start)):
        return None  # our own record, perhaps from before this node joined this mesh
    if mesh_id != own.mesh_id and not is_member(NodeId(node_id)):
        return AnotherMesh(mesh_id, NodeId(node_id), name)
    found = worth_dialling(addresses, ADDRESSES_PER_NODE)
    platform, start = texts.get("platform", "")[:MAX_TEXT], texts.get("start", "")[:MAX_TEXT]
    return PeerSeen(NodeId(node_id), name, found, platform, start) if found else None


def _is_plain(text: str) -> bool:
    """True if `text` is safe to show on a terminal: printable, short and not empty."""
    visible = text.translate(dict.fromkeys(map(ord, JOINERS)))
    return 0 < len(text) <= MAX_TEXT and visible != "" and is_printable_line(visible)


def cut(text: str) -> str:
    """The beginning of `text` that fits a TXT entry, in whole characters."""
    return text[:MAX_TEXT].encode(errors="replace")[:MAX_TEXT_BYTES].decode(errors="ignore")


@dataclass(eq=False)
class Discovery:
    """Announces this node by mDNS, and passes each discovered peer or foreign mesh to `on_hint` in the trio thread."""

    own: Self
    addresses: Callable[[], tuple[str, ...]]
    """The addresses at which this node can be dialled now."""
    on_hint: Callable[[Hint], None]
    is_alone: Callable[[], bool] = lambda: False
    """Returns whether this node has no connected peers, in which case mDNS announcements are more frequent."""
    is_explained: Callable[[], bool] = lambda: False
    """Whether the user has already been warned that this machine blocks access to the local network."""
    _hints: deque[Hint] = field(default_factory=lambda: deque(maxlen=WAITING_HINTS))
    _other_meshes: set[str] = field(default_factory=set[str])
    _heard_itself: bool = False
    roster: RosterKeeper | None = None
    is_asleep: Callable[[], bool] = lambda: False
    """Whether the machine is asleep, which pauses discovery.

    Otherwise, during a brief maintenance wake (dark wake), other nodes would discover this node, fail to connect, and
    wrongly blame a firewall.
    """
    finds_peers: bool = True
    """If false, the mDNS responder runs only to answer the mesh's `.local` name."""
    _alias: Alias | None = None
    _alias_changes: ChangeSignal = field(default_factory=ChangeSignal)

    def answer_for(self, alias: Alias | None) -> None:
        """Answer mDNS queries for the mesh's `.local` name `alias`, replacing any earlier name. None stops answering."""
        if alias != self._alias:
            self._alias = alias
            self._alias_changes.notify()

    async def run(self) -> None:
        on_record = partial(self._on_record, trio.lowlevel.current_trio_token())
        schedule = DiscoverySchedule()
        responder: Responder | None = None
        problem = ""
        opened_at = trio.current_time()
        is_advised = False
        overslept_seconds = 0.0
        known: tuple[str, ...] = ()
        try:
            while True:
                alias_watch = self._alias_changes.watch()
                if not (self.finds_peers or self._alias):
                    await _close(responder)
                    responder = None
                    await alias_watch.changed()
                    schedule.failed()
                    continue
                if self.is_asleep():
                    await _close(responder)
                    responder = None
                    await wait_until(lambda: not self.is_asleep(), _ASLEEP_POLL_SECONDS)
                    schedule.failed()
                if self.roster and self.roster.mesh_id != self.own.mesh_id:
                    self.own = replace(self.own, mesh_id=self.roster.mesh_id)
                    schedule.failed()  # force a restart, which announces the new mesh id
                addresses = tuple(filter(can_be_used, self.addresses())) if self.finds_peers else ()
                alias = _usable(self._alias)
                if responder and responder.alias != alias and (alias or not await _drop_alias(responder)):
                    schedule.failed()
                suspended = suspended_seconds() + overslept_seconds
                if responder and addresses != known:
                    own_dormancy().note_activity()
                known, is_searching = addresses, self.is_alone() and not own_dormancy().is_dormant
                step = schedule.next(addresses, suspended, trio.current_time(), is_alone=is_searching)
                if step == "open":
                    await _close(responder)
                    responder = Responder(self._announced(), addresses, on_record, alias)
                    self._heard_itself, opened_at = False, trio.current_time()
                    last_problem, problem = problem, await trio.to_thread.run_sync(responder.open)
                    if problem:
                        schedule.failed()
                        if problem != last_problem:
                            log.warning("discovery: %s; retrying every %g s", problem, RECHECK_SECONDS)
                elif step == "repeat" and responder is not None:
                    try:
                        await trio.to_thread.run_sync(responder.repeat)
                    except Exception as error:  # noqa: BLE001 - zeroconf raises many types; a new responder follows
                        log.debug("discovery: repeating failed: %r", error)
                        schedule.failed()
                slept_at, period_seconds = trio.current_time(), tick_seconds(RECHECK_SECONDS, _DORMANT_RECHECK_SECONDS)
                with move_on_at_tick(RECHECK_SECONDS, _DORMANT_RECHECK_SECONDS):
                    await alias_watch.changed()
                # On Windows, a system suspension shows up as an overlong sleep.
                if (slept := trio.current_time() - slept_at) > period_seconds + RECHECK_SECONDS:
                    overslept_seconds += slept
                is_unheard = self.finds_peers and not (problem or self._heard_itself or self.is_explained())
                if is_unheard and not is_advised and trio.current_time() - opened_at >= UNHEARD_SECONDS:
                    is_advised = True
                    reason = await trio.to_thread.run_sync(why_unheard, addresses)
                    log.warning("other nodes are not found automatically: %s; or name one with --peer", reason)
        finally:
            with trio.move_on_after(CLOSE_SECONDS + 1, shield=True):
                await _close(responder)

    def _announced(self) -> Announced:
        own = self.own
        texts = {"v": "1", "mesh": own.mesh_id, "node": own.node_id, "name": own.name, "version": own.version}
        texts |= {"platform": own.platform} if own.platform else {}
        return Announced(own.node_id, {key: cut(text) for key, text in texts.items()}, own.start)

    def _on_record(self, token: trio.lowlevel.TrioToken, texts: dict[str, str], addresses: list[str]) -> None:
        """Parse a received mDNS record, and queue the result for the trio thread. Runs in one of zeroconf's threads."""
        if texts.get("start", "").startswith(self.own.start):
            self._heard_itself = True
        roster = self.roster
        hint = read_hint(self.own, texts, addresses, lambda node: roster is not None and roster.is_member(node))
        if hint is None or (isinstance(hint, AnotherMesh) and roster and roster.is_removed(hint.node_id)):
            return
        self._hints.append(hint)
        try:
            token.run_sync_soon(self._deliver, idempotent=True)
        except trio.RunFinishedError:
            return

    def _deliver(self) -> None:
        while self._hints:
            hint = self._hints.popleft()
            if isinstance(hint, AnotherMesh):
                if hint.mesh_id in self._other_meshes or len(self._other_meshes) >= MAX_OTHER_MESHES:
                    continue
                self._other_meshes.add(hint.mesh_id)
            self.on_hint(hint)


def _usable(alias: Alias | None) -> Alias | None:
    """`alias` with only the addresses to which a socket can bind now. None if no usable address remains."""
    if alias is None:
        return None
    hosts, interfaces = (
        tuple(host for host in each if can_be_used(format_address(host, alias.port)))
        for each in (alias.hosts, alias.interfaces)
    )
    return replace(alias, hosts=hosts, interfaces=interfaces) if hosts and interfaces else None


async def _drop_alias(responder: Responder) -> bool:
    """Stop answering the mesh's `.local` name. Returns False on error.

    The mDNS responder is not restarted, because its new announcement would make peers dial a node that is leaving.
    """
    try:
        await trio.to_thread.run_sync(responder.drop_alias)
    except Exception as error:  # noqa: BLE001 - zeroconf raises many types; a new responder follows
        log.debug("discovery: withdrawing the name failed: %r", error)
        return False
    return True


async def _close(responder: Responder | None) -> None:
    """Close the responder in a thread, which sends mDNS goodbye packets. If the thread hangs, it is abandoned."""
    if responder is not None:
        with trio.move_on_after(CLOSE_SECONDS):
            await trio.to_thread.run_sync(responder.close, abandon_on_cancel=True)
