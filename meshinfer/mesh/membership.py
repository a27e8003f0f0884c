"""The failure detector: decides which neighbours are alive, from the evidence that this node has. Pure.

It implements SWIM (Das, Gupta, Motivala 2002) with Lifeguard (Dadgar, Phillips, Currey 2018), on top of connections:

    alive    connected and answering pings
    suspect  just disconnected, or silent for half a second: still a member, but other nodes are asked to ping it
    distant  not reachable from here, but reached by another member: alive, though not a neighbour
    dead     reached neither by this node nor by those it asked: it is treated as holding no seats
    left     announced its departure; only a card with a higher incarnation brings it back

Taken from the papers:

- *Indirect probes.* Up to three other nodes ping a suspect on our behalf (`AskOthers`). If one of them reaches it,
  the suspect becomes `distant` instead of dead. So when only the link between two nodes breaks, neither declares the
  other dead; `view.View.live` then derives from the links of others that the node is alive, as for every node that is
  not a neighbour.
- *Refutation.* Each node announces its suspects, each with its last known incarnation. A suspect refutes this by
  raising its incarnation. A card with the higher incarnation was made after the accusation, so its author is alive.
- *Confirmations.* The silence allowed to a suspect shrinks from 2 s towards 1.5 s with each other node that suspects
  it independently, and with a report from the data path (`Blamed`): a channel to it broke, or its step was late.
- *Local health.* If all neighbours look silent, the cause is often this node itself; see below.

Unlike in the papers, another node's accusation alone does not make a node suspect. It only triggers a ping, and this
node's own evidence decides. A lost connection is stronger evidence than a lost probe, because a killed process resets
its sockets within milliseconds. A disconnected node is therefore judged after one re-dial and one indirect probe,
within half a second. Replacing a connection with another has no effect, and a single unanswered ping never removes a
node.

*Slow nodes.* A node that recently answered slowly (its cores are busy, its link is full) may be silent for four times
its slowest recent reply, if that is longer than the limits above, up to 6 s. Nearly all nodes answer in
milliseconds, so the limits above apply to them.

*Patience.* After false alarms and under overload, a node may be silent for up to 20 s (`mesh.patience`).

*Long links.* The limits above are those of a LAN. TCP's retransmissions and a new handshake take round trips, so each
limit grows with a neighbour's shortest recent round trip, also up to 6 s.

*Self-doubt.* Silence is counted in unanswered pings, never in time alone. An event loop that runs `s` seconds late (a
closed lid, SIGSTOP, a starved core) sends `Late(s)`: that time is subtracted from every node's silence and from the
round trips of pending pings. For some seconds all timeouts are also stretched, by more after a longer delay and at most
to three times their length. Being suspected by others stretches them too. If most neighbours fall silent at once, or
the relays do not answer either, the fault is probably ours, and nothing shortens the timeout.

This state machine knows only direct neighbours and this node's clock. Its methods return at once.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.mesh.membership_events import (
    Accused,
    AskOthers,
    Blamed,
    CardHeard,
    Connected,
    Disconnected,
    Effect,
    Event,
    EventOfNode,
    Late,
    LinkDoubted,
    MemberState,
    OthersDoNot,
    OthersReach,
    Overloaded,
    PingAnswered,
    PingSent,
    Probe,
    Redial,
    RedialFailed,
    StateChanged,
    SuspectedOurselves,
    TimePassed,
)
from meshinfer.mesh.patience import Patience

MAX_MEMBERS = 2048
"""Maximum size of the member list. It equals the number of nodes whose announcements this node can hold.

Connected nodes are never evicted; the transport bounds their number.
"""
MAX_ACCUSERS = 16
"""Maximum number of accusing nodes stored per member. Three already shorten its timeout to the minimum."""
LAN_RTT_SECONDS = 0.02
"""Round-trip time that the base timeouts cover. Links with a longer round trip get longer timeouts."""
RTT_WINDOW = 8
"""A link's round-trip time is estimated as the minimum of this many recent ping replies.

The window must be larger than five, because a single stall can delay five consecutive replies.
"""

# --- transitions --------------------------------------------------------------------------------

Trigger = Literal[
    "connected", "disconnected", "silent", "answered", "given up", "others reach", "refuted", "left", "returned"
]
"""The causes of state transitions. They are derived from events, timers and indirect probe results."""

TRANSITIONS: dict[tuple[MemberState | None, Trigger], MemberState] = {
    (None, "connected"): "alive",
    ("alive", "disconnected"): "suspect",
    ("alive", "silent"): "suspect",
    ("alive", "left"): "left",
    ("suspect", "connected"): "alive",
    ("suspect", "answered"): "alive",
    ("suspect", "given up"): "dead",
    ("suspect", "others reach"): "distant",
    ("suspect", "left"): "left",
    ("distant", "connected"): "alive",
    ("distant", "answered"): "alive",
    ("distant", "left"): "left",
    ("dead", "connected"): "alive",
    ("dead", "answered"): "alive",
    ("dead", "refuted"): "distant",
    ("dead", "left"): "left",
    ("left", "returned"): "alive",
}
"""All changes of state. Any other pair of state and trigger leaves the state as it is."""


@dataclass(frozen=True, slots=True)
class FailureTimeouts:
    """The failure detector's timeouts.

    Silence is measured from the oldest unanswered ping, which follows the actual failure by up to half a second. The
    sum of `dead_max_seconds`, that half second and the gossip delay must stay below 3 s, the promised time until all
    nodes know of a failure. Detection may take 6.5 s if the failed node had been replying slowly, or if `SelfDoubt` has
    stretched the observer's timeouts. `view.Bounds.doubt_seconds` allows for both cases.
    """

    redial_grace_seconds: float = 0.5
    """Grace period for re-establishing a lost connection. Raising it delays the detection of killed nodes."""
    suspect_after_seconds: float = 0.5
    """Silence after which a node becomes suspect, given two unanswered pings.

    A suspect stays a member, but gets no new work.
    """
    suspect_after_blame_seconds: float = 0.25
    """Silence after which a node becomes suspect if a channel to it broke or its step was late.

    One unanswered ping then suffices.
    """
    dead_min_seconds: float = 1.5
    """Silence after which a suspect is dead if others confirm it and three pings are unanswered.

    Lowering it declares slow peers dead.
    """
    dead_max_seconds: float = 2.0
    """Silence after which a suspect is dead if no other node confirms the suspicion."""
    pings_before_dead: int = 3
    slow_factor: float = 4.0
    """Timeout for a slow node, as a multiple of its slowest recent reply time.

    The node is declared dead after this much silence, and becomes suspect after half of it.
    """
    slow_fades: float = 0.8
    """Factor by which a node's recorded slowest reply time decays with each new ping reply.

    The value halves after three replies, which take about three seconds.
    """
    slow_max_seconds: float = 6.0
    """Upper limit of a slow node's timeout. An even slower node would be of no use for inference.

    One reply of 1.5 s or more raises the timeout to this limit. Five fast replies bring it back to 2 s.
    """
    late_seconds: float = 0.25
    """Event-loop delay that adds 1 to Lifeguard's score, which stretches timeouts. A shorter delay adds a fraction."""
    confirmations: int = 3
    """Number of independent confirmations of a suspicion that shorten the suspect's timeout to `dead_min_seconds`.

    Fewer suffice if fewer nodes could confirm.
    """
    self_doubt_max: int = 4
    """Maximum of Lifeguard's local health score (`SelfDoubt`). Each unit lengthens the failure timeouts by 50 %."""
    starved_self_doubt: float = 2.0
    """A stall that raises the score above this shows an overload. One stall and one suspicion reach at most this value."""
    self_doubt_fades_seconds: float = 2.0
    """Time in which Lifeguard's local health score (`SelfDoubt`) decays by one unit."""
    accuse_seconds: float = 10.0
    """How long a dead node is still announced as a suspect, so that it can refute this if it is alive."""
    forget_after_seconds: float = 600.0
    """How long dead, distant and left nodes stay in the member list, for users to see."""
    suspect_round_trips: float = 5.0
    """Round trips added to the suspicion timeout on a high-latency link.

    A reply takes four round trips if TCP loses a segment twice.
    """
    dead_round_trips: float = 12.0
    """Round trips added to the dead timeout and the re-dial grace period on a high-latency link.

    A reply takes eight round trips if TCP loses a segment three times, and a new connection takes seven.
    """


MAX_STOPS = 8
"""Number of recent event-loop stalls that are kept for correcting ping times.

At most six stalls can be reported in the two seconds for which a ping is pending.
"""


class SelfDoubt:
    """Lifeguard's local health score, which rises when this node stalls or is suspected, and decays over time.

    Each unit stretches all timeouts by half. The periods in which the event loop stalled are kept, so that they can be
    subtracted from the round trips of pending pings. `now` is in seconds on any monotonic clock.
    """

    def __init__(self, most: float, fades_seconds: float) -> None:
        """`most`: the maximum number of units; `fades_seconds`: the time in which one unit fades."""
        self._max_units, self._fades_seconds = most, fades_seconds
        self._units = 0.0
        """The local health score at the time `_since`. It decays linearly from then on."""
        self._since = 0.0
        self._standstills: deque[tuple[float, float]] = deque(maxlen=MAX_STOPS)
        """The (start, end) times of the most recent stalls of this node's event loop."""

    def units(self, now: float) -> float:
        """Return the local health score after its decay until `now`. It is 0 on a healthy node."""
        return max(0.0, self._units - (now - self._since) / self._fades_seconds)

    def stretch(self, now: float) -> float:
        """Return the factor by which all failure detection timeouts are currently multiplied."""
        return 1 + self.units(now) / 2

    def add(self, units: float, now: float) -> None:
        self._units = min(self._max_units, self.units(now) + units)
        self._since = now

    def stood_still(self, seconds: float, now: float) -> None:
        """Record that the event loop stalled for `seconds`, until `now`."""
        self._standstills.append((now - seconds, now))

    def without_stops(self, seconds: float, now: float) -> float:
        """The part of the last `seconds` in which this node's event loop ran."""
        since = now - seconds
        return seconds - math.fsum(end - max(begun, since) for begun, end in self._standstills if end > since)


@dataclass(slots=True)
class _Member:
    state: MemberState
    since: float
    """When the member entered `state`."""
    cause: str
    incarnation: int = 0
    """The member's highest known SWIM incarnation, which it raises at each start and to refute a suspicion."""
    left_incarnation: int = -1
    """Incarnation of the last card that announced the member's departure, or −1 if none did."""
    connected: bool = False
    unanswered: int = 0
    """Number of pings sent to the member over the current connection since its last reply."""
    silent_since: float = 0.0
    """When the oldest unanswered ping was sent; meaningless if there is none."""
    slowest_seconds: float = 0.0
    """The member's slowest recent ping round trip, minus any time for which this node's event loop stalled.

    It decays, and is capped at `slow_max_seconds / slow_factor`.
    """
    blamed: bool = False
    """Whether a broken channel or a late step was blamed on the member since its last ping reply."""
    accusers: set[NodeId] = field(default_factory=set[NodeId])
    """The nodes that announce this member as a suspect. Suspicions of an outdated incarnation do not count."""
    suspected_incarnation: int = 0
    """The member's incarnation when it last became suspect."""
    redial_failed: bool = False
    others: Literal["unknown", "reach", "do not"] = "unknown"
    """Whether other nodes reach the member, according to the indirect probe since it became suspect."""
    reached_by: str = ""
    """A description of the evidence that the suspect is alive."""
    relays_silent: bool = False
    """Whether some relays of the indirect probe did not reply."""
    hung_up: bool = False
    """Whether the member last became suspect through a closed connection rather than through silence."""
    patience: Patience = field(default_factory=Patience)
    reply_seconds: deque[float] = field(default_factory=lambda: deque[float](maxlen=RTT_WINDOW))

    @property
    def extra_rtt_seconds(self) -> float:
        """The amount by which the member's round-trip time exceeds `LAN_RTT_SECONDS`.

        It is 0 until the second ping reply, because the first reply includes the time to open a stream.
        """
        return max(0.0, min(self.reply_seconds) - LAN_RTT_SECONDS) if len(self.reply_seconds) > 1 else 0.0

    @property
    def link_is_silent(self) -> bool:
        """Whether the member is a connected suspect that others reach but this node does not.

        A lost connection does not count, because it is replaced or given up within half a second.
        """
        return self.state == "suspect" and self.others == "reach" and self.connected and self.unanswered >= 2


@dataclass(frozen=True, slots=True)
class Member:
    """One neighbour, as returned by `Membership.members`."""

    node: NodeId
    state: MemberState
    since: float
    """When the member entered `state`, on this node's monotonic clock."""
    cause: str
    incarnation: int
    connected: bool


class Membership:
    """The failure detector's state machine. Only `handle` changes it; `now` is in seconds on any monotonic clock."""

    def __init__(self, timing: FailureTimeouts | None = None) -> None:
        self._timing = timing or FailureTimeouts()
        self._members: dict[NodeId, _Member] = {}
        self._next_wakeup: float | None = None
        """The earliest time at which a timer changes something; None if no timer runs."""
        self._doubt = SelfDoubt(self._timing.self_doubt_max, self._timing.self_doubt_fades_seconds)

    def members(self) -> tuple[Member, ...]:
        """All known neighbours, sorted by id."""
        return tuple(
            Member(node, m.state, m.since, m.cause, m.incarnation, m.connected)
            for node, m in sorted(self._members.items())
        )

    def state(self, node: NodeId) -> MemberState | None:
        member = self._members.get(node)
        return member.state if member else None

    def alive_or_suspect(self) -> frozenset[NodeId]:
        """The neighbours that this node's own failure detector considers alive or only suspect."""
        return frozenset(node for node, m in self._members.items() if m.state in ("alive", "suspect"))

    def doubtful(self) -> frozenset[NodeId]:
        """Neighbours that do not answer right now."""
        return frozenset(node for node, m in self._members.items() if m.state == "suspect")

    def out_of_reach(self) -> frozenset[NodeId]:
        """Neighbours that others reach and this node does not: the link between the two is broken."""
        return frozenset(
            node
            for node, m in self._members.items()
            if m.state == "distant" or (m.state == "suspect" and m.others == "reach")
        )

    def hung_up(self) -> frozenset[NodeId]:
        """Neighbours that have left, or were lost because their connection closed: their agent has probably exited."""
        members = self._members.items()
        return frozenset(node for node, m in members if m.state == "left" or (m.hung_up and m.state != "alive"))

    def reached(self) -> frozenset[NodeId]:
        """Return the neighbours whose links a plan may use.

        These are the alive and suspect neighbours, except for silent suspects that only other nodes can reach.
        """
        return frozenset(node for node in self.alive_or_suspect() if not self._members[node].link_is_silent)

    def dead(self) -> dict[NodeId, float]:
        """Dead neighbours, each with the time at which it was declared dead."""
        return {node: m.since for node, m in self._members.items() if m.state == "dead"}

    def suspects(self, now: float) -> tuple[tuple[NodeId, int], ...]:
        """The nodes to announce as suspect, sorted by id, each with the incarnation that it must exceed to refute.

        Suspects that just lost their connection are left out: when a node is gone, all its neighbours notice that
        themselves.
        """
        recent = self._timing.accuse_seconds
        return tuple(
            (node, m.suspected_incarnation)
            for node, m in sorted(self._members.items())
            if (m.state == "suspect" and m.connected) or (m.state == "dead" and now - m.since < recent)
        )

    def extra_rtt_seconds(self, node: NodeId) -> float:
        """How much longer a round trip to `node` takes than on a LAN; 0 if that is unknown."""
        member = self._members.get(node)
        return member.extra_rtt_seconds if member else 0.0

    def patience_seconds(self, node: NodeId, now: float) -> float:
        """How long `node` may be silent because of false alarms or overload. 0 if the usual timeouts apply."""
        member = self._members.get(node)
        return member.patience.seconds(now) if member else 0.0

    def self_doubt(self, now: float) -> float:
        """Lifeguard's local health score: 0 on a healthy node. Each unit lengthens the failure timeouts by 50 %."""
        return self._doubt.units(now)

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Fire the timers that are due by `now`, then process `event`. Returns the effects to perform."""
        if isinstance(event, Late):
            self._discount_standstill(event.seconds, now)
        effects = self._run_timers(now) if self._next_wakeup is not None and self._next_wakeup <= now else []
        match event:
            case Late(seconds):
                self._doubt.add(min(1.0, seconds / self._timing.late_seconds), now)
                if self._doubt.units(now) > self._timing.starved_self_doubt:
                    for member in (each for each in self._members.values() if each.connected):
                        member.patience.overloaded(now)
            case SuspectedOurselves():
                self._doubt.add(1.0, now)
            case Accused(by, suspects):
                effects += self._handle_accusations(by, dict(suspects))
            case TimePassed():
                pass
            case _:
                effects += self._handle_node_event(event, now)
        if not isinstance(event, TimePassed):
            # Run the timers again: an event such as a third unanswered ping can make a timeout apply.
            effects += self._run_timers(now)
        due = (due for member in self._members.values() if (due := self._next_expiry(member, now)) is not None)
        self._next_wakeup = min(due, default=None)
        return effects

    def next_wakeup(self) -> float | None:
        """When to send `TimePassed`; None if no timer runs."""
        return self._next_wakeup

    # --- evidence -------------------------------------------------------------------------------

    def _handle_node_event(self, event: EventOfNode, now: float) -> list[Effect]:
        effects: list[Effect] = []
        member = self._members.get(event.node)
        match event:
            case Connected(node):
                if member and member.state == "left" and member.incarnation > member.left_incarnation:
                    effects += self._apply(node, "returned", now, "connected again")
                effects += self._apply(node, "connected", now, "connected")
                self._members[node].connected = True
                self._members[node].unanswered = 0
                self._limit_members()
            case Disconnected(node) if member and member.connected:
                member.connected, member.unanswered = False, 0
                if member.state in ("alive", "suspect"):
                    effects += self._apply(node, "disconnected", now, "connection lost")
                    # Restart the timer, so that a member that was already suspect also gets the full grace period to
                    # reconnect.
                    member.since, member.redial_failed = now, False
                    effects.append(Redial(node))
            case RedialFailed(node) if member and not member.connected:
                member.redial_failed = True
                effects += self._decide_lost_connection(node, member, now)
            case PingSent(node) if member and member.connected:
                if member.unanswered == 0:
                    member.silent_since = now
                member.unanswered += 1
            case PingAnswered(node, seconds) if member and member.connected:
                member.unanswered, member.blamed = 0, False
                most = self._timing.slow_max_seconds / self._timing.slow_factor
                took = min(self._doubt.without_stops(seconds, now), most)
                member.reply_seconds.append(took)
                member.slowest_seconds = max(took, self._timing.slow_fades * member.slowest_seconds)
                effects += self._apply(node, "answered", now, "answers pings")
            case OthersReach(node, by) if member and member.state == "suspect":
                effects += self._found_reachable(node, member, f"{by} reaches it", now)
            case OthersDoNot(node, unanswered) if member and member.state == "suspect" and member.others == "unknown":
                member.others, member.relays_silent = "do not", unanswered > 0
                effects += self._decide_lost_connection(node, member, now)
            case Blamed(node) if member and member.connected and member.state == "alive" and not member.blamed:
                member.blamed = True
                effects.append(Probe(node))
            case Overloaded() if member:
                member.patience.overloaded(now)
            case CardHeard(node, incarnation, leaving):
                effects += self._handle_card(node, incarnation, leaving, now)
            case _:
                pass  # Ignore events about a closed connection, or about a node that is not a member.
        return effects

    def _handle_accusations(self, by: NodeId, suspects: dict[NodeId, int]) -> list[Effect]:
        effects: list[Effect] = []
        for node, member in self._members.items():
            if suspects.get(node, -1) < member.incarnation:
                member.accusers.discard(by)  # the accusation was withdrawn or refuted
            elif by not in member.accusers and len(member.accusers) < MAX_ACCUSERS:
                member.accusers.add(by)
                if member.state == "alive" and member.unanswered == 0:
                    effects.append(Probe(node))
        return effects

    def _found_reachable(self, node: NodeId, suspect: _Member, by: str, now: float) -> list[Effect]:
        """Record that others reach a suspect, so that plans avoid the link to it even before its timeout expires."""
        is_new = suspect.others != "reach"
        suspect.others, suspect.reached_by = "reach", by
        settled = self._decide_lost_connection(node, suspect, now)
        return [LinkDoubted(node)] if is_new and suspect.link_is_silent and not settled else settled

    def _handle_card(self, node: NodeId, incarnation: int, leaving: bool, now: float) -> list[Effect]:
        member = self._members.get(node)
        if member is None:
            return []  # the failure detector tracks only neighbours; other nodes' liveness comes from gossip
        newer = incarnation > member.incarnation
        member.incarnation = max(member.incarnation, incarnation)
        if newer:
            member.accusers.clear()
        if leaving and incarnation == member.incarnation:
            member.left_incarnation = incarnation
            return self._apply(node, "left", now, "announced that it leaves")
        if not newer or leaving:
            return []
        if member.connected and member.state == "left":
            return self._apply(node, "returned", now, f"rejoined with incarnation {incarnation}")
        if member.state == "suspect" and member.suspected_incarnation > 0:
            # The suspect refuted the accusation itself, and its card arrived through other nodes.
            return self._found_reachable(node, member, f"refuted it with incarnation {incarnation}", now)
        if member.suspected_incarnation > 0:
            return self._apply(node, "refuted", now, f"refuted it with incarnation {incarnation}")
        return []

    # --- time -----------------------------------------------------------------------------------

    def _next_expiry(self, member: _Member, now: float) -> float | None:
        """When the next timer of `member` expires; None if none runs."""
        timing = self._timing
        if member.state in ("dead", "distant", "left"):
            return None if member.connected else member.since + timing.forget_after_seconds
        stretch = self._doubt.stretch(now)

        def limit(lan_seconds: float, round_trips: float, most_seconds: float) -> float:
            stretched = lan_seconds * stretch
            return max(stretched, min(stretched + round_trips * member.extra_rtt_seconds, most_seconds))

        to_suspect = (timing.suspect_round_trips, timing.slow_max_seconds / 2)
        to_dead = (timing.dead_round_trips, timing.slow_max_seconds)
        if not member.connected:
            return member.since + limit(timing.redial_grace_seconds, *to_dead)
        slow = max(timing.slow_factor * member.slowest_seconds, member.patience.seconds(now))
        if member.state == "alive":
            if member.blamed and member.unanswered >= 1:
                return member.silent_since + max(limit(timing.suspect_after_blame_seconds, *to_suspect), slow / 2)
            if member.unanswered >= 2:
                return member.silent_since + max(limit(timing.suspect_after_seconds, *to_suspect), slow / 2)
        elif member.unanswered >= timing.pings_before_dead:
            return member.silent_since + max(limit(self._allowed_silence(member), *to_dead), slow)
        return None

    def _allowed_silence(self, suspect: _Member) -> float:
        """Lifeguard's dynamic timeout: the maximum without confirmations, falling to the minimum with all of them."""
        timing = self._timing
        others = [member for member in self._members.values() if member.connected and member is not suspect]
        silent = sum(member.unanswered >= 2 for member in others)
        if suspect.relays_silent or 2 * silent > len(others):
            # This node's own network is the likelier cause, so allow the longest timeout.
            return timing.dead_max_seconds
        wanted = min(timing.confirmations, len(others))
        if wanted == 0:
            return timing.dead_min_seconds  # no other node could confirm anything
        had = min(len(suspect.accusers) + suspect.blamed, wanted)
        share = math.log(had + 1) / math.log(wanted + 1)
        return timing.dead_max_seconds - share * (timing.dead_max_seconds - timing.dead_min_seconds)

    def _run_timers(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for node, member in list(self._members.items()):
            # At most two passes: after a long pause a member goes from alive to suspect to dead at once.
            while (due := self._next_expiry(member, now)) is not None and due <= now:
                if member.state in ("dead", "distant", "left"):
                    del self._members[node]
                    break
                if member.state == "alive":
                    effects += self._apply(node, "silent", now, self._describe_silence(member, now))
                else:
                    effects += self._give_up(node, member, now)
        return effects

    def _decide_lost_connection(self, node: NodeId, member: _Member, now: float) -> list[Effect]:
        """Declare a disconnected suspect dead or distant once the re-dial has failed and the indirect probe has ended.

        A member that is connected but silent keeps its full timeout.
        """
        if member.state == "suspect" and not member.connected and member.redial_failed and member.others != "unknown":
            return self._give_up(node, member, now)
        return []

    def _give_up(self, node: NodeId, member: _Member, now: float) -> list[Effect]:
        """The suspect is unreachable from here: it becomes distant if others reach it, and dead otherwise."""
        if member.connected:
            why = self._describe_silence(member, now)
        else:
            why = "connection lost, and " + ("no address answers" if member.redial_failed else "not restored in time")
        if member.others == "reach":
            return self._apply(node, "others reach", now, f"{why}; {member.reached_by}")
        return self._apply(node, "given up", now, why)

    @staticmethod
    def _describe_silence(member: _Member, now: float) -> str:
        return f"{member.unanswered} pings without a reply in {now - member.silent_since:.1f} s"

    # --- this node ------------------------------------------------------------------------------

    def _discount_standstill(self, seconds: float, now: float) -> None:
        """Exclude a stall of this node from all members' timeouts, since it could receive nothing meanwhile."""
        self._doubt.stood_still(seconds, now)
        for member in self._members.values():
            if member.unanswered:
                member.silent_since = min(now, member.silent_since + seconds)
            if member.state == "suspect":
                member.since = min(now, member.since + seconds)

    # --- internals ------------------------------------------------------------------------------

    def _limit_members(self) -> None:
        """If the member list exceeds `MAX_MEMBERS`, evict the nodes that have been gone the longest."""
        if len(self._members) > MAX_MEMBERS:
            gone = [n for n, m in self._members.items() if m.state in ("dead", "distant", "left") and not m.connected]
            for node in sorted(gone, key=lambda node: self._members[node].since)[: len(self._members) - MAX_MEMBERS]:
                del self._members[node]

    def _apply(self, node: NodeId, trigger: Trigger, now: float, cause: str) -> list[Effect]:
        member = self._members.get(node)
        before: MemberState | None = member.state if member else None
        after = TRANSITIONS.get((before, trigger)) or before
        if after is None or after == before:
            return []
        if member is None:
            member = self._members[node] = _Member(after, now, cause)
        else:
            member.state, member.since, member.cause = after, now, cause
        effects: list[Effect] = [StateChanged(node, before, after, cause)]
        if before in ("suspect", "dead") and trigger in ("answered", "connected", "refuted") and not member.hung_up:
            member.patience.came_back(now - member.silent_since, now)
        if after == "suspect":
            member.suspected_incarnation, member.hung_up = member.incarnation, trigger == "disconnected"
            member.others, member.reached_by, member.relays_silent, member.redial_failed = "unknown", "", False, False
            effects.append(AskOthers(node))
        elif after == "alive":
            member.blamed = False
            # Forgetting the accusers is safe: nodes that still suspect the member announce that again within 2 s.
            member.accusers.clear()
        return effects
