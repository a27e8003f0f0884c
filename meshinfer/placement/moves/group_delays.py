"""Measures how much slower a tensor group decodes than predicted, and announces that on its first rank's card.

No probe can see these costs beforehand: each all-reduce waits for the slowest rank and for its wake-up, and ranks on one
machine share a memory bus. Planners add the announced delay to each all-reduce of these nodes. So `to_faster` leaves a
group that is clearly slower than another placement, and no planner returns to it.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from statistics import median

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.moves.gate import LOOK_SECONDS
from meshinfer.planning.costs.all_reduce import group_delay_seconds
from meshinfer.planning.costs.measured import link_rates
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.seats.held_seat import SeatKey
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.card import MAX_GROUP_DELAYS, GroupDelay
from meshinfer.topology.placement import Placement
from meshinfer.wire.runner_control import Heartbeat

log = logging.getLogger(__name__)

FILE_NAME = "group-delays.json"
_LEAST_STEPS = 8
"""A runner's first decode steps are slow."""
_READINGS = 3
"""The median of this many readings counts, so that a single stall has no effect."""
_NEWS_SHARE = 0.15
"""A delay is announced again only if that changes the predicted step by this share."""
_KEPT_SECONDS = 30 * 24 * 3600.0
"""An abandoned group is never measured again, although the cause of its delay may have gone."""
_FASTER_LINK = 2.0
"""A delay is dropped when the link's latency falls by this factor, for example because a cable was plugged in."""


@dataclass(frozen=True, slots=True)
class _Measured:
    delay: GroupDelay
    latency_seconds: float
    """The latency of the first rank's slowest link at the time."""
    at: float
    """Unix time."""


class GroupDelays:
    """Times the tensor groups whose first rank is on this node. `run` starts the service."""

    def __init__(self, this_node: ThisNode, heartbeats: Callable[[], Mapping[SeatKey, Heartbeat]]) -> None:
        self._node, self._heartbeats = this_node, heartbeats
        self._path = this_node.settings.home / FILE_NAME
        self._measured = {each.delay.nodes: each for each in read_state(self._path, list[_Measured]) or ()}
        self._steps: dict[SeatKey, int] = {}
        self._readings = defaultdict[SeatKey, deque[float]](lambda: deque(maxlen=_READINGS))

    async def run(self) -> None:
        watch = self._node.mesh.changes()
        while True:
            await self._publish()
            if not (led := self._led_groups()):
                await watch.changed()
                continue
            heartbeats = self._heartbeats()
            for key in led.keys() & heartbeats.keys():
                with suppress(MeshinferError):  # the model's card is unavailable
                    await self._observe(key, led[key], heartbeats[key])
            await sleep_to_tick(LOOK_SECONDS)

    def _led_groups(self) -> dict[SeatKey, Placement]:
        led = {
            SeatKey(each.instance_id, each.epoch, index): each.placement
            for each in self._node.instances()
            for index, seat in enumerate(each.placement.seats)
            if each.state == "ready" and seat.ranks > 1 and seat.rank == 0 and seat.node_id == self._node.node_id
        }
        for key in self._steps.keys() - led.keys():
            del self._steps[key]
            self._readings.pop(key, None)
        return led

    async def _observe(self, key: SeatKey, placement: Placement, heartbeat: Heartbeat) -> None:
        """Compare a rank's decode steps, which include its all-reduces, with their prediction."""
        before, self._steps[key] = self._steps.get(key, 0), heartbeat.timed_steps
        if heartbeat.timed_steps < max(before + 1, _LEAST_STEPS):
            return
        card, topology = (await self._node.model_cards.get(placement.model_id)).card, self._node.mesh.topology()
        if not topology.by_id.keys() >= {*placement.node_ids}:
            return
        workload = Workload(placement.context_tokens, 1, max(1, round(heartbeat.step_context_tokens)), 1)
        prediction = await self._node.in_thread(partial(predict_placement, placement, topology, card, workload))
        stage = next(terms for terms in prediction.stages if terms.nodes[0] == self._node.node_id)
        seat, nodes = placement.seats[key.seat_index], tuple(sorted(stage.nodes))
        all_reduces, known = 2 * (seat.end - seat.start), group_delay_seconds([topology.by_id[each] for each in nodes])
        # A batch takes at most as long as its sessions one after another, so this never overstates the delay.
        excess_seconds = heartbeat.step_seconds / heartbeat.step_sessions - stage.seconds
        readings = self._readings[key]
        readings.append(max(0.0, known + excess_seconds / all_reduces))
        seconds = median(readings)
        if len(readings) == _READINGS and abs(seconds - known) * all_reduces > _NEWS_SHARE * stage.seconds:
            self._measured.pop(nodes, None)
            self._measured[nodes] = _Measured(GroupDelay(nodes, seconds), self._latency_seconds(nodes), time.time())
            names = ", ".join(map(self._node.called, nodes))
            log.info(
                "the tensor group of %s loses %.2f ms more at each all-reduce than predicted", names, seconds * 1e3
            )

    def _latency_seconds(self, nodes: tuple[NodeId, ...]) -> float:
        topology, own = self._node.mesh.topology(), self._node.node_id
        return max(link_rates(topology, own, each).speed.latency_seconds for each in nodes)

    def _holds(self, measured: _Measured) -> bool:
        is_faster = self._latency_seconds(measured.delay.nodes) * _FASTER_LINK <= measured.latency_seconds
        return not is_faster and abs(time.time() - measured.at) < _KEPT_SECONDS

    async def _publish(self) -> None:
        kept = [*filter(self._holds, self._measured.values())][-MAX_GROUP_DELAYS:]
        self._measured = {each.delay.nodes: each for each in kept}
        if (delays := tuple(each.delay for each in kept)) == self._node.own_card().group_delays:
            return
        self._node.announce(group_delays=delays)
        try:
            await self._node.in_thread(partial(write_atomically, self._path, msgspec.json.encode(kept)))
        except OSError as error:
            log.warning("%s cannot be written, so a slow tensor group may be tried again: %s", self._path, error)
