"""Chooses the engine and the devices of a seat on a node with an offloading engine, and presents the node to the searches.

Pure.

A block is the layers between two legal cuts. For a range of blocks, the default engine is compared with the fastest
offload that fits (`offloads`). It is chosen unless that offload is clearly faster, and the speeds are `is_comparable`.

The searches need hosts whose cost is a sum over blocks. But a block costs more once the GPU is full, and more again
once the RAM is full. So the node is presented as several alternative hosts, called *levels*. Each level holds more
blocks than the one before, and charges their mean cost per block.

    block cost  │              ┌───────  level 3: VRAM and RAM
                │       ┌──────┘         level 2
                │ ──────┘                level 1: what fits into VRAM
                └────────────────────── blocks

`exact_cuts` then moves the cuts of the best pipelines by their exact costs.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from math import sqrt

from meshinfer.planning.capacity.memory import NodeCapacity, RangeNeeds
from meshinfer.planning.capacity.offload_memory import ARITHMETIC, OffloadNeeds, devices_for
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import device_rates, is_comparable
from meshinfer.planning.costs.stage_speeds import ExpertPlace, expert_speed, layer_runs
from meshinfer.planning.devices.offloads import Offloads
from meshinfer.planning.search.stage_hosts import NodeTraits, StageHost, StageHosts, with_layer_count
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.placement import NO_OFFLOAD, Offload

SAME_LEVEL = 1.03
"""A node gets only one set of cost tables if its time per layer rises by less than this factor as memory fills."""


@dataclass(frozen=True, slots=True)
class SeatChoice:
    """The engine and devices with which a node would run a range of layers, and the resulting cost."""

    engine: str
    offload: Offload
    cost: int
    """The stage's contribution to the planner's objective J."""
    chunk_cost: int
    """The stage's time for one prefill chunk, in the units of `StageHost.chunk_cost`."""
    main: StageHost
    """The cost tables of the device that runs the last layer."""


class NodeEngines:
    """A node's engine and device choices in one planning problem. Ranges are positions in `by_block.bounds`.

    Args:
        node: a node that offers an offloading engine.
        traits: the node's traits with the default engine.
        needs: the model's memory needs with each offloading engine of the node.
        by_block: builds cost tables with one entry per block of layers.
        by_layer: builds cost tables with one entry per layer, since an offload may divide a block.
        has_default: whether the default engine is a choice too.
        allows_disk: whether experts may stay on the disk.
    """

    def __init__(
        self,
        node: NodeCard,
        traits: NodeTraits,
        needs: Sequence[OffloadNeeds],
        by_block: StageHosts,
        by_layer: StageHosts,
        *,
        has_default: bool,
        allows_disk: bool,
    ) -> None:
        self._node, self._traits, self._needs = node, traits, {each.engine: each for each in needs}
        self._by_block, self._by_layer, self._bounds = by_block, by_layer, by_block.bounds
        self._default = by_block.node(replace(traits, layers=0)) if has_default else None
        self._times: dict[tuple[str, str, ExpertPlace], StageHost] = {}
        self._devices = [device for each in needs for device in devices_for(node, each.card, each.engine)]
        gpus = sorted(
            (it for it in self._devices if not it.is_cpu), key=lambda it: self._on(it.engine, it.device_id).run[-1]
        )
        self._offloads = {
            engine: Offloads(each, node, allows_disk=allows_disk, gpus=[gpu for gpu in gpus if gpu.engine == engine])
            for engine, each in self._needs.items()
        }
        self._choices: dict[tuple[int, int], SeatChoice | None] = {}

    # --- one range ------------------------------------------------------------------------------

    def choice(self, start: int, end: int) -> SeatChoice | None:
        """Choose the engine and devices for the layer blocks `[start, end)`. Return None if they do not fit."""
        if (start, end) not in self._choices:
            self._choices[start, end] = self._choose(start, end)
        return self._choices[start, end]

    def engine_and_offload(self, start: int, end: int) -> tuple[str, Offload]:
        """The engine and devices for these layer blocks. If nothing fits, the choice that lacks the least memory."""
        if chosen := self.choice(start, end):
            return chosen.engine, chosen.offload
        first, last = self._bounds[start], self._bounds[end]
        lacking: dict[tuple[str, Offload], int] = {}
        if self._default is not None:
            capacity = self._by_block.capacity(self._traits)
            lacking[DEFAULT_ENGINE, NO_OFFLOAD] = capacity.need(first, last) - capacity.free_bytes
        for engine, needs in self._needs.items():
            fullest = self._offloads[engine].fullest(first, last)
            lacking[engine, fullest] = needs.seat_memory(first, last, fullest, self._node).shortfall_bytes
        return min(lacking, key=lacking.__getitem__)

    def _choose(self, start: int, end: int) -> SeatChoice | None:
        first, last = self._bounds[start], self._bounds[end]
        fitting = ((engine, each) for engine, it in self._offloads.items() for each in it.fitting(first, last))
        best = min((self._priced(first, last, *each) for each in fitting), key=lambda each: each.cost, default=None)
        if self._default is None or not self._default.allows(start, end):
            return best
        cost = self._default.cost(start, end)
        if best and worth_moving(cost, best.cost):
            used = [self._node.device(best.engine, run.device_id) for run in layer_runs(first, last, best.offload)]
            if is_comparable(self._node, self._needs[best.engine].card, used):
                return best
        return SeatChoice(DEFAULT_ENGINE, NO_OFFLOAD, cost, self._default.chunk_cost(start, end), self._default)

    def _priced(self, first: int, last: int, engine: str, offload: Offload) -> SeatChoice:
        """Compute the cost of running layers `[first, last)` with `offload`."""
        on = partial(self._on, engine)
        runs = layer_runs(first, last, offload)
        cost = chunk = 0
        for run in runs:
            host = on(run.device_id, run.experts)
            cost += host.run[run.end] - host.run[run.start]
            chunk += host.chunk[run.end] - host.chunk[run.start]
        for device_id in {*(run.device_id for run in runs), *(CPU_DEVICE for run in runs if run.experts)}:
            cost, chunk = cost + on(device_id).once, chunk + on(device_id).chunk_once
        main = on(runs[-1].device_id)
        if first == 0:
            cost, chunk = cost + main.first_once, chunk + main.first_chunk_once
        cost += main.last_once if last == self._bounds[-1] else 0
        return SeatChoice(engine, offload, cost, chunk, main)

    def _on(self, engine: str, device_id: str, experts: ExpertPlace = "") -> StageHost:
        """Return a device's per-layer cost tables, with the experts stored in the given place."""
        if (key := (engine, device_id, experts)) not in self._times:
            needs = self._needs[engine]
            rates, cpu = (device_rates(self._node, engine, each, needs.card) for each in (device_id, CPU_DEVICE))
            traits = replace(
                self._traits,
                rates=rates,
                arithmetic=ARITHMETIC,
                kv_format=needs.kv_format,
                experts=expert_speed(self._node, cpu, experts, None if device_id == CPU_DEVICE else rates),
            )
            self._times[key] = replace(self._by_layer.times(traits), engine=engine)
        return self._times[key]

    def _fits(self, first: int, last: int) -> bool:
        return any(each.fits(first, last) for each in self._offloads.values())

    # --- for the searches -----------------------------------------------------------------------

    @cached_property
    def _latest(self) -> tuple[int, ...]:
        """For each first layer block, the end of the longest range that fits on the node with any engine."""
        bounds, last = self._bounds, len(self._bounds) - 1
        ends: list[int] = []
        end = 0
        for start in range(last + 1):
            end = max(end, start, self._default.latest[start] if self._default else 0)
            fits = partial(self._fits, bounds[start])
            if start == 0:
                end += bisect_left(bounds[end + 1 :], True, key=lambda bound, fits=fits: not fits(bound))
            while end < last and fits(bounds[end + 1]):
                end += 1
            ends.append(end)
        return tuple(ends)

    @cached_property
    def capacity(self) -> NodeCapacity:
        """The node's capacity, with all its memory pools treated as one."""
        engine = max(self._offloads, key=lambda each: self._offloads[each].free_bytes)
        needs, count = self._needs[engine], self._bounds[-1]
        everywhere, first = needs.in_ram_anyway(count - 1, count - 1).total, needs.on_cpu(0, 0, NO_OFFLOAD).total
        last = needs.on_cpu(count, count, NO_OFFLOAD).total
        sums = RangeNeeds(needs.whole, max(0, first - everywhere), last - everywhere, 0, everywhere)
        reach = {first: self._bounds[end] for first, end in zip(self._bounds, self._latest, strict=True)}
        return NodeCapacity(sums, self._node.runner_overhead_bytes, self._offloads[engine].free_bytes, reach)

    def hosts(self, halvings: int) -> tuple[StageHost, ...]:
        """Model the node for the search as up to 2 ** `halvings` + 1 alternative cost tables, largest last.

        Each holds more layers than the one before, at a higher cost per layer because faster memory is full.
        """
        latest = self._latest
        start = max(range(len(latest)), key=lambda position: latest[position] - position)
        most = latest[start] - start
        shape = self._in_blocks(
            min((self._on(it.engine, it.device_id) for it in self._devices), key=lambda host: host.run[-1])
        )
        if not most:
            return (replace(shape, latest=latest),)

        def relative_cost(blocks: int) -> float:
            host = self._level(start, start + blocks, shape)
            return host.run[-1] / max(1, shape.run[-1])

        counts = [*_level_sizes(relative_cost, most, halvings), most]
        levels = [self._level(start, start + blocks, shape) for blocks in counts]
        if self._traits.layers:
            return (with_layer_count(replace(levels[-1], latest=latest), self._traits.layers, self._bounds),)
        return tuple(
            replace(host, latest=tuple(min(end, position + blocks) for position, end in enumerate(latest)))
            for host, blocks in zip(levels, counts, strict=True)
        )

    def _level(self, start: int, end: int, otherwise: StageHost) -> StageHost:
        """Cost tables that are scaled so that the layer blocks `[start, end)` have their exact cost from `choice`."""
        if (chosen := self.choice(start, end)) is None:
            return otherwise
        if chosen.engine == DEFAULT_ENGINE:
            return chosen.main
        host = self._in_blocks(chosen.main)
        run = _scaled(host.run, start, end, chosen.cost - host.cost(start, end))
        return replace(
            host, run=run, chunk=_scaled(host.chunk, start, end, chosen.chunk_cost - host.chunk_cost(start, end))
        )

    def _in_blocks(self, by_layer: StageHost) -> StageHost:
        run, chunk = (tuple(sums[bound] for bound in self._bounds) for sums in (by_layer.run, by_layer.chunk))
        return replace(by_layer, run=run, chunk=chunk, soonest=tuple(range(1, len(self._bounds) + 1)))


def _scaled(sums: Sequence[int], start: int, end: int, more: int) -> tuple[int, ...]:
    """Scale the prefix sums so that the total of the range `[start, end)` grows by `more`."""
    part = sums[end] - sums[start]
    return tuple(each * (part + more) // part for each in sums) if part and more else tuple(sums)


def _level_sizes(cost: Callable[[int], float], most: int, halvings: int) -> list[int]:
    """Choose the numbers of layer blocks, below the maximum `most`, at which a node gets separate cost tables.

    The `cost` per block rises with the size. A size is chosen wherever that cost crosses one of 2 ** `halvings`
    geometrically spaced thresholds.
    """
    steps = [cost(1) * SAME_LEVEL, cost(most)]
    if steps[0] >= steps[1]:
        return []
    for _ in range(halvings):  # `sqrt` gives the same bits on every machine, `pow` does not
        steps = sorted([*steps, *(sqrt(low * high) for low, high in pairwise(steps))])
    return sorted({bisect_right(range(1, most), step, key=cost) for step in steps[:-1]} - {0})
