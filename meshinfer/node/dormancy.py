"""Decides when this node is dormant, and wakes the mesh for a request.

    active    it has had a request, a load or a transfer within `dormant_after_seconds`, or saw the mesh change
    idle      it has not, and says so on its card
    dormant   all live nodes are idle: its polls, pings and gossip slow down (`base.ticks`)

So one active node wakes all others with its next announcement. A response needs them all: any node may be elected to
repair it or may take over layers, and a lost node leaves the views only when each of its neighbours has noticed.

A node that wakes reads its memory again before its card stops saying that it is dormant. Planners wait for that.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial

import trio

from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import PULSE_SECONDS, move_on_at_tick
from meshinfer.node.this_node import ThisNode

log = logging.getLogger(__name__)

_POLL_SECONDS = 1.0
_WAKING_POLL_SECONDS = 0.01
_WAKE_SECONDS = 3.0
"""How long a woken node waits for up-to-date cards. It allows for a lost announcement, which is repeated after 2 s."""
_MOST_NODES = 16
"""Largest mesh that goes dormant when idle. Each wake-up costs every node one announcement from every other node."""


async def follow_activity(this_node: ThisNode, is_working: Callable[[], bool]) -> None:
    """Keep this node's dormancy, and the fields `is_idle` and `is_dormant` of its card, up to date until cancelled."""
    dormancy, mesh = this_node.dormancy, this_node.mesh
    idle_seconds = this_node.settings.dormant_after_seconds or math.inf
    watch, known = mesh.changes(), None
    is_idle = is_dormant = False

    def announce(*, idle: bool, dormant: bool) -> None:
        nonlocal is_idle, is_dormant
        if (idle, dormant) != (is_idle, is_dormant):
            is_idle, is_dormant = idle, dormant
            this_node.announce(is_idle=idle, is_dormant=dormant)

    dormancy.on_activity = lambda: announce(idle=False, dormant=is_dormant)
    dormancy.await_mesh = partial(wake_mesh, this_node)
    while True:
        cards = mesh.topology().nodes
        seats = {(each.node_id, each.draining, tuple(seat.substance for seat in each.seats)) for each in cards}
        if seats != known or len(cards) > _MOST_NODES or mesh.is_resuming() or is_working():
            known = seats
            dormancy.note_activity()
        has_rested = trio.current_time() >= dormancy.active_at + idle_seconds
        if has_rested and all(each.is_idle for each in cards if each.node_id != this_node.node_id):
            if not dormancy.is_dormant:
                log.debug("all nodes are idle, so this node is dormant")
            dormancy.begin()
            announce(idle=True, dormant=True)
        else:
            dormancy.wake()
            if is_dormant:
                announce(idle=has_rested, dormant=True)
                await _until_fresh(this_node, lambda: True)
                announce(idle=is_idle, dormant=False)
                continue
            announce(idle=has_rested, dormant=False)
        with move_on_at_tick(_POLL_SECONDS, PULSE_SECONDS):
            await watch.changed()


async def wake_node(this_node: ThisNode) -> None:
    """Wake the mesh, and wait until this node's own card is up to date."""
    this_node.dormancy.note_activity()
    await _until_fresh(this_node, lambda: True)


async def wake_mesh(this_node: ThisNode) -> None:
    """Wake the mesh, and wait until the cards of all nodes that respond are up to date."""
    mesh = this_node.mesh

    def are_others_awake() -> bool:
        dormant = {each.node_id for each in mesh.topology().nodes if each.is_dormant}
        return not dormant or dormant <= mesh.doubtful()

    this_node.dormancy.note_activity()
    await _until_fresh(this_node, are_others_awake)


async def wake_for_request(this_node: ThisNode, is_query: bool) -> None:
    """Wake the mesh for an HTTP request, and wait for the figures that the request needs.

    A status query (`is_query`) waits for all nodes' cards. Other requests skip the wait if a model is ready, because
    reading a GPU's memory would delay the first token. Planning and the search for an unknown model wait by themselves.
    """
    if not is_query and any(each.state == "ready" for each in this_node.instances()):
        this_node.dormancy.note_activity()
    else:
        await wake_mesh(this_node)


async def _until_fresh(this_node: ThisNode, are_others_awake: Callable[[], bool]) -> None:
    dormancy = this_node.dormancy

    def is_fresh() -> bool:
        return dormancy.is_fresh and are_others_awake()

    if not is_fresh():
        with trio.move_on_at(dormancy.woke_at + _WAKE_SECONDS):
            await wait_until(is_fresh, _WAKING_POLL_SECONDS)
