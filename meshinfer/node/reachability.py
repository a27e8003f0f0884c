"""Determines which nodes are reachable, and cancels a call as soon as the called node stops responding.

A suspended machine still accepts calls but never replies. A call's timeout is several seconds, to allow for slow
replies, but the mesh detects an unresponsive node sooner.

The mesh cannot detect unreachable runners behind a responsive agent, as when a firewall blocks all new connections. The
node that dials such a runner has to report it (`report_unanswered_dial`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager

import trio

from meshinfer.base.errors import MeshinferError, NoRoom, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.base.polling import wait_until
from meshinfer.node.this_node import ThisNode
from meshinfer.system.network.local_network import inbound_cause, no_path
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

LOOK_SECONDS = 0.1
"""Interval between checks whether the called node still responds."""

ALLOW_RUNNERS = "Allow inbound TCP on meshinfer's port there; `meshinfer up --port N` sets it"


def within_reach(this_node: ThisNode) -> set[NodeId]:
    """Members that respond, and that this node can reach."""
    return this_node.mesh.topology().by_id.keys() - this_node.mesh.doubtful() - this_node.mesh.out_of_reach()


def allow_runners(platform: str) -> str:
    """Return advice for the user on allowing inbound connections to runners on this platform."""
    return ". ".join(filter(None, (ALLOW_RUNNERS, inbound_cause(platform))))


def report_unanswered_dial(this_node: ThisNode, node: NodeId) -> None:
    """Report an unanswered dial to a runner of `node`. If its agent responds, warn and have planners avoid the link."""
    if node in within_reach(this_node) - {this_node.node_id} and not this_node.was_away(node):
        log.warning(
            "%s: the agent is reachable, its runner is not. %s",
            this_node.called(node),
            allow_runners(this_node.mesh.topology().by_id[node].platform),
            extra={"topic": WarningTopic.BLOCKED_RUNNER},
        )
        this_node.blocked_paths.unanswered(node, trio.current_time())


@contextmanager
def naming_missing_paths(this_node: ThisNode) -> Generator[None]:
    """Add a connectivity hint to NoRoom and PeerLost errors if two nodes have no route to each other."""
    try:
        yield
    except (NoRoom, PeerLost) as error:
        topology = this_node.mesh.topology()
        pairs = ((topology.by_id[source], topology.by_id[target]) for source, target in sorted(topology.blocked))
        found = [
            card.warning
            for card in (this_node.own_card(), *topology.nodes)
            if card.warning_topic == WarningTopic.NO_PATH
        ]
        found += [no_path(one.name, other.name, one.platform, other.platform) for one, other in pairs]
        if found and found[0] not in error.do:  # add the hint only once: requests may share an error object
            error.do = f"{found[0]}. Otherwise, {error.do}" if error.do else found[0]
        raise


async def while_within_reach[T](this_node: ThisNode, node: NodeId, ask: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `ask`, a call to `node`. Raises PeerLost as soon as `node` stops responding."""
    name = this_node.called(node)  # looked up now: once the node is lost, its name is unknown
    reply: list[T] = []
    failure: MeshinferError | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_cancel_when_silent, this_node, node, nursery.cancel_scope)
        try:
            reply.append(await ask())
        except MeshinferError as error:  # re-raised below, or the nursery would wrap it in an exception group
            failure = error
        # Shield against outer cancellation: the reply may be an open channel, which the caller must receive in order to
        # close it.
        nursery.cancel_scope.shield = True
        nursery.cancel_scope.cancel()
    if reply:
        return reply[0]
    raise failure or PeerLost(f"node {name} does not answer any more")


async def _cancel_when_silent(this_node: ThisNode, node: NodeId, call: trio.CancelScope) -> None:
    await wait_until(lambda: node not in within_reach(this_node), LOOK_SECONDS)
    call.cancel()
