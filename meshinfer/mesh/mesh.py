"""The mesh as the rest of the agent sees it: which nodes are alive, and how far away they are.

This driver connects the package's parts. Events come from the transport (connections, gossip), the prober (pings) and
discovery (hints). Each goes to the component that decides about it, and the resulting effects are performed here:

    transport ──► events ──► membership ──► re-dial, links changed
                     └─────► gossip ──► view ──► topology
    prober ───► pings ─────► membership
    discovery ► hints ─────► connector ──► transport.dial

`live_topology` derives the topology and wakes its readers. `membership_driver` runs the failure detector's timers, and
compensates for stalls of this node. `address_upkeep` and `connection_warnings` have the periodic checks.
"""

from __future__ import annotations

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import assert_never

import trio
from trio import TaskStatus

from meshinfer.base.change_signal import Watch
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.node_names import called, known_names, note_models, note_name
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.base.timeouts import Timeouts
from meshinfer.config import PROBE_BYTES_PER_HOUR
from meshinfer.mesh.address_book import FILE_NAME, AddressBook
from meshinfer.mesh.address_upkeep import AddressUpkeep
from meshinfer.mesh.announcement import Heard, sign
from meshinfer.mesh.connection_warnings import ConnectionWarnings
from meshinfer.mesh.connector import Connector
from meshinfer.mesh.dial_plan import DialPlan
from meshinfer.mesh.discovery import AnotherMesh, Discovery, Hint, Self
from meshinfer.mesh.dropouts import Dropouts
from meshinfer.mesh.gossip import Gossip
from meshinfer.mesh.indirect import IndirectProbes
from meshinfer.mesh.key_copies import KeyCopies
from meshinfer.mesh.links.far_links import FarLinks
from meshinfer.mesh.links.probe_offers import ProbeChannels
from meshinfer.mesh.links.prober import LinkProber
from meshinfer.mesh.live_topology import LiveTopology
from meshinfer.mesh.membership import Membership
from meshinfer.mesh.membership_driver import MembershipDriver
from meshinfer.mesh.membership_events import (
    Accused,
    AskOthers,
    Blamed,
    CardHeard,
    Connected,
    Disconnected,
    Effect,
    LinkDoubted,
    MemberState,
    Overloaded,
    PingAnswered,
    PingSent,
    Probe,
    Redial,
    RedialFailed,
    StateChanged,
    SuspectedOurselves,
)
from meshinfer.mesh.neighbours import Wanted, wanted
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.paths import PathFollower
from meshinfer.mesh.pinger import Pinger
from meshinfer.mesh.reports import MemberReport, MeshStatistics, member_reports
from meshinfer.mesh.responder import Alias
from meshinfer.mesh.roster_keeper import RosterKeeper
from meshinfer.mesh.routes import Routes, Routing
from meshinfer.mesh.stalls import StallWatch
from meshinfer.mesh.standstills import sleepless_time
from meshinfer.mesh.unreached import UnreachedNodes
from meshinfer.mesh.view import MergeResult, View
from meshinfer.topology.card import NodeCard, SeatState
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.transport.addresses import parse_address
from meshinfer.transport.base import GossipReceived, KeyCopied, PeerConnected, PeerDisconnected, Transport
from meshinfer.transport.router import Router
from meshinfer.wire.dropouts import Dropout
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

_STATE_TEXTS: Mapping[MemberState, str] = {
    "alive": "is back",
    "suspect": "is suspected",
    "distant": "is reachable only by other nodes",
    "dead": "is lost",
    "left": "has left",
}
"""Log texts for a node's new state."""

CONNECT_SECONDS = 3.0
"""Timeout for connecting to a peer before a call. It lets one address time out and a second succeed."""
RETURN_SECONDS = 6.0
"""For this long after a lost node returns, a failed dial to it may have begun while it was still unreachable.

The value equals the longest dial timeout.
"""
HOUSEKEEPING_SECONDS = 1.0
"""Interval of the purely time-driven updates: expiring announcements and re-evaluating which nodes are alive."""


@dataclass(frozen=True, slots=True)
class MeshSettings:
    """The agent's settings for discovery, membership and link probes."""

    home: Path
    mesh_id: str
    """The mesh's public identifier, by which discovery tells this mesh's nodes from those of other meshes."""
    seeds: tuple[str, ...] = ()
    """`host:port` of user-supplied peers: dialled until a node answers."""
    discovery: bool = True
    """Whether to announce this node and find others by multicast DNS."""
    probe_bytes_per_hour: int = PROBE_BYTES_PER_HOUR
    """This node's hourly byte budget for link probes, from `Settings.probe_bytes_per_hour`."""
    checks_lan: bool = False
    """Whether to warn if the OS blocks the local network. Simulations disable this, as it uses real sockets."""
    is_asleep: Callable[[], bool] = lambda: False
    """Returns whether this machine is in a dark wake, a brief maintenance wake during sleep.

    The node then announces nothing, and treats its knowledge of the mesh as stale.
    """


class Mesh:
    """This node's membership in the mesh. Needs a running transport."""

    def __init__(
        self,
        transport: Transport,
        own_card: OwnCard,
        settings: MeshSettings,
        rng: random.Random,
        probes: ProbeChannels | None = None,
        router: Routing | None = None,
        roster: RosterKeeper | None = None,
    ) -> None:
        """Args:
            transport: its events are read only here.
            own_card: updated by other parts of the agent, announced here.
            settings: see `MeshSettings`.
            rng: jitter for retries, and the choice of nodes to ask.
            probes: channels for link measurements beyond pings; None disables those.
            router: provides reverse and relayed connections through firewalls; None disables both.
            roster: changes the mesh key when a node is removed; None for an open mesh.

        Raises:
            BadInput: a seed is not a valid address.
        """
        for seed in settings.seeds:
            parse_address(seed)
        self._transport, self._own_card, self._settings = transport, own_card, settings
        self._own = transport.node_id
        self._roster = roster
        _note_names(own_card.card)
        self._membership = Membership()
        self._driver = MembershipDriver(self._membership, self._perform, settings.is_asleep)
        self._view = View(sign(own_card.card, (), transport.sign))
        self.timeouts = self._view.timeouts = Timeouts()
        transport.use_timeouts(self.timeouts)
        self._dropouts = Dropouts(transport, self._driver.standstills, self.call)
        self._pinger = Pinger(transport, self._on_ping)
        self._gossip = Gossip(
            transport,
            own_card,
            self._view,
            links=self._own_links,
            asked_for=lambda: self._far_links.asked_for(),  # noqa: PLW0108 - created below, since it needs `_gossip`
            suspects=lambda: self._membership.suspects(trio.current_time()),
            neighbours=lambda: self._membership.alive_or_suspect() & transport.peers(),
            on_merge=self._on_merge,
            rng=rng,
            is_removed=self.is_removed,
        )
        self._indirect = IndirectProbes(
            transport, self._relays_for, self._driver.tell, rng, self._membership.extra_rtt_seconds
        )
        plan = DialPlan(self._own, transport.addresses, rng, settings.seeds)
        self._routes = Routes(transport, router, self._view, plan.proven)
        self._connector = Connector(
            transport,
            plan,
            wanted=self._wanted_nodes,
            on_unreachable=self._on_unreachable,
            routes=self._routes,
        )
        self._dial_plan = plan
        self._topology = LiveTopology(self._view, self._membership, own_card, self._connector.reconsider)
        self._key_copies = KeyCopies(own_card, settings.home, transport.addresses, self._connector.try_once)
        self._address_book = AddressBook(settings.home / FILE_NAME)
        self._addresses = AddressUpkeep(
            transport, own_card, self._view, plan, self._address_book, self._key_copies, self._connector.reconsider
        )
        self._returned_at: dict[NodeId, float] = {}
        self._unreached = UnreachedNodes()
        self._warnings = ConnectionWarnings(transport, own_card, self._unreached, roster, settings.is_asleep)
        self._link_prober = self._make_link_prober(probes, rng) if probes is not None else None
        self._paths: PathFollower | None = None
        # Only a real router can move connections to a better path. Simulated connections have no sockets.
        if self._link_prober and isinstance(router, Router):
            self._paths = PathFollower(
                transport,
                router,
                self._link_prober,
                silent=lambda: self._membership.doubtful() | self._membership.out_of_reach(),
                ping=self._pinger.ping_now,
            )
        self._stalls: StallWatch | None = None
        if isinstance(router, Router):
            self._stalls = StallWatch(
                transport,
                router,
                addresses=lambda node: (*self._routes.addresses(node), *plan.addresses({node})),
                called=self._name_of,
                warn=own_card.warn,
            )
        self._far_links = FarLinks(
            transport,
            topology=self._topology.now,
            dial=self._connector.redial,
            on_more_to_tell=self._gossip.announce_links_soon,
        )
        card = own_card.card
        self._discovery = Discovery(
            Self(self._own, settings.mesh_id, card.name, card.agent_version, platform=card.platform),
            transport.addresses,
            self._on_hint,
            is_alone=lambda: not transport.peers(),
            is_explained=lambda: own_card.card.warning_topic == WarningTopic.LAN_ACCESS,
            roster=roster,
            is_asleep=settings.is_asleep,
            finds_peers=settings.discovery,
        )
        if roster:
            roster.on_removal, roster.on_warning = self._forget, partial(own_card.warn, WarningTopic.REMOVED)
            roster.on_new_ids = self._topology.changes.notify

    # --- queries --------------------------------------------------------------------------------

    @property
    def node_id(self) -> NodeId:
        return self._own

    def topology(self) -> Topology:
        """All live nodes, this one included, and the links between them."""
        return self._topology.now()

    def changes(self) -> Watch:
        """A reader of topology changes: after `await watch.changed()`, read `topology()`."""
        return self._topology.changes.watch()

    def doubtful(self) -> frozenset[NodeId]:
        """Members that do not answer right now, for example because a lid was closed or a cable moved a second ago."""
        return self._membership.doubtful().difference(self._paths.searching() if self._paths else ())

    def out_of_reach(self) -> frozenset[NodeId]:
        """Members that others reach and this node does not."""
        return self._membership.out_of_reach().difference(self._paths.searching() if self._paths else ())

    def hung_up(self) -> frozenset[NodeId]:
        """Members whose agent has probably exited, as opposed to being asleep or off the network."""
        return self._membership.hung_up()

    def is_removed(self, node: NodeId) -> bool:
        return self._roster is not None and self._roster.is_removed(node)

    def mesh_ids(self) -> tuple[str, ...]:
        """The public ids of the current and earlier mesh keys; empty for an open mesh. `changes` signals a new key."""
        return self._roster.mesh_ids if self._roster else ()

    def warn(self, topic: str, text: str) -> None:
        """Set the warning about `topic` on this node's card, or remove it if `text` is empty."""
        self._own_card.warn(topic, text)

    async def seek(self, node: NodeId) -> None:
        """Dial a lost node once at its likeliest address, without regard to the back-off."""
        await self._connector.seek(node)

    def is_resuming(self) -> bool:
        """Whether this node has just resumed from a stall or suspension, so its view of the mesh may be stale."""
        return self._driver.is_resuming()

    def was_away(self, node: NodeId) -> bool:
        """Whether `node` or this node came back only moments ago.

        If so, a dial that has just failed may have started during the absence.
        """
        return self.is_resuming() or trio.current_time() < self._returned_at.get(node, -math.inf) + RETURN_SECONDS

    def blame(self, node: NodeId) -> None:
        """Report that a channel to `node` broke or that its step was late. The node is pinged at once."""
        self._driver.tell(Blamed(node))
        self._check_path(node)

    def invite(self, addresses: Iterable[str]) -> None:
        """Dial the addresses of an invitation, and forget the previous invitation."""
        self._dial_plan.invite(addresses)
        self._connector.reconsider()

    def answer_for(self, alias: Alias | None) -> None:
        """Answer mDNS queries for the mesh's `.local` name `alias`, even with discovery off. None stops answering."""
        self._discovery.answer_for(alias)

    def members(self) -> tuple[MemberReport, ...]:
        """All other known nodes, sorted by id. Nodes that died or left stay listed for some minutes."""
        names = {node: self._view.name(node) for node in self.topology().by_id if node != self._own}
        members = [each for each in self._membership.members() if not self.is_removed(each.node)]
        return member_reports(names, members, self._name_of, self._is_stalling, trio.current_time())

    def dropouts(self) -> list[Dropout]:
        """The recent outages of neighbours, oldest first."""
        return [each for each in self._dropouts.all() if not self.is_removed(each.node_id)]

    def note_starved(self) -> None:
        """Report that other programs leave this node hardly any processor time."""
        self._driver.standstills.starved(sleepless_time())

    def statistics(self) -> MeshStatistics:
        return MeshStatistics(
            members=dict(Counter(member.state for member in self.members())),
            topology_changes=self._topology.changes.count,
            view=self._view.statistics(),
            gossip=self._gossip.statistics(),
            prober=self._pinger.statistics(),
            link_probes=self._link_prober.statistics() if self._link_prober else None,
            connector=self._connector.statistics(),
        )

    # --- calls ----------------------------------------------------------------------------------

    async def call(self, peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
        """Like `Transport.call`, but also connects first if needed: in a large mesh most nodes are not connected.

        If a neighbour's connection was just lost, the call fails at once, since membership is already re-dialling it.
        """
        begun = trio.current_time()
        if self._membership.state(peer) is None and peer not in self._transport.peers():
            with trio.move_on_after(min(timeout_seconds, CONNECT_SECONDS)):
                await self._connector.connect(peer)
        timeout_seconds += self._membership.patience_seconds(peer, begun)
        left = max(0.0, begun + timeout_seconds - trio.current_time())
        return await self._transport.call(peer, method, payload, left)

    # --- links ----------------------------------------------------------------------------------

    def best_host(self, peer: NodeId) -> str | None:
        """The host at which runners should dial `peer`: the one both ends agreed on, or else one known to work."""
        chosen = self._link_prober.best_host(peer) if self._link_prober else None
        return chosen or self._transport.peer_host(peer)

    def next_hop(self, peer: NodeId) -> str | None:
        """The host to which channels send the frames for `peer`: its own, or its relay's. None if that node is lost."""
        hop = self._routes.relay_of(peer) or peer
        return self.best_host(hop) if self._membership.state(hop) in ("alive", "suspect") else None

    def with_route(self, peer: NodeId, offer: ChannelOffer) -> ChannelOffer:
        """Add routing to a channel offer from `peer`, so that its dialler can get past firewalls (`transport.router`)."""
        return self._routes.with_route(peer, offer)

    def frame_arrived(self, peer: NodeId, byte_count: int, seconds: float) -> None:
        """Record a bandwidth sample: a local runner received `byte_count` bytes of a frame from `peer` in `seconds`."""
        if self._link_prober:
            self._link_prober.arrived(peer, byte_count, seconds)

    def want_links(self, pairs: Iterable[tuple[NodeId, NodeId]]) -> None:
        """Request measurements of any unmeasured links between these node `pairs`, without waiting for them."""
        self._far_links.want(pairs)

    # --- tasks ----------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Find the other nodes and stay connected, until cancelled."""
        self._addresses.start()
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._pinger.run, name="prober")
                await nursery.start(self._gossip.run, name="gossip")
                await nursery.start(self._routes.run, name="routes")
                await nursery.start(self._connector.run, name="connector")
                await nursery.start(self._indirect.run, name="indirect probes")
                if self._stalls:
                    await nursery.start(self._stalls.run, name="stalls")
                await self._gossip.publish()  # publish first, so that early peers pull a card with addresses
                nursery.start_soon(self._read_events, name="transport events")
                nursery.start_soon(self._driver.run, name="membership")
                nursery.start_soon(self._dropouts.run, name="dropouts")
                nursery.start_soon(self._follow_own_card, name="own card")
                nursery.start_soon(self._topology.run, name="topology changes")
                nursery.start_soon(self._run_housekeeping, name="lifetimes")
                nursery.start_soon(self._addresses.run, name="addresses")
                nursery.start_soon(self._far_links.run, name="far links")
                if self._roster:
                    nursery.start_soon(self._roster.run, name="roster")
                if self._link_prober:
                    nursery.start_soon(self._link_prober.run, name="link probes")
                if self._paths:
                    nursery.start_soon(self._paths.run, name="paths")
                if self._settings.checks_lan:
                    nursery.start_soon(
                        self._warnings.watch_lan_access,
                        self._dial_plan,
                        self.doubtful,
                        self._connector.reconsider,
                        name="LAN access",
                    )
                    nursery.start_soon(self._warnings.watch_firewall, self._settings.discovery, name="firewall")
                nursery.start_soon(self._discovery.run, name="discovery")
                task_status.started()
        finally:
            self._address_book.save()

    async def leave(self) -> None:
        """Announce that this node leaves. Call it before the transport stops."""
        self._own_card.update(leaving=True)
        await self._gossip.publish()

    async def _read_events(self) -> None:
        async for event in self._transport.events:
            match event:
                case PeerConnected(peer):
                    if self._roster:
                        self._roster.connected(peer)
                    self._routes.connected(peer)
                    if self._paths:
                        self._paths.connected(peer)
                    self._driver.tell(Connected(peer))
                    self._pinger.start(peer)
                    self._gossip.pull_soon(peer)
                    self._note_connected(peer)
                    self._check_path(peer)
                    self._connector.reconsider()
                case PeerDisconnected(peer):
                    self._pinger.stop(peer)
                    self._unreached.disconnected(peer, trio.current_time())
                    if self._stalls and self._membership.state(peer) in ("suspect", "distant", "dead"):
                        self._stalls.ended_in_silence(peer)
                    self._driver.tell(Disconnected(peer))
                    self._connector.reconsider()
                case GossipReceived(author, payload):
                    self._gossip.receive(author, payload)
                case KeyCopied(address):
                    self._key_copies.proved(address, trio.current_time())
                case _:
                    assert_never(event)

    async def _follow_own_card(self) -> None:
        seats = _seats(self._own_card.card)
        watch = self._own_card.changes.watch()
        async for _ in watch:
            before, seats = seats, _seats(self._own_card.card)
            _note_names(self._own_card.card)
            self._gossip.announce_soon(urgent=seats != before)
            self._topology.input_changed(substance=True)

    async def _run_housekeeping(self) -> None:
        while True:
            await sleep_to_tick(HOUSEKEEPING_SECONDS)
            if self._stalls:
                self._stalls.update_warnings()
            self._warnings.check_unreached(self.topology().by_id, trio.current_time(), HOUSEKEEPING_SECONDS)
            self._update_pace()
            self._update_patience()
            self._view.expire(trio.current_time())
            self._topology.input_changed()

    def _update_pace(self) -> None:
        """Publish whether this node is stalled or overloaded, and reset the ping loss of links with such a slow end."""
        self._own_card.update(pace=self._driver.standstills.pace(sleepless_time()))
        for peer in self._transport.peers():
            if self._has_slow_end(peer):
                self._pinger.forget_losses(peer)

    def _update_patience(self) -> None:
        """Grant overloaded neighbours patience, and stretch the other timeouts by the failure detector's patience."""
        live, dead, now = list[float](), list[float](), trio.current_time()
        for peer, state in [(each.node, each.state) for each in self._membership.members() if each.state != "left"]:
            heard = self._view.get(peer) if peer in self._transport.peers() else None
            if heard and "overloaded" in (self._own_card.card.pace, heard.card.pace):
                self._driver.tell(Overloaded(peer))
            self._pinger.be_patient(peer, seconds := self._membership.patience_seconds(peer, now))
            (dead if state == "dead" else live).append(seconds)
        self.timeouts.update(live, dead)

    def _has_slow_end(self, peer: NodeId) -> bool:
        heard = self._view.get(peer)
        return self._own_card.card.pace != "prompt" or (heard is not None and heard.card.pace != "prompt")

    # --- incoming events ------------------------------------------------------------------------

    def _on_ping(self, event: PingSent | PingAnswered) -> None:
        self._driver.tell(event)
        if isinstance(event, PingAnswered) and all(event.node != link.target for link in self._view.own.links):
            # Announce a new link promptly, because other nodes infer from it that this neighbour is alive.
            self._gossip.announce_links_soon()

    def _on_merge(self, heard: Heard, result: MergeResult) -> None:
        if result == "outbid":
            self._key_copies.outbid(heard.card, trio.current_time())
            return
        _note_names(heard.card)
        self._driver.tell(CardHeard(heard.author, heard.card.incarnation, heard.card.leaving))
        if heard.author != self._own:
            self._driver.tell(Accused(heard.author, heard.suspects))
            if self._own_card.refute(dict(heard.suspects).get(self._own, -1)):
                log.debug("%s suspects this node; refuted", heard.card.name)
                if all(link.target != self._own for link in heard.links):
                    self._driver.was_declared_dead()
                self._driver.tell(SuspectedOurselves())
        if result in ("new", "changed") and heard.author in self._transport.peers():
            self._note_connected(heard.author)
        # Update the member list even from an unchanged card: its author may have become a member since it arrived.
        if self._roster:
            self._roster.describe(heard.card)
        if result != "refreshed":
            self._dial_plan.learn(heard.author, heard.card.addresses, trio.current_time())
            self._connector.reconsider()
            # Only changed cards update the topology at once. A "refreshed" card differs only in load and link ages,
            # which the next housekeeping run picks up.
            self._topology.input_changed(substance=True)

    def _forget(self, nodes: frozenset[NodeId]) -> None:
        """Drop everything that is known about nodes that have been removed from the mesh."""
        for node in nodes:
            self._view.forget(node, trio.current_time())
            self._dial_plan.forget(node)
            self._address_book.forget(node)
        self._unreached.forget(nodes)
        if self._stalls:
            self._stalls.forget(nodes)
        self._topology.input_changed(substance=True)

    def _on_hint(self, hint: Hint) -> None:
        if isinstance(hint, AnotherMesh):
            # The message names a laptop of another mesh, so use a logger whose arguments are redacted (`node.logs`).
            logging.getLogger(Discovery.__module__).warning("%s", hint.message)
        elif hint.node_id == self._own:
            self._key_copies.claimed(hint.addresses, trio.current_time())
        else:
            if hint.node_id not in known_names():  # mDNS is unauthenticated, so keep a known name
                note_name(hint.node_id, hint.name)
            self._unreached.announced(hint.node_id, hint.name, hint.platform, hint.start, trio.current_time())
            self._dial_plan.learn(hint.node_id, hint.addresses, trio.current_time(), fresh=True)
            self._connector.reconsider()

    def _on_unreachable(self, node: NodeId) -> None:
        self._driver.tell(RedialFailed(node))

    def _perform(self, effect: Effect) -> None:
        """Carry out an effect of the membership state machine."""
        match effect:
            case StateChanged(node, old, new, cause):
                # Log minor changes only at debug level. The topology logs a new node once its card provides a name.
                # Refuted suspicions are harmless, and frequent on bad Wi-Fi.
                is_minor = old is None or new == "suspect" or (old, new) == ("suspect", "alive")
                level = logging.DEBUG if is_minor else logging.INFO
                if self._is_stalling(node):  # `StallWatch` warns once; the state flaps every few seconds
                    level = logging.DEBUG
                log.log(level, "%s %s: %s", called(node), _STATE_TEXTS[new], cause)
                if new == "dead":
                    heard = self._view.get(node)
                    is_overloaded = heard is not None and heard.card.pace == "overloaded"
                    self._dropouts.lost(node, is_overloaded=is_overloaded, has_hung_up=node in self.hung_up())
                elif new == "left":
                    self._dropouts.left(node)
                else:
                    self._dropouts.back(node)
                if new == "suspect":
                    self._check_path(node)
                if self._paths and new == "suspect":
                    self._paths.suspected(node)
                elif self._paths and new == "alive":
                    self._paths.reconsider(node)
                if old in ("suspect", "dead"):
                    self._update_patience()
                if old and new == "alive":
                    self._returned_at[node] = trio.current_time()
                if new in ("dead", "distant", "left"):
                    self._pinger.forget(node)
                self._gossip.announce_soon(urgent=True)
                self._connector.reconsider()
                self._topology.input_changed()
            case LinkDoubted():
                self._gossip.announce_soon(urgent=True)
            case Redial(node):
                self._connector.redial(node)
            case Probe(node):
                self._pinger.ping_now(node)
            case AskOthers(node):
                self._indirect.ask(node)
            case _:
                assert_never(effect)

    def _check_path(self, peer: NodeId) -> None:
        if self._stalls:
            self._stalls.check(peer)

    def _note_connected(self, peer: NodeId) -> None:
        """If the connected `peer` has a known card, store its addresses and pass its incarnation to membership."""
        heard = self._view.get(peer)
        if heard is not None:
            self._addresses.remember(peer, heard.card.addresses)
            self._driver.tell(CardHeard(peer, heard.card.incarnation, heard.card.leaving))

    # --- derived values -------------------------------------------------------------------------

    def _is_stalling(self, node: NodeId) -> bool:
        return self._stalls is not None and self._stalls.stalls(node)

    def _name_of(self, node: NodeId) -> str:
        """The name of `node` from its card, or from mDNS if there is no card, as happens when its link stalls."""
        return self._own_card.card.name if node == self._own else self._view.name(node) or self._unreached.name(node)

    def _relays_for(self, node: NodeId) -> frozenset[NodeId]:
        """Relays for an indirect probe of `node`: neighbours that announce a link to it, or else all reachable ones."""
        able = (self._membership.alive_or_suspect() - self._membership.doubtful() - {node}) & self._transport.peers()
        near = frozenset(
            relay for relay in able if (heard := self._view.get(relay)) and any(k.target == node for k in heard.links)
        )
        return near or able

    def _own_links(self) -> tuple[Link, ...]:
        # `reached()` omits a silent neighbour as soon as other nodes report reaching it. Plans thus avoid the broken
        # link long before its timeout expires.
        links = self._pinger.links(self._own, self._membership.reached(), trio.current_time())
        links = self._routes.with_relays(links)
        links = self._paths.with_interfaces(links) if self._paths else links
        return self._link_prober.with_figures(links) if self._link_prober else links

    def _make_link_prober(self, probes: ProbeChannels, rng: random.Random) -> LinkProber:
        return LinkProber(
            self._transport,
            probes,
            self._own_card,
            topology=self._topology.now,
            members=self._membership.alive_or_suspect,
            ping_seconds=self._pinger.rtt_seconds,
            on_change=self._gossip.announce_links_soon,
            on_drift=self._gossip.drifted,
            bytes_per_hour=self._settings.probe_bytes_per_hour,
            rng=rng,
            routes=self._routes,
        )

    def _wanted_nodes(self) -> Wanted:
        # Count every node with a card as present, even if no link to it has been announced yet. Otherwise a node that
        # joins a mesh of thirty would dial all of them, instead of only its neighbours.
        present = self._view.nodes() - self._membership.dead().keys()
        return wanted(self._own, present, self._dial_plan.nodes(), self._dial_plan.failing(trio.current_time()))


def _note_names(card: NodeCard) -> None:
    note_name(card.node_id, card.name)
    note_models(each.model_id for each in (*card.models, *card.parts, *card.rank_parts))


def _seats(card: NodeCard) -> frozenset[tuple[InstanceId, int, int, SeatState]]:
    """Return a card's seat states. Changes to them are urgent, because repairs and requests wait on them."""
    return frozenset((seat.instance_id, seat.epoch, seat.seat_index, seat.state) for seat in card.seats)
