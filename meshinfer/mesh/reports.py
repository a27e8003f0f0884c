"""What the mesh reports for display: its members, and the statistics of its components."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from meshinfer.base.ids import NodeId
from meshinfer.mesh.connector import ConnectorStatistics
from meshinfer.mesh.gossip import GossipStatistics
from meshinfer.mesh.links.prober import LinkProberStatistics
from meshinfer.mesh.membership import Member
from meshinfer.mesh.membership_events import (
    MemberState,
)
from meshinfer.mesh.pinger import PingerStatistics
from meshinfer.mesh.view import ViewStatistics

_STALLS = "it runs, but the link to it stalls"


@dataclass(frozen=True, slots=True)
class MemberReport:
    """Another node's name and membership state, for display to users."""

    node_id: NodeId
    name: str
    """The node's name from its card or from discovery, or empty if it is unknown."""
    state: MemberState
    cause: str
    """A short text that says why the member is in `state`, such as "connection lost"."""
    since_seconds: float
    """How long the member has been in `state`. 0 for a node that is known only through gossip."""
    is_neighbour: bool
    """Whether this node is, or recently was, connected to the member. Otherwise it is known only through gossip."""
    stalls: bool = False
    """Whether the member runs, but the connections to it stall."""


@dataclass(frozen=True, slots=True)
class MeshStatistics:
    members: dict[MemberState, int]
    topology_changes: int
    view: ViewStatistics
    gossip: GossipStatistics
    prober: PingerStatistics
    link_probes: LinkProberStatistics | None
    """Statistics of the latency and bandwidth probes, or None if this node cannot probe links."""
    connector: ConnectorStatistics


def member_reports(
    live: Mapping[NodeId, str],
    neighbours: Iterable[Member],
    name_of: Callable[[NodeId], str],
    is_stalling: Callable[[NodeId], bool],
    now: float,
) -> tuple[MemberReport, ...]:
    """Combine the `live` nodes of the topology, with their names, and what this node has seen of its `neighbours`."""
    reports = {node: MemberReport(node, name, "alive", "others reach it", 0.0, False) for node, name in live.items()}
    for member in neighbours:
        is_reached_by_others = member.node in live and member.state in ("dead", "distant")
        if not is_reached_by_others:
            stalls = member.state not in ("alive", "left") and is_stalling(member.node)
            cause = _STALLS if stalls else member.cause
            reports[member.node] = MemberReport(
                member.node, name_of(member.node), member.state, cause, now - member.since, True, stalls
            )
    return tuple(reports[node] for node in sorted(reports))
