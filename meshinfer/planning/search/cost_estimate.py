"""Estimates the best request time (the objective J) of a set of nodes, without computing the layer split.

The searches use it to decide which host orders deserve an exact search for cuts. It assumes that blocks are divisible,
that all but the last are equal, and that any stage can hold any of them. Then the fastest hosts take as many blocks as
possible, limited by their memory and by the *level*: the time that no stage may exceed for a prefill chunk. Each
prefill chunk after the first adds the level to J. A lower level moves blocks to slower hosts. J is convex in the level,
so bisection finds the best one.

The order of the hosts matters only in which host comes last, because a prefill chunk takes almost no time in the last
layer. The caller adds the hops. Estimates are floats, in picoseconds: they only rank candidates, and are not part of a
plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshinfer.planning.search.rows import IMPOSSIBLE
from meshinfer.planning.search.stage_hosts import StageHost

HALVINGS = 7
"""Bisection steps for the best prefill chunk time of the slowest stage. They find it to 1/100 of its range.

With only 5 steps, pipelines of 32 nodes were up to 3 % slower.
"""

_Stage = tuple[float, float, float, float]
"""A node's (cost per layer block, prefill chunk time per block, fixed chunk time, maximum number of blocks)."""


@dataclass(frozen=True, slots=True)
class CostEstimate:
    """The estimated cost of a pipeline on a set of nodes, with its layers split ideally."""

    cost: float
    """The estimated request time (objective J) without network hops. IMPOSSIBLE if the model does not fit."""
    level: float
    """Time of a prefill chunk in the slowest stage. 0 if the objective has no bottleneck term."""


class CostEstimator:
    """Estimates and caches the objective J for subsets of `hosts`, which are identified by index.

    Args:
        hosts: hosts of one problem.
        further_chunks: the weight k of the bottleneck time in the objective.
    """

    def __init__(self, hosts: Sequence[StageHost], further_chunks: int) -> None:
        self._k = further_chunks
        self._last = last = len(hosts[0].run) - 1 if hosts else 0
        self.max_blocks = [host.most_blocks for host in hosts]
        """For each candidate node or tensor group, the maximum number of layer blocks that fit on it."""
        all_but_last = max(1, last - 1)
        self.rates = [host.run[all_but_last] // all_but_last for host in hosts]
        """For each host, the request time that an average layer block adds. The model's last block is excluded."""
        self.paces = [max(1, host.chunk[all_but_last] // all_but_last) for host in hosts]
        """For each host, the time that one average block of layers takes for a prefill chunk."""
        # For each host, the cost of the last layer block minus an average one. Usually negative: prefill skips it.
        self._last_more = [host.run[-1] - host.run[-2] - rate for host, rate in zip(hosts, self.rates, strict=True)]
        self._last_chunk_more = [
            host.chunk[-1] - host.chunk[-2] - pace for host, pace in zip(hosts, self.paces, strict=True)
        ]
        self.by_rate = sorted(range(len(hosts)), key=lambda index: (self.rates[index], index))
        self._places = {index: place for place, index in enumerate(self.by_rate)}
        self._once = [host.once for host in hosts]
        self._chunk_once = [host.chunk_once for host in hosts]
        self._stages = list(zip(self.rates, self.paces, self._chunk_once, self.max_blocks, strict=True))
        """For each host: (cost per layer block, chunk time per block, fixed chunk time, maximum number of blocks)."""
        self._bounds: dict[tuple[int, int], float] = {}
        self._best: dict[tuple[int, int], CostEstimate] = {}

    def bound(self, mask: int, order: Sequence[int]) -> float:
        """A cheap lower bound on the cost that `best` estimates. `mask` is the bit set of the hosts in `order`."""
        key = mask, order[-1]
        if key not in self._bounds:
            cost, _, _ = self._at(self._fastest_first(order), self._fixed(order), IMPOSSIBLE)
            self._bounds[key] = cost + self._k * self._least_level(order) if self._k else cost
        return self._bounds[key]

    def best(self, mask: int, order: Sequence[int]) -> CostEstimate:
        """Estimate the lowest objective J for the hosts in `order`. `mask` is their bit set, used as a cache key."""
        key = mask, order[-1]
        if key not in self._best:
            self._best[key] = self._find(order)
        return self._best[key]

    def at(self, order: Sequence[int], level: float) -> float:
        """The estimated objective J if the slowest stage takes `level` for a prefill chunk."""
        cost, _, _ = self._at(self._fastest_first(order), self._fixed(order), level)
        return cost + self._k * level

    def _fastest_first(self, order: Sequence[int]) -> list[_Stage]:
        """The stages sorted by cost per layer block. The last stage is adjusted for the model's cheaper last block."""
        final = order[-1]
        rate, pace, once, blocks = self._stages[final]
        last = rate, pace, once + self._last_chunk_more[final], blocks
        hosts = sorted(order, key=self._places.__getitem__)
        return [last if index == final else self._stages[index] for index in hosts]

    def _fixed(self, order: Sequence[int]) -> float:
        """The part of the request time (objective J) that does not depend on where the model is split."""
        return float(self._last_more[order[-1]] + sum([self._once[index] for index in order]))

    def _least_level(self, order: Sequence[int]) -> float:
        """Lower bound on the bottleneck time, reached if all stages take equally long and memory is ignored."""
        paces, once = self.paces, self._chunk_once
        weight = sum(1 / paces[index] for index in order)
        work = self._last + self._last_chunk_more[order[-1]] / paces[order[-1]]
        return (work + sum(once[index] / paces[index] for index in order)) / weight

    def _find(self, order: Sequence[int]) -> CostEstimate:
        stages, fixed = self._fastest_first(order), self._fixed(order)
        high_cost, _, high = self._at(stages, fixed, IMPOSSIBLE)
        if not self._k or high_cost >= IMPOSSIBLE:
            return CostEstimate(high_cost, 0.0)
        low = self._least_level(order)
        best = CostEstimate(high_cost + self._k * high, high)
        for _ in range(HALVINGS):
            level = (low + high) / 2
            cost, slope, _ = self._at(stages, fixed, level)
            if cost < IMPOSSIBLE and cost + self._k * level < best.cost:
                best = CostEstimate(cost + self._k * level, level)
            if cost < IMPOSSIBLE and slope < self._k:
                high = level
            else:
                low = level
        return best

    def _at(self, fastest_first: Sequence[_Stage], fixed: float, level: float) -> tuple[float, float, float]:
        """Fill the hosts, fastest first, until a prefill chunk takes `level` in each.

        Returns the stages' objective J (IMPOSSIBLE if the blocks do not fit), its decrease per unit of `level`, and the
        slowest chunk time. The planner spends most of its time here, so the loop calls no functions.
        """
        left, total, slowest = float(self._last), fixed, 0.0
        # Sum 1 / pace and rate / pace over the hosts that are limited by the chunk time cap `level`, not by memory.
        # These sums give the derivative of the cost with respect to that cap.
        weight = weighted = 0.0
        for rate, pace, once, most_blocks in fastest_first:
            blocks = (level - once) / pace
            if blocks < 1.0:  # noqa: PLR1730 (max takes three times as long)
                blocks = 1.0
            if blocks < most_blocks:
                weight += 1 / pace
                weighted += rate / pace
            else:
                blocks = most_blocks
            is_last = blocks >= left
            if is_last:
                blocks = left
            total += blocks * rate
            chunk = once + blocks * pace
            if chunk > slowest:  # noqa: PLR1730
                slowest = chunk
            if is_last:
                return total, rate * weight - weighted, slowest
            left -= blocks
        return float(IMPOSSIBLE), 0.0, slowest
