"""Requests more instances of an embedder while this node has a heavy load for it.

The additional instances use only free memory. Their nodes unload them when they become idle (`placement.demand`), or
when another model needs the memory (`placement.eviction`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from dataclasses import dataclass

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.embedders import EMBEDDER_WORKLOAD
from meshinfer.planning.workload import Constraints
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place

log = logging.getLogger(__name__)

WORK_SECONDS = 3.0
"""Seconds of recent plus queued work that trigger more instances. A small model loads in about this time."""
MEASURE_SECONDS = 0.5
"""Minimum work before scaling out. Until then, the speed of the first instance is unknown."""
DECAY_SECONDS = 10.0
"""Time constant with which recent work decays.

With this value, keeping the model busy for a third of the time reaches `WORK_SECONDS` and triggers more instances.
"""
RETRY_SECONDS = 10.0
"""Minimum interval between searches for nodes with free memory."""
EVICTED_SECONDS = 30.0
"""A node that lost its instance gets no new one for this long. Another model may be about to take the memory."""
_LONGEST_TICK_SECONDS = 0.25


@dataclass(slots=True)
class RecentWork:
    """An exponentially decayed total of the time for which a model had several inputs pending. Pure."""

    seconds: float = 0.0
    seen_at: float = -math.inf

    def is_high(self, inputs: int, backlog_seconds: float, now: float) -> bool:
        """Update the load estimate, and return whether it justifies more instances.

        Call it regularly while there is work. `inputs` is the number of unfinished inputs.
        """
        passed, self.seen_at = now - self.seen_at, now
        self.seconds *= math.exp(-passed / DECAY_SECONDS)
        if inputs < 2:
            return False
        self.seconds += min(passed, _LONGEST_TICK_SECONDS)
        return self.seconds >= MEASURE_SECONDS and self.seconds + backlog_seconds >= WORK_SECONDS


class Scaling:
    """Requests more instances of the embedder in `placement` when its load is high."""

    def __init__(self, this_node: ThisNode, placer: PlacementServices, placement: Placement) -> None:
        self._this_node = this_node
        self._placer = placer
        self._placement = placement
        self._recent = RecentWork()
        self._high_at = -math.inf
        self._not_before = -math.inf
        self._served_at: dict[NodeId, float] = {}

    def saw(self, instances: Iterable[Instance]) -> None:
        """Record which nodes serve the model now, so that a node that evicts it is not asked again at once."""
        self._served_at |= {each.placement.seats[0].node_id: trio.current_time() for each in instances}

    def is_due(self, inputs: int, backlog_seconds: float) -> bool:
        """Whether to call `add_instances` now. See `RecentWork.is_high`."""
        now = trio.current_time()
        if not self._recent.is_high(inputs, backlog_seconds, now):
            return False
        self._high_at = now
        if now < self._not_before or self._this_node.settings.instances_per_model == 1:
            return False
        self._not_before = math.inf
        return True

    async def add_instances(self) -> None:
        """Request an instance on each node that can take one, the fastest first, while the load stays high."""
        model_id, engine = self._placement.model_id, self._placement.forced_engine
        try:
            while trio.current_time() < self._high_at + WORK_SECONDS and (nodes := self._free_nodes()):
                request = Place(model_id, EMBEDDER_WORKLOAD, Constraints(nodes=nodes, engine=engine))
                node = (await self._placer.client.place(request)).placement.seats[0].node_id
                self._served_at[node] = trio.current_time()
                log.info("%s has much work: loading it on %s too", model_id, self._this_node.called(node))
        except MeshinferError as error:
            log.debug("no further instance of %s: %s", model_id, error)
        finally:
            self._not_before = trio.current_time() + RETRY_SECONDS

    def _free_nodes(self) -> tuple[NodeId, ...]:
        """The nodes that may take another instance: they neither run this model nor are generating text."""
        node, model_id = self._this_node, self._placement.model_id
        own = [each for each in node.instances_of(model_id) if not self._placer.known.is_deleted(each)]
        if not own or any(map(node.is_outdated, own)) or self._placer.eviction.is_awaited(model_id):
            return ()
        chats = (each for each in node.instances() if each.sessions and not each.placement.embedder)
        taken = {seat.node_id for each in (*own, *chats) for seat in each.placement.seats}
        taken |= {each for each, at in self._served_at.items() if trio.current_time() < at + EVICTED_SECONDS}
        taken |= node.mesh.doubtful() | node.mesh.out_of_reach()
        cards = (each for each in node.mesh.topology().nodes if not each.takes_nothing)
        return tuple(each.node_id for each in cards if each.node_id not in taken)[:256]
