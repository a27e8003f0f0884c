"""Remembers the nodes that are away and the instances that they served, and decides how long a repair waits for them.

Pure.

A lost node's card leaves the view, and so does an instance that ran only there. This module remembers both for
`failover.waiting`.

A node's return cannot be predicted, so a repair is delayed by as long as it would take. The total pause is then at most
twice the optimum (the ski rental problem). Fetching and loading are left out of the delay if the surviving seats stay
intact, because that work can simply be abandoned when the node returns.

A Mac with its lid closed repeatedly wakes and rejoins the network for 2 to 45 s. So absences add up until the node has
been back for `STAY_SECONDS`, and no model moves to it before that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Literal

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.units import format_list, format_wait
from meshinfer.models.versions import kept_models
from meshinfer.node.instances import Instance, can_stand_in
from meshinfer.planning.failover.disk_repair import silent_wait_seconds
from meshinfer.planning.plan import Failover
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link

REMEMBERED_SECONDS = 12 * 3600.0
"""How long an absent node is remembered, so that error messages can mention it.

If responses may wait longer than this for a node, their wait limit applies instead.
"""
KNOWN_SECONDS = 30 * 24 * 3600.0
"""How long an absent node's last card is kept, so that a what-if plan can assume that the node returns."""
MOST_REMEMBERED = 256
STAY_SECONDS = 60.0
"""A returned node counts as stable after this long. This must exceed the brief wake-ups of a sleeping Mac."""
FORGIVEN_SHARE = 0.25
"""Until a returned node is stable, each second of presence cancels this many seconds of its earlier absences.

Absences therefore accumulate only for a node that is away for over a fifth of the time. The brief dropouts of weak
Wi-Fi stay below that.
"""
LOST_SECONDS = 5.0
"""How long a node must be silent before it is reported as missing.

A busy machine or a weak signal can cause a few seconds of silence.
"""
RECONNECT_SECONDS = 5.0
"""Minimum time for an unresponsive node to reconnect and serve again.

A repair that is faster than this starts at once.
"""
RESTART_SECONDS = 30.0
"""Minimum time for a node whose agent has exited to serve again: it has to restart and load its layers."""
SACRIFICE_SECONDS = 30.0
"""A repair that evicts a model or shrinks the KV cache is treated as taking at least this long.

That delays such a repair long enough for the absent node to change Wi-Fi networks and return.
"""
LONGEST_DELAY_SECONDS = 120.0
"""Maximum time that a repair waits for an absent node. A laptop away for longer was usually closed or taken away."""
STALL_SECONDS = 30.0
"""For this long after a node falls silent or returns, failures are treated as possibly transient.

CPU-starved agents can lose contact for 15 s. Raising the value delays the error for requests that arrive just after a
laptop was closed.
"""
UNSTEADY_SECONDS = 300.0
"""How long the mesh counts as unstable after an unresponsive node has come back.

While it is unstable, the loss of a node is treated as a transient stall. In a stable mesh a loss means a closed laptop,
so a streaming request should fail with 503 before its response headers are sent.
"""
LONGEST_STALL_SECONDS = 180.0
"""Maximum total time that a request keeps retrying while overloaded nodes repeatedly lose contact."""


@dataclass(frozen=True, slots=True)
class Absence:
    """A node that does not respond, or is paused, leaving or has left."""

    card: NodeCard
    """The last card that the node published."""
    since: float
    time_of_day: str
    """When the absence began, on this node's wall clock, for messages to users."""
    has_ended: bool
    """Whether the node's agent has left or closed its connections, so that its layers are no longer in memory."""
    earlier_gap_seconds: float = 0.0
    """Time carried over from the node's earlier absences, if it returned only briefly in between."""
    stalls: bool = False
    """Whether the node is up, but its connections to this node open and then hang (`mesh.stalls`)."""
    links: tuple[Link, ...] = ()
    """The node's links in both directions when it fell silent."""

    @property
    def follows_brief_return(self) -> bool:
        """Whether the node was back only briefly before this absence, as a Mac with its lid closed is."""
        return self.earlier_gap_seconds > RECONNECT_SECONDS

    @property
    def model_ids(self) -> set[ModelId]:
        """The models for which the absent node stores files."""
        return {held.model_id for held in (*self.card.models, *self.card.parts, *self.card.rank_parts)}


class NodeAway(NoRoom):
    """The model needs nodes that are away.

    If `defers_repair` is set, the model could run without them, but waiting for them is expected to be faster. The
    action `next_step` then starts at `due_at` and takes `pause_seconds`.

    If `lengths` is set, only this conversation is too long for the remaining nodes. `lengths` is then (the
    conversation's tokens, the longest context that still fits).
    """

    def __init__(
        self,
        model_id: str,
        absent: Sequence[Absence],
        now: float,
        *,
        defers_repair: bool = False,
        lacks_files: bool = False,
        next_step: Literal["wait", "repair", "switch"] = "wait",
        due_at: float = 0.0,
        pause_seconds: float = 0.0,
        lengths: tuple[int, int] | None = None,
    ) -> None:
        latest = max(absent, key=lambda each: each.since)
        self.absent, self.names = absent, format_list(sorted(each.card.name for each in absent)[:8])
        self.seconds, self.defers_repair = now - latest.since, defers_repair
        self.next_step: Literal["wait", "repair", "switch"] = next_step
        self.due_at, self.pause_seconds, self.lengths = due_at, pause_seconds, lengths
        verb, them = ("have", "them") if absent[1:] else ("has", "it")
        since = f"{latest.time_of_day} ({format_wait(self.seconds)})"
        remedy = "start meshinfer there" if latest.has_ended else f"wake {them}, or check the network on both sides"
        if stalling := format_list(sorted(each.card.name for each in absent if each.stalls)[:8]):
            check = f"the link to {stalling} connects and then stalls, so check a VPN or filter, or use another network"
            remedy = check if all(each.stalls for each in absent) else f"{check}; `meshinfer doctor` covers the others"
        remedy += f"; `meshinfer pull {model_id}` gets another copy" if lacks_files else ""
        state = "missing"
        if all(each.card.paused for each in absent):
            state, remedy = "paused", f"run `meshinfer resume` on {self.names}"
        subject = model_id
        if lengths:
            subject = f"a conversation of {lengths[0]} tokens with {model_id}"
            remedy = f"shorten it to {lengths[1]} tokens, or {remedy}"
        what = f"{subject} needs {self.names}, which {verb} been {state} since {since}"
        super().__init__(what, do=remedy, reason="node_paused" if state == "paused" else "node_away", node=self.names)


def repair_delay(failover: Failover, absent: Collection[Absence]) -> float:
    """Seconds to wait for the `absent` nodes before starting the repair that `failover` describes."""
    if failover.pause_seconds is None:
        return 0.0
    return_seconds = RESTART_SECONDS if any(each.has_ended for each in absent) else RECONNECT_SECONDS
    if failover.evicts or failover.shrinks_cache:
        return _rest_of(max(failover.pause_seconds, SACRIFICE_SECONDS) - return_seconds, absent)
    reversible = failover.terms.fetch_seconds + failover.terms.load_seconds if failover.keeps_seats else 0.0
    return _rest_of(failover.pause_seconds - reversible - return_seconds, absent)


def switch_delay(
    pause_seconds: float, absent: Collection[Absence], stalled: AbstractSet[NodeId] = frozenset()
) -> float:
    """How many seconds these nodes must be away before their instance switches to experts on disk.

    The switch is costly, because it discards the layers that the other nodes have loaded. A closed connection may be a
    false alarm, so it still gets a short wait. A `stalled` node gets the full wait of an unresponsive node.
    """
    if any(each.card.takes_nothing for each in absent):
        delay = pause_seconds - RESTART_SECONDS
    elif any(each.has_ended and each.card.node_id not in stalled for each in absent):
        delay = max(RECONNECT_SECONDS, pause_seconds - RESTART_SECONDS)
    else:
        delay = silent_wait_seconds(pause_seconds)
    return _rest_of(delay, absent)


def _rest_of(delay: float, absent: Collection[Absence]) -> float:
    """Cap a failover's `delay`, and subtract the nodes' recent earlier absences, down to `RECONNECT_SECONDS`."""
    delay = min(max(0.0, delay), LONGEST_DELAY_SECONDS)
    return max(delay - max(each.earlier_gap_seconds for each in absent), min(delay, RECONNECT_SECONDS))


class Absences:
    """Tracks the absences and returns of other nodes. `now` is in seconds on a monotonic clock."""

    def __init__(self, wait_seconds: float) -> None:
        self._wait_seconds = wait_seconds
        self._remembered_seconds = max(REMEMBERED_SECONDS, wait_seconds)
        self._cards: dict[NodeId, NodeCard] = {}
        """The cards of the nodes that were in the view at the last update."""
        self.absent: dict[NodeId, Absence] = {}
        """The absent nodes, in the order in which they were lost."""
        self.long_gone: dict[NodeId, Absence] = {}
        """The nodes that have been away for so long that no request waits for them. What-if plans still use them."""
        self._links: tuple[Link, ...] = ()
        self.arrived_at: dict[NodeId, float] = {}
        """When each live node entered the view."""
        self.returned_at = -float("inf")
        """When any lost node last re-entered the view."""
        self._returns: dict[NodeId, Absence] = {}
        """The latest absence of each node that was lost and has returned."""
        self._unsteady_until = -float("inf")
        self._stalled_at: dict[NodeId, float] = {}
        """When each node last fell silent, came back, or refuted another node's suspicion."""
        self._served: dict[InstanceId, Instance] = {}
        """Each instance's last ready state or, if it was never ready, its last state with all nodes present."""
        self.deletions: Mapping[ModelId, int] = {}
        """The time of each model's latest deletion."""
        self.stalling: Callable[[], AbstractSet[NodeId]] = frozenset
        """Returns the nodes that are up, but whose connections to this node open and then hang."""

    def update(
        self,
        topology: Topology,
        instances: Iterable[Instance],
        silent: AbstractSet[NodeId],
        hung_up: AbstractSet[NodeId],
        now: float,
        time_of_day: str,
    ) -> None:
        """Update the absences by comparing the current view with the previous one.

        `silent` nodes are unresponsive but still in the view. `hung_up` nodes have closed their connections.
        """
        live, was_absent = topology.by_id, dict(self.absent)
        for node in live.keys() - self._cards.keys():
            self.arrived_at[node] = now
            if gone := self.absent.pop(node, None):
                self._returns[node], self.returned_at = gone, now
        for node, card in (self._cards | live).items():
            has_ended = card.takes_nothing or node in hung_up
            if node in live and node not in silent and not card.takes_nothing:
                self.absent.pop(node, None)
            elif node in self.absent:
                self.absent[node] = replace(self.absent[node], card=card, has_ended=has_ended)
            else:
                links = tuple(each for each in self._links if node in (each.source, each.target))
                self.absent[node] = replace(self.if_lost(card, now, time_of_day, has_ended=has_ended), links=links)
            if node not in live:
                del self.arrived_at[node]
                self._returns.pop(node, None)
        refuted = {node for node, card in live.items() if card.incarnation > self._cards.get(node, card).incarnation}
        self._note_stalls(was_absent, refuted, now)
        self._cards, self._links = live, topology.links
        old = {node: each for node, each in self.absent.items() if now >= each.since + self._remembered_seconds}
        gone = [*(self.long_gone | old).items()][-MOST_REMEMBERED:]
        self.long_gone = {node: each for node, each in gone if node not in live and now < each.since + KNOWN_SECONDS}
        recent = [(node, each) for node, each in self.absent.items() if node not in old]
        self.absent = dict(recent[-MOST_REMEMBERED:])
        stalling = self.stalling() if recent else ()
        for node, each in self.absent.items():
            if each.stalls != (node in stalling and not each.card.takes_nothing):
                self.absent[node] = replace(each, stalls=not each.stalls)
        self._follow({each.instance_id: each for each in instances})

    def delay(self, failover: Failover, absent: Collection[Absence]) -> float:
        """How long responses wait for the `absent` nodes before `failover` begins.

        The delay is capped at half of the responses' wait limit, which leaves the other half for the failover itself.
        """
        if failover.from_disk:
            return self.disk_delay(failover.pause_seconds or 0.0, absent)
        return min(repair_delay(failover, absent), self._wait_seconds / 2)

    def disk_delay(self, pause_seconds: float, absent: Collection[Absence]) -> float:
        """How long responses wait for the `absent` nodes before a switch to experts on disk."""
        return min(switch_delay(pause_seconds, absent, self.stalled), self._wait_seconds / 2)

    def if_lost(self, card: NodeCard, now: float, time_of_day: str = "", *, has_ended: bool = False) -> Absence:
        """Build the `Absence` that would begin if the live node of `card` were lost now."""
        if card.node_id in self.returning(now) and not card.takes_nothing:
            gone, arrived_at = self._returns[card.node_id], self.arrived_at[card.node_id]
            away_seconds = min(gone.earlier_gap_seconds + arrived_at - gone.since, LONGEST_DELAY_SECONDS)
            earlier = away_seconds - FORGIVEN_SHARE * (now - arrived_at)
            if earlier > 0 and not gone.card.takes_nothing:
                return Absence(card, now, time_of_day, has_ended, earlier)
        return Absence(card, now, time_of_day, has_ended)

    def returning(self, now: float) -> list[NodeId]:
        """The nodes that returned less than `STAY_SECONDS` ago."""
        return [node for node in self._returns if now < self.arrived_at[node] + STAY_SECONDS]

    def napping(self, now: float) -> list[NodeId]:
        """The recently returned nodes whose previous return was brief. They will probably sleep again soon."""
        return [node for node in self.returning(now) if self._returns[node].follows_brief_return]

    def _note_stalls(self, was_absent: Mapping[NodeId, Absence], refuted: AbstractSet[NodeId], now: float) -> None:
        lost, back = self.absent.keys() - was_absent.keys(), was_absent.keys() - self.absent.keys()
        # A higher incarnation normally means that a node has refuted a false report of its death. Ignore it just after
        # a node's return, because a restart also raises the incarnation and the view may show the old card first.
        is_refuted = refuted and now > self.returned_at + RECONNECT_SECONDS
        if is_refuted or any(not was_absent[node].has_ended for node in back):
            self._unsteady_until = now + UNSTEADY_SECONDS
        self._stalled_at |= dict.fromkeys(lost | back | refuted, now)
        # In an unstable mesh, only nodes that are paused or leaving count as definitely gone. A closed connection is no
        # proof, because a CPU-starved agent closes connections that appear silent.
        ended = {node for node, each in self.absent.items() if each.card.takes_nothing}
        if now >= self._unsteady_until:
            ended |= lost
        since = now - min(STALL_SECONDS, self._wait_seconds)
        self._stalled_at = {node: at for node, at in self._stalled_at.items() if at > since and node not in ended}

    def _follow(self, instances: dict[InstanceId, Instance]) -> None:
        self._served = {key: each for key, each in self._served.items() if key in instances or self.of(each)}
        for key, instance in instances.items():
            was_ready = key in self._served and self._served[key].state == "ready"
            if instance.state == "ready" or not (was_ready or self.of(instance)):
                self._served[key] = instance
        present = [each for each in instances.values() if not self.of(each)]
        for key, instance in list(self._served.items()):
            # Forget an interrupted instance once an intact instance can serve its requests.
            if self.of(instance) and any(can_stand_in(each, instance) for each in present):
                del self._served[key]

    @property
    def stalled(self) -> AbstractSet[NodeId]:
        """The nodes, present or absent, whose liveness was uncertain at the last update."""
        return self._stalled_at.keys()

    def models_of(self, absence: Absence) -> set[ModelId]:
        """The models that an absent node stores, excluding those that it will delete when it returns."""
        return kept_models(absence.card, self.deletions)

    def of(self, instance: Instance) -> list[Absence]:
        """The instance's nodes that are away."""
        return [self.absent[node] for node in instance.placement.node_ids if node in self.absent]

    def interrupted(self, model_id: ModelId | None = None) -> list[Instance]:
        """The last intact state of each instance that lost a node and has not recovered, optionally for one model."""
        return [each for each in self._served.values() if model_id in {None, each.placement.model_id} and self.of(each)]

    def forget(self, instance_id: InstanceId) -> None:
        """Stop tracking a deleted instance, so that it no longer waits for any node."""
        self._served.pop(instance_id, None)
