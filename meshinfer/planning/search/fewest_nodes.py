"""The search for the objective `fit`: the fewest nodes that hold the model, and the order with the least link time.

A *partial* is the beginning of a pipeline: its nodes so far, the position that they reach if each is filled completely,
and its link time. Each step appends one node. A partial that reaches the end becomes a candidate, with the hop back to
its first node added. Partials are compared if they have the same set of nodes and the same first and last node. A
partial is dominated, and dropped, if another reaches at least as far at no higher cost. This is the algorithm of Held
and Karp (1962), which works on sets of nodes instead of orders, with memory as a second criterion. A full mesh of 12
nodes has 119 million directed cycles; none of them is enumerated.

Up to EXACT_NODES nodes the result is optimal (a test compares it with all orders and cuts). Beyond that, only a beam of
partials of each length is kept. Most of the beam is ranked by the number of nodes still needed, then by link time. The
rest is ranked by layers covered, because favouring fast links could miss the only solution when memory is scarce. So
the result may have more nodes than necessary, and a model that barely fits may be refused. The cost is at most O(nodes²
× beam).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate

EXACT_NODES = 8
"""Largest mesh for which the search for the fewest nodes is exact. Larger meshes use a beam search.

The search takes 50 ms if the model needs 7 of 8 nodes. Each further node quadruples that time.
"""
BEAM = 32
"""Number of partial pipelines of each length that the beam search keeps in a large mesh.

A beam four times as wide takes three times as long. With random link latencies, the worst case, it saves up to 5 % of
link time if the model needs 21 of 32 nodes. It saves nothing if the model needs 3 or 11.
"""
BEAM_BY_REACH = 8
"""Part of the beam that is reserved for the partial pipelines that cover the most layers."""


@dataclass(frozen=True, slots=True)
class Cycle:
    """A pipeline that holds the whole model, including the hop from its last stage back to its first."""

    order: tuple[int, ...]
    """Indices of the pipeline's nodes, from the first stage to the last."""
    cost: int
    """Total cost in nanoseconds: each node's `price`, plus the time of all hops including the return hop."""


@dataclass(frozen=True, slots=True)
class _Partial:
    """The first stages of a pipeline that does not hold the whole model yet."""

    order: tuple[int, ...]
    members: int
    """The node indices in `order`, as a bit set."""
    reach: int
    """Number of layer blocks that the nodes in `order` hold together if each is filled completely."""
    cost: int


def cycles(
    reach: Sequence[Sequence[int]],
    hop: Callable[[int, int], int],
    price: Sequence[int],
) -> list[Cycle]:
    """The best order of each set of nodes that holds the model, sorted by number of nodes, cost and order.

    Includes sets with one node more than necessary, so that a preview can show what a further node would cost.

    Args:
        reach: for each node and position, the furthest end of a stage that starts there.
        hop: nanoseconds from one node to another.
        price: cost of using a node, in the unit of `hop`.
    """
    end = len(reach[0]) - 1 if reach else 0
    nodes = range(len(reach))
    beam = _Beam(reach) if len(reach) > EXACT_NODES else None
    hops: dict[int, list[int]] = {}

    def hops_from(source: int) -> list[int]:
        if source not in hops:
            hops[source] = [hop(source, target) if source != target else 0 for target in nodes]
        return hops[source]

    found: list[Cycle] = []
    partials = [_Partial((), 0, 0, 0)]
    fewest = 0
    for size in range(1, len(reach) + 1):
        closed: dict[int, Cycle] = {}
        extended: dict[tuple[int, int, int], list[_Partial]] = {}
        for partial in partials:
            row = hops_from(partial.order[-1]) if partial.order else None
            for node in nodes:
                if partial.members >> node & 1:
                    continue
                furthest = reach[node][partial.reach]
                order = (*partial.order, node)
                cost = partial.cost + price[node] + (row[node] if row else 0)
                members = partial.members | 1 << node
                if furthest == end:
                    cycle = Cycle(order, cost + (hop(node, order[0]) if partial.order else 0))
                    rival = closed.get(members)
                    if rival is None or (cycle.cost, order) < (rival.cost, rival.order):
                        closed[members] = cycle
                    # Also explore longer pipelines, in which this node leaves the last layer block to another node.
                    furthest = end - 1
                if furthest > partial.reach:
                    _keep(extended.setdefault((members, order[0], node), []), _Partial(order, members, furthest, cost))
        found += sorted(closed.values(), key=lambda cycle: (cycle.cost, cycle.order))
        if found and (fewest := fewest or size) < size:
            break
        partials = [partial for kept in extended.values() for partial in kept]
        if beam:
            partials = beam.best(partials)
    return found


def _keep(kept: list[_Partial], new: _Partial) -> None:
    """Add the partial pipeline `new` to the Pareto front `kept`, comparing by reach and cost.

    All entries have the same set of nodes and the same first and last node.
    """
    if any(partial.reach >= new.reach and partial.cost <= new.cost for partial in kept):
        return
    kept[:] = [partial for partial in kept if partial.reach > new.reach or partial.cost < new.cost]
    kept.append(new)


class _Beam:
    """Selects the partial pipelines to extend in a mesh that is too large to keep all of them."""

    def __init__(self, reach: Sequence[Sequence[int]]) -> None:
        self._end = len(reach[0]) - 1
        self._blocks = [max(end - start for start, end in enumerate(ends)) for ends in reach]
        """For each node, the maximum number of layer blocks that fit on it."""
        self._by_blocks = sorted(range(len(reach)), key=lambda node: (-self._blocks[node], node))
        self._fewest = bisect_left(list(accumulate(self._blocks[node] for node in self._by_blocks)), self._end) + 1
        """Lower bound on the number of nodes that hold the model."""

    def best(self, partials: list[_Partial]) -> list[_Partial]:
        if len(partials) <= BEAM:
            return partials
        # Consider only the n + `_fewest` largest nodes. A partial pipeline uses n nodes, so its `_fewest` largest
        # unused nodes are among them.
        largest = self._by_blocks[: len(partials[0].order) + self._fewest]
        missing: dict[int, list[int]] = {}
        for partial in partials:
            if partial.members not in missing:
                others = [self._blocks[node] for node in largest if not partial.members >> node & 1]
                missing[partial.members] = list(accumulate(others, initial=0))

        def rank(partial: _Partial) -> tuple[int, int, tuple[int, ...]]:
            """Sort key: the fewest further nodes that could complete the pipeline, then its cost, then its order."""
            return bisect_left(missing[partial.members], self._end - partial.reach), partial.cost, partial.order

        chosen = sorted(partials, key=rank)[: BEAM - BEAM_BY_REACH]
        taken = {partial.order for partial in chosen}
        rest = (partial for partial in partials if partial.order not in taken)
        return chosen + sorted(rest, key=lambda partial: (-partial.reach, partial.cost, partial.order))[:BEAM_BY_REACH]
